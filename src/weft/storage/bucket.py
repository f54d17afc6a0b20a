"""Objects in S3 and other stores of fsspec, with retries and timeouts."""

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
from functools import cache, partial
from pathlib import Path
from typing import Any, TypeVar

from weft.errors import BucketError, BucketUnavailable, ConfigError, Interrupted
from weft.storage.stores import Buffer
from weft.utils.background import in_background
from weft.utils.urls import is_url

logger = logging.getLogger(__name__)

RETRY_S = 60.0  # how long a failing request is repeated
REQUEST_S = 600.0  # the clients' own timeouts do not cover a server that stops reading
PART_BYTES = 16 << 20
UPLOADS = 8  # files at a time, per host
MAX_PARTS = 9_000  # S3 allows 10,000 per object
T = TypeVar("T")


def cache_folder() -> Path:
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "weft").absolute()


@cache
def file_system(root: str, pid: int) -> Any:
    """Return this process's client for the URL ``root``. A client cannot be used after a fork."""
    import fsspec

    try:
        return fsspec.url_to_fs(root, use_listings_cache=False, skip_instance_cache=True)[0]
    except (ImportError, ValueError) as error:  # fsspec's message names the missing package
        raise ConfigError(f"Cannot open {root}: {error}.") from None


@dataclass(frozen=True, order=True)
class BucketPath:
    """The URL of an object or a prefix, with the part of ``pathlib.Path`` that object stores can offer.

    A missing object raises FileNotFoundError. Other failures raise BucketError, which is not an OSError, so that an
    outage is never mistaken for a damaged file.
    """

    url: str

    @classmethod
    def parse(cls, location: object) -> BucketPath:
        url = str(location).rstrip("/")
        if not re.match(r"[\w+-]+://(?![^/]*:[^/]*@)(?!.*\?.*=)", url):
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
        return file_system(self.root.url, os.getpid())

    def retry(self, work: Callable[[], T]) -> T:
        """Return the result of ``work``, and repeat it after throttling, server errors and timeouts."""
        failed_at = 0.0
        while True:
            try:
                return work()
            except BucketUnavailable as error:
                if not failed_at and threading.current_thread() is threading.main_thread():
                    logger.warning("%s Trying again for %g s.", error, RETRY_S)
                failed_at = failed_at or time.monotonic()
                if time.monotonic() - failed_at > RETRY_S:
                    raise
                time.sleep(1)

    def request(self, method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Call a method of the client once, and classify its error."""
        try:
            return in_background(partial(method, *args, **kwargs)).result(REQUEST_S)
        except FileNotFoundError:
            raise FileNotFoundError(errno.ENOENT, "it does not exist", self.url) from None
        except Interrupted:  # from the signal handler
            raise
        except Exception as error:  # each client library has its own exceptions
            text = f"Cannot access {self}: {str(error).rstrip('.') or type(error).__name__}."
            is_refused = isinstance(error, PermissionError | FileExistsError | ValueError | NotImplementedError)
            is_unconfigured = re.search("Credentials|Profile|Validation", type(error).__name__)
            if is_refused or is_unconfigured or getattr(error, "errno", 0) == errno.EINVAL:
                raise BucketError(f"{text} Check the URL, the credentials and their permissions.") from None
            raise BucketUnavailable(f"{text} Check the endpoint and the network.") from None

    def call(self, method: str, *args: Any, **kwargs: Any) -> Any:
        """Call a method of the file system on this URL, with retries."""
        return self.retry(partial(self.request, getattr(self.fs, method), self.url, *args, **kwargs))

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
        self._make_parent()
        file = self.request(self.fs.open, self.url, "wb", block_size=max(PART_BYTES, size // MAX_PARTS))
        try:
            for chunk in chunks:
                self.request(file.write, chunk)
            self.request(file.close)
        except BaseException:
            with contextlib.suppress(Exception):
                file.closed = True  # otherwise, garbage collection would commit a truncated object
                self.request(file.discard)
            raise

    def unlink(self) -> None:
        with contextlib.suppress(FileNotFoundError):
            self.call("rm_file")

    def abort_uploads(self, names: str) -> None:
        """Abort the unfinished S3 uploads under this prefix whose names match the regular expression ``names``."""
        if "s3" in self.fs.protocol:
            bucket, prefix, _ = self.fs.split_path(f"{self}/")
            with contextlib.suppress(BucketError, OSError):  # this needs permissions that a user may lack
                found = self.request(self.fs.call_s3, "list_multipart_uploads", Bucket=bucket, Prefix=prefix)
                for upload in found.get("Uploads", []):
                    if re.fullmatch(names, upload["Key"].removeprefix(prefix)):
                        self.request(self.fs.abort_mpu, bucket, upload["Key"], upload["UploadId"])

    def _make_parent(self) -> None:
        if not self.fs.async_impl:  # a store with real folders; s3fs would create a missing bucket instead
            self.parent.call("makedirs", exist_ok=True)


Location = Path | BucketPath


def absolute(location: str | Path) -> str:
    return str(BucketPath.parse(location) if is_url(location) else Path(location).absolute())
