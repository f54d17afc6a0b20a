"""What a run says of itself at the end, added up from what its members tell."""

from __future__ import annotations

import dataclasses
import math
from collections import deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

from weft.config import RunFolder, TaskRef
from weft.data.partition import parse as parse_partitioner
from weft.driver.planning.prepare import Prepared
from weft.driver.supervision.bottleneck import Setting, Spent, diagnose
from weft.events import Event, losses_of
from weft.machine.resource_limits import usable_cores
from weft.patterns import registry
from weft.report.summary import RESULT_KEYS, Speed
from weft.resilience.scoreboard import as_numbers
from weft.task import Task

if TYPE_CHECKING:
    import torch

TRAIN_LOSS_STEPS = 50


@dataclass(frozen=True)
class RunResult:
    """``loss`` and ``metrics``: on held-out data; ``train_loss``: mean over the last 50 steps; ``bytes_sent``: by all
    members; ``seconds``: from starting the members to the end; ``bottleneck``: what limited it, and what would help;
    ``equivalence``: to one process, in words, where that was checked.

    Of a run that was resumed, ``steps`` and ``whole_seconds`` count all of it; ``seconds``, ``examples_per_s``, ``bytes_sent`` and
    ``bottleneck`` only what came after step ``resumed_at``.

    ``best_step``, ``best_metrics`` (the loss among them): of the checkpoint that ``keep_best`` has kept; 0 and empty if there is none.
    ``ended_early``: why ``stop_early`` ended the run; empty if it did not."""

    loss: float
    train_loss: float
    metrics: dict[str, float]
    steps: int
    seconds: float
    examples_per_s: float
    bytes_sent: int
    world: int
    run_dir: str
    bottleneck: str = ""
    notes: dict[str, float] = field(default_factory=dict)
    equivalence: str = ""
    resumed_at: int = 0
    whole_seconds: float = math.nan
    best_step: int = 0
    best_metrics: dict[str, float] = field(default_factory=dict)
    ended_early: str = ""

    def model(self, best: bool = False, *, task: Task | None = None) -> torch.nn.Module:
        """The trained model in this process, on the CPU and in eval mode: the last one, or the one that ``keep_best`` has kept.

        It is made as a worker makes it, by the task's ``data()`` and ``model()``. ``task``: makes it in the place of the run's own.
        Raises CheckpointError if there is no such checkpoint; Incompatible if the pattern leaves no whole model.
        """
        from weft.driver.trained_model import trained_model  # it imports torch

        path, own = vars(self).get("_source", (self.run_dir, None))
        return trained_model(RunFolder.open(path), own if task is None else task, best)

    def of_task(self, task: TaskRef) -> RunResult:
        """Remember what ``model`` needs. It is no field, for a live task is neither written nor sent to other hosts."""
        vars(self)["_source"] = (Path(self.run_dir).absolute(), task)
        return self

    def as_json(self) -> dict[str, Any]:
        """One flat object; the task's metrics stand in it by their names."""
        own = {"loss": self.loss, "train_loss": self.train_loss}
        return own | self.metrics | {k: getattr(self, k) for k in RESULT_KEYS if k not in own}

    @classmethod
    def from_json(cls, saved: Mapping[str, Any]) -> RunResult:
        """The inverse of ``as_json``, also of what a file made of it (there NaN is null)."""
        values: dict[str, Any] = {k: math.nan if v is None else v for k, v in saved.items()}
        own = {f.name: values.pop(f.name) for f in dataclasses.fields(cls) if f.name != "metrics" and f.name in values}
        own["best_metrics"] = as_numbers(own.get("best_metrics", {}))
        return cls(metrics=values, **own)


