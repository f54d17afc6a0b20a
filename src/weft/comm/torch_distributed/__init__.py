"""A link on torch.distributed, with Gloo for CPU tensors and NCCL for GPU tensors. The default group is not used.

Torch can silently return a wrong sum if ranks pass different shapes. Every call therefore starts by all-gathering a
small fixed-size message, the slot, which holds a hash of the operation, shapes and dtypes. This detects a mismatch
before any data is modified. Small payloads are sent in the slot itself.

Torch's errors do not say which rank died or stalled. To name that rank, the link inspects the processes on this host
and the errors that ranks write to the store.
"""

from __future__ import annotations

import hashlib
import math
import socket
import struct
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

from weft.comm.call_site import call_site
from weft.comm.collectives import byte_view
from weft.comm.framing import Meta
from weft.comm.link import DEADLINE_S, Link, Op, Sizes, Traffic, check_op, piece_slices, sizes_for
from weft.comm.torch_distributed.process_groups import GLOO_THREADS, ProcessGroups, Started
from weft.comm.torch_distributed.stream_queue import QUEUED, StreamQueue, bounded_groups, flattened, torch_reduces
from weft.comm.torch_distributed.sums import reduce_rows, sum_like_gloo
from weft.cost import SLOT_BYTES, all_reduce_bytes, ring_all_reduce_bytes, slot_bytes
from weft.errors import CommError, ConfigError, DeadlineExceeded, Mismatch
from weft.machine.descriptors import require_open_files

if TYPE_CHECKING:
    import torch
    from torch._C._distributed_c10d import Store

_SLOT_HEAD = struct.Struct("=16sq")  # digest of the call, and this rank's number of rows
MAX_BROADCASTS = 4  # in an all-gather of uneven lengths


