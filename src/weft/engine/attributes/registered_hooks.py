"""The hooks that training registers or removes. No checkpoint can hold a function, so only their numbers are saved."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from torch import nn
from torch.optim import Optimizer

from weft.engine.inspection.hooks import function_of, own_hooks_of
from weft.utils.name_lists import abbreviate_names


class RegisteredHooks:
    """Counts the hooks on a model, its parameters and its optimizer, and compares that with their numbers now."""

    def __init__(self, model: nn.Module, optimizer: Optimizer) -> None:
        self._holders: dict[str, Any] = {
            **dict(model.named_modules(prefix="model")),
            **dict(model.named_parameters(prefix="model")),
            "the optimizer": optimizer,
        }
        self._initial = self._count()
        self._awaited: dict[str, int] = {}

    def _count(self) -> Counter[str]:
        counts = Counter[str]()
        for name, holder in self._holders.items():
            for hook in own_hooks_of(holder):
                function = function_of(hook)
                counts[f"{getattr(function, '__name__', type(function).__name__)} on {name}"] += 1
        return counts

    @contextmanager
    def ignoring(self) -> Iterator[None]:
        """Treat the hooks that are registered in this context as if they had always been there."""
        before = self._count()
        yield
        self._initial.update(self._count())
        self._initial.subtract(before)

    def changes(self) -> dict[str, int]:
        """Return the new number of each hook that training has registered or removed, by its name and its holder."""
        now = self._count()
        changed = sorted(name for name in now.keys() | self._initial.keys() if now[name] != self._initial[name])
        return self._awaited | {name: now[name] for name in changed}

    def expect(self, changes: Mapping[str, int]) -> None:
        """Note the ``changes`` of a saved run, which its code may make again in the next step."""
        self._awaited = dict(changes)

    def take_lost(self) -> list[str]:
        """Return the expected changes that have not been made again. Call this after a whole step."""
        if not self._awaited:
            return []
        now = self._count()
        lost = [name for name, count in self._awaited.items() if count != now[name] == self._initial[name]]
        self._awaited = {}
        return lost


def describe_hooks(names: Iterable[str]) -> str:
    return f"registered or removed the hook {abbreviate_names(list(names))}"


HOOK_REMEDY = (
    "No checkpoint can hold a hook. Register it in model() and let it check self.progress.step, or register it again "
    "in loss whenever it is missing."
)
