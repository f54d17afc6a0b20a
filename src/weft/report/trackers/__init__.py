"""Experiment trackers (``--track``).

All trackers receive the same ``scalars``. The launcher writes TensorBoard's files itself. MLflow and W&B may be slow or
unreachable, so each runs in a separate process (``upload_process``) that follows the run's events.jsonl (``upload``).
"""

from __future__ import annotations

import importlib.util
from collections.abc import Sequence

from weft.config import Config
from weft.errors import ConfigError, UnknownName

UPLOADED = ("mlflow", "wandb")
#: Each name is also the tracker's importable package and the extra that installs it.
NAMES = (*UPLOADED, "tensorboard")


def parse_trackers(track: str | Sequence[str]) -> list[str]:
    """Return the unique tracker names in a list or a string such as "wandb,mlflow". "" and "none" select none."""
    given = track.split(",") if isinstance(track, str) else track
    if not isinstance(given, Sequence):
        raise ConfigError(f"track={track!r} is invalid. Use one or more of {', '.join(NAMES)}.")
    names = [name for name in dict.fromkeys(str(each).strip() for each in given) if name]
    if names == ["none"]:
        return []
    for name in names:
        if name not in NAMES:
            raise UnknownName.of("tracker", name, NAMES, "For other trackers, write a weft.Observer.")
    return names


def trackers_of(config: Config) -> list[str]:
    names = parse_trackers(config.track)
    return [*names, "tensorboard"] if config.tensorboard and "tensorboard" not in names else names


def check_trackers(config: Config) -> None:
    """Raise ConfigError if one of a run's trackers is unknown or not installed."""
    check_installed(trackers_of(config))


def check_installed(trackers: Sequence[str]) -> None:
    """Raise ConfigError if a tracker is not installed. Nothing is imported, because that takes seconds."""
    for name in trackers:
        spec = importlib.util.find_spec(name)
        if spec is None or spec.origin is None:  # a log folder such as ./wandb looks like a namespace package
            raise ConfigError(
                f"--track {name} requires the {name} package, which is not installed. "
                f"Install it with `pip install {name}`."
            )
