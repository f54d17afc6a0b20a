"""Mirrors of ``Shards``: damage to a copy never changes the records."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import msgspec
import numpy as np
import pytest
from tests.support.data.mirrors import KINDS, SIZES, assert_same_parameters, mirrored, read_all
from tests.support.data.streaming import ids_of, write, write_shards
from tests.support.data.streaming_task import Mirrored
from tests.support.patterns.joining import events_of

import weft
from weft.data import Shards, mirrors
from weft.data.shards import MB, Reader
from weft.errors import ConfigError, DataError, MemberFailed
from weft.testing import kill, raise_error


@pytest.fixture(autouse=True)
def small_blocks(request, monkeypatch):
    if not request.node.get_closest_marker("multiprocess"):
        monkeypatch.setattr(mirrors, "BLOCK", 100)


def flip(path):
    """Change the last bytes, and keep the size and the modification time."""
    data, stat = path.read_bytes(), path.stat()
    path.write_bytes(data[:-3] + bytes([data[-3] ^ 1]) + data[-2:])
    os.utime(path, ns=(stat.st_atime_ns, stat.st_mtime_ns))


def truncate(path):
    os.truncate(path, path.stat().st_size // 2)


def make_unreadable(path):
    path.unlink()
    path.mkdir()  # permissions do not stop root


DAMAGE = {Path.unlink: "No such file", make_unreadable: "Is a directory", truncate: "bytes instead", flip: "checksum"}


def second_file(folder):
    return sorted(folder.iterdir())[1]


# A missing and an unreadable copy both fail to open, before any code of the format runs.
@pytest.mark.parametrize(
    ("kind", "damage"),
    [("npy", make_unreadable), *((kind, damage) for kind in KINDS for damage in (Path.unlink, truncate, flip))],
)
def test_damage_before_or_after_the_scan_changes_no_record(tmp_path, kind, damage):
    shards = mirrored(tmp_path, kind, "bc")
    alone = Shards(shards.paths, format=shards.format, buffer_mb=shards.buffer_bytes / MB)
    expected, index = read_all(Reader(alone, alone.scan())), shards.scan(pytest.fail)
    assert index.part_sizes() == alone.scan().part_sizes()
    assert kind != "rebatched" or index.files[1].table
    during, before = [], []
    reader = Reader(shards, index, during.append)
    reader[sum(index.files[0].counts)]  # the damaged file is partly read
    damage(path := second_file(tmp_path / "a"))
    assert read_all(reader) == expected
    assert len(during) <= 1  # an unpacked file is not read again
    del reader  # or the next one would share its unpacked files
    during.clear()
    assert read_all(Reader(shards, shards.same(index, lambda text: None), during.append)) == expected
    assert shards.scan(before.append) == index
    (text,) = before
    assert during == [text]
    assert text.startswith(f"{path} ")
    assert DAMAGE[damage] in text
    assert text.endswith(f"Using the copy {tmp_path / 'b' / path.name}.")


@pytest.mark.parametrize("kind", KINDS)
def test_without_an_intact_copy_each_problem_is_named(tmp_path, kind):
    shards = mirrored(tmp_path, kind, "bc")
    index = shards.scan()
    for name, damage in zip("abc", (flip, truncate, Path.unlink)):
        damage(second_file(tmp_path / name))
    with pytest.raises(
        DataError, match=r"^No copy.*\n.*a/s001.*checksum.*\n.*b/s001.*instead.*\n.*c/s001.*No such file"
    ):
        read_all(Reader(shards, index))


def test_a_file_without_a_usable_copy_stops_a_start_and_a_resume(tmp_path):
    shards = mirrored(tmp_path)
    index = shards.scan()
    (tmp_path / "a/s001.npy").unlink()
    truncate(tmp_path / "b/s001.npy")
    with pytest.raises(DataError, match=r"a/s001.npy cannot be read.*\n.*b/s001.npy is invalid.*truncated"):
        shards.scan()
    (tmp_path / "b/s001.npy").unlink()
    with pytest.raises(DataError, match=r"a/s001.npy cannot be read.*\n.*b/s001.npy cannot be read"):
        shards.same(index)


@pytest.mark.parametrize(
    ("kind", "damage", "is_knowable"),
    [
        ("npy", truncate, True),
        ("zip", truncate, True),
        ("gz", flip, True),
        ("npy", flip, False),
        ("windows", truncate, False),
    ],
)
def test_two_copies_that_differ_at_the_start(tmp_path, kind, damage, is_knowable):
    shards = mirrored(tmp_path, kind)
    index = shards.scan()
    damage(second_file(tmp_path / "a"))
    if is_knowable:
        with pytest.warns(UserWarning, match="a/s001"):
            assert shards.scan() == index
    else:
        with pytest.raises(DataError, match=r"no majority.*\n.*a/s001.* bytes.*\n.*b/s001.* bytes"):
            shards.scan()


def test_invalid_data_is_not_replaced_by_a_truncated_copy(tmp_path):
    for name in "ab":
        (tmp_path / name).mkdir()
        (tmp_path / name / "x.jsonl").write_text("1\n2\n{\n")
    shards = Shards(tmp_path / "a/x.jsonl", mirrors=tmp_path / "b/x.jsonl")
    with pytest.raises(DataError, match=r"^\S+, line 3 is not valid JSON"):
        shards.scan()
    truncate(tmp_path / "b/x.jsonl")
    with pytest.raises(DataError, match=r"no majority.*\n.*line 3 is not valid JSON"):
        shards.scan()


def test_a_mirror_is_a_folder_a_glob_or_a_file_list(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    names = [f"{k}/s000.npy" for k in range(2)]
    for k in range(2):
        write_shards(Path(f"b/{k}"), [3], "npy", first=3 * k)
    listed = [f"a/{name}" for name in names]
    for paths, given in [
        ("a/**/*.npy", "b"),
        ("a/*/s000.npy", ["lost", "b/*/s000.npy"]),
        (listed, [tmp_path / "b"]),
        (listed, [[f"b/{name}" for name in names]]),
    ]:
        shards, ignored = Shards(paths, mirrors=given), []
        assert ids_of(read_all(Reader(shards, shards.scan(ignored.append), ignored.append))) == list(range(6))
    for given, words in [
        ("b/*.csv", "same files"),
        ("b/0/s000.npy", "same files"),
        ([[]], "same files"),
        ("a", "twice"),
    ]:
        with pytest.raises(ConfigError, match=words):
            Shards("a/*.npy", mirrors=given)
    with pytest.raises(DataError, match="listed twice"):
        Shards("**/*.npy", mirrors="b").scan()
    with pytest.raises(DataError, match=r"No file matches.*nor in .*lost"):
        Shards("a/*.npy", mirrors="lost").scan()


def test_resume_may_drop_mirrors_but_not_add_mirrors_or_files(tmp_path):
    shards, alone = mirrored(tmp_path), Shards(tmp_path / "a/s*")
    index = shards.scan()
    assert b"checksums" not in msgspec.json.encode(alone.scan())
    assert ids_of(read_all(Reader(alone, alone.same(index)))) == list(range(sum(SIZES)))
    with pytest.raises(ConfigError, match="mirrors cannot be added"):
        shards.same(alone.scan())
    write(tmp_path / "b/s009.npy", np.arange(3), "npy")
    with pytest.raises(DataError, match=r"s009\.npy was not among the shards"):
        shards.same(index)


def warned_files(run_dir):
    texts = [event.values["text"] for event in events_of(run_dir, "warning")]
    return sorted(Path(text.split()[0]).name for text in texts if "Using the copy" in text)


@pytest.mark.smoke
def test_a_run_resumes_and_starts_without_the_first_location(tmp_path):
    mirrored(tmp_path)
    task, settings = Mirrored(str(tmp_path)), {"cluster": "inprocess", "workers": 2, "steps": 12, "save_every": 3}
    weft.run(task, **settings, run_dir=tmp_path / "undisturbed")
    with pytest.raises(MemberFailed):
        weft.run(task, **settings, faults=[raise_error(rank=1, step=5)], run_dir=tmp_path / "resumed")
    shutil.rmtree(tmp_path / "a")
    with pytest.warns(UserWarning, match="Using the copy"):
        weft.resume(tmp_path / "resumed", task=task)
    with pytest.warns(UserWarning, match="Using the copy"):
        weft.run(task, **settings, run_dir=tmp_path / "started")
    for name in ("resumed", "started"):
        assert_same_parameters(tmp_path / "undisturbed", tmp_path / name)
        assert warned_files(tmp_path / name) == ["s000.npy", "s001.npy", "s002.npy"]


@pytest.mark.multiprocess
def test_deleting_a_mirror_in_mid_epoch_changes_nothing(tmp_path):
    """The first location is deleted in step 4 of 20 per epoch, and a worker is killed in the second epoch."""
    mirrored(tmp_path, sizes=[50] * 4)
    settings = {"workers": 2, "steps": 30, "save_every": 7}
    weft.run(Mirrored(str(tmp_path)), **settings, run_dir=tmp_path / "undisturbed")
    task, faults = Mirrored(str(tmp_path), delete_at=4), [kill(rank=1, step=25)]
    with pytest.warns(UserWarning, match="Using the copy") as caught:
        weft.run(task, **settings, restarts=1, faults=faults, run_dir=tmp_path / "run")
    assert not (tmp_path / "a").exists()
    assert [event.values["from_step"] for event in events_of(tmp_path / "run", "restarted")] == [21]
    assert_same_parameters(tmp_path / "undisturbed", tmp_path / "run")
    assert len(warned_files(tmp_path / "run")) == 4
    assert all(event.step < 20 for event in events_of(tmp_path / "run", "warning") if "copy" in event.values["text"])
    assert sum("Using the copy" in str(warning.message) for warning in caught) == 4
