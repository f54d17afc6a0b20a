"""The initial values of a split model, which are those that rank 0 would compute.

Each tensor has a *source*: rank 0, or a rank that has recorded the same operations on the very same files. Ranks whose
``model()`` or files differ therefore cannot produce a mixture.

On one host, only the source reads or computes a tensor, and sends it to the ranks that hold it. On several hosts, these
ranks compute it too, and the source sends it only if their checksums differ.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Collection
from functools import partial

import psutil
import torch
from torch import Tensor, nn

from weft.comm.link import all_gather_object, name_ranks
from weft.engine.inspection.fingerprints import checksum, fingerprint
from weft.engine.model.deferred_init import DeferredInit, all_tensors, swap_values
from weft.errors import TaskError
from weft.machine.resource_limits import memory_left, memory_limits
from weft.patterns.model_parallel.layout import AXES, PIPELINE
from weft.patterns.model_parallel.mesh_position import MeshPosition

MAX_HOST_FRACTION = 0.5  # of the free host memory, for values that are read ahead or kept
NO_CHECKSUM = -(1 << 32)  # less than any checksum and its negative


class InitialWeights:
    """Provides the values of a model that is not split yet. All ranks must make the same calls in the same order.

    Args:
        deferred: The recorded initialization, which is empty if the model already has values.
        per_host: The number of workers that share this host's memory.
        spans_hosts: Whether the workers are on several hosts.
    """

    def __init__(
        self, position: MeshPosition, model: nn.Module, deferred: DeferredInit, per_host: int, spans_hosts: bool
    ) -> None:
        self.position = position
        self.link = position.link
        self.deferred = deferred
        self.per_host = per_host
        self.spans_hosts = spans_hosts
        #: The tensors that are not initialized yet.
        self._pending = {name: t for name, t in all_tensors(model) if not t.is_meta or deferred.is_deferred(t)}
        self._names = list(self._pending)
        self._numbers = {id(tensor): number for number, tensor in enumerate(self._pending.values())}
        self._stages = [position.layout.place(rank)[PIPELINE] for rank in range(self.link.world)]
        self._ready: dict[str, Tensor] = {}  # the values that this rank has read ahead
        self._local: set[str] = set()  # the tensors that need no communication
        self._sources = self._assign_sources()

    def _assign_sources(self) -> dict[str, int]:
        """Return the source of each deferred tensor. That of the other tensors is rank 0."""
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

    def originals(self) -> dict[str, Callable[[], Tensor]]:
        """Return functions that give this rank's own values of its tensors, even after the model is split.

        They keep the tensors that are not deferred in memory, so there are none if the host lacks the room.
        """
        held = {name: t.data for name, t in self._pending.items() if self._is_held(name) and is_plain(t)}
        if sum(t.nbytes for t in held.values() if not t.is_meta) > MAX_HOST_FRACTION * self._free_bytes():
            return {}
        return {name: partial(self.deferred.values, t) for name, t in held.items()}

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

    def _computes(self, name: str) -> bool:
        return self._sources.get(name, 0) == self.link.rank or (self.spans_hosts and self._is_held(name))

    def _is_missing(self, name: str) -> bool:
        return name in self._sources and name not in self._ready and self._computes(name)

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
        """Return a tensor on the device for the broadcast of ``name``. It has this rank's own values, if any."""
        tensor = self._pending[name]
        device = self.position.device
        if self._computes(name) or not tensor.is_meta:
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
        """Return the source's values of a tensor on the ranks that hold it. Other ranks may get None."""
        position = self.position
        takes_turns = position.layout.pipeline > 1 or not self.spans_hosts  # or all ranks compute the same tensor
        if takes_turns and name in self._sources and self._is_true_anywhere(self._is_missing(name)):
            self.read_ahead()
        if self.spans_hosts and self._is_equal_everywhere(name):
            return self._buffer(name) if self._is_held(name) else None

        source = self._sources.get(name, 0)
        if position.layout.pipeline == 1 or self._stages_of(name) != [self._stages[source]]:
            values = self._buffer(name)
            self.link.broadcast([values], source)
            return values
        if not self._is_held(name):
            return None
        values = self._buffer(name)
        for axis in AXES:
            if axis != PIPELINE:  # together, the others reach all workers of the stage
                position.link_on(axis).broadcast([values], position.layout.place(source)[axis])
        return values

    def _is_equal_everywhere(self, name: str) -> bool:
        """Compute a tensor on its source and on the ranks that hold it, and compare their checksums."""
        if not is_plain(self._pending[name]):
            return False  # a checksum may not cover all of its state
        extremes = torch.full((2,), NO_CHECKSUM, device="cpu")
        if self._computes(name):
            self._ready[name] = self._values(name)
            own = checksum(self._ready[name])
            extremes = torch.tensor([own, -own], device="cpu")
        self.link.all_reduce([extremes], "max")
        return not extremes.sum()

    # Rank 0 runs the whole model once, before it is split.

    def borrow(self, ask: Callable[..., object], tensor: Tensor) -> Tensor:
        """Return a copy of ``tensor`` on rank 0's device. ``ask(number)`` makes the others call ``lend(number)``."""
        device = self.position.device
        if id(tensor) not in self._numbers:
            return tensor.to(device)
        number = self._numbers[id(tensor)]
        name = self._names[number]
        if self.spans_hosts:
            ask()  # only reports progress, so that the others never wait for more than one tensor
        if self.spans_hosts or self._computes(name):
            return self._values(name).to(device, copy=name in self._ready)
        values = self._buffer(name)  # if this runs out of memory, the others must not be in a broadcast
        ask(number)
        self.link.broadcast([values], self._sources[name])
        return values

    def lend(self, number: int) -> None:
        name = self._names[number]
        self.link.broadcast([self._buffer(name)], self._sources[name])


def is_plain(tensor: Tensor) -> bool:
    return type(tensor) in (Tensor, nn.Parameter) and tensor.layout is torch.strided and not tensor.is_quantized
