"""Every error that Weft raises on purpose.

WeftError                     .code = exit status of the command line
├── ConfigError               the request is impossible; found before any worker starts (also a ValueError)
│   ├── UnknownName           a task, pattern, option or value that does not exist; names the nearest that does
│   ├── UnknownArgument       a keyword that the function does not have; says where it belongs (also a TypeError)
│   └── Incompatible          two settings that must not go together
├── TaskError                 the user's task returned or did the wrong thing
├── DataError                 the data cannot be cut or read as asked
├── RunFolderError            a folder that is not a run, or a run that cannot be used so
├── CheckpointError           a checkpoint cannot be written or found
│   └── DamagedCheckpoint     its bytes are not those that were saved (names the file and the tensor)
├── NotEquivalent             the layout's gradients are not those of one process (`--check-equivalence`)
├── CommError                 between members
│   ├── PeerLost              the other side is gone
│   ├── PeerFailed            the other side has ended by a mistake of its own, which ends the run
│   ├── DeadlineExceeded      the other side did not come in time
│   ├── Mismatch              ranks called with different operations, shapes or dtypes
│   └── AddressInUse          the port is taken
├── MemberFailed              a member of the run raised or died; leads with the culprit
└── Interrupted               the user stopped the run; says how to resume
    └── Paused                the run has come to where it was to pause, and is evaluated and saved there
"""

from __future__ import annotations

import difflib
import errno
import re
from collections.abc import Iterable
from typing import Any

from weft.utils.safe_text import sanitize


class WeftError(Exception):
    """The base class. Messages often quote user input, so passwords are hidden and control characters escaped."""

    code = 1
    told = False  # another process of the run has told the user

    def __init__(self, message: str) -> None:
        self.message = sanitize(message)
        super().__init__(self.message)


class ConfigError(WeftError, ValueError):
    code = 2


class UnknownName(ConfigError):
    """``UnknownName("pattern", "alreduce", ["allreduce"])``: value, what was possible, what to do."""

    @classmethod
    def of(
        cls, what: str, value: str, choices: Iterable[str], hint: str = "", shown: Iterable[str] = ()
    ) -> UnknownName:
        """``shown``: the choices as they are written, where that takes more than the name."""
        names = sorted(choices)
        near = difflib.get_close_matches(value, names, n=1) or difflib.get_close_matches(value.lower(), names, n=1)
        ask = f" Did you mean {near[0]!r}?" if near else ""
        have = f" Possible: {', '.join(shown or names)}." if names else ""
        return cls(f"unknown {what} {value!r}.{ask}{have}{' ' + hint if hint else ''}")


class UnknownArgument(ConfigError, TypeError):
    pass


class Incompatible(ConfigError):
    pass


class TaskError(WeftError):
    code = 2


class DataError(WeftError):
    code = 2


class RunFolderError(WeftError):
    code = 2


class CheckpointError(WeftError):
    code = 2


class DamagedCheckpoint(CheckpointError):
    pass


class NotEquivalent(WeftError):
    """``parameter``: the one whose gradient differs most."""

    code = 3

    def __init__(self, message: str, *, parameter: str = "") -> None:
        super().__init__(message)
        self.parameter = parameter


class CommError(WeftError):
    """``ranks`` are the members to blame, where they are known."""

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
    """``member`` is the first that failed; ``cause`` one line; ``traceback`` its own, if it could still speak; ``page``: of a
    hang, where each rank stood and what it did last."""

    def __init__(self, message: str, *, member: int = -1, cause: str = "", traceback: str = "", page: str = "") -> None:
        super().__init__(message)
        self.member = member
        self.cause, self.traceback, self.page = map(sanitize, (cause, traceback, page))


class Interrupted(WeftError):
    code = 130


class Paused(Interrupted):
    pass


_NO_ROOM = "Free space, keep fewer checkpoints, or put the run folder on a larger disk"
_NO_RIGHT = "Make it writable, or choose another run folder"
_CURES = {
    **dict.fromkeys((errno.ENOSPC, errno.EDQUOT, errno.EFBIG), _NO_ROOM),
    **dict.fromkeys((errno.EROFS, errno.EACCES, errno.EPERM), _NO_RIGHT),
    **dict.fromkeys((errno.ENOTDIR, errno.EEXIST, errno.EISDIR), "Something is in the way: choose another path"),
    errno.ENOENT: "Check the path",
    errno.EIO: "The disk may be damaged: look into it, or choose another run folder",
    errno.EMFILE: "Allow more open files (ulimit -n)",
}


def cause_of(error: WeftError) -> str:
    """Without who met it, and what became of the run."""
    return getattr(error, "cause", "") or error.message


def kind_of(cause: str) -> str:
    """The same for failures of several runs that have one cause, whichever worker met it at whichever step."""
    return re.sub(r"\d+", "N", cause.strip())


def cure_of(error: OSError) -> str:
    """What to do when a disk refuses; empty for errors that are not of files."""
    return _CURES.get(error.errno or 0, "")


def to_wire(error: BaseException, traceback: str = "") -> dict[str, Any]:
    """An error as plain data, so that another process can raise it again."""
    kind = type(error).__name__
    ranks = list(getattr(error, "ranks", ()))
    return {"kind": kind, "message": sanitize(str(error)), "traceback": sanitize(traceback), "ranks": ranks}


def from_wire(data: dict[str, Any]) -> WeftError:
    """The same error, if it is one of ours; else a WeftError that carries the foreign traceback."""
    kind = globals().get(data["kind"])
    if isinstance(kind, type) and issubclass(kind, WeftError):
        if issubclass(kind, CommError):
            return kind(data["message"], tuple(data.get("ranks", ())))
        return kind(data["message"])
    return WeftError(f"{data['kind']}: {data['message']}")
