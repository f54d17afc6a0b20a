"""The initial values of a split model. One rank reads or computes each tensor, and sends it to the ranks that hold it.

All values are those that rank 0 would compute. Another rank takes a part of the work only if it has recorded the same
operations on the very same files. Ranks whose ``model()`` or files differ therefore cannot produce a mixture.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Collection

import psutil
import torch
from torch import Tensor, nn

from weft.comm.link import all_gather_object, name_ranks
from weft.engine.inspection.fingerprints import fingerprint
from weft.engine.model.deferred_init import DeferredInit, all_tensors, swap_values
from weft.errors import TaskError
from weft.machine.resource_limits import memory_left, memory_limits
from weft.patterns.model_parallel.device_mesh import DATA, PIPELINE, SHARDED, TENSOR
from weft.patterns.model_parallel.replica.mesh_position import MeshPosition

MAX_HOST_FRACTION = 0.5  # of the free host memory, for values that are read ahead


class InitialWeights:
    """Provides the values of a model that is not split yet. All ranks must make the same calls in the same order.

    Args:
        deferred: The recorded initialization, which is empty if the model already has values.
        per_host: The number of workers that share this host's memory.
    """

    def __init__(self, position: MeshPosition, model: nn.Module, deferred: DeferredInit, per_host: int) -> None:
        self.position = position
        self.link = position.link
        self.deferred = deferred
        self.per_host = per_host
        #: The tensors that are not initialized yet.
        self._pending = {name: t for name, t in all_tensors(model) if not t.is_meta or deferred.is_deferred(t)}
        self._names = list(self._pending)
        self._numbers = {id(tensor): number for number, tensor in enumerate(self._pending.values())}
        self._stages = [position.layout.place(rank)[PIPELINE] for rank in range(self.link.world)]
        self._ready: dict[str, Tensor] = {}  # the values that this rank has read ahead
        self._local: set[str] = set()  # the tensors that need no communication
        self._sources = self._assign_sources()

    def _assign_sources(self) -> dict[str, int]:
        """Return the rank that computes each deferred tensor. The other tensors come from rank 0."""
        tensors = self._pending
        summary = {
            "shapes": fingerprint([(name, t.shape, str(t.dtype)) for name, t in tensors.items()]),
            "recipe": self.deferred.recipe(tensors.values()),
            "deferred": [name for name, t in tensors.items() if t.is_meta and self.link.rank == 0],
        }
        by_rank = all_gather_object(self.link, summary)
        first = by_rank[0]
        if others := [rank for rank, each in enumerate(by_rank) if each["shapes"] != first["shapes"]]:
            raise TaskError(
                f"The model of {name_ranks(others)} differs from that of rank 0 in the names, order, shapes or dtypes "
                "of its tensors, so the workers cannot split it. Make model() and the files that it reads the same "
                "for all workers."
            )
        readers = [rank for rank, each in enumerate(by_rank) if each["recipe"] == first["recipe"]]

        # Give the largest remaining tensor to the reader with the least work, if possible within its stage.
        sources = {}
        heaps: dict[int, list[tuple[int, int]]] = {}  # of assigned bytes and rank, by stage
        for rank in readers:
            heaps.setdefault(self._stages[rank], []).append((0, rank))
        for name in sorted(first["deferred"], key=lambda name: -tensors[name].nbytes):
            candidates = [heaps[stage] for stage in self._stages_of(name) if stage in heaps]
            heap = min(candidates or heaps.values(), key=lambda heap: heap[0])
            assigned_bytes, sources[name] = heap[0]
            heapq.heapreplace(heap, (assigned_bytes + tensors[name].nbytes, sources[name]))
        return sources

    def _stages_of(self, name: str) -> list[int]:
        """Return the pipeline ranks that keep a tensor. All of them keep the buffers."""
        if isinstance(self._pending[name], nn.Parameter):
            return self.position.holders(name)
        return list(range(self.position.layout.pipeline))

    def _is_held(self, name: str) -> bool:
        return self.position.pipeline_rank in self._stages_of(name)

    def expect_checkpoint(self, unused: Collection[str]) -> None:
        """Leave the tensors ``unused`` uninitialized, and do not send those that already have values."""
        self.deferred.skip_values(self._pending[name] for name in unused)
        for name in unused:
            self._sources.pop(name, None)
            self._ready.pop(name, None)
        self._local = self._pending.keys() - self._sources.keys()

    def read_ahead(self) -> None:
        """Compute the next tensors on all ranks at once. Each fills only the room that its missing shards will take."""
        stage_bytes = sum(self._pending[name].nbytes for name in self._sources if self._is_held(name))
        room_bytes = stage_bytes * self.position.layout.pipeline / self.link.world
        room_bytes = min(room_bytes, MAX_HOST_FRACTION * self._free_bytes())
        room_bytes -= sum(values.untyped_storage().nbytes() for values in self._ready.values())

        missing = list(filter(self._is_missing, self._pending))
        while self._is_true_anywhere(bool(missing) and room_bytes >= 0):  # each round counts as progress
            if missing and room_bytes >= 0:
                name = missing.pop(0)
                self._ready[name] = self._values(name)
                room_bytes -= self._ready[name].untyped_storage().nbytes()

    def _free_bytes(self) -> float:
        """Return this worker's part of the free host memory, or less if the process has a limit of its own."""
        free_bytes = memory_left() / self.per_host
        if limit_bytes := memory_limits().process_bytes:
            free_bytes = min(free_bytes, limit_bytes - psutil.Process().memory_info().data)
        return free_bytes

    def _is_missing(self, name: str) -> bool:
        return self._sources.get(name) == self.link.rank and name not in self._ready

    def _is_true_anywhere(self, condition: bool) -> bool:
        flag = torch.tensor([int(condition)], device="cpu")
        self.link.all_reduce([flag], "max")
        return bool(flag)

    @torch.no_grad()
    def _values(self, name: str) -> Tensor:
        if name in self._ready:
            return self._ready[name]
        return self.deferred.values(self._pending[name]).data

    def _buffer(self, name: str) -> Tensor:
        """Return a tensor on the device for the broadcast of ``name``. On the source, it has the values."""
        tensor = self._pending[name]
        device = self.position.device
        if self._sources.get(name, 0) == self.link.rank or not tensor.is_meta:
            return self._values(name).to(device)
        if device.type == "cpu":  # where the source keeps even the strides of a slice
            return torch.empty_strided(tensor.shape, tensor.stride(), dtype=tensor.dtype, device=device)
        return torch.empty_like(tensor, device=device)

    def initialize(self, name: str) -> None:
        """Give a tensor its values on the device, in place, unless it belongs to another stage."""
        if name not in self._pending:  # the model itself has put it on the meta device
            return
        tensor = self._pending[name]
        if name not in self._local:
            values = self._distribute(name)
            if values is not None and self._is_held(name):
                swap_values(tensor, values)
        elif self._is_held(name):
            self.deferred.materialize([tensor])
            tensor.data = tensor.data.to(self.position.device)
        del self._pending[name]
        self._sources.pop(name, None)
        self._ready.pop(name, None)

    def _distribute(self, name: str) -> Tensor | None:
        """Send a tensor from its source to the ranks that hold it. Other ranks may get None."""
        position = self.position
        if name in self._sources and self._is_true_anywhere(self._is_missing(name)):
            self.read_ahead()
        source = self._sources.get(name, 0)
        if position.layout.pipeline == 1 or self._stages_of(name) != [self._stages[source]]:
            values = self._buffer(name)
            self.link.broadcast([values], source)
            return values
        if not self._is_held(name):
            return None
        values = self._buffer(name)
        for axis in (DATA, SHARDED, TENSOR):  # together, these reach all workers of the stage
            position.link_on(axis).broadcast([values], position.layout.place(source)[axis])
        return values

    # Rank 0 runs the whole model once, before it is split.

    def borrow(self, ask: Callable[[int], object], tensor: Tensor) -> Tensor:
        """Return a copy of ``tensor`` on rank 0's device. ``ask(number)`` makes the others call ``lend(number)``."""
        device = self.position.device
        if id(tensor) not in self._numbers:
            return tensor.to(device)
        number = self._numbers[id(tensor)]
        name = self._names[number]
        if self._sources.get(name, 0) == 0:
            return self._values(name).to(device, copy=name in self._ready)
        values = self._buffer(name)  # if this runs out of memory, the others must not be in a broadcast
        ask(number)
        self.link.broadcast([values], self._sources[name])
        return values

    def lend(self, number: int) -> None:
        name = self._names[number]
        self.link.broadcast([self._buffer(name)], self._sources[name])
