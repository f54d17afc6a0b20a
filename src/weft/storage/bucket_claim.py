"""A lease, called a claim, that makes one launcher the only writer of a run in a bucket.

Claims are the objects .claims/1, .claims/2 and so on, and the highest one counts. A launcher creates the next one with
a conditional write, and then keeps rewriting it. Others watch whether it changes, so the clocks need not agree.
"""

from __future__ import annotations

import contextlib
import logging
import os
import secrets
import threading
import time

import msgspec

from weft.errors import BucketError, BucketUnavailable, RunFolderError
from weft.storage.bounded_json import decode_json
from weft.storage.bucket import BucketPath
from weft.utils.background import in_background
from weft.utils.manual_pages import with_page

logger = logging.getLogger(__name__)

CLAIMS = ".claims"
SINGLE_LAUNCHER = "WEFT_SINGLE_LAUNCHER"
MIN_LEASE_S = 5.0
MAX_LEASE_S = 60.0
RENEWALS = 5  # per lease
STALE_S = 1800.0  # twice the clock error that S3 accepts, so an older claim needs no watching


class Holder(msgspec.Struct):
    """The content of a claim. ``token`` identifies the launcher's local folder, and ``lease_s`` is 0 once released."""

    token: str = ""
    host: str = ""
    pid: int = 0
    renewed_at: float = 0.0
    lease_s: float = 0.0


def newest_claim(url: BucketPath) -> tuple[int, Holder]:
    number = max((int(name) for name in (url / CLAIMS).entries() if name.isdecimal()), default=0)
    try:
        return number, decode_json((url / CLAIMS / str(number)).read_bytes(), Holder)
    except (FileNotFoundError, msgspec.MsgspecError):  # a claim that is being rewritten may be unreadable
        return number, Holder(renewed_at=time.time(), lease_s=MAX_LEASE_S if number else 0)


def check_conditional_writes(url: BucketPath) -> None:
    """Raise BucketError if the store rejects the condition that an object is new. Warn if it ignores it."""
    probe = url / CLAIMS / f"probe-{secrets.token_hex(8)}"
    for content in (b"first", b"second"):
        try:
            probe.write_bytes(content, "create")
        except BucketUnavailable:
            raise
        except BucketError:
            pass  # only the outcome counts, because stores differ in their errors
    try:
        problem = "" if probe.read_bytes() == b"first" else "ignores"
    except FileNotFoundError:
        probe.write_bytes(b"")  # raises if the store rejects every write
        problem = "rejects"
    with contextlib.suppress(BucketError):
        probe.unlink()
    text = (
        f"The store of {url} {problem} conditional writes (If-None-Match). Weft needs them to keep two launchers "
        f"from writing the same run. Use another store, or set {SINGLE_LAUNCHER}=1 if you never start two at once."
    )
    if problem == "rejects":
        raise BucketError(text)
    if problem:  # a single launcher works there, and runs are stored there already
        logger.warning(with_page(text, "buckets"))


class Claim:
    """One launcher's claim on ``url``. The constructor waits until the previous claim has expired.

    Attributes:
        is_own_folder: Whether the previous holder used the same local folder, which is therefore up to date.
        synced: The version of each local file or checkpoint when it last equaled the bucket's, by name.
        renewing: Fails with RunFolderError when the claim is lost.
    """

    def __init__(self, url: BucketPath, token: str, deadline_s: float) -> None:
        self.url = url
        self.synced: dict[str, object] = {}
        self.holder = Holder(token, os.uname().nodename, os.getpid())
        self.holder.lease_s = min(max(MIN_LEASE_S, deadline_s), MAX_LEASE_S)
        self._released = threading.Event()

        number, previous = newest_claim(url)
        if not number:  # some servers would create a missing bucket on the first write
            try:
                with contextlib.suppress(BucketError):  # the user's permissions may end at the prefix
                    url.root.call("info")
            except FileNotFoundError:
                raise BucketError(f"The bucket {url.root} does not exist. Create it, or correct the URL.") from None
        self.number = number + 1
        self.is_own_folder = previous.token == token
        if previous.lease_s and not self.is_own_folder and time.time() - previous.renewed_at < STALE_S:
            logger.warning("Waiting %g s to see whether the last launcher of %s is alive.", previous.lease_s, url)
            for _ in range(round(min(previous.lease_s, MAX_LEASE_S))):
                time.sleep(1)
                current = newest_claim(url)[1]
                if current.token and current != previous:
                    raise self._taken(current)

    def __enter__(self) -> Claim:
        mode = "overwrite"
        if os.environ.get(SINGLE_LAUNCHER) != "1":
            check_conditional_writes(self.url)
            mode = "create"
        try:
            self._write(mode)
        except BucketError:
            if newest_claim(self.url)[0] < self.number:  # otherwise, another launcher or a retry has created it
                raise
        self.check()
        (self.url / CLAIMS / str(self.number - 1)).unlink()
        self.renewing = in_background(self._renew)
        return self

    def __exit__(self, *_: object) -> None:
        self._released.set()
        with contextlib.suppress(RunFolderError, TimeoutError):
            self.renewing.result(MIN_LEASE_S)

    @property
    def is_overdue(self) -> bool:
        return time.time() - self.holder.renewed_at > self.holder.lease_s

    def check(self) -> None:
        """Raise RunFolderError if another launcher has taken over. Call this before every change to the run."""
        number, holder = newest_claim(self.url)
        if number > self.number or holder.token not in ("", self.holder.token):
            raise self._taken(holder)

    def _renew(self) -> None:
        while self.holder.lease_s:
            if self._released.wait(self.holder.lease_s / RENEWALS):
                self.holder.lease_s = 0
            with contextlib.suppress(BucketError, OSError):
                self.check()
                self._write("overwrite")

    def _write(self, mode: str) -> None:
        holder = msgspec.structs.replace(self.holder, renewed_at=time.time())
        (self.url / CLAIMS / str(self.number)).write_bytes(msgspec.json.encode(holder), mode)
        self.holder = holder

    def _taken(self, holder: Holder) -> RunFolderError:
        return RunFolderError(
            f"Another launcher (process {holder.pid} on {holder.host}) has claimed the run in {self.url}, and only one "
            "may write to it. Wait for it to finish, or stop it first."
        )
