"""What a site keeps on disk across restarts and runs: a log of sent messages, a privacy ledger and its last reply."""

from __future__ import annotations

import datetime
import fcntl
import functools
import os
from pathlib import Path
from typing import Any

import msgspec

from weft.errors import RunFolderError
from weft.events import truncate_partial_line
from weft.privacy.ledger import Ledger
from weft.sites.messages import Update
from weft.storage.atomic import write_atomically
from weft.storage.bounded_json import read_json_lines
from weft.storage.run_folder import LEDGER
from weft.utils.digests import hex_digest

SENT = "sent.jsonl"
LAST_REPLY = "last-reply.msgpack"
DATA_SPLIT = "data-split.json"


class Sent(msgspec.Struct, omit_defaults=True):
    """One line of the log. ``details`` has the message's small fields, and the names of its tensors."""

    time: str
    run: str
    round: int | None  # counted from 1
    kind: str
    bytes: int
    sha256: str
    releases: int  # the length of the ledger at that time
    details: dict[str, Any] = {}


class StoredReply(msgspec.Struct):
    """The latest update, which is sent again if the server repeats its request."""

    run: str
    request: bytes  # a digest
    update: Update
    residuals: bytes  # for error feedback, in the safetensors format
    unused: int = 0  # the updates in a row before this one that the server did not use


class SiteState:
    """The site's state folder, which is locked until ``close``."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        if not (folder / SENT).exists() and not (folder / LEDGER).exists():
            Ledger.create(folder / LEDGER, {})
        self._log = (folder / SENT).open("a+b", buffering=0)
        try:
            fcntl.flock(self._log, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            self._log.close()
            raise RunFolderError(
                f"Another process is using the site's folder {str(folder)!r}. Stop it first."
            ) from None
        truncate_partial_line(self._log)  # that message was never sent
        #: The survivors of each secure sum, by run and by round or digest of the evaluated model.
        self.unmasked: dict[tuple[str, int | str | None], list[str]] = {}
        releases = 0
        try:
            for entry in read_json_lines(folder / SENT, Sent):
                self._remember(entry)
                releases = entry.releases
            self.ledger = Ledger.open(folder / LEDGER, releases)
        except BaseException:
            self._log.close()
            raise

    def record(self, run: str, number: int | None, kind: str, message: bytes, details: dict[str, Any]) -> None:
        """Append a message to the log, durably. Call this before the message is sent."""
        now = datetime.datetime.now(datetime.UTC).isoformat()
        digest = hex_digest(message)
        entry = Sent(now, run, number, kind, len(message), digest, self.ledger.releases, details)
        line = msgspec.json.encode(entry) + b"\n"
        if self._log.write(line) != len(line):
            raise RunFolderError(f"Cannot write to {str(self.folder / SENT)!r}, so nothing is sent. Free disk space.")
        os.fsync(self._log.fileno())
        self._remember(entry)

    def _remember(self, entry: Sent) -> None:
        if "survivors" in entry.details:
            self.unmasked[entry.run, entry.details.get("model", entry.round)] = entry.details["survivors"]

    @functools.cached_property
    def last_reply(self) -> StoredReply | None:
        try:
            return msgspec.msgpack.decode((self.folder / LAST_REPLY).read_bytes(), type=StoredReply)
        except (FileNotFoundError, msgspec.MsgspecError):
            return None  # the round is then trained and charged again

    def store(self, reply: StoredReply) -> None:
        write_atomically(self.folder / LAST_REPLY, msgspec.msgpack.encode(reply), durable=True)
        self.last_reply = reply

    def close(self) -> None:
        self._log.close()
