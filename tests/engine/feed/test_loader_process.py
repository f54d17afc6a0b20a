"""A loader process: what it can transfer, how far it runs ahead, and when it ends."""

from __future__ import annotations

import dataclasses
import itertools
import os
import socket
import subprocess
import sys
from contextlib import closing

import numpy as np
import psutil
import pytest
import torch

from weft.engine.feed.loading.loader_process import AHEAD, LoaderFailed, LoaderProcess
from weft.engine.feed.loading.loaders import loaders_needed


@pytest.mark.parametrize(
    ("load_s", "load_cpu_s", "other_s", "cores", "expected"),
    [
        (0.06, 0.002, 0.06, 1, 2),  # reads that wait need no core
        (0.06, 0.06, 0.06, 1, 0),  # decoding does
        (0.06, 0.06, 0.06, 4, 2),
        (0.2, 0.2, 0.05, 12, 8),
        (0.2, 0.2, 0.05, 2, 4),  # limited by the cores
        (0.003, 0.0, 1.0, 8, 0),  # nothing to gain
        (5.0, 0.0, 0.001, 1, 16),
    ],
)
def test_number_of_loaders(load_s, load_cpu_s, other_s, cores, expected):
    assert loaders_needed(load_s, load_cpu_s, other_s, cores) == expected


@dataclasses.dataclass
class Batch:
    tensors: list
    other: object


@pytest.mark.smoke
@pytest.mark.multiprocess
def test_items_arrive_with_their_values_strides_and_aliases():
    images = torch.randn(2, 3, 4, 5).contiguous(memory_format=torch.channels_last)
    same_layout = [images, images, images[:, 1], torch.tensor(3), torch.ones(3, 1).expand(3, 4), torch.ones(0, 2)]
    same_layout += [images.bfloat16(), images > 0]
    others = [torch.randn(2000, 2000)[:, 7], torch.randn(3, dtype=torch.complex64).conj(), torch.eye(3).to_sparse()]
    sent = Batch(same_layout + others, {"text": ["a"], "array": np.arange(6).reshape(2, 3).T})
    with closing(LoaderProcess(lambda: itertools.repeat(sent), timeout_s=60)) as loader:
        first, *_ = (loader.take() for _ in range(2 * AHEAD))
    torch.testing.assert_close(first.tensors, sent.tensors, rtol=0, atol=0)
    assert [each.stride() for each in first.tensors[:8]] == [each.stride() for each in same_layout]
    assert first.tensors[0] is first.tensors[1]
    assert first.tensors[8].untyped_storage().nbytes() == 2000 * 4
    np.testing.assert_equal(first.other, sent.other)


@pytest.mark.multiprocess
def test_a_loader_reads_only_a_few_items_ahead_and_leaks_no_descriptors(tmp_path):
    def produce():
        for number in itertools.count():
            (tmp_path / str(number)).touch()
            yield number

    for _ in range(20):
        before = psutil.Process().num_fds()
        with closing(LoaderProcess(produce, timeout_s=60)) as loader:
            assert [loader.take() for _ in range(10)] == list(range(10))
        if _ == 0:
            baseline = before
    assert len(list(tmp_path.iterdir())) <= 10 + AHEAD
    assert psutil.Process().num_fds() < baseline + 20


@pytest.mark.multiprocess
def test_a_loader_cannot_use_the_sockets_of_its_worker():
    ours, theirs = socket.socketpair()
    with ours, theirs, closing(LoaderProcess(lambda: iter([ours.send(b"x")]), timeout_s=60)) as loader:
        with pytest.raises(LoaderFailed, match="Broken pipe"):
            loader.take()
        assert ours.send(b"y") == 1
        assert theirs.recv(2) == b"y"


WORKER = """
import itertools, os, time, torch
from weft.engine.feed.loading.loader_process import LoaderProcess

def produce():
    yield os.getpid(), torch.utils.data.default_collate([torch.ones(1 << 20)] * 8)
    time.sleep(600)

loader = LoaderProcess(produce, timeout_s=60)
pid, batch = loader.take()
print(pid, int(batch.sum()), flush=True)
input()
"""


@pytest.mark.multiprocess
@pytest.mark.parametrize("shm", ["", "64k"])
def test_a_busy_loader_dies_with_its_worker_and_needs_no_space_in_dev_shm(shm):
    mount = ["unshare", "--mount", "sh", "-c", f'mount -t tmpfs -o size={shm} none /dev/shm && exec "$@"', "-"]
    if shm and (os.geteuid() or subprocess.run([*mount, "true"], check=False).returncode):
        pytest.skip("needs the right to mount")
    command = [*(mount if shm else []), sys.executable, "-c", WORKER]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as worker:
        pid, total = map(int, worker.stdout.readline().split())
        loader = psutil.Process(pid)
        worker.kill()
    assert total == 8 << 20
    _, alive = psutil.wait_procs([loader], timeout=30)
    assert all(each.status() == psutil.STATUS_ZOMBIE for each in alive)
