"""Stores a study in an Optuna journal or database, so that several launchers can work on it together.

A launcher holds a file lock for each trial that it runs, and the lock is released if the launcher dies. A trial that is
marked as running but is not locked has therefore been abandoned. No heartbeat is needed to detect that.
"""

from __future__ import annotations

import fcntl
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Any, TypeVar

import msgspec
import optuna
from optuna.exceptions import DuplicatedStudyError, OptunaError
from optuna.storages.journal import JournalFileBackend, JournalFileOpenLock, JournalStorage
from optuna.trial import TrialState

from weft.errors import ConfigError, DeadlineExceeded, RunFolderError, WeftError, remedy_for
from weft.events import truncate_partial_line
from weft.storage.bounded_json import TOO_DEEP, is_too_deep
from weft.tools.tuning.database_url import DatabaseURL
from weft.tools.tuning.definition import FORMAT, Definition
from weft.tools.tuning.results import Trial, trial_folder
from weft.tools.tuning.sampling import directions, frozen

T = TypeVar("T")

JOURNAL, LOCKS = "study.journal", ".locks"
KEY = "weft"  # the key of Weft's user attributes in Optuna, and the default study name
LOCK_S = 120.0
STATES = {"finished": TrialState.COMPLETE, "pruned": TrialState.PRUNED, "failed": TrialState.FAIL}


def is_url(study: str) -> bool:
    return "://" in study


def _convert(saved: Any, kind: type[T]) -> T:
    if is_too_deep(msgspec.json.encode(saved)):
        raise ValueError(TOO_DEEP)
    return msgspec.convert(saved, kind)


class _JournalGuard(JournalFileOpenLock):
    """A stand-in for Optuna's journal lock that does not lock, but repairs the journal before each write.

    It removes the partial last line that a killed launcher may have left. Writers already hold the study's lock, and
    Optuna's own lock would block them for 30 s after a launcher is killed.
    """

    def __init__(self, path: Path) -> None:
        self.path = path

    def acquire(self) -> bool:
        with self.path.open("r+b", buffering=0) as file:
            truncate_partial_line(file)
        return True

    def release(self) -> None:
        pass


