"""Helpers for wrapping functions of the libraries that a script uses, without importing those libraries early."""

from __future__ import annotations

import functools
import importlib.abc
import importlib.util
import sys
from collections.abc import Callable, Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any


class Patches:
    """A set of wrapped functions, which ``undo`` restores."""

    def __init__(self) -> None:
        self._originals: list[tuple[Any, str, Any, Any]] = []
        self.is_active = True

    def around(self, owner: Any, path: str, wrapper: Callable[..., Any]) -> None:
        """Make calls of the function at ``path`` in ``owner`` go to ``wrapper(original, *args, **kwargs)``."""
        *parents, name = path.split(".")
        owner = functools.reduce(getattr, parents, owner)
        original = getattr(owner, name)

        @functools.wraps(original)
        def patched(*args: Any, **kwargs: Any) -> Any:
            return wrapper(original, *args, **kwargs) if self.is_active else original(*args, **kwargs)

        if isinstance(owner, ModuleType):  # pickle looks a function up by these names
            patched.__module__, patched.__qualname__ = owner.__name__, name
        # unlike getattr, vars keeps the descriptor that binds a C++ method to its instance
        self._originals.append((owner, name, vars(owner).get(name, original), patched))
        setattr(owner, name, patched)

    def before(self, owner: Any, path: str, call: Callable[..., None]) -> None:
        """Call ``call`` with the arguments of each call of the function, before the function runs."""

        def wrapper(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
            call(*args, **kwargs)
            return original(*args, **kwargs)

        self.around(owner, path, wrapper)

    def undo(self) -> None:
        self.is_active = False  # for the references that other code has taken meanwhile
        while self._originals:
            owner, name, original, patched = self._originals.pop()
            if getattr(owner, name) is patched:
                setattr(owner, name, original)


class ImportWatch(importlib.abc.MetaPathFinder):
    """A finder that runs callbacks right after a module has been imported."""

    def __init__(self) -> None:
        self.waiting: dict[str, list[Callable[[ModuleType], None]]] = {}
        self._searching = set[str]()

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name not in self.waiting or name in self._searching:
            return None
        self._searching.add(name)
        try:
            spec = importlib.util.find_spec(name)
        finally:
            self._searching.discard(name)
        if spec is not None and spec.loader is not None:
            Patches().around(spec.loader, "exec_module", self._execute)
        return spec

    def _execute(self, execute: Callable[[ModuleType], None], module: ModuleType) -> None:
        execute(module)
        for call in self.waiting.pop(module.__name__, ()):
            call(module)


@functools.cache
def _import_watch() -> ImportWatch:
    sys.meta_path.insert(0, watch := ImportWatch())
    return watch


def when_imported(name: str, call: Callable[[ModuleType], None]) -> None:
    """Pass the module ``name`` to ``call`` once the script has imported it, which may be now or never."""
    if (module := sys.modules.get(name)) is not None:
        call(module)
    else:
        _import_watch().waiting.setdefault(name, []).append(call)
