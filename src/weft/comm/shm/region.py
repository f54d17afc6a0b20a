"""The layout of the memory that the ranks of one host share.

The region starts with one page of global state. Each rank then has a control page for synchronization, two slots for
small messages, a scratch area for staging larger ones, and a heap for buffers that are reduced in place.
"""

from __future__ import annotations

import mmap
import os
import platform
import sys

from weft.errors import ConfigError
from weft.machine.resource_limits import memory_left, usable_cores
from weft.utils.arithmetic import ceil_div

LINE = 64  # cache line size; no two processes write to the same line
PAGE = mmap.PAGESIZE
SLOT = 16 << 10  # a call of at most this many bytes needs only one sync
HOME_SLOT = 2 << 10  # the limit for heap buffers if each rank has a core, where a second sync beats copying
SCRATCH = 2 << 20  # tensors outside the heap are staged in chunks of this many bytes

# Indices of the 64-bit words in a rank's control page. SIGNATURE, LENGTH and the slots come in pairs, for even and odd
# calls. A rank is at most one call ahead of any other, so it never overwrites data that is still needed.
ARRIVED = 0  # starts the first cache line, which the rank writes
SIGNATURE = 1
LENGTH = 3
PID = 5
CLOSED = 6
GAVE_UP = 7  # also in the first line: the first sync that a failed rank did not pass
DEAD = 8  # second cache line, written by the supervisor
TAKEN = 16  # third cache line: heap bytes that an endpoint has allocated
TEXT = 3 * LINE  # byte offset of the call's description, also a pair
TEXT_BYTES = 512
ERROR_TEXT = TEXT + 2 * TEXT_BYTES  # byte offset of the rank's error, which may fill the rest of the page

BROKEN = 0  # word in the global page: 1 + the rank that failed, or 0


def supported() -> str | None:
    """Return the reason why ranks cannot share memory on this machine, or None if they can."""
    if not sys.platform.startswith("linux"):
        return f"shared memory requires Linux, but this is {sys.platform}"
    if platform.machine().lower() not in ("x86_64", "amd64"):
        return f"shared memory requires the memory ordering guarantees of x86-64, but this is {platform.machine()}"
    return None


class Region:
    """The shared memory through which the ranks of one host communicate.

    It is an anonymous memory map that forked processes inherit, and it is freed when the last of them exits. It uses no
    space in /dev/shm, which containers often limit to 64 MB.
    """

    def __init__(self, memory: mmap.mmap, world: int, nbytes_per_rank: int, crowded: bool) -> None:
        self.memory = memory
        self.world = world
        self.nbytes_per_rank = nbytes_per_rank
        self.crowded = crowded  # more ranks than cores; must match across ranks, because layouts depend on it
        self.words = memoryview(memory).cast("q")  # word loads and stores are atomic

    @classmethod
    def create(cls, world: int, nbytes_per_rank: int, fd: int = -1, crowded: bool | None = None) -> Region:
        """Map a region for ``world`` ranks. Pages are allocated on first use.

        Args:
            nbytes_per_rank: Size of each rank's heap.
            fd: A ``memory_file`` to map, for sharing the region with processes that are not forked from this one.
            crowded: Whether there are more ranks than cores, which is detected by default. All processes must use the
                same value.
        """
        if reason := supported():
            raise ConfigError(f"Cannot create a shared memory region: {reason}. Use --link tcp.")
        if world < 1:
            raise ConfigError(f"A shared memory region needs world >= 1, but got {world}.")
        if nbytes_per_rank < 0:
            raise ConfigError(f"A shared memory region needs nbytes_per_rank >= 0, but got {nbytes_per_rank}.")
        nbytes_per_rank = align(nbytes_per_rank, PAGE)
        size = PAGE + world * (PAGE + 2 * SLOT + SCRATCH + nbytes_per_rank)
        try:
            if size > (left := memory_left()):  # mmap would succeed, but using the pages would trigger the OOM killer
                raise OSError(f"only {left:,} bytes are available")
            if fd >= 0:
                os.ftruncate(fd, size)
            memory = mmap.mmap(fd, size, mmap.MAP_SHARED | (mmap.MAP_ANONYMOUS if fd < 0 else 0))
        except (OSError, OverflowError) as error:
            plural = "" if world == 1 else "s"
            raise ConfigError(
                f"Cannot map {size:,} bytes of shared memory for {world} rank{plural} ({error}). Use "
                "fewer workers, a smaller model, or --link tcp."
            ) from error
        if crowded is None:
            crowded = world > usable_cores()
        return cls(memory, world, nbytes_per_rank, crowded)

    def control(self, rank: int) -> int:
        """Return the byte offset of the rank's control page."""
        return PAGE + rank * (PAGE + 2 * SLOT + SCRATCH + self.nbytes_per_rank)

    def slot(self, rank: int, parity: int) -> int:
        return self.control(rank) + PAGE + parity * SLOT

    def scratch(self, rank: int) -> int:
        return self.control(rank) + PAGE + 2 * SLOT

    def heap(self, rank: int) -> int:
        return self.scratch(rank) + SCRATCH

    def mark_dead(self, rank: int) -> None:
        """Mark ``rank`` as dead, so that ranks waiting for it raise ``PeerLost``. Only the supervisor calls this."""
        self.words[self.control(rank) // 8 + DEAD] = 1

    def write_text(self, rank: int, offset: int, text: bytes) -> None:
        start = self.control(rank) + offset
        self.memory[start : start + len(text) + 1] = text + b"\0"

    def read_text(self, rank: int, offset: int, size: int) -> str:
        start = self.control(rank) + offset
        return self.memory[start : start + size].split(b"\0")[0].decode(errors="replace")

    def close(self) -> None:
        """Release this object's reference to the shared memory. Existing tensors stay valid. Safe to call twice."""
        if hasattr(self, "memory"):
            self.words.release()
            # Do not call memory.close(). torch.frombuffer does not lock the buffer, so its tensors would dangle.
            del self.memory


def align(nbytes: int, to: int) -> int:
    return ceil_div(nbytes, to) * to
