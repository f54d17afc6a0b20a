"""The search space: the settings to search, their values, and whether each belongs to the task, pattern or run."""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import math
import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, Literal

import msgspec

from weft.engine.step_options import BLOCK_OPTIONS, STEP_OPTION_NAMES
from weft.errors import ConfigError, UnknownName
from weft.job.fitted_settings import ISLAND
from weft.patterns.registry import PATTERNS, step_aliases
from weft.settings.options import describe, parse_literal, split_items
from weft.utils.safe_text import hide_option

Value = Any  # a string, a number, a bool or None
Params = dict[str, Value]
Owner = Literal["task", "pattern", "run"]

#: The settings of a run that can be searched, with their types.
OF_RUN = {"pattern": "str", "batch": "int", "workers": "int", "partition": "str"}
FORMS = "Write LOW..HIGH, LOW..HIGH:log or A,B,C"


class Dimension(msgspec.Struct, frozen=True, kw_only=True):
    """One setting of the search space, with either a list of ``choices`` or a range from ``low`` to ``high``.

    If the setting is a pattern option, ``patterns`` names the patterns that accept it. The setting is sampled only for
    trials that use one of those patterns.
    """

    name: str
    owner: Owner = "run"
    patterns: tuple[str, ...] = ()
    choices: tuple[Value, ...] = ()
    low: float = 0.0
    high: float = 0.0
    log: bool = False
    integer: bool = False

    def __str__(self) -> str:
        return ",".join(map(as_text, self.choices)) or f"{self.low:.15g}..{self.high:.15g}{':log' * self.log}"

    @property
    def option(self) -> str:
        """The setting's name without a "task.", "pattern." or "run." prefix."""
        return self.name.removeprefix(f"{self.owner}.")

    @property
    def extremes(self) -> Sequence[Value]:
        """All choices, or both ends of the range."""
        return self.choices or [int(end) if self.integer else end for end in (self.low, self.high)]

    def applies_to(self, params: Mapping[str, Value]) -> bool:
        return self.owner != "pattern" or "pattern" not in params or params["pattern"] in self.patterns


def as_text(value: Any) -> str:
    """Format a value in command-line syntax."""
    if isinstance(value, list | tuple):
        return f"[{','.join(map(as_text, value))}]"
    return str(value).lower() if value is None or isinstance(value, bool) else str(value)


def shown_value(name: str, value: Any) -> str:
    """Return the value of the setting ``name`` as text, without passwords."""
    return hide_option(name, as_text(value))


def split_assignments(texts: Iterable[str]) -> dict[str, str]:
    """Split `--space` arguments into a dict: ["lr=0.1..1"] -> {"lr": "0.1..1"}."""
    space: dict[str, str] = {}
    for name, _, values in (text.partition("=") for text in texts):
        if name in space:
            raise ConfigError(f"--space {name} is given twice, as {space[name]!r} and {values!r}. Remove one.")
        space[name] = values
    return space


def parse_dimension(name: str, values: Any) -> Dimension:
    """Parse the values to search for the setting ``name``.

    ``values`` is a string in the syntax of `--space`, a list of choices, or a range given as (low, high) or (low, high,
    "log").
    """
    if isinstance(values, tuple):
        if len(values) < 2 or values[2:] not in ((), ("log",)):
            raise ConfigError(
                f"The search space {name}={values!r} is invalid. Use (low, high) or (low, high, 'log') for a range, "
                "and a list for choices."
            )
        return _parse_range(name, f"{values[0]}..{values[1]}{':log' * len(values[2:])}")
    if isinstance(values, list | range):
        for value in values:
            if callable(value) or isinstance(value, Mapping):
                raise ConfigError(
                    f"{value!r} cannot be a choice for {name}, because a study stores its choices as text. Use "
                    "strings as the choices, and map each string to its object in the task."
                )
        choices = [as_text(value) for value in values]
    elif ".." in (text := str(values)) and "," not in text:
        return _parse_range(name, text)
    else:
        choices = [choice.strip() for choice in split_items(text)]
    said = f"--space {name}={','.join(choices)}"
    if not choices or not all(choices):
        raise ConfigError(f"{said} is missing a value. {FORMS}.")
    if any(re.fullmatch(r"[-\d.e]+\.\.[-\d.e]+(:log)?", choice) for choice in choices):
        raise ConfigError(f"{said} mixes a range with choices. {FORMS}, with a period as the decimal separator.")
    if len(choices) == 1:
        raise ConfigError(
            f"{said} has only one value, so there is nothing to search. {FORMS}, or pass the value as an ordinary "
            "option, as you would to `weft run`."
        )
    return Dimension(name=name, choices=tuple(choices))


def _parse_range(name: str, text: str) -> Dimension:
    said = f"--space {name}={text}"
    log = text.endswith(":log")
    ends = text.removesuffix(":log").split("..")
    try:
        low, high = map(float, ends)
    except ValueError:
        low = high = math.nan
    if not math.isfinite(low + high) or "..." in text:
        raise ConfigError(f"{said} is not a range of finite numbers. {FORMS}.")
    if low >= high:
        raise ConfigError(
            f"{said} is {'empty' if low == high else 'reversed'}. The first number must be less than the second."
        )
    if log and low <= 0:
        raise ConfigError(
            f"{said} is invalid, because a log range must be positive and this one starts at {low:g}. Start above 0, "
            "or remove :log."
        )
    return Dimension(name=name, low=low, high=high, log=log, integer=all(e.strip(" -").isdecimal() for e in ends))


