"""The settings of a run, which are stored in config.json, and the run folder that holds its files."""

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
from weft.errors import RunFolderError, remedy_for
from weft.serialization.bounded_json import TOO_DEEP, decode_json, is_too_deep
from weft.utils.run_origin import Origin
from weft.utils.shell_commands import weft_command


class TaskRef(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A reference from which a process can load the task.

    Attributes:
        target: "package.module:Class" or "path/to/file.py:Class".
        pickled: The task, if it was passed as an instance. The pickle goes only to child processes, never over a
            network, and such a task cannot be resumed by name.
        from_text: Whether ``options`` are in command-line syntax (see ``options.CommandLineOptions``).
    """

    name: str
    target: str = ""
    options: dict[str, Any] = {}
    pickled: bytes = b""
    from_text: bool = False


class PipelineChoice(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The pipeline schedule and stage boundaries chosen for a run.

    The choice is stored with the run because it determines the order in which gradients are summed.
    """

    of: str  # the layout and options it was chosen for; if they change, it is chosen again
    schedule: str
    stages_per_worker: int
    items: list[int]  # the number of model parts in each stage
    why: str


class Measurements(
    msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, rename={"transport": "carrier"}
):
    """The link speeds measured before a run, and the settings chosen from them. A resumed run reuses both."""

    world: int
    transport: str
    latency_s: float = 0.0
    bytes_per_s: float = 0.0  # 0 if no measurement was needed
    compress: str = ""  # the codec that `--compress auto` selected, or "" without that option
    why: str = ""
    neighbours: dict[str, LinkSpeed] = {}  # between pipeline stages, by channel name
    pipeline: PipelineChoice | None = None


class Config(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The complete settings of a run."""

    task: TaskRef
    pattern: str
    pattern_options: dict[str, Any] = {}
    workers: int = 1
    hosts: str = ""  # the machines to reach through ssh, with their numbers of workers, as in "a:1,b:4"
    min_workers: int = 1  # the run never continues with fewer workers
    max_workers: int = 0  # the limit on concurrent workers; 0 disables joining
    join_at: str = ""  # the HOST or HOST:PORT that listens for joining workers
    steps: int | None = None
    epochs: float | None = None
    batch: int = 0  # the global batch size; 0 uses the task's default
    seed: int = 0
    dtype: str = "auto"  # "auto" keeps the task's dtypes where they are compatible (see patterns/preflight/dtypes.py)
    device: str = "auto"
    partition: str = "shuffle"
    balance: str = "none"
    link: str = "auto"
    port: int = 0
    collective: str = "auto"  # the all-reduce algorithm of message transports
    threads: int = 1
    deadline_s: float = 60.0
    save_every: int | None = None  # None: automatic (see driver/planning/saving.py); 0: only at the end
    eval_every: int = 0  # 0: only at the end
    keep: int = 3
    checkpoint_copy: str = ""  # the absolute path of a folder for a second copy of the checkpoints
    keep_best: str = ""  # a validation metric
    stop_early: str = ""  # a validation metric with options, such as "accuracy:patience=5"
    # None restarts after a process is killed or frozen, as long as the run makes progress (see failure_policy.decide).
    restarts: int | None = None
    attack: str = "none"  # what Byzantine workers send, for testing robust aggregation
    attackers: int = 0  # the number of Byzantine workers or clients, counted from the last
    trace: bool = False  # record spans and write trace.json at the end
    tensorboard: bool = False
    track: str = ""  # comma-separated experiment trackers
    metrics_port: int = -1  # the port for Prometheus metrics; 0 picks a free port, and -1 disables them
    insecure: bool = False
    key: str = ""  # the path of the shared encryption key
    check_equivalence: int = 0  # the number of steps to compare with a single process before the run
    tolerance: float | None = None  # for that comparison; None chooses it by dtype
    cluster: str = "local"
    faults: list[dict[str, Any]] = []
    measured: Measurements | None = None  # filled in by Weft, not by the user
    # The smallest size for which model parallelism makes another micro-batch, or gathers a model block by block. It is
    # stored because it changes the order of summation. 0 splits regardless of size.
    grain_bytes: int = 0

    def without_pickle(self) -> Config:
        """Return a copy without the pickled task.

        Unpickling can run arbitrary code, so Weft never stores the pickle in a file or sends it over a network.
        """
        return msgspec.structs.replace(self, task=msgspec.structs.replace(self.task, pickled=b""))

    def steps_per_epoch(self, num_examples: int) -> int:
        """Return the number of global batches in an epoch, including a short last batch."""
        return -(-num_examples // self.batch)

    def total_steps(self, num_examples: int | None) -> int:
        """Return the length of the run in steps. ``num_examples`` may be None only if ``steps`` is set."""
        if self.steps is not None:
            return self.steps
        assert num_examples is not None
        return max(1, round((self.epochs or 1) * self.steps_per_epoch(num_examples)))


#: Fields that a user sets by the same name, as an option of a command or an argument of ``weft.run``.
SETTING_NAMES = tuple(
    name
    for name in Config.__struct_fields__
    if name not in ("task", "pattern", "pattern_options", "cluster", "faults", "measured", "grain_bytes")
)

#: The settings that are the same for all runs of a comparison.
COMPARISON_SETTINGS = (
    "workers",
    "steps",
    "epochs",
    "batch",
    "seed",
    "dtype",
    "device",
    "partition",
    "threads",
    "deadline_s",
)
#: The settings of `weft chaos`. The others change the failure policy, depend on timing, or cannot serve two runs.
CHAOS_SETTINGS = (
    *COMPARISON_SETTINGS,
    *("link", "collective", "save_every", "eval_every", "keep_best", "stop_early", "min_workers"),
)

CONFIG, DATA, RESULT, EVENTS, PLAN = "config.json", "data.json", "result.json", "events.jsonl", "plan.json"
CHECKPOINTS, LOGS, SPANS, TENSORBOARD = "checkpoints", "logs", "spans", "tensorboard"
TRACE, REPORT, HANG = "trace.json", "report.html", "hang.txt"
ORIGIN, LEDGER = "origin.json", "privacy-ledger.json"
CHECKED_STEPS = 3  # the default for a bare --check-equivalence
EQUIVALENCE = ".equivalence"  # the folder for gradients that the equivalence check compares
LOCK = ".lock"
RUN_FOLDER_ENTRIES = (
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
    LEDGER,
)


def part_of(rank: int) -> str:
    """Return the name of the checkpoint part that ``rank`` writes."""
    return f"worker-{rank}"


def temporary_path(path: Path) -> Path:
    """Return the temporary path at which ``path`` is written before it is renamed."""
    return path.with_name(f".{path.name}.part")


def write_atomically(path: Path, data: bytes, durable: bool = False) -> None:
    """Write a file atomically. With ``durable``, the new content survives a power failure once this returns."""
    partial = temporary_path(path)
    try:
        with partial.open("wb") as file:
            file.write(data)
            if durable:
                file.flush()
                os.fsync(file.fileno())
        partial.replace(path)
        if durable:
            fsync_directory(path.parent)
    finally:
        partial.unlink(missing_ok=True)


def fsync_directory(path: Path) -> None:
    """Make new and renamed entries of the directory ``path`` survive a power failure."""
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


COMMON_PART = part_of(0)  # holds the state that is identical on all workers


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


class RunFolder:
    """The folder of one run.

    It contains config.json, plan.json, events.jsonl, result.json, checkpoints/ and logs/. origin.json records who
    started the run and where. A run on shards also has data.json with the shard indexes, and a run that hung has
    hang.txt.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.checkpoints = path / CHECKPOINTS
        self.events = path / EVENTS
        self.logs = path / LOGS
        self.preexisting: frozenset[str] = frozenset()  # entries that existed before the run
        self.began = False  # True once any process of the run has reported

    @classmethod
    def open(cls, path: str | Path) -> RunFolder:
        folder = cls(Path(path))
        if not (folder.path / CONFIG).is_file():
            exists = f"has no {CONFIG}" if folder.path.is_dir() else "is a file"
            what = exists if folder.path.exists() else "does not exist"
            near = _closest_run(folder.path)
            remedy = f"Did you mean {str(near)!r}?" if near else "Runs are stored in runs/ by default."
            raise RunFolderError(f"{str(path)!r} is not a run folder: it {what}. {remedy}")
        return folder

    @staticmethod
    def holds_run(path: Path) -> bool:
        return (path / CONFIG).is_file()

    @staticmethod
    def occupied_error(path: Path, whose: str = "") -> RunFolderError:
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
        if path.is_file():
            raise RunFolderError(f"{str(path)!r} is a file, but a run needs a folder. Choose another --run-dir.")
        try:
            folder.preexisting = frozenset(os.listdir(path)) if path.exists() else frozenset()
            for each in (folder.path, folder.checkpoints, folder.logs):
                each.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise RunFolderError(
                f"Cannot create the run folder {str(path)!r}: {error.strerror}. Choose a writable --run-dir."
            ) from error
        return folder

    def remove_if_unused(self) -> None:
        """Remove the files that Weft created here if the run never started. The caller must hold the folder's lock."""
        if self.began:
            return
        for name in set(RUN_FOLDER_ENTRIES) - self.preexisting:
            for each in (self.path / name, temporary_path(self.path / name)):
                with contextlib.suppress(OSError):
                    shutil.rmtree(each) if each.is_dir() else each.unlink()
        with contextlib.suppress(OSError):
            self.path.rmdir()

    def write(self, name: str, value: Any) -> None:
        try:
            text = msgspec.json.format(msgspec.json.encode(value, enc_hook=str), indent=2)  # NaN becomes null
            if is_too_deep(text):
                raise RunFolderError(f"Cannot write {name}: {TOO_DEEP}. Use options that are less deeply nested.")
            write_atomically(self.path / name, text + b"\n")
        except OSError as error:
            raise RunFolderError(
                f"Cannot write {name} in {str(self.path)!r}: {error.strerror}. Free disk space or choose another "
                "--run-dir."
            ) from error

    def write_config(self, config: Config) -> None:
        self.write(CONFIG, config.without_pickle())

    def config(self) -> Config:
        try:
            return decode_json((self.path / CONFIG).read_bytes(), Config).without_pickle()
        except msgspec.MsgspecError as error:
            raise RunFolderError(
                f"{str(self.path / CONFIG)!r} is damaged or was written by another version of Weft: {error}"
            ) from error

    def origin(self) -> Origin:
        """Return the run's recorded origin, or an empty one if the folder has no origin.json."""
        try:
            return decode_json((self.path / ORIGIN).read_bytes(), Origin)
        except FileNotFoundError:
            return Origin()
        except (OSError, msgspec.MsgspecError) as error:
            raise RunFolderError(
                f"{str(self.path / ORIGIN)!r} cannot be read: {error}. Remove it to continue without that information."
            ) from error

    def result(self) -> dict[str, Any] | None:
        path = self.path / RESULT
        if not path.is_file():
            return None
        try:
            return dict(decode_json(path.read_bytes()))
        except (msgspec.MsgspecError, TypeError, ValueError) as error:
            raise RunFolderError(
                f"{str(path)!r} is damaged: {error}. Remove this file, then resume the run."
            ) from error

    def writer(self) -> int | None:
        """Return the PID of the process that holds this folder's lock, or None if the folder is not locked."""
        try:
            with (self.path / LOCK).open() as file:
                try:
                    fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
                except BlockingIOError:
                    return int(file.read().strip() or 0)
        except OSError:  # the lock file is missing or unreadable
            pass
        return None

    @contextlib.contextmanager
    def locked(self) -> Iterator[None]:
        """Lock the folder until the context or the process exits. Raise RunFolderError if that is not possible."""
        try:
            file = (self.path / LOCK).open("a+")
        except OSError as error:
            remedy = remedy_for(error) or "Choose another run folder"
            raise RunFolderError(f"Cannot write in {str(self.path)!r}: {error.strerror}. {remedy}.") from error
        with file:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                file.seek(0)
                raise RunFolderError(
                    f"The run in {str(self.path)!r} is still active (process {file.read().strip()}). Wait for it to "
                    "finish, or stop it first."
                ) from None
            file.seek(0)
            file.truncate()
            file.write(str(os.getpid()))
            file.flush()
            yield