class TorchDistLink(Link):
    """A link that runs collectives on Gloo or NCCL. An error closes it, and every later call raises that error.

    A dead rank on another host is named only if it reported an error, or if all other ranks respond within a second.
    Otherwise the error's ``ranks`` is empty.

    Args:
        store: Torch store that all ranks can reach, or the path of a file on this host.
        deadline_s: Timeout for connecting, and the default for ``call_s``.
        host: Address that Gloo binds to. If None, Gloo uses GLOO_SOCKET_IFNAME or the hostname.
        call_s: Timeout for each of a call's two exchanges.
        nccl_s: Timeout after which torch's NCCL watchdog aborts the process. By default, it is long enough for the
            link's own error to come first.
    """

    def __init__(
        self,
        rank: int,
        world: int,
        backend: Literal["gloo", "nccl"] = "gloo",
        *,
        store: Store | str | Path,
        deadline_s: float = DEADLINE_S,
        host: str | None = "127.0.0.1",
        call_s: float | None = None,
        nccl_s: float | None = None,
    ) -> None:
        if backend not in ("gloo", "nccl"):
            raise ConfigError(f"Unknown backend {backend!r}. Use one of: gloo, nccl.")
        if backend == "nccl" and not has_nccl():
            raise ConfigError("This build of torch has no NCCL. Use backend='gloo', or install a CUDA build of torch.")
        require_open_files(2 * world, f"Connecting {world} ranks")  # rank 0 also serves the store
        self.rank = rank
        self.world = world
        self.transport = backend
        self.deadline_s = call_s or deadline_s
        self.traffic = Traffic()
        self._error: CommError | None = None
        self._closed = False
        self._seq = 0
        self._current = Meta()
        self.nccl_timeout: timedelta = timedelta(seconds=nccl_s or 2 * self.deadline_s + 60)
        self._groups = ProcessGroups(
            rank,
            world,
            backend,
            store=store,
            host=host,
            join_s=deadline_s,
            call_s=self.deadline_s,
            nccl_timeout=self.nccl_timeout,
        )
        if backend == "nccl":
            self.queue = StreamQueue(self._groups, self.traffic, world, self.deadline_s, self._guard)

    # Collectives

    def all_reduce(self, buffers: Sequence[torch.Tensor], op: Op = "sum") -> None:
        import torch

        check_op(op)
        if self.world == 1:
            return
        with self._call(f"all_reduce {op}", buffers) as call, flattened(buffers) as flats:
            if sum(flat.nbytes for flat in flats) <= self._inline_bytes:
                slots = self._exchange_slots(call, _concatenated(flats))
                start = 0
                for flat in flats:
                    parts = slots.data[:, start : start + flat.nbytes].contiguous().view(flat.dtype)
                    flat.copy_(reduce_rows(parts, op))
                    start += flat.nbytes
                return
            self._exchange_slots(call)
            works = []
            for flat in flats:
                if torch_reduces(flat):
                    # Gloo and NCCL use a ring, but torch does not count bytes.
                    self.traffic.sent(ring_all_reduce_bytes(flat.nbytes, self.world))
                    works.append(self._groups.all_reduce(flat, op))
            for flat in flats:
                if not torch_reduces(flat):
                    parts = self._gather_bytes(flat.view(torch.uint8))
                    flat.copy_(reduce_rows(parts.view(flat.dtype), op))
            self._wait(works)

    def all_reduce_in_stages(self, flat: torch.Tensor) -> Iterator[None]:
        """Leave the sum to one of Gloo's threads. This exchanges no slots, so only a later call detects a mismatch."""
        if not torch_reduces(flat):
            self.all_reduce([flat])
            return
        self._check_open("all_reduce")
        self.traffic.sent(ring_all_reduce_bytes(flat.nbytes, self.world))
        works = [self._groups.all_reduce(flat, "sum")]
        for _ in range(GLOO_THREADS):
            yield
        with self._call("all_reduce sum", [flat]):
            self._wait(works)

    def all_gather(self, tensor: torch.Tensor) -> list[torch.Tensor]:
        if self.world == 1:
            return [tensor.detach().clone()]
        row_shape = tensor.shape[1:]  # a 0-dim tensor counts as one row
        row_bytes = math.prod(row_shape) * tensor.element_size()
        num_rows = len(tensor) if tensor.dim() else 1
        mine = byte_view(tensor.detach().contiguous())
        with self._call("all_gather", [tensor], ragged=True) as call:
            slots = self._exchange_slots(call, mine if mine.numel() <= self._inline_bytes else mine[:0], num_rows)
            lengths = [count * row_bytes for count in slots.num_rows]
            if max(lengths) <= self._inline_bytes:
                padded = list(slots.data)
            elif len(set(lengths)) == 1:
                padded = list(self._gather_bytes(mine))
            else:
                padded = self._gather_uneven(mine, lengths)
        parts = [data[:length].clone() for length, data in zip(lengths, padded, strict=True)]
        shapes = [(count, *row_shape) if tensor.dim() else () for count in slots.num_rows]
        return [
            part.view(tensor.dtype).view(shape).to(tensor.device) for part, shape in zip(parts, shapes, strict=True)
        ]

    def _gather_bytes(self, mine: torch.Tensor) -> torch.Tensor:
        """All-gather a flat uint8 tensor that has the same length on every rank, into one row per rank."""
        gathered = mine.new_empty(self.world, len(mine))
        self.traffic.sent((self.world - 1) * len(mine))
        if self.world > 2 and mine.is_cpu and len(mine) <= SLOT_BYTES:
            # Gloo's all-gather takes a round trip per rank, and its all-to-all takes only one.
            self._wait([self._groups.all_to_all(gathered.view(-1), mine.repeat(self.world))])
        else:
            self._wait([self._groups.all_gather(gathered.view(-1), mine)])
        return gathered

    def _gather_uneven(self, mine: torch.Tensor, lengths: Sequence[int]) -> list[torch.Tensor]:
        """All-gather ``lengths[r]`` bytes from each rank r, in a constant number of collectives.

        Torch's all-gather needs equal lengths, and padding to the longest would make even an empty tensor cost full
        bandwidth. So the few longest are broadcast, and only the others are padded.
        """
        width = max(sorted(lengths)[:-MAX_BROADCASTS], default=0)
        padded = mine.new_zeros(width)
        if len(mine) <= width:
            padded[: len(mine)] = mine
        else:
            self.traffic.sent((self.world - 1) * len(mine))
        parts = list(self._gather_bytes(padded)) if width else [padded] * self.world
        works = []
        for root, length in enumerate(lengths):
            if length > width:
                parts[root] = mine if root == self.rank else mine.new_empty(length)
                works.append(self._groups.broadcast(parts[root], root))
        self._wait(works)
        return parts

    def reduce_scatter(self, mine: torch.Tensor, given: torch.Tensor) -> None:
        """Send each row only to the rank that sums it. Gloo's own reduce-scatter sends as much as an all-reduce."""
        if self.transport == "nccl" or self.world == 1 or given.nbytes <= self._inline_bytes:
            super().reduce_scatter(mine, given)
            return
        for part in piece_slices(mine, self.world):
            received = self.all_to_all(given[:, part].contiguous())
            sum_like_gloo(received, self.rank, mine.detach()[part])

    def all_to_all(self, rows: torch.Tensor) -> torch.Tensor:
        if self.world == 1:
            return rows.detach().clone()
        received = rows.new_empty(rows.shape)
        with self._call("all_to_all", [rows]) as call:
            self._exchange_slots(call)
            self.traffic.sent((self.world - 1) * rows[0].nbytes)
            self._wait([self._groups.all_to_all(byte_view(received), byte_view(rows.detach()))])
        return received

    def all_to_all_uneven(self, flat: torch.Tensor, sizes: Sizes) -> torch.Tensor:
        if self.world == 1:
            return flat.detach().clone()
        received = flat.new_empty(sum(sizes_for(self.rank, sizes)))
        given_bytes = [size * flat.itemsize for size in sizes[self.rank]]
        received_bytes = [size * flat.itemsize for size in sizes_for(self.rank, sizes)]
        longest = flat.new_empty(()).expand(max(map(max, sizes)))  # what the ranks compare
        with self._call("all_to_all", [longest]) as call:
            self._exchange_slots(call)
            self.traffic.sent(sum(given_bytes) - given_bytes[self.rank])
            buffers = byte_view(received), byte_view(flat.detach())
            self._wait([self._groups.all_to_all(*buffers, received_bytes, given_bytes)])
        return received

    def broadcast(self, buffers: Sequence[torch.Tensor], root: int = 0) -> None:
        import torch

        self._check_root(root)
        if self.world == 1:
            return
        num_bytes = sum(buffer.nbytes for buffer in buffers)
        with self._call(f"broadcast from {root}", buffers) as call:
            if num_bytes <= self._inline_bytes:
                with flattened(buffers) as flats:
                    given = self._exchange_slots(call, _concatenated(flats)).data[root, :num_bytes]
                    for flat, part in zip(flats, torch.split(given, [flat.nbytes for flat in flats]), strict=True):
                        flat.view(torch.uint8).copy_(part)
                return
            self._exchange_slots(call)
            if self.rank == root:  # count the whole tree's traffic on the root
                self.traffic.sent((self.world - 1) * num_bytes)
            for group in bounded_groups(buffers):
                self._broadcast_group(group, root)

    def _broadcast_group(self, buffers: Sequence[torch.Tensor], root: int) -> None:
        with flattened(buffers) as flats:
            self._wait([self._groups.broadcast(byte_view(flat), root) for flat in flats])

    def all_reduce_bytes(self, nbytes: int) -> int:
        return all_reduce_bytes(self.transport, nbytes, self.world)

    def _wait(self, works: list[Started]) -> None:
        self._groups.wait(works, self.deadline_s, self._describe_call)

    def _describe_call(self) -> str:
        return f"{self._current}, call {self._seq} of rank {self.rank}"

    # The slot that begins every call

    @property
    def _inline_bytes(self) -> int:
        return slot_bytes(self.world) - _SLOT_HEAD.size

    def _exchange_slots(self, call: Meta, data: torch.Tensor | None = None, num_rows: int = 0) -> _Slots:
        """Exchange slots with all ranks, and raise Mismatch if their calls differ. A slot may carry a small payload."""
        import torch

        begin = time.monotonic()
        mine = torch.zeros(slot_bytes(self.world), dtype=torch.uint8)
        digest = hashlib.blake2b(call.encode(), digest_size=16).digest()
        mine[: _SLOT_HEAD.size] = _from_bytes(_SLOT_HEAD.pack(digest, num_rows))
        if data is not None:
            mine[_SLOT_HEAD.size : _SLOT_HEAD.size + data.numel()] = data
        slots = self._gather_bytes(mine)
        self.traffic.waited(begin, time.monotonic())
        words = slots.view(torch.int64)  # two for the digest, and one for the number of rows
        if (words[:, :2] != words[self.rank, :2]).any():
            raise self._mismatch(call, [_to_bytes(slot[: len(digest)]) for slot in slots])
        return _Slots(words[:, 2].tolist(), slots[:, _SLOT_HEAD.size :])

    def _mismatch(self, call: Meta, digests: list[bytes]) -> Mismatch:
        """Exchange call descriptions with all ranks, and return a Mismatch error that lists them."""
        site = f" at {call_site()} (its call {self._seq})".encode()
        text = f"{call}".encode()[: SLOT_BYTES - len(site)] + site
        slots = self._gather_bytes(_from_bytes(text.ljust(SLOT_BYTES, b"\0")))
        texts = [_to_bytes(slot).rstrip(b"\0").decode(errors="replace") for slot in slots]
        usual = max(digests, key=digests.count)
        odd = [k for k, digest in enumerate(digests) if digest != usual]
        ranks = tuple(range(self.world)) if 2 * len(odd) >= self.world else tuple(odd)
        calls = "; ".join(f"rank {k} called {t}" for k, t in enumerate(texts))
        return Mismatch(f"Ranks disagree: {calls}.", ranks)

    @contextmanager
    def _call(self, op: str, tensors: Sequence[torch.Tensor], ragged: bool = False) -> Iterator[Meta]:
        """Track one collective call. If the call fails, close the link and notify the other ranks."""
        self._check_open(op)
        for device in {t.device for t in tensors if t.is_cuda}:  # queued computing is not communication time
            self._wait_for_stream(device)
        self._seq += 1
        begin = time.monotonic()
        waited = self.traffic.wait_s
        shapes = [(-1, *t.shape[1:]) if ragged and t.dim() else tuple(t.shape) for t in tensors]
        call = Meta(op, tuple(shapes), tuple(str(t.dtype)[6:] for t in tensors))
        self._current = call
        self.traffic.call(self._seq, call)
        try:
            yield call
            self.traffic.call(self._seq, None)
        except CommError as error:
            self._fail(error)
            raise
        except BaseException as error:
            self._fail(CommError(f"{call} was aborted: {error!r}.", (self.rank,)))
            raise
        finally:
            self.traffic.busy_s += time.monotonic() - begin - (self.traffic.wait_s - waited)

    def _check_open(self, op: str) -> None:
        if self._error is not None:
            raise self._error
        if self._closed:
            raise CommError(f"Cannot run {op}, because this process group has been closed.")

    def _wait_for_stream(self, device: torch.device) -> None:
        """Wait for the work on ``device``. In a background thread, the current device would be the first GPU."""
        import torch

        self.wait_for_gpu(torch.accelerator.current_stream(device).record_event())

    @contextmanager
    def _guard(self) -> Iterator[None]:
        """Close the link and notify the other ranks if a call of the queue fails."""
        self._check_open(QUEUED)
        try:
            with self._groups.blaming(lambda: QUEUED, self.deadline_s):
                yield
        except CommError as error:
            self._fail(error)
            raise

    def _fail(self, error: CommError) -> None:
        self._error = error
        self.close()

    def new_store(self) -> Store:
        return self._groups.new_store()

    def interrupt(self, error: CommError) -> None:
        self._groups.interrupt(error)

    def fail(self, error: CommError) -> None:
        if self._error is None:
            self._fail(error)

    def close(self) -> None:
        if self._closed:
            return
        self._closed = True
        if self.queue is not None:
            self.queue.close()
        self._groups.close(self._error)


