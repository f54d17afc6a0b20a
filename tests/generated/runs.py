"""Starts and resumes the runs of a case, and collects what Weft reports about them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import torch
from tests.generated.data import Source
from tests.generated.entries import Setting
from tests.generated.layouts import Pattern
from tests.generated.models import IDS, STEPS, Model, Plain
from tests.generated.task import name_of, plain_class
from tests.support.reference import max_abs_difference
from torch import Tensor

import weft
from weft.clusters.interrupts import Interrupts
from weft.driver import launch
from weft.errors import Paused
from weft.storage.run_folder import RunFolder

Weights = dict[str, Tensor]
#: The step options that a trainer's arguments set, in place of the pattern's options.
TRAINER_ARGUMENTS = {
    ("clip_norm", 0.5): {"max_grad_norm": 0.5},
    ("autocast", "bf16"): {"bf16": True},
    ("autocast", "fp16"): {"fp16": True},
    ("recompute", True): {"gradient_checkpointing": True},
}


@dataclass(frozen=True)
class Setup:
    """What a run trains, and how. ``options`` are those of the task, and ``step_options`` go to the pattern."""

    model: Model
    source: Source
    options: Mapping[str, Any]
    partition: str
    pattern: Pattern
    workers: int
    microbatches: int
    grouping: int | None
    loaders: int | None
    metrics: Setting
    step_options: Mapping[str, Any]
    needs_gpus: bool = False
    seed: int = 0

    @property
    def batch(self) -> int:
        """The size of a full global batch."""
        return IDS if self.pattern.has_rounds else self.source.batch

    @property
    def readers(self) -> int:
        return self.pattern.readers(self.workers)

    @property
    def last_rank(self) -> int:
        """The highest rank that is certain to exist. ``auto`` may leave all hosts but the first unused."""
        return 0 if self.pattern.pattern == "auto" else self.workers - 1

    @property
    def error(self) -> float:
        """How far each tensor may be from the plain loop's, relative to its change in training."""
        is_rescaled = self.options.get("adam") and "clip_norm" not in self.step_options
        return self.model.error + max(self.pattern.error, self.pattern.adam_error if is_rescaled else 0.0)

    def task(self) -> Plain:
        """Return the task for the oracles."""
        return plain_class(self.model, self.source, self.metrics)(**self.options)

    @property
    def task_name(self) -> str:
        return f"tests.generated.task:{name_of(self.model, self.source, self.metrics, self.grouping is not None)}"

    @property
    def task_options(self) -> Mapping[str, Any]:
        if not self.model.has_trainer:
            return self.options
        arguments = {}
        for option in self.step_options.items():
            arguments |= TRAINER_ARGUMENTS.get(option, {})
        return {"options": self.options, "arguments": arguments}

    def length(self, steps: int) -> dict[str, Any]:
        if self.pattern.has_rounds:
            return {"pattern_options": {"rounds": steps}}
        return {"steps": steps}

    def layout(self, steps: int = STEPS) -> dict[str, Any]:
        length = self.length(steps)
        from_trainer = TRAINER_ARGUMENTS if self.model.has_trainer else {}
        step_options = dict(option for option in self.step_options.items() if option not in from_trainer)
        if self.grouping:
            step_options["micro_tokens"] = self.batch * self.grouping
        options = self.pattern.options_for(self.workers, self.microbatches, step_options)
        options |= length.get("pattern_options", {})
        return length | {"pattern": self.pattern.pattern, "pattern_options": options, "workers": self.workers}


