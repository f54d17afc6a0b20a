"""Data in a bucket gives the same records as local files."""

import glob
import multiprocessing
import os
import re
import shutil
import threading

import numpy as np
import pyarrow as pa
import pytest
from pyarrow import parquet
from tests.support.command_line import weft_command
from tests.support.data.mirrors import KINDS, assert_same_parameters, mirrored, read_all
from tests.support.data.streaming_task import Watched
from tests.support.patterns.joining import events_of

import weft
from weft.cli.arguments import data_option
from weft.data import Shards, remote
from weft.data.shards import MB, Reader
from weft.errors import BucketError, ConfigError, DataError, MemberFailed
from weft.storage import bucket
from weft.tasks import check_file
from weft.testing import raise_error


def upload(s3, root):
    for path in root.rglob("*"):
        if path.is_file():
            s3.put(str(path.relative_to(root)), path.read_bytes())


@pytest.mark.full
def test_every_format_equals_local_files(s3, tmp_path, monkeypatch):
    monkeypatch.setattr(remote, "BLOCK", 700)
    for kind in KINDS:
        local = mirrored(tmp_path / kind / kind, kind, "", [40])
        upload(s3, tmp_path / kind)
        shards = Shards(f"{s3.url}/{kind}/a/s*", format=local.format, buffer_mb=local.buffer_bytes / MB)
        index = shards.scan()
        assert index.part_sizes() == local.scan().part_sizes()
        shutil.rmtree(s3.cache / "weft")
        assert read_all(Reader(shards, shards.same(index))) == read_all(Reader(local, local.scan()))


@pytest.mark.ci
def test_globs_and_rejections(s3, tmp_path):
    for name in ("a.x", ".a.x", "d-1/b.x", "d/c.x", "d/e/f.y", ".g/h.x"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).touch()
    upload(s3, tmp_path)
    for pattern in ("*", "**", "**/*.x", "*/e/?.y", "d/[a-c].x", ".*", "a.x"):
        expected = sorted(filter(os.path.isfile, glob.glob(f"{tmp_path}/{pattern}", recursive=True)))
        assert Shards(f"{s3.url}/{pattern}").files() == [path.replace(str(tmp_path), s3.url) for path in expected]
    s3.fault = lambda request: 403 if "d-1" in request.path else None
    for url, error, words in [
        (f"{s3.url}/**", BucketError, "credentials"),
        (f"{s3.url}/d", BucketError, "Use a glob"),
        (f"{s3.url}/z.x", DataError, "does not exist"),
        (f"{s3.url}-missing/*", DataError, "bucket exist"),
        ("s3://me:secret@bucket/*", ConfigError, "password"),
    ]:
        with pytest.raises(error, match=words):
            data_option(url)
    for task, option in [("series", "data"), ("wordvec", "text")]:
        with pytest.raises(ConfigError, match="cannot read a URL"):
            check_file(task, {option: f"{s3.url}/a.x"})


