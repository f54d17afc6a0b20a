"""Abridged models, which skip repeated blocks so that the preflight's cost does not grow with the model's depth.

A skipped block keeps its modules and names, but its large tensors are empty, and it passes its input on. The code
around the blocks runs unchanged. A skipped block takes its measurements from an identical block, its representative.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch._C._autograd import _get_sequence_nr
from torch.nn.utils.parametrize import ParametrizationList
from torch.nn.utils.weight_norm import WeightNorm
from torch.utils._pytree import tree_flatten, tree_leaves

from weft.engine.inspection.hooks import hooks_of
from weft.engine.inspection.object_parts import PLAIN, inspectable_children
from weft.engine.model.activation_memory import SavedBytes
from weft.engine.step.step_timer import synchronized_time

ATTRIBUTE = "_weft_abridgement"
FULL_SHAPE = "_weft_full_shape"  # parameter attribute: it holds only a part of a tensor with this shape
SEEN = "_weft_seen"  # tensor attribute: a representative has received the tensor


class Abridgement:
    """The skipped blocks of a model. ``representatives`` maps their names to the blocks that stand for them."""

    def __init__(self, model: nn.Module, representatives: Mapping[str, str]) -> None:
        self.model = model
        self.representatives = representatives
        self.time_ratio = 1.0  # the full model's forward time, divided by the abridged model's
        self._sources: dict[str, str] = {}
        for name, representative in representatives.items():
            block = model.get_submodule(name)
            for members in (block.named_modules, block.named_parameters, block.named_buffers):
                for member, _ in members(prefix=name):
                    self._sources[member] = representative + member.removeprefix(name)
        self._repeats = Counter(self._sources.values())

    @classmethod
    def of(cls, model: nn.Module) -> Abridgement:
        """Return the abridgement that was applied to ``model``, or one that skips nothing."""
        return vars(model).get(ATTRIBUTE) or cls(model, {})

    def apply(self) -> None:
        """Replace the forward pass of the skipped blocks."""
        vars(self.model)[ATTRIBUTE] = self
        for name, representative in self.representatives.items():
            source = self.model.get_submodule(representative)
            if not isinstance(source.forward, RecordedForward):
                source.forward = RecordedForward(source)
            block = self.model.get_submodule(name)
            block.forward = partial(source.forward.imitate, block)
            skip_computed_weights(block)

    def source(self, name: str) -> str:
        """Return the name of the module or tensor that stands for ``name``, which may be ``name`` itself."""
        return self._sources.get(name, name)

    def count(self, name: str) -> int:
        """Return how many modules or tensors of the full model ``name`` stands for. It is 0 in a skipped block."""
        return 0 if name in self._sources else 1 + self._repeats[name]

    def extend(self, names: Collection[str]) -> list[str]:
        """Return the names in the full model that ``names`` stand for."""
        kept = dict.fromkeys(filter(self.count, names))
        return [*kept, *(name for name, source in self._sources.items() if source in kept)]

    def full_size(self, tensors: Iterable[tuple[str, Tensor]]) -> dict[str, Tensor]:
        """Return the model's named parameters or buffers, with each skipped one replaced by its representative."""
        by_name = dict(tensors)
        for name, tensor in by_name.items():
            if FULL_SHAPE in vars(tensor):
                by_name[name] = tensor.new_empty(vars(tensor)[FULL_SHAPE], device="meta")
        return {name: by_name.get(self.source(name), tensor) for name, tensor in by_name.items()}

    @property
    def param_bytes(self) -> int:
        return sum(self.count(name) * p.nbytes for name, p in self.model.named_parameters())

    @property
    def trainable_ratio(self) -> float:
        """The ratio of the full model's trainable bytes to those that get a gradient here."""
        sizes = {n: p.nbytes for n, p in self.model.named_parameters() if p.requires_grad and self.count(n)}
        return sum(self.count(name) * size for name, size in sizes.items()) / max(1, sum(sizes.values()))

    @contextmanager
    def counting(self) -> Iterator[RunningBlock]:
        """Track which block runs. The hooks that the blocks have at this point count as part of them."""
        running = RunningBlock()
        with ExitStack() as hooks:
            for name in {*self.representatives, *self.representatives.values()}:
                block = self.model.get_submodule(name)
                enter = partial(running.enter, self.count(name))
                hooks.enter_context(block.register_forward_pre_hook(enter, prepend=True))
                hooks.enter_context(block.register_forward_hook(running.leave, always_call=True))
            yield running

    @contextmanager
    def saved_bytes(self) -> Iterator[SavedBytes]:
        """Count the activations that the full model would save for its backward pass."""
        with self.counting() as running:
            saved = SavedBytes(self.model, running.count)
            with saved:
                yield saved

    def measure_time_ratio(self, forward: Callable[[], object]) -> None:
        if not self.representatives:
            return
        with self.counting() as running:
            begin = synchronized_time()
            forward()
            self.time_ratio = max(1.0, 1 + running.skipped_s / (synchronized_time() - begin))


