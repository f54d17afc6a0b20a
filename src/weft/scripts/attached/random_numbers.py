"""Helpers that save, restore, seed and share the random state of a script's workers."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from weft.comm.link import Link
from weft.data.seeding import key_int
from weft.engine.inspection.rng_state import (
    generator_state,
    host_rng_state,
    preserve_cpu_rng,
    seed_cpu,
    seed_generator,
    seed_torch,
    set_generator_state,
    set_host_rng_state,
)

State = list[Tensor]  # the state of Python and numpy, then torch's default generator, then any other generators


def gpu_generators(device: torch.device) -> list[torch.Generator]:
    """Return the default generator of ``device`` in a list, which is empty for the CPU."""
    if device.type != "cuda":
        return []
    torch.cuda.init()
    return [torch.cuda.default_generators[device.index]]


def get_state(generators: Sequence[torch.Generator] = ()) -> State:
    return [host_rng_state(), *(each.get_state() for each in (torch.default_generator, *generators))]


def set_state(state: State, generators: Sequence[torch.Generator] = ()) -> None:
    set_host_rng_state(state[0])
    for generator, saved in zip((torch.default_generator, *generators), state[1:]):
        generator.set_state(saved)


def broadcast_random_state(link: Link, generators: Sequence[torch.Generator] = ()) -> State:
    """Return rank 0's random state on all ranks."""
    return [link.all_gather(state if link.rank == 0 else state[:0])[0].clone() for state in get_state(generators)]


def seed_all(seed: int, generators: Sequence[Any] = ()) -> None:
    """Seed the global CPU generators of torch, NumPy and Python, and each generator in ``generators``."""
    seed_cpu(seed)
    for place, generator in enumerate(generators):
        seed_generator(generator, key_int(seed, "generator", place))


@contextmanager
def temporary_seed(make_seed: Callable[[], int], generators: Sequence[Any] = ()) -> Iterator[None]:
    """Seed all generators with ``make_seed()`` inside the block, and restore their previous states afterward."""
    of_others = [generator_state(each) for each in generators]
    try:
        with preserve_cpu_rng():
            seed_all(make_seed(), generators)
            yield
    finally:
        for generator, state in zip(generators, of_others, strict=True):
            set_generator_state(generator, state)


class SharedRandomStream:
    """A random stream that is identical on all workers, no matter what other random numbers each worker samples."""

    def __init__(self, state: State, generators: Sequence[torch.Generator] = ()) -> None:
        self.state = state
        self.generators = generators

    @contextmanager
    def drawing(self) -> Iterator[None]:
        """Switch the random generators to the shared stream inside the block.

        On exit, a generator gets its previous state back if that state differed from the shared stream's. Otherwise, it
        keeps the advanced state, as it would without Weft.
        """
        current = get_state(self.generators)
        before = self.state
        set_state(before, self.generators)
        try:
            yield
        finally:
            self.state = get_state(self.generators)
            after = [new if torch.equal(mine, old) else mine for mine, old, new in zip(current, before, self.state)]
            set_state(after, self.generators)


class WorkerRng:
    """Tracks whether a worker has its own torch random stream, or a copy of worker 0's."""

    def __init__(self, rank: int, device: torch.device) -> None:
        self.rank = rank
        self.device = device
        self.is_own = rank == 0

    def diverge(self) -> None:
        """Give this worker its own stream, unless it has one."""
        if not self.is_own:
            shared_seed = int(torch.randint(2**62, ()))
            seed_torch(key_int(shared_seed, "worker", self.rank))
            self.is_own = True

    def broadcast(self, link: Link) -> None:
        """Give all workers the state of worker 0. All workers must call this together."""
        for generator in (torch.default_generator, *gpu_generators(self.device)):
            state = generator.get_state()
            link.broadcast([state])
            generator.set_state(state)
        self.is_own = self.rank == 0

    def resume(self, is_own: bool) -> None:
        """Record whether the stream that a checkpoint has restored is this worker's own."""
        self.is_own = is_own
