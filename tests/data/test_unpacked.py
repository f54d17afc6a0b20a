"""Unpacked copies are bounded, shared and freed, and a scan reads each file once."""

from __future__ import annotations

import gzip
import io
import multiprocessing
import os
import signal
import tempfile

import msgspec
import psutil
import pyarrow as pa
import pytest
from pyarrow import parquet

from weft.data import Schema, Shards, shared_files
from weft.data.formats import Lines
from weft.data.shard_sampler import ShardSampler
from weft.data.shards import MB, Index, Reader
from weft.data.shared_files import shared_file
from weft.errors import ConfigError

pytestmark = pytest.mark.ci

RECORDS = 200  # per file, of 8 bytes each
LIMIT = 7000
FORK = multiprocessing.get_context("fork")


@pytest.fixture(autouse=True)
def scratch(tmp_path, monkeypatch):
    folder = tmp_path / "scratch"
    folder.mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(folder))
    return folder


def open_copies(folder):
    """Return the size of each distinct file that this process has open in ``folder``."""
    paths = [f"/proc/self/fd/{fd}" for fd in os.listdir("/proc/self/fd")]
    found = [os.stat(path) for path in paths if os.path.exists(path) and os.readlink(path).startswith(str(folder))]
    return list({status.st_ino: status.st_size for status in found}.values())


def corpus(folder, files, kind="txt.gz", **options):
    for number in range(files):
        ids = range(number * RECORDS, (number + 1) * RECORDS)
        path = folder / f"{number:03}.{kind}"
        if kind == "parquet":
            parquet.write_table(pa.table({"id": ids}), path, use_dictionary=False, compression=None)
        else:
            path.write_bytes(gzip.compress("".join(f"{k:07}\n" for k in ids).encode()))
    transform = (lambda record: record["id"]) if kind == "parquet" else int
    return Shards(folder / f"*.{kind}", transform=transform, buffer_mb=6400 / MB, **options)


