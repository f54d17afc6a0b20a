"""Stores a study in an Optuna journal or database, so that several launchers can work on it together.

A launcher holds a file lock for each trial that it runs, and the lock is released if the launcher dies. A trial that is
marked as running but is not locked has therefore been abandoned. No heartbeat is needed to detect that.
"""

from __future__ import annotations

import fcntl
import functools
import time
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Any, TypeVar, cast

import msgspec
import optuna
from optuna.exceptions import DuplicatedStudyError
from optuna.storages.journal import JournalFileBackend, JournalFileOpenLock, JournalStorage
from optuna.trial import TrialState

from weft.clusters.interrupts import Interrupts
from weft.errors import ConfigError, DeadlineExceeded, RunFolderError, WeftError, remedy_for
from weft.events import truncate_partial_line
from weft.storage.bounded_json import TOO_DEEP, is_too_deep
from weft.storage.secrets_file import restore_secrets, withhold_secrets
from weft.tools.tuning.database_url import DatabaseURL
from weft.tools.tuning.definition import FORMAT, Definition, StudyRequest
from weft.tools.tuning.results import Trial, trial_folder
from weft.tools.tuning.sampling import directions, frozen
from weft.utils.redaction import without_secrets
from weft.utils.safe_text import hide_passwords

T = TypeVar("T")
F = TypeVar("F", bound=Callable[..., Any])

JOURNAL = "study.journal"
LOCKS = ".locks"
KEY = "weft"  # the key of Weft's user attributes in Optuna, and the default study name
LOCK_S = 120.0
CREATION_S = 10.0  # the wait for another launcher to define the study that it has just created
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


def _operation(method: F) -> F:
    """Decorate a method that uses Optuna's storage. It must be idempotent, because a database may need a retry."""

    @functools.wraps(method)
    def call(self: Storage, *args: Any) -> Any:
        if self._database:
            return self._database.call(lambda: method(self, *args))
        with self._explained():
            return method(self, *args)

    return cast(F, call)


