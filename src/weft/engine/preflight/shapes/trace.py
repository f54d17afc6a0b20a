"""The phases of a trace, which correspond to those of the preflight."""

from __future__ import annotations

import dataclasses
import logging
import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import NamedTuple

import torch
from msgspec.structs import replace

from weft.engine.facts import (
    BufferFact,
    DataFacts,
    Facts,
    GlobalBatchFacts,
    LoadingFacts,
    OptimizerFacts,
    StepTemporaries,
)
from weft.engine.feed.batches import BatchLoader
from weft.engine.feed.loading.grouper import lengths_of
from weft.engine.feed.loading.stream_libraries import stream_of
from weft.engine.machines import Machines
from weft.engine.model.batch_placement import place_model
from weft.engine.model.block_forward import wrap_blocks
from weft.engine.model.blocks import find_blocks, with_own_parameters
from weft.engine.model.grouped_products import autocasting_grouped_products
from weft.engine.model.precision import without_compilation
from weft.engine.optimizers.step_memory import step_temporaries
from weft.engine.preflight.mixed_precision import autocasting, check_master_weights
from weft.engine.preflight.model import ModelBuilder, trainable
from weft.engine.preflight.phases.setup import DataSetup, Workspace, prepare_data
from weft.engine.preflight.probes.global_batch import GatherCalls
from weft.engine.preflight.request import PreflightRequest
from weft.engine.preflight.shapes.fake_model import build_without_values, make_fake, outside_tensors
from weft.engine.preflight.shapes.gpu_kernels import gpu_kernels
from weft.engine.preflight.shapes.largest_batches import LargestBatches
from weft.engine.preflight.shapes.model_facts import casting_for, describe_model, preflight_bytes, why_not_split
from weft.engine.preflight.shapes.operator_time import OperatorTimer
from weft.engine.preflight.shapes.shape_mode import NeedsValues, ShapeMode, storages_of
from weft.engine.preflight.shapes.tracer import Tracer, describe_error
from weft.engine.shapes import Shapes, Trace, TracedPass
from weft.engine.step.global_batch.gather import gathering
from weft.engine.step_options import StepOptions, validation_batch_size
from weft.errors import Incompatible
from weft.internals.training import SHAPE_TRACE
from weft.machine.gpu_table import GPUS, Gpu
from weft.machine.resource_limits import memory_left, memory_limits
from weft.user_code.patching import overriding
from weft.utils.arithmetic import ceil_div
from weft.utils.status import report_status

CPU = torch.device("cpu")
ANY_GPU = GPUS["A100"]  # gives the relative times of the blocks on a device of unknown speed


def trace_task(request: PreflightRequest, device: torch.device, gpu: Gpu | None, recompute: Sequence[float]) -> Shapes:
    """Load the task's data, build its model without values, and trace each part of training.

    Args:
        device: That of the workers.
        gpu: Their GPU, if its speed is known.
        recompute: The fractions of the blocks to recompute, one after the other. Only the last may be above 0.
    """
    SHAPE_TRACE.require()
    task = request.task
    with ExitStack() as stack:
        data = prepare_data(request, Workspace(ModelBuilder(), stack, memory_left(), CPU, device, why_device=""))
        request = dataclasses.replace(request, config=data.config)

        report_status("Building the model without values")
        model, build, other_bytes = build_without_values(task, request.config.seed)
        casting = casting_for(model, request.config.dtype)
        place_model(model, None, casting)
        mode = ShapeMode()
        make_fake(task, model, mode)
        counted = storages_of(outside_tensors(task, model))
        params = trainable(model, request.name)
        check_master_weights(request.name, params, request.pattern.step_options.autocast_dtype)

        blocks = with_own_parameters(model, find_blocks(task, model, disjoint=False))
        tracer = Tracer(task, model, blocks, mode, OperatorTimer(gpu or ANY_GPU))
        optimizer = tracer.new_optimizer(params)
        facts = Facts(
            model=replace(describe_model(model), casting=casting, build=build),
            machines=Machines(device=device.type, memory_left=memory_left(), limits=memory_limits()),
            data=describe_data(data),
            loading=LoadingFacts(is_stream=data.data.first is not None),
        )
        shapes = Shapes(
            facts=facts,
            blocks=list(blocks),
            preflight_bytes=preflight_bytes(model, blocks),
            why_not_split=why_not_split(model, request.name),
        )

        # Compute as a worker would.
        gathered = GatherCalls()
        stack.enter_context(gathering(gathered))
        stack.enter_context(step_context(request, (gpu or ANY_GPU) if device.type == "cuda" else None))
        shapes = add_training(shapes, request, data, tracer, recompute)
        if shapes.passes and data.data.validation_sets:
            shapes = add_validation(shapes, request, data, tracer)
        shapes = add_optimizer(shapes, optimizer, tracer, device)

    # Each worker also holds whatever else the task has created, like a buffer.
    later = tracer.kept | storages_of(outside_tensors(task, model))
    other_bytes += sum(nbytes for key, nbytes in later.items() if key not in counted)
    facts = shapes.facts.with_model(buffers=[*facts.model.buffers, BufferFact("", "uint8", other_bytes, False)])
    facts = replace(facts, global_batch=GlobalBatchFacts(gathers=bool(gathered)))
    facts = facts.with_task(compares_examples=task.loss_compares_examples and not gathered)
    notes = [*shapes.notes, *describe_reads(tracer), *(describe_precision(tracer.timer) if gpu else [])]
    return replace(shapes, facts=facts, notes=notes)


