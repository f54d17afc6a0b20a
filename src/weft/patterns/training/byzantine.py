"""Workers or clients that lie (`--attack`), to try what bears them.

Most lies are told of what a member has computed: whoever receives its tensors puts in their place what it would have sent. One is told of labels: a liar learns false ones.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import TensorDataset

from weft.aggregate.attacks import ATTACKS
from weft.config import Config
from weft.data.partition import Indices
from weft.errors import Incompatible

LABEL_FLIP = "label_flip"


class ByzantineWorkers:
    """The last ``number`` of so many ``members``."""

    def __init__(self, attack: str, number: int, members: int) -> None:
        self.attack, self.members = attack, frozenset(range(members - number, members))

    @classmethod
    def among_workers(cls, config: Config) -> ByzantineWorkers:
        return cls(config.attack, config.attackers, config.workers)

    def __bool__(self) -> bool:
        return bool(self.members)

    def believed(
        self, given: Mapping[int, Tensor], origin: Tensor | None = None, receiver: int = -1
    ) -> dict[int, Tensor]:
        """What came, by member, with their lies, and without what holds no numbers: that never passes.

        ``origin``: from where what came has set out, if not from 0; ``receiver``: who lies does not lie to itself.
        """
        came = dict(given)
        liars = [member for member in came if member in self.members and member != receiver]
        if len(liars) < len(came) and liars and self.attack in ATTACKS:
            honest = torch.stack([tensor for member, tensor in came.items() if member not in liars])
            lie = ATTACKS[self.attack](honest if origin is None else honest - origin, len(liars))
            came |= dict.fromkeys(liars, lie if origin is None else lie + origin)
        return {member: tensor for member, tensor in came.items() if bool(tensor.isfinite().all())}

    def taught(self, train: Any, member: int) -> Any:
        """The training set as this member sees it."""
        return with_false_labels(train) if self.attack == LABEL_FLIP and member in self.members else train

    def taught_clients(self, train: Any, examples: Sequence[Indices]) -> Any:
        """The training set of all clients, of whom each has these ``examples``."""
        return with_false_labels(train, torch.cat([torch.from_numpy(examples[client]) for client in self.members]))


def with_false_labels(train: Any, only: Tensor | None = None) -> TensorDataset:
    """The last class in place of the first, and so on. ``only``: of these examples."""
    labels = train.tensors[-1] if type(train) is TensorDataset and len(train.tensors) > 1 else None
    if labels is None or labels.dtype != torch.int64 or labels.dim() != 1:
        raise Incompatible(
            f"attack={LABEL_FLIP} needs a training set whose labels can be told, a TensorDataset(inputs, classes): use another attack, such as sign_flip."
        )
    false = labels.max() - labels
    if only is not None:
        told = labels.clone()
        told[only] = false[only]
        false = told
    return TensorDataset(*train.tensors[:-1], false)


def flattened(buffers: Sequence[Tensor]) -> Tensor:
    """All their numbers in one tensor."""
    return torch.cat([buffer.detach().view(-1) for buffer in buffers])


def fill(buffers: Sequence[Tensor], flat: Tensor) -> None:
    """The other way."""
    for buffer, part in zip(buffers, flat.split([buffer.numel() for buffer in buffers]), strict=True):
        buffer.copy_(part.view(buffer.shape))
