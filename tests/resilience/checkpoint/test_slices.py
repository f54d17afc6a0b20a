"""Checkpoints that consist of slices, and frozen tensors that are stored once."""

import itertools
import json
import shutil
import tempfile
import zlib
from pathlib import Path
from unittest import mock

import pytest
import safetensors.torch
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from tests.support.state_equality import assert_same

from weft.errors import CheckpointError, DamagedCheckpoint
from weft.resilience import checkpoint, checkpoint_files
from weft.resilience.checkpoint import Slice, frozen_checksums, parts, stored_tensor, writer
from weft.resilience.checkpoint.writer import SLICES, PartWriter
from weft.resilience.checkpoint_copies import copy_checkpoint
from weft.resilience.checkpoint_files import Staging


@pytest.fixture(scope="module", autouse=True)
def small_sizes():
    with (
        mock.patch.object(parts, "PIECE_BYTES", 24),
        mock.patch.object(checkpoint_files, "PIECE_BYTES", 24),
        mock.patch.object(stored_tensor, "BLOCK_BYTES", 40),
        mock.patch.multiple(writer, FILE_BYTES=16, MIN_FROZEN_BYTES=0),
    ):
        yield


def save_grid(root, tensor, cuts):
    """Save ``tensor`` with one rank per cell. ``cuts`` has the cells' boundaries in each dimension."""
    staging = checkpoint.begin(root, 1)
    written = []
    for rank, cell in enumerate(itertools.product(*map(itertools.pairwise, cuts))):
        own = Slice(
            "w", tensor.shape, tensor[tuple(slice(*each) for each in cell)], tuple(low for low, _ in cell), (rank,)
        )
        common = {"worker-0": {"model": {"w": own}}} if rank == 0 else {}
        written += PartWriter().write(common | {SLICES: [own]}, Staging(staging), rank)
    return checkpoint.commit(staging, written, step=1, world=rank + 1, meta={}).path


def stored(path):
    return checkpoint.load(path, lazy=["model"]).parts["worker-0"]["model"]["w"]


def flip_last_byte(file):
    data = file.read_bytes()
    file.write_bytes(data[:-1] + bytes([data[-1] ^ 1]))


@settings(max_examples=40)
@given(st.lists(st.integers(1, 7), max_size=3), st.sampled_from([torch.float32, torch.float64]), st.data())
def test_any_region_of_any_layout_equals_plain_indexing(shape, dtype, data):
    tensor = torch.arange(float(torch.Size(shape).numel())).view(shape)
    cuts = [[0, data.draw(st.integers(0, size)), size] for size in shape]
    starts = [data.draw(st.integers(0, size - 1)) for size in shape]
    expected = tensor[tuple(slice(start, start + data.draw(st.integers(1, 7))) for start in starts)].to(dtype)
    with tempfile.TemporaryDirectory() as root:
        found = stored(save_grid(Path(root), tensor, cuts))
        assert torch.equal(found.read(), tensor)
        assert torch.equal(found.read_into(torch.full_like(expected, -1), starts), expected)


def test_a_read_verifies_exactly_the_pieces_that_it_touches(tmp_path):
    path = save_grid(tmp_path, torch.arange(12.0), [[0, 12]])
    flip_last_byte(*path.glob("slices-*"))
    assert stored(path).read_into(torch.empty(2), [4]).tolist() == [4, 5]
    with pytest.raises(DamagedCheckpoint, match="tensor 'w' of slices-0"):
        stored(path).read_into(torch.empty(2), [5])
    assert checkpoint.newest_good(tmp_path, lazy=["model"])[0] is None


@pytest.mark.parametrize(("neighbors", "expected"), [((), ["a", "b", "c", "d"]), ((2, 3), ["ac", "bd"])])
def test_replicas_divide_one_copy_per_store(tmp_path, neighbors, expected):
    slices = {SLICES: [Slice(key, [4], torch.ones(4), (0,), (0, 1, 2, 3)) for key in "abcd"]}
    hosts = [(0, 1), neighbors] if neighbors else []
    written = [PartWriter().write(slices, Staging(tmp_path), rank, hosts) for rank in neighbors or range(4)]
    assert [
        "".join(key for part in own for key in safetensors.torch.load_file(tmp_path / part.file)) for own in written
    ] == expected


