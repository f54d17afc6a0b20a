"""Optimization passes for ``make_fx`` graphs, in which vmap and autograd leave many repeated or constant nodes."""

from __future__ import annotations

import operator
import warnings
from collections.abc import Callable, Sequence
from typing import Any, cast

import torch
from torch import Tensor, fx

Traced = Callable[..., Sequence[Tensor]]
aten = torch.ops.aten

VIEWS = {aten.view.default, aten._unsafe_view.default}
SHAPING = VIEWS | {aten.expand.default}
#: Operations that use only the shape, dtype and device of their argument.
FILLED = {aten.scalar_tensor.default, aten.new_zeros.default, aten.new_ones.default, aten.zeros_like.default}
FILLED |= {aten.ones_like.default, aten.full_like.default, aten.new_full.default}
MAX_FOLDED_NUMEL = 2**16  # maximum elements of a folded constant; larger ones would hold too much memory between calls


def compiled(traced: fx.GraphModule, given: Sequence[Tensor]) -> Traced:
    """Compile the graph with TorchScript to avoid Python overhead. Return the graph unchanged if compilation fails."""
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # TorchScript is deprecated
            script: Traced = torch.jit.trace(lambda *tensors: traced(*tensors), tuple(given), check_trace=False)
        return script
    except Exception:
        return traced


def simplified(traced: fx.GraphModule, given: Sequence[Tensor]) -> fx.GraphModule:
    """Fold constants and remove redundant operations. ``given`` holds the inputs that the graph was traced with.

    A graph with in-place or random operations is returned unchanged. The outputs of a simplified graph do not share
    memory, so the caller may modify them.
    """
    if not all(map(is_pure, traced.graph.nodes)):
        return traced
    constants = Constants(traced)
    constants.run(*given)
    if constants.nodes.intersection(traced.graph.output_node().all_input_nodes):
        return traced  # a constant output would share its memory across calls
    _fold(traced, constants.values)
    _deduplicate(traced.graph)
    traced.graph.eliminate_dead_code()
    traced.recompile()
    _unalias_outputs(traced, given)
    return traced


def is_pure(node: fx.Node) -> bool:
    if node.op != "call_function" or node.target is operator.getitem:
        return True
    target = node.target
    return (
        isinstance(target, torch._ops.OpOverload)
        and not target._schema.is_mutable
        and torch.Tag.nondeterministic_seeded not in target.tags
    )


class Constants(fx.Interpreter):
    """An interpreter that finds the nodes whose values do not depend on the graph's inputs."""

    def __init__(self, traced: fx.GraphModule) -> None:
        super().__init__(traced)
        self.nodes = set[fx.Node]()
        self.values: dict[fx.Node, Tensor] = {}  # excludes large tensors

    def run_node(self, n: fx.Node) -> Any:
        value = super().run_node(n)
        inputs = n.all_input_nodes
        if n.op == "call_function" and (n.target in FILLED or (inputs and self.nodes.issuperset(inputs))):
            self.nodes.add(n)
            if isinstance(value, Tensor) and value.numel() <= MAX_FOLDED_NUMEL:
                self.values[n] = value
        return value


def _fold(traced: fx.GraphModule, constants: dict[fx.Node, Tensor]) -> None:
    for node, value in constants.items():
        name = f"constant_{node.name}"
        traced.register_buffer(name, value)
        with traced.graph.inserting_before(node):
            node.replace_all_uses_with(traced.graph.get_attr(name))
    ones = {f"constant_{node.name}" for node, value in constants.items() if bool((value == 1).all())}
    for node in traced.graph.find_nodes(op="call_function", target=aten.mul.Tensor):
        for one, other in (node.args, node.args[::-1]):
            if isinstance(one, fx.Node) and one.target in ones and _same_shape_and_dtype(other, node):
                node.replace_all_uses_with(other)
                break


def _deduplicate(graph: fx.Graph) -> None:
    """Eliminate common subexpressions and no-op nodes."""
    known: dict[tuple[Any, str, str], fx.Node] = {}
    for node in graph.nodes:
        if node.op != "call_function":
            continue
        source = node.args[0] if node.args else None
        if node.target in VIEWS and isinstance(source, fx.Node) and source.target in VIEWS:
            node.update_arg(0, source.args[0])
        same = _noop_source(node) or known.setdefault((node.target, str(node.args), str(node.kwargs)), node)
        if same is not node:
            node.replace_all_uses_with(same)


def _noop_source(node: fx.Node) -> fx.Node | None:
    """Return an earlier node with the same value if ``node`` is a no-op, and otherwise None."""
    source = node.args[0] if node.args else None
    if not isinstance(source, fx.Node):
        return None
    if node.target is source.target is aten.transpose.int and node.args[1:] == source.args[1:]:
        before = source.args[0]
        return before if isinstance(before, fx.Node) else None
    by_one = node.target is aten.mul.Scalar and node.args[1] == 1
    return source if (by_one or node.target in SHAPING) and _same_shape_and_dtype(source, node) else None


def _same_shape_and_dtype(before: Any, after: fx.Node) -> bool:
    one, other = (each.meta.get("tensor_meta") for each in (before, after))
    return one is not None and other is not None and (one.shape, one.dtype) == (other.shape, other.dtype)


def _unalias_outputs(traced: fx.GraphModule, given: Sequence[Tensor]) -> None:
    """Clone the outputs that share memory with an input or with another output."""
    taken = {storage_address(t) for t in given}
    output = traced.graph.output_node()
    results = list(cast(Sequence[fx.Node], output.args[0]))
    for k, tensor in enumerate(traced(*given)):
        if storage_address(tensor) in taken:
            with traced.graph.inserting_before(output):
                results[k] = traced.graph.call_function(aten.clone.default, (results[k],))
        taken.add(storage_address(tensor))
    output.args = (tuple(results),)
    traced.recompile()


def storage_address(tensor: Tensor) -> int:
    return tensor.untyped_storage().data_ptr()
