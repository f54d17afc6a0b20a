"""Callbacks that wrap a library once the user's code has imported it, so that Weft need not import it early."""

from __future__ import annotations

import functools
import importlib.abc
import importlib.util
import sys
from collections.abc import Callable, Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType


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
            spec.loader.exec_module = functools.partial(self._execute, spec.loader.exec_module)  # type: ignore[method-assign]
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
    """Pass the module ``name`` to ``call`` once it has been imported, which may be now or never."""
    if (module := sys.modules.get(name)) is not None:
        call(module)
    else:
        _import_watch().waiting.setdefault(name, []).append(call)
