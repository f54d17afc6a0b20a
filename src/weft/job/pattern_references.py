"""Turns a pattern argument into a name and options, from which another process can rebuild the pattern."""

from __future__ import annotations

import ast
import dataclasses
import sys
import warnings
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec

from weft.config import is_reference
from weft.engine.pattern import Pattern
from weft.errors import ConfigError, WeftError
from weft.patterns import registry
from weft.patterns.user_patterns import full_reference
from weft.settings.options import defaults_of
from weft.storage.run_folder import RunFolder
from weft.user_code.pinned_sources import INSTALLED
from weft.utils.ast_parsing import thread_safe_parsing
from weft.utils.manual_pages import with_page

MAIN_GUARDS = ("__name__ == '__main__'", "'__main__' == __name__")


def name_pattern(pattern: Pattern | type | str | Path, options: Mapping[str, Any]) -> tuple[str, dict[str, Any]]:
    """Validate a pattern, given by name, by reference or as an instance, and return its name and options."""
    if isinstance(pattern, Path):
        pattern = str(pattern)
    if isinstance(pattern, str):
        name = full_reference(pattern) if is_reference(pattern) else pattern
        registry.build(name, options)
        return name, registry.stored_options(registry.class_of(name), options)
    if isinstance(pattern, type):
        prefix = "weft." if registry.is_built_in(pattern) else ""
        raise ConfigError(
            f"The pattern must be an instance, but the class {pattern.__name__} was passed. Use "
            f"{prefix}{pattern.__name__}() instead."
        )
    if options:
        raise ConfigError(
            "pattern_options can be used only when the pattern is given by name. Pass the options to the pattern's "
            "constructor instead."
        )

    pattern = _with_built_in_options(pattern)
    if not registry.is_built_in(type(pattern)):
        try:
            return _reference_to(pattern), changed_options(pattern)
        except WeftError as error:
            pattern = as_built_in(pattern, f"The workers cannot rebuild {type(pattern).__name__}. {error.message}")
    return pattern.name, registry.options_of(pattern)


def as_built_in(pattern: Pattern, why: str) -> Pattern:
    """Return the built-in pattern that ``pattern`` derives from, and warn if that is another class.

    Args:
        why: Sentences that say why the subclass cannot be used, and what to do.

    Raises:
        ConfigError: If the pattern derives from no built-in one.
    """
    pattern = _with_built_in_options(pattern)
    parent = registry.built_in_parent(pattern)
    if parent is None:
        raise ConfigError(why)
    if parent is not pattern:
        message = f"{why} Its parent {type(parent).__name__} runs instead, without the subclass's code."
        warnings.warn(with_page(message, "add_a_pattern"), stacklevel=2)
    return parent


def earlier_pattern(folder: RunFolder) -> Pattern:
    """Return the pattern that a run had at its latest start, or its stand-in."""
    config = folder.config()
    return registry.build_earlier(config.pattern, config.pattern_options, folder.origin().stand_in)


def changed_options(pattern: Pattern) -> dict[str, Any]:
    """Return the options that differ from their defaults, as plain data."""
    defaults = defaults_of(type(pattern))
    options = registry.options_of(pattern)
    return {name: value for name, value in options.items() if repr(getattr(pattern, name)) != repr(defaults.get(name))}


def _with_built_in_options(pattern: Pattern) -> Pattern:
    for option in pattern.nests:
        given = getattr(pattern, option)
        inner = as_built_in(given, f"{option}={type(given).__name__} is not a built-in pattern.")
        if inner is not given:
            pattern = dataclasses.replace(pattern, **{option: inner})
    return pattern


def _reference_to(pattern: Pattern) -> str:
    """Return a reference that gives an equal pattern in another process. Raise WeftError if there is none."""
    cls = type(pattern)
    module = sys.modules.get(cls.__module__)
    file = getattr(module, "__file__", None) or ""
    if not file.endswith(".py") or getattr(module, cls.__qualname__, None) is not cls:
        raise ConfigError("It is not defined at the top level of a file. Move it there, and import it.")
    if cls.__module__ == "__main__":
        _check_only_defines(Path(file))

    # A file is found from any directory. A module of a package may have relative imports.
    is_in_package = "." in cls.__module__ or file.endswith("__init__.py")
    place = cls.__module__ if is_in_package or INSTALLED.search(file) else file
    reference = full_reference(f"{place}:{cls.__name__}")

    # Rebuild it from its options, as a worker will.
    try:
        options = msgspec.json.decode(msgspec.json.encode(changed_options(pattern)))
    except TypeError as error:
        raise ConfigError(f"Its options cannot be stored ({error}). Use numbers, strings and lists.") from error
    given = vars(pattern)
    rebuilt = vars(registry.build(reference, options))
    for name in given | rebuilt:
        is_equal = given.get(name) == rebuilt.get(name)
        if is_equal is not True:  # comparing tensors returns a tensor
            raise ConfigError(f"Its attribute {name!r} does not follow from its options. Make it a dataclass field.")
    return reference


def _check_only_defines(script: Path) -> None:
    """Raise ConfigError unless importing ``script`` makes no call outside of its definitions."""
    try:
        with thread_safe_parsing():
            statements = ast.parse(script.read_bytes()).body
    except (OSError, SyntaxError, ValueError) as error:
        raise ConfigError(f"Its script cannot be read ({error}). Move the class to another file.") from error
    for statement in statements:
        is_guard = isinstance(statement, ast.If) and ast.unparse(statement.test) in MAIN_GUARDS and not statement.orelse
        if is_guard or isinstance(statement, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
            continue
        if any(isinstance(node, ast.Call) for node in ast.walk(statement)):
            raise ConfigError(
                f"Importing its script would run line {statement.lineno} in every worker. Move that line under "
                '`if __name__ == "__main__":`, or the class to another file.'
            )
