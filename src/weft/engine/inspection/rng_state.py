"""Seeding and checkpointing of a worker's random number generators.

Torch's generators are reseeded at each step from the run's seed, the local batch index and the step, so their state is
never saved. Python's and NumPy's generators are slower to reseed, so they are seeded once and saved in checkpoints.
"""

from __future__ import annotations

import json
import random
import zlib
from collections.abc import Hashable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any, cast

import msgspec
import numpy as np
import torch

from weft.data.seeding import key_int

HOST_RANDOM = "host_random"  # the checkpoint key of each rank's ``host_rng_state``


def seed_torch(seed: int) -> None:
    torch.default_generator.manual_seed(seed)
    _seed_cuda(seed)


def seed_everything(seed: int) -> None:
    """Seed the global generators of torch, NumPy and Python."""
    seed_cpu(seed)
    _seed_cuda(seed)


def seed_cpu(seed: int) -> None:
    """Seed the global generators of torch, NumPy and Python, except for torch's CUDA generator."""
    torch.default_generator.manual_seed(seed)
    np.random.seed(seed % 2**32)
    random.seed(seed)


def _seed_cuda(seed: int) -> None:
    if torch.cuda.is_initialized():
        torch.cuda.manual_seed(seed)


def host_rng_state() -> torch.Tensor:
    """Return the state of Python's and NumPy's global generators, as a (K,) uint8 tensor."""
    state = np.random.get_state(legacy=False)
    inner = state["state"]
    parts = (random.getstate(), inner["key"].tobytes(), inner["pos"], state["has_gauss"], state["gauss"])
    return torch.frombuffer(bytearray(msgspec.msgpack.encode(parts)), dtype=torch.uint8)


def set_host_rng_state(saved: torch.Tensor) -> None:
    (version, words, gauss_next), key, pos, has_gauss, gauss = msgspec.msgpack.decode(saved.cpu().numpy().tobytes())
    random.setstate((version, tuple(words), gauss_next))
    np.random.set_state(("MT19937", np.frombuffer(key, np.uint32), pos, has_gauss, gauss))


class SavedHostRng:
    """A copy of the current state of Python's and NumPy's global generators, to restore in the same process."""

    def __init__(self) -> None:
        self.python = random.getstate()
        self.numpy = np.random.get_state(legacy=False)

    def restore(self) -> None:
        random.setstate(self.python)
        np.random.set_state(self.numpy)


class SavedCpuRng:
    """A copy of the current state of the generators that ``seed_cpu`` seeds, to restore in the same process."""

    def __init__(self) -> None:
        self.host = SavedHostRng()
        self.torch = torch.get_rng_state()

    def restore(self) -> None:
        self.host.restore()
        torch.set_rng_state(self.torch)


@contextmanager
def preserve_host_rng() -> Iterator[None]:
    """Restore Python's and NumPy's global generators on exit."""
    saved = SavedHostRng()
    try:
        yield
    finally:
        saved.restore()


def cpu_rng_state() -> tuple[Any, ...]:
    """Return a comparable state of the generators that ``seed_cpu`` seeds."""
    _, key, *position = np.random.get_state()
    return torch.get_rng_state().numpy().tobytes(), cast(Any, key).tobytes(), position, random.getstate()


@contextmanager
def preserve_cpu_rng() -> Iterator[None]:
    """Restore the generators that ``seed_cpu`` seeds on exit."""
    saved = SavedCpuRng()
    try:
        yield
    finally:
        saved.restore()


@contextmanager
def optimizer_step_rng(seed: int, step: int, *part: str | int) -> Iterator[None]:
    """Seed the generators for an optimizer step that samples random numbers, as in Langevin dynamics.

    Processes that pass the same arguments get the same numbers, which keeps their copies of the parameters identical.
    ``part`` identifies the part of the model being updated.
    """
    with preserve_host_rng():
        seed_everything(key_int(seed, "update", step, *part))
        yield


def random_state(params: Iterable[torch.Tensor]) -> Hashable:
    """Return the state of the global generators, in order to detect whether code samples random numbers.

    The CUDA generator is included only if ``params`` are on a GPU, because Adam initializes CUDA even for CPU tensors.
    """
    of_gpu = [torch.cuda.get_rng_state()] if any(p.is_cuda for p in params) else []
    return tuple(bytes(state.numpy()) for state in (host_rng_state(), torch.default_generator.get_state(), *of_gpu))


#: The generator types that a task may keep as attributes.
GENERATORS = (torch.Generator, np.random.Generator, np.random.RandomState, random.Random)


def seed_generator(generator: Any, seed: int) -> None:
    if isinstance(generator, torch.Generator):
        generator.manual_seed(seed)
    elif isinstance(generator, np.random.Generator):
        generator.bit_generator.state = type(generator.bit_generator)(seed).state
    else:
        generator.seed(seed % 2**32)


def generator_state(generator: Any) -> str:
    """Return the state of a generator of one of the types in ``GENERATORS``, as JSON."""
    if isinstance(generator, torch.Generator):
        state: Any = generator.get_state().tolist()
    elif isinstance(generator, np.random.Generator):
        state = generator.bit_generator.state
    elif isinstance(generator, np.random.RandomState):
        state = generator.get_state(legacy=False)
    else:
        state = generator.getstate()
    return json.dumps(state, default=np.ndarray.tolist)


def set_generator_state(generator: Any, saved: str) -> None:
    state = json.loads(saved)
    if isinstance(generator, torch.Generator) and len(state) != len(generator.get_state()):
        generator.manual_seed(zlib.crc32(bytes(state)))  # it was saved on a device type with another algorithm
    elif isinstance(generator, torch.Generator):
        generator.set_state(torch.tensor(state, dtype=torch.uint8))
    elif isinstance(generator, np.random.Generator):
        generator.bit_generator.state = state
    elif isinstance(generator, np.random.RandomState):
        generator.set_state(state)
    else:
        version, words, gauss_next = state
        generator.setstate((version, tuple(words), gauss_next))