class Run(weft.Observer):
    """A run that starts with ``setup``, and is resumed with ``later``."""

    device = "cpu"

    def __init__(self, folder: Path, setup: Setup, later: Setup, parent: weft.RunResult | None = None) -> None:
        self.folder = folder
        self.setup = setup
        self.later = later
        self.parent = parent
        self.result: weft.RunResult | None = None
        self.warnings: list[str] = []
        self.event_kinds: set[str] = set()
        self.restart_steps: list[int] = []
        self._reloaded: Weights | None = None
        self._on_open = None

    def on_event(self, event) -> None:
        self.event_kinds.add(event.kind)
        if event.kind == "open":
            self._on_open(event.values["address"])
        if event.kind == "restarted" and "chosen layout failed" not in event.values["reason"]:  # no history causes that
            self.restart_steps.append(event.values["from_step"])
        if event.kind == "warning":
            self.warnings.append(event.values["text"])

    def sibling(self, name: str, **changes: Any) -> Run:
        """Return another run with the same parent, whose warnings count as this one's."""
        run = Run(self.folder.with_name(name), replace(self.setup, **changes), replace(self.later, **changes))
        run.parent = self.parent
        run.warnings = self.warnings
        return run

    def start(self, steps: int = STEPS, stop_at: int = 0, **settings: Any) -> weft.RunResult | None:
        setup = self.setup
        settings = setup.layout(steps) | setup.pattern.settings | settings
        if self.parent:
            settings["init_from"] = self.parent.run_dir
            settings["init_matching"] = setup.model.parent is not None
        if stop_at:
            settings.setdefault("save_every", stop_at)
        with (
            self._stopping(stop_at) as interrupts,
            setup.pattern.machines(),
            mock.patch("weft.driver.api.start", partial(launch.start, interrupts=interrupts)),
        ):
            self.result = weft.run(
                setup.task_name,
                task_options=setup.task_options,
                seed=None if setup.model.has_trainer else setup.seed,
                batch=min(setup.batch, 4 * setup.source.batch),  # enough for all examples of a client
                partition=setup.partition,
                loaders=setup.loaders,
                reduction=setup.model.reduction,
                device="cuda" if setup.needs_gpus else self.device,
                run_dir=self.folder,
                observer=self,
                quiet=True,
                **settings,
            )
        return self._finished()

    def start_with_a_peer(self) -> None:
        """Let the last worker join from another launcher, and judge the model in that launcher's folder."""
        workers = self.setup.workers
        folder = self.folder.with_name("peer")
        stays = []
        with ThreadPoolExecutor(1) as pool:
            self._on_open = lambda address: stays.append(pool.submit(weft.join, address, run_dir=folder))
            self.start(workers=workers - 1, min_workers=workers, max_workers=workers)
        assert stays[0].result().ended
        self.warnings[:] = [text for text in self.warnings if "Waiting for others to join" not in text]
        self._reloaded = weft.RunResult.from_json(RunFolder(folder).result()).model().state_dict()

    def resume(self, stop_at: int = 0, **changes: Any) -> weft.RunResult | None:
        """Train to the end. Pass only what changes, as a user would."""
        if self.later.pattern is not self.setup.pattern:
            changes = self.later.layout()
        elif self.later.workers != self.setup.workers:
            changes["workers"] = self.later.workers
        if self.later.options != self.setup.options:
            changes["task_options"] = self.later.task_options
        if self.result:
            changes |= self.later.length(STEPS)
        if stop_at:
            changes["save_every"] = stop_at
        with self._stopping(stop_at) as interrupts, self.later.pattern.machines():
            self.result = weft.resume(self.folder, observer=self, quiet=True, interrupts=interrupts, **changes)
        return self._finished()

    @contextmanager
    def _stopping(self, step: int) -> Iterator[Interrupts | None]:
        """Stop as `weft tune` does, because a signal would arrive at a step that depends on timing."""
        if not step:
            yield None
            return
        self.result = None
        try:
            yield Interrupts(pause_at=step / STEPS)
        except Paused as paused:
            if f"step {step} " not in paused.message:
                raise
        assert self.result is None, f"The run did not stop at step {step}."

    def _finished(self) -> weft.RunResult | None:
        if self.result:
            for outcome in ("differed", "repaired"):
                for check, text in self.result.verified[outcome].items():
                    self.warnings.append(f"{check} {outcome}: {text}")
        return self.result

    def reload(self) -> None:
        """Judge the exported model instead of the run's own."""
        self._reloaded = self.later.task().reload(self.folder).state_dict()

    def weights(self) -> Weights:
        assert self.result.steps == STEPS, f"The run ended after {self.result.steps} steps."
        return self._reloaded or self.result.model().state_dict()

    def first_weights(self) -> Weights:
        weights = self.setup.task().model().state_dict()
        saved = self.parent.model().state_dict() if self.parent else {}
        for name in weights.keys() & saved.keys():
            if weights[name].shape == saved[name].shape:
                weights[name] = saved[name]
        return weights

    def assert_checkpoint(self, step: int, expected: Weights) -> None:
        """Fail unless the run still has the checkpoint of ``step``, with these weights."""
        path = weft.export(self.folder, "torch", step=step).path
        assert max_abs_difference(torch.load(path), expected) == 0, f"The checkpoint of step {step} has changed."
