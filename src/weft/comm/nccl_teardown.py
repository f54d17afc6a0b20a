"""The release of NCCL's communicators, which must not keep a failed process from reporting its error.

A shutdown waits until the other ranks shut down too. An abort can block behind a stuck kernel of another communicator
(pytorch/pytorch#119797).
"""

from __future__ import annotations

import sys
from collections.abc import Callable


class NcclTeardown:
    """The choice between shutting a group down, aborting it, and leaving it to the exit of the process.

    Attributes:
        exits_on_error: Whether every error ends this process. A user's script may instead go on using its GPU.
    """

    def __init__(self) -> None:
        self.exits_on_error = False
        self._abandoned: list[object] = []

    def release(self, shutdown: Callable[[], object], abort: Callable[[], object], has_failed: bool = False) -> None:
        """Release a group. An exception that the caller is handling also counts as a failure."""
        if not (has_failed or self._is_handling_error()):
            shutdown()
        elif self.exits_on_error:
            self._abandoned.append(abort)  # keeps the group alive, because its destructor would abort it
        else:
            abort()

    def _is_handling_error(self) -> bool:
        error = sys.exception()
        while isinstance(error, GeneratorExit):  # a training loop is closed both after a stop and after an error
            error = error.__context__
        if self.exits_on_error:
            return error is not None
        if isinstance(error, SystemExit):
            return bool(error.code)
        return error is not None or hasattr(sys, "last_value")  # Python sets it after an uncaught exception


TEARDOWN = NcclTeardown()
