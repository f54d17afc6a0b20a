"""Linux system calls and /proc files, with fallbacks for systems that lack them.

A call can be missing in three places:

- Python has only the calls of the glibc that it was built against. conda-forge's build lacks ``os.memfd_create``.
- An old glibc has no wrapper for a newer system call.
- An old kernel or a sandbox such as gVisor fails the call, usually with ENOSYS or EPERM.

Weft does require /proc itself, because processes open each other's anonymous files through it.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import fcntl
import glob
import os
import re
import signal
import stat
import struct
import tempfile
import threading
import time
from pathlib import Path
from typing import NoReturn

import psutil

PROC = Path("/proc")
MFD_CLOEXEC = 1
PR_SET_CHILD_SUBREAPER = 36
PR_SET_PDEATHSIG = 1
IPPROTO_TCP = 6
TCP_INFO = 11
AT_FDCWD = -100
RENAME_EXCHANGE = 2
M_TRIM_THRESHOLD = -1
M_MMAP_THRESHOLD = -3

#: The numbers of the system calls that glibc wraps only since versions 2.27 and 2.28.
SYSCALLS = {
    "x86_64": {"memfd_create": 319, "renameat2": 316},
    "aarch64": {"memfd_create": 279, "renameat2": 276},
    "ppc64le": {"memfd_create": 360, "renameat2": 357},
}.get(os.uname().machine, {})
CHUNK_BYTES = 1 << 20  # limits the memory that a fallback uses for copying
PARENT_POLL_S = 0.1

# Resolved at import, because the dynamic loader is unsafe after a fork.
_libc = ctypes.CDLL(None, use_errno=True)
_getsockopt = ctypes.PyDLL(None).getsockopt  # it never blocks, so it keeps the GIL
_functions = {
    name: getattr(_libc, name)
    for name in ("syscall", "memfd_create", "renameat2", "prctl", "setns", "mallopt", "malloc_trim")
    if hasattr(_libc, name)
}


def _call(name: str, *args: int | bytes) -> int:
    """Call a C function, or else the system call of that name. Raise OSError if it fails or neither exists."""
    if name in _functions:
        result = _functions[name](*args)
    elif name in SYSCALLS:
        result = _functions["syscall"](SYSCALLS[name], *args)
    else:
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))
    if result == -1:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
    return int(result)


# Files


def memory_file(name: str, secret: bool = False) -> int:
    """Create an anonymous file in memory, and return its descriptor. The file disappears with its last user.

    Without memfd_create, this is an unnamed file in the temporary folder, because /dev/shm may be tiny. A ``secret``
    must not reach a disk, so it goes to a tmpfs instead.

    Raises:
        OSError: If the file is ``secret`` and there is neither memfd_create nor a writable tmpfs.
    """
    try:
        return _call("memfd_create", name.encode(), MFD_CLOEXEC)
    except OSError:
        if not secret:
            return unnamed_file()
        for folder in _tmpfs_folders():
            with contextlib.suppress(OSError):
                return unnamed_file(folder)
        raise


def _tmpfs_folders() -> list[str]:
    # A later mount hides an earlier one at the same path.
    kinds = {mount.mountpoint: mount.fstype for mount in psutil.disk_partitions(all=True)}
    folders = ("/dev/shm", f"/run/user/{os.getuid()}", "/run", "/tmp", tempfile.gettempdir())
    return [folder for folder in map(os.path.realpath, folders) if kinds.get(folder) in ("tmpfs", "ramfs")]


def unnamed_file(folder: str | Path | None = None) -> int:
    """Create a file without a name on the file system of ``folder``, and return its descriptor."""
    with tempfile.TemporaryFile(dir=folder) as file:
        return os.dup(file.fileno())


def descriptor_path(fd: int) -> str:
    """Return a path through which this user's processes can open ``fd``, for as long as this process keeps it open."""
    return f"/proc/{os.getpid()}/fd/{fd}"


def peer_descriptor_path(pid: int, fd: int) -> str:
    """Return the path of a descriptor of another process. It does not exist on a system without ``/proc``."""
    return f"/proc/{pid}/fd/{fd}"


