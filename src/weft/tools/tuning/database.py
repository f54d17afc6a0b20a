"""The connection to a study's SQL database. It reconnects, limits every wait, and explains errors."""

from __future__ import annotations

import re
import threading
import time
import weakref
from collections.abc import Callable
from concurrent.futures import Future, wait
from typing import Any, TypeVar

import optuna
import sqlalchemy
from sqlalchemy.exc import DBAPIError, OperationalError

from weft.clusters.interrupts import Interrupts
from weft.errors import ConfigError, DeadlineExceeded, Interrupted, WeftError
from weft.internals.integrations import STUDY_DATABASE
from weft.storage.bounded_json import TOO_DEEP
from weft.tools.tuning.database_url import DatabaseURL
from weft.utils.manual_pages import with_page

T = TypeVar("T")

OUTAGE_S = 300.0  # the timeout for one operation, with all of its attempts
STOPPING_S = 3.0  # the same after Ctrl-C
RETRY_S = 0.5
FIRST_RETRIES = 8  # before the first connection, when a wrong URL is more likely than an outage
CHECK_SERVER = "Check that the server is running, and that this machine can reach its host and port."
#: Advice for the errors that waiting does not fix. Drivers share no error codes, so the keys match their messages.
ADVICE = {
    "^(ModuleNotFound|Import)Error": (
        "Install its driver. For PostgreSQL, run `pip install 'psycopg[binary]'` and use postgresql+psycopg://."
    ),
    "^(NoSuchModule|Argument)Error|invalid literal": "A study needs an SQL database or a local folder.",
    "authentication failed|no password|pg_hba|Access denied|role .* does not exist": "Check the user and password.",
    "database .* does not exist|Unknown database": "Create the database first. Weft creates only its tables.",
    "permission denied|command denied|read-?only": "Allow this user to create and write tables in the database.",
    "unable to open database|not a database": "Check the file's path, and that its folder exists and is writable.",
    "No space left|is full": "Free space on the database's disk.",
}


class Database:
    """A study's database. ``warn`` is called once for each outage."""

    def __init__(self, url: DatabaseURL, warn: Callable[[str], None], interrupts: Interrupts) -> None:
        STUDY_DATABASE.require()
        self._interrupts = interrupts
        self._url = url
        self._warn = warn
        self._engine: Any = None

    def connect(self) -> optuna.storages.BaseStorage:
        """Open Optuna's storage, which creates any missing tables. Use both only within ``call``."""
        backend = optuna.storages.get_storage(self._url.address)
        self._engine = backend._backend.engine  # type: ignore[attr-defined]
        sqlalchemy.event.listen(self._engine, "handle_error", _raise_disconnect)
        weakref.finalize(self, self._engine.dispose)
        return backend

    def wait_for_commits(self, study: str) -> None:
        """Wait until the server has committed or discarded any new trial from a connection that was lost."""
        with self._engine.begin() as connection:  # Optuna locks this row while it adds a trial
            connection.execute(
                sqlalchemy.text("UPDATE studies SET study_name = study_name WHERE study_name = :name"), {"name": study}
            )

    def call(self, operation: Callable[[], T]) -> T:
        """Run ``operation``, and repeat it while the database is unavailable.

        It must be idempotent, because a connection can drop between a commit and its acknowledgment.
        """
        began = time.monotonic()
        retries = 0
        why = "no response"
        while True:
            attempt = self._start(operation)
            while not wait([attempt], RETRY_S).done:
                self._keep_waiting(began, why)
            error = attempt.exception()
            if error is None or isinstance(error, WeftError):
                return attempt.result()
            why = self._check_transient(error, retries)
            if self._engine and not retries:
                text = f"The database is unavailable ({why}). Retrying for up to {OUTAGE_S:g} s."
                self._warn(with_page(text, "tuning"))
            retries += 1
            self._keep_waiting(began, why)
            time.sleep(RETRY_S)

    def _keep_waiting(self, began: float, why: str) -> None:
        """Raise if the time is up, or if the user wants to stop."""
        if time.monotonic() - began < (STOPPING_S if self._interrupts.count else OUTAGE_S):
            return
        if self._engine:  # an attempt that still hangs must not write once the study's lock is released
            sqlalchemy.event.listen(self._engine, "commit", _reject_commit)
        if self._interrupts.count:
            raise Interrupted("Stopped while waiting for the database.")
        raise DeadlineExceeded(
            f"The database {self._url.shown} has been unavailable for {OUTAGE_S:g} s ({why}). {CHECK_SERVER}"
        )

    def _start(self, operation: Callable[[], T]) -> Future[T]:
        """Run ``operation`` in a daemon thread, because a driver waits forever for a server that does not respond."""
        future: Future[T] = Future()

        def run() -> None:
            try:
                future.set_result(operation())
            except Exception as error:
                future.set_exception(error)

        if self._url.address.startswith("sqlite"):  # it has no server, and a database in memory belongs to one thread
            run()
        else:
            threading.Thread(target=run, daemon=True).start()
        return future

    def _check_transient(self, error: BaseException, retries: int) -> str:
        """Return a description of ``error`` if another attempt may succeed. Otherwise, raise ConfigError."""
        while error.__cause__ and not isinstance(error, DBAPIError | ConnectionError):
            error = error.__cause__
        text = f"{type(error).__name__}: {getattr(error, 'orig', error)}"
        if isinstance(error, RecursionError):  # Optuna decodes a database's JSON before Weft can check its depth
            text = TOO_DEEP
        why = self._url.redact(text).splitlines()[0]
        advice = next((advice for cause, advice in ADVICE.items() if re.search(cause, text)), "")
        if not advice:
            is_outage = isinstance(error, OperationalError | ConnectionError)
            # Launchers that start together all create Optuna's tables, and all but one of them get an error.
            is_starting = not self._engine and isinstance(error, DBAPIError) and retries < FIRST_RETRIES
            if is_starting or (self._engine and is_outage):
                return why
            advice = CHECK_SERVER if is_outage else "Check that it holds an intact study, or choose another --study."
        if not self._engine and not self._url.shown.startswith(self._url.address):
            advice += " In a password, write @ as %40 and # as %23."
        raise ConfigError(f"Cannot use the database {self._url.shown} ({why}). {advice}")


def _raise_disconnect(context: sqlalchemy.engine.ExceptionContext) -> None:
    """Raise a lost connection as an error that Optuna does not catch. Its own retry could add a trial twice."""
    if context.is_disconnect:
        raise ConnectionError(context.original_exception)


def _reject_commit(connection: sqlalchemy.Connection) -> None:
    connection.invalidate()
    raise ConnectionError("the operation was abandoned")
