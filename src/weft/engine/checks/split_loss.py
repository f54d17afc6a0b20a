"""The check that splitting a model, or wrapping its blocks, does not change its loss.

Both losses come from the initial weights, one small batch and one seed. The reference is the worker's own model, just
before it is split. The comparison follows right afterward, before any weights are loaded.
"""

from __future__ import annotations

import copy
import math
import zlib
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode, _disable_current_modes
from torch.utils._pytree import tree_leaves
from torch.utils.data import IterableDataset

from weft.comm.complex_values import is_continuous
from weft.comm.link import Link, SoloLink
from weft.data.length_groups import group
from weft.data.seeding import key_int
from weft.data.shards import Shards
from weft.engine.checks.check_errors import containing_errors
from weft.engine.context import Context
from weft.engine.feed.data_feed import report_once
from weft.engine.feed.loading.dataset_state import DatasetState
from weft.engine.feed.loading.grouper import lengths_of
from weft.engine.feed.loading.keyed_batches import make_batch_loader
from weft.engine.feed.loading.lazy_handles import remember_unread
from weft.engine.feed.validation_sets import (
    first_set,
    open_shards,
)
from weft.engine.inspection.fingerprints import fingerprint
from weft.engine.inspection.object_parts import inspectable_children
from weft.engine.inspection.rng_state import generator_state, seed_everything
from weft.engine.local_batches import MIN_BATCH_WITH_STATISTICS
from weft.engine.model.activation_memory import discarding_activations
from weft.engine.model.batch_placement import tensors_in
from weft.engine.model.precision import without_compilation
from weft.engine.model.running_buffers import buffer_slots, discard_writes
from weft.engine.model.task_device import place_modules
from weft.engine.side_effects import own_generators, undoing_side_effects, writable_part
from weft.engine.step.forward_backward import ForwardBackward, Precision
from weft.engine.tolerances import NOISE_MARGIN, NOISE_TRIALS, TOLERANCES, base_tolerance
from weft.errors import CommError, Incompatible
from weft.utils.dtype_names import dtype_name
from weft.utils.start_timeline import mark_start
from weft.utils.tracebacks import one_line
from weft.verification import Check, short_reason

DTYPES = list(TOLERANCES["split"])  # from the most to the least precise
PERTURBATION_EPS = 2
NO_REQUEST = -1


def is_new_layout(ctx: Context) -> bool:
    """Return False for temporary workers, and if the same task has saved the checkpoint under the same layout."""
    if not ctx.run_dir:
        return False
    resume = ctx.resume
    if resume is None or resume.is_task_changed:
        return True
    saved = (resume.meta.get("pattern"), resume.meta.get("pattern_options"), resume.world)
    return saved != (ctx.config.pattern, ctx.config.pattern_options, ctx.world)


def why_not_repeatable(ctx: Context) -> str:
    """Return why a further call of the loss could change the result, or ""."""
    side_effects = ctx.facts.side_effects
    if writes := side_effects.writes_parameter or side_effects.writes_large_attribute:
        return f"{writes}."
    if any(isinstance(value, Iterator) for value in inspectable_children(ctx.task).values()):
        return "The task holds an iterator, which another call of its loss could advance."
    return ""


