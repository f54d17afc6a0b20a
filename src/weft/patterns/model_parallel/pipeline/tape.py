"""The tape, which lets a pipeline stage pass through the code of earlier stages without their parameters.

A tensor is *learned* if it depends on a parameter. A stage records each call that involves learned tensors, with the
shapes and the Python values that it returned. Later stages replay those calls. Each returns a received tensor if it is
still needed (*live*), and a meta tensor otherwise. All other operations run in every stage.

A module is one call on the tape, unless it is *open*: it has side effects, its intermediate tensors escape, or the
preflight has not seen it run. A stage that lacks a tensor raises ``Surprise``.
"""

from __future__ import annotations

import itertools
import re
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from functools import partial
from typing import Any, NamedTuple

import msgspec
import torch
from torch import Tensor, nn
from torch._C import DisableTorchFunction

from weft.engine.inspection.object_parts import PLAIN
from weft.engine.model.activation_memory import local_tensor
from weft.engine.model.blocks import kind_of
from weft.engine.model.deferred_init import tensors_of
from weft.engine.model.function_mode import FunctionMode
from weft.engine.model.parameter_writes import METHODS
from weft.engine.model.self_assignments import GET_DATA
from weft.patterns.model_parallel.dtensors import full_tensor
from weft.patterns.model_parallel.pipeline.surprises import Needs, Surprise
from weft.patterns.model_parallel.torch_functions import value_inputs, with_stand_in
from weft.utils.dtype_names import dtype_name

LEARNED = "_weft_learned"  # tensor attribute: the tape's number, and the tensor's number on that tape
STATE = (-1, -1)  # its value for parameters and running buffers
BLOCK = "block "  # the prefix of the keys of a block's inputs and outputs
RANDOM = re.compile(
    r"rand|dropout|bernoulli|multinomial|poisson|gumbel|(normal|uniform|exponential)_?$|^_sample|_gamma"
)
IN_PLACE = re.compile(r"[^_]_$|__setitem__|__i(and|or)__")
ALIASING = (GET_DATA, Tensor.detach)
META_DEVICE = re.compile(r"\bmeta\b")
CONTAINERS = {kind.__name__: kind for kind in (tuple, list, dict, torch.Size, *torch.return_types.all_return_types)}


class Boundary(NamedTuple):
    """The output of a stage: the recorded calls, and the live tensors by number. The block's output comes first."""

    calls: list[Any]
    tensors: dict[int, Tensor]

    def to_message(self) -> list[Tensor]:
        flags = []
        tensors = []
        for number, t in self.tensors.items():
            order = list(range(t.ndim))
            if all(t.stride()):  # keep the memory format, on which views and dropout masks depend
                order.sort(key=t.stride, reverse=True)
            flags.append((number, t.requires_grad, t.is_cpu, order))
            tensors.append(local_tensor(t).detach().permute(order))
        header = torch.frombuffer(bytearray(msgspec.msgpack.encode([self.calls, flags])), dtype=torch.uint8)
        return [header, *tensors]

    @classmethod
    def from_message(cls, message: Sequence[Tensor], device: torch.device) -> Boundary:
        calls, flags = msgspec.msgpack.decode(message[0].numpy().tobytes())
        tensors = {}
        for (number, requires_grad, is_cpu, order), sent in zip(flags, message[1:], strict=True):
            tensor = sent.to("cpu" if is_cpu else device).movedim(sorted(order), order)
            tensors[number] = tensor.detach().requires_grad_(requires_grad)
        return cls(calls, tensors)


