"""Construction of the preflight's model for model parallelism. A large model is deferred and abridged if possible."""

from __future__ import annotations

import copy
import inspect
import math
from collections.abc import Collection, Hashable, Mapping
from contextlib import suppress
from fnmatch import fnmatchcase
from typing import Any

import torch
from torch import nn

from weft.config import Config
from weft.engine.facts import LARGE_BYTES, BuildFacts, Casting
from weft.engine.inspection.rng_state import preserve_host_rng
from weft.engine.model import deferred_init
from weft.engine.model.batch_placement import place_model
from weft.engine.model.block_forward import recomputed_blocks
from weft.engine.model.block_kinds import identical_blocks
from weft.engine.model.blocks import find_blocks, with_own_parameters
from weft.engine.model.deferred_init import (
    DeferredInit,
    RecordingBudget,
    all_tensors,
    normalized_weights,
    swap_values,
)
from weft.engine.model.parameters import check_not_compiled, hooked_parameter
from weft.engine.model.quantized_layers import check_not_quantized
from weft.engine.preflight.abridgement import Abridgement
from weft.engine.preflight.model import ModelBuilder, TooLarge, limiting_parameters, restored_on_error
from weft.engine.task_setup import seed_model
from weft.errors import Incompatible, WeftError
from weft.machine.out_of_memory import is_out_of_memory
from weft.machine.resource_limits import free_bytes, memory_left
from weft.patterns.model_parallel.base import SplitPattern
from weft.patterns.model_parallel.preflight.parameter_checks import check_hooks
from weft.task import Task
from weft.utils.formatting import format_bytes
from weft.utils.tracebacks import one_line

MAX_WHOLE_BYTES = 64 << 20  # the preflight abridges a model with more bytes of parameters
MAX_EAGER_SHARE = 0.9  # building stops at this fraction of the free memory, before the OOM killer acts
MAX_SPARE_SHARE = 0.5  # of the free memory, for whole models that are built only because that is faster


