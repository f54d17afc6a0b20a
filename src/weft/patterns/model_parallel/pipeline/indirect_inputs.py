"""The tensors that the skipped blocks of an abridged model would read besides their tensor arguments.

For example, prefix tuning hands each block its own keys and values inside one cache object. A skipped block reads
nothing, so it is assumed to need every computed tensor that it can reach through its arguments and attributes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

from torch import Tensor, nn

from weft.engine.inspection.traversal import ATOMS, ATTRIBUTE_LIMITS, Traversal, children, is_opaque
from weft.engine.model.deferred_init import tensors_of
from weft.engine.preflight.abridgement import Abridgement

Tensors = dict[int, Tensor]  # by ID


class IndirectInputs:
    """Watches the blocks during one traced call.

    Args:
        learned: Returns the existing tensors that a stage may lack.
    """

    def __init__(self, model: nn.Module, learned: Callable[[], Iterable[Tensor]]) -> None:
        self.abridgement = Abridgement.of(model)
        self.learned = learned
        self._running = ""
        self._unread: Tensors = {}  # what would be an indirect input of the running block
        self._last_reader: dict[int, str] = {}
        self._inputs: dict[str, Tensors] = {}
        self._reachable: dict[str, Tensors] = {}

    @contextmanager
    def watching(self, blocks: Iterable[str]) -> Iterator[None]:
        """Watch the forward methods. The blocks' own hooks are left out, because they also run in a skipped block."""
        with ExitStack() as hooks:
            if self.abridgement.representatives:
                for name in blocks:
                    block = self.abridgement.model.get_submodule(name)
                    hooks.enter_context(block.register_forward_pre_hook(partial(self._enter, name), with_kwargs=True))
                    hooks.enter_context(block.register_forward_hook(self._leave, prepend=True))
            yield

    def note_read(self, tensor: Tensor) -> None:
        if self._unread.pop(id(tensor), None) is not None:
            self._inputs[self._running][id(tensor)] = tensor
            self._last_reader[id(tensor)] = self._running

    def of_skipped_blocks(self) -> Iterator[tuple[str, Iterable[Tensor]]]:
        """Yield each block with the tensors that it may need. Raise NotImplementedError if they cannot be found."""
        for name, source in self.abridgement.representatives.items():
            # A tensor that a later block reads too is passed through all blocks in between anyway.
            last_read = {key for key in self._inputs.get(source, ()) if self._last_reader[key] == source}
            if not last_read or name not in self._reachable:
                continue
            if not last_read.issubset(self._reachable[source]):
                raise NotImplementedError(f"block {source!r} reads another module's parameter or a global tensor")
            yield name, self._reachable[name].values()

    def _enter(self, name: str, block: nn.Module, args: Any, kwargs: Any) -> None:
        count = self.abridgement.count(name)
        if count:
            direct = {id(t) for t in (*tensors_of((args, kwargs)), *block.parameters())}
            self._running = name
            self._inputs[name] = {}
            self._unread = {id(t): t for t in self.learned() if id(t) not in direct}
        if count > 1 or self._inputs.get(self.abridgement.source(name)):
            tensors = reachable_tensors(args=args, kwargs=kwargs, block=block)
            self._reachable[name] = {id(t): t for t in tensors if not isinstance(t, nn.Parameter)}

    def _leave(self, *hook_args: Any) -> None:
        self._unread = {}


def reachable_tensors(**roots: Any) -> Iterator[Tensor]:
    traversal = Traversal(roots, ATTRIBUTE_LIMITS)
    for node in traversal:
        if isinstance(node.value, Tensor):
            yield node.value
        elif not (isinstance(node.value, ATOMS) or is_opaque(node.value)):
            traversal.enter(node, children(node.value))
