"""Task and pattern options, which are constructor arguments that pydantic validates against their annotations.

The same code handles values from the command line ("4", "none", "combine.f=2"), TOML and Python.
"""

from __future__ import annotations

import dataclasses
import functools
import inspect
import math
import re
import types
import typing
from collections.abc import Collection, Iterable, Mapping
from typing import Any, NamedTuple, TypeVar

from weft.errors import ConfigError, UnknownName, WeftError
from weft.utils.python_versions import signature, type_hints
from weft.utils.safe_text import hide_option

T = TypeVar("T")


class Option(NamedTuple):
    name: str
    type: str
    default: str
    doc: str


class CommandLineOptions(dict[str, Any]):
    """Task options that were given as strings on the command line.

    For these options, ``construct`` infers a value's type from its text if the annotation does not determine it.
    """


def parse_assignments(texts: Iterable[str], what: str) -> dict[str, Any]:
    """Parse ``["every=20", "combine.f=2"]`` into ``{"every": "20", "combine": {"f": "2"}}``.

    Values remain strings until ``construct`` converts them.
    """
    result: dict[str, Any] = {}
    for text in texts:
        key, eq, value = text.partition("=")
        if not eq or not key.strip():
            flag = "-t" if what == "task" else "-o"
            raise ConfigError(
                f"The {what} option {text!r} is not of the form key=value. Write {flag} {key.strip() or 'key'}=VALUE."
            )
        *path, last = key.strip().split(".")
        place = result
        for part in path:
            inner = place.setdefault(part, {})
            if not isinstance(inner, dict):
                inner = place[part] = {"kind": inner}
            place = inner
        if isinstance(place.get(last), dict) and "kind" not in place[last]:  # combine.f=2 came before combine=krum
            place = place[last]
            last = "kind"
        if last in place:
            first = hide_option(key, str(place[last]))
            second = hide_option(key, value)
            raise ConfigError(
                f"The {what} option {key!r} is given twice, as {first!r} and {second!r}. Remove one of them."
            )
        place[last] = value
    return CommandLineOptions(result) if what == "task" else result


def construct(cls: type[T], raw: Mapping[str, Any], what: str) -> T:
    """Validate and convert the options in ``raw``, and call ``cls`` with them.

    Raises ConfigError for an unknown or invalid option. ``what`` names the task or pattern in the message.
    """
    values = convert(cls, raw, what)
    try:
        return cls(**values)
    except WeftError:
        raise
    except (TypeError, ValueError) as error:
        arguments = ", ".join(f"{k}={v!r}" for k, v in values.items())
        raise ConfigError(f"Cannot create {what}({arguments}): {error}") from error


def defaults_of(cls: type) -> dict[str, Any]:
    """Return the default of each option of a class, or ``inspect.Parameter.empty`` for a required one."""
    return {name: default for name, (_, default) in _fields(cls).items()}


def convert(cls: type, raw: Mapping[str, Any], what: str) -> dict[str, Any]:
    """Return the arguments with which ``construct`` calls ``cls``."""
    import pydantic

    fields = _fields(cls)
    for key in raw:
        if key not in fields:
            hint = "" if fields else "It takes no options."
            outer, dot, inner = key.partition(".")
            if dot and outer in fields:
                hint = f"In Python write {{{outer!r}: {{'kind': ..., {inner!r}: ...}}}}."
            raise UnknownName.of(f"option of {what}:", key, fields, hint)
    if isinstance(raw, CommandLineOptions):
        raw = {key: _infer_type(value, fields[key][0]) for key, value in raw.items()}
    raw = {key: _nested(fields[key][0], value, f"{key} of {what}") for key, value in raw.items()}
    model = _validator(cls, fields, raw)
    try:
        checked = model.model_validate({k: _from_text(v, fields[k][0]) for k, v in raw.items()})
    except pydantic.ValidationError as error:
        by_option = {str(e["loc"][0]): e for e in reversed(error.errors())}  # a union reports one error per alternative
        raise ConfigError(
            " ".join(_explain(e, what, name, fields[name][0]) for name, e in reversed(by_option.items()))
        ) from None
    return {name: getattr(checked, name) for name in fields if name in raw}