class SplitModelBuilder(ModelBuilder):
    """A builder that skips a large model's repeated blocks, and falls back to the full model if the task needs them."""

    def __init__(self, pattern: SplitPattern, config: Config) -> None:
        self.pattern = pattern
        self.config = config
        self.layout = pattern.layout(config.workers)
        self.budget = RecordingBudget(MAX_SPARE_SHARE * free_bytes() / config.workers)
        self.is_large = False
        self.why_not_deferred = ""
        self.why_not_abridged = ""
        self._deferred: DeferredInit | None = None  # set until the model has its values
        self._definition = ""  # the file and line of Task.model
        self._whole_bytes = 0  # the size of the full model and its gradients, if the model is abridged
        self._memory_error = ""  # the error that moved the preflight to the CPU

    def build(self, task: Task) -> Any:
        if not self.layout.splits_model:
            return task.model()
        code = getattr(inspect.unwrap(task.model), "__code__", None)
        if code is not None:
            self._definition = f"{code.co_filename}:{code.co_firstlineno}"
        if self.why_not_deferred and not self.budget.eager_bytes:
            left_bytes = memory_left()
            with suppress(TooLarge), limiting_parameters(MAX_EAGER_SHARE * left_bytes or math.inf):
                return task.model()
            raise Incompatible(
                f"{type(task).__name__}'s model does not fit in the {format_bytes(left_bytes)} of free memory. It must "
                f"be built in full ({self.why_not_deferred}). Change that in model(), or use a larger machine."
            )
        if not self.is_large or self.budget.eager_bytes:
            limit_bytes = self.budget.eager_bytes or MAX_WHOLE_BYTES
            with suppress(TooLarge), restored_on_error(task), limiting_parameters(limit_bytes):
                return task.model()
            if self.budget.eager_bytes:  # recording was slow, but it is the only way
                self.budget = RecordingBudget()
                self.why_not_deferred = ""
            self.is_large = True
            seed_model(self.config.seed)
        self._deferred = DeferredInit(is_exact=False, limits_reads=True, budget=self.budget)
        return self._deferred.try_building(task.model)

    def quantize(self, task: Task, model: nn.Module, device: torch.device) -> None:
        check_not_quantized(model, type(task).__name__)

    def shrink(self, task: Task, model: nn.Module) -> None:
        check_not_compiled(model, type(task).__name__, in_place=self.layout.pipeline > 1)
        if self._deferred is not None:
            self._deferred.check_source(model)
            if hooked_parameter(model):  # materializing would drop the hook
                check_hooks(task, model, in_parts=self.layout.shards_parameters)
        if self.is_large and not self.why_not_abridged and self.pattern.pipelined.chunks == 1:
            self._abridge(task, model)
        if self._deferred is not None:
            self._deferred.materialize_model(model)
            self._deferred.check_complete()
            self._deferred = None

    def _abridge(self, task: Task, model: nn.Module) -> None:
        plan = None
        if self.layout.tensor > 1:
            plan = task.tensor_plan(model) or {}
        blocks = find_blocks(task, model, disjoint=False)
        recomputed = recomputed_blocks(blocks, self.pattern.recompute)
        abridgement = Abridgement(model, choose_representatives(with_own_parameters(model, blocks), plan, recomputed))
        if not abridgement.representatives:
            return
        self._whole_bytes = sum(p.nbytes * (1 + p.requires_grad) for p in model.parameters())
        abridgement.apply()
        needed = {id(b) for name, b in model.named_buffers(remove_duplicate=False) if abridgement.count(name)}
        normalized = [(name, weight) for name, _, weight in normalized_weights(model)]
        for name, tensor in (*all_tensors(model), *normalized):
            if not abridgement.count(name) and tensor.nbytes >= LARGE_BYTES and id(tensor) not in needed:
                swap_values(tensor, torch.empty(0, *tensor.shape[1:], dtype=tensor.dtype, device="cpu"))

    def build_facts(self, task: Task, model: nn.Module, casting: Casting) -> BuildFacts:
        if not self.is_large:
            with preserve_host_rng(), torch.random.fork_rng(devices=[]):
                seed_model(self.config.seed)
                twin = copy.copy(task)  # a task may keep a reference to the last model that it created
                self.why_not_deferred = deferred_init.why_not(
                    lambda: place_model(twin.model(), None, casting), model, self._definition
                )
        return BuildFacts(
            why_not_deferred=self.why_not_deferred,
            why_not_abridged=self.why_not_abridged,
            skipped_blocks=len(Abridgement.of(model).representatives),
            was_tried_on_cpu=self.uses_cpu,
        )

    def fall_back(self, error: Exception) -> bool:
        whole_bytes = self._whole_bytes
        self._whole_bytes = 0
        if isinstance(error, WeftError) and not error.is_first_loss_non_finite:
            return False
        if self._deferred is not None:
            self.why_not_deferred = deferred_init.describe_failure(error, self._definition)
            return True
        if isinstance(error, torch.OutOfMemoryError) and not self.uses_cpu:
            self.uses_cpu = True
            self._memory_error = one_line(error)
            return True
        if self.uses_cpu:
            error.add_note(
                f"The preflight ran out of GPU memory ({self._memory_error}), and this error occurred when it tried "
                "the CPU instead. If the task has kernels that need a GPU, use smaller micro-batches "
                "(-o accumulate=N), or use PyTorch's own operations when self.device is the CPU."
            )
        if not whole_bytes or is_out_of_memory(error):
            return False
        if 0 < memory_left() < whole_bytes:
            error.add_note(
                "The preflight skipped the model's repeated blocks, because the full model does not fit in memory. If "
                "that causes this error, use each block only by calling it, and return its results as tensors."
            )
            return False
        self.why_not_abridged = f"{type(error).__name__}: {one_line(error)}"
        return True

    def clean_up(self) -> None:
        super().clean_up()
        if self._deferred is not None:
            self._deferred.materialize_leftovers()
            self._deferred = None


def choose_representatives(
    blocks: Mapping[str, nn.Module], tensor_plan: Mapping[str, str] | None, recomputed: Collection[str] = ()
) -> dict[str, str]:
    """Map each block that can be skipped to the block that stands for it.

    The first and the last of identical blocks are kept, because they border on other code. The second one stands for
    those in between.

    Args:
        tensor_plan: The task's own plan, which may be empty, or None without tensor parallelism.
        recomputed: The blocks with activation checkpointing, which cannot stand for the others.
    """

    def treatment_of(path: str) -> Hashable:
        styles = [style for pattern, style in (tensor_plan or {}).items() if fnmatchcase(path, pattern)]
        return path in recomputed, *styles

    representatives = {}
    for names in identical_blocks(blocks, treatment_of):
        block = blocks[names[0]]
        if sum(p.nbytes for p in block.parameters()) < LARGE_BYTES:
            continue
        # Blocks with a single Linear layer are column-parallel and row-parallel in turn.
        is_paired = tensor_plan is not None and sum(isinstance(each, nn.Linear) for each in block.modules()) == 1
        period = 2 if is_paired else 1
        repeats = names[2 * period : -1]
        for index in range(len(repeats) - len(repeats) % period):
            representatives[repeats[index]] = names[period + index % period]
    return representatives
