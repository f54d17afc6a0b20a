"""The user's source files as they were at launch, which a run's processes import in place of those on disk."""

import ast
import contextlib
import functools
import linecache
import os
import pickletools
import re
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import decode_source, spec_from_file_location
from pathlib import Path
from types import CodeType

from weft.config import Config, TaskRef, is_reference
from weft.utils.ast_parsing import thread_safe_parsing

INSTALLED = re.compile(r"/(site-packages|dist-packages|lib(64)?/python[\d.]+t?)(/|$)")
#: The name of a module, except for the large libraries that may be installed from a checkout.
LOCAL_MODULE = re.compile(r"(?!(weft|torch|transformers)\b)\w[\w.*]{0,200}")
PINNED: dict[str, bytes] = {}  # the files that this process imports from memory, by path


def read_run_sources(config: Config, folder: str = "") -> dict[str, bytes]:
    """Return the source files of a run's task and pattern, by path. ``folder`` is the run's working directory."""
    return read_sources(config.task, folder) | read_pattern_sources(config.pattern)


def read_pattern_sources(pattern: str) -> dict[str, bytes]:
    """Return the file of a user's pattern and the local modules that it may import, by path."""
    return read_sources(TaskRef(name="", target=pattern)) if is_reference(pattern) else {}


def read_sources(task: TaskRef, folder: str = "") -> dict[str, bytes]:
    """Return the task's file and the local modules that it may import, by path. Nothing is imported.

    ``folder`` is the working directory of the run. A file that is listed needlessly is simply never imported.
    """
    place = task.target.rpartition(":")[0]
    pending = [Path(place)] if place.endswith(".py") else []
    nearby = Path(place).resolve().parents[:2] if pending else ()  # many scripts add the parent folder to sys.path
    roots = frozenset(Path(entry) for entry in map(str, (folder, *nearby, *sys.path)) if not INSTALLED.search(entry))
    sources = {}

    @functools.cache  # many files import the same names
    def find(name: str, bases: frozenset[Path] = roots) -> None:
        """Queue the module ``name`` and its parent packages."""
        if not LOCAL_MODULE.fullmatch(name):
            return
        find(name.rpartition(".")[0], bases)
        for base in bases:
            stem = os.path.join(base, *name.split("."))
            pending.extend(map(Path, filter(os.path.isfile, (f"{stem}.py", f"{stem}/__init__.py"))))

    find(place)
    if task.pickled:  # it names its modules among any number of other strings
        local = {path.stem for root in roots for path in root.glob("*")}
        for _, value, _ in pickletools.genops(task.pickled):
            if isinstance(value, str) and value.partition(".")[0] in local:
                find(value)

    for path in pending:  # which grows meanwhile
        with contextlib.suppress(OSError, SyntaxError, ValueError, IndexError):  # the real import reports it
            file = os.path.abspath(path)
            if file in sources:
                continue
            sources[file] = path.read_bytes()
            if path.name == "__init__.py":  # the modules of a package are often imported by computed names
                pending.extend(path.parent.glob("*.py"))
            for name, level in imported_names(sources[file]):
                find(name, frozenset([path.parents[level - 1]]) if level else roots)
    return sources


@functools.lru_cache(maxsize=256)  # searches and comparisons start many runs of the same code
def imported_names(source: bytes) -> tuple[tuple[str, int], ...]:
    """Return each module name that ``source`` may import, with the number of leading dots in its import."""
    with thread_safe_parsing():
        tree = ast.parse(source)
    imports = []
    for node in ast.walk(tree):
        match node:
            case ast.alias(name) | ast.Call(args=[ast.Constant(str(name))]):  # also import_module("name")
                imports.append((name, 0))
            case ast.ImportFrom(module, names, level):
                imports += [(f"{module}.{alias.name}" if module else alias.name, level) for alias in names]
    return tuple(dict.fromkeys(imports))


def pin(sources: dict[str, bytes]) -> None:
    """Make this process and its forks import ``sources``, even if the files have changed or do not exist here."""
    PINNED.clear()
    PINNED.update(sources)
    if PinnedLoader not in sys.meta_path:
        sys.meta_path.insert(sys.meta_path.index(PathFinder), PinnedLoader)


class PinnedLoader(SourceFileLoader):
    """Finds and loads pinned files under their original paths. It reads any other file from disk."""

    @classmethod
    def find_spec(cls, name: str, path: Sequence[object] | None, target: object = None) -> ModuleSpec | None:
        tail = name.rpartition(".")[2]
        if not any(f"/{tail}" in file for file in PINNED):
            return None
        namespace = None
        portions = []  # every folder that may hold a part of the namespace
        for entry in path or sys.path:
            if not isinstance(entry, str):
                continue
            stem = os.path.abspath(Path(entry, tail))
            on_disk = PathFinder.find_spec(name, [entry])
            origin = on_disk and on_disk.origin
            for file in (f"{stem}/__init__.py", f"{stem}.py"):
                if file in PINNED and not str(origin).endswith(".so"):  # a compiled module precedes its source
                    return spec_from_file_location(name, file, loader=cls(name, file))
            if origin:
                return None
            portions.append(stem)
            if not on_disk and any(file.startswith(f"{stem}/") for file in PINNED):
                namespace = ModuleSpec(name, None)
                namespace.submodule_search_locations = portions
        return namespace

    def get_code(self, fullname: str) -> CodeType:
        source = PINNED[self.path] if self.path in PINNED else self.get_data(self.path)
        with contextlib.suppress(OSError):
            if source != self.get_data(self.path):
                print(f"{self.path} differs from its version at launch, which this run imports.", file=sys.stderr)
        code = self.source_to_code(source, self.path)
        # Tracebacks, TorchScript and Triton read the source through this cache.
        lines = [f"{line}\n" for line in decode_source(source).split("\n")]
        linecache.cache[self.path] = (len(source), None, lines, self.path)
        return code
