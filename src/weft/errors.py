"""Weft's exceptions.

WeftError                     the base class; ``code`` is the exit status of the command line
├── ConfigError               invalid settings, found before any worker starts (also a ValueError)
│   ├── UnknownName           an unknown task, pattern, option or value; suggests the closest match
│   ├── UnknownArgument       an unexpected keyword argument (also a TypeError)
│   ├── GpuSetupError         a worker's GPU or NCCL cannot start, which a restart would not change
│   └── Incompatible          settings that cannot be combined
│       └── OutdatedLibrary   a feature needs a newer version of torch or another library
├── TaskError                 the user's task misbehaved or returned an invalid value
├── DataError                 the data cannot be read or split as requested
├── RunFolderError            a folder is not a run, or the run cannot be used as requested
├── CheckpointError           a checkpoint cannot be written or found
│   ├── DamagedCheckpoint     a checkpoint failed verification; names the file and the tensor
│   └── LostState             a restored run would compute something else, or read other data
├── NotEquivalent             the gradients differ from those of a single process (``--check-equivalence``)
├── CommError                 communication between processes failed
│   ├── PeerLost              the peer disconnected
│   ├── PeerFailed            the peer exited with an error of its own, which ends the run
│   ├── DeadlineExceeded      the peer did not respond before the timeout
│   ├── Mismatch              ranks called with different operations, shapes or dtypes
│   └── AddressInUse          the port is in use
├── MemberFailed              a process of the run raised an error or died; names the root cause first
└── Interrupted               the user stopped the run; explains how to resume
    └── Paused                the run reached its pause step, where it was evaluated and saved
"""

from __future__ import annotations

import difflib
import errno
import re
from collections.abc import Iterable
from typing import Any

from weft.utils.safe_text import sanitize
from weft.utils.urls import is_url


class WeftError(Exception):
    """The base class of Weft's exceptions.

    Attributes:
        message: The error text. It often quotes user input, so passwords are hidden and control characters escaped.
        code: The exit status of the command line.

    Example:
        try:
            weft.run("digits", workers=2)
        except weft.WeftError as error:
            print(error.message)
    """

    code = 1
    already_reported = False  # True if another process of the run has already shown this error
    bad_step: dict[str, Any] | None = None
    wire_fields: dict[str, str] | None = None  # what ``to_wire`` sends besides the message
    failure: Any = None  # the ``Failure`` of the temporary worker that has caused it, for the policies
    is_first_loss_non_finite = False  # True if that is why the preflight rejects the task

    def __init__(self, message: str) -> None:
        self.message = sanitize(message)
        super().__init__(self.message)

    def append(self, lines: str) -> None:
        """Add ``lines`` to the message."""
        self.message += f"\n{sanitize(lines)}"
        self.args = (self.message,)

    def at_bad_step(self, step: int, *ranks: int) -> WeftError:
        """Record that ``step`` was non-finite on ``ranks``, so that the launcher can replay it. Return this error."""
        self.bad_step = {"step": step, "ranks": ranks}
        return self


class ConfigError(WeftError, ValueError):
    """Raised for invalid or incompatible settings."""

    code = 2


class UnknownName(ConfigError):
    """Raised for an unknown task, pattern, option or value."""

    @classmethod
    def of(
        cls, what: str, value: str, choices: Iterable[str], hint: str = "", shown: Iterable[str] = ()
    ) -> UnknownName:
        """Create the error for an unknown ``value``, with a suggestion of the closest match.

        Args:
            what: The kind of name, such as "pattern".
            value: The name that the user gave.
            choices: The valid names.
            hint: A sentence to append to the message.
            shown: The names to list in the message. Defaults to ``choices``.
        """
        names = sorted(choices)
        near = difflib.get_close_matches(value, names, n=1) or difflib.get_close_matches(value.lower(), names, n=1)
        ask = f" Did you mean {near[0]!r}?" if near else ""
        have = f" Choose from: {', '.join(shown or names)}." if names else ""
        return cls(f"Unknown {what} {value!r}.{ask}{have}{' ' + hint if hint else ''}")


class UnknownArgument(ConfigError, TypeError):
    pass


class GpuSetupError(ConfigError):
    pass


class Incompatible(ConfigError):
    pass


class OutdatedLibrary(Incompatible):
    pass


class TaskError(WeftError):
    """Raised when a task's method misbehaves or returns an invalid value."""

    code = 2


class DataError(WeftError):
    code = 2


class RunFolderError(WeftError):
    code = 2


class BucketError(WeftError):
    """Raised when an object store refuses a request."""

    code = 2


class BucketUnavailable(BucketError):
    """Raised when an object store cannot be reached or fails, so that a later attempt may succeed."""

    code = 1


class CheckpointError(WeftError):
    code = 2


