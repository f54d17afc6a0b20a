"""Identifies a call of ``train()`` or ``fit()`` among the calls of the script's earlier starts.

A counter cannot do this, because a restarted script may skip the experiments that it has finished.

The identity includes the variables of the loops around the call. Stored checkpoints depend on it, so it is frozen.
"""

from __future__ import annotations

import ast
import contextlib
import dataclasses
import linecache
import sys
import traceback
import zlib
from collections.abc import Collection, Iterator, Mapping
from functools import cache
from itertools import islice
from pathlib import Path, PurePath
from types import FrameType
from typing import Any, NamedTuple

import msgspec
import numpy as np
from torch import Tensor
from torch.utils.data import DataLoader

from weft.engine.inspection.fingerprints import fingerprint, sampled, short_digest
from weft.engine.inspection.object_parts import PLAIN
from weft.engine.inspection.traversal import Limits, Node, Traversal, children
from weft.errors import Incompatible
from weft.scripts.argument_files import Digests
from weft.scripts.hints import is_script_file
from weft.utils.name_lists import abbreviate_names
from weft.utils.tracebacks import is_own

MODEL = "the model's parameters"  # the setting that holds their names and shapes
#: The hints that differ between the starts of a script that sets no seed, or that has the time in a folder's name.
UNSTABLE = frozenset({"initial weights", "random state", "seed", "folders", "line"})
DATA_LIMITS = Limits(depth=6)
DATA_VALUES = 500
DATA_ITEMS = 8  # of each list


class Call(msgspec.Struct, kw_only=True):
    """The description of a call, which is stored next to its checkpoints.

    Attributes:
        code: A checksum of each of the script's modules.
        loops: A digest of the variables of each loop around the call.
        may_repeat: Whether the script can make several calls with the same ``loops`` from one line.
        settings: Digests that are equal at every start of the same call.
        hints: Digests that usually are. They include "line".
        choices: The result of ``Framework.first_choices``.
        files: The digests of the files that the arguments name, or None if an earlier release has saved the call.
        launch_id: That of the latest launch that has made the call.
    """

    command: list[str]
    workers: int
    code: dict[str, int]
    loops: list[str]
    may_repeat: bool
    settings: dict[str, str]
    hints: dict[str, str]
    choices: dict[str, Any] = {}
    files: Digests | None = None
    launch_id: str = ""
    has_checkpoint: bool = False
    is_finished: bool = False

    def is_edited_since(self, other: Call) -> bool:
        return any(other.code.get(name, checksum) != checksum for name, checksum in self.code.items())


class Match(NamedTuple):
    """The folder of an earlier call or None, and the settings that the user has changed since."""

    folder: str | None = None
    changed: Collection[str] = ()


def match(call: Call, earlier: Mapping[str, Call], length: Collection[str]) -> Match:
    """Return the earlier call that ``call`` repeats. Raise Incompatible if that is ambiguous.

    Args:
        earlier: The calls that this start of the script has not repeated yet, by folder, oldest first.
        length: The settings that only decide how long a call trains.
    """
    peers = {folder: each for folder, each in earlier.items() if each.loops == call.loops}
    alike = {folder: each for folder, each in peers.items() if each.settings == call.settings}
    if alike:
        return _match_by_hints(call, alike)
    if call.may_repeat:
        return Match()

    # The script makes one call from this line, so its settings have changed.
    for folder, other in peers.items():
        is_edited = call.is_edited_since(other)
        changed = _differing(call.settings, other.settings)
        is_same_line = other.hints["line"] == call.hints["line"]
        if not other.has_checkpoint or not (is_same_line or (is_edited and MODEL not in changed)):
            continue
        is_deliberate = is_edited or other.workers != call.workers or changed <= set(length)
        if MODEL in changed or not is_deliberate:
            raise Incompatible(
                f"This call differs in {abbreviate_names(sorted(changed))} from the one that the same line has saved "
                f"in {folder}, so it may be another experiment. To resume, restore those settings. To start over, "
                "delete that folder or choose another --run-dir."
            )
        return Match(folder, changed)
    return Match()


def _match_by_hints(call: Call, alike: Mapping[str, Call]) -> Match:
    differences = {folder: _differing(call.hints, each.hints) for folder, each in alike.items()}
    fewest = min(map(len, differences.values()))
    best = [folder for folder in alike if len(differences[folder]) == fewest]
    folder = best[0]
    differing = differences[folder]
    if call.is_edited_since(alike[folder]) and len(best) == 1 and not call.loops:
        differing -= {"line"}
    is_only_call = not call.may_repeat and "line" not in differing
    if not differing <= UNSTABLE:  # other data or attributes, which only the script's one unfinished call may have
        return Match(folder if is_only_call and not call.loops and not alike[folder].is_finished else None)
    if is_only_call or differing <= {"line"}:
        return Match(folder)

    # A script does not skip an unfinished call. It may skip a finished one, for one that looks just like it.
    is_clear = len(best) == 1 and (len(alike) > 1 or not alike[folder].is_finished)
    if is_clear or not any(alike[each].has_checkpoint for each in best):
        return Match(folder)
    raise Incompatible(
        f"Cannot tell whether this call repeats the one in {' or '.join(best)}. It has the same settings and data, but "
        f"differs in its {', '.join(sorted(differing))}. Seed the script and give its calls stable folders, or make "
        "them in a `for` loop over numbers. To train it from the start, delete the folder."
    )