def _validator(cls: type, fields: Mapping[str, tuple[Any, Any]], given: Collection[str]) -> Any:
    """Return a pydantic model of the given and the required options. Building it takes far longer than validating.

    The cache's key includes the options, because a notebook's autoreload changes a class in place.
    """
    from pydantic.fields import FieldInfo

    options = tuple(
        (name, annotation, default if isinstance(default, FieldInfo) else ...)
        for name, (annotation, default) in fields.items()
        if name in given or default is inspect.Parameter.empty or isinstance(default, FieldInfo)
    )
    try:
        hash(options)
    except TypeError:
        return _create_validator.__wrapped__(cls, options)
    return _create_validator(cls, options)


@functools.lru_cache(maxsize=256)
def _create_validator(cls: type, options: tuple[tuple[str, Any, Any], ...]) -> Any:
    import pydantic

    definitions: dict[str, Any] = {name: (annotation, default) for name, annotation, default in options}
    config = pydantic.ConfigDict(extra="forbid", arbitrary_types_allowed=True, coerce_numbers_to_str=True)
    return pydantic.create_model(cls.__name__, __config__=config, **definitions)


def load_validator() -> None:
    """Warm up pydantic, whose first use is slow, so that workers forked afterward do not pay that cost."""
    import pydantic

    pydantic.create_model("Empty")


def _nested(annotation: Any, value: Any, what: str) -> Any:
    """Build the value of a dataclass-typed option from a preset name or a dict. Other values are returned unchanged.

    A dict holds the dataclass's fields, and may name a preset to start from under the key "kind".
    """
    if not (dataclasses.is_dataclass(annotation) and isinstance(annotation, type)):
        return value
    if not isinstance(value, str | bool | Mapping):
        return value
    given = dict(value) if isinstance(value, Mapping) else {"kind": value}
    base: dict[str, Any] = {}
    if "kind" in given:
        presets: Mapping[str, Any] = getattr(annotation, "presets", {})
        kind: Any = given.pop("kind")
        kind = str(kind).lower() if kind in (True, False, "True", "False") else kind
        if kind not in presets:
            raise UnknownName.of(what, str(kind), presets)
        base = dataclasses.asdict(presets[kind])
    return construct(annotation, base | given, what)


def check_positive(name: str, value: float) -> None:
    if not value > 0:
        raise ConfigError(f"{name}={value} is invalid. Use a positive number.")


def check_not_negative(name: str, value: float) -> None:
    if not value >= 0:
        raise ConfigError(f"{name}={value} is invalid. Use a number of 0 or more.")


def describe(cls: type) -> list[Option]:
    """Return the options of a class with their types, defaults and descriptions.

    Descriptions come from ``field(metadata={"doc": ...})`` in a dataclass, or from ``Annotated[int, "..."]`` in an
    explicit ``__init__``.
    """
    docs = _docs(cls)
    return [
        Option(
            name,
            _type_name(annotation),
            "required" if default is inspect.Parameter.empty else str(default),
            docs.get(name, ""),
        )
        for name, (annotation, default) in _fields(cls).items()
    ]


def _docs(cls: type) -> dict[str, str]:
    docs = {f.name: f.metadata.get("doc", "") for f in dataclasses.fields(cls)} if dataclasses.is_dataclass(cls) else {}
    if not _generated(cls):
        hints = type_hints(cls.__init__, include_extras=True)  # type: ignore[misc]
        for name, hint in hints.items():
            if help_texts := [extra for extra in getattr(hint, "__metadata__", ()) if isinstance(extra, str)]:
                docs[name] = " ".join(help_texts)
    return docs


def _fields(cls: type) -> dict[str, tuple[Any, Any]]:
    if cls.__init__ is object.__init__:  # type: ignore[misc]
        return {}
    hints = type_hints(cls if _generated(cls) else cls.__init__)  # type: ignore[misc]
    result: dict[str, tuple[Any, Any]] = {}
    for name, parameter in signature(cls).parameters.items():
        if parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
            continue  # *args and **kwargs cannot be set as options
        default = parameter.default
        if default is not inspect.Parameter.empty and dataclasses.is_dataclass(cls):
            default = _dataclass_default(cls, name, default)
        annotation = hints.get(name, Any if default in (inspect.Parameter.empty, None) else type(default))
        result[name] = (annotation, default)
    return result


def _generated(cls: type) -> bool:
    """Return True if the ``__init__`` of ``cls``, which may be inherited, is defined by a dataclass."""
    home = next(base for base in cls.__mro__ if "__init__" in vars(base))
    return "__dataclass_fields__" in vars(home)


def _dataclass_default(cls: type, name: str, default: Any) -> Any:
    for field in dataclasses.fields(cls):
        if field.name == name and field.default_factory is not dataclasses.MISSING:
            return field.default_factory()
    return default


