"""Collectives that NCCL runs in the background while the host and the GPU go on computing."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from itertools import chain, groupby
from typing import TYPE_CHECKING

from weft.comm.link import GpuQueue, Op, Traffic
from weft.comm.torch_distributed.process_groups import ProcessGroups, Started
from weft.cost import GPU_ALIGNMENT, ring_all_reduce_bytes

if TYPE_CHECKING:
    import torch


class StreamQueue(GpuQueue):
    """The queue of a link with NCCL.

    Args:
        guard: Returns a context that converts torch's errors and closes the link on failure.
    """

    def __init__(
        self,
        groups: ProcessGroups,
        traffic: Traffic,
        world: int,
        deadline_s: float,
        guard: Callable[[], AbstractContextManager[None]],
    ) -> None:
        self._groups = groups
        self._traffic = traffic
        self._world = world
        self._deadline_s = deadline_s
        self._guard = guard
        self._queued: list[Started] = []
        self._joined: list[Started] = []  # the latest works that the stream waits for; NCCL finishes them in order
        self._copy_back = ExitStack()

    def check(self) -> None:
        with self._guard():
            self._groups.check_nccl(self._deadline_s, lambda: "the first all-reduce on the GPU")

    def all_reduce(self, buffers: Sequence[torch.Tensor], op: Op = "sum") -> None:
        import torch

        with self._guard():
            flats = [self._copy_back.enter_context(flattened(group)) for group in bounded_groups(buffers)]
            for flat in chain.from_iterable(flats):
                sent = torch.view_as_real(flat) if flat.is_complex() else flat
                if not torch_reduces(sent):  # such as bool and int16
                    self._copy_back.callback(flat.copy_, sent := flat.long())
                self._traffic.sent(ring_all_reduce_bytes(sent.nbytes, self._world))
                self._queued.append(self._groups.all_reduce(sent, op))

    def all_gather(self, tensor: torch.Tensor) -> list[torch.Tensor]:
        parts: list[torch.Tensor] = []
        gathered = tensor.new_empty(self._world, len(tensor))
        with self._guard():
            self._traffic.sent((self._world - 1) * tensor.nbytes)
            self._queued.append(self._groups.all_gather(gathered.view(-1), tensor))
        # The rows of the copy are aligned, so their bytes can be viewed as any dtype.
        aligned = tensor.new_empty(self._world, len(tensor) + -len(tensor) % GPU_ALIGNMENT)[:, : len(tensor)]
        self._copy_back.callback(lambda: parts.extend(aligned.copy_(gathered)))
        return parts

    def all_to_all(self, rows: torch.Tensor) -> torch.Tensor:
        received = rows.new_empty(rows.shape)
        with self._guard():
            self._traffic.sent((self._world - 1) * rows[0].nbytes)
            self._queued.append(self._groups.all_to_all(received, rows))
        return received

    def join(self) -> None:
        with self._guard(), self._copy_back:
            for started in self._queued:
                started.work.wait()  # without a timeout, only the stream waits
        self._joined = self._queued or self._joined
        self._queued = []

    def wait(self, event: torch.Event) -> None:
        with self._guard():
            self._groups.wait_for_gpu(event.query, self._joined, self._deadline_s, lambda: QUEUED)

    def close(self) -> None:
        self._queued = []
        self._joined = []


QUEUED = "an all-reduce on the GPU"
GROUP_BYTES = 8 << 20


def bounded_groups(tensors: Sequence[torch.Tensor]) -> list[list[torch.Tensor]]:
    """Group ``tensors`` so that ``flattened`` copies at most ``GROUP_BYTES``. A larger tensor forms its own group."""
    groups: list[list[torch.Tensor]] = []
    room = -1
    for tensor in sorted(tensors, key=lambda tensor: tensor.nbytes):
        if tensor.nbytes > room:
            groups.append([])
            room = GROUP_BYTES
        groups[-1].append(tensor)
        room -= tensor.nbytes
    return groups


@contextmanager
def flattened(buffers: Sequence[torch.Tensor]) -> Iterator[list[torch.Tensor]]:
    """Yield one flat tensor per dtype and device, and copy the results back into ``buffers`` on exit."""
    import torch

    tensors = sorted((b.detach() for b in buffers if b.numel()), key=lambda t: (str(t.dtype), str(t.device)))
    flats: list[torch.Tensor] = []
    copied: list[tuple[list[torch.Tensor], torch.Tensor]] = []
    for _, of_same_kind in groupby(tensors, key=lambda t: (t.dtype, t.device)):
        group = list(of_same_kind)
        if len(group) == 1 and group[0].is_contiguous():
            flats.append(group[0].view(-1))
        else:
            flats.append(torch.cat([t.reshape(-1) for t in group]))
            copied.append((group, flats[-1]))
    yield flats
    for group, flat in copied:
        parts = flat.split([tensor.numel() for tensor in group])
        torch._foreach_copy_(group, [part.view_as(tensor) for tensor, part in zip(group, parts, strict=True)])


def torch_reduces(flat: torch.Tensor) -> bool:
    """Return True if Gloo and NCCL can reduce this dtype. Other dtypes are gathered and reduced locally."""
    import torch

    known = (torch.float32, torch.float64, torch.float16, torch.bfloat16)
    return flat.dtype in (*known, torch.int64, torch.int32, torch.int8, torch.uint8)
