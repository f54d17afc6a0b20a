"""Traces a task's loss, evaluation and optimizer step on a model without values."""

from __future__ import annotations

import logging
import traceback
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, NamedTuple

import torch
from msgspec.structs import replace
from torch import nn

from weft.engine.evaluation.metrics import evaluating
from weft.engine.inspection.rng_state import seed_everything
from weft.engine.model.deferred_init import tensors_of, users_line
from weft.engine.optimizers.combined_optimizer import build_optimizer
from weft.engine.preflight.shapes.largest_batches import LargestBatches
from weft.engine.preflight.shapes.operator_time import OperatorTimer
from weft.engine.preflight.shapes.shape_mode import MAX_FLOAT_BYTES, STAND_INS, NeedsValues, ShapeMode, storages_of
from weft.engine.preflight.shapes.timeline import Timeline
from weft.engine.shapes import ModelUse, TracedPass, TracedValidation
from weft.task import Parameters, Task
from weft.utils.tracebacks import one_line

logger = logging.getLogger(__name__)


class OptimizerStep(NamedTuple):
    state_bytes: int
    temporary_bytes: float
    seconds: float


class Tracer:
    """Runs the parts of training under ``mode``. Each method raises whatever the task raises.

    Attributes:
        use: How the first traced loss has used the model.
        kept: The bytes of the tensors that the task creates and keeps outside ``model()``, by storage.
        read_lines: The user's lines that read a value, on which the shapes have turned out not to depend.
    """

    def __init__(
        self, task: Task, model: nn.Module, blocks: dict[str, nn.Module], mode: ShapeMode, timer: OperatorTimer
    ) -> None:
        self.task = task
        self.model = model
        self.blocks = blocks
        self.mode = mode
        self.timer = timer
        self.use = ModelUse()
        self.kept: dict[int, int] = {}
        self.read_lines: dict[str, None] = {}

    def new_optimizer(self, params: dict[str, nn.Parameter]) -> torch.optim.Optimizer:
        """Call ``Task.optimizer``, which may also copy the model for the loss to use."""
        built: list[torch.optim.Optimizer] = []
        timeline = Timeline(nn.Module(), {}, self.timer)
        with self.mode:
            timeline.record(self.mode, None, lambda: built.append(build_optimizer(self.task, Parameters(params))))
        state = state_of(built[0])
        self.kept |= {key: nbytes for key, nbytes in timeline.leftovers().items() if key not in state}
        return built[0]

    def training(self, batches: LargestBatches, examples: int) -> TracedPass:
        record = partial(self._record, partial(self.task.loss, self.model), partial(batches.of_size, examples))
        timeline = record()
        if not self.use.items:  # the first call may have built something that later ones use, such as a teacher
            leftovers = timeline.leftovers()
            self.kept |= leftovers
            timeline = record() if sum(leftovers.values()) > MAX_FLOAT_BYTES else timeline
            self.use = timeline.use()
        traced = timeline.traced_pass(examples, self.use.stage_ends)
        return replace(traced, typical_share=batches.typical_share(examples))

    def validation(self, sets: Iterable[LargestBatches], only_loss: bool, examples: int) -> TracedValidation:
        """Trace the validation set that needs the most memory. ``only_loss`` leaves out ``Task.evaluate``."""

        def evaluate(batch: Any) -> None:
            with evaluating(self.model):
                if only_loss or "loss" not in self.task.evaluate(self.model, batch):
                    self.task.loss(self.model, batch)

        timelines = [self._record(evaluate, partial(batches.of_size, examples)) for batches in sets]
        memory = {each: each.memory(is_gathered=False) for each in timelines}
        largest = max(timelines, key=lambda each: memory[each].peak_bytes)
        return TracedValidation(examples=examples, whole=memory[largest], gathered=largest.memory(is_gathered=True))

    def optimizer_step(self, optimizer: torch.optim.Optimizer) -> OptimizerStep:
        params = [p for group in optimizer.param_groups for p in group["params"] if p.requires_grad]
        self.mode.reads.clear()
        timeline = Timeline(nn.Module(), {}, self.timer)
        with self.mode:
            for p in params:
                p.grad = torch.empty_like(p)
            timeline.record(self.mode, None, optimizer.step)
            optimizer.zero_grad()
        memory = timeline.memory(is_gathered=False)
        return OptimizerStep(
            sum(state_of(optimizer).values()), memory.peak_bytes - memory.saved_bytes, timeline.seconds
        )

    def _record(self, compute: Callable[[Any], Any], load: Callable[[], Any]) -> Timeline:
        """Record ``compute``. If it reads values, as for logging, check that other ones give the same shapes."""
        timelines = []
        errors = []
        for stand_ins in STAND_INS:
            self.mode.stand_ins = stand_ins
            self.mode.reads.clear()
            seed_everything(0)
            batch = load()
            timeline = Timeline(self.model, self.blocks, self.timer)
            try:
                with self.mode:
                    timeline.record(self.mode, batch, partial(compute, batch))
                timelines.append(timeline)
            except NeedsValues:
                raise
            except Exception as error:  # an assertion about a value may fail with one of the stand-ins
                errors.append(error)
            if not self.mode.reads:
                break

        if not timelines:
            raise errors[0]
        if timelines[0].signature != timelines[-1].signature:
            raise NeedsValues(f"its shapes depend on a value that it reads{at(self.mode.reads[0])}")
        self.read_lines |= dict.fromkeys(self.mode.reads)
        return timelines[0]


def state_of(optimizer: torch.optim.Optimizer) -> dict[int, int]:
    return storages_of(tensors_of(list(optimizer.state.values())))


def describe_error(error: Exception) -> str:
    """Return a clause about why a part of the task could not be traced, with the user's line."""
    line = at(users_line(reversed(list(traceback.walk_tb(error.__traceback__)))))
    logger.debug("The trace has failed", exc_info=error)
    if isinstance(error, NeedsValues):
        return f"{error}{line}"
    return f"it has a bug or needs values{line} ({type(error).__name__}: {one_line(error)})"


def at(line: str) -> str:
    return f" at {line}" if line else ""