@contextmanager
def step_context(request: PreflightRequest, gpu: Gpu | None) -> Iterator[None]:
    dtype = request.pattern.step_options.autocast_dtype
    with ExitStack() as stack:
        stack.enter_context(without_compilation())
        log = logging.getLogger("torch._subclasses.fake_tensor")  # it prints each error, which the plan reports anyway
        stack.enter_context(overriding(vars(log), {"disabled": True}))
        if gpu is not None:
            stack.enter_context(gpu_kernels(gpu))
        if dtype:
            stack.enter_context(autocasting_grouped_products(True))
            stack.enter_context(autocasting(request.task, dtype, CPU, only_if_needed=False))
        yield


def describe_data(setup: DataSetup) -> DataFacts:
    data = setup.data
    return DataFacts(
        train_examples=data.num_train, test_examples=data.num_test, indexes=data.indexes, sampling=setup.config.sampling
    )


def add_training(
    shapes: Shapes, request: PreflightRequest, setup: DataSetup, tracer: Tracer, recompute: Sequence[float]
) -> Shapes:
    """Trace the loss, or record why it cannot be traced."""
    task = request.task
    data = setup.data
    if recompute[0] and not find_blocks(task, tracer.model, disjoint=False):
        raise Incompatible(
            f"recompute applies to blocks, but {request.name}'s model has none. Define blocks(model) on the task, or "
            "remove the option."
        )

    report_status("Looking for the largest examples")
    stream = None if data.first is None else stream_of(data.train, 0, None, request.config.seed)
    batches = LargestBatches(BatchLoader(data.train, task, CPU, shapes.facts.model.casting), tracer.mode, stream)
    if "example_length" in setup.hooks:
        shapes = replace(shapes, longest=int(lengths_of(task, [batches.largest_example()])[0]))
    notes = []
    if not batches.has_equal_sizes:
        notes.append(f"The examples differ in size. The memory is for the largest of {len(batches.indices):,}.")

    report_status("Tracing the loss")
    least = 2 if shapes.facts.model.has_batch_norm else 1
    sizes = BatchSizes(least, batches.num_extremes, largest_microbatch(request), 1e9 * tracer.timer.gpu.memory_gb)
    passes: dict[float, list[TracedPass]] = {}
    missing = []
    for fraction in recompute if tracer.blocks else recompute[:1]:
        wrap_blocks(task, tracer.model, StepOptions(recompute=fraction))
        try:
            passes[fraction] = sizes.trace(partial(tracer.training, batches))
        except Exception as error:
            why = f"{request.name}.loss cannot be traced, because {describe_error(error)}."
            if passes:
                notes.append(f"The plan leaves out recompute=true, with which {why}")
            else:
                missing.append(f"The activations and the times are missing. {why}")
            break
    return replace(shapes, passes=passes, use=tracer.use, notes=notes, missing=missing)


