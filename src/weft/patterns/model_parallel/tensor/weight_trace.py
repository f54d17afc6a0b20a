"""Traces a forward pass to find how each weight is used, and which linear layers feed each other."""

from __future__ import annotations

import inspect
import traceback
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.weak import WeakTensorKeyDictionary

from weft.engine.model.deferred_init import tensors_of
from weft.patterns.model_parallel.tensor.external_kernels import kernel_in
from weft.patterns.model_parallel.tensor.sharded_ops import SLICES, VIEWS, WeightMode, as_product, is_lookup


@dataclass(eq=False)
class Weight:
    """A parameter with at least two dimensions, and its uses."""

    name: str
    parameter: nn.Parameter
    users: dict[str, str] = field(default_factory=dict)  # its path within each module that computes with it
    tables: set[str] = field(default_factory=set)  # the users that look up single rows
    needs_all_rows: bool = False  # whether it is sliced, or its rows are pooled
    output_dim: int | None = None  # the dimension of the output features, if it is a factor of a product
    output_numel: int = 0  # of its largest product or lookup
    obstacle: str = ""  # a use that needs the full weight


class WeightTrace(WeightMode):
    """The trace of one call of ``forward``.

    Attributes:
        linears: The weight of each module that behaves as a linear layer, in execution order.
        producers: For each linear layer, the linear layers whose outputs reach it without passing through another.
    """

    def __init__(self, model: nn.Module, forward: Callable[[], object]) -> None:
        super().__init__()
        self.modules = dict(model.named_modules())
        self.weights = [Weight(name, p) for name, p in model.named_parameters() if p.dim() > 1]
        self.linears: dict[str, Weight] = {}
        self.producers: dict[str, set[str]] = defaultdict(set)
        self._views: Any = WeakTensorKeyDictionary({weight.parameter: weight for weight in self.weights})
        self._sources: Any = WeakTensorKeyDictionary()  # the producers of each activation
        self._blank: Any = WeakTensorKeyDictionary()  # new tensors, which an external kernel may fill
        self._addressed: list[Tensor] = []  # the arguments of the external kernel that is being launched
        self._running: list[str] = []
        with ExitStack() as hooks, torch.no_grad(), self:
            for name, module in self.modules.items():
                if not isinstance(module, torch.jit.ScriptModule):  # these do not support hooks
                    hooks.enter_context(module.register_forward_pre_hook(partial(self._enter, name)))
                    hooks.enter_context(module.register_forward_hook(self._leave, prepend=True, always_call=True))
            forward()

    def _enter(self, name: str, *hook_args: Any) -> None:
        self._running.append(name)

    def _leave(self, module: nn.Module, args: tuple[Any, ...], output: Any) -> None:
        name = self._running.pop()
        params = dict(module.named_parameters())
        if params.keys() - {"bias"} != {"weight"} or params["weight"].dim() != 2 or len(args) != 1:
            return
        weight = self._views.get(params["weight"])
        if weight is None or weight.output_dim is None or name in weight.tables:
            return
        if isinstance(args[0], Tensor) and isinstance(output, Tensor):
            self.linears[name] = weight
            self.producers[name].update(self._sources.get(args[0], ()))
            self._sources[output] = {name}

    def handle(self, func: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        output = func(*args, **kwargs)
        name = func.__name__
        if name in ("data_ptr", "const_data_ptr"):
            self._record_address(args[0])
        outputs = tensors_of(args[0] if name == "__setitem__" else output)
        if not outputs or func is Tensor.requires_grad_:
            return output
        self._addressed.clear()
        if "empty" in name or "zeros" in name:
            self._blank[outputs[0]] = True
        # x.type_as(y) and similar calls do not read the values of y.
        inputs = tensors_of(args[:1] if name == "to" or name.endswith("_as") else (args, kwargs))
        sources = {source for tensor in inputs for source in self._sources.get(tensor, ())}
        self._sources.update(dict.fromkeys(outputs, sources))
        for tensor in inputs:
            weight = self._views.get(tensor)
            if weight is None:
                continue
            if name in VIEWS:
                weight.needs_all_rows |= name in SLICES
                self._views.update(dict.fromkeys(outputs, weight))
            else:
                self._record_use(tensor, func, args, kwargs)
                weight.output_numel = max(weight.output_numel, outputs[0].numel())
        return output

    def _record_address(self, tensor: Tensor) -> None:
        """Take consecutive reads of addresses to be one kernel, which computes its blank arguments from the others."""
        if tensor in self._views:
            kernel = kernel_in(traceback.walk_stack(inspect.currentframe()))
            self._views[tensor].obstacle = f"{kernel} reads it by its address"
        self._addressed.append(tensor)
        sources = {source for each in self._addressed for source in self._sources.get(each, ())}
        self._sources.update({each: sources for each in self._addressed if each in self._blank})

    def _record_use(self, view: Tensor, func: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        weight = self._views[view]
        members = self.modules[self._running[-1]].named_parameters() if self._running else ()
        path = next((path for path, p in members if p is weight.parameter), None)
        if path is None:
            weight.obstacle = "it is used outside its module, for example by weight_norm or in a weight penalty"
            return
        user = self._running[-1]
        weight.users[user] = path
        product = as_product(func, args, kwargs)
        if product and view is not product.bias:
            is_transposed = view.stride() != weight.parameter.stride()
            weight.output_dim = int(is_transposed == (func is F.linear))
        elif not is_lookup(func, kwargs):
            weight.obstacle = f"{func.__name__} needs the full tensor"
        elif func is F.embedding:
            weight.tables.add(user)
        else:
            weight.needs_all_rows = True

    def pairs(self) -> Iterator[tuple[list[str], list[str]]]:
        """Yield each group of linear layers whose outputs reach only a second group, along with that group.

        An example is the query, key and value projections, and the output projection. Low-rank adapters add layers to
        both groups.
        """
        consumers = defaultdict(list)
        for name, producers in self.producers.items():
            consumers[frozenset(producers)].append(name)
        for columns, rows in consumers.items():
            is_exclusive = all(other is columns or other.isdisjoint(columns) for other in consumers)
            if columns and is_exclusive and columns.isdisjoint(rows):
                yield [name for name in self.linears if name in columns], rows
