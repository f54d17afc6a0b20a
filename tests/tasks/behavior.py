"""Measures what the built-in tasks compute. ``python -m tests.tasks.behavior`` records the tasks with a new identity.

Floating-point results are reduced to a few numbers that are compared with a tolerance, so that neither the processor
nor the version of torch matters. Tasks that read Python's standard library get a generated one.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import json
import math
import pkgutil
import random
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import torch
from torch.utils.data import default_collate

import weft
from weft.data.shards import Reader, Shards
from weft.settings.options import describe
from weft.tasks import TASKS
from weft.tasks.identity import identity_of

RECORD = Path(__file__).with_name("behavior.json")
#: Options that select code which the defaults do not reach.
VARIANTS: dict[str, list[dict[str, Any]]] = {
    "codelm": [{"size": "tiny", "positions": "rotary"}],
    "diabetes": [{"model": "mlp"}],
    "fraud": [{"sparse": True, "transactions": 6000}],
    "hospitals": [{"scaling": "public", "site": 1}],
    "recommend": [{"rule": "sgd", "negatives": 0}, {"rule": "adam"}],
    "synthetic": [{"iid": True}],
    "wordvec": [{"rule": "sgd"}, {"rule": "adam"}],
}
BATCH = 4
STEPS = 2
SCHEDULE_STEPS = 40
TOLERANCE = 1e-4
#: Adam scales up the rounding errors of tiny gradients, which differ between processors.
UPDATE_TOLERANCE = 1e-2


def write_library(folder: Path) -> None:
    """Write modules with docstrings and calls. Only ``random()`` gives the same numbers in every version of Python."""
    rng = random.Random(0)
    words = [first + second for first in ("re", "un", "in", "de", "co") for second in "abcdefghijkl"]

    def sample(count: int) -> list[str]:
        return [words[int(len(words) * rng.random() ** 2)] for _ in range(count)]

    for module in words[:30]:
        functions = [f'def {name}():\n    """{" ".join(sample(25))}."""\n    {name}()\n' for name in sample(20)]
        (folder / f"{module}.py").write_text("\n".join(functions))


@contextlib.contextmanager
def standard_library(folder: Path) -> Iterator[None]:
    """Make the tasks read ``folder``, without using or changing what they have cached of the real library."""
    for entry in TASKS.values():
        pkgutil.resolve_name(entry.target)
    modules = [module for name, module in sys.modules.items() if name.startswith("weft.tasks.")]
    with contextlib.ExitStack() as patches:
        for module in modules:
            for name, value in list(vars(module).items()):
                if name == "sysconfig":
                    patches.enter_context(mock.patch.object(module, name, mock.Mock(get_path=lambda _: str(folder))))
                elif hasattr(value, "cache_clear"):
                    patches.enter_context(mock.patch.object(module, name, functools.cache(value.__wrapped__)))
        yield


def measure(name: str, library: Path) -> dict[str, Any]:
    """Return the defaults of a built-in task, and the results of a few steps with each of its variants."""
    cls = pkgutil.resolve_name(TASKS[name].target)
    results = {f"default of {option.name}": option.default for option in describe(cls)}
    results["defaults"] = list(dataclasses.astuple(cls.defaults))
    required = {"data": str(library / "re*.py")} if name == "text" else {}
    for options in ({}, *VARIANTS.get(name, [])):
        variant = "".join(f", {option}={value}" for option, value in options.items())
        with standard_library(library), torch.random.fork_rng(devices=[]):
            results |= {key + variant: value for key, value in _train(cls(**required, **options))}
    return results


def _train(task: weft.Task) -> Iterator[tuple[str, Any]]:
    torch.manual_seed(0)
    train, validation = map(_columns, task.data())
    yield from _summarize("training data", train)
    yield from _summarize("validation data", validation)
    if getattr(task, "client_of", None):
        yield "clients", [str(task.client_of(index)) for index in _spread(len(train[0]), BATCH)]

    torch.manual_seed(0)
    model = task.model().double()
    initial = [tensor.clone() for tensor in model.state_dict().values()]
    yield from _summarize("initial model", initial)

    optimizer = task.optimizer(list(model.parameters()))
    yield "optimizer", type(optimizer).__name__
    for key, value in optimizer.param_groups[0].items():
        if key == "betas" or (type(value) in (int, float) and value):  # the others differ between torch versions
            yield key, repr(value)
    for step in range(STEPS):
        optimizer.zero_grad()
        loss = task.loss(model, _batch(train, step))
        loss.backward()
        optimizer.step()
        yield f"loss {step}", loss.item()
    yield from _summarize("update", [now - before for now, before in zip(model.state_dict().values(), initial)])
    with torch.no_grad():
        total, count = task.evaluate(model.eval(), _batch(validation, 0)).get("loss", (0, 1))
    yield "validation loss", float(total / count)

    schedule = task.schedule(optimizer, SCHEDULE_STEPS)
    optimizer.zero_grad()
    rates = []
    for _ in range(SCHEDULE_STEPS if schedule else 0):
        rates.append(optimizer.param_groups[0]["lr"])
        optimizer.step()
        schedule.step()
    yield from _summarize("learning rates", [torch.tensor(rates)])


def _columns(dataset: Any) -> list[torch.Tensor]:
    if not isinstance(dataset, Shards):
        return list(dataset.tensors)
    reader = Reader(dataset, dataset.scan()).for_random_access()
    return [default_collate([reader[index] for index in range(len(reader))])]


def _spread(length: int, count: int) -> list[int]:
    return [k * length // count for k in range(count)]


def _batch(columns: list[torch.Tensor], step: int) -> list[torch.Tensor]:
    indices = torch.tensor(_spread(len(columns[0]), BATCH)) + step
    return [column[indices].double() if column.is_floating_point() else column[indices] for column in columns]


def _summarize(name: str, tensors: list[torch.Tensor]) -> Iterator[tuple[str, Any]]:
    """Yield the size, the norm, and a projection of the unit vector that changes if elements change places."""
    values = torch.cat([tensor.flatten().double() for tensor in tensors])
    norm = values.norm().item()
    weights = torch.arange(len(values)).square().remainder(10007).double() / 5003 - 1
    yield f"size of {name}", len(values)
    yield f"norm of {name}", norm
    yield f"projection of {name}", (values @ weights).item() / (norm or 1)


def find_changes(recorded: dict[str, Any], measured: dict[str, Any]) -> list[str]:
    """List the recorded results that differ. New options are allowed."""
    changes = []
    for key, old in recorded.items():
        new = measured.get(key)
        if isinstance(old, float) and isinstance(new, float):
            tolerance = UPDATE_TOLERANCE if "projection of update" in key else TOLERANCE
            is_same = math.isclose(old, new, rel_tol=tolerance, abs_tol=tolerance if "projection" in key else 0)
        else:
            is_same = old == new
        if not is_same:
            changes.append(f"{key}: {old} -> {new}")
    return changes


def main() -> None:
    recorded = json.loads(RECORD.read_text())
    current = {}
    with tempfile.TemporaryDirectory() as library:
        write_library(Path(library))
        for name in TASKS:
            identity = identity_of(name)
            current[identity] = measure(name, Path(library)) | recorded.get(identity, {})
    RECORD.write_text(json.dumps(current, indent=1) + "\n")


if __name__ == "__main__":
    main()
