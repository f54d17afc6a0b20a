"""State in plain attributes of a task, model or optimizer survives a resume, or the plan warns about it."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import pytest
import torch
from tests.support.reference import distance
from torch import Tensor, nn

import weft
from weft import AllReduce, Gossip, LocalSGD, ParameterServer, Sharded
from weft.config import Config, TaskRef
from weft.engine.attributes.lost_state import LostStateCheck
from weft.engine.facts import Facts
from weft.engine.pattern import Pattern
from weft.engine.preflight.request import PreflightRequest
from weft.engine.preflight.trial import preflight
from weft.engine.state.saved_attributes import SavedAttributes
from weft.errors import WeftError
from weft.events import read_events
from weft.finished_run.difference import final_parameters
from weft.testing import raise_error

pytestmark = pytest.mark.full

EXAMPLES, STEPS = 24, 8


class Plain(weft.Task):
    def model(self) -> nn.Module:
        torch.manual_seed(1)
        return nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 1))

    def data(self) -> tuple[Any, Any]:
        x = torch.randn(EXAMPLES, 4, generator=torch.Generator().manual_seed(0))
        pairs = list(zip(x, x.sum(1, keepdim=True), strict=True))
        return pairs, pairs[::4]

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        return (model(batch[0]) - batch[1]).pow(2).mean()

    def optimizer(self, params: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
        return torch.optim.SGD(params, lr=0.05, momentum=0.5)


class Average:
    """Pulls the parameters toward their moving average."""

    def __init__(self, params: Iterable[nn.Parameter]) -> None:
        self.params = list(params)
        self.mean = [p.detach().clone() for p in self.params]

    @torch.no_grad()
    def step(self, *_: Any) -> None:
        for mean, p in zip(self.mean, self.params, strict=True):
            mean.lerp_(p, 0.2)
            p.lerp_(mean, 0.5)


class InHook(Plain):
    """Only a hook references the average: through a bound method, or a closure variable that each step rebinds."""

    def __init__(self, closure: bool) -> None:
        self.closure = closure

    def optimizer(self, params: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
        optimizer = super().optimizer(params)
        if not self.closure:
            optimizer.register_step_post_hook(Average(params).step)
            return optimizer
        means: list[Tensor] = []

        @torch.no_grad()
        def average(*_: Any) -> None:
            nonlocal means
            means = [m * 0.8 + p * 0.2 for m, p in zip(means or params, params, strict=True)]
            for mean, p in zip(means, params, strict=True):
                p.lerp_(mean, 0.5)

        optimizer.register_step_post_hook(average)
        return optimizer


class Lookahead(torch.optim.Optimizer):
    """Keeps its slow weights in a plain attribute, from the third step on."""

    def __init__(self, inner: torch.optim.Optimizer) -> None:
        super().__init__(inner.param_groups, {})
        self.inner, self.count = inner, 0
        self.slow: dict[Any, dict[str, Tensor]] = defaultdict(dict)

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:
        self.inner.step()
        self.count += 1
        for p in (p for group in self.param_groups for p in group["params"]):
            if self.count % 3 == 0:
                slow = self.slow[p].setdefault("weights", torch.zeros_like(p))
                p.copy_(slow.lerp_(p, 0.5))


class LookaheadWithStateDict(Lookahead):
    """Saves the slow weights in its ``state_dict``, and requires them when loading."""

    def state_dict(self) -> dict[str, Any]:
        slow = [own["weights"] for own in self.slow.values()]
        return super().state_dict() | {"slow": slow, "count": self.count}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        params = [p for group in self.param_groups for p in group["params"]]
        self.slow = defaultdict(dict, {p: {"weights": t} for p, t in zip(params, state["slow"], strict=False)})
        self.count = state["count"]
        super().load_state_dict({key: state[key] for key in ("state", "param_groups")})


class Slow(Plain):
    def __init__(self, kind: type[Lookahead]) -> None:
        self.kind = kind

    def optimizer(self, params: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
        return self.kind(super().optimizer(params))


class Counting(Plain):
    """A curriculum whose targets depend on a call counter and on a private generator."""

    def __init__(self) -> None:
        self.calls, self.noise, self.seen = 0, torch.Generator().manual_seed(3), [0.0]

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        if not model.training:
            return super().loss(model, batch)
        self.calls += 1
        self.seen.append(0.5 * self.seen[-1] + self.calls)
        target = batch[1] * self.seen[-1] / 10 + torch.rand(1, generator=self.noise, dtype=batch[1].dtype)
        return (model(batch[0]) - target).pow(2).mean()


class Center(nn.Module):
    """Subtracts a running mean that is not a buffer. With ``reads=False``, it only records the mean."""

    def __init__(self, reads: bool = True) -> None:
        super().__init__()
        self.reads, self.mean = reads, torch.zeros(4)

    def forward(self, x: Tensor) -> Tensor:
        centered = x - self.mean if self.reads else x
        if self.training:
            self.mean = 0.8 * self.mean.to(x) + 0.2 * x.detach().mean(0) if self.reads else x.detach().mean(0)
        return centered


class Centered(Plain):
    def __init__(self, reads: bool = True) -> None:
        self.reads = reads

    def model(self) -> nn.Module:
        return nn.Sequential(Center(self.reads), super().model())


def train(path: Path, task: weft.Task, pattern: Pattern, **more: Any) -> dict[str, Tensor]:
    given = {"workers": 2, "batch": EXAMPLES, "steps": STEPS, "dtype": "float64", "cluster": "inprocess"} | more
    weft.run(task, pattern=pattern, run_dir=path, **given)
    return final_parameters(path)


@pytest.mark.parametrize(
    ("make", "pattern", "workers"),
    [
        (lambda: InHook(closure=False), AllReduce(), 2),
        pytest.param(lambda: InHook(closure=True), AllReduce(), 2, marks=pytest.mark.ci),
        pytest.param(lambda: Slow(Lookahead), AllReduce(), 2, marks=pytest.mark.smoke),
        (lambda: Slow(LookaheadWithStateDict), AllReduce(), 2),
        (lambda: Slow(Lookahead), LocalSGD(every=2), 2),
        (lambda: Slow(Lookahead), Gossip(), 2),
        pytest.param(Counting, AllReduce(), 2, marks=pytest.mark.smoke),
        pytest.param(Centered, AllReduce(), 1, marks=pytest.mark.ci),
    ],
    ids=["hook", "closure", "attribute", "state_dict", "localsgd", "gossip", "task", "model"],
)
def test_attributes_survive_a_resume(
    tmp_path: Path, make: Callable[[], weft.Task], pattern: Pattern, workers: int
) -> None:
    whole = train(tmp_path / "whole", make(), pattern, workers=workers)
    with pytest.raises(WeftError):
        train(tmp_path / "run", make(), pattern, workers=workers, save_every=4, faults=[raise_error(rank=0, step=6)])
    weft.resume(tmp_path / "run", task=make())
    assert distance(final_parameters(tmp_path / "run"), whole) == 0


class LazyAverage(Plain):
    """Creates the averaging object during a step, so a resumed run has no object to restore it into."""

    def __init__(self, step: int = 1) -> None:
        self.step = step

    def optimizer(self, params: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
        optimizer, made = super().optimizer(params), dict[str, Average]()

        steps = 0

        def average(*_: Any) -> None:
            nonlocal steps
            steps += 1
            if steps >= self.step:
                made.setdefault("average", Average(params)).step()

        optimizer.register_step_post_hook(average)
        return optimizer


def preflight_facts(task: weft.Task, pattern: Pattern) -> Facts:
    return preflight(
        PreflightRequest(
            task,
            pattern,
            Config(task=TaskRef(type(task).__name__), pattern=pattern.name, workers=2, batch=EXAMPLES, steps=STEPS),
        )
    )


@pytest.mark.unit
@pytest.mark.parametrize(
    ("task", "pattern", "told"),
    [
        (Slow(Lookahead), AllReduce(), ""),
        (LazyAverage(), AllReduce(), r"made.average \(an instance of Average.*resets it.*state_dict"),
        (Slow(Lookahead), Sharded(), ""),
        (Counting(), ParameterServer(), ""),
        (Plain(), Sharded(), ""),
    ],
)
def test_plan_lists_state_that_a_resume_resets(task: weft.Task, pattern: Pattern, told: str) -> None:
    found = preflight_facts(task, pattern).findings.unsaved
    assert re.search(told, found) if told else not found


def test_lazily_created_state_warns_on_save_and_on_resume(tmp_path: Path) -> None:
    with pytest.raises(WeftError):
        train(tmp_path, LazyAverage(step=3), AllReduce(), save_every=4, faults=[raise_error(rank=0, step=6)])
    weft.resume(tmp_path, task=LazyAverage(step=3), accept_lost_state=True)
    told = [event.values["text"] for event in read_events(tmp_path / "events.jsonl") if event.kind == "warning"]
    assert len([text for text in told if "a resumed run resets it" in text]) == 2


def test_warns_about_a_checkpoint_without_attributes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """An older version may have written the checkpoint, under another pattern."""
    monkeypatch.setattr(LostStateCheck, "record", lambda self: [])
    monkeypatch.setattr(SavedAttributes, "state", lambda self: None)
    monkeypatch.setattr(SavedAttributes, "parts", lambda self, common: {})
    with pytest.raises(WeftError):
        train(tmp_path, Counting(), AllReduce(), save_every=4, faults=[raise_error(rank=0, step=6)])
    monkeypatch.undo()
    weft.resume(tmp_path, task=Counting(), accept_lost_state=True)
    told = [event.values["text"] for event in read_events(tmp_path / "events.jsonl") if event.kind == "warning"]
    assert [text for text in told if "self.calls" in text and "was reset" in text]


@pytest.mark.unit
@pytest.mark.parametrize(("task", "is_told"), [(Centered(), True), (Centered(reads=False), False), (Counting(), False)])
def test_a_running_mean_that_is_not_a_buffer_is_rejected(task: weft.Task, is_told: bool) -> None:
    if is_told:
        with pytest.raises(weft.ConfigError, match=r"model.0.mean.*register_buffer"):
            preflight_facts(task, AllReduce())
    else:
        assert not preflight_facts(task, AllReduce()).findings.warnings


class LogsTotal(Counting):
    """Its loss is random, and does not read the total."""

    total = 0.0

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        loss = super().loss(model, batch)
        self.total += loss.item()
        return loss


def test_a_logged_total_next_to_a_generator_is_not_rejected() -> None:
    (warning,) = preflight_facts(LogsTotal(), AllReduce()).findings.warnings
    assert "self.total" in warning


class Meter:
    count = 0


class CountsInMeters(Plain):
    def __init__(self) -> None:
        self.meters: dict[str, Meter] = defaultdict(Meter)

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        self.meters["calls"].count += 1
        return super().loss(model, batch) / self.meters["calls"].count


def test_a_defaultdict_creates_its_objects_again(tmp_path: Path) -> None:
    whole = train(tmp_path / "whole", CountsInMeters(), AllReduce(), workers=1)
    faults = [raise_error(rank=0, step=5)]
    with pytest.raises(WeftError):
        train(tmp_path / "run", CountsInMeters(), AllReduce(), workers=1, save_every=4, faults=faults)
    weft.resume(tmp_path / "run", task=CountsInMeters())
    assert distance(final_parameters(tmp_path / "run"), whole) == 0


class AveragesLate(Plain):
    average: Any = None

    def after_update(self, model: nn.Module) -> None:
        self.average = self.average or torch.optim.swa_utils.AveragedModel(model)
        self.average.update_parameters(model)

    def summarise(self, totals: dict[str, Any]) -> dict[str, Any]:
        return {"averaged": self.average.n_averaged if self.average else 0}


class AveragesFromStart(AveragesLate):
    def model(self) -> nn.Module:
        model = super().model()
        self.average = torch.optim.swa_utils.AveragedModel(model)
        return model


def test_an_average_that_training_creates_stops_a_resume_until_the_task_creates_it(tmp_path: Path) -> None:
    train(tmp_path, AveragesLate(), AllReduce(), steps=4, dtype="float32")
    with pytest.raises(weft.errors.LostState, match=r"state of self\.average"):
        weft.resume(tmp_path, task=AveragesLate(), steps=STEPS)
    assert weft.resume(tmp_path, task=AveragesFromStart(), steps=STEPS).metrics["averaged"] == STEPS