@pytest.mark.parametrize("kind", ["txt.gz", "parquet"])
@pytest.mark.parametrize("files", [12, 30])
def test_an_epoch_unpacks_each_file_once_within_the_limit(tmp_path, scratch, monkeypatch, kind, files):
    shards = corpus(tmp_path, files, kind, unpack_mb=LIMIT / MB)
    index = msgspec.json.decode(msgspec.json.encode(shards.scan()), type=Index)
    reader = Reader(shards, index)
    unpacked = []
    plain = reader.format.plain
    monkeypatch.setattr(type(reader.format), "plain", lambda _, *args: unpacked.append(args) or plain(*args))
    sampler = ShardSampler(index, 130, 0, 1, 0)
    seen = []
    for _ in range(sampler.steps_per_epoch):
        seen += reader.__getitems__(sampler.next().indices)
        assert 0 < len(open_copies(scratch)) * 8 * RECORDS <= LIMIT
    assert sorted(seen) == list(range(files * RECORDS))
    assert len(unpacked) == files
    first_files = {k // RECORDS for k in seen[:130]}
    assert len(first_files) > 2
    assert first_files != set(sampler.next().indices // RECORDS)


def test_windows_survive_resumes_and_resizes(tmp_path):
    index = corpus(tmp_path, 20, split=2, unpack_mb=LIMIT / MB).scan()

    def epoch(*worlds):
        seen = []
        state = ShardSampler(index, 100, 0, 1, 0).state_dict()
        for world in worlds:
            samplers = [ShardSampler(index, 100, rank, world, 0) for rank in range(world)]
            for sampler in samplers:
                sampler.load_state_dict(state)
            seen += [k for _ in range(40 // len(worlds)) for sampler in samplers for k in sampler.next().indices]
            state = samplers[0].state_dict()
        return seen

    assert epoch(2, 2, 2, 2) == epoch(2)
    assert sorted(epoch(2, 3, 1, 4)) == list(range(20 * RECORDS))


def test_a_run_keeps_its_limit(tmp_path):
    limited = corpus(tmp_path, 8, unpack_mb=LIMIT / MB)
    default = corpus(tmp_path, 8)
    assert b"unpack_bytes" not in msgspec.json.encode(default.scan())  # so the digests of older runs still match
    for shards, other in ((limited, default), (default, limited)):
        shards.same(shards.scan())
        with pytest.raises(ConfigError, match="Resume with unpack_mb"):
            shards.same(other.scan())
    with pytest.raises(ConfigError, match="unpack_mb=0 is invalid"):
        Shards("a.txt", unpack_mb=0)


@pytest.mark.parametrize(("open_files", "copies"), [(256, 64), (1024, 80)])
def test_readers_share_a_bounded_number_of_descriptors(tmp_path, scratch, monkeypatch, open_files, copies):
    monkeypatch.setattr("resource.getrlimit", lambda _: (open_files, open_files))
    shards = corpus(tmp_path, 80)
    index = shards.scan()
    readers = [Reader(shards, index) for _ in range(2)]
    for k in range(0, 80 * RECORDS, RECORDS):
        assert readers[0][k] == readers[1][k] == k
    assert len(open_copies(scratch)) == copies


def test_a_format_may_convert_a_file_in_memory(tmp_path):
    class Upper(Lines):
        def plain(self, file, entry):
            return io.BytesIO(file.read().upper())

    (tmp_path / "a.txt").write_text("a\nb\n")
    assert Shards(tmp_path / "a.txt", format=Upper()).read().tolist() == ["A", "B"]


def file_of(content):
    file = tempfile.TemporaryFile(buffering=0)  # noqa: SIM115
    file.write(content)
    return file


def content_of(key, otherwise):
    with shared_file(key, lambda: file_of(otherwise)) as file:
        return os.pread(file.fileno(), 100, 0)


@pytest.fixture
def start():
    processes = []

    def start(target):
        processes.append(FORK.Process(target=target))
        processes[-1].start()
        return processes[-1]

    yield start
    for process in processes:
        process.kill()
        process.join()


def test_racing_processes_make_one_copy_that_ends_with_the_last_of_them(scratch, start, monkeypatch):
    monkeypatch.setattr(shared_files, "STALL_S", 3600)
    waiting = FORK.Semaphore(0)
    results = FORK.Queue()

    def create():
        for _ in range(3):  # until the others have found the lock taken
            waiting.acquire(timeout=60)
        return file_of(b"%d" % os.getpid())

    def hold():
        sleep = shared_files.time.sleep
        shared_files.time.sleep = lambda _: (waiting.release(), setattr(shared_files.time, "sleep", sleep))
        file = shared_file(b"key", create)
        results.put(os.pread(file.fileno(), 100, 0))
        signal.pause()

    processes = [start(hold) for _ in range(4)]
    (creator,) = {results.get(timeout=120) for _ in processes}
    for process in sorted(processes, key=lambda process: process.pid != int(creator)):
        assert content_of(b"key", b"new") == creator
        process.kill()
        process.join()
    assert content_of(b"key", b"new") == b"new"
    assert os.listdir(scratch) == [f"weft-shared-files-{os.geteuid()}"]


@pytest.mark.parametrize("is_killed", [True, False])
def test_a_killed_or_stalled_writer_blocks_no_reader(start, monkeypatch, is_killed):
    monkeypatch.setattr(shared_files, "STALL_S", 3600 if is_killed else 0.05)
    begun = FORK.Semaphore(0)

    def create():
        with file_of(b"half"):
            begun.release()
            signal.pause()

    writer = start(lambda: shared_file(b"key", create))
    assert begun.acquire(timeout=120)
    if is_killed:
        writer.kill()
    assert content_of(b"key", b"complete") == b"complete"


def test_the_table_is_only_a_hint(scratch, monkeypatch):
    monkeypatch.setattr(shared_files, "SLOTS", 1)
    with shared_file(b"one", lambda: file_of(b"one")):
        assert content_of(b"two", b"two") == b"two"
        assert content_of(b"one", b"again") == b"one"
        (table,) = scratch.iterdir()
        table.write_bytes(b"\xff" * 21)
        assert content_of(b"one", b"again") == b"again"
        table.unlink()
        table.mkdir()
        assert content_of(b"one", b"again") == b"again"


@pytest.mark.parametrize("checksums", [False, True])
@pytest.mark.parametrize(
    ("name", "line", "schema"),
    [
        ("a.txt", "%s", None),
        ("a.csv", "1,%s", None),
        ("a.csv", "1,%s", Schema({"x": int})),
        ("a.jsonl", '{"x": NaN, "y": "%s"}', None),
        ("a.jsonl", '{"x": 1, "y": "%s"}', Schema({"x": int})),
    ],
)
def test_a_scan_reads_a_file_once(tmp_path, name, line, schema, checksums):
    path = tmp_path / name

    def bytes_read(lines):
        path.write_text(("x,y\n" if name == "a.csv" else "") + (line % ("w" * 1000) + "\n") * lines)
        before = psutil.Process().io_counters().read_chars
        assert Shards(path, schema=schema, buffer_mb=4).scan(checksums=checksums).num_records == lines
        return psutil.Process().io_counters().read_chars - before

    bytes_read(1500)  # which imports the parsers
    assert bytes_read(6000) < 1.3 * path.stat().st_size
