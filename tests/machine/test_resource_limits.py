"""Limits as Linux, Docker, Kubernetes, systemd and Slurm write them, read from trees of files."""

from __future__ import annotations

import os
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest

from weft.machine.resource_limits import memory_left, oom_kill_count, usable_cores

GB = 1 << 30
NO_LIMIT = 9223372036854771712  # how cgroup v1 reports "unlimited"
V2 = "30 24 0:26 {root} {place} rw,nosuid shared:9 - cgroup2 cgroup2 rw,nsdelegate"
CPU = "31 24 0:27 {root} {place} rw,nosuid shared:9 - cgroup cgroup rw,cpu,cpuacct"
MEMORY = "32 24 0:28 {root} {place} rw,nosuid - cgroup cgroup rw,memory"


@pytest.fixture(autouse=True)
def machine(monkeypatch: pytest.MonkeyPatch) -> None:
    """64 cores and 256 GB."""
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(64)))
    monkeypatch.setattr(psutil, "virtual_memory", lambda: SimpleNamespace(available=256 * GB))


def system(root: Path, cgroup: str, mounts: list[str], files: dict[str, object]) -> Path:
    for name, text in {"proc/self/cgroup": cgroup, "proc/self/mountinfo": "\n".join(mounts), **files}.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(f"{text}\n")
    return root


def unified(group: str, **values: object) -> dict[str, object]:
    """Files of a group of version 2: ``cpu_max``, ``memory_max``, ..."""
    return {f"sys/fs/cgroup{group}/{name.replace('_', '.', 1)}": value for name, value in values.items()}


def test_a_machine_without_limits(tmp_path: Path) -> None:
    assert (usable_cores(tmp_path), memory_left(tmp_path)) == (64, 256 * GB), "no /proc"
    files = unified("/user.slice", cpu_max="max 100000", memory_max="max", memory_current=5 * GB, memory_stat="anon 1")
    system(tmp_path, "0::/user.slice", [V2.format(root="/", place="/sys/fs/cgroup")], files)
    assert (usable_cores(tmp_path), memory_left(tmp_path)) == (64, 256 * GB)


def test_container_reads_limits_from_its_root_cgroup(tmp_path: Path) -> None:
    files = unified(
        "", cpu_max="150000 100000", memory_max=8 * GB, memory_current=3 * GB, memory_stat=f"anon 7\ninactive_file {GB}"
    )
    system(tmp_path, "0::/", [V2.format(root="/", place="/sys/fs/cgroup")], files)
    assert (usable_cores(tmp_path), memory_left(tmp_path)) == (1.5, 6 * GB)


def test_slurm_limits_are_read_from_parent_cgroups(tmp_path: Path) -> None:
    job = "/system.slice/slurmstepd.scope/job_7"
    files = {
        **unified(job, cpu_max="max 100000", memory_max=16 * GB, memory_current=2 * GB, memory_stat="inactive_file 0"),
        **unified(f"{job}/step_0", cpu_max="400000 100000", memory_max="max", memory_current=GB, memory_stat=""),
        **unified(f"{job}/step_0/user/task_0", memory_max="max", memory_current=GB, memory_stat=""),
    }
    mounts = [V2.format(root="/", place="/sys/fs/cgroup")]
    system(tmp_path, f"0::{job}/step_0/user/task_0", mounts, files)
    assert (usable_cores(tmp_path), memory_left(tmp_path)) == (4, 14 * GB)