class Tape(FunctionMode):
    """A torch function mode that replays the calls in ``received``, and records those that follow.

    Args:
        live: The last item that needs each tensor, by the tensor's key (see ``DataFlow``).
        items: The items of this stage.
    """

    _numbers = itertools.count()

    def __init__(self, live: Mapping[str, int], items: range, device: torch.device, received: Boundary) -> None:
        super().__init__()
        self.live = live
        self.items = items
        self.device = device
        self.received = received
        self.calls: list[Any] = []
        self.outgoing: dict[int, Tensor] = {}  # for the next stage
        self.side_tensors: dict[int, Tensor] = {}  # those that bypass a block
        self.item = 0
        self.in_module = False
        self.is_complete = True  # whether the tape describes all of the latest result
        self.has_skipped = False
        self.item_after_model = 0
        self.module = ""  # the latest module that was called
        self.surprise: Surprise | None = None  # the first one, which the task's code may have caught
        self.lacking: list[Tensor] = []  # the tensors that caused it
        self.rewritten: set[Tensor] = set()  # the parameters of this stage's repeatable writes
        self._aliased: dict[Tensor, Tensor] = {}  # the parameter behind each result of ``data`` or ``detach``
        self._number = next(self._numbers)
        self._first_keys: dict[int, tuple[int, str]] = {}  # by number: the item that made a tensor, and a key from it
        self._stale: set[int] = set()  # the tensors that an earlier stage has written to, and has not sent
        self._tensor_numbers = itertools.count()
        self._counts = Counter[str]()  # the calls of this item, by name

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        inputs = value_inputs(func, args, kwargs)
        run = partial(func, *with_stand_in(func, args, self.device), **(kwargs or {}))
        name = getattr(func, "__name__", "")
        is_computing = self.is_computing
        if self._is_repeatable_write(name, inputs):
            return self._repeat_write(func, inputs[0], args, kwargs or {})
        is_alias = func in ALIASING and not self.in_module and isinstance(inputs[0], nn.Parameter)
        if is_computing and not is_alias:  # only a use of the alias needs the values
            self.require(name, inputs)
        if self.in_module:
            return run()
        # A replayed call samples no random numbers, so the generator is out of sync until the next item.
        if not (any(hasattr(t, LEARNED) for t in inputs) or (self._counts and RANDOM.search(name))):
            return run()
        result = self._call(name, run, inputs)
        if is_alias and self._owns(result):
            self._note_alias(name, result, inputs[0], is_computing)
        if inputs and IN_PLACE.search(name):
            self._note_write(name, inputs[0], is_computing)
            if name in ("squeeze_", "unsqueeze_", "transpose_", "t_") and inputs[0].is_meta:
                torch.no_grad()(run)()  # later code may read the new shape
        return result

    @property
    def is_replaying(self) -> bool:
        return len(self.calls) < len(self.received.calls)

    @property
    def is_computing(self) -> bool:
        return self.item in self.items and not self.is_replaying

    def require(self, user: str, tensors: list[Tensor]) -> None:
        """Raise Surprise unless this stage has the values of ``tensors``."""
        if lacking := list(filter(self._lacks, tensors)):
            self.lacking = self.lacking or [self._aliased.get(t, t) for t in lacking]
            keys = [self._first_keys[getattr(t, LEARNED)[1]][1] for t in lacking if self._owns(t)]
            raise self.surprised(f"{user} needs a tensor that this stage does not have", tensors=keys)

    def surprised(self, what: str, **needs: Any) -> Surprise:
        """Record and return the error that describes ``what`` has happened. ``needs`` are fields of ``Needs``."""
        self.surprise = self.surprise or Surprise(Needs(why=what, module=self.module, item=self.item, **needs))
        return self.surprise

    def call_module(self, name: str, module: nn.Module, call: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        """Record or replay the call of a module that is not open."""
        inputs = tensors_of((args, kwargs))
        self.module = name

        def run() -> Any:
            is_free = torch.overrides._get_current_function_mode() is self and not self._watches(module, inputs)
            self.in_module = True
            try:
                with torch.overrides._pop_mode_temporarily() if is_free else nullcontext():
                    return call(*args, **kwargs)
            except RuntimeError as error:
                if self.received.calls and META_DEVICE.search(str(error)):  # it came inside an object, unwatched
                    what = f"{name} needs a tensor that this stage does not have"
                    raise self.surprised(what, opened=[kind_of(name)]) from error
                raise
            finally:
                self.in_module = False

        return self._call(name.rpartition(".")[2], run, inputs)

    def begin_block(self, inputs: list[Tensor]) -> None:
        """Assign keys to the block's inputs that do not depend on the operations that computed them."""
        self._offer(f"{BLOCK}input", list(filter(self._owns, inputs)))

    def end_item(self, output: Any) -> None:
        """Continue with the next item, which always receives the ``output`` of this item's block."""
        earlier = self.outgoing
        self.outgoing = {}
        self._offer(f"{BLOCK}output", tensors_of(output), self.item + 1)
        self.outgoing |= earlier
        self.item += 1
        self._counts.clear()

    def skip_to(self, item: int, tensors: list[Tensor]) -> None:
        """Continue with a later ``item``, which receives ``tensors``, because the blocks before it do not run."""
        self._offer(f"{BLOCK}skipped", tensors, item)
        self.item = item
        self.has_skipped = True
        self._counts.clear()

    def boundary(self) -> Boundary:
        return Boundary(self.calls, {number: full_tensor(t) for number, t in self.outgoing.items()})

    def _watches(self, module: nn.Module, inputs: list[Tensor]) -> bool:
        """Return whether to intercept the module's operations. Some kernels silently accept meta tensors."""
        with DisableTorchFunction():
            return any(map(self._lacks, (*inputs, *module.parameters())))

    def _call(self, name: str, run: Callable[[], Any], inputs: list[Tensor]) -> Any:
        if self.is_replaying or self.item < self.items.start:
            call = self.received.calls[len(self.calls)] if self.is_replaying else []
            if call[:2] != [self.item, name]:
                raise self.surprised(f"an earlier stage did not call {name} at this point")
            with DisableTorchFunction():
                result = self._decode(call[2], list(inputs))
        else:
            result = run()
            self.is_complete = True
            with DisableTorchFunction():
                call = [self.item, name, self._encode(result, list(inputs))]
        self.calls.append(call)
        self._offer(name, tensors_of(result))
        return result

    def _note_alias(self, name: str, alias: Tensor, parameter: Tensor, is_computed: bool) -> None:
        self._aliased[alias] = parameter
        if is_computed and getattr(alias, LEARNED)[1] in self.outgoing:
            self.require(name, [parameter])

    def _is_repeatable_write(self, name: str, inputs: list[Tensor]) -> bool:
        """Return True if a call writes to a parameter, and every stage reaches it and has its other inputs."""
        if self.item or self.in_module or name not in METHODS or RANDOM.search(name):
            return False
        target, *others = inputs
        is_parameter = isinstance(target, nn.Parameter) and not torch.is_grad_enabled()
        return (is_parameter or target in self._aliased) and not any(hasattr(t, LEARNED) or t.is_meta for t in others)

    def _repeat_write(self, func: Any, target: Tensor, args: Any, kwargs: Any) -> Tensor:
        """Make the write in each stage that has the parameter, instead of recording it."""
        parameter = self._aliased.get(target, target)
        if not parameter.is_meta:
            # Other micro-batches may await their backward passes, so the version counter must not change.
            func(GET_DATA(target if self.is_computing else parameter), *args[1:], **kwargs)
            self.rewritten.add(parameter)
        return target

    def _note_write(self, name: str, target: Tensor, is_computed: bool) -> None:
        """Make a tensor learned once learned values are written to it, as in ``total += loss``."""
        if self._owns(target):
            return
        for tensor in tensors_of([target._base, target]):
            if not self._owns(tensor) and getattr(tensor, LEARNED, None) != STATE:
                number = next(self._tensor_numbers)
                if number in self.received.tensors:
                    tensor.copy_(self.received.tensors[number])
                elif not is_computed:
                    self._stale.add(number)
                self._offer(name, [self._adopt(tensor, number)])

    def _offer(self, name: str, tensors: list[Tensor], last_item: int = 0) -> None:
        """Give the results of a call their keys, and keep those that a later stage needs."""
        for index, tensor in enumerate(tensors):
            if self._owns(tensor):
                self._keep(f"{self.item}/{name}/{self._counts[name]}/{index}", tensor, last_item)
        self._counts[name] += 1

    def _keep(self, key: str, tensor: Tensor, last_item: int) -> None:
        _, number = getattr(tensor, LEARNED)
        if self._first_keys.get(number, (self.item,))[0] == self.item:  # the latest key depends least on the path
            self._first_keys[number] = (self.item, key)
        if key in self.live:
            self.side_tensors[number] = tensor
        if max(self.live.get(key, 0), last_item) >= self.items.stop:
            self.outgoing[number] = tensor

    def _lacks(self, tensor: Tensor) -> bool:
        return tensor.is_meta or (self._owns(tensor) and getattr(tensor, LEARNED)[1] in self._stale)

    def _owns(self, tensor: Tensor) -> bool:
        return getattr(tensor, LEARNED, STATE)[0] == self._number

    def _adopt(self, tensor: Tensor, number: int) -> Tensor:
        setattr(tensor, LEARNED, (self._number, number))
        return tensor

    def _encode(self, value: Any, seen: list[Tensor]) -> Any:
        """Describe a result. ``seen`` holds the call's inputs, and collects its new tensors."""
        if isinstance(value, Tensor) and not value.is_nested:
            for index, each in enumerate(seen):
                if each is value:
                    return ["same", index]
            seen.append(self._adopt(value, next(self._tensor_numbers)))
            return [dtype_name(value.dtype), value.requires_grad, *value.shape]
        kind = type(value)
        if CONTAINERS.get(kind.__name__) is kind:
            return [kind.__name__, *(self._encode(each, seen) for each in (value.items() if kind is dict else value))]
        if kind in PLAIN:
            return value
        self.is_complete = False
        return None

    def _decode(self, description: Any, seen: list[Tensor]) -> Any:
        if not isinstance(description, list):
            return description
        kind, *rest = description
        if kind == "same":
            return seen[rest[0]]
        if kind in CONTAINERS:
            return CONTAINERS[kind]([self._decode(each, seen) for each in rest])
        number = next(self._tensor_numbers)
        tensor = self.received.tensors.get(number)
        if tensor is None:
            tensor = torch.empty(rest[1:], dtype=getattr(torch, kind), device="meta", requires_grad=rest[0])
        seen.append(self._adopt(tensor, number))
        return tensor
