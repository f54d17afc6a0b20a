"""The complete description of a run: what, how, where, how long. Written to config.json; a resume starts from it."""

from __future__ import annotations

import contextlib
import difflib
import fcntl
import os
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec

from weft.cost import LinkSpeed
from weft.errors import RunFolderError, cure_of
from weft.serialization.bounded_json import TOO_DEEP, decode_json, is_too_deep
from weft.utils.run_origin import Origin
from weft.utils.shell_commands import weft_command


class TaskRef(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Where a task's class is found. ``target`` is "package.module:Class" or "path/to/file.py:Class"; a task given as a
    live object travels pickled to our own child processes (never over a network) and cannot be resumed by name.

    ``from_text``: the options were written as on the command line (see ``options.CommandLineOptions``).
    """

    name: str
    target: str = ""
    options: dict[str, Any] = {}
    pickled: bytes = b""
    from_text: bool = False


class Settled(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The pipeline that a run began with: kept, since schedule and cuts decide the order of sums."""

    of: str  # what it was chosen for: in another layout, or with other options, it is chosen anew
    schedule: str
    stages_per_worker: int
    items: list[int]  # in each stage
    why: str


class Measured(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, rename={"transport": "carrier"}):
    """What a run measured of its link before it began, and what followed: kept, so that a resume does not measure again.

    ``compress``: what `--compress auto` became; "": it was not asked for.
    """

    world: int
    transport: str
    latency_s: float = 0.0
    bytes_per_s: float = 0.0  # 0: nothing had to be measured
    compress: str = ""
    why: str = ""
    neighbours: dict[str, LinkSpeed] = {}  # of a pipeline, by the name of their channel
    pipeline: Settled | None = None


class Config(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    task: TaskRef
    pattern: str
    pattern_options: dict[str, Any] = {}
    workers: int = 1
    min_workers: int = 1  # with fewer the run waits for others to join
    max_workers: int = 0  # at most so many at once; 0: nobody joins
    join_at: str = ""  # HOST, or HOST:PORT, where others ask to
    steps: int | None = None
    epochs: float | None = None
    batch: int = 0  # joined; 0: as the task likes it
    seed: int = 0
    dtype: str = "auto"  # as the task makes its numbers, as far as they go together (patterns/preflight/dtypes)
    device: str = "auto"
    partition: str = "shuffle"
    balance: str = "none"
    link: str = "auto"
    port: int = 0
    collective: str = "auto"  # how messages all-reduce
    threads: int = 1
    deadline_s: float = 60.0
    save_every: int | None = None  # None: a tenth of the run, 25 at least; 0: only at the end
    eval_every: int = 0  # 0: only at the end
    keep: int = 3
    keep_best: str = ""  # a held-out metric
    stop_early: str = ""  # the same, with options: "accuracy:patience=5"
    restarts: int | None = (
        None  # None: as often as a member is killed whose role returns (resilience/failure_policy.RestartBudget)
    )
    attack: str = "none"  # what those who lie send, to try a robust rule
    attackers: int = 0  # how many lie: the last ones
    trace: bool = False  # record spans; trace.json at the end
    tensorboard: bool = False
    track: str = ""  # experiment trackers, with commas between them
    metrics_port: int = -1  # serve Prometheus metrics on it; 0: any free port, -1: no
    insecure: bool = False
    key: str = ""  # the file that all members hold, by which they encrypt
    check_equivalence: int = 0  # steps that are compared with one process's before the run; 0: none
    tolerance: float | None = None  # of that comparison; None: by dtype
    cluster: str = "local"
    faults: list[dict[str, Any]] = []
    measured: Measured | None = None  # not asked for: found

    def without_pickle(self) -> Config:
        """Drop the pickled task. Unpickling runs code, so a pickle never goes to or comes from a file or a network."""
        return msgspec.structs.replace(self, task=msgspec.structs.replace(self.task, pickled=b""))

    def steps_per_epoch(self, num_examples: int) -> int:
        """Global batches in a pass over the training set; the last may be smaller."""
        return -(-num_examples // self.batch)

    def total_steps(self, num_examples: int | None) -> int:
        """``num_examples``: None if a stream does not tell; the preflight then asks for steps."""
        if self.steps is not None:
            return self.steps
        assert num_examples is not None
        return max(1, round((self.epochs or 1) * self.steps_per_epoch(num_examples)))


#: Fields that a user sets by the same name, as an option of a command or an argument of ``weft.run``.
SETTING_NAMES = tuple(
    name
    for name in Config.__struct_fields__
    if name not in ("task", "pattern", "pattern_options", "cluster", "faults", "measured")
)

#: The settings that are the same for all runs of a comparison.
COMPARED = ("workers", "steps", "epochs", "batch", "seed", "dtype", "device", "partition", "threads", "deadline_s")

CONFIG, DATA, RESULT, EVENTS, PLAN = "config.json", "data.json", "result.json", "events.jsonl", "plan.json"
CHECKPOINTS, LOGS, SPANS, TENSORBOARD = "checkpoints", "logs", "spans", "tensorboard"
TRACE, REPORT, HANG = "trace.json", "report.html", "hang.txt"
ORIGIN = "origin.json"
CHECKED_STEPS = 3  # of --check-equivalence without a number
EQUIVALENCE = ".equivalence"  # gradients to be compared, before the run
LOCK = ".lock"
PARTS = (
    LOCK,
    CONFIG,
    DATA,
    RESULT,
    EVENTS,
    PLAN,
    CHECKPOINTS,
    LOGS,
    SPANS,
    TENSORBOARD,
    TRACE,
    REPORT,
    HANG,
    EQUIVALENCE,
    ORIGIN,
)


def part_of(rank: int) -> str:
    """The name of what a worker writes to a checkpoint."""
    return f"worker-{rank}"


def partial_of(path: Path) -> Path:
    """Where a file is written, until it is whole."""
    return path.with_name(f".{path.name}.part")


def write_whole(path: Path, data: bytes) -> None:
    """Nobody sees a part of it. OSError where it cannot be written: what stood there stays."""
    partial = partial_of(path)
    try:
        partial.write_bytes(data)
        partial.replace(path)
    finally:
        partial.unlink(missing_ok=True)


FIRST_PART = part_of(0)  # what all workers hold alike


def _runs_near(path: Path) -> Path | None:
    """The run that is probably meant: the one around ``path``, the newest in it, or the one beside it with almost its name."""
    for above in path.parents:
        if (above / CONFIG).is_file():
            return above
    if within := [file for file in path.glob(f"*/{CONFIG}") if file.is_file()]:
        return max(within, key=lambda file: file.stat().st_mtime).parent
    beside = {file.parent.name: file.parent for file in path.parent.glob(f"*/{CONFIG}")}
    return next((beside[name] for name in difflib.get_close_matches(path.name, beside, n=1)), None)


class RunFolder:
    """The folder of one run: config.json, plan.json, data.json (of shards: what was counted), origin.json (who began it, and where), events.jsonl, checkpoints/, logs/, result.json; hang.txt if ranks waited for each other in vain."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.checkpoints = path / CHECKPOINTS
        self.events = path / EVENTS
        self.logs = path / LOGS
        self.stood: frozenset[str] = frozenset()  # what was in it before it was made a run's
        self.began = False  # a member of the run has been heard

    @classmethod
    def open(cls, path: str | Path) -> RunFolder:
        folder = cls(Path(path))
        if not (folder.path / CONFIG).is_file():
            exists = f"holds no {CONFIG}" if folder.path.is_dir() else "is a file"
            what = exists if folder.path.exists() else "does not exist"
            near = _runs_near(folder.path)
            cure = f"Did you mean {str(near)!r}?" if near else "Runs write theirs to runs/ by default."
            raise RunFolderError(f"{str(path)!r} is not the folder of a run: it {what}. {cure}")
        return folder

    @staticmethod
    def holds_run(path: Path) -> bool:
        return (path / CONFIG).is_file()

    @staticmethod
    def taken(path: Path, whose: str = "") -> RunFolderError:
        whose = f", {whose}" if whose else ""
        return RunFolderError(
            f"{str(path)!r} holds a run already{whose}: choose another --run-dir, or `{weft_command('resume', path)}`."
        )

    @classmethod
    def create(cls, path: Path) -> RunFolder:
        """Make the folder (its parents too); refused if a run stands there already or the disk cannot be written."""
        folder = cls(path)
        if (path / CONFIG).exists():
            raise cls.taken(path)
        if path.is_file():
            raise RunFolderError(f"{str(path)!r} is a file, and a run needs a folder: choose another --run-dir.")
        try:
            folder.stood = frozenset(os.listdir(path)) if path.exists() else frozenset()
            for each in (folder.path, folder.checkpoints, folder.logs):
                each.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise RunFolderError(
                f"cannot make the run folder {str(path)!r}: {error.strerror}. Choose a writable --run-dir."
            ) from error
        return folder

    def remove_if_unused(self) -> None:
        """A run that never began leaves nothing behind, and what is not its own stays. For who holds the lock."""
        if self.began:
            return
        for name in set(PARTS) - self.stood:
            for each in (self.path / name, partial_of(self.path / name)):
                with contextlib.suppress(OSError):
                    shutil.rmtree(each) if each.is_dir() else each.unlink()
        with contextlib.suppress(OSError):
            self.path.rmdir()

    def write(self, name: str, value: Any) -> None:
        try:
            text = msgspec.json.format(msgspec.json.encode(value, enc_hook=str), indent=2)  # NaN becomes null
            if is_too_deep(text):
                raise RunFolderError(f"cannot write {name}: {TOO_DEEP}. Use options that are less deeply nested.")
            write_whole(self.path / name, text + b"\n")
        except OSError as error:
            raise RunFolderError(
                f"cannot write {name} in {str(self.path)!r}: {error.strerror}. Free the disk or choose another --run-dir."
            ) from error

    def write_config(self, config: Config) -> None:
        self.write(CONFIG, config.without_pickle())

    def config(self) -> Config:
        try:
            return decode_json((self.path / CONFIG).read_bytes(), Config).without_pickle()
        except msgspec.MsgspecError as error:
            raise RunFolderError(
                f"{str(self.path / CONFIG)!r} is damaged or of another version of Weft: {error}"
            ) from error

    def origin(self) -> Origin:
        """The run's recorded origin; an empty one if the run began before origins were recorded."""
        try:
            return decode_json((self.path / ORIGIN).read_bytes(), Origin)
        except FileNotFoundError:
            return Origin()
        except (OSError, msgspec.MsgspecError) as error:
            raise RunFolderError(
                f"{str(self.path / ORIGIN)!r} cannot be read: {error}. Remove it to go on without what it tells."
            ) from error

    def result(self) -> dict[str, Any] | None:
        path = self.path / RESULT
        if not path.is_file():
            return None
        try:
            return dict(decode_json(path.read_bytes()))
        except (msgspec.MsgspecError, TypeError, ValueError) as error:
            raise RunFolderError(f"{str(path)!r} is damaged: {error}. Remove it to resume the run.") from error

    def writer(self) -> int | None:
        """The process that runs or resumes here now, if one does."""
        try:
            with (self.path / LOCK).open() as file:
                try:
                    fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
                except BlockingIOError:
                    return int(file.read().strip() or 0)
        except OSError:  # none was ever made, or it is not ours to read
            pass
        return None

    @contextlib.contextmanager
    def locked(self) -> Iterator[None]:
        """One run at a time writes here; the lock goes with the process. Raises RunFolderError."""
        try:
            file = (self.path / LOCK).open("a+")
        except OSError as error:
            raise RunFolderError(
                f"cannot write in {str(self.path)!r}: {error.strerror}. {cure_of(error) or 'Choose another run folder'}."
            ) from error
        with file:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                file.seek(0)
                raise RunFolderError(
                    f"the run in {str(self.path)!r} is still going (process {file.read().strip()}): wait for it, or stop it first."
                ) from None
            file.seek(0)
            file.truncate()
            file.write(str(os.getpid()))
            file.flush()
            yield
