"""Import paths that the manual of an earlier release has shown, and that keep working although the code has moved."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Callable, Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

#: Where each module is now, without the prefix "weft.".
MODULES = {
    "options": "settings.options",
    "progress": "task_support.progress",
    "update": "engine.update",
    "patterns.aspects": "engine.aspects",
    "patterns.base": "engine.pattern",
    "patterns.context": "engine.context",
    "patterns.facts": "engine.facts",
    "patterns.update": "engine.update",
    "patterns.training": "engine.training",
    "patterns.training.exchange": "engine.step.exchange",
    "patterns.training.gradient_all_reduce": "engine.training.gradient_all_reduce",
    "patterns.training.gradient_mean": "engine.training.gradient_all_reduce",
    "patterns.training.loop": "engine.training.loop",
    "patterns.training.optimizers": "engine.optimizers",
    "patterns.training.optimizers.optimizer_state": "engine.optimizers.optimizer_state",
    "patterns.training.replica": "engine.training.replica",
}
#: Where each name is now, if it has been renamed or has moved on its own.
NAMES = {
    "config.RunFolder": "storage.run_folder.RunFolder",
    "patterns.base.INNER": "engine.aspects.INNER",
    "patterns.base.Kept": "engine.aspects.ExtraState",
    "patterns.training.gradient_mean.JoinedMean": "engine.training.gradient_all_reduce.GradientAllReduce",
    "patterns.training.gradient_mean.nothing_counts": "engine.training.gradient_all_reduce.zero_weight_error",
}


def forward_names(module: str) -> Callable[[str], Any]:
    """Return a ``__getattr__`` for ``module`` that looks up its former names."""
    old = module.removeprefix("weft.")

    def lookup(name: str) -> Any:
        if f"{old}.{name}" in NAMES:
            home, _, name = NAMES[f"{old}.{name}"].rpartition(".")
        elif old in MODULES and not name.startswith("__"):
            home = MODULES[old]
        else:
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        return getattr(importlib.import_module(f"weft.{home}"), name)

    return lookup


class MovedModuleFinder:
    """An import hook that creates a forwarding module for each former path."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if not name.startswith("weft.") or name.removeprefix("weft.") not in MODULES:
            return None
        return ModuleSpec(name, self, is_package=True)  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        vars(module)["__getattr__"] = forward_names(module.__name__)


def install() -> None:
    sys.meta_path.append(MovedModuleFinder())