@pytest.mark.full
def test_special_characters_in_patterns_and_keys(s3, tmp_path):
    days = ["day=1/hour=1/a.x", "day=2/hour=1/a.x", "day=10/hour=1/a.x"]
    for name in (*days, "a[1].x", "a1.x", "b#1 +%20.x", "page?id=3.x", "c?d=1/e.x"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(name)
    upload(s3, tmp_path)
    for pattern in ("day=?/hour=1/*", "d?y=1/*/?.x", "a[1].x", "a[0-9].x", "b#1 +%20.x", "page?id=3.x", "**"):
        expected = [os.path.relpath(path, tmp_path) for path in Shards(f"{tmp_path}/{pattern}").files()]
        contents = []
        for url in Shards(f"{s3.url}/{pattern}").files():
            with remote.open_binary(url) as file:
                contents.append(file.read().decode())
        assert contents == expected


@pytest.mark.full
@pytest.mark.multiprocess
def test_a_forked_reader_uses_a_renewed_key(s3, renew_key, tmp_path):
    local = mirrored(tmp_path, sizes=[9])
    upload(s3, tmp_path)
    shards = Shards(f"{s3.url}/a/*")
    index = shards.scan()
    shutil.rmtree(s3.cache / "weft")

    def check():
        assert read_all(Reader(shards, index)) == read_all(Reader(local, local.scan()))

    s3.requests.clear()
    s3.fault = lambda _: renew_key() if len(s3.requests) == 1 else None
    child = multiprocessing.get_context("fork").Process(target=check, daemon=True)
    child.start()
    child.join(60)
    assert child.exitcode == 0
    assert [each.method for each in s3.requests[:3]] == ["HEAD", "GET", "GET"]


@pytest.mark.full
def test_a_reader_reports_a_key_that_stays_expired(s3, renew_key, tmp_path, monkeypatch):
    monkeypatch.setattr(bucket, "RETRY_S", -1)
    local = mirrored(tmp_path, "parquet", sizes=[9])
    upload(s3, tmp_path)
    shards = Shards(f"{s3.url}/a/*")
    reader = Reader(shards, shards.scan(), lambda text: None)
    s3.valid_key = "none"
    with pytest.raises(BucketError, match="renew them"):
        reader[0]
    renew_key()
    assert read_all(reader) == read_all(Reader(local, local.scan()))


@pytest.mark.ci
def test_startup_reads_little_and_the_cache_is_bounded(s3, tmp_path, monkeypatch):
    values = np.random.default_rng(0).random(MB)
    parquet.write_table(pa.table({"x": values}), tmp_path / "x", row_group_size=MB // 4, use_dictionary=False)
    for folder in "ab":
        s3.put(f"{folder}/x.parquet", (tmp_path / "x").read_bytes())
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setattr(remote, "CACHE_SLOTS", 3)
    shards = Shards(f"{s3.url}/a/*", mirrors=f"{s3.url}/b")
    index = shards.scan()
    assert s3.bytes_served < 2 * MB
    assert np.array_equal(Reader(shards, index).records(np.arange(MB))["x"], values)
    assert 0 < len(os.listdir(tmp_path / "weft/data")) <= 3


@pytest.mark.ci
def test_damaged_objects_are_detected_and_mirrors_are_used(s3, tmp_path):
    local = mirrored(tmp_path, sizes=[9])
    expected = read_all(Reader(local, local.scan()))
    upload(s3, tmp_path)
    data = s3.get("a/s000.npy")
    alone, *others = (Shards(f"{s3.url}/a/*", mirrors=each) for each in (None, f"{s3.url}/b", tmp_path / "b"))
    indexes = {shards: shards.scan() for shards in (alone, *others)}
    with remote.open_binary(f"{s3.url}/a/s000.npy") as opened:
        shutil.rmtree(s3.cache / "weft")
        s3.put("a/s000.npy", data[:-1] + b"x")
        with pytest.raises(BucketError, match="changed"):
            opened.read()
    with pytest.raises(DataError, match="no majority"):
        others[0].scan()
    for damaged in (data[:-1] + b"x", data[:-9]):
        s3.put("a/s000.npy", damaged)
        with pytest.raises(DataError, match="No copy"):
            alone.same(indexes[alone])
        for shards in others:
            with pytest.warns(UserWarning, match="Using the copy"):
                assert read_all(Reader(shards, indexes[shards])) == expected


@pytest.mark.parametrize("mirror", [False, True])
@pytest.mark.ci
def test_an_outage_that_outlasts_the_retries(s3, tmp_path, monkeypatch, mirror):
    local = mirrored(tmp_path, "parquet", sizes=[9])
    upload(s3, tmp_path)
    shards = Shards(f"{s3.url}/a/*", mirrors=f"{s3.url}/b" if mirror else None)
    warnings = []
    reader = Reader(shards, shards.scan(), warnings.append)
    request = bucket.BucketPath.request

    def failing(path, *args, **kwargs):  # the client's own retries of a real fault take many seconds
        if "/a/" in path.url and len(warnings) < 3:
            raise bucket.BucketUnavailable("Down.")
        return request(path, *args, **kwargs)

    monkeypatch.setattr(bucket.BucketPath, "request", failing)
    monkeypatch.setattr(bucket, "RETRY_S", -1)
    assert read_all(reader) == read_all(Reader(local, local.scan()))
    assert ("Using the copy" if mirror else "Waiting") in warnings[0]
    if not mirror:
        monkeypatch.setattr("weft.data.shards.OUTAGE_S", 0.05)
        warnings.clear()
        with pytest.raises(DataError, match="unreachable"):
            Reader(shards, reader.index, lambda text: None)[0]


@pytest.mark.full
@pytest.mark.multiprocess
def test_a_text_corpus_is_sampled_and_can_be_read_after_a_fork(s3, tmp_path, monkeypatch, caplog):
    monkeypatch.setattr("weft.data.shards.PROGRESS_FILES", 2)
    rng = np.random.default_rng(0)
    texts = [rng.bytes(int(size)).hex() for size in rng.lognormal(6, 1, 24_000)]
    table = pa.table({"text": texts, "language": ["en"] * len(texts)})
    parquet.write_table(table, tmp_path / "a.parquet", row_group_size=1000)
    parquet.write_table(table, tmp_path / "b.parquet")
    parquet.write_table(table[:5], tmp_path / "c.parquet")
    upload(s3, tmp_path)
    shards = Shards(f"{s3.url}/*.parquet")
    reader = Reader(shards, shards.scan())
    assert s3.bytes_served < 2 * table.nbytes / 3
    assert "Indexed 2 of 3" in caplog.text
    assert reader.index.part_sizes() == Shards(f"{tmp_path}/*.parquet").scan().part_sizes()

    def check(*rows):
        assert [reader[row]["text"] for row in rows] == [texts[row % len(texts)] for row in rows]

    check(9000)
    child = multiprocessing.get_context("fork").Process(target=check, args=(10_000, 40_000), daemon=True)
    child.start()
    child.join(30)
    assert child.exitcode == 0


@pytest.mark.ci
def test_a_run_on_parquet_resumes_on_an_empty_machine(s3, tmp_path):
    mirrored(tmp_path, "parquet", "", [14, 9])
    upload(s3, tmp_path)
    settings = {"cluster": "inprocess", "workers": 2, "steps": 6, "save_every": 2}
    weft.run(Watched(f"{tmp_path}/a/*", str(tmp_path)), **settings, run_dir=tmp_path / "local")
    task = Watched(f"{s3.url}/a/*", str(tmp_path))
    with pytest.raises(MemberFailed):
        weft.run(task, **settings, faults=[raise_error(rank=1, step=3)], run_dir=f"{s3.url}/run")
    shutil.rmtree(s3.cache / "weft")
    weft.resume(f"{s3.url}/run", task=task)
    assert_same_parameters(tmp_path / "local", f"{s3.url}/run")


@pytest.mark.full
@pytest.mark.multiprocess
def test_data_option_survives_an_outage_longer_than_the_timeout(s3, tmp_path):
    mirrored(tmp_path, "parquet", "", [140, 140])
    upload(s3, tmp_path)
    outage = threading.Timer(8, lambda: None)
    first = threading.Lock()

    def fault(request):
        """Fail the requests of one worker, beginning after the third step."""
        is_training = any('"step", 3' in log.read_text() for log in tmp_path.glob("*.jsonl"))
        if is_training and first.acquire(blocking=False):
            outage.start()
        return 503 if outage.is_alive() and "s001" in request.path else None

    s3.fault = fault
    command = (
        f"run tests.support.data.streaming_task:Watched -t notebook={tmp_path} --workers 2 --steps 28 --deadline 2"
    )
    for name, root in [("remote", s3.url), ("local", tmp_path)]:
        weft_command(*f"{command} --restarts 0 --data {root}/a/* --run-dir {tmp_path}/{name}".split(), check=True)
    assert outage.finished.is_set()
    assert events_of(tmp_path / "remote", "warning")
    assert_same_parameters(tmp_path / "local", tmp_path / "remote")


@pytest.mark.full
@pytest.mark.multiprocess
def test_a_run_outlives_several_keys(s3, renew_key, tmp_path):
    mirrored(tmp_path, "parquet", "", [60, 60])
    upload(s3, tmp_path)
    renewed_at = set()

    def renew(request):
        """Expire the key at the first read of each data file during training, and at the first checkpoint file."""
        is_training = any(log.stat().st_size for log in tmp_path.glob("*.jsonl"))
        moment = re.search(r"s00\d|safetensors", request.path)
        if is_training and moment and moment[0] not in renewed_at:
            renewed_at.add(moment[0])
            renew_key()

    s3.fault = renew
    command = (
        f"run tests.support.data.streaming_task:Watched -t notebook={tmp_path} --workers 2 --steps 12 --restarts 0"
    )
    weft_command(*f"{command} --data {s3.url}/a/s00?.* --run-dir {s3.url}/run".split(), check=True)
    assert renewed_at == {"s000", "s001", "safetensors"}
    weft_command(*f"{command} --data {tmp_path}/a/* --run-dir {tmp_path}/local".split(), check=True)
    assert_same_parameters(tmp_path / "local", f"{s3.url}/run")
