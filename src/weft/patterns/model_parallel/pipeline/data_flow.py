"""Traces a model to find which tensors are live at each block boundary, and which modules are open (see ``tape``)."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch._C import DisableTorchFunction
from torch.multiprocessing.reductions import StorageWeakRef
from torch.utils._pytree import tree_leaves, tree_map_only
from torch.utils.weak import WeakIdKeyDictionary

from weft.engine.evaluation.metrics import evaluating
from weft.engine.inspection.object_parts import PLAIN
from weft.engine.model.activation_memory import version_of
from weft.engine.model.blocks import kind_of
from weft.engine.model.deferred_init import tensors_of
from weft.engine.preflight.abridgement import Abridgement
from weft.errors import TaskError
from weft.patterns.model_parallel.pipeline.indirect_inputs import IndirectInputs
from weft.patterns.model_parallel.pipeline.stage_runner import StagedModel
from weft.patterns.model_parallel.pipeline.tape import BLOCK, Boundary, Tape
from weft.patterns.model_parallel.planning.facts import DataFlow
from weft.patterns.model_parallel.torch_functions import value_inputs
from weft.task import Task
from weft.user_code.patching import Patches


class TaskCall(NamedTuple):
    """A call of ``Task.loss`` or ``Task.evaluate`` that a pipeline must be able to run."""

    method: Callable[[nn.Module, Any], Any]
    batch: Any
    is_training: bool = False

    @contextmanager
    def on(self, model: nn.Module) -> Iterator[Callable[[], Any]]:
        """Yield the call, with the model in the right mode, and restore the model's buffers afterward."""
        before = {name: buffer.clone() for name, buffer in model.named_buffers()}
        try:
            with torch.enable_grad() if self.is_training else evaluating(model):
                yield partial(self.method, model, self.batch)
        finally:
            for name, buffer in model.named_buffers():
                buffer.detach().copy_(before[name])


class Origin(NamedTuple):
    """The item and the module call that created a tensor, a storage or an attribute."""

    item: int
    module: str = ""  # the module that was running as one call on the tape
    call: int = 0


BATCH = Origin(-1)