def has_nccl() -> bool:
    import torch.distributed

    return torch.distributed.is_nccl_available()


def connect_store(
    host: str, port: int, *, prefix: str, deadline_s: float, serve: bool = False, listener: socket.socket | None = None
) -> Store:
    """Connect to the TCPStore at ``host:port``, or host it if ``serve``. Raise DeadlineExceeded on failure.

    Without a ``listener``, a store that is not hosted at 127.0.0.1 listens on all interfaces. The store is neither
    encrypted nor authenticated, so anyone who can reach the port can read and write it.

    Args:
        prefix: The prefix that the returned store adds to every key.
        listener: A listening socket to serve on. The store takes ownership of it.
    """
    import torch.distributed

    dist: Any = torch.distributed  # the type stubs omit the stores
    try:
        if serve and listener is None and host == "127.0.0.1":
            listener = socket.create_server((host, port))
        listener_options = {"master_listen_fd": listener.detach()} if listener else {}
        store = dist.TCPStore(
            host,
            port,
            is_master=serve,
            wait_for_workers=False,
            multi_tenant=serve and not listener_options,
            timeout=timedelta(seconds=deadline_s),
            **listener_options,
        )
    except (RuntimeError, OSError) as error:
        first = str(error).splitlines()[0]
        if serve:
            raise DeadlineExceeded(
                f"Cannot start the rendezvous store at {host}:{port} ({first}). Check that the address belongs to this "
                "machine and that the port is free."
            ) from error
        raise DeadlineExceeded(
            f"Cannot connect to the rendezvous store at {host}:{port} within {deadline_s:g} s ({first}). Check that "
            "the process that hosts it is running and reachable."
        ) from error
    return prefixed_store(prefix, store)


def prefixed_store(prefix: str, store: Store) -> Store:
    from torch._C._distributed_c10d import PrefixStore

    return PrefixStore(prefix, store)


class _Slots(NamedTuple):
    num_rows: list[int]  # the length of each rank's tensor in an all_gather
    data: torch.Tensor  # (ranks, inline bytes) uint8


def _concatenated(flats: Sequence[torch.Tensor]) -> torch.Tensor:
    """Concatenate the bytes of ``flats`` on the CPU."""
    import torch

    if not flats:
        return torch.empty(0, dtype=torch.uint8)
    return torch.cat([flat.view(torch.uint8).cpu() for flat in flats])


def _from_bytes(data: bytes) -> torch.Tensor:
    import torch

    return torch.frombuffer(bytearray(data), dtype=torch.uint8)


def _to_bytes(tensor: torch.Tensor) -> bytes:
    return bytes(tensor.numpy())