def _differing(ours: Mapping[str, str], theirs: Mapping[str, str]) -> set[str]:
    return {name for name in ours.keys() & theirs.keys() if ours[name] != theirs[name]}


# -- the place in the script


class Place(NamedTuple):
    line: str
    loops: list[str]
    may_repeat: bool


def current_place() -> Place:
    """Describe the lines that lead to the current call, and the iterations of the loops around them."""
    lines = []
    loops: list[str] = []
    may_repeat = False
    for frame, number in traceback.walk_stack(sys._getframe()):
        file = frame.f_code.co_filename
        if is_script_file(file) and not is_own(file):
            lines.append((frame.f_code.co_name, number))
        if not is_own(file):
            for names in _loops_around(frame):
                digests = [_plain_digest(frame.f_locals.get(name)) for name in names]
                loops += filter(None, digests)
                may_repeat |= not digests or not all(digests)
        if frame.f_code.co_name == "<module>" and frame.f_globals.get("__name__") == "__main__":
            break
    return Place(short_digest(lines), loops, may_repeat)


def _loops_around(frame: FrameType) -> Iterator[list[str]]:
    """Yield the names of the variables of each loop that ``frame`` is in. A ``while`` loop has none."""
    code = frame.f_code
    for node in _loops_in(code.co_filename):
        first = node.body[0].lineno if isinstance(node, ast.For | ast.While) else node.lineno
        if node.lineno < code.co_firstlineno or not first <= frame.f_lineno <= node.end_lineno:
            continue
        if isinstance(node, ast.While):
            yield []
            continue
        clauses = [node] if isinstance(node, ast.For) else node.generators
        for loop in clauses:
            names = [name.id for name in ast.walk(loop.target) if isinstance(name, ast.Name)]
            if isinstance(node, ast.For) or names[0] in frame.f_locals:  # a comprehension may have its own frame
                yield names


@cache
def _loops_in(file: str) -> list[Any]:
    kinds = (ast.For, ast.While, ast.ListComp, ast.SetComp, ast.DictComp, ast.GeneratorExp)
    try:
        return [node for node in ast.walk(ast.parse("".join(linecache.getlines(file)))) if isinstance(node, kinds)]
    except (SyntaxError, ValueError, RecursionError):  # the file may have been edited since it was imported
        return []


def _plain_digest(value: Any) -> str:
    """Return a digest of plain values, arrays, paths and dataclasses, and "" for any other object."""

    def as_plain(other: Any) -> Any:
        if dataclasses.is_dataclass(other):
            return vars(other)
        if isinstance(other, PurePath):
            return str(other)
        raise TypeError

    try:
        return fingerprint(value, default=as_plain)[:8]
    except Exception:  # the script may hold any object, such as a cyclic list or a dead proxy
        return ""


def code_checksums() -> dict[str, int]:
    checksums = {}
    for name, module in list(sys.modules.items()):
        with contextlib.suppress(Exception):  # a file may be gone, and a lazy module may fail to load
            file = getattr(module, "__dict__", {}).get("__file__")
            if isinstance(file, str) and file.endswith(".py") and is_script_file(file) and not is_own(file):
                checksums[name] = zlib.crc32(Path(file).read_bytes())
    return checksums


def data_digest(data: Any) -> str:
    """Return a digest of a sample of what a dataset or a loader holds, without the parts that raise an error."""
    values: list[Any] = []
    traversal = Traversal({"data": data}, DATA_LIMITS, depth_first=True)
    for node in islice(traversal, DATA_VALUES):
        with contextlib.suppress(Exception):
            for value in _visit_data(node, traversal):
                short_digest(value)  # an error must not cost the digest of the other values
                values.append(value)
    return short_digest(values)


def _visit_data(node: Node, traversal: Traversal) -> Iterator[Any]:
    """Yield the value that stands for ``node`` in the digest, if any, and enter its children."""
    value = node.value
    if isinstance(value, Tensor | np.ndarray):
        yield short_digest(sampled(value))
    elif isinstance(value, (*PLAIN, np.generic)):
        yield value
    elif isinstance(value, list | tuple):
        yield len(value)
        traversal.enter(node, children(value[:: 1 + len(value) // DATA_ITEMS]))
    elif isinstance(value, DataLoader):
        traversal.enter(node, children([value.dataset, value.batch_size, getattr(value.sampler, "indices", None)]))
    elif "_fingerprint" in getattr(value, "__dict__", ()):  # a table of the datasets library
        yield value._fingerprint
    elif not callable(value):
        traversal.enter(node, children(value))
