"""Helpful errors for unknown keyword arguments of the public API.

For example, the error for a pattern option that was passed to ``weft.run`` shows how to pass it to the pattern.
"""

from __future__ import annotations

import dataclasses
import difflib
import functools
import inspect
import reprlib
from collections.abc import Callable, Collection, Mapping
from typing import Any, ParamSpec, TypeVar

from weft.config import SETTING_NAMES
from weft.engine.pattern import Pattern
from weft.errors import RunFolderError, UnknownArgument
from weft.patterns.registry import PATTERNS
from weft.storage.run_folder import RunFolder
from weft.task import Task
from weft.utils import python_versions

P = ParamSpec("P")
T = TypeVar("T")

#: Weft's equivalents of arguments from Lightning, Transformers and torchrun.
OUR_NAMES = {
    "batch_size": "batch",
    **dict.fromkeys(("max_epochs", "num_epochs", "num_train_epochs"), "epochs"),
    "max_steps": "steps",
    **dict.fromkeys(("num_workers", "world_size", "nproc_per_node"), "workers"),
    "strategy": "pattern",
    "output_dir": "run_dir",
    "out": "output",
    "timeout": "deadline_s",
    **dict.fromkeys(("logger", "report_to"), "track"),
    "callbacks": "observer",
    **dict.fromkeys(("verbose", "progress"), "quiet"),
    **dict.fromkeys(("early_stopping", "patience"), "stop_early"),
}


def explains_unknown_arguments(function: Callable[P, T]) -> Callable[P, T]:
    """Decorate a function so that an unknown keyword argument raises UnknownArgument, which suggests a fix."""
    signature = inspect.signature(function)

    @functools.wraps(function)
    def checked(*args: P.args, **kwargs: P.kwargs) -> T:
        if unknown := {name: value for name, value in kwargs.items() if name not in signature.parameters}:
            defaults = {name: None if p.default is p.empty else p.default for name, p in signature.parameters.items()}
            known = {name: value for name, value in kwargs.items() if name not in unknown}
            call = _Call(function.__name__, defaults | dict(zip(defaults, args)) | known)
            names = ", ".join(map(repr, unknown))
            raise UnknownArgument(f"weft.{function.__name__}() has no argument {names}. {call.advice(unknown)}")
        return function(*args, **kwargs)

    return checked


class _Call:
    """A call of a public function with unknown keyword arguments, for which ``advice`` suggests a fix.

    ``arguments`` maps each parameter of the function to its value in this call.
    """

    def __init__(self, function: str, arguments: Mapping[str, Any]) -> None:
        self.function = function
        self.arguments = arguments
        self.task = arguments.get("task")

    def advice(self, unknown: Mapping[str, Any]) -> str:
        rest = dict(unknown)
        sentences = []
        for pattern in self._patterns():
            if options := _take(rest, _options_of(pattern)):
                example = self._as_option(pattern, options)
                sentences.append(f"Options of {pattern.name} belong to the pattern. Write {example}.")
        if isinstance(self.task, Task) and (
            options := _take(rest, python_versions.signature(type(self.task)).parameters)
        ):
            sentences.append(
                f"Task options belong to the task's constructor. Write {type(self.task).__name__}({_written(options)})."
            )
        guesses = {name: self._guess(name, value) for name, value in rest.items()}
        sentences += filter(None, guesses.values())
        unplaced = {name: value for name, value in rest.items() if not guesses[name]}
        if unplaced and not isinstance(self.task, Task):
            items = ", ".join(f"{name!r}: {_shown(value)}" for name, value in unplaced.items())
            sentences.append(f"For an option of the task, write task_options={{{items}}}.")
        if unplaced:
            sentences.append(f"help(weft.{self.function}) lists the arguments.")
        return " ".join(sentences)

    def _guess(self, name: str, value: Any) -> str:
        ours = OUR_NAMES.get(name, name)
        if ours in self.arguments:
            return f"Did you mean {ours!r}?"
        if ours in SETTING_NAMES:
            why = "cannot be changed when resuming" if self.function == "resume" else "applies only to single runs"
            return f"{ours!r} {why}. Pass it to weft.run()."
        if owners := [pattern for pattern in PATTERNS.values() if name in _options_of(pattern)]:
            names = ", ".join(each.name for each in owners)
            example = self._as_option(owners[0], {name: value})
            return f"{name!r} is an option of {names}. Write {example}."
        options = {option: pattern for pattern in self._patterns() for option in _options_of(pattern)}
        for near in difflib.get_close_matches(name, [*self.arguments, *options], n=1, cutoff=0.75):
            meant = repr(near) if near in self.arguments else self._as_option(options[near], {near: value})
            return f"Did you mean {meant}?"
        return ""

    def _patterns(self) -> list[type[Pattern]]:
        """Return the patterns named in the call, or the pattern of the run being resumed."""
        if "patterns" in self.arguments:
            return [pattern for name, pattern in PATTERNS.items() if name in str(self.arguments["patterns"])]
        given = self.arguments.get("pattern")
        name = str(getattr(given, "name", given)) if given else self._saved_pattern()
        return [PATTERNS[name]] if name in PATTERNS else []

    def _saved_pattern(self) -> str:
        try:
            return RunFolder.open(str(self.arguments["run_dir"])).config().pattern if self.function == "resume" else ""
        except RunFolderError:
            return ""

    def _as_option(self, pattern: type[Pattern], options: Mapping[str, Any]) -> str:
        if "patterns" in self.arguments:
            entry = ":".join([pattern.name, *(f"{name}={value}" for name, value in options.items())])
            return f"{entry!r} among the patterns"
        if pattern.name == self._saved_pattern():  # a new pattern object would reset the run's other options
            return f"pattern_options={dict(options)!r}"
        return f"pattern=weft.{pattern.__name__}({_written(options)})"


def _options_of(pattern: type[Pattern]) -> list[str]:
    return [field.name for field in dataclasses.fields(pattern)]


def _take(values: dict[str, Any], names: Collection[str]) -> dict[str, Any]:
    return {name: values.pop(name) for name in list(values) if name in names}


def _shown(value: Any) -> str:
    return repr(value) if isinstance(value, str) else reprlib.repr(value)


def _written(options: Mapping[str, Any]) -> str:
    return ", ".join(f"{name}={_shown(value)}" for name, value in options.items())