def test_format_1_is_read_by_region_and_can_be_copied(tmp_path):
    tensor = torch.arange(40.0).view(10, 4)
    content = safetensors.torch.save({"model.w": tensor})
    header = content[: -tensor.nbytes]
    part = {"name": "worker-0", "bytes": len(content), "header_bytes": len(header), "header_crc32": zlib.crc32(header)}
    part |= {
        "crc32": {"model.w": zlib.crc32(content[len(header) :])},
        "state": {"model": {"w": {"$tensor": "model.w"}}},
    }
    body = json.dumps({"step": 1, "world": 1, "meta": {}, "parts": [part]}).encode()[1:]
    path = tmp_path / "step-00000001"
    path.mkdir()
    (path / "manifest.json").write_bytes(b'{"weft_checkpoint": 1, "crc32": "%08x",\n' % zlib.crc32(body, 1) + body)
    (path / "worker-0.safetensors").write_bytes(content)
    for each in (path, copy_checkpoint(path, tmp_path / "copy", 1, ()).path):
        assert torch.equal(stored(each).read_into(torch.empty(3, 2), [4, 1]), tensor[4:7, 1:3])
    flip_last_byte(path / "worker-0.safetensors")
    with pytest.raises(DamagedCheckpoint):
        stored(path).read_into(torch.empty(1, 4))


def save_model(root, part_writer, step, **model):
    staging = checkpoint.begin(root, step)
    written = part_writer.write({"worker-0": {"model": model}}, Staging(staging), 0)
    path = checkpoint.commit(staging, written, step=step, world=1, meta={}, keep=1).path
    assert_same(checkpoint.load(path).parts["worker-0"]["model"], model)
    return path


def test_only_unchanged_frozen_tensors_are_shared(tmp_path):
    part_writer = PartWriter(frozen=["base", "teacher"])
    base = torch.arange(9.0)
    files = set()
    for step in (1, 2, 3):
        path = save_model(tmp_path / "run", part_writer, step, base=base, tied=base, teacher=torch.full([3], step))
        copy = copy_checkpoint(path, tmp_path / "copy", 1, ()).path
        files |= {(file, file.stat().st_mtime_ns) for file in tmp_path.glob("*/frozen/*")}
    assert len(files) == 2
    assert [key for file in path.glob("*.safetensors") for key in safetensors.torch.load_file(file)] == [
        "model.teacher"
    ]
    shutil.rmtree(tmp_path / "run")
    model = checkpoint.load(copy).parts["worker-0"]["model"]
    assert model["tied"] is model["base"]
    assert torch.equal(model["base"], base)


@pytest.mark.parametrize(
    "change",
    [lambda x: x.data.mul_(0.99), lambda x: x.data[:2].neg_(), lambda x: x.numpy().put([7, 8], [8, 7])],
    ids=["moving average", "two signs", "swap through numpy"],
)
@pytest.mark.full
def test_a_late_write_to_a_frozen_tensor_is_saved_and_only_then_checksummed(tmp_path, change):
    model = {"base": torch.ones(9), "teacher": torch.arange(9, dtype=torch.float64)}
    part_writer = PartWriter(frozen=model)
    checksummed_bytes = []
    for step in (1, 2, 3, 4):
        if step > 2:
            change(model["teacher"])
        with mock.patch.object(frozen_checksums, "zlib", wraps=zlib) as spy:
            save_model(tmp_path, part_writer, step, **model)
        checksummed_bytes.append(sum(len(call.args[0]) for call in spy.crc32.call_args_list))
    assert checksummed_bytes == [36 + 72, 0, 72, 0]


def test_a_frozen_file_is_replaced_if_damaged_and_deleted_once_unused(tmp_path):
    first = save_model(tmp_path, PartWriter(["base"]), 1, base=torch.ones(9))
    (file,) = tmp_path.glob("frozen/*")
    flip_last_byte(file)
    assert checkpoint.verify(first)
    save_model(tmp_path, PartWriter(["base"]), 2, base=torch.ones(9))
    save_model(tmp_path, PartWriter(["base"]), 3, base=torch.zeros(9))
    assert not file.exists()


def test_frozen_files_are_found_through_a_link_and_from_inside_the_checkpoint(tmp_path, monkeypatch):
    path = save_model(tmp_path / "run", PartWriter(["base"]), 1, base=torch.ones(9))
    (tmp_path / "best").symlink_to(path)
    monkeypatch.chdir(path)
    assert checkpoint.verify(tmp_path / "best") == checkpoint.verify(Path()) == []


def test_a_checkpoint_that_lost_a_file_before_its_commit_replaces_no_other(tmp_path):
    first = save_model(tmp_path, PartWriter(), 1, base=torch.ones(9))
    staging = checkpoint.begin(tmp_path, 2)
    written = PartWriter(["base"]).write({"worker-0": {"model": {"base": torch.ones(9)}}}, Staging(staging), 0)
    next(staging.glob("frozen-*")).unlink()
    with pytest.raises(CheckpointError):
        checkpoint.commit(staging, written, step=2, world=1, meta={}, keep=1)
    assert checkpoint.list_checkpoints(tmp_path) == [first]
