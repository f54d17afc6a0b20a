"""Snapshots in memory, the checkpoints that are made from them, and the intervals between saves."""

from __future__ import annotations

import math
import tempfile
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import MagicMock, Mock

import msgspec
import pytest
import safetensors.torch
import torch
from tests.support.state_equality import assert_same

from weft.clusters.agents.keeper import Keeper
from weft.clusters.agents.routes import DISK
from weft.config import Config, TaskRef
from weft.driver.supervision.background_saver import BackgroundSaver
from weft.driver.supervision.bucket_copy import BucketCopy
from weft.driver.supervision.snapshots import Snapshots
from weft.errors import CheckpointError, PeerLost
from weft.job.saving import Saving
from weft.resilience import checkpoint
from weft.resilience.checkpoint.writer import PartWriter
from weft.resilience.checkpoint_copies import copy_checkpoint
from weft.resilience.checkpoint_files import verified_manifest
from weft.resilience.checkpoint_folder import list_checkpoints
from weft.resilience.intervals import OVERHEAD, SaveTimer, background_interval_s, blocking_interval_s
from weft.runtime.checkpointing import SnapshotDestination
from weft.storage.run_folder import RunFolder

PARTS = {
    "common": {"model": {"w": torch.arange(12.0).view(3, 4).T, "empty": torch.zeros(0, 2)}, "step": 7},
    "rank-0": {"generator": {"state": 2**127 + 1}},
    "rank-1": {"flags": torch.tensor([True, False, True]), "half": torch.tensor(1.5, dtype=torch.bfloat16)},
}


@pytest.fixture
def snapshots(tmp_path):
    """A catalog for three hosts with one worker each. Host 0 is the launcher's, and the keepers share this process."""

    def call_keeper(host, method, args):
        if host not in session.connected_hosts:
            raise PeerLost("Host b was lost.")
        return getattr(keepers[host], method)(**msgspec.to_builtins(args, builtin_types=[bytes]))

    keepers = [Keeper(lambda op, **args: catalog.handle(0, op, args), "127.0.0.1", "") for _ in range(3)]
    session = SimpleNamespace(
        is_local=True, spans_hosts=True, connected_hosts=[0, 1, 2], own_host=0, host_of=int, call_keeper=call_keeper
    )
    catalog = Snapshots(session, RunFolder(tmp_path), SimpleNamespace(keep=3, port=1), in_memory=True)
    yield catalog
    for keeper in keepers:
        keeper.retain([], {})


def take(snapshots, step, commits=True, is_single=False, parts=None):
    def call(op, **args):
        return snapshots.handle(0, op, args)

    sequence = call("begin", may_skip=True, is_single=is_single)
    if not sequence:
        return False
    written = []
    for member, (name, state) in enumerate((parts or parts_at(step)).items()):
        written += PartWriter(frozen=["base"]).write(
            {name: state}, SnapshotDestination(partial(call, sequence=sequence, member=member)), 0
        )
    manifest = msgspec.json.encode(checkpoint.Manifest(step=step, world=3, meta={}, parts=written))
    if commits:
        call("commit", sequence=sequence, manifest=manifest, spare=[], is_required=False, to_disk=False)
    return True


def parts_at(step):
    return {name: state | {"now": torch.tensor(step)} for name, state in PARTS.items()}


def assert_holds(snapshots, snapshot, step):
    with tempfile.TemporaryDirectory() as root:
        snapshots.call(0, "publish", **snapshots.locate(snapshot).arguments_for(0), root=root, keep=1, spare=[])
        assert_same(checkpoint.newest_good(Path(root))[0].parts, parts_at(step))


def test_an_unfinished_snapshot_does_not_count(snapshots):
    for step in range(1, 6):
        take(snapshots, step, commits=step < 5)
    snapshots.refresh()
    assert_holds(snapshots, snapshots.newest, 4)
    assert len(snapshots.call(1, "paths")) == 2
    with pytest.raises(OSError, match="this attempt has ended"):
        snapshots.handle(0, "create", {"sequence": 5, "member": 0, "file": "late"})


