"""Sends the launcher checksums of the parameters that DDP should keep equal, so that it can compare the ranks.

A collective would hang if only some ranks step their optimizer.
"""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Callable
from typing import Any

from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer
from torch.utils.weak import WeakIdKeyDictionary

from weft.scripts.checksums import checksum_of_samples
from weft.scripts.ddp.reducer import reduced_parameters
from weft.scripts.periodic_exchange import renormed_weights
from weft.scripts.script_model import parameters_of

EVERY = 64


def is_checked(step: int) -> bool:
    """Return True for the powers of two and the multiples of ``EVERY``."""
    return step & (step - 1) == 0 or step % EVERY == 0


class ReplicaCheck:
    def __init__(self, send: Callable[[dict[str, Any]], None]) -> None:
        self._send = send
        self._numbers: Any = WeakIdKeyDictionary()  # a number for each parameter, which is the same on all ranks
        self._next_number = itertools.count()
        self._steps = Counter[int]()  # by the number of an optimizer's first parameter

    def add(self, ddp: DistributedDataParallel) -> None:
        renormed = renormed_weights(ddp.module)
        for parameter in reduced_parameters(ddp):
            if id(parameter) not in renormed:
                self._numbers[parameter] = next(self._next_number)

    def after_step(self, optimizer: Optimizer) -> None:
        shared = (p for p in parameters_of(optimizer) if p in self._numbers)
        if (first := next(shared, None)) is None:
            return
        number = self._numbers[first]
        self._steps[number] += 1
        if is_checked(step := self._steps[number]):
            self._send({"checksum": [number, step, checksum_of_samples([first, *shared])]})
