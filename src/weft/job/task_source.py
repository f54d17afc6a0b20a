"""Discovery of the task classes in a Python file, and of the trainer in a script.

The file is parsed rather than imported, because importing it would load torch into the launcher.
"""

from __future__ import annotations

import ast
import functools
import sys
from collections.abc import Iterator, Sequence
from importlib.machinery import PathFinder
from pathlib import Path

from weft.utils.ast_parsing import thread_safe_parsing

REQUIRED = ("model", "data", "loss", "optimizer")
SHIPPED = "weft.tasks."
ABSTRACT = ("weft.Task", "weft.task.Task", "ABC", "Generic", "Protocol", "object")  # bases without the required methods
TRAINER_TASKS = ("weft.TrainerTask", "weft.trainer.task.TrainerTask")  # these require only the method ``trainer``
TRAINER_LIBRARIES = ("transformers.", "trl.")


def task_names(source: str | bytes, file: str = "") -> list[str]:
    """Return the names of the task classes in ``source``, in order of definition.

    The result is the first of these groups that is not empty:

    1. Public task classes that define or inherit all required methods.
    2. Task classes that are private or lack a required method.
    3. Classes that might be tasks, because the source of one of their base classes cannot be found.

    Like an import, this raises SyntaxError for invalid source, or ValueError for null bytes.
    """
    module = _Module(source, file)
    possible = []
    tasks = []
    complete = []
    for name in module.classes:
        line = list(_ancestors(name, module))
        methods = {method for each in line if isinstance(each, ast.ClassDef) for method in _methods(each)}
        outside = [each for each in line if isinstance(each, str)]
        if _inherits_task(outside, methods) or methods.issuperset(REQUIRED):
            tasks.append(name)
            # an external base may define all required methods
            abstract = ABSTRACT if "trainer" in methods else ABSTRACT + TRAINER_TASKS
            has_concrete_base = any(not each.endswith(abstract) for each in outside)
            if not name.startswith("_") and (has_concrete_base or methods.issuperset(REQUIRED)):
                complete.append(name)
        elif any("." in each and not is_unrelated_base(each) and module.find(each) is None for each in outside):
            possible.append(name)
    return complete or tasks or possible


def _inherits_task(external_bases: list[str], methods: set[str]) -> bool:
    """Return True if the names of a class's external bases and of its methods suggest that a base is a task."""
    if any(base.endswith("Task") or base.startswith(SHIPPED) for base in external_bases):
        return True
    return bool(methods.intersection(REQUIRED)) and any(not is_unrelated_base(base) for base in external_bases)


def runs_trainer(source: str | bytes, file: str = "") -> bool:
    """Return True if ``source`` trains with a Hugging Face ``Trainer``, a TRL trainer, or a subclass of either.

    A script that calls ``weft.attach`` does not count, because it has its own loop. Raises like ``task_names``.
    """
    module = _Module(source, file)
    nodes = list(ast.walk(module.tree))
    calls = {ast.unparse(each.func) for each in nodes if isinstance(each, ast.Call)}
    if not any(call.endswith(".train") for call in calls) or "weft.attach" in map(module.origin, calls):
        return False
    bases = {base for each in nodes if isinstance(each, ast.ClassDef) for base in _bases(each)}
    candidates = (name for name in calls | bases if module.origin(name).endswith("Trainer"))
    return any(
        isinstance(each, str) and each.startswith(TRAINER_LIBRARIES)
        for name in candidates
        for each in _ancestors(name, module)
    )


def source_of(module: str, folders: Sequence[str] | None = None) -> Path | None:
    """Find the source file of a module from its dotted name, without importing anything.

    The search uses ``folders`` if it is given, and ``sys.path`` otherwise. Returns None if the module does not exist or
    is not a .py file.
    """
    spec = None
    path = folders
    for part in module.split("."):
        spec = PathFinder.find_spec(part, path)
        if spec is None:
            return None
        path = list(spec.submodule_search_locations or ())
    origin = (spec and spec.origin) or ""
    return Path(origin) if origin.endswith(".py") else None


