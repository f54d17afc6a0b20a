"""Columnar record batches. Columns are converted on access, so an unused column cannot cause an error."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any

from weft.errors import UnknownName

#: A batch of records: an array with one row per record, or a dict of such arrays. Text uses object arrays.
Columns = Any


class UnknownColumn(UnknownName, KeyError):
    def __str__(self) -> str:  # KeyError would quote the message
        return self.message


class Lazy(dict[str, Any]):
    """A dict of columns, or of one record's values, that computes each value on first access and caches it.

    Lookups fall back to a case-insensitive match if it is unique.
    """

    def __init__(self, names: Iterable[str], make: Callable[[str], Any], num_records: int) -> None:
        super().__init__(dict.fromkeys(names))
        self._make = make
        self._made = set[str]()
        self.num_records = num_records

    @property
    def used(self) -> list[str]:
        """The columns that have been accessed."""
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

    def __iter__(self) -> Iterator[str]:  # without this override, dict(self) and {**self} would copy placeholders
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