def skip_computed_weights(block: nn.Module) -> None:
    """Keep a skipped block from computing weights from its empty tensors, on which ``weight_norm`` crashes."""
    for module in block.modules():
        if isinstance(module, ParametrizationList):
            original = "original" if module.is_tensor else f"original{module.ntensors - 1}"
            vars(module)["forward"] = partial(getattr, module, original)
        for hook in hooks_of(module):
            if isinstance(hook, WeightNorm):
                vars(hook)["compute_weight"] = lambda owner, name=hook.name: getattr(owner, name)


class RunningBlock:
    """A tracker of how many blocks of the full model the running code stands for, in forward and backward passes."""

    def __init__(self) -> None:
        self.skipped_s = 0.0  # the forward time that the skipped blocks would have added
        self._count: int | None = None
        self._nodes: list[tuple[range, int]] = []  # the autograd nodes that each call created, and its count

    def enter(self, count: int, *hook_args: Any) -> None:
        self._count = count
        self._first_node = _get_sequence_nr()
        self._begin = synchronized_time()

    def leave(self, *hook_args: Any) -> None:
        count = self.count()
        self._nodes.append((range(self._first_node, _get_sequence_nr()), count))
        self.skipped_s += (count - 1) * (synchronized_time() - self._begin)
        self._count = None

    def count(self) -> int:
        if self._count is not None:
            return self._count
        node: Any = torch._C._current_autograd_node()
        if node is None:
            return 1
        return next((count for nodes, count in reversed(self._nodes) if node._sequence_nr() in nodes), 1)


class OutputLeaf(NamedTuple):
    """A description of one item of a block's flattened output."""

    arguments: tuple[int, ...] = ()  # the indices of the flattened arguments that could be passed on
    shape: torch.Size | None = None  # set for a new tensor
    value: Any = None  # the dtype of a new tensor, or a constant


class RecordedForward:
    """The forward pass of a representative. It records the form of its output, for the skipped blocks to imitate."""

    def __init__(self, block: nn.Module) -> None:
        self.block = block
        self.__wrapped__ = block.forward  # libraries inspect its signature
        self._unflatten: Callable[[list[Any]], Any] | None = None
        self._leaves: list[OutputLeaf] = []
        self._side_inputs: set[int] = set()  # the arguments that every block receives, such as positions

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        arguments = tree_leaves((args, kwargs))
        for each in arguments:
            if isinstance(each, Tensor):
                setattr(each, SEEN, True)
        output = self.__wrapped__(*args, **kwargs)
        leaves, spec = tree_flatten(output)
        self._unflatten = lambda items: spec.unflatten(items)  # torch warns if the spec is copied with the model
        self._leaves = [describe_leaf(leaf, arguments) for leaf in leaves]
        return output

    def imitate(self, skipped: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
        if self._unflatten is None:
            raise NotImplementedError("the repeated blocks do not run in the order of their definition")
        # Results such as an auxiliary loss may be stored in attributes.
        for source, target in zip(self.block.modules(), skipped.modules(), strict=True):
            for key, value in inspectable_children(source).items():
                if isinstance(value, Tensor) or (isinstance(value, PLAIN) and key not in vars(target)):
                    vars(target)[key] = value
        arguments = tree_leaves((args, kwargs))
        self._side_inputs.update(index for index, each in enumerate(arguments) if hasattr(each, SEEN))
        unused = sorted(range(len(arguments)), key=self._side_inputs.__contains__)
        tensors = [each for each in arguments if isinstance(each, Tensor)]
        differentiable = [each for each in tensors if each.requires_grad]
        for tensor in (*skipped.parameters(), *skipped.buffers()):
            tensor.size()  # a pipeline traces which part of the model touches each tensor

        def make(leaf: OutputLeaf) -> Any:
            if leaf.shape is None:
                return arguments[leaf.arguments[0]] if leaf.arguments else leaf.value
            for index in unused:
                if index in leaf.arguments:
                    unused.remove(index)
                    return arguments[index].clone().to(leaf.value)
            # A constant keeps the examples independent of each other. Zero is a valid index, and one a valid divisor.
            zeros = torch.zeros(leaf.shape, dtype=leaf.value, device=tensors[0].device)
            if not zeros.is_floating_point():
                return zeros
            return zeros + 1 + sum(0 * each.sum() for each in differentiable)  # earlier blocks need a backward pass

        return self._unflatten([make(leaf) for leaf in self._leaves])


def describe_leaf(leaf: Any, arguments: list[Any]) -> OutputLeaf:
    """Match an item of a block's output with the block's arguments."""
    if isinstance(leaf, PLAIN):
        return OutputLeaf(value=leaf)
    for index, argument in enumerate(arguments):
        if argument is leaf:
            return OutputLeaf((index,))
    if not isinstance(leaf, Tensor):
        raise NotImplementedError(f"a block returns a {type(leaf).__name__}")
    alike = tuple(
        index
        for index, each in enumerate(arguments)
        if isinstance(each, Tensor)
        and shape_of(each) == shape_of(leaf)
        and each.is_floating_point() == leaf.is_floating_point()
    )
    return OutputLeaf(alike, shape_of(leaf), leaf.dtype)


def shape_of(tensor: Tensor) -> torch.Size:
    """Return the shape of ``tensor``, or a placeholder for the nested tensors of ``nn.TransformerEncoder``."""
    return torch.Size([-1]) if tensor.is_nested else tensor.shape