def option_types(cls: type) -> dict[str, str]:
    """Return the type name of each option of a task or pattern, including nested options such as ``outer.lr``."""
    types = {option.name: option.type for option in describe(cls)}
    if dataclasses.is_dataclass(cls):
        for field in dataclasses.fields(cls):
            if dataclasses.is_dataclass(field.default):
                types |= {f"{field.name}.{name}": kind for name, kind in option_types(type(field.default)).items()}
    return types


def short_spelling(option: str) -> str:
    """Return the name of a pattern option without a prefix that may be omitted: "within.clip_norm" -> "clip_norm"."""
    short = option.removeprefix(f"{ISLAND}.")
    return short if short in STEP_OPTION_NAMES else option


def with_owner(dimension: Dimension, of_task: Mapping[str, str], patterns: Collection[str]) -> Dimension:
    """Find out whether a setting belongs to the task, the pattern or the run.

    Args:
        dimension: The parsed setting.
        of_task: The type name of each of the task's options.
        patterns: The patterns that trials may use.

    Returns:
        A copy of ``dimension`` with its ``owner`` set and its choices converted to the option's type.
    """
    name = dimension.name
    by_pattern = {each: option_types(cls) for each, cls in PATTERNS.items()}
    if name not in of_task or any(name in by_pattern[each] for each in patterns):  # an alias yields to the task
        for each, types in by_pattern.items():
            types |= {alias: types[f"{holder}.{alias}"] for alias, holder in step_aliases(PATTERNS[each]).items()}
    of_patterns = {option: kind for each in patterns for option, kind in by_pattern[each].items()}
    known: dict[Owner, Mapping[str, str]] = {"task": of_task, "pattern": of_patterns, "run": OF_RUN}
    owners = [owner for owner, options in known.items() if name.removeprefix(f"{owner}.") in options]
    if not owners:
        others = [each for each, options in by_pattern.items() if name in options]
        hint = f"It is an option of {', '.join(others)}. Use --pattern {others[0]}." if others else ""
        raise UnknownName.of("setting to search:", name, [*of_task, *of_patterns, *OF_RUN], hint)
    # Tasks had options with these names before the patterns did, so the task's own option wins.
    if len(owners) > 1 and name not in BLOCK_OPTIONS:
        ways = " or ".join(f"{owner}.{name}" for owner in owners)
        raise ConfigError(
            f"--space {name} is ambiguous, because the {' and the '.join(owners)} have a setting with this name. "
            f"Write {ways}."
        )
    dimension = msgspec.structs.replace(dimension, owner=owners[0])
    kind = known[dimension.owner][dimension.option]
    having = tuple(each for each in patterns if dimension.option in by_pattern[each])
    choices = tuple(_typed(choice, kind.split("|")) for choice in dimension.choices)
    if len(set(choices)) < len(choices):
        raise ConfigError(f"--space {name}={dimension} lists a value twice. Remove one.")
    return msgspec.structs.replace(dimension, patterns=having, choices=choices, integer=_is_integer(dimension, kind))


def _typed(text: str, kinds: Collection[str]) -> Value:
    """Convert a choice from text to a number, a bool or None, if one of the option's types (``kinds``) allows it.

    Otherwise, the text is returned unchanged.
    """
    if text.lower() == "none" and "none" in kinds:
        return None
    if "Any" in kinds or "object" in kinds:
        value = parse_literal(text)
        return text if isinstance(value, str | list) or value in (math.inf, -math.inf) else value
    if "bool" in kinds and text.lower() in ("true", "false"):
        return text.lower() == "true"
    for kind in (int, float):
        if kind.__name__ in kinds:
            with contextlib.suppress(ValueError):
                if math.isfinite(number := kind(text)):
                    return number
    return text


def check_none_accepted(space: Iterable[Dimension], given: Mapping[str, Any]) -> None:
    """Raise ConfigError if None is a choice for a task option whose type does not allow None.

    The task would otherwise receive the string "none". ``given`` is the search space as the user passed it.
    """
    for each in space:
        values = given[each.name]
        if each.owner == "task" and isinstance(values, list) and None in values and None not in each.choices:
            raise ConfigError(
                f"The search space {each.name}={values!r} includes None, but the option's type does not allow None. "
                f"Annotate the option as optional, as in `{each.option}: str | None`."
            )


def _is_integer(dimension: Dimension, kind: str) -> bool:
    """Return True if a range should be sampled as integers.

    The option's declared type decides, so momentum=0..1 is sampled as floats. Raise ConfigError if the range does not
    fit that type.
    """
    if dimension.choices or "Any" in kind:
        return dimension.integer
    if "float" in kind.split("|"):
        return False
    said = f"--space {dimension.name}={dimension}"
    if "int" not in kind.split("|"):
        raise ConfigError(f"{said} is a range, but the option has type {kind}. List choices instead: A,B,C.")
    if dimension.low % 1 or dimension.high % 1:
        raise ConfigError(
            f"{said} has a bound that is not an integer, but the option takes integers. Use integer bounds, or "
            "annotate the option as float."
        )
    return True


def grid(space: Iterable[Dimension], most: int) -> list[Params] | None:
    """Return every point of the space, or None if the space is continuous or has more than ``most`` points.

    If the pattern is searched, it must be the first dimension.
    """

    def extended(points: list[Params], dimension: Dimension) -> Iterator[Params]:
        values: Sequence[Value] = dimension.choices or range(int(dimension.low), int(dimension.high) + 1)
        for point in points:
            if dimension.applies_to(point):
                yield from (point | {dimension.name: value} for value in values)
            else:
                yield point

    points: list[Params] = [{}]
    for dimension in space:
        if not (dimension.choices or dimension.integer):
            return None
        points = list(itertools.islice(extended(points, dimension), most + 1))
    return points if len(points) <= most else None