SEQUENCES = (list, tuple, set, frozenset)


WORDS = {"none": None, "true": True, "false": False, "inf": math.inf, "-inf": -math.inf}


def parse_literal(text: str, depth: int = 0) -> Any:
    """Parse ``text`` as None, a bool, a number, a list or a quoted string. Return any other text unchanged."""
    if text.lower() in WORDS:
        return WORDS[text.lower()]
    if re.fullmatch(r"-?(0|[1-9]\d{0,99})", text):  # "007" is a name
        return int(text)
    if re.fullmatch(r"-?(\d+\.\d*|\.\d+|\d+(?=e))(e[-+]?\d+)?", text):
        return float(text)
    if text[:1] + text[-1:] == "[]" and depth < 2:
        return [parse_literal(item.strip(), depth + 1) for item in split_items(text[1:-1]) if item.strip()]
    return text[1:-1] if len(text) > 1 and text[0] + text[-1] in ("''", '""') else text


def split_items(text: str) -> list[str]:
    """Split at the commas that are not inside brackets."""
    return re.split(r",(?![^\[]*\])", text)


def _infer_type(value: Any, annotation: Any) -> Any:
    """Infer the type of a command-line value from its text if the option's annotation does not determine it.

    This applies to ``Any``, to containers without an item type, and to unions that include ``str``.
    """
    kinds = typing.get_args(annotation) if _is_union(annotation) else (annotation,)
    is_open = Any in kinds or object in kinds
    if isinstance(value, Mapping) and (is_open or dict in kinds):
        return {key: _infer_type(each, Any) for key, each in value.items()}
    if not isinstance(value, str):
        return value
    literal = parse_literal(value)
    if is_open or (str in kinds and not isinstance(literal, str) and type(literal) in kinds):
        return literal
    if str in kinds and float in kinds and type(literal) is int:
        return float(literal)
    if any(kind in SEQUENCES for kind in kinds) and isinstance(items := _from_text(value, annotation), list):
        return literal if isinstance(literal, list) else [parse_literal(item) for item in items]
    return value


def _from_text(value: Any, annotation: Any) -> Any:
    """Convert the string "none" to None, and "64,32" or "[64, 32]" to a list, if ``annotation`` accepts that type."""
    if not isinstance(value, str):
        return value
    kinds = typing.get_args(annotation) if _is_union(annotation) else (annotation,)
    if value.lower() == "none" and type(None) in kinds:
        return None
    if str in kinds or not any((typing.get_origin(kind) or kind) in SEQUENCES for kind in kinds):
        return value
    items = value.strip().removeprefix("[").removesuffix("]").removeprefix("(").removesuffix(")")
    return [item.strip().strip("'\"") for item in items.split(",") if item.strip()]


def _is_union(annotation: Any) -> bool:
    return typing.get_origin(annotation) in (typing.Union, types.UnionType)


def _type_name(annotation: Any) -> str:
    if typing.get_origin(annotation) is typing.Literal:
        return "|".join(str(a) for a in typing.get_args(annotation))
    if presets := getattr(annotation, "presets", None):
        return "|".join(presets)
    if isinstance(annotation, type):
        return annotation.__name__.lower() if dataclasses.is_dataclass(annotation) else annotation.__name__
    parts = typing.get_args(annotation)
    if typing.get_origin(annotation) in SEQUENCES:
        names = ["..." if part is Ellipsis else _type_name(part) for part in parts]
        if len(parts) == 1:
            names.append("...")
        return ",".join(names)
    return "|".join("none" if p is type(None) else _type_name(p) for p in parts) if parts else str(annotation)


def _explain(error: Any, what: str, name: str, annotation: Any) -> str:
    if error["type"] == "missing":
        flag = {"task": "-t ", "pattern": "-o "}.get(what.partition(" ")[0], "")
        return f"Option {name!r} of {what} is required. Pass {flag}{name}=..."
    if len(error["loc"]) > 1:  # for a union, the error of a single alternative would be misleading
        return f"Option {name}={error['input']!r} of {what} is invalid. Use {_type_name(annotation)}."
    return f"Option {name}={error['input']!r} of {what} is invalid. {as_remedy(error['msg'])}."


def as_remedy(message: str) -> str:
    """Rephrase a validation error as a remedy: "Input should be a valid integer" becomes "Use a valid integer"."""
    text = re.sub(r"^Input should be (?=an? |')", "Use ", message.partition(", unable to")[0])
    return text[:1].upper() + text[1:].removesuffix(".")
