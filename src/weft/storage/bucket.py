"""Objects in S3 and other stores of fsspec, with retries, timeouts and renewed credentials."""

from __future__ import annotations

import contextlib
import errno
import logging
import os
import re
import threading
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Literal, TypeVar

from weft.errors import BucketError, BucketUnavailable, ConfigError, Interrupted
from weft.storage.multipart import PART_TAGS, equal_parts, part_size, unfinished_uploads
from weft.storage.stores import Buffer
from weft.utils.background import in_background
from weft.utils.urls import is_url

logger = logging.getLogger(__name__)

RETRY_S = 60.0  # how long a failing request is repeated
REQUEST_S = 600.0  # the clients' own timeouts do not cover a server that stops reading
UPLOADS = 8  # files at a time, per host
QUERY = r"\?[\w.-]+="
SECRET_QUERY = r"(?i:\?(.*&)?[\w.-]*(key|secret|token|sig|password|credential|versionId)[\w.-]*=)"
T = TypeVar("T")

_clients: dict[tuple[str, int], Any] = {}  # by store and process, because a client cannot be used after a fork
_expiries: dict[str, str] = {}  # for each store that has accepted a request: the error if the key has since expired


class _Expired(BucketUnavailable):
    """Raised when credentials that have worked are no longer valid. They may be renewed in a moment."""


def cache_folder() -> Path:
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "weft").absolute()


