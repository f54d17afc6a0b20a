"""Records one call of each kind of block, while the first rank runs the unsplit model."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import msgspec
import torch
from torch import Tensor, nn
from torch._C._autograd import _get_sequence_nr

from weft.comm.link import Link, all_gather_object
from weft.engine.model.autograd_graph import nodes_behind
from weft.engine.side_effects import preserve_gradients
from weft.patterns.model_parallel.block_check import probes
from weft.patterns.model_parallel.block_check.probes import Inputs, sketch
from weft.utils.dtype_names import dtype_name
from weft.utils.tracebacks import one_line


class RecordedCall(msgspec.Struct, kw_only=True):
    """One call of a block. Its tensors are given by their positions in ``Reference.tensors``."""

    block: str
    number: int  # among the calls of this block
    inputs: dict[str, int] = {}  # by position or keyword
    leaves: list[str] = []  # the inputs that need a gradient
    sparse_inputs: dict[str, tuple[str, int]] = {}  # by sparse layer, the key and the tensor of its first input
    parameters: list[str] = []  # those that have received a gradient
    has_backward: bool = False


class Summary(msgspec.Struct, kw_only=True):
    """The serializable part of a ``Reference``."""

    calls: list[RecordedCall] = []
    sketches: dict[str, list[float]] = {}  # by label
    siblings: list[list[str]] = []  # groups of labels, each with the gradients of one block
    why_not: str = ""  # why there is nothing to compare


@dataclass
class Reference:
    """The recorded inputs of the unsplit blocks, and sketches of their outputs and gradients."""

    summary: Summary = field(default_factory=Summary)
    tensors: list[Tensor] = field(default_factory=list)  # in host memory

    def keep(self, tensor: Tensor) -> int:
        self.tensors.append(tensor.detach().to("cpu", memory_format=torch.contiguous_format, copy=True))
        return len(self.tensors) - 1

    def add_sketches(self, addends: Mapping[str, Tensor]) -> list[str]:
        """Add to the sketches, as two blocks add to the gradient of a shared parameter. Return the finite ones."""
        sketches = self.summary.sketches
        for label, addend in addends.items():
            total = addend + torch.tensor(sketches.pop(label, 0.0), dtype=torch.float64, device="cpu")
            if total.isfinite().all():  # a block may return a mask with huge values
                sketches[label] = total.tolist()
        return [label for label in addends if label in sketches]

    def broadcast(self, link: Link) -> None:
        """Give all ranks the reference of the first."""
        layouts = [(list(tensor.shape), dtype_name(tensor.dtype)) for tensor in self.tensors]
        summary, layouts = all_gather_object(link, (self.summary, layouts))[0]
        if link.rank:
            self.summary = msgspec.convert(summary, Summary)
            self.tensors = [torch.empty(shape, dtype=getattr(torch, dtype), device="cpu") for shape, dtype in layouts]
        for tensor in self.tensors:
            link.broadcast([tensor])


class Recorder:
    """Fills ``reference`` with the first call of each kind of block for which gradients are enabled.

    Args:
        kinds: The names of the blocks of each kind.
        sparse_layers: The names of the modules in those blocks that route tokens to experts.
        first_names: The canonical name of each parameter.
    """

    def __init__(
        self,
        reference: Reference,
        kinds: Sequence[Sequence[str]],
        sparse_layers: Sequence[str],
        first_names: Mapping[str, str],
        device: torch.device,
    ) -> None:
        self.reference = reference
        self.sparse_layers = sparse_layers
        self.first_names = first_names
        self.device = device
        self._pending = {name: kind for kind in kinds for name in kind}
        self._num_calls = Counter[str]()
        self._running: RunningCall | None = None
        self._parameters: list[nn.Parameter] = []  # not the copies that a block may run with

    @contextmanager
    def recording(self, model: nn.Module) -> Iterator[None]:
        """Hook ``model``. Hooks that give a block its values must be added within this context."""
        self._parameters = list(model.parameters())
        with ExitStack() as hooks:
            for name in self._pending:
                block = model.get_submodule(name)
                enter = partial(self._enter, name)
                hooks.enter_context(block.register_forward_pre_hook(enter, prepend=True, with_kwargs=True))
                hooks.enter_context(block.register_forward_hook(partial(self._leave, name), always_call=True))
            for name in self.sparse_layers:
                note = partial(self._enter_sparse_layer, name)
                hooks.enter_context(model.get_submodule(name).register_forward_pre_hook(note, with_kwargs=True))
            yield

    def _enter(self, name: str, block: nn.Module, *inputs: Any) -> Inputs | None:
        self._num_calls[name] += 1
        if name not in self._pending or self._running is not None or not torch.is_grad_enabled():
            return None
        for other in self._pending[name]:
            del self._pending[other]
        parameters = {self.first_names[n]: p for n, p in block.named_parameters(name) if p.requires_grad}
        call = RecordedCall(block=name, number=self._num_calls[name])
        self._running = RunningCall(self.reference, call, parameters)
        return probes.map_inputs(self._running.detach, inputs)

    def _enter_sparse_layer(self, name: str, layer: nn.Module, *inputs: Any) -> None:
        if self._running is not None:
            seen: dict[str, Tensor] = {}
            probes.map_inputs(seen.setdefault, inputs)
            self._running.sparse_inputs[name] += [(key, each.detach().clone()) for key, each in seen.items()][:1]

    def _leave(self, name: str, block: nn.Module, args: Any, result: Any) -> None:
        running = self._running
        if running is None or running.call.block != name:
            return
        self._running = None
        try:
            with running.saving, probes.outside_forward_pass(self.device), preserve_gradients(self._parameters):
                running.write_back()
                running.record(probes.outputs_of(result))
        except Exception as error:  # the pass must continue, because split_loss needs it
            why = f"The backward pass of the unsplit block {name} failed ({type(error).__name__}: {one_line(error)})."
            self.reference.summary.why_not = why


class RunningCall:
    """A call that is cut off from the graph before it, so that its backward pass needs no other activations."""

    def __init__(self, reference: Reference, call: RecordedCall, parameters: Mapping[str, Tensor]) -> None:
        self.reference = reference
        self.call = call
        self.parameters = parameters
        self.sparse_inputs = defaultdict[str, list[tuple[str, Tensor]]](list)
        self.saving = ExitStack()
        self.saving.enter_context(probes.keeping_activations())
        self._leaves: dict[str, Tensor] = {}
        self._copies: list[tuple[Tensor, Tensor]] = []
        self._first_node = _get_sequence_nr()

    def detach(self, key: str, given: Tensor) -> Tensor:
        """Record the first input and those that need gradients. The split model must compute the others, like masks."""
        if self.call.inputs and not given.requires_grad:
            return given
        self.call.inputs[key] = self.reference.keep(given)
        if not given.requires_grad:
            return given
        self._leaves[key] = given.detach().requires_grad_()
        copy = self._leaves[key].clone()
        self._copies.append((given, copy))
        return copy

    def write_back(self) -> None:
        for given, copy in self._copies:
            if copy._version:
                given.detach().copy_(copy.detach())

    def record(self, outputs: list[Tensor]) -> None:
        reference = self.reference
        call = self.call
        reference.add_sketches({probes.output_label(call.block, k): sketch(each) for k, each in enumerate(outputs)})
        for layer, inputs in self.sparse_inputs.items():
            if len(inputs) == 1:
                key, tensor = inputs[0]
                call.sparse_inputs[layer] = (key, reference.keep(tensor))
                reference.add_sketches({probes.input_label(layer): sketch(tensor)})
        call.leaves = list(self._leaves)
        probe = probes.linear_probe(outputs)
        if probe is not None and not self._reaches_earlier_graph(probe):
            self._record_gradients(probe)
        reference.summary.calls.append(call)

    def _reaches_earlier_graph(self, probe: Tensor) -> bool:
        """Return True if the block has read another one's activations by a side route, such as a shared cache."""
        own = set(nodes_behind(p.grad_fn for p in self.parameters.values()))
        return any(node._sequence_nr() < self._first_node and node not in own for node in nodes_behind([probe.grad_fn]))

    def _record_gradients(self, probe: Tensor) -> None:
        call = self.call
        of_inputs = {probes.input_gradient_label(call.block, key): leaf for key, leaf in self._leaves.items()}
        of_parameters = {probes.gradient_label(name): p for name, p in self.parameters.items()}
        found: dict[str, Tensor] = {}

        def note(label: str, gradient: Tensor) -> None:
            if probes.is_dense_float(gradient):
                found[label] = found.get(label, 0) + sketch(gradient)

        # Unlike torch.autograd.grad, hooks also reach into a reentrant checkpoint.
        with ExitStack() as hooks:
            for label, source in (of_inputs | of_parameters).items():
                hooks.enter_context(source.register_hook(partial(note, label)))
            probe.backward()
        for group in (of_inputs, of_parameters):
            labels = self.reference.add_sketches({label: found[label] for label in group if label in found})
            self.reference.summary.siblings.append(labels)
        call.parameters = [name for name in self.parameters if probes.gradient_label(name) in found]
        call.has_backward = True
