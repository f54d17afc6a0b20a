"""Experiment trackers (``--track``): which there are, and which of them a run asks for.

All show the same ``scalars``. TensorBoard's files are written by the launcher. MLflow and W&B may be slow or out of reach, so each
has a process of its own (``upload_process``) that follows the run's events.jsonl (``upload``).
"""

from __future__ import annotations

import importlib.util
from collections.abc import Sequence

from weft.config import Config
from weft.errors import ConfigError, UnknownName

UPLOADED = ("mlflow", "wandb")
#: Each is also the name of its module, and of the extra that installs it.
NAMES = (*UPLOADED, "tensorboard")


def parse_trackers(track: str | Sequence[str]) -> list[str]:
    """The names in "wandb,mlflow" or in a list, each once. "" and "none" name no tracker."""
    given = track.split(",") if isinstance(track, str) else track
    if not isinstance(given, Sequence):
        raise ConfigError(f"track={track!r} is not possible: name one or more of {', '.join(NAMES)}.")
    names = [name for name in dict.fromkeys(str(each).strip() for each in given) if name]
    if names == ["none"]:
        return []
    for name in names:
        if name not in NAMES:
            raise UnknownName.of("tracker", name, NAMES, "For any other, write a weft.Observer.")
    return names


def trackers_of(config: Config) -> list[str]:
    names = parse_trackers(config.track)
    return [*names, "tensorboard"] if config.tensorboard and "tensorboard" not in names else names


def check_trackers(config: Config) -> None:
    """Raise ConfigError for a tracker that is unknown or not installed. None is imported, which would take seconds."""
    for name in trackers_of(config):
        spec = importlib.util.find_spec(name)
        if spec is None or spec.origin is None:  # a folder of logs, such as ./wandb, passes for a namespace package
            raise ConfigError(f"--track {name} needs a package that is not installed: pip install 'weft[{name}]'.")