@dataclass(frozen=True, order=True)
class BucketPath:
    """The URL of an object or a prefix, with the part of ``pathlib.Path`` that object stores can offer.

    A missing object raises FileNotFoundError. Other failures raise BucketError, which is not an OSError, so that an
    outage is never mistaken for a damaged file.
    """

    url: str

    @classmethod
    def parse(cls, location: object, is_pattern: bool = False) -> BucketPath:
        """Validate a URL. With ``is_pattern``, "?" is a wildcard or part of a key, unless it introduces a secret."""
        url = str(location).rstrip("/")
        query = SECRET_QUERY if is_pattern else f"{QUERY}|{SECRET_QUERY}"
        if not re.match(r"[\w+-]+://(?![^/]*:[^/]*@)", url) or re.search(rf"^https?://.*\?|{query}", url):
            raise ConfigError(
                "A URL must be a string such as 's3://bucket/prefix', without a password or a query, because Weft "
                "stores it. Pass credentials as the store's library expects, for example in AWS_ACCESS_KEY_ID."
            )
        return cls(url)

    def __str__(self) -> str:
        return self.url

    def __truediv__(self, name: str) -> BucketPath:
        return BucketPath(f"{self.url}/{name}")

    @property
    def name(self) -> str:
        return self.url.rpartition("/")[2]

    @property
    def parent(self) -> BucketPath:
        return BucketPath(self.url.rpartition("/")[0])

    @property
    def root(self) -> BucketPath:
        return BucketPath("/".join(self.url.split("/")[:3]))

    @property
    def fs(self) -> Any:
        """This process's client for the store."""
        import fsspec

        root = self.root.url
        client = _clients.get((root, os.getpid()))
        if client is None:
            try:
                client = fsspec.url_to_fs(root, use_listings_cache=False, skip_instance_cache=True)[0]
            except (ImportError, ValueError) as error:  # fsspec's message names the missing package
                raise ConfigError(f"Cannot open {root}: {error}.") from None
        return _clients.setdefault((root, os.getpid()), client)

    @property
    def expiry(self) -> str:
        """The error message while the credentials for the store are expired, or ""."""
        return _expiries.get(self.root.url, "")

    def retry(self, work: Callable[[], T]) -> T:
        """Return the result of ``work``, and repeat it after throttling, server errors, timeouts and expired keys."""
        failed_at = 0.0
        while True:
            try:
                return work()
            except BucketUnavailable as error:
                if not failed_at and threading.current_thread() is threading.main_thread():
                    logger.warning("%s Trying again for %g s.", error, RETRY_S)
                failed_at = failed_at or time.monotonic()
                if time.monotonic() - failed_at > RETRY_S:
                    if isinstance(error, _Expired):  # unlike an outage, this does not end by itself
                        raise BucketError(str(error)) from None
                    raise
                time.sleep(1)

    def request(self, method: str, *args: Any, **kwargs: Any) -> Any:
        """Call a method of the client. If the store refuses, call it once more with the current credentials."""
        client = self.fs
        try:
            return self._attempt(client, getattr(client, method), *args, **kwargs)
        except BucketError:
            if self.fs is client:
                raise
        client = self.fs
        return self._attempt(client, getattr(client, method), *args, **kwargs)

    def _attempt(self, client: Any, function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Call a function of ``client`` or of one of its files, and classify its error."""
        root = self.root.url
        try:
            result = in_background(partial(function, *args, **kwargs)).result(REQUEST_S)
        except FileNotFoundError:
            raise FileNotFoundError(errno.ENOENT, "it does not exist", self.url) from None
        except Interrupted:  # from the signal handler
            raise
        except Exception as error:  # each client library has its own exceptions
            text = f"Cannot access {self}: {str(error).rstrip('.') or type(error).__name__}."
            kind = classify(error)
            if kind == "outage":
                raise BucketUnavailable(f"{text} Check the endpoint and the network.") from None

            # A client reads its credentials only once, so the next request gets a new one.
            if kind != "exists" and _clients.get((root, os.getpid())) is client:
                _clients.pop((root, os.getpid()), None)
            if kind == "credentials" and root in _expiries:
                _expiries[root] = text = (
                    f"{text} The credentials have probably expired, so renew them on every host, and restart the "
                    "command if they are in environment variables."
                )
                raise _Expired(text) from None
            raise BucketError(f"{text} Check the URL, the credentials and their permissions.") from None
        _expiries[root] = ""
        return result

    def call(self, method: str, *args: Any, **kwargs: Any) -> Any:
        """Call a method of the file system on this URL, with retries."""
        return self.retry(partial(self.request, method, self.url, *args, **kwargs))

    def entries(self) -> dict[str, int | None]:
        """Return the size of each object directly under this prefix, and None for each prefix."""
        try:
            listing = self.call("ls", detail=True)  # fsspec's recursive listings ignore errors
        except FileNotFoundError:
            return {}
        sizes = {each["name"].rpartition("/")[2]: each["size"] if each["type"] == "file" else None for each in listing}
        return {name: size for name, size in sizes.items() if name.strip(".")}  # a key may contain ".."

    def read_bytes(self, offset: int | None = None, count: int = 0) -> bytes:
        """Return the whole object, or up to ``count`` bytes from ``offset``."""
        return bytes(self.call("cat_file", start=offset, end=None if offset is None else offset + count))

    def write_bytes(self, data: bytes, mode: str = "overwrite") -> None:
        self._make_parent()
        self.call("pipe_file", data, mode=mode)

    def write_chunks(self, chunks: Iterable[Buffer], size: int) -> None:
        """Upload an object in bounded memory. The caller retries, because ``chunks`` can be read only once."""
        part_bytes = part_size(size)
        if "s3" in self.fs.protocol:
            self._write_parts(chunks, part_bytes)
            return
        self._make_parent()
        file = self.request("open", self.url, "wb", block_size=part_bytes)
        attempt = partial(self._attempt, self.fs)
        try:
            for chunk in chunks:
                attempt(file.write, chunk)
            attempt(file.close)
        except BaseException:
            with contextlib.suppress(Exception):
                file.closed = True  # otherwise, garbage collection would commit a truncated object
                attempt(file.discard)
            raise

    def _write_parts(self, chunks: Iterable[Buffer], part_bytes: int) -> None:
        """Upload to S3. Unlike a file of s3fs, this sends equal parts, and can continue with a new client."""
        parts = equal_parts(chunks, part_bytes)
        body = next(parts, b"")
        key = self.fs.split_path(self.url)[1]
        if len(body) < part_bytes:
            self._call_s3("put_object", Key=key, Body=body)
            return
        upload_id = self._call_s3("create_multipart_upload", Key=key)["UploadId"]
        call = partial(self._call_s3, Key=key, UploadId=upload_id)
        sent: list[dict[str, Any]] = []
        try:
            while body:
                number = len(sent) + 1
                reply = self.retry(partial(call, "upload_part", PartNumber=number, Body=body))
                sent.append({"PartNumber": number} | {name: reply[name] for name in PART_TAGS if name in reply})
                body = next(parts, b"")
            # The commit is not retried here, because the caller may first have to check its claim again.
            call("complete_multipart_upload", MultipartUpload={"Parts": sent})
        except BaseException:
            with contextlib.suppress(BucketError, OSError):
                call("abort_multipart_upload")
            raise

    def unlink(self) -> None:
        with contextlib.suppress(FileNotFoundError):
            self.call("rm_file")

    def abort_uploads(self, names: str) -> None:
        """Abort the unfinished S3 uploads under this prefix whose names match the regular expression ``names``."""
        if "s3" in self.fs.protocol:
            prefix = self.fs.split_path(f"{self}/")[1]
            with contextlib.suppress(BucketError, OSError):  # this needs permissions that a user may lack
                for upload in list(unfinished_uploads(self._call_s3, prefix)):
                    if re.fullmatch(names, upload["Key"].removeprefix(prefix)):
                        with contextlib.suppress(FileNotFoundError):  # it has ended in the meantime
                            self._call_s3("abort_multipart_upload", **upload)

    def _call_s3(self, operation: str, **arguments: Any) -> Any:
        return self.request("call_s3", operation, Bucket=self.fs.split_path(self.url)[0], **arguments)

    def _make_parent(self) -> None:
        if not self.fs.async_impl:  # a store with real folders; s3fs would create a missing bucket instead
            self.parent.call("makedirs", exist_ok=True)


def classify(error: Exception) -> Literal["outage", "exists", "credentials", "refused"]:
    """Return the cause of a client's error. "exists" is a conditional write that found an object."""
    response = getattr(error.__cause__, "response", None)  # s3fs keeps botocore's error as the cause
    status = 0
    code = type(error).__name__
    if isinstance(response, dict):
        status = response.get("ResponseMetadata", {}).get("HTTPStatusCode", 0)
        code = str(response.get("Error", {}).get("Code"))
    if isinstance(error, FileExistsError) or status == 412:
        return "exists"
    if isinstance(error, TimeoutError) or status in (408, 429, 500, 502, 503, 504):
        return "outage"

    # The answer to HEAD has no body, so its code is only the status. A file that is being renewed may be incomplete.
    is_expired = re.search("(has|have|is|are|still) expired", str(error))
    if is_expired or status == 401 or re.search("^400$|Expired|Token|Credential|Profile|ConfigParse", code):
        return "credentials"
    is_refused = isinstance(error, PermissionError | ValueError | NotImplementedError) or "Validation" in code
    if is_refused or status in (400, 403, 501) or getattr(error, "errno", 0) == errno.EINVAL:
        return "refused"
    return "outage"


Location = Path | BucketPath


def absolute(location: str | Path) -> str:
    return str(BucketPath.parse(location) if is_url(location) else Path(location).absolute())