class _Module:
    """A module that is parsed but not executed."""

    def __init__(self, source: str | bytes, file: str) -> None:
        with thread_safe_parsing():
            self.tree = ast.parse(source, file)
        self.folder = Path(file).resolve().parent if file else None
        self.classes = {each.name: each for each in _classes(self.tree.body)}
        imported = list(_imported(self.tree))
        self.origins = dict(imported)
        self.stars = [origin.removesuffix("*") for name, origin in imported if name == "*"]

    def origin(self, base: str) -> str:
        """Return the fully qualified name of ``base``, according to this module's imports.

        For example, "w.Task" resolves to "weft.Task" after ``import weft as w``.
        """
        first, dot, rest = base.partition(".")
        if first not in self.origins and not dot:
            for star in self.stars:
                if (module := self.find(star + base)) and (base in module.classes or base in module.origins):
                    return star + base
        return self.origins.get(first, first) + dot + rest

    def find(self, origin: str) -> _Module | None:
        """Parse the module that defines ``origin``, a name such as "package.module.Class".

        Returns None if the module cannot be found or read.
        """
        name = origin.rpartition(".")[0]
        level = len(name) - len(name.lstrip("."))
        folders = [] if self.folder is None else [str([self.folder, *self.folder.parents][max(0, level - 1)])]
        if name and level == len(name):  # from . import Class
            path = Path(folders[0], "__init__.py") if folders else None
        else:
            path = source_of(name.lstrip("."), folders if level else [*folders, *sys.path]) if name else None
        try:
            return None if path is None else _read(path)
        except (OSError, SyntaxError, ValueError):  # the real import reports the error later
            return None


@functools.lru_cache(maxsize=64)
def _read(path: Path) -> _Module:
    return _Module(path.read_bytes(), str(path))


def _classes(body: list[ast.stmt]) -> Iterator[ast.ClassDef]:
    """Yield the module-level classes, including those inside ``if`` and ``try`` blocks."""
    for each in body:
        if isinstance(each, ast.ClassDef):
            yield each
        elif not isinstance(each, ast.FunctionDef | ast.AsyncFunctionDef):
            for block in ("body", "orelse", "finalbody", "handlers"):
                for inner in getattr(each, block, ()):
                    yield from _classes(inner.body if isinstance(inner, ast.ExceptHandler) else [inner])


def _imported(tree: ast.Module) -> Iterator[tuple[str, str]]:
    """Yield each imported name with its origin, such as ("T", "weft.Task") for ``from weft import Task as T``."""
    for each in ast.walk(tree):
        if isinstance(each, ast.Import):
            for alias in each.names:
                yield (alias.asname, alias.name) if alias.asname else (alias.name.partition(".")[0],) * 2
        elif isinstance(each, ast.ImportFrom):
            for alias in each.names:
                module = "." * each.level + (f"{each.module}." if each.module else "")
                yield alias.asname or alias.name, module + alias.name


def _bases(each: ast.ClassDef) -> list[str]:
    """Return the base classes as written, without type arguments."""
    return [ast.unparse(base.value if isinstance(base, ast.Subscript) else base) for base in each.bases]


def _methods(each: ast.ClassDef) -> set[str]:
    names = {inner.name for inner in each.body if isinstance(inner, ast.FunctionDef)}
    for inner in each.body:
        targets = inner.targets if isinstance(inner, ast.Assign) else []
        names |= {target.id for target in targets if isinstance(target, ast.Name)}
    return names


def _ancestors(
    name: str, module: _Module, seen: frozenset[tuple[_Module, str]] = frozenset()
) -> Iterator[ast.ClassDef | str]:
    """Yield the syntax tree nodes of the class ``name`` and of all its base classes, following imports.

    A base class whose source is not parsed, such as one from Weft or torch, is yielded as a dotted name instead.
    """
    if (module, name) in seen:
        return
    seen |= {(module, name)}
    if definition := module.classes.get(name):
        yield definition
        for base in _bases(definition):
            yield from _ancestors(base, module, seen)
        return
    origin = module.origin(name)
    home = None if is_unrelated_base(origin) or origin.startswith("weft.") else module.find(origin)
    own_name = origin.rpartition(".")[2]
    if home is not None and (own_name in home.classes or own_name in home.origins):
        yield from _ancestors(own_name, home, seen)
    else:
        yield origin


def is_unrelated_base(base: str) -> bool:
    """Return True if ``base`` is known not to provide the task methods, such as ``nn.Module`` or ``ABC``."""
    return base.startswith(("torch.", *TRAINER_LIBRARIES)) or base.endswith(("Module", *ABSTRACT))
