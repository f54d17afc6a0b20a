from __future__ import annotations

import random
from collections.abc import Iterator

import pytest
import torch

from weft.tasks.recommend import Recommend, Table, split


@pytest.fixture
def one_thread() -> Iterator[None]:
    """Tiny operations on two threads of a busy machine take fifty times as long as on one."""
    before = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(before)


@pytest.fixture(scope="session")
def small_table() -> Table:
    rng, names = random.Random(0), [f"name{k}" for k in range(60)]
    return split({f"file{k}": set(rng.sample(names, 15)) for k in range(40)})


@pytest.fixture
def small_library(monkeypatch: pytest.MonkeyPatch, small_table: Table) -> None:
    """Give ``Recommend`` a small table, because parsing the whole standard library takes seconds."""
    monkeypatch.setattr(Recommend, "table", lambda self: small_table)