def open_descriptors() -> dict[int, os.stat_result]:
    """Return the status of each open file of this process, apart from the standard streams."""
    statuses = {}
    for fd in map(int, os.listdir(PROC / "self/fd")):
        with contextlib.suppress(OSError):
            statuses[fd] = os.fstat(fd)
    return {fd: status for fd, status in statuses.items() if fd > 2}


def unshare_descriptors(inherited: dict[int, os.stat_result], dead_end: int) -> None:
    """Keep a forked process from disturbing its parent through the descriptors that ``open_descriptors`` listed.

    A readable file gets its own offset. A socket or a pipe is replaced with the descriptor ``dead_end``.
    """
    for fd, status in inherited.items():
        with contextlib.suppress(OSError):
            if not os.path.samestat(status, os.fstat(fd)):  # another thread has reused the number
                continue
            access = fcntl.fcntl(fd, fcntl.F_GETFL) & (os.O_ACCMODE | os.O_APPEND)
            if stat.S_ISSOCK(status.st_mode) or stat.S_ISFIFO(status.st_mode):
                replacement = os.dup(dead_end)
            elif stat.S_ISREG(status.st_mode) and access in (os.O_RDONLY, os.O_RDWR):
                replacement = os.open(descriptor_path(fd), access)
                os.lseek(replacement, os.lseek(fd, 0, os.SEEK_CUR), os.SEEK_SET)
            else:
                continue
            os.dup2(replacement, fd, inheritable=False)
            os.close(replacement)


def read_into(fd: int, buffer: memoryview, offset: int) -> int:
    """Read from ``offset`` into a buffer of bytes. Return the number of bytes read, which may be less than its size."""
    try:
        return os.preadv(fd, [buffer], offset)
    except (AttributeError, OSError):
        data = os.pread(fd, min(len(buffer), CHUNK_BYTES), offset)
        buffer[: len(data)] = data
        return len(data)


def extend_file(fd: int, nbytes: int) -> None:
    """Append ``nbytes`` zeros to a file and allocate their disk space. Raise OSError if the disk is full."""
    size = os.fstat(fd).st_size
    try:
        os.posix_fallocate(fd, size, nbytes)
    except (AttributeError, OSError) as error:
        if isinstance(error, OSError) and error.errno == errno.ENOSPC:
            raise
        end = size + nbytes
        while size < end:
            size += os.pwrite(fd, bytes(min(end - size, CHUNK_BYTES)), size)


def drop_cached_pages(fd: int) -> None:
    """Make later reads of a synced file come from the disk, if the system supports that."""
    with contextlib.suppress(AttributeError, OSError):
        os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)


def start_writeback(fd: int, offset: int, nbytes: int) -> None:
    """Have the disk start on bytes that were just written, without waiting for it, if the system supports that."""
    with contextlib.suppress(AttributeError, OSError):
        os.posix_fadvise(fd, offset, nbytes, os.POSIX_FADV_DONTNEED)  # pages that are not yet on disk stay cached


def replace_link(link: str, folder: str) -> None:
    """Move ``folder`` to the path of the symbolic link ``link``, atomically if the system supports that."""
    try:
        _call("renameat2", AT_FDCWD, os.fsencode(folder), AT_FDCWD, os.fsencode(link), RENAME_EXCHANGE)
    except OSError:
        Path(link).unlink(missing_ok=True)
        os.rename(folder, link)
    else:
        os.unlink(folder)  # the link is now here


def packet_pipe() -> tuple[int, int]:
    """Return the read and write ends of a pipe that preserves write boundaries, or else of an ordinary pipe."""
    try:
        return os.pipe2(os.O_CLOEXEC | os.O_DIRECT)
    except (AttributeError, OSError):
        return os.pipe()


# Processes


def _stat_fields(pid: int | str) -> list[str]:
    """Return the fields of /proc/PID/stat that follow the command name, or [] if the file cannot be read."""
    try:
        with open(f"{PROC}/{pid}/stat", "rb", buffering=0) as file:
            _, _, fields = file.read(4096).rpartition(b")")  # the name may contain any byte
            return fields.decode().split()
    except OSError:
        return []


def process_state(pid: int) -> str:
    """Return R, S or D if a process is running, T or t if it is stopped, Z or X if it has exited, or ? if unknown."""
    fields = _stat_fields(pid)
    if fields:
        return fields[0]
    # The file is also unreadable if /proc hides the process, or if this process is out of descriptors.
    return "?" if psutil.pid_exists(pid) else "X"


