"""Workers keep freed memory only where that is wanted."""

from unittest.mock import Mock

import pytest
import torch
from tests.support.scripts.ddp_scripts import source
from tests.support.scripts.script_workers import from_source, on_workers

import weft
from weft.machine import allocator


@pytest.fixture
def retain(monkeypatch):
    for name in ("MALLOC_TRIM_THRESHOLD_", "MALLOC_MMAP_THRESHOLD_", "GLIBC_TUNABLES"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(allocator, "retain_freed_memory", mock := Mock())
    return mock


def test_gpus_sharding_and_user_settings_leave_the_allocator_alone(retain, monkeypatch):
    allocator.reuse_memory_between_steps("cuda", "allreduce")
    allocator.reuse_memory_between_steps("cpu", "sharded")
    for name, value in {"MALLOC_TRIM_THRESHOLD_": "0", "GLIBC_TUNABLES": "glibc.malloc.mmap_threshold=4096"}.items():
        with monkeypatch.context() as patch:
            patch.setenv(name, value)
            allocator.reuse_memory_between_steps("cpu", "allreduce")
    retain.assert_not_called()


def attached():
    run, model = weft.attach(), torch.nn.Linear(2, 1)
    model, optimizer = run.prepare(model, torch.optim.SGD(model.parameters(), 0.1))
    for _ in range(2):
        model(run.split(torch.ones(4, 2))).mean().backward()
        optimizer.step()


@pytest.mark.multiprocess
@pytest.mark.parametrize("train", [attached, from_source(source())], ids=["attached", "unmodified"])
def test_each_worker_sets_the_allocator_once(retain, tmp_path, train):
    def script():
        train()
        return retain.call_count

    assert on_workers(script, tmp_path) == [1, 1]