class Storage:
    """The storage of a study's definition and trials. Call the methods that write only inside ``with locked()``.

    Args:
        folder: The folder for the study's locks and runs.
        url: A database URL, which may end in #NAME to select one of several studies. If it is empty, the study is
            stored in a journal file in ``folder``.
        warn: Called when the database becomes unavailable.
        interrupts: The signal handler that can end a wait for the database.
    """

    def __init__(
        self,
        folder: Path,
        url: str = "",
        warn: Callable[[str], None] = warnings.warn,
        interrupts: Interrupts | None = None,
    ) -> None:
        self.folder = folder
        self.url = url
        parsed = DatabaseURL(url)
        self.shown = parsed.shown or str(folder)
        self._name = parsed.name or KEY
        self._lock_s = LOCK_S
        self._database = None
        if url:
            from weft.tools.tuning.database import OUTAGE_S, Database  # SQLAlchemy is slow to load

            self._database = Database(parsed, warn, interrupts or Interrupts())
            self._lock_s += OUTAGE_S  # the lock's holder may be waiting for the database
        self._backend: optuna.storages.BaseStorage | None = None
        self._own_request = StudyRequest()  # this launcher's secrets, in case the folder cannot keep them

    # -- reading

    @_operation
    def definition(self) -> Definition | None:
        """Return the study's definition, or None if the study does not exist yet."""
        if not self.url and not (self.folder / JOURNAL).exists():
            return None
        names = optuna.get_all_study_names(self._connect())
        if self._name not in names and (self.url or not names):
            return None
        study = self._study()
        has_trials = bool(study.get_trials(deepcopy=False))  # read first, as another launcher may be creating the study
        saved = study.user_attrs.get(KEY)
        if saved is None and not has_trials:
            return None
        if saved is None or saved["format"] != FORMAT:
            by = f"another version of Weft (format {saved['format']}, not {FORMAT})" if saved else "another program"
            raise RunFolderError(
                f"The study {self.shown} was written by {by}. Open it with that software, or choose another --study."
            )
        definition = _convert(saved, Definition)
        restored = definition.with_options(restore_secrets(self.folder, definition.request.options))
        return restored.with_secrets_of(self._own_request)

    @_operation
    def trials(self) -> list[Trial]:
        return [_convert(each.user_attrs[KEY], Trial) for each in self._study().get_trials(deepcopy=False)]

    @_operation
    def unreported_trials(self) -> set[int]:
        """Return the numbers of the trials whose final state has not been reported to Optuna yet."""
        return {each.number for each in self._study().get_trials(deepcopy=False, states=[TrialState.RUNNING])}

    # -- writing

    def reserve(self, definition: Definition) -> Definition | None:
        """Create an empty study in the database, or return the definition of a launcher that has just created it.

        This needs no lock. Launchers that start together share no lock until they have agreed on a folder.
        """
        if names := definition.searched_secrets:
            raise ConfigError(
                f"The choices of {names[0]} include a secret, which every reader of the database would see. Pass the "
                "secret with -t instead, or use a folder as the --study."
            )
        if not self._create(definition):
            until = time.monotonic() + CREATION_S
            while self.definition() is None and time.monotonic() < until:
                time.sleep(0.1)
        return self.definition()

    @_operation
    def _create(self, definition: Definition) -> bool:
        with suppress(DuplicatedStudyError):
            optuna.create_study(storage=self._connect(), study_name=self._name, directions=directions(definition.goals))
            return True
        return False

    def define(self, definition: Definition) -> None:
        """Store ``definition``. Its secrets go to a private file in the study's folder."""
        self._own_request = definition.request
        with self._explained():
            options = withhold_secrets(self.folder, definition.request.options)
        self._define(definition.with_options(options))

    @_operation
    def _define(self, definition: Definition) -> None:
        if not self.url:
            self._create(definition)
            # Each trial has its own hyperparameters, and an earlier release has also stored the options.
            earlier = self._study().user_attrs.get(KEY, {}).get("request", {})
            if definition.searched_secrets or without_secrets(earlier) != earlier:
                (self.folder / JOURNAL).chmod(0o600)
        self._study().set_user_attr(KEY, msgspec.to_builtins(definition))

    @_operation
    def add(self, trial: Trial, definition: Definition) -> None:
        if (folder := trial_folder(self.folder, trial.number)).exists():
            raise RunFolderError(
                f"{str(folder)!r} exists but is not a trial of the study {self.shown}. Move it, or choose another "
                "folder."
            )
        new = frozen(trial, definition)
        new.set_user_attr(KEY, msgspec.to_builtins(trial))
        study = self._study()
        if self._database:
            self._database.wait_for_commits(self._name)
        if len(study.get_trials(deepcopy=False)) <= trial.number:  # an earlier attempt may have added it
            study.add_trial(new)

    @_operation
    def update(self, trial: Trial) -> None:
        backend = self._connect()
        key = backend.get_trial_id_from_study_id_trial_number(backend.get_study_id_from_name(self._name), trial.number)
        backend.set_trial_user_attr(key, KEY, msgspec.to_builtins(trial))

    @_operation
    def tell(self, trial: Trial, definition: Definition) -> None:
        values = [trial.metrics[goal.metric] for goal in definition.goals] if trial.state == "finished" else None
        self._study().tell(trial.number, values, STATES[trial.state], skip_if_finished=True)

    # -- locks

    @contextmanager
    def locked(self) -> Iterator[None]:
        began = time.monotonic()
        while (lock := self.claim("study")) is None:
            waited_s = time.monotonic() - began
            if waited_s > self._lock_s:
                raise DeadlineExceeded(
                    f"Another `weft tune` process has held the lock of the study {self.shown} for {waited_s:.0f} s. "
                    "That process may be suspended. Resume or kill it."
                )
            if self.url and waited_s > 1:
                self.definition()  # if an outage delays the lock's holder, report it and time out here too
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
        if self._backend is None and self._database:
            self._backend = self._database.connect()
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
        except Exception as error:  # a damaged journal can raise anything
            why = hide_passwords(f"{type(error).__name__}: {error}").splitlines()[0]
            raise RunFolderError(
                f"{str(self.folder / JOURNAL)!r} is damaged or is not a Weft study ({why}). Restore it from a backup, "
                "or choose another --study. The run folders of the trials are not affected."
            ) from error