class SplitCheck:
    """Compares the loss before and after a model is split or wrapped. All workers of a split model take part.

    Attributes:
        is_due: Whether ``verify`` will compare the losses.
        must_pass: Whether Weft has chosen to split the model, and takes another layout unless the check passes.
        keeps_kernels: Whether the workers run the reference's operations, with the same rounding and random numbers.
        batch: The examples of the comparison, until it is done.
        dtype: The least precise dtype in the reference's forward pass.
    """

    def __init__(self, ctx: Context, datasets: tuple[Any, Any], microbatches: int, precision: Precision) -> None:
        self.ctx = ctx
        self.datasets = datasets
        self.microbatches = microbatches
        self.precision = precision
        self.options = ctx.pattern.step_options.block_options
        has_shards = ctx.pattern.workload.shards_parameters(ctx.world)  # even one worker does, if it offloads
        self.is_split = (ctx.world > 1 or has_shards) and ctx.pattern.capabilities.splits_model
        self.is_due = bool(self.is_split or self.options) and is_new_layout(ctx)
        self.must_pass = self.is_split and ctx.config.auto is not None
        self.link: Link = ctx.link if self.is_split else SoloLink()
        self.seed = key_int(ctx.config.seed, "split") >> 1
        self.has_stages = ctx.pattern.workload.num_stages(ctx.world) > 1
        splits_layers = ctx.pattern.workload.splits_layers(ctx.world)
        has_gpu_stages = self.has_stages and ctx.device.type == "cuda"  # the GPUs may differ
        self.keeps_kernels = not ("compile" in self.options or splits_layers or has_gpu_stages)
        self.batch: Any = None
        self._expected = math.nan
        self.dtype = ""
        self._has_stage_generators = False  # only the first rank knows

    def measure_reference(
        self,
        model: nn.Module,
        running: Callable[[Callable[..., None]], AbstractContextManager[Any]] = nullcontext,
        assist: Callable[[int], None] | None = None,
    ) -> None:
        """Compute the loss of the unchanged ``model`` on the first rank, or report why that is impossible.

        Args:
            running: Returns the context in which the model can run. It calls its argument after each block.
            assist: Runs on the other ranks whenever ``running`` calls its argument with a number, which it receives.
        """
        if not self.is_due:
            return
        mark_start("computing the reference for split_loss")
        why_not = (
            self.ctx.facts.findings.unchecked.get(Check.SPLIT_LOSS)
            or why_not_repeatable(self.ctx)
            or self._load_batch()
        )
        if not why_not and self.link.rank == 0:
            why_not = self._run_reference(model, running)
            self._share(1, self._expected, DTYPES.index(self.dtype))
        elif not why_not:
            is_done, value, dtype = self._share(0, 0, 0)
            while not is_done:  # each block counts as progress, so a large model does not exceed the timeout
                if assist is not None and value != NO_REQUEST:
                    assist(int(value))
                is_done, value, dtype = self._share(0, 0, 0)
            self._expected = value
            self.dtype = DTYPES[int(dtype)]
        mark_start("splitting or wrapping the model")
        self.is_due = math.isfinite(self._expected)
        if not self.is_due and self.link.rank == 0:
            self.skip(why_not or "The loss of the initial weights is not finite.")

    def skip(self, why: str, check: Check = Check.SPLIT_LOSS) -> None:
        if self.must_pass:
            raise Incompatible(f"The check of the split model could not decide, because {short_reason(why)}.")
        self.ctx.verifier.skipped(check, why)

    def _share(self, *values: float) -> list[float]:
        """Return the sum of each value over the ranks."""
        with _disable_current_modes():
            shared = torch.tensor(values, dtype=torch.float64, device="cpu")
            self.link.all_reduce([shared])
            return shared.tolist()

    def _notify(self, request: int = NO_REQUEST) -> None:
        self._share(0, request, 0)

    def _load_batch(self) -> str:
        """Load the same batch on all ranks, or return why that failed."""
        ctx = self.ctx
        dataset, validation_set = self.datasets
        name = "training"
        # Each rank must read only what it trains on, and a generator that is created on first use cannot be rewound.
        if isinstance(dataset, IterableDataset | Shards) or ctx.facts.loading.why_in_worker:
            if validation_set is None:
                return "It cannot take examples from this training set, and the task has no validation set."
            dataset = first_set(open_shards(validation_set, ctx.facts.data.indexes, partial(report_once, ctx)))
            name = "validation"

        size = math.ceil(ctx.config.batch / ctx.pattern.workload.num_local_batches(ctx.world) / self.microbatches)
        # The preflight has tried only a few training examples. With compile, training reuses a real batch's graph.
        if name == "training" and "compile" not in self.options:
            size = min(size, ctx.facts.findings.few_examples or size)
        size = max(size, MIN_BATCH_WITH_STATISTICS if ctx.facts.model.running else ctx.facts.findings.least_examples)
        why_not = ""
        digest = -1
        try:
            sources = {"train" if name == "training" else name: dataset, "collate": ctx.task.collate}
            remember_unread(ctx.unread, **sources)
            with DatasetState(**sources).preserved(ctx.facts.loading.counters):
                seed_everything(self.seed)
                batches = make_batch_loader(dataset, ctx, name)
                indices = np.arange(size) % len(dataset)
                if ctx.facts.data.sampled and name == "training":
                    indices = np.resize(ctx.facts.data.sampled, size)
                if ctx.facts.grouping is not None:
                    lengths = lengths_of(ctx.task, batches.examples(indices))
                    indices = indices[group(lengths, ctx.facts.grouping.limits)[0]]
                self.batch = copy.deepcopy(batches(indices))
            digest = zlib.crc32(fingerprint(list(tensors_in(self.batch)), default=repr).encode())
        except Exception as error:  # training reports it, if it ever loads these examples
            why_not = f"Its batch cannot be loaded ({type(error).__name__}: {one_line(error)})."
        extremes = torch.tensor([digest, -digest], device="cpu")
        self.link.all_reduce([extremes], "max")
        if extremes.sum():
            return why_not or "The workers load other examples, despite their common seed."
        return why_not

    def _run_reference(self, model: nn.Module, running: Callable[..., AbstractContextManager[Any]]) -> str:
        ctx = self.ctx
        dtypes = FloatDtypes()
        if ctx.device.type == "cuda" and not self.keeps_kernels:
            dtypes.names.add("float16")  # TF32 has the same precision
        place_modules(ctx.task, model, ctx.device)
        generators = own_generators(ctx.task, model) if self.has_stages else []
        running_slots = buffer_slots(model, {buffer.name for buffer in ctx.facts.model.running})
        try:
            batch = copy.deepcopy(self.batch)
            with (
                undoing_side_effects(ctx.task, model),
                without_compilation(),
                running(self._notify),
                discard_writes([slot for slots in running_slots.values() for slot in slots]),
                discarding_activations(),
                self.precision(),
                dtypes,
            ):
                seed_everything(self.seed)
                self._expected = float(ctx.task.loss(model, batch).detach())
                self._has_stage_generators = any(generator_state(each) != state for each, state in generators)
        except CommError:
            raise
        except Exception as error:
            return f"The unchanged model cannot compute the loss here ({type(error).__name__}: {one_line(error)})."
        finally:
            self.dtype = max(dtypes.names.intersection(DTYPES), key=DTYPES.index, default="float32")
        return ""

    def verify(self, passes: ForwardBackward) -> None:
        """Compute the loss as the workers now do, and stop the run if it differs from the reference."""
        if not math.isfinite(self._expected):
            return
        mark_start("checking split_loss")
        with containing_errors(self.ctx, Check.SPLIT_LOSS, self.ctx.pattern.capabilities.splits_model):
            self._compare(passes)
        self.batch = None
        if "compile" in self.options:  # or torch would compile for any shape, if the first real batch has another one
            torch._dynamo.pgo.reset_code_state()

    def _compare(self, passes: ForwardBackward) -> None:
        loss = self._loss(passes, self.seed)
        difference = abs(loss - self._expected)
        scale = max(1.0, abs(self._expected))
        tolerance = base_tolerance("split", self.dtype) * scale
        # The loss of an untrained model hardly depends on its function, so half precision would excuse almost anything.
        expected_error = min(tolerance, base_tolerance("split", "float32") * scale) if self.keeps_kernels else tolerance
        if loss == self._expected == 0:
            self.skip("The loss of the initial weights is zero.")
        elif difference <= expected_error:
            self.ctx.verifier.passed(Check.SPLIT_LOSS)
        elif why_unfair := self._why_unfair(passes, loss, difference):
            text = f"The losses may differ because {why_unfair}. They are {loss:.6g} and {self._expected:.6g}."
            self.skip(text)
        else:
            self.ctx.verifier.mismatch(
                Check.SPLIT_LOSS, self._describe_mismatch(loss), is_certain=difference > tolerance or self.must_pass
            )

    def _loss(self, passes: ForwardBackward, seed: int) -> float:
        """Return the loss of the workers of the first local batch, on all ranks."""
        ctx = self.ctx
        trial = passes.trial_loss(copy.deepcopy(self.batch), seed, compiles="compile" in self.options)
        is_first = not self.is_split or ctx.pattern.workload.local_batch_of(ctx.rank, ctx.world) == 0
        return self._share(trial.loss if is_first and trial else 0.0)[0]

    def _why_unfair(self, passes: ForwardBackward, loss: float, difference: float) -> str:
        """Return a harmless cause of the ``difference`` between the losses, or "" if there is none."""
        model = passes.worker.model
        if self._share(self._has_stage_generators)[0]:
            return "each stage draws other numbers from the task's own generator"
        for trial in range(1, NOISE_TRIALS + 1):
            with perturbed_parameters(model, self.dtype, trial):
                other = self._loss(passes, self.seed if self.keeps_kernels else self.seed + trial)
            if difference <= NOISE_MARGIN * abs(other - loss):
                return "rounding or random numbers can change them that much"
        return ""

    def _describe_mismatch(self, loss: float) -> str:
        changes = self.ctx.pattern.step_options.block_settings
        if self.is_split:
            changes.insert(0, f"pattern {self.ctx.pattern.name!r}")
        return (
            f"With {' and '.join(changes)}, {type(self.ctx.task).__name__}.loss is {loss:.6g} on a micro-batch for "
            f"which the unchanged model gives {self._expected:.6g}, so the run would train another function. This "
            "can happen if the model takes another branch when it detects FSDP, DTensors, torch.distributed or "
            "torch.compile, or if it reads a parameter's shard. Remove that dependency, or use --pattern allreduce "
            "without recompute and compile."
        )