class DataFlowTracer(Tape):
    """A tape that also watches the inside of modules. It adds its findings to ``staged.flow`` and to ``uses``."""

    def __init__(self, staged: StagedModel, batch: Any, uses: dict[str, set[int]]) -> None:
        super().__init__({}, range(staged.num_items), staged.device, Boundary([], {}))
        self.staged = staged
        self.flow = staged.flow
        self.uses = uses
        self._here = Origin(0)
        state = [*staged.model.named_parameters(), *staged.model.named_buffers()]
        self._names = WeakIdKeyDictionary({tensor: name for name, tensor in state})
        self._origins = WeakIdKeyDictionary()
        self._written: dict[object, Origin] = {}  # the latest write to each storage
        self._keys = WeakIdKeyDictionary()
        self._storages: dict[object, Origin | None] = {storage_of(t): BATCH for t in tensors_of(batch)}
        self._storages |= {storage_of(tensor): None for _, tensor in state}
        parameters = list(staged.model.parameters())
        self._indirect = IndirectInputs(staged.model, lambda: [*self._keys, *parameters])

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        inputs = tensors_of((args, kwargs))
        for tensor in inputs:
            self._reach(self._origins.get(tensor))
        # Inside a module, no tape will stand in for a missing tensor.
        self._use(inputs if self.in_module else value_inputs(func, args, kwargs))
        versions = [version_of(t) for t in inputs]
        result = super().__torch_function__(func, types, args, kwargs)
        for tensor, version in zip(inputs, versions, strict=True):
            if version_of(tensor) != version:
                self._written[storage_of(tensor)] = self._here
                self._write(self._storages.get(storage_of(tensor)), func)
        for tensor in tensors_of(result):
            if not any(tensor is each for each in inputs):
                self._origins.setdefault(tensor, self._here)
                self._storages.setdefault(storage_of(tensor), self._here)
        return result

    def call_module(self, name: str, module: nn.Module, call: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        """Call the module with views of its inputs, and return views of its results.

        Other code then sees the module's internal tensors only if they escape, for example through a hook.
        """
        leaves = tree_leaves((args, kwargs))
        inputs = tensors_of(leaves)
        self._hand_over(inputs)
        here = Origin(self.item, name, len(self.calls))
        inner = {id(t): self._view(t, here) for t in inputs}
        outer = {id(t): t for t in inputs} | {id(inner[id(t)]): t for t in inputs}

        def leave(tensor: Tensor) -> Tensor:
            if id(tensor) not in outer:
                if tensor in self._names or self._origins.get(tensor, here) != here:
                    self._open(here)
                outer[id(tensor)] = self._view(tensor, Origin(self.item))
            return outer[id(tensor)]

        def isolated(*args: Any, **kwargs: Any) -> Any:
            self._here = here
            output = call(*(inner.get(id(a), a) for a in args), **{k: inner.get(id(a), a) for k, a in kwargs.items()})
            self._here = Origin(self.item)
            return tree_map_only(Tensor, leave, output)

        output = super().call_module(name, module, isolated, args, kwargs)
        changes_arguments = list(map(id, leaves)) != list(map(id, tree_leaves((args, kwargs))))
        # Blocks often get a cache that nothing else reads. Other modules are cheap to replay.
        is_in_block = f"{name}.".startswith(tuple(f"{block}." for block in self.staged.names))
        gets_objects = not is_in_block and not all(isinstance(each, (Tensor, *PLAIN)) for each in leaves)
        if changes_arguments or gets_objects or not self.is_complete or self.item != here.item:
            self._open(here)
        return output

    def begin_block(self, inputs: list[Tensor]) -> None:
        self._use(inputs)  # a block that an abridged model skips does not read them
        super().begin_block(inputs)

    def end_item(self, output: Any) -> None:
        self._hand_over(tensors_of(output))
        for tensor in tensors_of(output):
            self._keys[tensor] = []
        super().end_item(output)
        self._here = Origin(self.item)

    def skip_to(self, item: int, tensors: list[Tensor]) -> None:
        self._hand_over(tensors)
        super().skip_to(item, tensors)
        self._here = Origin(self.item)

    def trace(self, code: Callable[[], Any]) -> None:
        """Run ``code``, and also follow the values that modules pass on in their attributes."""
        origins: dict[tuple[int, str], Origin] = {}
        first_reads: dict[tuple[int, str], Origin] = {}
        modules: dict[int, nn.Module] = {}  # keeps temporary ones alive, so that their IDs are not reused
        set_attribute = nn.Module.__setattr__

        def write(module: nn.Module, key: str, value: Any) -> None:
            modules[id(module)] = module
            origins[id(module), key] = self._here
            if first_reads.get((id(module), key), self._here) != self._here:  # the next call reads this value
                self._open(self._here)
            set_attribute(module, key, value)
            if self._here.module and isinstance(value, Tensor) and key in vars(module):
                self._note_stored(module, key)

        def read(module: nn.Module, key: str) -> Any:
            modules[id(module)] = module
            self._reach(origins.get((id(module), key)))
            first_reads.setdefault((id(module), key), self._here)
            return object.__getattribute__(module, key)

        names = self.staged.names
        with self._indirect.watching(names), Patches() as patches:
            patches.assign(nn.Module, "__setattr__", write)
            patches.assign(nn.Module, "__getattribute__", read)
            result = self.staged.run_with(self, code)
        self._hand_over(tensors_of(result))
        for name, tensors in self._indirect.of_skipped_blocks():
            self._keep_live(tensors, names.index(name))
        for name, p in self.staged.model.named_parameters():
            written_at = self._written.get(storage_of(p)) or self._storages.get(storage_of(p))
            if written_at == Origin(0) and len(self.uses[name]) > 1:  # every stage can repeat this write
                self.flow.opened.add(name)
                self.uses[name].update(self.items)
            elif written_at and len(self.uses[name]) > 1:
                raise TaskError(
                    f"The task writes to parameter {name!r} and uses it on both sides of a block, but only one "
                    "pipeline stage would see the change. Move the write before the call of the model."
                )

    def _note_stored(self, owner: nn.Module, key: str) -> None:
        """Record that the running module leaves a tensor in an attribute, which a later batch may read."""
        running = self._here.module
        for path, module in self.staged.model.get_submodule(running).named_modules():
            if module is owner:
                self.flow.stored.setdefault(kind_of(running), set()).add(f"{path}.{key}".lstrip("."))

    def _watches(self, module: nn.Module, inputs: list[Tensor]) -> bool:
        return True

    def _view(self, tensor: Tensor, origin: Origin) -> Tensor:
        with DisableTorchFunction():
            view = tensor.view_as(tensor) if storage_of(tensor) else tensor.clone()
        self._origins[view] = origin
        return view

    def _keep(self, key: str, tensor: Tensor, last_item: int) -> None:
        self._keys.setdefault(tensor, []).append((key, max(self.item, last_item)))

    def _hand_over(self, tensors: list[Tensor]) -> None:
        for tensor in tensors:
            self._reach(self._origins.get(tensor))
        self._use(tensors)

    def _use(self, tensors: list[Tensor]) -> None:
        for tensor in tensors:
            if tensor in self._names:
                self.uses[self._names[tensor]].add(self.item)
            self._indirect.note_read(tensor)
        self._keep_live(tensors, self.item)

    def _keep_live(self, tensors: Iterable[Tensor], item: int) -> None:
        for tensor in tensors:
            for key, last_item in self._keys.get(tensor, ()):
                if item > self.flow.live.get(key, last_item):
                    self.flow.live[key] = item
                    self.flow.has_side_gradients |= tensor.requires_grad

    def _reach(self, origin: Origin | None) -> None:
        if origin is not None and origin != self._here:
            self._open(origin)

    def _open(self, origin: Origin) -> None:
        if origin.module:
            self.flow.opened.add(kind_of(origin.module))

    def _write(self, origin: Origin | None, func: Any) -> None:
        if origin == BATCH:
            raise TaskError(
                f"{type(self.staged.task).__name__}'s model modifies its batch in place ({func.__name__}), but every "
                "pipeline stage reads the batch again. Pass a clone() of that tensor to the model."
            )
        if origin is not None and origin != self._here:
            self._open(self._here)
            self.flow.writes_in_place |= origin.item < self.item


def storage_of(tensor: Tensor) -> StorageWeakRef | None:
    """Return the storage that ``tensor`` shares with its views, or None if it has none."""
    try:
        return StorageWeakRef(tensor.untyped_storage()) if tensor.layout == torch.strided else None
    except NotImplementedError:  # inside vmap, with which transformers builds some attention masks
        return None


def trace_data_flow(
    task: Task,
    model: nn.Module,
    names: Sequence[str],
    calls: Sequence[TaskCall],
    written: Collection[str],
    closed: Collection[str] = (),
) -> tuple[DataFlow, dict[str, list[int]], list[bool]]:
    """Trace ``calls`` through the blocks ``names``. The first call is one of training, and the others may skip blocks.

    Args:
        written: The buffers that a training step writes to.
        closed: The modules that must remain one call on the tape if they do not run.

    Returns:
        The data flow, the items that use each parameter and buffer, and whether each call has skipped blocks.
    """
    flow = DataFlow()
    opened = None
    while opened != flow.opened:  # opening a module reveals the modules inside it
        opened = flow.opened
        flow = DataFlow(opened=set(opened))
        traced_uses: dict[str, set[int]] = defaultdict(set)
        skips = []
        with closing(StagedModel(task, model, names, flow)) as staged:
            staged.track_buffers(written, dict.fromkeys(written, (0,)))
            for call in calls:
                known = {name: set(items) for name, items in traced_uses.items() if items}
                with call.on(model) as code:
                    tracer = DataFlowTracer(staged, call.batch, traced_uses)
                    tracer.trace(code)
                skips.append(tracer.has_skipped)
                if tracer.has_skipped:  # a stage borrows what it needs only on this path
                    traced_uses |= known
                if call is calls[0]:
                    flow.item_after_model = tracer.item_after_model
                    flow.untraced = unused_modules(model, names, traced_uses).difference(closed)
                    staged.follow(flow)
                    staged.may_skip = True

    state = (*model.named_parameters(), *model.named_buffers())
    uses = {name: sorted(traced_uses[name]) or [likely_item(name, names)] for name, _ in state}
    return flow, uses, skips


def unused_modules(model: nn.Module, blocks: Sequence[str], uses: Mapping[str, Collection[int]]) -> set[str]:
    """Name the modules with parameters of which ``uses`` has none. The ``blocks`` and their parents have run."""
    source = Abridgement.of(model).source
    used = {p for name, p in model.named_parameters() if uses.get(source(name))}
    return {
        name
        for name, module in model.named_modules()
        if next(module.parameters(), None) is not None
        and used.isdisjoint(module.parameters())
        and not any(f"{block}.".startswith(f"{name}.") for block in blocks)
    }


def likely_item(name: str, blocks: Sequence[str]) -> int:
    """Return the item for a tensor that only other batches may need. Any other stage would have to borrow it.

    That is the item of its block, or the one that follows the previous entry of its list, or else the first.
    """
    item = 0
    for k, block in enumerate(blocks):
        if name.startswith(f"{block}."):
            return k
        container, _, index = block.rpartition(".")
        own_index = name.removeprefix(f"{container}.").partition(".")[0]
        if index.isdigit() and own_index.isdigit() and int(index) < int(own_index):
            item = k + 1
    return item


def extend_to_skipped_blocks(staged: StagedModel, uses: dict[str, list[int]]) -> None:
    """Copy the data flow of each representative block to the blocks that the abridged model skips."""
    abridgement = Abridgement.of(staged.model)
    names = [*staged.names, ""]
    for key in list(staged.flow.live):
        item, _, call = key.partition("/")
        source = names[int(item)]
        if abridgement.count(source) > 1 and staged.is_open(source) and BLOCK not in call:
            for k, name in enumerate(names):
                if abridgement.source(name) == source:
                    staged.flow.live[f"{k}/{call}"] = len(staged.names)  # any later item may read it
    for used in uses.values():
        if len(used) > 2:  # the blocks share this tensor, and may reach it other than through their arguments
            users = set(abridgement.extend([names[k] for k in used]))
            used[:] = [k for k, name in enumerate(names) if k in used or name in users]