def add_validation(shapes: Shapes, request: PreflightRequest, setup: DataSetup, tracer: Tracer) -> Shapes:
    """Trace ``Task.evaluate``. If that fails, the loss stands in for it."""
    report_status("Tracing the validation")
    casting = shapes.facts.model.casting
    loaders = (BatchLoader(each, request.task, CPU, casting) for each in setup.data.validation_sets.values())
    sets = [LargestBatches(loader, tracer.mode) for loader in loaders]
    most = min(validation_batch_size(request.config.eval_batch, largest_microbatch(request)), setup.data.num_test)
    sizes = BatchSizes(1, max(each.num_extremes for each in sets), most)
    try:
        return replace(shapes, validations=sizes.trace(partial(tracer.validation, sets, False)))
    except Exception as error:
        why = f"{request.name}.evaluate cannot be traced, because {describe_error(error)}."
    what = "The validation's memory is missing."
    with suppress(Exception):  # the loss need not accept a validation batch
        shapes = replace(shapes, validations=sizes.trace(partial(tracer.validation, sets, True)))
        what = "The validation's memory is only that of the loss."
    return replace(shapes, missing=[*shapes.missing, f"{what} {why}"])


def largest_microbatch(request: PreflightRequest) -> int:
    """Return the largest possible micro-batch size. With ``auto``, one host may compute the global batch."""
    return ceil_div(request.config.batch, request.per_host) if request.config.auto else request.local_batch


class BatchSizes(NamedTuple):
    """The sizes at which to trace a pass.

    Attributes:
        padded: The smallest size at which a batch has padding and its largest dimensions.
        room: No batch is traced whose activations must exceed this many bytes.
    """

    least: int
    padded: int
    most: int
    room: float = math.inf

    def trace(self, at_size: Callable[[int], Trace]) -> list[Trace]:
        try:
            small = at_size(self.least)
        except NeedsValues:
            raise
        except Exception:  # a loss that compares examples may need more
            if self.most <= self.least:
                raise
            small = at_size(max(self.least + 1, self.most // 2))
        most = int(min(self.most, small.examples * self.room / max(1.0, small.gathered.saved_bytes)))
        traces = [small]
        for size in sorted([min(self.padded, self.most), most]):
            if size > traces[-1].examples:
                traces.append(at_size(size))
        return traces


def add_optimizer(shapes: Shapes, optimizer: torch.optim.Optimizer, tracer: Tracer, device: torch.device) -> Shapes:
    report_status("Tracing the optimizer")
    try:
        step = tracer.optimizer_step(optimizer)
    except Exception as error:
        missing = f"The optimizer's state is missing. Its step cannot be traced, because {describe_error(error)}."
        return replace(shapes, missing=[*shapes.missing, missing])

    # The trace does not show a GPU's default, which steps all parameters at once.
    traced = StepTemporaries(copies=step.temporary_bytes / shapes.facts.model.trainable_bytes)
    temporaries = max(step_temporaries(optimizer, device), traced, key=lambda each: each.copies)
    facts = OptimizerFacts(name=type(optimizer).__name__, state_bytes=step.state_bytes, temporaries=temporaries)
    return replace(shapes, facts=replace(shapes.facts, optimizer=facts), optimizer_s=step.seconds)


def describe_reads(tracer: Tracer) -> Iterator[str]:
    if lines := ", ".join(filter(None, tracer.read_lines)):
        yield f"The task reads values at {lines}. Two different stand-ins for them gave the same shapes."


def describe_precision(timer: OperatorTimer) -> Iterator[str]:
    precision = max(timer.flops, key=timer.flops.__getitem__, default="")
    if precision == "float32" or (precision == "tf32" and not timer.gpu.peak_flops(precision)):
        half = "bf16" if timer.gpu.peak_flops("bfloat16") else "fp16"
        yield f"The task computes in float32. With -o autocast={half}, it would be several times faster."
    elif precision and not timer.gpu.peak_flops(precision):
        yield f"This GPU's speed in {precision} is unknown or low, so the times assume its speed in float32."
