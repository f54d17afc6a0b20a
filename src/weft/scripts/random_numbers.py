"""The state of a script's random generators; and random numbers that all workers draw alike, for the order of examples."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

import numpy as np
import torch
from torch import Tensor

from weft.comm.link import Link
from weft.patterns.training.rng_state import host_state, set_host_state

State = list[Tensor]  # of Python's and numpy's generators, of torch's, then of further ones


def get_state(generators: Sequence[torch.Generator] = ()) -> State:
    return [host_state(), *(each.get_state() for each in (torch.default_generator, *generators))]


def set_state(state: State, generators: Sequence[torch.Generator] = ()) -> None:
    set_host_state(state[0])
    for generator, saved in zip((torch.default_generator, *generators), state[1:]):
        generator.set_state(saved)


def state_of_first(link: Link, generators: Sequence[torch.Generator] = ()) -> State:
    """Rank 0's, on all ranks."""
    return [link.all_gather(own if link.rank == 0 else own[:0])[0].clone() for own in get_state(generators)]


@contextmanager
def numbers_aside(make_seed: Callable[[], int]) -> Iterator[None]:
    """Inside, the CPU's generators have this seed. Afterwards they are where they were before it was made."""
    before = get_state()
    try:
        seed = make_seed()
        torch.default_generator.manual_seed(seed)
        np.random.seed(seed % 2**32)
        random.seed(seed)
        yield
    finally:
        set_state(before)


class CommonNumbers:
    """Goes on from ``state``, whatever else a worker draws meanwhile."""

    def __init__(self, state: State, generators: Sequence[torch.Generator] = ()) -> None:
        self.state, self.generators = state, generators

    @contextmanager
    def drawing(self) -> Iterator[None]:
        """A generator that stood where these numbers go on moves with them, as it would without Weft. The others stay."""
        own, before = get_state(self.generators), self.state
        set_state(before, self.generators)
        try:
            yield
        finally:
            self.state = get_state(self.generators)
            after = [new if torch.equal(mine, old) else mine for mine, old, new in zip(own, before, self.state)]
            set_state(after, self.generators)
