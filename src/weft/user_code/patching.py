"""Helpers for wrapping the functions of other libraries. docs/design.md links to the lists of what Weft wraps."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from types import ModuleType
from typing import Any


class Patches:
    """A set of wrapped functions, which ``undo`` or the end of a ``with`` block restores."""

    def __init__(self) -> None:
        self._originals: list[tuple[Any, str, Any, Any]] = []
        self.is_active = True

    def __enter__(self) -> Patches:
        return self

    def __exit__(self, *error: object) -> None:
        self.undo()

    def around(self, owner: Any, path: str, wrapper: Callable[..., Any]) -> None:
        """Make calls of the function at ``path`` in ``owner`` go to ``wrapper(original, *args, **kwargs)``.

        In a class, the replacement is an ordinary method, even if the original is a static method or a class method.
        """
        *parents, name = path.split(".")
        owner = functools.reduce(getattr, parents, owner)
        original = getattr(owner, name)

        @functools.wraps(original)
        def patched(*args: Any, **kwargs: Any) -> Any:
            return wrapper(original, *args, **kwargs) if self.is_active else original(*args, **kwargs)

        if isinstance(owner, ModuleType):  # pickle looks a function up by these names
            patched.__module__ = owner.__name__
            patched.__qualname__ = name
        self.assign(owner, name, patched)

    def assign(self, owner: Any, name: str, value: Any) -> None:
        """Set an attribute of a class or module to a function or a property."""
        # unlike getattr, vars keeps the descriptor that binds a C++ method to its instance
        self._originals.append((owner, name, vars(owner).get(name), value))
        setattr(owner, name, value)

    def before(self, owner: Any, path: str, call: Callable[..., None]) -> None:
        """Call ``call`` with the arguments of each call of the function, before the function runs."""

        def wrapper(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
            call(*args, **kwargs)
            return original(*args, **kwargs)

        self.around(owner, path, wrapper)

    def replace(self, owner: Any, path: str, call: Callable[..., Any] = lambda *args, **kwargs: None) -> None:
        """Call ``call`` instead of the function. By default, calls do nothing."""
        self.around(owner, path, lambda original, /, *args, **kwargs: call(*args, **kwargs))

    def undo(self) -> None:
        self.is_active = False  # for the references that other code has taken meanwhile
        while self._originals:
            owner, name, original, patched = self._originals.pop()
            if getattr(owner, name) is not patched:
                continue
            if original is None:  # it was inherited
                delattr(owner, name)
            else:
                setattr(owner, name, original)


@contextmanager
def wrapped(owner: Any, path: str, wrapper: Callable[..., Any]) -> Iterator[None]:
    """Apply ``Patches.around`` for the duration of the block."""
    with Patches() as patches:
        patches.around(owner, path, wrapper)
        yield


@contextmanager
def assigning(owner: Any, **values: Any) -> Iterator[None]:
    """Set attributes of an instance or a module for the duration of the block. Its other changes stay."""
    attributes = vars(owner)
    original = {name: attributes[name] for name in values if name in attributes}
    attributes.update(values)
    try:
        yield
    finally:
        for name in values.keys() - original.keys():
            attributes.pop(name, None)
        attributes.update(original)


@contextmanager
def overriding(attributes: dict[str, Any], values: Mapping[str, Any]) -> Iterator[None]:
    """Put ``values`` into ``attributes``. Afterward, undo that and any change that the block has made."""
    original = dict(attributes)
    attributes.update(values)
    try:
        yield
    finally:
        attributes.clear()
        attributes.update(original)
