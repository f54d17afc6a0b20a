"""JSON decoding with a limit on nesting depth, for files and messages that Weft may not have written itself."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import accumulate, islice
from pathlib import Path
from typing import Any, TypeVar, overload

import msgspec

from weft.errors import RunFolderError

T = TypeVar("T")

MAX_DEPTH = 128
TOO_DEEP = f"JSON is nested more than {MAX_DEPTH} levels deep, which is Weft's limit"

_DEPTH_CHANGE = {**dict.fromkeys(b"[{", 1), **dict.fromkeys(b"]}", -1)}
_OTHER_BYTES = bytes(set(range(256)) - set(b'[]{}"'))
_NOT_OPENINGS = bytes(set(range(256)) - set(b"[{\n"))


def is_too_deep(data: bytes) -> bool:
    """Return True if ``data`` nests JSON arrays and objects more than ``MAX_DEPTH`` levels deep.

    The check counts brackets instead of parsing, so it also works on several concatenated values. For invalid JSON, it
    is reliable up to the first syntax error, which is as far as a parser would read.
    """
    if data.count(b"[") + data.count(b"{") <= MAX_DEPTH:
        return False
    skeleton = data.replace(b"\\\\", b"").replace(b'\\"', b"").translate(None, _OTHER_BYTES).replace(b'""', b"")
    outside_strings = b"".join(skeleton.split(b'"')[::2])
    return MAX_DEPTH + 1 in accumulate(map(_DEPTH_CHANGE.__getitem__, outside_strings))


def has_too_deep_line(data: bytes) -> bool:
    """Return True if a line of the JSON Lines ``data`` is nested too deeply.

    This is faster than ``is_too_deep``, because it skips the full check if every line has few opening brackets.
    """
    openings = data.translate(bytes.maketrans(b"{", b"["), _NOT_OPENINGS)
    return b"[" * (MAX_DEPTH + 1) in openings and is_too_deep(data)


@overload
def decode_json(data: bytes) -> Any: ...
@overload
def decode_json(data: bytes, type: type[T]) -> T: ...
def decode_json(data: bytes, type: Any = Any) -> Any:
    """Decode ``data`` as ``type``. Raises ``msgspec.DecodeError`` for any invalid input, including deep nesting."""
    if is_too_deep(data):
        raise msgspec.DecodeError(TOO_DEEP)
    try:
        return msgspec.json.decode(data, type=type)
    except UnicodeDecodeError as error:
        raise msgspec.DecodeError(f"JSON is not valid UTF-8: {error.reason}") from error


def read_json_lines(path: Path, type: type[T], skip: int = 0) -> Iterator[T]:
    """Yield each line of a run folder's JSON Lines file, decoded as ``type``, after skipping ``skip`` lines.

    An incomplete last line is ignored, because its writer was killed or is still writing. Raises RunFolderError for any
    other invalid line.
    """
    with path.open("rb") as file:
        for number, line in islice(enumerate(file, 1), skip, None):
            if not line.endswith(b"\n"):
                return
            try:
                value = decode_json(line, type)
            except msgspec.DecodeError as error:
                raise RunFolderError(
                    f"{str(path)!r} is damaged in line {number}: {error}. Remove that line."
                ) from error
            yield value
