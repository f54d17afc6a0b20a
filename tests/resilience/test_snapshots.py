"""Snapshots in memory, the checkpoints that are made from them, and the intervals between saves."""

from __future__ import annotations

import math
import os

import pytest
import safetensors.torch
import torch
from tests.support.state_equality import assert_same

from weft.errors import CheckpointError
from weft.resilience import checkpoint
from weft.resilience.checkpoint.in_memory import EncodedParts, load_snapshot
from weft.resilience.checkpoint.state import encode_meta
from weft.resilience.checkpoint_copies import copy_checkpoint, verified_manifest, write_snapshot
from weft.resilience.checkpoint_folder import list_checkpoints
from weft.resilience.intervals import OVERHEAD, SaveTimer, background_interval_s, blocking_interval_s
from weft.resilience.snapshots import DATA_OFFSET, Snapshot, create_slots, open_slots

PARTS = {
    "common": {"model": {"w": torch.arange(12.0).view(3, 4).T, "empty": torch.zeros(0, 2)}, "step": 7},
    "rank-0": {"generator": {"state": 2**127 + 1}},
    "rank-1": {"flags": torch.tensor([True, False, True]), "half": torch.tensor(1.5, dtype=torch.bfloat16)},
}


@pytest.fixture
def slots():
    with create_slots() as paths, open_slots(paths) as opened:
        written = EncodedParts(PARTS).write(opened[0], DATA_OFFSET)
        opened[0].commit(Snapshot(step=7, world=2, meta=encode_meta({"seed": 1}), parts=written, spare=[]), 1)
        yield opened


def test_a_snapshot_loads_what_was_saved(slots):
    loaded = load_snapshot(slots[0].path)
    assert (loaded.step, loaded.world, loaded.meta) == (7, 2, {"seed": 1})
    assert_same(loaded.parts, PARTS)


def test_an_unfinished_snapshot_does_not_count(slots):
    EncodedParts(PARTS).write(slots[1], DATA_OFFSET)
    with open_slots([slot.path for slot in slots]) as (older, newer):
        assert (older.record(), newer.record().step) == (None, 7)


def test_a_slot_is_not_overwritten_while_it_is_read(slots):
    assert slots[0].lock(exclusive=False)
    with open_slots([slots[0].path]) as (writer,):
        assert not writer.lock(exclusive=True)


def test_closing_a_slot_unlocks_it_although_a_child_has_inherited_it(slots):
    with open_slots([slots[0].path]) as (reader,):
        assert reader.lock(exclusive=False)
        inherited = os.dup(reader.fd)
    try:
        assert slots[0].lock(exclusive=True)
    finally:
        os.close(inherited)


def test_a_snapshot_becomes_the_checkpoint_that_the_workers_would_write(slots, tmp_path):
    saved = write_snapshot(slots[0], slots[0].record(), tmp_path / "background", keep=3)
    direct = checkpoint.save(tmp_path / "direct", PARTS, step=7, world=2, meta={"seed": 1}, keep=3)
    assert verified_manifest(saved.path).parts == verified_manifest(direct.path).parts
    assert_same(checkpoint.load(saved.path).parts, PARTS)
    assert sum(len(safetensors.torch.load_file(path)) for path in saved.path.glob("*.safetensors")) == 4


def test_a_damaged_checkpoint_is_not_copied(tmp_path):
    saved = checkpoint.save(tmp_path / "run", PARTS, step=7, world=2, meta={}, keep=3)
    assert_same(checkpoint.load(copy_checkpoint(saved.path, tmp_path / "good", 3, ()).path).parts, PARTS)
    part = next(saved.path.glob("*.safetensors"))
    part.write_bytes(part.read_bytes()[:-1] + b"\x55")
    with pytest.raises(CheckpointError, match="checksums"):
        copy_checkpoint(saved.path, tmp_path / "bad", 3, ())
    assert not list_checkpoints(tmp_path / "bad")


@pytest.mark.parametrize("cost_s", [0.01, 0.3, 8.0])
def test_snapshots_take_the_intended_share_of_the_time(cost_s):
    now = saving_s = 0.0
    timer = SaveTimer(10**6, in_memory=True, clock=lambda: now)
    while now < 20_000 * cost_s:
        now += cost_s / 2
        if timer.is_due():
            now, saving_s = now + cost_s, saving_s + cost_s
            timer.record(cost_s)
    assert saving_s / now == pytest.approx(OVERHEAD, rel=0.05)


def test_the_disk_interval_follows_youngs_formula_and_the_observed_failures():
    assert background_interval_s(2.0) == pytest.approx(math.sqrt(2 * 2 * 3600))
    assert background_interval_s(2.0, elapsed_s=400, failures=9) == pytest.approx(math.sqrt(2 * 2 * 400))


def test_frequent_failures_shorten_the_snapshot_interval():
    assert blocking_interval_s(0.3, True, mtbf_s=15) == pytest.approx(3.0)
    assert blocking_interval_s(0.3, True, mtbf_s=86_400) == blocking_interval_s(0.3, True) == pytest.approx(20.0)