class Storage:
    """The storage of a study's definition and trials. Call the methods that write only inside ``with locked()``.

    Args:
        folder: The folder for the study's locks and runs.
        url: A database URL, which may end in #NAME to select one of several studies. If it is empty, the study is
            stored in a journal file in ``folder``.
    """

    def __init__(self, folder: Path, url: str = "") -> None:
        self.folder, self.url = folder, url
        self._database = DatabaseURL(url)
        self.shown = self._database.shown or str(folder)
        self._name = self._database.name or KEY
        self._backend: optuna.storages.BaseStorage | None = None

    # -- reading

    def definition(self) -> Definition | None:
        """Return the study's definition, or None if the study does not exist yet."""
        if not self.url and not (self.folder / JOURNAL).exists():
            return None
        with self._explained():
            names = optuna.get_all_study_names(self._connect())
            if self._name not in names and (self.url or not names):
                return None
            study = self._study()
            if (saved := study.user_attrs.get(KEY)) is None and not study.get_trials(deepcopy=False):
                return None
            if saved is None or saved["format"] != FORMAT:
                by = f"another version of Weft (format {saved['format']}, not {FORMAT})" if saved else "another program"
                raise RunFolderError(
                    f"The study {self.shown} was written by {by}. "
                    "Open it with that software, or choose another --study."
                )
            return _convert(saved, Definition)

    def trials(self) -> list[Trial]:
        with self._explained():
            return [_convert(each.user_attrs[KEY], Trial) for each in self._study().get_trials(deepcopy=False)]

    def unreported_trials(self) -> set[int]:
        """Return the numbers of the trials whose final state has not been reported to Optuna yet."""
        with self._explained():
            return {each.number for each in self._study().get_trials(deepcopy=False, states=[TrialState.RUNNING])}

    # -- writing

    def define(self, definition: Definition) -> None:
        with self._explained():
            with suppress(DuplicatedStudyError):  # an existing study is getting more trials or seeds
                optuna.create_study(
                    storage=self._connect(), study_name=self._name, directions=directions(definition.goals)
                )
            self._study().set_user_attr(KEY, msgspec.to_builtins(definition))

    def add(self, trial: Trial, definition: Definition) -> None:
        if (folder := trial_folder(self.folder, trial.number)).exists():
            raise RunFolderError(
                f"{str(folder)!r} exists but is not a trial of the study {self.shown}. Move it, or choose another "
                "folder."
            )
        new = frozen(trial, definition)
        new.set_user_attr(KEY, msgspec.to_builtins(trial))
        with self._explained():
            self._study().add_trial(new)

    def update(self, trial: Trial) -> None:
        with self._explained():
            backend = self._connect()
            key = backend.get_trial_id_from_study_id_trial_number(
                backend.get_study_id_from_name(self._name), trial.number
            )
            backend.set_trial_user_attr(key, KEY, msgspec.to_builtins(trial))

    def tell(self, trial: Trial, definition: Definition) -> None:
        values = [trial.metrics[goal.metric] for goal in definition.goals] if trial.state == "finished" else None
        with self._explained():
            self._study().tell(trial.number, values, STATES[trial.state])

    # -- locks

    @contextmanager
    def locked(self) -> Iterator[None]:
        until = time.monotonic() + LOCK_S
        while (lock := self.claim("study")) is None:
            if time.monotonic() > until:
                raise DeadlineExceeded(
                    f"Another `weft tune` process has held the lock of the study {self.shown} for {LOCK_S:g} s. That "
                    "process may be suspended. Resume or kill it."
                )
            time.sleep(0.01)
        with lock:
            yield

    def claim(self, what: int | str) -> IO[Any] | None:
        """Try to take a lock without blocking. Return the lock's open file, or None if the lock is already held.

        ``what`` is a trial number, or "study" for the whole study. Close the file to release the lock.
        """
        with self._explained():
            (self.folder / LOCKS).mkdir(parents=True, exist_ok=True)
            file = (self.folder / LOCKS / str(what)).open("a")
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                file.close()
                return None
            return file

    # -- Optuna

    def _study(self) -> optuna.Study:
        return optuna.load_study(
            study_name=self._name, storage=self._connect(), sampler=optuna.samplers.RandomSampler()
        )

    def _connect(self) -> optuna.storages.BaseStorage:
        if self._backend is None and self.url:
            self._backend = optuna.storages.get_storage(self._database.address)
        elif self._backend is None:
            path = self.folder / JOURNAL
            journal = JournalFileBackend(str(path), _JournalGuard(path))
            with path.open("rb") as file:  # Optuna skips an unreadable last line, even if it is the only one
                if file.peek(1)[:1] not in (b"", b"{"):
                    raise ValueError("the file is not an Optuna journal")
                if any(map(is_too_deep, file)):
                    raise ValueError(TOO_DEEP)
            self._backend = JournalStorage(journal)
        return self._backend

    @contextmanager
    def _explained(self) -> Iterator[None]:
        try:
            yield
        except WeftError:
            raise
        except OSError as error:
            remedy = remedy_for(error) or "The study needs a file system that supports locks (flock)"
            raise RunFolderError(f"Cannot use the study {self.shown}: {error.strerror}. {remedy}.") from error
        # each database driver has its own exceptions, and a damaged journal can raise anything
        except Exception as error:
            cause = error.__cause__ or error if isinstance(error, ImportError | OptunaError) else error
            why = self._database.redact(f"{type(cause).__name__}: {cause}").splitlines()[0]
            if isinstance(error, RecursionError):  # Optuna decodes a database's JSON before Weft can check its depth
                why = TOO_DEEP
            if self.url:
                raise ConfigError(
                    f"Cannot use the database {self.shown} ({why}). Check the URL, and that its driver is installed. "
                    "A study needs an SQL database or a local folder."
                    + (" In a password, write @ as %40 and # as %23." if self.shown != self.url else "")
                ) from None  # the driver's error may quote the password
            raise RunFolderError(
                f"{str(self.folder / JOURNAL)!r} is damaged or is not a Weft study ({why}). Restore it from a backup, "
                "or choose another --study. The run folders of the trials are not affected."
            ) from error
