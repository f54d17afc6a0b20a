"""The simple settings that ``after_update`` may change, such as a dropout rate, eval mode or ``requires_grad``.

Unlike the search of ``AttributeState``, this reads no tensor, so it works under every pattern.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from torch import nn

from weft.engine.attributes.write_marks import Assignments
from weft.task import Task
from weft.utils.run_record import OPTION

SIMPLE = (bool, int, float, str)


def is_setting(key: str, value: Any) -> bool:
    return type(value) in SIMPLE and not key.startswith("_")


class Settings:
    """Tracks the public numbers, flags and strings of a task and of its model's modules."""

    def __init__(self, task: Task, model: nn.Module) -> None:
        self.holders: dict[str, Any] = {"self": task, **dict(model.named_modules(prefix="model"))}
        self.params = dict(model.named_parameters(prefix="model"))
        self.changed: set[str] = set()

    def values(self) -> dict[str, Any]:
        values: dict[str, Any] = {f"{name}.requires_grad": p.requires_grad for name, p in self.params.items()}
        for name, holder in self.holders.items():
            for key, value in vars(holder).items():
                if is_setting(key, value):
                    values[f"{name}.{key}"] = value
        return values

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Note what changes in this context. A number that a forward pass sets may describe a cache instead."""
        assignments = Assignments(list(self.holders), list(map(vars, self.holders.values())))
        were_trained = self._are_trained()
        yield
        for name, key, old, new in assignments:
            if is_setting(key, new) and not (is_setting(key, old) and old == new):
                self.changed.add(f"{name}.{key}")
        are_trained = self._are_trained()
        if are_trained != were_trained:
            flags = zip(self.params, were_trained, are_trained, strict=True)
            self.changed.update(f"{name}.requires_grad" for name, old, new in flags if old != new)

    def _are_trained(self) -> list[bool]:
        return [p.requires_grad for p in self.params.values()]

    def changes(self) -> dict[str, Any]:
        return {path: value for path, value in self.values().items() if path in self.changed}

    def load(self, changes: Mapping[str, Any], changed_by_user: Collection[str]) -> None:
        for path, value in changes.items():
            self.changed.add(path)
            name, _, key = path.rpartition(".")
            if name in self.params:
                self.params[name].requires_grad_(value)
            elif name in self.holders and not (name == "self" and OPTION + key in changed_by_user):
                vars(self.holders[name])[key] = value
