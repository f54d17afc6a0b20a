"""Temporary files that a user's processes on one host create only once.

The files have no names, so the system frees each one when its last process closes it or is killed. A process opens
another's file through that process's descriptor, which it finds in a small hash table in the temporary folder.

The table is only a hint. What identifies a file is its *tag*, a hash that is stored as its modification time once it is
complete. A stale entry, a lost lock or a system without ``/proc`` therefore costs a second copy at worst.
"""

from __future__ import annotations

import fcntl
import os
import struct
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from hashlib import blake2b
from io import FileIO

import psutil

from weft.machine.linux import boot_id, peer_descriptor_path

HOLDER = struct.Struct("<ii")  # a process and its descriptor
SLOT_BYTES = 64 * HOLDER.size  # the process that has the lock, and then the latest holders
SLOTS = 2048
POLL_S = 0.02
STALL_S = 5.0
IDLE_CPU_SHARE = 0.02  # a process that uses less of a core for STALL_S is not writing its file


def shared_file(key: bytes, create: Callable[[], FileIO]) -> FileIO:
    """Return the file that any process has open for ``key``, or else the unnamed file that ``create`` returns."""
    digest = blake2b(boot_id().encode() + key, digest_size=8).digest()
    tag = int.from_bytes(digest, "little") >> 4  # as nanoseconds, a date that file systems can store
    slot = tag % SLOTS * SLOT_BYTES
    with ExitStack() as stack:
        table = None
        holders = b""
        with suppress(OSError):
            table = _open_table(stack)
            _lock(table, slot)
            holders = os.pread(table, SLOT_BYTES - HOLDER.size, slot + HOLDER.size)

        file = _find(holders, tag) or create()

        if table is not None:
            with suppress(OSError):
                os.utime(file.fileno(), ns=(tag, tag))
                holders = HOLDER.pack(os.getpid(), file.fileno()) + holders
                os.pwrite(table, holders[: SLOT_BYTES - HOLDER.size], slot + HOLDER.size)
        return file


def _open_table(stack: ExitStack) -> int:
    path = os.path.join(tempfile.gettempdir(), f"weft-shared-files-{os.geteuid()}")
    table = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
    stack.callback(os.close, table)  # which releases the lock
    status = os.stat(peer_descriptor_path(os.getpid(), table))  # fails where waiting for a peer would be in vain
    if status.st_uid != os.geteuid() or status.st_nlink != 1:
        raise PermissionError(f"{path} was created by another user.")
    return table


def _lock(table: int, slot: int) -> None:
    """Wait for the lock of a slot. Give up if its owner stalls, as in a suspended job or an outage of its storage."""
    while True:
        before_s = _owner_cpu_s(table, slot)
        deadline = time.monotonic() + STALL_S
        while time.monotonic() < deadline:
            try:
                fcntl.lockf(table, fcntl.LOCK_EX | fcntl.LOCK_NB, SLOT_BYTES, slot)  # a fork would inherit a flock
            except (BlockingIOError, PermissionError):
                time.sleep(POLL_S)
            else:
                os.pwrite(table, HOLDER.pack(os.getpid(), table), slot)
                return
        if abs(_owner_cpu_s(table, slot) - before_s) < IDLE_CPU_SHARE * STALL_S:
            return


def _owner_cpu_s(table: int, slot: int) -> float:
    with suppress(struct.error, psutil.Error, ValueError):
        pid, _ = HOLDER.unpack(os.pread(table, HOLDER.size, slot))
        times = psutil.Process(pid).cpu_times()
        return float(times.user + times.system)
    return 0.0


def _find(holders: bytes, tag: int) -> FileIO | None:
    def has_tag(file: str | int) -> bool:
        status = os.stat(file)
        return status.st_mtime_ns == tag and status.st_uid == os.geteuid()

    for pid, fd in HOLDER.iter_unpack(holders.ljust(SLOT_BYTES, b"\0")):
        path = peer_descriptor_path(pid, fd)
        with suppress(OSError):
            if pid and has_tag(path):
                file = FileIO(os.open(path, os.O_RDONLY | os.O_NONBLOCK))
                if has_tag(file.fileno()):  # the holder may have reused the descriptor in between
                    return file
                file.close()
    return None
