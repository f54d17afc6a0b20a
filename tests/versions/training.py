"""Checks that every pattern, script route and resume gives the result of the plain loop in user/plain.py."""

from __future__ import annotations

import re
import runpy
from functools import partial
from importlib.metadata import version
from importlib.util import find_spec
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch
from tests.versions.commands import shell
from tests.versions.features import FEATURES
from tests.versions.user import plain

import weft
from weft.engine.pattern import Pattern
from weft.finished_run.difference import final_parameters
from weft.patterns.registry import PATTERNS

TASK = "../user/task.py"
TOLERANCE = 1e-12
TORCH = tuple(map(int, version("torch").split(".")[:2]))
SPLITS_SINCE = (2, 13)  # for sharding and tensor parallelism, as docs/getting_started.md states

#: The patterns that average parameters equal the plain loop only under SGD.
RUNS: dict[str, tuple[Pattern, str, dict[str, Any]]] = {
    "allreduce": (weft.AllReduce(), "adamw", {"link": "shm"}),
    "allreduce, gloo, topk": (weft.AllReduce(compress="topk:1:full"), "adamw", {"link": "gloo"}),
    "allreduce, tcp, powersgd": (weft.AllReduce(compress="powersgd:64"), "sgd", {"link": "tcp"}),
    "allreduce, recompute, loader": (weft.AllReduce(recompute=True), "adamw", {"loaders": 1}),
    "localsgd": (weft.LocalSGD(every=1), "sgd", {}),
    "localsgd, sharded islands": (weft.LocalSGD(every=1, island=2, within=weft.Sharded()), "sgd", {"workers": 4}),
    "gossip": (weft.Gossip(graph="complete"), "sgd", {}),
    "ps": (weft.ParameterServer(servers=2), "adamw", {}),
    "federated": (weft.Federated(clients=4), "sgd", {}),
    "sharded": (weft.Sharded(), "adamw", {}),
    "tensor": (weft.Tensor(), "adamw", {}),
    "pipeline": (weft.Pipeline(schedule="zbv"), "adamw", {}),
    "mesh": (weft.Mesh(sharded=2, tensor=2), "adamw", {"workers": 4}),
}
assert {pattern.name for pattern, _, _ in RUNS.values()} == set(PATTERNS)


def compare(actual: dict[str, torch.Tensor], rule: str) -> str:
    expected = plain.train(rule)
    torch.testing.assert_close(actual, dict(expected), rtol=0, atol=TOLERANCE)
    return f"differs from the plain loop by {max((actual[k] - expected[k]).abs().max() for k in expected):.0e}"


def check_run(pattern: Pattern, rule: str, settings: dict[str, Any]) -> str:
    """Train for half of the steps, and resume for the rest."""
    settings = {"workers": 2, "batch": plain.EXAMPLES, "steps": plain.STEPS // 2, "run_dir": "run"} | settings
    with patch("weft.driver.request.GRAIN_BYTES", 0):  # split the tiny model like a large one
        try:
            weft.run(TASK, pattern, task_options={"rule": rule}, **settings)
        except weft.ConfigError as error:
            if not (pattern.capabilities.splits_model and pattern.name != "pipeline" and TORCH < SPLITS_SINCE):
                raise
            assert f"or newer, but torch {torch.__version__} is installed" in error.message  # noqa: PT017
            assert not Path("run").exists()
            return "rejected before the run, because it needs a newer torch"
        weft.resume("run", steps=plain.STEPS)
    return compare(final_parameters("run"), rule)


def check_ddp(options: str, rule: str) -> str:
    shell(f"weft launch {options} ../user/with_ddp.py {rule} model.pt")
    return compare(torch.load("model.pt"), rule)


def check_attached(pattern: str) -> str:
    """Train for half of the steps, and launch the script again for the rest."""
    launch = f"weft launch --workers 2 --pattern {pattern} --run-dir run ../user/attached.py adamw"
    if pattern == "sharded" and TORCH < SPLITS_SINCE:
        assert "or newer, but torch" in shell(f"{launch} 1", status=2)
        return "rejected before the run, because it needs a newer torch"
    shell(f"{launch} {plain.STEPS // 2}")
    shell(f"{launch} {plain.STEPS}")
    return compare(final_parameters("run"), "adamw")


def check_comparison() -> None:
    options = "--patterns allreduce,sharded --batch 12 --steps 4"
    output = shell(f"weft compare {TASK} --workers 2 {options} --rounds 1 --no-checks")
    assert ("or newer, but torch" in output) == (TORCH < SPLITS_SINCE), output


def check_readme() -> None:
    readme = (Path(__file__).parents[2] / "README.md").read_text("utf-8")
    (source,) = re.findall(r"```python\n(# sine\.py\n.*?)```", readme, re.DOTALL)
    Path("sine.py").write_text(source)
    shell("weft run sine.py --workers 2 --epochs 20 --run-dir run")
    model = runpy.run_path("sine.py")["Sine"]().model()
    model.load_state_dict(final_parameters("run"))
    x = torch.linspace(-6, 6, 1000)[:, None]
    assert (model(x) - x.sin()).square().mean() < 0.15  # the best linear model has an error above 0.4


def check_private_names() -> None:
    for feature in FEATURES.values():
        if find_spec(feature.library) and not feature.is_too_old:
            feature.require()


CHECKS = {
    "private names": check_private_names,
    "README": check_readme,
    **{name: partial(check_run, *run) for name, run in RUNS.items()},
    "DDP script": partial(check_ddp, "--workers 2", "adamw"),
    "DDP script, torchrun options": partial(check_ddp, "--standalone --nproc-per-node 2 -p localsgd -o every=1", "sgd"),
    "attached script": partial(check_attached, "allreduce"),
    "attached script, sharded": partial(check_attached, "sharded"),
    "compare": check_comparison,
}
