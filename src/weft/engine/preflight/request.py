"""The arguments of a preflight."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import get_args

from weft.config import Config
from weft.data.shards import Index
from weft.engine.facts import DataCost, SavedModel
from weft.engine.pattern import Pattern
from weft.task import Task
from weft.utils.arithmetic import ceil_div
from weft.utils.run_origin import ProbeResults
from weft.verification import Declaration


@dataclass(frozen=True)
class RequestedRun:
    """A task with the pattern and the settings that will train it."""

    task: Task
    pattern: Pattern
    config: Config

    @property
    def name(self) -> str:
        return type(self.task).__name__

    @property
    def is_private(self) -> bool:
        return self.pattern.workload.has_private_data

    @property
    def declarations(self) -> list[str]:
        """The declarations with which the task accepts differences from a single process."""
        return [name for name in get_args(Declaration) if self.config.accepts_differences or getattr(self.task, name)]

    @property
    def accepts_division(self) -> bool:
        """Whether the result may depend on how the run divides its batches."""
        return "depends_on_batch_division" in self.declarations

    @property
    def num_local_batches(self) -> int:
        return self.pattern.workload.num_local_batches(self.config.workers)

    @property
    def local_batch(self) -> int:
        return ceil_div(self.config.batch, self.num_local_batches)

    @property
    def is_compiled(self) -> bool:
        """Whether the blocks are compiled, again for each new batch size."""
        return "compile" in self.pattern.step_options.block_options

    @property
    def is_single(self) -> bool:
        """Whether a step has a single local batch, and its optimizer may read whatever the loss has stored."""
        return self.num_local_batches == 1 and bool(self.pattern.capabilities.step_may_read)


@dataclass(frozen=True)
class PreflightRequest(RequestedRun):
    """A run to inspect, and how to inspect it.

    Attributes:
        known_indexes: The shard indexes of a resumed run. The shards must still match them.
        per_host: The number of workers that will share this host.
        saved_model: The tensor shapes in the checkpoint to start from.
        shares_gpus: Whether all workers on this host see the same GPUs.
        is_checked: Whether to skip the slow checks that do not affect the plan, because an earlier run has made them.
        is_timed: Whether a plan is based on the facts. Otherwise they are only compared with those of another
            preflight, which needs no timings and no checks.
        measures_rounding: Whether to measure ``StepProfile.loss_rounding``.
        measures_speed: Whether to measure ``StepProfile.first_pass_s``.
        resume_step: The step of the checkpoint to resume from.
        recorded: The results of an earlier preflight of the same code.
        on_built: Called once ``data()`` and ``model()`` have returned, unless other hosts need the shards' indexes.
    """

    known_indexes: Mapping[str, Index] = field(default_factory=dict)
    per_host: int = 1
    saved_model: SavedModel | None = None
    shares_gpus: bool = True
    is_checked: bool = False
    is_timed: bool = True
    measures_rounding: bool = False
    measures_speed: bool = False
    resume_step: int = 0
    recorded: ProbeResults | None = None
    on_built: Callable[[DataCost], None] = lambda cost: None