class DamagedCheckpoint(CheckpointError):
    pass


class LostState(CheckpointError):
    pass


class NotEquivalent(WeftError):
    """Raised when the equivalence check fails. ``parameter`` names the parameter whose gradient differs most."""

    code = 3

    def __init__(self, message: str, *, parameter: str = "") -> None:
        super().__init__(message)
        self.parameter = parameter


class CommError(WeftError):
    """Raised when communication fails. ``ranks`` are the processes responsible, if they are known."""

    def __init__(self, message: str, ranks: tuple[int, ...] = ()) -> None:
        super().__init__(message)
        self.ranks = ranks


class PeerLost(CommError):
    pass


class PeerFailed(CommError):
    pass


class DeadlineExceeded(CommError):
    pass


class Mismatch(CommError):
    pass


class AddressInUse(CommError, ConfigError):
    code = 2


class MemberFailed(WeftError):
    """Raised when a process of the run raises an error or dies.

    Attributes:
        member: The number of the process that caused the failure, or -1 if it is unknown.
        cause: A one-line description of the failure.
        traceback: The traceback of that process, if it could report one.
        page: After a hang, a report of where each rank was waiting and what it did last.
        signal: The signal that killed the process, or 0.
    """

    def __init__(
        self, message: str, *, member: int = -1, cause: str = "", traceback: str = "", page: str = "", signal: int = 0
    ) -> None:
        super().__init__(message)
        self.member = member
        self.signal = signal
        self.cause, self.traceback, self.page = map(sanitize, (cause, traceback, page))


class Interrupted(WeftError):
    """Raised when the user stops a run. The message explains how to resume it."""

    code = 130


class Paused(Interrupted):
    pass


_NO_SPACE = "Free disk space, keep fewer checkpoints, or put the run folder on a larger disk"
_NO_PERMISSION = "Make it writable, or choose another run folder"
_REMEDIES = {
    **dict.fromkeys((errno.ENOSPC, errno.EDQUOT, errno.EFBIG), _NO_SPACE),
    **dict.fromkeys((errno.EROFS, errno.EACCES, errno.EPERM), _NO_PERMISSION),
    **dict.fromkeys(
        (errno.ENOTDIR, errno.EEXIST, errno.EISDIR), "Another file or folder is in the way, so choose another path"
    ),
    errno.ENOENT: "Check the path",
    errno.EIO: "Check the disk for damage, or choose another run folder",
    errno.EMFILE: "Raise the limit on open files (ulimit -n)",
}


def cause_of(error: WeftError) -> str:
    """Return the one-line ``cause`` of ``error`` if it has one, and otherwise its message."""
    return getattr(error, "cause", "") or error.message


def normalize_cause(cause: str) -> str:
    """Replace each number in ``cause`` with "N", so that the same failure matches across workers and steps."""
    return re.sub(r"\d+", "N", cause.split("\nRank ")[0].strip())  # without the lists of examples


def remedy_for(error: OSError) -> str:
    """Return advice on how to fix a file system error, without a final period, or "" if none is known."""
    return _REMEDIES.get(error.errno or 0, "")


def to_wire(error: BaseException, traceback: str = "") -> dict[str, Any]:
    """Convert an error to plain data, so that another process can raise it again."""
    kind = type(error).__name__
    ranks = list(getattr(error, "ranks", ()))
    wire = {"kind": kind, "message": sanitize(str(error)), "traceback": sanitize(traceback), "ranks": ranks}
    if isinstance(error, WeftError) and type(error).__module__ != __name__:
        wire["public_kind"] = next(base.__name__ for base in type(error).__mro__ if base.__module__ == __name__)
    if isinstance(error, WeftError) and error.wire_fields:
        wire |= {name: sanitize(text) for name, text in error.wire_fields.items()}
    return wire


def from_wire(data: dict[str, Any]) -> WeftError:
    """Rebuild an error from the result of ``to_wire``.

    An exception class that Weft does not define becomes a WeftError, with the original class name in its message.
    """
    kind = globals().get(data["kind"])
    if isinstance(kind, type) and issubclass(kind, WeftError):
        if issubclass(kind, CommError):
            return kind(data["message"], tuple(data.get("ranks", ())))
        return kind(data["message"])
    return WeftError(f"{data['kind']}: {data['message']}")


def reject_urls(**paths: object) -> None:
    """Raise ConfigError if one of the named ``paths`` is a URL. Call this before making a path absolute."""
    for name, path in paths.items():
        if is_url(path):
            scheme = str(path).partition(":")[0]  # the rest may contain credentials
            raise ConfigError(
                f"{name}={scheme}://... is a URL, but only a local path is supported here. Use a path on this "
                "machine, and copy the files to or from the URL yourself."
            )
