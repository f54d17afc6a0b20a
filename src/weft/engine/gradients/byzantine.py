"""Simulated Byzantine workers and clients (``--attack``), for testing robust aggregation.

Most attacks are simulated by the receiver, which replaces an attacker's tensors with what it would have sent. Label
flipping instead trains the attacker on wrong labels.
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
    """The simulated attackers of a run.

    Args:
        attack: The name of the attack.
        number: The number of attackers. They are the workers or clients with the highest indices.
        members: The total number of workers or clients.
    """

    def __init__(self, attack: str, number: int, members: int) -> None:
        self.attack = attack
        self.members = frozenset(range(members - number, members))

    @classmethod
    def among_workers(cls, config: Config) -> ByzantineWorkers:
        return cls(config.attack, config.attackers, config.workers)

    def __bool__(self) -> bool:
        return bool(self.members)

    def apply_attack(
        self, given: Mapping[int, Tensor], origin: Tensor | None = None, receiver: int = -1
    ) -> dict[int, Tensor]:
        """Replace the attackers' tensors with malicious ones, and return the tensors by sender.

        Tensors with non-finite values are left out of the result.

        Args:
            given: The tensor that each sender would send if it were honest.
            origin: If given, the attack is applied to each tensor's difference from ``origin``.
            receiver: The receiving process. If it is an attacker, its own tensor is left intact.
        """
        received = dict(given)
        attackers = [member for member in received if member in self.members and member != receiver]
        if len(attackers) < len(received) and attackers and self.attack in ATTACKS:
            honest = torch.stack([tensor for member, tensor in received.items() if member not in attackers])
            malicious = ATTACKS[self.attack](honest if origin is None else honest - origin, len(attackers))
            received |= dict.fromkeys(attackers, malicious if origin is None else malicious + origin)
        return {member: tensor for member, tensor in received.items() if bool(tensor.isfinite().all())}

    def training_set(self, train: Any, member: int) -> Any:
        """Return the training set of ``member``, with flipped labels if it is a label-flipping attacker."""
        return with_flipped_labels(train) if self.attack == LABEL_FLIP and member in self.members else train

    def clients_training_set(self, train: Any, examples: Sequence[Indices]) -> Any:
        """Return the training set with the attackers' labels flipped. ``examples`` holds each client's indices."""
        return with_flipped_labels(train, torch.cat([torch.from_numpy(examples[client]) for client in self.members]))


def with_flipped_labels(train: Any, only: Tensor | None = None) -> TensorDataset:
    """Return a dataset with each label y replaced by max(labels) - y. ``only`` limits this to the given indices."""
    labels = train.tensors[-1] if type(train) is TensorDataset and len(train.tensors) > 1 else None
    if labels is None or labels.dtype != torch.int64 or labels.dim() != 1:
        raise Incompatible(
            f"attack={LABEL_FLIP} requires a training set of the form TensorDataset(inputs, classes). Use another "
            "attack, such as sign_flip."
        )
    flipped = labels.max() - labels
    if only is not None:
        labels_out = labels.clone()
        labels_out[only] = flipped[only]
        flipped = labels_out
    return TensorDataset(*train.tensors[:-1], flipped)


def flattened(buffers: Sequence[Tensor]) -> Tensor:
    """Concatenate ``buffers`` into one flat tensor."""
    return torch.cat([buffer.detach().view(-1) for buffer in buffers])


def unflatten_into(buffers: Sequence[Tensor], flat: Tensor) -> None:
    """Copy ``flat`` back into ``buffers``. This is the inverse of ``flattened``."""
    for buffer, part in zip(buffers, flat.split([buffer.numel() for buffer in buffers]), strict=True):
        buffer.copy_(part.view(buffer.shape))
