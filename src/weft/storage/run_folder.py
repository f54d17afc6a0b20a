"""The folder that holds a run's files."""

from __future__ import annotations

import contextlib
import difflib
import fcntl
import os
import shutil
import tempfile
import time
import weakref
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from weft.config import Config
from weft.errors import RunFolderError, remedy_for
from weft.storage.atomic import temporary_path, write_atomically
from weft.storage.bounded_json import TOO_DEEP, decode_json, is_too_deep
from weft.storage.bucket import BucketPath, Location
from weft.storage.bucket_claim import Claim, newest_claim
from weft.storage.migrations import read_config, read_origin
from weft.storage.secrets_file import SECRETS, restore_secrets, withhold_secrets
from weft.utils.known_secrets import hide_known
from weft.utils.redaction import as_plain
from weft.utils.run_origin import Origin
from weft.utils.shell_commands import weft_command
from weft.utils.urls import is_url

CONFIG = "config.json"
DATA = "data.json"
PROCESSOR = "processor.zip"  # the files of a trainer's tokenizer or processor, for the export
RESULT = "result.json"
EVENTS = "events.jsonl"
PLAN = "plan.json"
CHECKPOINTS = "checkpoints"
LOGS = "logs"
SPANS = "spans"
TENSORBOARD = "tensorboard"
TRACE = "trace.json"
REPORT = "report.html"
HANG = "hang.txt"
ORIGIN = "origin.json"
PEERS = "peers.json"  # see known_peers.py
LEDGER = "privacy-ledger.json"
EQUIVALENCE = ".equivalence"  # the folder for gradients that the equivalence check compares
INITIAL = ".initial"  # the checkpoint of --init-from
FINISHED = "finished-steps.json"  # the earlier final and best checkpoints, which are never pruned
RECOVERY = "recovery"  # the checkpoints of --recover
TRACKERS = "trackers"
BOOKMARK = "bookmark.json"  # in trackers/NAME/; identifies the tracker's run and the events that it has received
LOCK = ".lock"
TOKEN = ".claim"  # identifies this folder in its claims on buckets
TOKEN_LOCK = ".claim-lock"
#: What a copy of a run holds besides checkpoints, in the order of copying. The result marks the run as finished.
STORED_ENTRIES = (
    ORIGIN,
    PLAN,
    DATA,
    PROCESSOR,
    PEERS,
    CONFIG,
    FINISHED,
    EVENTS,
    LOGS,
    SPANS,
    TENSORBOARD,
    TRACKERS,
    TRACE,
    HANG,
    RESULT,
)
GROWING_ENTRIES = (EVENTS, LOGS, SPANS, TENSORBOARD)  # their files are only appended to
LOCK_ATTEMPTS = 200
RUN_FOLDER_ENTRIES = (*STORED_ENTRIES, SECRETS, LOCK, CHECKPOINTS, REPORT, EQUIVALENCE, LEDGER, INITIAL)


def _closest_run(path: Path) -> Path | None:
    """Guess which run folder the user meant by ``path``, or return None.

    The candidates are, in order: a run that contains ``path``, the newest run inside ``path``, and a sibling with a
    similar name.
    """
    for above in path.parents:
        if (above / CONFIG).is_file():
            return above
    if within := [file for file in path.glob(f"*/{CONFIG}") if file.is_file()]:
        return max(within, key=lambda file: file.stat().st_mtime).parent
    beside = {file.parent.name: file.parent for file in path.parent.glob(f"*/{CONFIG}")}
    return next((beside[name] for name in difflib.get_close_matches(path.name, beside, n=1)), None)


def finished_steps(run: Location) -> set[int]:
    """Return the steps of the final and the best checkpoints with which the run finished before it was extended."""
    try:
        return decode_json((run / FINISHED).read_bytes(), set[int])
    except FileNotFoundError:
        return set()
    except (OSError, msgspec.MsgspecError) as error:
        raise RunFolderError(
            f"{str(run / FINISHED)!r} cannot be read: {error}. It lists the checkpoints that are never deleted. "
            "Write their steps into it, as in [100, 200], or remove it."
        ) from error


def _with_options(config: Config, change: Callable[[dict[str, Any]], dict[str, Any]]) -> Config:
    """Apply ``change`` to the options that may be secrets."""
    options = change({"task": config.task.options, "pattern": config.pattern_options})
    task = msgspec.structs.replace(config.task, options=options["task"])
    return msgspec.structs.replace(config, task=task, pattern_options=options["pattern"])


