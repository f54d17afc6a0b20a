"""What a stage reports if a batch takes a path through the model that the preflight has not seen."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec
import torch
from torch import Tensor

from weft.errors import TaskError
from weft.patterns.model_parallel.planning.facts import DataFlow

#: The remedy for a path that the stages cannot follow.
USE_BLOCKS = "Return other modules from the task's blocks(model), so that a single stage runs all of that path"


class Needs(msgspec.Struct, kw_only=True):
    """The changes with which a stage could continue. Every worker of the pipeline applies them."""

    why: str
    module: str = ""  # the latest one that was called
    item: int = 0  # where the stage stopped
    tensors: list[str] = []  # the keys of tensors that earlier stages must send
    parameters: list[str] = []  # the parameters that its worker must borrow
    opened: list[str] = []  # the kinds of modules that cannot be one call on the tape
    closed: list[str] = []  # the untraced modules whose code cannot be replayed
    writes_in_place: bool = False

    def describe(self) -> str:
        where = f" (at or after module {self.module!r})" if self.module else ""
        return f"The task's code took an unexpected path, where {self.why}{where}. {USE_BLOCKS}."

    def added_to(self, flow: DataFlow) -> DataFlow:
        """Return a copy of ``flow`` that meets these needs, apart from the parameters."""
        return msgspec.structs.replace(
            flow,
            live=flow.live | {key: max(self.item, flow.live.get(key, 0)) for key in self.tensors},
            opened=flow.opened.union(self.opened),
            untraced=flow.untraced.difference(self.closed),
            writes_in_place=flow.writes_in_place or self.writes_in_place,
        )


class Surprise(TaskError):
    """Raised if a stage cannot continue as planned. The workers then meet its ``needs``, and repeat the passes."""

    def __init__(self, needs: Needs) -> None:
        super().__init__(needs.describe())
        self.needs = needs


def abandoned() -> list[Tensor]:
    """Return the message that replaces activations or gradients after a surprise, so that no stage waits for them."""
    return [torch.empty(0, dtype=torch.uint8, device="cpu")]


def is_abandoned(message: Sequence[Tensor] | None) -> bool:
    if not message:
        return False
    return message[0].dtype == torch.uint8 and not message[0].numel()