@pytest.mark.parametrize(
    ("path", "root", "group"),
    [
        ("/slurm/uid_1/job_7/step_0", "/", "/slurm/uid_1/job_7"),
        ("/docker/4f2a", "/docker/4f2a", ""),  # the host's path, and what is mounted there
        ("/docker/4f2a", "/", ""),  # the host's path, and it is not seen here
        ("/../4f2a", "/", ""),
    ],
)
def test_cgroup_v1_has_a_hierarchy_per_resource(tmp_path: Path, path: str, root: str, group: str) -> None:
    cpu, memory = f"sys/fs/cgroup/cpu,cpuacct{group}", f"sys/fs/cgroup/memory{group}"
    files = {
        f"{cpu}/cpu.cfs_quota_us": 250_000,
        f"{cpu}/cpu.cfs_period_us": 100_000,
        f"{memory}/memory.limit_in_bytes": 4 * GB,
        f"{memory}/memory.usage_in_bytes": 3 * GB,
        f"{memory}/memory.stat": f"inactive_file 1\ntotal_inactive_file {GB}",
    }
    if path.startswith("/slurm"):  # the step itself has none
        step = {"cpu.cfs_quota_us": -1, "cpu.cfs_period_us": 100_000}
        files |= {f"{cpu}/step_0/{name}": value for name, value in step.items()}
        step = {"memory.limit_in_bytes": NO_LIMIT, "memory.usage_in_bytes": GB, "memory.stat": ""}
        files |= {f"{memory}/step_0/{name}": value for name, value in step.items()}
    mounts = [
        CPU.format(root=root, place="/sys/fs/cgroup/cpu,cpuacct"),
        MEMORY.format(root=root, place="/sys/fs/cgroup/memory"),
        V2.format(root="/", place="/sys/fs/cgroup/unified"),
    ]
    system(tmp_path, f"9:memory:{path}\n4:cpu,cpuacct:{path}\n1:name=systemd:/x\n0::/x", mounts, files)
    assert (usable_cores(tmp_path), memory_left(tmp_path)) == (2.5, 2 * GB)


def test_memory_left_is_zero_above_the_limit(tmp_path: Path) -> None:
    files = unified("/a", memory_max=GB, memory_current=GB + 4096, memory_stat="inactive_file 0")
    system(tmp_path, "0::/a", [V2.format(root="/", place="/sys/fs/cgroup")], files)
    assert memory_left(tmp_path) == 0


def test_affinity_counts_where_it_is_tighter_than_a_quota(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {3, 5})
    mounts = [V2.format(root="/", place="/mnt/control\\040groups")]
    files = {"mnt/control groups/a/cpu.max": "800000 100000"}
    system(tmp_path, "0::/a/b", mounts, files)
    assert usable_cores(tmp_path) == 2
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(64)))
    assert usable_cores(tmp_path) == 8, "a mount point with a space"


@pytest.mark.parametrize(
    ("version", "stat_gb", "free_gb"),
    [
        (2, {"anon": 2, "file": 30, "active_file": 29, "inactive_file": 1}, 30),
        (2, {"file": 30, "shmem": 10, "active_file": 15, "inactive_file": 5, "file_dirty": 2, "file_writeback": 1}, 17),
        (1, {"total_cache": 30, "total_shmem": 10, "total_active_file": 15, "total_inactive_file": 5}, 20),
        (1, {"active_file": 1, "dirty": 1, "total_active_file": 20, "total_dirty": 2, "total_writeback": 1}, 17),
    ],
)
def test_clean_file_cache_is_free(tmp_path: Path, version: int, stat_gb: dict[str, int], free_gb: int) -> None:
    names = ("max", "current") if version == 2 else ("limit_in_bytes", "usage_in_bytes")
    files = {f"groups/memory.{name}": 32 * GB for name in names}
    files["groups/memory.stat"] = "\n".join(f"{name} {size * GB}" for name, size in stat_gb.items())
    mount = V2 if version == 2 else MEMORY
    system(tmp_path, "4:memory:/\n0::/", [mount.format(root="/", place="/groups")], files)
    assert memory_left(tmp_path) == free_gb * GB


@pytest.mark.parametrize(
    ("files", "count"),
    [
        ({"v2/job/step/memory.events": "oom 7\noom_kill 2\noom_group_kill 1", "v2/job/memory.events": "oom_kill 9"}, 2),
        ({"v2/job/memory.events": "oom_kill 9"}, 9),  # the step has no memory controller
        ({"v1/job/step/memory.oom_control": "oom_kill_disable 0\nunder_oom 0\noom_kill 4"}, 4),
        ({"v1/job/step/memory.oom_control": "oom_kill_disable 1\nunder_oom 0"}, 0),  # an old kernel
    ],
)
def test_kills_are_counted_in_the_innermost_cgroup(tmp_path: Path, files: dict[str, object], count: int) -> None:
    mounts = [V2.format(root="/", place="/v2"), MEMORY.format(root="/", place="/v1")]
    system(tmp_path, "4:memory:/job/step\n0::/job/step", mounts, files)
    assert oom_kill_count(tmp_path) == count