def has_exited(pid: int) -> bool:
    """Return True if a process is gone or is a zombie."""
    return process_state(pid) in "XZ"


def start_time(pid: int) -> str:
    """Return a process's start time in clock ticks, or "" if unknown. With the PID, it identifies the process."""
    fields = _stat_fields(pid)
    return fields[19] if fields else ""


def adopt_orphans() -> None:
    """Become the parent of every descendant whose own parent exits, if the kernel allows it."""
    with contextlib.suppress(OSError):
        _call("prctl", PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def die_with_parent(parent: int, by: signal.Signals = signal.SIGKILL) -> None:
    """Have the signal ``by`` sent to this process when the parent thread that created it exits.

    If the parent, whose PID is ``parent``, has already died, this process exits immediately. Without prctl, a watchdog
    process sends the signal once the whole parent has exited. A thread would not survive an exec or a SIGSTOP.
    """
    try:
        _call("prctl", PR_SET_PDEATHSIG, by, 0, 0, 0)
    except OSError:
        child = os.getpid()
        if parent and os.fork() == 0:  # a parent in another PID namespace has the PID 0, and cannot be watched
            _watch_parent(parent, child, by)
    if os.getppid() != parent:
        os._exit(1)


def _watch_parent(parent: int, child: int, by: signal.Signals) -> NoReturn:
    try:
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # outlive a signal to the whole job
        # Inherited pipes and sockets would hide the child's death from its peers.
        highest_fd = max(map(int, os.listdir(PROC / "self/fd")))
        os.closerange(0, highest_fd + 1)
        while os.getppid() == child:
            if has_exited(parent):
                os.kill(child, by)
                break
            time.sleep(PARENT_POLL_S)
    finally:
        os._exit(0)


def enter_namespace(path: str) -> None:
    """Move this thread into the namespace at ``path``. There is no fallback, so this raises OSError on failure."""
    with open(path, "rb") as namespace:
        _call("setns", namespace.fileno(), 0)


def boot_id() -> str:
    """Return an ID that is shared only by processes of the same running kernel."""
    try:
        return (PROC / "sys/kernel/random/boot_id").read_text().strip()
    except OSError:
        return f"{os.uname().nodename}-{psutil.boot_time():.0f}"


def pid_namespace_id() -> str:
    """Return an ID that is shared only by processes that see the same PIDs."""
    try:
        return f"{boot_id()}/{os.readlink(PROC / 'self/ns/pid')}"
    except OSError:  # each namespace has its own process 1
        return f"{boot_id()}/{start_time(1)}"


# CPU and memory


def allowed_cpus() -> int:
    """Return the number of CPUs that this process may run on."""
    try:
        return len(os.sched_getaffinity(0))
    except (AttributeError, OSError):
        return os.cpu_count() or 1


def run_queue_time_s() -> float:
    """Return the total time that this thread has waited for a CPU, or 0 if the kernel does not record it."""
    try:
        fields = (PROC / f"self/task/{threading.get_native_id()}/schedstat").read_text().split()
        return 1e-9 * int(fields[1])
    except (OSError, IndexError, ValueError):
        return 0.0


def uncontended_time() -> float:
    """Return a time in seconds that excludes the time that this thread has waited for a CPU, if Linux reports it."""
    queued_s = run_queue_time_s()
    return time.perf_counter() - queued_s


def processor_name() -> str:
    """Return the model of this machine's CPU, or "" if the kernel does not name it."""
    with contextlib.suppress(OSError, IndexError):
        return str(re.findall(r"(?:model name|CPU part)\s*: (.*)", (PROC / "cpuinfo").read_text())[0])
    return ""


def thread_usage(pid: int) -> dict[int, tuple[float, int]]:
    """Return the CPU seconds and a counter of I/O for each thread of a process and of its descendants, by thread ID."""
    usage = {}
    for folder in map(Path, glob.glob(f"{PROC}/{pid}/task/*")):
        # A thread may exit at any time, and some kernels lack the last two files.
        with contextlib.suppress(OSError):
            if (folder / "comm").read_bytes().startswith(b"pt_tcpstore"):  # it answers the polls of waiting ranks
                continue
            cpu_s = sum(map(int, _stat_fields(f"{pid}/task/{folder.name}")[11:15])) / os.sysconf("SC_CLK_TCK")
            usage[int(folder.name)] = (cpu_s, 0)
            usage[int(folder.name)] = (cpu_s, sum(map(int, (folder / "io").read_text().split()[1::2])))
            for child in (folder / "children").read_text().split():
                usage |= thread_usage(int(child))
    return usage


def tcp_bytes() -> dict[int, int]:
    """Return the bytes that each TCP socket of this process has delivered and received, by inode."""
    counts = {}
    with contextlib.suppress(OSError):
        for fd in map(int, os.listdir(PROC / "self/fd")):
            info = (ctypes.c_uint64 * 17)()  # struct tcp_info, up to tcpi_bytes_acked and tcpi_bytes_received
            size = ctypes.c_uint32(ctypes.sizeof(info))
            if _getsockopt(fd, IPPROTO_TCP, TCP_INFO, info, ctypes.byref(size)) == 0:
                with contextlib.suppress(OSError):  # it may have been closed since
                    counts[os.fstat(fd).st_ino] = sum(info[15:])
    return counts


def unacknowledged_s(fd: int) -> float:
    """Return the time since the last acknowledgment if the TCP socket ``fd`` is retrying, and 0 otherwise."""
    info = ctypes.create_string_buffer(60)  # struct tcp_info, up to tcpi_last_ack_recv
    _getsockopt(fd, IPPROTO_TCP, TCP_INFO, info, ctypes.byref(ctypes.c_uint32(len(info))))
    retransmits, probes, last_ack_ms = struct.unpack("2x2B52xI", info.raw)
    return last_ack_ms / 1000 if retransmits or probes > 1 else 0.0


def memory_counters(file: str = "status") -> dict[str, int]:
    """Return the memory counters in a file of /proc/self, such as VmHWM, in bytes. Older kernels have fewer of them."""
    text = (PROC / "self" / file).read_text("latin-1")
    counters = re.findall(r"^(\w+):\s+(\d+) kB", text, re.MULTILINE)
    return {name: 1024 * int(kb) for name, kb in counters}


def proportional_shared_bytes() -> int:
    """Return this process's resident shared memory. A page that n processes share counts as 1/n of a page."""
    try:
        return memory_counters("smaps_rollup")["Pss_Shmem"]
    except (OSError, KeyError):  # before Linux 5.3, add up the shared mappings that are not on a disk
        mapping = r"^\S+ ...s .* /(?:dev/zero|dev/shm/|memfd:|SYSV).*\n(?:.*\n)*?Pss: +(\d+) kB"
        text = (PROC / "self/smaps").read_text("latin-1")
        return 1024 * sum(map(int, re.findall(mapping, text, re.MULTILINE)))


def mapped_bytes(name: str) -> int:
    """Return the size of this process's mappings of each ``memory_file`` that is called ``name``."""
    text = (PROC / "self/maps").read_text("latin-1")
    ranges = [line.split()[0].split("-") for line in text.splitlines() if f"/memfd:{name} " in line]
    return sum(int(end, 16) - int(start, 16) for start, end in ranges)


def reset_peak_memory() -> None:
    """Reset VmHWM to the current usage. Raise OSError if the kernel cannot."""
    (PROC / "self/clear_refs").write_text("5")


def set_malloc_thresholds(mmap_bytes: int, trim_bytes: int) -> None:
    """Set glibc's M_MMAP_THRESHOLD and M_TRIM_THRESHOLD. This has no effect with other allocators."""
    with contextlib.suppress(OSError):
        _call("mallopt", M_MMAP_THRESHOLD, mmap_bytes)
        _call("mallopt", M_TRIM_THRESHOLD, trim_bytes)


def trim_heap() -> None:
    """Make glibc return its free pages to the kernel. This has no effect with other allocators."""
    with contextlib.suppress(OSError):
        _call("malloc_trim", 0)


def reset_connection(fd: int) -> None:
    """Abort a TCP connection, so that both of its ends get ECONNRESET. The descriptor stays open."""
    _libc.connect(fd, bytes(16), 16)  # an address of the family AF_UNSPEC
