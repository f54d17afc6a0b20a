"""The storage layer against a server that behaves as providers document it."""

import random
import threading
from pathlib import Path

import pytest

from weft.data.remote import open_binary
from weft.errors import BucketError, ConfigError
from weft.storage import bucket, multipart
from weft.storage.bucket import BucketPath
from weft.storage.bucket_claim import Claim

MIB = 1 << 20
full = pytest.mark.full


def unfinished(s3):
    return sorted(each["Key"] for each in s3.client.list_multipart_uploads(Bucket=s3.bucket).get("Uploads", []))


@pytest.mark.parametrize("status", [pytest.param(400, marks=pytest.mark.ci), 401, 403])
@full
def test_every_kind_of_request_uses_a_renewed_key(s3, renew_key, status):
    s3.expired_status = status
    path = BucketPath(s3.url) / "a"
    path.write_bytes(b"old")
    renew_key()
    path.write_bytes(b"new")
    renew_key()
    with open_binary(path.url) as file:  # HEAD, whose error has no body
        renew_key()
        assert file.read() == b"new"
    renew_key()
    assert path.parent.entries() == {"a": 3}


@pytest.mark.ci
def test_an_upload_has_equal_parts_and_continues_with_a_renewed_key(s3, renew_key, monkeypatch):
    monkeypatch.setattr(multipart, "PART_BYTES", 5 * MIB)
    data = random.Random(0).randbytes(16 * MIB)
    moments = ["partNumber=2", "?uploadId"]

    def renew_once(request):
        if moments and moments[0] in request.path and (len(moments) == 2 or request.method == "POST"):
            moments.pop(0)
            renew_key()

    s3.fault = renew_once
    (BucketPath(s3.url) / "a").write_chunks([data[:7], data[7 : 11 * MIB], b"", data[11 * MIB :]], len(data))
    assert not moments
    assert s3.get("a") == data
    assert [list(sizes.values()) for sizes in s3.part_sizes.values()] == [[5 * MIB] * 3 + [MIB]]


@full
def test_a_failed_upload_leaves_nothing(s3, monkeypatch):
    monkeypatch.setattr(multipart, "PART_BYTES", 10)

    def chunks():
        yield bytes(25)
        raise OSError("The disk failed.")

    with pytest.raises(OSError, match="disk"):
        (BucketPath(s3.url) / "a").write_chunks(chunks(), 30)
    assert s3.part_sizes
    assert not s3.objects() + unfinished(s3)


@pytest.mark.parametrize("size", [0, 1 << 30, 141 << 30, 5 << 40, 48 << 40])
def test_parts_are_within_the_limits_of_s3(size):
    assert 5 * MIB <= multipart.part_size(size) <= 5 << 30
    assert size <= 10_000 * multipart.part_size(size)


@pytest.mark.parametrize(("chunks", "parts"), [("", ""), ("a bcdefgh i", "abc def ghi"), ("ab cd", "abc d")])
def test_chunks_are_regrouped(chunks, parts):
    assert list(multipart.equal_parts(chunks.encode().split(), 3)) == parts.encode().split()


@full
def test_a_request_waits_for_a_late_renewal(s3, renew_key, tmp_path, caplog):
    path = BucketPath(s3.url) / "a"
    path.write_bytes(b"1")
    s3.valid_key = "none"
    Path(tmp_path, "credentials").write_text("[default]\naws_access_key_id=half-written\n")
    renewal = threading.Timer(1, renew_key)
    renewal.start()
    assert path.read_bytes() == b"1"
    renewal.join()
    assert "renew them" in caplog.text
    assert not path.expiry


@full
def test_a_key_that_never_worked_is_not_waited_for(s3, monkeypatch):
    monkeypatch.setattr(bucket, "RETRY_S", 3)
    s3.valid_key = "none"
    with pytest.raises(BucketError, match=r"ExpiredToken.*credentials"):
        BucketPath(s3.url).entries()
    assert len(s3.requests) == 2


@pytest.mark.ci
def test_abandoned_uploads_are_found_on_every_page(s3):
    s3.uploads_per_page = 2
    for key in ("run/a", "run/b", "run/b", "run/b", "run/mine", "run/z", "run2/a"):
        s3.client.create_multipart_upload(Bucket=s3.bucket, Key=key)
    BucketPath(f"{s3.url}/run").abort_uploads("[a-z]")
    assert unfinished(s3) == ["run/mine", "run2/a"]


def test_a_listing_ends_if_the_server_ignores_the_markers():
    page = {"IsTruncated": True, "NextKeyMarker": "a", "Uploads": [{"Key": "a", "UploadId": "1"}]}
    pages = iter([page] * 2)
    assert list(multipart.unfinished_uploads(lambda *_, **__: next(pages), ""))


@full
def test_a_store_that_ignores_conditional_writes_gives_a_warning(s3, caplog):
    s3.conditions = "ignored"
    with Claim(BucketPath(s3.url), "token", 5):
        assert "ignores conditional writes" in caplog.text


@full
@pytest.mark.parametrize(
    "conditions", [pytest.param((501, "NotImplemented"), marks=pytest.mark.ci), (400, "UnsupportedHeader")], ids=str
)
def test_a_store_that_rejects_conditional_writes_gives_an_error(s3, monkeypatch, conditions):
    s3.conditions = conditions
    url = BucketPath(s3.url)
    with pytest.raises(BucketError, match="rejects conditional writes"), Claim(url, "token", 5):
        pass
    assert not s3.objects()
    monkeypatch.setenv("WEFT_SINGLE_LAUNCHER", "1")
    with Claim(url, "token", 5):
        assert s3.objects() == [".claims/1"]


@full
def test_other_failures_are_not_blamed_on_conditional_writes(s3):
    url = BucketPath(s3.url)
    s3.fault = lambda request: 403 if request.method == "PUT" else None
    with pytest.raises(BucketError, match="permissions"), Claim(url, "token", 5):
        pass
    s3.fault = lambda _: None
    with Claim(url, "token", 5):
        assert s3.objects() == [".claims/1"]


@pytest.mark.parametrize(
    ("url", "is_pattern", "is_valid"),
    [
        ("s3://b/day=?/hour=1/*", True, True),
        ("s3://b/page?id=3#top", True, True),
        ("s3://b/why?/lr=1", False, True),
        ("s3://b/run?region=x", False, False),
        ("s3://b/a?versionId=1", True, False),
        ("az://b/a?sv=1&sig=2", True, False),
        ("https://host/a.csv?download", True, False),
    ],
)
def test_a_question_mark_is_a_wildcard_or_a_query(url, is_pattern, is_valid):
    if is_valid:
        assert BucketPath.parse(url, is_pattern).url == url
    else:
        with pytest.raises(ConfigError, match="query"):
            BucketPath.parse(url, is_pattern)