class RunFolder:
    """The folder of one run.

    It contains config.json, plan.json, events.jsonl, result.json, checkpoints/ and logs/. origin.json records who
    started the run and where. A run on shards also has data.json with the shard indexes, and a run that hung has
    hang.txt. Options that are secrets are only in secret-options.json.

    Attributes:
        url: The bucket that stores the run, if any. ``path`` is then only a local copy, which may be incomplete.
        location: The URL or path by which the user knows the run.
        outputs: The default folder for reports and exports.
        claims: This launcher's claims on the buckets to which it uploads the run.
    """

    def __init__(self, path: Path, url: BucketPath | None = None) -> None:
        self.path = path
        self.url = url
        self.location = url or path
        self.outputs = Path() if url else path
        self.claims: list[Claim] = []
        self.stored_checkpoints = self.location / CHECKPOINTS
        self.checkpoints = path / CHECKPOINTS
        self.events = path / EVENTS
        self.logs = path / LOGS
        self.preexisting: frozenset[str] = frozenset()  # entries that existed before the run
        self.began = False  # True once any process of the run has reported

    @classmethod
    def open(cls, path: str | Path, *needed: str) -> RunFolder:
        """Open an existing run. From a URL, download its settings and the ``needed`` entries to a temporary folder."""
        if is_url(path):
            url = BucketPath.parse(path)
            folder = cls(Path(tempfile.mkdtemp(prefix="weft-run-")), url)
            weakref.finalize(folder, shutil.rmtree, folder.path, ignore_errors=True)
            folder.download(url, (CONFIG, ORIGIN, PLAN, RESULT, FINISHED, PEERS, *needed))
            if not cls.holds_run(folder.path):
                raise RunFolderError(f"{url} is not a run: it has no {CONFIG}. Check the bucket and the prefix.")
            return folder
        folder = cls(Path(path))
        if not (folder.path / CONFIG).is_file():
            exists = f"has no {CONFIG}" if folder.path.is_dir() else "is a file"
            what = exists if folder.path.exists() else "does not exist"
            near = _closest_run(folder.path)
            remedy = f"Did you mean {str(near)!r}?" if near else "Runs are stored in runs/ by default."
            raise RunFolderError(f"{str(path)!r} is not a run folder: it {what}. {remedy}")
        return folder

    def download(self, url: BucketPath, names: Iterable[str] | None = None, subfolder: str = "") -> None:
        """Download the entries ``names`` from ``url`` recursively, skipping missing ones. None selects all entries."""
        sizes = url.entries()
        for name in filter(sizes.__contains__, names or sizes):
            path = self.path / subfolder / name
            if sizes[name] is None:
                path.mkdir(exist_ok=True)
                self.download(url / name, subfolder=os.path.join(subfolder, name))
            else:
                (url / name).call("get_file", str(temporary_path(path)))
                temporary_path(path).replace(path)

    @staticmethod
    def holds_run(path: Path) -> bool:
        return (path / CONFIG).is_file()

    @staticmethod
    def occupied_error(path: Location, whose: str = "") -> RunFolderError:
        whose = f", {whose}" if whose else ""
        return RunFolderError(
            f"{str(path)!r} already contains a run{whose}. Choose another --run-dir, or continue that run with "
            f"`{weft_command('resume', path)}`."
        )

    @classmethod
    def create(cls, path: Path) -> RunFolder:
        """Create the folder and its parents. Raise RunFolderError if it already contains a run or is not writable."""
        folder = cls(path)
        if (path / CONFIG).exists():
            raise cls.occupied_error(path)
        folder.make()
        return folder

    def make(self) -> None:
        path = self.path
        if path.is_file():
            raise RunFolderError(f"{str(path)!r} is a file, but a run needs a folder. Choose another --run-dir.")
        try:
            self.preexisting = frozenset(os.listdir(path)) if path.exists() else frozenset()
            for each in (path, self.checkpoints, self.logs):
                each.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise RunFolderError(
                f"Cannot create the run folder {str(path)!r}: {error.strerror}. Choose a writable --run-dir."
            ) from error

    def remove_if_unused(self) -> None:
        """Remove the files that Weft created here if the run never started. The caller must hold the folder's lock."""
        if not self.began:
            self.remove(*{*RUN_FOLDER_ENTRIES, TOKEN, TOKEN_LOCK} - self.preexisting)

    def remove(self, *names: str) -> None:
        """Remove some entries, and the folder itself if it is then empty. Checkpoints need ``delete_checkpoint``."""
        for name in names:
            for each in (self.path / name, temporary_path(self.path / name)):
                with contextlib.suppress(OSError):
                    if name == CHECKPOINTS:
                        each.rmdir()
                    elif each.is_dir():
                        shutil.rmtree(each)
                    else:
                        each.unlink()
        with contextlib.suppress(OSError):
            self.path.rmdir()

    def set_aside(self, *names: str) -> Path:
        """Move some entries into a new folder next to this one, and return that folder."""
        aside = Path(tempfile.mkdtemp(prefix=f"{self.path.name}.kept-", dir=self.path.parent))
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                (self.path / name).rename(aside / name)
        return aside

    def write(self, name: str, value: Any) -> None:
        if name == PLAN:  # it quotes options and the task's warnings
            value = hide_known(as_plain(value))
        with self._writing(name):
            text = msgspec.json.format(msgspec.json.encode(value, enc_hook=str), indent=2)  # NaN becomes null
            if is_too_deep(text):
                raise RunFolderError(f"Cannot write {name}: {TOO_DEEP}. Use options that are less deeply nested.")
            write_atomically(self.path / name, text + b"\n")

    def write_bytes(self, name: str, content: bytes) -> None:
        with self._writing(name):
            write_atomically(self.path / name, content)

    @contextlib.contextmanager
    def _writing(self, name: str) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise RunFolderError(
                f"Cannot write {name} in {str(self.path)!r}: {error.strerror}. Free disk space or choose another "
                "--run-dir."
            ) from error

    def write_config(self, config: Config) -> None:
        with self._writing(SECRETS):
            config = _with_options(config, partial(withhold_secrets, self.path))
        self.write(CONFIG, config.without_pickle())

    def keep_finished(self, *steps: int) -> None:
        """Protect the checkpoints of ``steps`` from --keep."""
        self.write(FINISHED, sorted(finished_steps(self.path).union(steps)))

    def config(self) -> Config:
        """Return the run's settings. Secrets that this folder does not hold for this user are placeholders."""
        try:
            config = read_config((self.path / CONFIG).read_bytes()).without_pickle()
        except msgspec.MsgspecError as error:
            raise RunFolderError(
                f"{str(self.location / CONFIG)!r} is damaged or was written by another Weft version: {error}"
            ) from error
        return _with_options(config, partial(restore_secrets, self.path))

    def origin(self) -> Origin:
        """Return the run's recorded origin, or an empty one if the folder has no origin.json."""
        try:
            return read_origin((self.path / ORIGIN).read_bytes())
        except FileNotFoundError:
            return Origin()
        except (OSError, msgspec.MsgspecError) as error:
            raise RunFolderError(
                f"{str(self.location / ORIGIN)!r} cannot be read: {error}. Remove it, then resume the run."
            ) from error

    def result(self) -> dict[str, Any] | None:
        path = self.path / RESULT
        if not path.is_file():
            return None
        try:
            return dict(decode_json(path.read_bytes()))
        except (msgspec.MsgspecError, TypeError, ValueError) as error:
            raise RunFolderError(
                f"{str(self.location / RESULT)!r} is damaged: {error}. Remove this file, then resume the run."
            ) from error

    def writer(self) -> int | None:
        """Return the PID of the process that holds this folder's lock, or None if the folder is not locked."""
        if self.url:
            _, holder = newest_claim(self.url)
            return holder.pid if time.time() - holder.renewed_at < holder.lease_s else None
        return self._holder(LOCK)

    def _holder(self, name: str) -> int | None:
        try:
            with (self.path / name).open() as file:
                try:
                    fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
                except BlockingIOError:
                    return int(file.read().strip() or 0)
        except OSError:  # the lock file is missing or unreadable
            pass
        return None

    @contextlib.contextmanager
    def locked(self, name: str = LOCK) -> Iterator[None]:
        """Lock the folder until the context or the process exits. Raise RunFolderError if that is not possible."""
        try:
            file = (self.path / name).open("a+")
        except OSError as error:
            remedy = remedy_for(error) or "Choose another run folder"
            raise RunFolderError(f"Cannot write in {str(self.path)!r}: {error.strerror}. {remedy}.") from error
        with file:
            for _ in range(LOCK_ATTEMPTS):
                try:
                    fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    break
                except BlockingIOError:
                    # ``writer`` holds a shared lock for a moment, as when `weft report --watch` polls.
                    if self._holder(name) is None:
                        time.sleep(0.01)
            else:
                file.seek(0)
                raise RunFolderError(
                    f"The run in {str(self.location)!r} is still active (process {file.read().strip()}). Wait for "
                    "it to finish, or stop it first."
                )
            with contextlib.suppress(OSError):  # `weft ckpt prune` must work on a full disk
                file.truncate(0)
                os.write(file.fileno(), str(os.getpid()).encode())
            yield
