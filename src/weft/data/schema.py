"""The declaration of a table, and the conversion of one cell. A cell's value never depends on other cells."""

from __future__ import annotations

import builtins
import math
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from decimal import Decimal
from typing import Any
from unicodedata import normalize

from weft.data.tables.files import AUTO, cell_text, shortened
from weft.errors import ConfigError

DTYPES = {"float": "float64", "int": "int64", "bool": "bool", "str": "object", "category": "int64"}
BOOLEANS = {"false": False, "true": True, "0": False, "1": True}
NUMBER = re.compile(r"[+-]?(\d+(\.\d*)?|\.\d+)([eE][+-]?\d{1,4})?")
MAY_BE_THOUSANDS = re.compile(r"[+-]?[1-9]\d{0,2}\.\d{3}")


@dataclass(frozen=True)
class Column:
    """The declaration of one column of a ``Schema``.

    Args:
        type: ``float``, ``int``, ``bool`` or ``str``. It is stored as its name. Omit it if there are ``categories``.
        categories: The allowed values. Each is read as its index in this list.
        fill: The value or category that replaces a missing value. By default, a missing value is an error.
        missing: The cell texts that mean missing, in place of the schema's.

    Raises:
        ConfigError: If the arguments are invalid or contradict each other.
    """

    type: builtins.type | str = "category"
    categories: Sequence[str | int] = ()
    fill: float | str | None = None
    missing: Sequence[str | float] | None = None

    def __post_init__(self) -> None:
        object.__setattr__(self, "type", getattr(self.type, "__name__", str(self.type)))
        object.__setattr__(self, "categories", _texts("categories", self.categories))
        if self.type not in DTYPES or (self.type == "category") != bool(self.categories):
            raise ConfigError(f"{self} is invalid. Pass either float, int, bool or str, or a list as categories=.")
        if self.missing is not None:
            object.__setattr__(self, "missing", _texts("missing", self.missing))
            _texts("categories and missing", [*self.categories, *self.missing])
        try:
            convert = self.converter(".")
        except ValueError as error:
            raise ConfigError(f"Column: fill={self.fill!r} {error}.") from None
        if self.fill is not None and not self.categories:  # so that 0 and 0.0 are the same declaration
            object.__setattr__(self, "fill", convert(None))

    def converter(self, decimal: str) -> Callable[[Any], Any]:
        """Return a function that converts one cell, or raises ValueError with the rest of a sentence about the cell."""
        indices = {category: index for index, category in enumerate(self.categories)}
        missing = set(map(str, self.missing or ()))
        is_numeric = self.type in ("float", "int")
        missing_numbers = {float(text) for text in missing if is_numeric and NUMBER.fullmatch(text)}

        def parse(text: str, decimal: str) -> Any:
            if self.type == "str":
                return text
            if self.type == "bool":
                return _look_up(text.lower(), BOOLEANS)
            if indices:
                return _look_up(text, indices)
            return _number(text, decimal, is_integer=self.type == "int")

        fill = self.fill
        if fill is not None and not (self.type == "float" and fill != fill):  # NaN is valid only as a fill
            fill = parse(canonical(fill), ".")

        def convert(cell: Any) -> Any:
            if isinstance(cell, (list, dict, bytes)):
                raise ValueError("is neither a number nor text. Fix the value")
            text = canonical(cell)
            if cell is not None and cell == cell and text not in missing:
                value = parse(text, decimal)
                if value not in missing_numbers:
                    return value
            if fill is None:
                raise ValueError("is a missing value. Fill it in, or declare a replacement with Column(fill=...)")
            return fill

        return convert


@dataclass(frozen=True, init=False)
class Schema:
    """The declared columns of a table, which ``Shards`` checks and reads without inferring anything from the records.

    Args:
        columns: A ``Column`` or a type for each name. Records have these columns in this order, and no others. A
            file may spell a name in another letter case, unless that is ambiguous.
        missing: The cell texts that mean missing. A null or NaN in Parquet or JSON is always missing.

    Raises:
        ConfigError: If there are no columns, or one is invalid.

    Example:
        >>> schema = Schema({"age": float, "visits": Column(int, fill=0), "sepsis": Column(categories=["no", "yes"])})
    """

    columns: dict[str, Column]

    def __init__(self, columns: Mapping[str, Column | type], missing: Sequence[str | float] = ("",)) -> None:
        if not isinstance(columns, Mapping) or not columns:
            raise ConfigError(f"Schema: columns={columns!r} is invalid. Pass a dict such as {{'age': float}}.")
        object.__setattr__(self, "columns", {})
        for name, given in columns.items():
            column = given if isinstance(given, Column) else Column(given)
            self.columns[name] = replace(column, missing=missing) if column.missing is None else column


def canonical(cell: Any) -> str:
    """Return a cell as text, so that it reads the same from every file format and operating system."""
    return normalize("NFC", (cell if isinstance(cell, str) else cell_text(cell)).strip())


def _texts(what: str, values: Any) -> tuple[str, ...]:
    if not isinstance(values, (list, tuple, range)):  # a set's order differs between processes
        raise ConfigError(f"Schema: {what}={values!r} is invalid. Pass a list.")
    texts = tuple(map(canonical, values))
    if len(set(texts)) < len(texts):
        raise ConfigError(f"Schema: a value occurs twice in {what}: {texts}. List each value once.")
    return texts


def _look_up(text: str, values: Mapping[Any, int]) -> int:
    if text not in values:
        text = re.sub(r"^(-?\d+)\.0+$", r"\1", text)  # pandas writes integers as floats if one is missing
    if text not in values:
        raise ValueError(f"is not one of {shortened(str(list(values)), 200)}. Fix the value or the schema")
    return values[text]


def _number(text: str, decimal: str, *, is_integer: bool) -> float:
    if decimal == AUTO and MAY_BE_THOUSANDS.fullmatch(text):
        raise ValueError("may have a thousands separator. Remove it, or set decimal='.' if it is a decimal point")
    if decimal == ",":
        text = text.translate(str.maketrans(",.", ".,"))
    if not NUMBER.fullmatch(text) or not math.isfinite(float(text)):
        raise ValueError(
            "is not a finite number. Write it without units or thousands separators, set decimal= to its decimal "
            "mark, or list it in missing="
        )
    if not is_integer:
        return float(text)
    exact = Decimal(text)  # a float would round integers above 2**53
    if exact != int(exact) or not -(2**63) <= exact < 2**63:
        raise ValueError("is not a 64-bit integer. Fix the value, or declare the column as float or str")
    return int(exact)
