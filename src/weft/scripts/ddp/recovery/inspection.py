"""Keeps an error in the inspection of a script's objects from ending its training."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from weft.utils.tracebacks import one_line
from weft.verification import Check, Verifier


class Inspection:
    """The reads on which ``check`` depends. If one of them fails, it is recorded as not checked.

    Attributes:
        failures: The reason for each subject that could not be inspected.
    """

    def __init__(self, verifier: Verifier, check: Check) -> None:
        self.verifier = verifier
        self.check = check
        self.failures: dict[str, str] = {}

    @contextlib.contextmanager
    def of(self, subject: str) -> Iterator[None]:
        """Skip the rest of the block after an error. It must not contain a collective, as one rank may fail alone."""
        try:
            yield
        except Exception as error:
            self.fail(subject, describe_error(error))

    def fail(self, subject: str, reason: str) -> None:
        self.failures.setdefault(subject, reason)
        self.verifier.skipped(self.check, f"Weft could not inspect {subject} ({reason}).")


def describe_error(error: Exception) -> str:
    return f"{type(error).__name__}: {one_line(error)}"
