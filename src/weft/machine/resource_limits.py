"""The cores and memory available to this process, within the limits of its container, service or batch job.

Linux enforces both limits through nested control groups (cgroups), and the tightest limit among all ancestors applies.
Slurm and systemd often set a job's limit several levels above its processes. Cgroups v1 has one hierarchy per resource
and v2 has a single one. A machine may use both.
"""

from __future__ import annotations

import contextlib
import os
import re
import resource
from collections.abc import Iterator
from pathlib import Path, PurePosixPath
from typing import NamedTuple

import psutil

from weft.machine.linux import allowed_cpus, memory_file, trim_heap

ROOT = Path("/")


def usable_cores(root: Path = ROOT) -> float:
    """Return the number of cores available to this process and its children, which may be fractional.

    The result respects CPU affinity, which includes cpusets, and cgroup quotas. ``root`` is the directory that contains
    /proc and the cgroup mounts.
    """
    cores = float(allowed_cpus())
    return min([cores, *(quota for group in _groups("cpu", root) if (quota := _quota(group)))])


def memory_left(root: Path = ROOT) -> int:
    """Return the number of bytes that can still be allocated before the kernel kills a process."""
    left = int(psutil.virtual_memory().available)
    return max(0, min([left, *(room for group in _groups("memory", root) if (room := _room(group)) is not None)]))


def oom_kill_count(root: Path = ROOT) -> int:
    """Return how many processes of this cgroup the kernel has killed for a lack of memory, or 0 if that is unknown.

    The victim's own cgroup counts a kill, even if an ancestor or the whole machine ran out of memory.
    """
    for group in _groups("memory", root):
        name = "memory.events" if group.version == 2 else "memory.oom_control"
        with contextlib.suppress(OSError, ValueError, KeyError):
            return _counters(group.path / name)["oom_kill"]
    return 0


class MemoryLimits(NamedTuple):
    """Limits that apply however much memory is free. 0 means no limit."""

    process_bytes: int = 0  # RLIMIT_DATA, which counts a process's private memory
    snapshot_bytes: int = 0  # the free space for in-memory files, if they fall back to the temporary folder
    used_bytes: int = 0  # of ``process_bytes``


def memory_limits() -> MemoryLimits:
    with open(memory_file("weft-probe"), "rb") as file:
        space = os.fstatvfs(file.fileno())  # a memfd reports no blocks
    process_bytes = max(0, resource.getrlimit(resource.RLIMIT_DATA)[0])  # RLIM_INFINITY is -1
    used_bytes = getattr(psutil.Process().memory_info(), "data", 0)
    return MemoryLimits(process_bytes, space.f_bavail * space.f_frsize, used_bytes)


@contextlib.contextmanager
def limiting_memory(share: float) -> Iterator[None]:
    """Make allocations fail once this process has taken ``share`` of the memory that is free now.

    On exit, the memory that the block has freed goes back to the kernel.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_DATA)
    used_bytes = getattr(psutil.Process().memory_info(), "data", 0)
    limit = used_bytes + round(share * memory_left())
    if used_bytes and not 0 <= soft <= limit:
        resource.setrlimit(resource.RLIMIT_DATA, (limit, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_DATA, (soft, hard))
        trim_heap()


class _Group(NamedTuple):
    path: Path
    version: int


def _groups(controller: str, root: Path) -> Iterator[_Group]:
    """Yield this process's cgroups for ``controller`` and their visible ancestors, innermost first."""
    try:
        memberships = (root / "proc/self/cgroup").read_text().splitlines()
        mounts = (root / "proc/self/mountinfo").read_text().splitlines()
    except OSError:  # not Linux
        return
    path_by_version: dict[int, str] = {}
    for line in memberships:
        number, controllers, path = line.split(":", 2)
        if number == "0" or controller in controllers.split(","):
            path_by_version[2 if number == "0" else 1] = path
    for line in mounts:
        place, _, kind = line.partition(" - ")
        fields = place.split()
        filesystem, *_, options = kind.split()
        version = {"cgroup": 1, "cgroup2": 2}.get(filesystem, 0)
        if version not in path_by_version or (version == 1 and controller not in options.split(",")):
            continue
        top = root / _unescaped(fields[4]).lstrip("/")
        for part in _upwards(path_by_version[version], _unescaped(fields[3])):
            yield _Group(top / part, version)


def _upwards(path: str, mounted: str) -> Iterator[PurePosixPath]:
    """Yield the cgroup ``path`` and its ancestors, as paths relative to ``mounted``, the cgroup at the mount point.

    In a container, ``path`` may lie outside the mounted hierarchy. Only the mount point itself is yielded then.
    """
    try:
        within = PurePosixPath(path).relative_to(mounted)
    except ValueError:
        within = PurePosixPath()
    if ".." in within.parts:
        within = PurePosixPath()
    yield within
    yield from within.parents


def _unescaped(text: str) -> str:
    """Decode mountinfo's octal escapes, which it uses for characters such as spaces."""
    return re.sub(r"\\([0-7]{3})", lambda found: chr(int(found[1], 8)), text)


def _quota(group: _Group) -> float | None:
    """Return the cgroup's CPU quota in cores, or None if it is unlimited."""
    try:
        if group.version == 2:
            quota, period = (group.path / "cpu.max").read_text().split()
        else:
            quota, period = ((group.path / f"cpu.cfs_{name}_us").read_text() for name in ("quota", "period"))
        cores = int(quota) / int(period)  # "max" raises ValueError
    except (OSError, ValueError, ZeroDivisionError):  # the root cgroup has no such file
        return None
    return cores if cores > 0 else None  # v1 reports -1 for unlimited


def _room(group: _Group) -> int | None:
    """Return the bytes left under the cgroup's memory limit, or None if it has no limit.

    Clean file cache counts as free, because the kernel drops it before it kills a process. Shared memory cannot be
    dropped, and is on neither list of file pages.
    """
    if group.version == 2:
        limit = "memory.max"
        usage = "memory.current"
        cached = ("active_file", "inactive_file")
        unwritten = ("file_dirty", "file_writeback")
    else:
        limit = "memory.limit_in_bytes"
        usage = "memory.usage_in_bytes"
        cached = ("total_active_file", "total_inactive_file")
        unwritten = ("total_dirty", "total_writeback")
    try:
        most = int((group.path / limit).read_text())  # "max" raises ValueError
        taken = int((group.path / usage).read_text())
        stat = _counters(group.path / "memory.stat")
    except (OSError, ValueError):
        return None
    clean = sum(stat.get(name, 0) for name in cached) - sum(stat.get(name, 0) for name in unwritten)
    return most - taken + max(0, clean)


def _counters(file: Path) -> dict[str, int]:
    lines = (line.split() for line in file.read_text().splitlines())
    return {name: int(value) for name, value in lines}


def free_bytes() -> int:
    """Return the memory that this process can still allocate, or 0 if that is unknown."""
    limits = memory_limits()
    return min((room for room in (memory_left(), limits.process_bytes - limits.used_bytes) if room > 0), default=0)
