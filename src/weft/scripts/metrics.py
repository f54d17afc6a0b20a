"""Collects the metrics of an unmodified script from its framework's logging, or from what it prints."""

from __future__ import annotations

import contextlib
import re
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from types import ModuleType
from typing import Any

from weft.errors import ConfigError
from weft.user_code.import_watch import when_imported
from weft.user_code.patching import Patches

Log = Callable[[dict[str, float]], None]

#: The methods through which frameworks log a dict of metrics, by module.
LOGGERS = {
    "transformers.trainer": "Trainer.log",
    "accelerate.accelerator": "Accelerator.log",
    "lightning.pytorch.trainer.connectors.logger_connector.logger_connector": "_LoggerConnector.log_metrics",
    "pytorch_lightning.trainer.connectors.logger_connector.logger_connector": "_LoggerConnector.log_metrics",
}
#: Words in a metric's name that show in which direction it improves.
WORDS = {
    "min": {"loss", "error", "err", "perplexity", "ppl", "mse", "rmse", "mae", "nll", "wer", "cer", "bpc"},
    "max": {"accuracy", "acc", "f1", "auc", "auroc", "precision", "recall", "map", "iou", "miou", "dice", "bleu", "r2"},
}
VALIDATION = {"eval", "val", "valid", "validation", "dev"}
MAX_LINE = 10_000  # characters of a line that are searched
COLORS = re.compile(r"\x1b\[[0-9;]*m")


@dataclass(frozen=True)
class Metric:
    """A parsed ``--metric NAME[:min|max][=REGEX]``. ``direction`` is empty if it is unknown."""

    name: str
    direction: str
    regex: re.Pattern[str] | None = None


def parse_metric(text: str) -> Metric:
    head, equals, regex = text.partition("=")
    name, _, direction = head.strip().partition(":")
    example = "Write, for example, --metric 'accuracy=test accuracy: ([0-9.]+)'."
    if not re.fullmatch(r"[\w./@-]+", name) or direction not in ("", "min", "max"):
        raise ConfigError(f"--metric {text!r} is not of the form NAME, NAME:min or NAME:max, then =REGEX. {example}")
    try:
        compiled = re.compile(regex) if equals else None
    except re.error as error:
        raise ConfigError(f"The regular expression in --metric {text!r} is invalid: {error}. {example}") from None
    if compiled is not None and compiled.groups != 1:
        raise ConfigError(f"--metric {text!r} needs exactly one group in parentheses, around the number. {example}")
    return Metric(name, direction or direction_of(name), compiled)


def words_of(name: str) -> set[str]:
    return {*re.split(r"[^a-z0-9]+", name.lower()), *re.split(r"[^a-z]+", name.lower())}


def direction_of(name: str) -> str:
    """Return "min" or "max" if the metric's name shows which is better, and "" otherwise."""
    return next((direction for direction, words in WORDS.items() if words & words_of(name)), "")


def main_metric(names: Iterable[str]) -> str:
    """Choose the metric that best describes the model's quality, or return "" if none is recognized.

    Validation metrics come first, then test metrics. Among those, scores such as accuracy come before losses.
    """

    def rank(name: str) -> tuple[bool, ...]:
        words = words_of(name)
        is_loss = direction_of(name) == "min"
        is_of_one_batch = name.endswith("_step")  # Lightning's suffix
        return not words & VALIDATION, "test" not in words, is_of_one_batch, is_loss, "train" in words

    return min(filter(direction_of, names), key=rank, default="")


def capture_framework_logs(patches: Patches, log: Log) -> None:
    def on_log(owner: Any, *args: Any, **kwargs: Any) -> None:
        values = next((each for each in (*args, *kwargs.values()) if isinstance(each, Mapping)), {})
        numbers = {}
        for name, value in values.items():
            with contextlib.suppress(TypeError, ValueError, RuntimeError):  # such as an image or a table
                if not isinstance(value, str) and name != "step":
                    numbers[str(name)] = float(value.detach() if hasattr(value, "detach") else value)
        if numbers:
            log(numbers)

    def patch(method: str, module: ModuleType) -> None:
        with contextlib.suppress(AttributeError):  # another version, for which --metric still works
            patches.before(module, method, on_log)

    for name, method in LOGGERS.items():
        when_imported(name, partial(patch, method))


class OutputMatcher:
    """Searches each line that is written to one stream for the metrics' regular expressions."""

    def __init__(self, metrics: Sequence[Metric], log: Log) -> None:
        self.regexes = {m.name: m.regex for m in metrics if m.regex}
        self.log = log
        self._line = ""

    def write(self, text: object) -> None:
        *lines, rest = re.split(r"[\r\n]", self._line + str(text))
        self._line = rest[:MAX_LINE]
        for line in filter(None, lines):
            numbers = {}
            for name, regex in self.regexes.items():
                if (match := regex.search(COLORS.sub("", line[:MAX_LINE]))) and match[1]:
                    with contextlib.suppress(ValueError):
                        numbers[name] = float(match[1].rstrip(".,%"))
            if numbers:
                self.log(numbers)


def capture_output(metrics: Sequence[Metric], log: Log) -> None:
    if not any(metric.regex for metric in metrics):
        return
    for stream in (sys.stdout, sys.stderr):
        Patches().before(stream, "write", OutputMatcher(metrics, log).write)