class FloatDtypes(TorchDispatchMode):
    """A mode that collects the dtypes of all results. It rejects tensors without values, which some kernels accept."""

    supports_higher_order_operators = True

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.names: set[str] = set()

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if any(isinstance(each, Tensor) and each.is_meta for each in tree_leaves((args, kwargs))):
            raise NotImplementedError("it uses a block's parameters outside that block")
        result = func(*args, **(kwargs or {}))
        for each in tree_leaves(result):
            if isinstance(each, Tensor):
                self.names.add(dtype_name(each.dtype))
        return result


@contextmanager
def perturbed_parameters(model: nn.Module, dtype: str, seed: int) -> Iterator[None]:
    """Change each parameter by a random rounding error of ``dtype``, in the same way on all ranks that hold it."""
    eps = PERTURBATION_EPS * torch.finfo(getattr(torch, dtype)).eps
    shards = [writable_part(p) for p in model.parameters() if is_continuous(p.dtype)]
    originals = [(shard, shard.to("cpu", copy=True)) for shard in shards if shard is not None]
    try:
        for shard, values in originals:
            generator = torch.Generator().manual_seed(seed)
            shard.copy_(values * torch.empty_like(values.real).uniform_(1 - eps, 1 + eps, generator=generator))
        yield
    finally:
        for shard, values in originals:
            shard.copy_(values)
