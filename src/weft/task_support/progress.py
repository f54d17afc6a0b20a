"""The position of a run, as ``Task.progress`` shows it."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from weft.errors import TaskError

PROGRESS_ATTR = "_weft_progress"
LENGTH_FIELDS = frozenset({"total_steps", "total_epochs"})


class Progress:
    """A read-only view of how far training has come. A model or dataset that keeps it sees the current values.

    Under ``federated``, all values count rounds.

    Example:
        def loss(self, model, batch):
            reconstruction, kl = model(batch)
            return reconstruction + self.progress.step / self.progress.total_steps * kl
    """

    def __init__(self) -> None:
        self._values: dict[str, Any] = {"step": 0, "epoch": 0, "total_steps": 1, "total_epochs": 1}
        self._read_fields: set[str] = set()
        self._pid = 0  # of the process that trains
        self._hides_length = False
        self._length_attributes: set[str] = set()

    @property
    def step(self) -> int:
        """The number of completed updates."""
        return self._read("step")

    @property
    def epoch(self) -> int:
        """The number of completed epochs."""
        return self._read("epoch")

    @property
    def total_steps(self) -> int:
        """The number of updates in the run. It is known once ``data`` has returned, and is 1 outside a run."""
        return self._read("total_steps")

    @property
    def total_epochs(self) -> int:
        """The number of epochs in the run, including a partial last one. It is known once ``data`` has returned."""
        if self._values["total_epochs"] is None:
            raise TaskError(
                "progress.total_epochs is not known, because the training set or its sampler has no length. Give it "
                "a __len__ method, or use progress.total_steps."
            )
        return self._read("total_epochs")

    def _read(self, name: str) -> int:
        if self._pid not in (0, os.getpid()):
            raise TaskError(f"progress.{name} is not known in a loader process, which reads ahead. Use --loaders 0.")
        if self._values[name] is None:
            raise TaskError(f"progress.{name} is not known on a parameter server. Use progress.step in the optimizer.")
        self._read_fields.add(name)
        return int(self._values[name])

    def __deepcopy__(self, memo: Any) -> Progress:
        return self

    def __reduce__(self) -> tuple[Any, ...]:
        hidden = LENGTH_FIELDS - self._read_fields if self._hides_length else ()
        return Progress, (), {"_values": self._values | dict.fromkeys(hidden, 1)}

    def __repr__(self) -> str:
        return f"Progress({', '.join(f'{name}={value}' for name, value in self._values.items())})"


def progress_of(task: Any) -> Progress:
    if PROGRESS_ATTR not in vars(task):
        vars(task)[PROGRESS_ATTR] = Progress()  # the task may be a frozen dataclass
    progress: Progress = vars(task)[PROGRESS_ATTR]
    return progress


def set_progress(task: Any, is_training: bool = True, **values: int | None) -> None:
    progress = progress_of(task)
    progress._values.update(values)
    progress._pid = os.getpid() if is_training else 0


def set_position(task: Any, step: int, epoch: int) -> None:
    """Update the values that change in every step, in the process that has called ``set_progress``."""
    values = vars(task)[PROGRESS_ATTR]._values
    values["step"] = step
    values["epoch"] = epoch


@contextmanager
def progress_at(task: Any, **values: int | None) -> Iterator[None]:
    """Show other values for a while, in any process. Reading them does not count for ``read_fields``."""
    progress = progress_of(task)
    before = dict(vars(progress))
    vars(progress).update(_values=progress._values | values, _read_fields=set(), _pid=0)
    try:
        yield
    finally:
        vars(progress).update(before)


@contextmanager
def hiding_length_from_pickles(task: Any) -> Iterator[None]:
    """Pickle the task as the preflight does, which does not know the run's length yet.

    ``datasets.map`` names its cache by a pickle of the function, which includes the task if that is a method.
    """
    progress = progress_of(task)
    progress._hides_length = True
    try:
        yield
    finally:
        progress._hides_length = False


def current_step(task: Any) -> int:
    """Return ``task.progress.step`` without adding it to ``read_fields``."""
    return int(progress_of(task)._values["step"])


def current_position(task: Any) -> tuple[int, int]:
    """Return the arguments of ``set_position`` that give the current step and epoch."""
    values = progress_of(task)._values
    return values["step"], values["epoch"]


def read_fields(task: Any) -> set[str]:
    """Return the live set of the fields that the task's code has read."""
    return progress_of(task)._read_fields


def length_attributes(task: Any) -> set[str]:
    """Return the live set of the task's attributes that may hold the run's length, or a value that follows from it."""
    return progress_of(task)._length_attributes


def may_use_length(task: Any) -> bool:
    """Return True if the task has read or stored the run's length in this process, other than for its scheduler."""
    return bool(length_attributes(task) or LENGTH_FIELDS & read_fields(task))
