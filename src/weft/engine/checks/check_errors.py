"""The handling of an error inside a check, which must neither end nor hang the run."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from weft.engine.context import Context, StepAbandoned
from weft.errors import CommError, LostState, WeftError
from weft.resilience.failure_policy import BrokenCheck
from weft.utils.tracebacks import one_line
from weft.verification import FATAL, Check


def describe_error(error: Exception) -> str:
    return f"The check raised an error on its trial batch ({type(error).__name__}: {one_line(error)})."


@contextmanager
def containing_errors(ctx: Context, check: Check, is_joint: bool) -> Iterator[None]:
    """Skip the rest of the block after an error, and record ``check`` as not checked.

    A fatal mismatch and a lost peer are still raised, as is Weft's rejection of a split model.

    Args:
        is_joint: Whether the block runs collectives. The other ranks may then be waiting in one, so this rank raises
            BrokenCheck, and the launcher restarts the workers with the check in ``Findings.unchecked``.
    """
    expected = (WeftError,) if is_joint else (CommError, StepAbandoned, LostState, FATAL.get(check, CommError))
    try:
        yield
    except expected:
        raise
    except Exception as error:
        if is_joint:
            raise BrokenCheck(check, describe_error(error)) from error
        ctx.verifier.skipped(check, describe_error(error))
