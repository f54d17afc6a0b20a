"""Repeats the recorded calls within a forward pass of the split model, and runs their backward pass.

The gradients take the path of a training step. All local batches compute the same calls, each with another weight, so
that the check detects a reduction over the wrong workers.
"""

from __future__ import annotations

import copy
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.tensor import DTensor, Replicate

from weft.comm.link import Link
from weft.engine.inspection.rng_state import seed_everything
from weft.engine.model.activation_memory import discarding_activations
from weft.engine.model.autograd_graph import is_in_backward_pass
from weft.patterns.model_parallel.axis import chained, nested
from weft.patterns.model_parallel.block_check import probes
from weft.patterns.model_parallel.block_check.probes import SKETCH_SIZE, Inputs, sketch
from weft.patterns.model_parallel.block_check.reference import RecordedCall, Reference
from weft.patterns.model_parallel.dtensors import full_tensor, sharded_axes
from weft.patterns.model_parallel.layout import DATA, SHARDED
from weft.patterns.model_parallel.passes import SplitPasses


class Complete(Exception):
    """Ends the forward pass after the last recorded call."""


class SplitPass:
    """Replays the recorded calls on the split model. All workers must run it together."""

    def __init__(self, passes: SplitPasses, reference: Reference) -> None:
        self.passes = passes
        self.reference = reference
        self.worker = passes.worker
        self.position = passes.position
        self.device = passes.position.device
        self.sketches: dict[str, Tensor] = {}
        self._remaining = len(reference.summary.calls)
        self._num_calls = Counter[str]()
        self._running: RecordedCall | None = None
        self._saving = ExitStack()
        self._leaves: dict[str, Tensor] = {}  # by the label of their gradient
        self._probes: list[Tensor] = []

    def measure_blocks(self, batch: Any, seed: int) -> dict[str, Tensor]:
        """Return the sketches by label, as this worker would train with them."""
        passes = self.passes
        axes = passes.axes
        with passes.trying(), passes.step_context(), self._hooks(), nested(axis.training() for axis in axes):
            seed_everything(seed)
            total = chained([axis.loss for axis in axes], self._weighted_probe)(copy.deepcopy(batch))
            for axis in axes:
                axis.before_partial_backward()
            backward = nested(axis.backward(is_last=True, has_examples=True) for axis in axes)
            with backward, probes.outside_forward_pass(self.device):
                total.backward()
        self._sketch_gradients()
        for p in self.worker.params.values():
            p.grad = None
        return self.sketches

    def _weighted_probe(self, batch: Any) -> Tensor:
        with discarding_activations(), suppress(Complete):
            self.passes.task.loss(self.worker.model, batch)
        layout = self.position.layout
        weight = 0.5 + (layout.local_batch_of(self.position.rank) + 0.5) / layout.shares  # their mean is 1
        return weight * sum(self._probes, torch.zeros((), device=self.device, requires_grad=True))

    # The recorded calls

    @contextmanager
    def _hooks(self) -> Iterator[None]:
        model = self.worker.model
        with ExitStack() as hooks:
            for call in self.reference.summary.calls:
                block = model.get_submodule(call.block)
                enter = partial(self._enter, call)
                hooks.enter_context(block.register_forward_pre_hook(enter, prepend=True, with_kwargs=True))
                hooks.enter_context(block.register_forward_hook(partial(self._leave, call)))
                for name in call.sparse_inputs:
                    pin = partial(self._pin_routing, call, name)
                    hooks.enter_context(model.get_submodule(name).register_forward_pre_hook(pin, with_kwargs=True))
            yield

    def _enter(self, call: RecordedCall, block: nn.Module, *inputs: Any) -> Inputs | None:
        """Give the block the reference's inputs, so that rounding errors do not add up over the blocks before it."""
        self._num_calls[call.block] += 1
        if self._num_calls[call.block] != call.number:
            return None
        self._running = call
        if call.has_backward:
            self._saving.enter_context(probes.keeping_activations())

        def replace(key: str, given: Tensor) -> Tensor:
            if key not in call.inputs:
                return given
            values = self._values_for(given, call.inputs[key])
            if key in call.leaves:
                self._leaves[probes.input_gradient_label(call.block, key)] = values.requires_grad_()
            return placed_as(values, given).clone()

        return probes.map_inputs(replace, inputs)

    def _pin_routing(self, call: RecordedCall, name: str, layer: nn.Module, *inputs: Any) -> Inputs | None:
        """Replace the values of a router's input, but not its gradient. Rounding could send a token elsewhere."""
        if self._running is not call and not is_in_backward_pass():
            return None
        pinned_key, number = call.sparse_inputs[name]

        def replace(key: str, given: Tensor) -> Tensor:
            if key != pinned_key:
                return given
            if self._running is call:
                with probes.outside_forward_pass(self.device):
                    self.sketches[probes.input_label(name)] = sketch(full_tensor(given.detach()))
            return placed_as(self._values_for(given, number), given) + (given - given.detach())

        return probes.map_inputs(replace, inputs)

    def _values_for(self, given: Tensor, number: int) -> Tensor:
        """Return a recorded tensor with the dtype, the device and the memory layout of ``given``."""
        values = self.reference.tensors[number]
        if isinstance(given, DTensor):
            return values.to(given.device, given.dtype, copy=True)
        return torch.empty_like(given).copy_(values)

    def _leave(self, call: RecordedCall, block: nn.Module, args: Any, result: Any) -> None:
        if self._running is not call:
            return
        self._running = None
        with self._saving, probes.outside_forward_pass(self.device):
            outputs = probes.outputs_of(result)
            self.sketches |= {probes.output_label(call.block, k): sketch(each) for k, each in enumerate(outputs)}
            if call.has_backward and (probe := probes.linear_probe(outputs)) is not None:
                self._probes.append(probe)
        self._remaining -= 1
        if not self._remaining:
            raise Complete

    # The gradients

    def _sketch_gradients(self) -> None:
        """Sum the sketches as the exchange of a step would sum the gradients, and then add those of the shards."""
        position = self.position
        params = self.worker.params
        names = dict.fromkeys(name for call in self.reference.summary.calls for name in call.parameters)
        of_inputs = {label: sketch_or_zero(full_tensor(leaf.grad)) for label, leaf in self._leaves.items()}
        of_params = {name: sketch_or_zero(params[name].grad) for name in names if name in params}

        pending = {name: each for name, each in of_params.items() if not position.is_summed_in_backward(name)}
        sum_over((position.replicas_of(name), each) for name, each in pending.items())
        sum_over((position.link_on(axis), each) for n, each in of_params.items() for axis in sharded_axes(params[n]))
        sum_over((position.link_on(axis), each) for each in of_inputs.values() for axis in (SHARDED, DATA))

        sums = of_inputs | {probes.gradient_label(name): each for name, each in of_params.items()}
        self.sketches |= {label: each / position.layout.shares for label, each in sums.items()}


def placed_as(values: Tensor, like: Tensor) -> Tensor:
    """Shard the full tensor ``values`` like ``like``. Its gradient is a full tensor too."""
    if not isinstance(like, DTensor):
        return values
    placements = [Replicate() if each.is_partial() else each for each in like.placements]
    return DTensor.from_local(values, like.device_mesh).redistribute(placements=placements)


def sketch_or_zero(tensor: Tensor | None) -> Tensor:
    return torch.zeros(SKETCH_SIZE, dtype=torch.float64, device="cpu") if tensor is None else sketch(tensor)


def sum_over(pairs: Iterable[tuple[Link, Tensor]]) -> None:
    """Sum each tensor over its link in place, with one all-reduce per link."""
    by_link = defaultdict[Link, list[Tensor]](list)
    for link, tensor in pairs:
        by_link[link].append(tensor)
    for link, tensors in by_link.items():
        link.all_reduce(tensors)