def test_a_snapshot_is_not_overwritten_while_it_is_read(snapshots):
    snapshots.session.spans_hosts = False
    take(snapshots, 1)
    with snapshots.reading() as first:
        assert [take(snapshots, step) for step in (2, 3)] == [True, False]
        assert_holds(snapshots, first, 1)
    assert take(snapshots, 3)


def test_a_single_snapshot_is_overwritten_only_once_it_is_on_disk_and_unread(snapshots, tmp_path):
    assert [take(snapshots, step, is_single=True) for step in (1, 2)] == [True, False]
    (memory,) = snapshots.call(0, "paths").values()
    with snapshots.reading() as first:
        saved = snapshots.write(first, tmp_path)
        assert not take(snapshots, 2, is_single=True)
        assert_holds(snapshots, first, 1)

    # The workers die during the next copy.
    assert take(snapshots, 2, commits=False, is_single=True)
    assert list(snapshots.call(0, "paths").values()) == [memory]
    snapshots.refresh()
    assert snapshots.newest is None
    assert_same(checkpoint.load(saved.path).parts, parts_at(1))


def test_a_failing_disk_brings_back_the_second_snapshot_until_it_works(snapshots, tmp_path):
    take(snapshots, 1, is_single=True)
    snapshots.is_disk_failing = True
    assert all(take(snapshots, step, commits=step < 3, is_single=True) for step in (2, 3))
    assert_holds(snapshots, snapshots.newest, 2)
    snapshots.write(snapshots.newest, tmp_path)
    snapshots.is_disk_failing = False
    assert take(snapshots, 4, is_single=True)
    assert len(snapshots.call(0, "paths")) == 1


@pytest.mark.parametrize("is_single", [False, True])
def test_frozen_tensors_are_copied_again_only_if_the_keeper_lost_them(snapshots, tmp_path, is_single):
    parts = {"worker-0": {"model": {"base": torch.arange(20_000.0)}}}
    for step, files in [(1, 2), (2, 1), (3, 1), (4, 2)]:
        if step == 4:
            snapshots.call(0, "retain", names=[], renames={})
        assert take(snapshots, step, is_single=is_single, parts=parts)
        assert len(snapshots.newest.written) == files
        assert_same(checkpoint.load(snapshots.write(snapshots.newest, tmp_path / str(step)).path).parts, parts)


def test_the_loss_of_a_host_leaves_the_newest_mirrored_snapshot(snapshots):
    for step in range(1, 7):
        assert take(snapshots, step)
        if step <= 2:
            snapshots._mirror(snapshots.newest)
    snapshots.session.connected_hosts.remove(1)
    snapshots.refresh()
    assert_holds(snapshots, snapshots.newest, 2)
    snapshots.session.connected_hosts.remove(2)
    snapshots.refresh()
    assert snapshots.newest is None


def test_a_host_that_is_lost_during_a_write_is_no_failure_of_the_disk(snapshots, tmp_path):
    take(snapshots, 1)
    first = snapshots.write(snapshots.newest, tmp_path / "run")
    take(snapshots, 2)
    snapshots.session.connected_hosts.remove(1)
    with pytest.raises(PeerLost, match="was lost"):
        snapshots.write(snapshots.newest, tmp_path / "run")
    assert list((tmp_path / "run").iterdir()) == [first.path]


@pytest.mark.parametrize("is_mirrored", [True, False])
def test_a_final_snapshot_is_written_without_a_lost_host_or_reported_as_lost(snapshots, monkeypatch, is_mirrored):
    take(snapshots, 1)
    snapshots.newest.is_required = True
    if is_mirrored:
        snapshots._mirror(snapshots.newest)

    # The session has yet to notice the loss.
    def call_keeper(host, method, args, original=snapshots.session.call_keeper):
        if host == 1:
            raise PeerLost("Host b was lost.")
        return original(host, method, args)

    monkeypatch.setattr(snapshots.session, "call_keeper", call_keeper)
    log = Mock()
    config = Config(task=TaskRef(name="task"), pattern="allreduce")
    prepared = SimpleNamespace(config=config, saving=Saving(worker_bytes=1))
    with BackgroundSaver(prepared, snapshots.folder, snapshots.session, log, ExitStack()) as saver:
        saver.snapshots = snapshots
        if is_mirrored:
            saver.flush()
            assert_same(checkpoint.newest_good(snapshots.folder.checkpoints)[0].parts, parts_at(1))
        else:
            with pytest.raises(CheckpointError, match="^Host b was lost. The model of step 1 is not in the run folder"):
                saver.flush()
    assert not [call for call in log.emit.call_args_list if call.args[0] == "warning"]