class Totals:
    """What the result says, added up from ticks."""

    def __init__(self, total_steps: int, lead: int = 0) -> None:
        self.total_steps, self.lead = total_steps, lead
        self.losses: deque[tuple[int, float]] = deque(maxlen=4 * TRAIN_LOSS_STEPS)
        self.bytes_sent = 0
        self.metrics: dict[str, float] = {}
        self.equivalence = ""
        self.best: dict[str, Any] = {}  # the values of the newest such event
        self.ended_early = ""
        self.step = 0
        self.spent: dict[int, Spent] = {}  # by member, without step 1, which warms up
        self.saving_s = 0.0
        self.earlier_s = 0.0  # of work, before the run was resumed
        self.speed = Speed()

    def add(self, event: Event) -> None:
        self.speed.add(event)
        if event.kind == "view":
            self.lead = event.values["lead"]
        if event.kind == "eval":
            self.metrics = dict(event.values)
        values = event.values
        if event.kind == "best":
            self.best = values
        if event.kind == "ended_early":
            self.ended_early, self.step = values["reason"], event.step
        if event.kind == "equivalence":
            self.equivalence = values["text"]
        if event.kind == "loss" or event.member == self.lead:
            self.losses += losses_of(event)
        if event.kind == "saved" and event.step < self.total_steps:  # what comes last makes nobody wait for a step
            self.saving_s += values["seconds"]
        if event.kind == "balance":  # what limits the run is what limits it with these shares
            self.spent.clear()
            self.saving_s = 0.0
        if event.kind != "ticks":
            return
        if event.role == "worker":
            self._add_spent(event)
        self.bytes_sent += int(values["bytes_sent"])
        if event.member == self.lead:
            self.step = values["last"]

    def _add_spent(self, event: Event) -> None:
        values = event.values
        if values["last"] == 1:
            return
        spent = self.spent.setdefault(event.member, Spent())
        spent.steps += values["last"] - values["first"] + 1
        for name in ("compute_s", "data_s", "exchange_s", "wait_s", "skew_s", "bytes_sent", "messages"):
            setattr(spent, name, getattr(spent, name) + values.get(name, 0))

    def take_up(self, events: Iterable[Event], step: int) -> None:
        """What the run did before it is resumed at ``step``: its training loss and its time count, what it sent does not."""
        began = last = None
        for event in events:
            if event.kind == "plan" and last is not None and began is not None:
                self.earlier_s += last - began
            if event.kind == "plan" or began is None:
                began = event.time
            last = event.time
            if event.kind in ("ticks", "loss"):
                self.add(event)
        self.bytes_sent, self.saving_s = 0, 0.0
        self.spent.clear()
        self.speed = Speed()  # the worker whose examples it counted may be no more
        self.go_back(step)

    def go_back(self, step: int) -> None:
        kept = [(s, v) for s, v in self.losses if s <= step]
        self.losses.clear()
        self.losses += kept
        self.speed.begin_anew()
        self.step = step
        self.best, self.ended_early = {}, ""  # they are told again at the end

    @property
    def train_loss(self) -> float:
        late = [v for _, v in self.losses][-TRAIN_LOSS_STEPS:]
        return sum(late) / len(late) if late else math.nan


def result_of(prepared: Prepared, totals: Totals, folder: RunFolder, seconds: float, resumed_at: int) -> RunResult:
    metrics = dict(totals.metrics)
    loss = metrics.pop("loss", math.nan)
    return RunResult(
        loss=loss,
        train_loss=totals.train_loss,
        metrics=metrics,
        steps=totals.step,
        seconds=seconds,
        examples_per_s=totals.speed.examples_per_s,
        bytes_sent=totals.bytes_sent,
        world=prepared.config.workers,
        run_dir=str(folder.path),
        bottleneck=bottleneck_of(prepared, totals),
        notes=prepared.facts.notes,
        equivalence=totals.equivalence,
        resumed_at=resumed_at,
        whole_seconds=totals.earlier_s + seconds,
        best_step=totals.best.get("step", 0),
        best_metrics=as_numbers(totals.best.get("metrics", {})),
        ended_early=totals.ended_early,
    )


def bottleneck_of(prepared: Prepared, totals: Totals) -> str:
    """What limited the run, in words."""
    config = prepared.config
    setting = Setting(
        transport=prepared.links[0].transport,
        cores=max(1, int(usable_cores())),
        threads=config.threads,
        servers=sum(role.count for role in prepared.pattern.roles(config.workers) if role.name != "worker"),
        batch=config.batch,
        pattern=config.pattern,
        patterns=registry.PATTERNS,
        balance=config.balance,
        can_balance=prepared.pattern.capabilities.supports_balancing and not parse_partitioner(config.partition).fixed,
        saving_s=totals.saving_s,
    )
    return diagnose([spent for _, spent in sorted(totals.spent.items())], setting).text
