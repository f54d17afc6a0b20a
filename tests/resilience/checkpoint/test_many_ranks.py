"""What a save sends and a load reads does not grow with ranks times tensors."""

import itertools
from collections import Counter

import pytest
import torch
from tests.support.comm.links import TRANSPORTS, inproc

from weft.errors import CheckpointError
from weft.resilience import checkpoint
from weft.resilience.checkpoint import Slice, writer
from weft.resilience.checkpoint.store import save_jointly
from weft.resilience.checkpoint.writer import SLICES, PartWriter
from weft.resilience.checkpoint_files import Staging
from weft.storage.stores import FileStore

pytestmark = pytest.mark.ci

KNOWN = {"step": 1, "world": 1, "meta": {}}


def whole(rows):
    return torch.arange(rows * 4.0).view(rows, 4)


def slice_of(key, rows, rank, *cuts):
    """Cut ``whole(rows)`` with torch.chunk. Its values tell their own position."""
    local = whole(rows)
    for dim, index, count in cuts:
        local = [*local.chunk(count, dim), *[local[:0]] * count][index]
    offsets = divmod(int(local[0, 0]), 4) if local.numel() else (0, 0)
    return Slice(key, (rows, 4), local, offsets, [rank], cuts)


def sharded(rank, world, tensors):
    """Every tensor has another shape, and most do not divide evenly."""
    return [slice_of(f"w{k:03d}", 3 + 5 * k, rank, (0, rank, world)) for k in range(tensors)]


def parts_of(rank, slices):
    common = {"worker-0": {"model": {each.key: each for each in slices}}} if rank == 0 else {}
    return common | {SLICES: slices}


def save(root, by_rank):
    staging = checkpoint.begin(root, 1)
    written = []
    for rank, slices in enumerate(by_rank):
        written += PartWriter().write(parts_of(rank, slices), Staging(staging), rank)
    return checkpoint.commit(staging, written, **KNOWN).path


def ranks_read(path, wanted):
    """Load the slices ``wanted``, and return the ranks whose files of slices that opens."""
    opened = set()
    store = FileStore(lambda name: opened.add(name) or path / name)
    model = checkpoint.load_from(store, checkpoint.read_manifest(path), path, lazy=["model"]).parts["worker-0"]["model"]
    for each in wanted:
        assert torch.equal(model[each.key].read_into(torch.empty_like(each.local), each.offsets), each.local)
    return {int(name.split("-")[1]) for name in opened if name.startswith("slices")}


@pytest.mark.parametrize(("before", "after"), [(4, 4), (24, 24), (24, 7), (7, 24)])
def test_a_worker_opens_only_the_files_that_overlap_its_shards(tmp_path, before, after):
    saved = [sharded(rank, before, 10) for rank in range(before)]
    path = save(tmp_path, saved)
    for rank in range(after):
        wanted = sharded(rank, after, 10)
        needed = {
            other
            for other, slices in enumerate(saved)
            if any(torch.isin(old.local, new.local).any() for old, new in zip(slices, wanted))
        }
        assert ranks_read(path, wanted) == needed


def test_a_worker_of_a_mesh_finds_its_own_file_among_rows_and_columns(tmp_path):
    saved = [
        [slice_of(key, 16, rank, (dim, tensor, 2), (0, shard, 4)) for dim, key in enumerate("ab")]
        for rank, (shard, tensor) in enumerate(itertools.product(range(4), range(2)))
    ]
    path = save(tmp_path, saved)
    assert [ranks_read(path, slices) for slices in saved] == [{rank} for rank in range(8)]
    assert ranks_read(path, [slice_of("b", 16, 0, (1, 1, 2))]) == {1, 3, 5, 7}


def test_a_tensor_adds_nothing_to_the_manifest_and_a_few_bytes_to_the_traffic(tmp_path):
    def measure(link):
        found = []
        for tensors in (10, 60):
            before = link.traffic.bytes_sent
            parts = parts_of(link.rank, sharded(link.rank, link.world, tensors))
            saved = save_jointly(tmp_path / str(tensors), parts, link, KNOWN, PartWriter())
            found.append((link.traffic.bytes_sent - before, saved and (saved.path / "manifest.json").stat().st_size))
        return found

    (few_sent, few_stored), (many_sent, many_stored) = inproc()(4)(measure)[0].value
    assert many_stored < 1.05 * few_stored
    assert many_sent - few_sent < 50 * 64


def test_a_checkpoint_with_a_hole_is_not_committed(tmp_path):
    def work(link):
        slices = [slice_of("w", 3, link.rank, (0, link.rank, 3))]
        with pytest.raises(CheckpointError, match="wrote 8 of its 12 elements"):
            save_jointly(tmp_path, parts_of(link.rank, slices), link, KNOWN, PartWriter(), share_outcome=True)

    assert [each.error for each in inproc()(2)(work)] == [None, None]
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("world", [16, 1024])
def test_a_replica_writes_a_constant_number_of_files_and_one_host_counts(tmp_path, monkeypatch, world):
    monkeypatch.setattr(writer, "FILE_BYTES", 1)
    parts = {SLICES: [Slice(str(k), [1], torch.ones(1), (0,), range(world)) for k in range(64)]}
    hosts = [(rank, rank + 1) for rank in range(0, world, 2)]
    counted = Counter()
    for rank in range(4):
        part_writer = PartWriter()
        assert len(part_writer.write(parts, Staging(tmp_path), rank, hosts)) == 4
        counted.update(part_writer.written)
    assert counted == part_writer.expected


@pytest.mark.full
@pytest.mark.multiprocess
def test_states_of_uneven_length_take_a_constant_number_of_broadcasts():
    def state_of(rank):
        return torch.arange(3000 * (rank * 3 % 7)) + rank

    def work(link):
        roots = []
        broadcast = link._groups.broadcast
        link._groups.broadcast = lambda part, root: roots.append(root) or broadcast(part, root)
        assert all(map(torch.equal, link.all_gather(state_of(link.rank)), map(state_of, range(7))))
        link.barrier()
        return len(roots)

    assert [each.error or each.value for each in TRANSPORTS["gloo"](7)(work)] == [4] * 7
