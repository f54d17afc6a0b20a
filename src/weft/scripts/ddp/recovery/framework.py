"""The interface between recovery and one call of a framework's training method."""

from __future__ import annotations

import abc
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any, ClassVar

from torch import nn
from torch.optim import Optimizer

from weft.scripts.ddp.recovery.checkpoints import Restored


class Framework(abc.ABC):
    """The objects of one call. Each access returns the current ones, because the framework creates some late."""

    #: The settings that only decide how long the call trains.
    LENGTH: ClassVar[frozenset[str]]

    @property
    @abc.abstractmethod
    def model(self) -> nn.Module: ...

    @property
    def wrapper(self) -> nn.Module | None:
        """The wrapper around the model, such as DDP, if the framework passes one to the script."""
        return None

    @property
    @abc.abstractmethod
    def optimizers(self) -> list[Optimizer]: ...

    @property
    @abc.abstractmethod
    def data(self) -> Any:
        """The training data that the script has passed."""

    @abc.abstractmethod
    def settings(self) -> dict[str, Any]:
        """Return the options that decide what the call trains."""

    @abc.abstractmethod
    def first_choices(self) -> dict[str, Any]:
        """Return what the first start of a call chooses from the files that exist then. A restart repeats it."""

    @abc.abstractmethod
    def roots(self) -> dict[str, Any]:
        """Return the objects besides the model whose attributes are state, under names that survive a restart."""

    @abc.abstractmethod
    def parts(self, value: Any) -> Mapping[Any, Any] | None:
        """Return the attributes that are state, if ``value`` is an object of the framework that has other ones too."""

    @abc.abstractmethod
    def output_folders(self) -> list[str]:
        """Return the folders of the script's checkpoints, as the script or the framework writes their paths."""

    @abc.abstractmethod
    def tensorboard_writers(self) -> list[Any]: ...

    @abc.abstractmethod
    def remote_loggers(self) -> list[str]:
        """Return the names of the loggers whose records cannot be rolled back."""

    @abc.abstractmethod
    def save(self, folder: Path, is_finished: bool, has_all_tensors: bool) -> dict[str, Any]:
        """Write the framework's files into ``folder``, and return this rank's further state. All ranks call this.

        ``has_all_tensors`` is False if Weft cannot store some of the weights or of the optimizer's state.
        """

    @abc.abstractmethod
    def restore(self, restored: Restored, rename: Callable[[str], str] = str) -> None:
        """Load what ``save`` has stored, just before the live state. ``rename`` moves a path to its new folder."""


def named_callbacks(callbacks: Iterable[Any], skipped: Iterable[str]) -> dict[str, Any]:
    """Name callbacks by their class, except for subclasses of the classes called ``skipped``."""
    named: dict[str, Any] = {}
    for callback in callbacks:
        if class_names(callback).isdisjoint(skipped):
            kind = type(callback).__name__
            earlier = sum(type(each).__name__ == kind for each in named.values())
            named[f"{kind} {earlier + 1}" if earlier else kind] = callback
    return named


def class_names(value: Any) -> set[str]:
    return {kind.__name__ for kind in type(value).__mro__}
