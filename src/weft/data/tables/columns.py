"""Records side by side, by column: a column is converted when somebody asks for it, so that one that nobody uses cannot fail."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any

from weft.errors import UnknownName

#: Records side by side: an array whose first axis counts them, or one such array per column. Text is an object array.
Columns = Any


class UnknownColumn(UnknownName, KeyError):
    def __str__(self) -> str:  # KeyError's would be in quotes
        return self.message


class Lazy(dict[str, Any]):
    """A dict of columns (or of one record's values) that makes each value at its first use and keeps it.

    A name is found in any letter case if only one column has it.
    """

    def __init__(self, names: Iterable[str], make: Callable[[str], Any], num_records: int) -> None:
        super().__init__(dict.fromkeys(names))
        self._make, self._made = make, set[str]()
        self.num_records = num_records

    @property
    def used(self) -> list[str]:
        """The columns that somebody asked for."""
        return [name for name in self if name in self._made]

    def __getitem__(self, name: str) -> Any:
        if name not in self._made:
            if not dict.__contains__(self, name):
                return self[self._alike(name)]
            super().__setitem__(name, self._make(name))
            self._made.add(name)
        return super().__getitem__(name)

    def __setitem__(self, name: str, value: Any) -> None:
        super().__setitem__(name, value)
        self._made.add(name)

    def __iter__(self) -> Iterator[str]:  # without it dict(self) and {**self} would copy what is not made yet
        return super().__iter__()

    def _alike(self, name: str) -> str:
        alike = [own for own in self if isinstance(name, str) and own.casefold() == name.strip().casefold()]
        if len(alike) != 1:
            raise UnknownColumn.of("column", str(name), self)
        return alike[0]

    def get(self, name: str, default: Any = None) -> Any:
        return self[name] if name in self else default  # noqa: SIM401, it is this method

    def values(self) -> Any:
        return [self[name] for name in self]

    def items(self) -> Any:
        return [(name, self[name]) for name in self]

    def pop(self, name: str, *default: Any) -> Any:
        value = self[name] if name in self or not default else default[0]
        super().pop(name, None)
        return value

    def copy(self) -> dict[str, Any]:
        return dict(self.items())

    __copy__ = copy

    def __reduce__(self) -> Any:
        return dict, (self.copy(),)

    def __eq__(self, other: object) -> bool:
        return self.copy() == other

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __or__(self, other: Any) -> Any:
        return self.copy() | other

    def __repr__(self) -> str:
        return repr(self.copy())