def test_the_check_of_a_bucket_skips_a_lost_host(snapshots, monkeypatch):
    def call_keeper(host, method, args):
        if host == 1:
            raise PeerLost("Host b was lost.")
        checked.append(host)

    checked = []
    snapshots.session.is_local = False
    monkeypatch.setattr(snapshots.session, "call_keeper", call_keeper)
    BucketCopy(snapshots.folder, MagicMock(), 1, snapshots)
    assert sorted(checked) == [0, 2]


def test_other_hosts_can_read_only_the_files_of_checkpoints(snapshots):
    with pytest.raises(PermissionError):
        snapshots.handle(0, "read", {"host": DISK, "name": __file__, "offset": 0, "count": 1})


def test_a_snapshot_becomes_the_checkpoint_that_the_workers_would_write(snapshots, tmp_path):
    take(snapshots, 7)
    saved = snapshots.write(snapshots.newest, tmp_path / "background")
    direct = checkpoint.save(tmp_path / "direct", parts_at(7), step=7, world=3, meta={}, keep=3)
    assert verified_manifest(saved.path) == verified_manifest(direct.path)
    assert sum(len(safetensors.torch.load_file(path)) for path in saved.path.glob("*.safetensors")) == 7


def test_a_damaged_checkpoint_is_not_copied(tmp_path):
    saved = checkpoint.save(tmp_path / "run", PARTS, step=7, world=2, meta={}, keep=3)
    assert_same(checkpoint.load(copy_checkpoint(saved.path, tmp_path / "good", 3, ()).path).parts, PARTS)
    part = next(saved.path.glob("*.safetensors"))
    part.write_bytes(part.read_bytes()[:-1] + b"\x55")
    with pytest.raises(CheckpointError, match="checksum"):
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


@pytest.mark.parametrize("in_memory", [True, False])
@pytest.mark.parametrize("step_s", [1, 50, 600])
def test_the_first_save_of_a_huge_model_comes_within_two_minutes_or_one_step(in_memory, step_s):
    now = 0
    timer = SaveTimer(10**12, in_memory, clock=lambda: now)
    now += step_s
    while not timer.is_due():
        now += step_s
    assert now <= max(120, step_s)
    timer.record(30.0)
    assert timer.interval_s == pytest.approx(30 / OVERHEAD)


def test_the_first_copy_of_a_frozen_base_does_not_set_the_interval():
    timer = SaveTimer(0, in_memory=True, hash_s=0.057)
    for cost_s in (5.0, 0.06, 0.06):
        timer.record(cost_s)
        assert timer.interval_s == pytest.approx(4.0)


def test_the_plan_promises_no_more_checkpoints_than_snapshots():
    text = Saving(is_adaptive=True, in_memory=True, worker_bytes=90 * 10**9).describe(100, keep=3)
    assert text.count("about every 50 min") == 2, text  # 45 s are 1.5% of that


def test_the_disk_interval_follows_youngs_formula_and_the_observed_failures():
    assert background_interval_s(2.0) == pytest.approx(math.sqrt(2 * 2 * 3600))
    assert background_interval_s(2.0, elapsed_s=400, failures=9) == pytest.approx(math.sqrt(2 * 2 * 400))


@pytest.mark.parametrize(("mtbf_s", "interval_s"), [(0, 120), (400, 40)])
def test_single_snapshots_follow_the_interval_of_the_disk(mtbf_s, interval_s):
    timer = SaveTimer(600_000_000, in_memory=True, mtbf_s=mtbf_s, is_single=True)  # 2 s on the assumed disk
    timer.record(0.1)
    assert timer.interval_s == pytest.approx(interval_s, rel=0.01)


def test_frequent_failures_shorten_the_snapshot_interval():
    assert blocking_interval_s(0.3, True, mtbf_s=15) == pytest.approx(3.0)
    assert blocking_interval_s(0.3, True, mtbf_s=86_400) == blocking_interval_s(0.3, True) == pytest.approx(20.0)
