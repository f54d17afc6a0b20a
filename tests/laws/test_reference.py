"""Reference equality: every pattern, or its synchronous limit, equals a plain PyTorch loop on the global batch.

The table has one row per pattern and per option that changes the code path. Algorithms that differ from one process
by design, such as DiLoCo or SCAFFOLD, are compared with their definitions in the pattern's own test file.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from tests.support.patterns.exact_cases import (
    CASES,
    CLIP,
    NEVER_CLIPS,
)
from tests.support.reference import distance, largest, train_reference
from tests.support.training import EQUAL, OneTwoFive

import weft
from weft.data import partition
from weft.data.sampler import Sampler
from weft.engine.pattern import Pattern
from weft.events import read_events
from weft.finished_run.difference import final_parameters
from weft.patterns.registry import PATTERNS

pytestmark = pytest.mark.usefixtures("split_finely")

# fmt: on


def uneven_batches(task: weft.Task, batch: int, seed: int) -> Iterator[np.ndarray]:
    """Yield the global batches of three ranks whose shards have sizes 1:2:5."""
    samplers = [Sampler(len(task.data()[0]), batch, rank, 3, seed, OneTwoFive()) for rank in range(3)]
    while True:
        yield np.concatenate([sampler.next().indices for sampler in samplers])


@pytest.mark.usefixtures("everything_is_large")
@pytest.mark.parametrize(("make", "pattern", "settings", "tolerance"), CASES)
@pytest.mark.filterwarnings("ignore:compress=.* increases the traffic")
def test_equals_one_process(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    make: Callable[[], weft.Task],
    pattern: Pattern,
    settings: dict[str, Any],
    tolerance: float,
) -> None:
    batch, seed, dtype = settings["batch"], settings["seed"], getattr(torch, settings["dtype"])
    reference = partial(train_reference, steps=settings["steps"], batch=batch, run_seed=seed, dtype=dtype)
    if settings.get("partition") == OneTwoFive.name:
        monkeypatch.setitem(partition.ALL, OneTwoFive.name, OneTwoFive)
        reference = partial(reference, joined=partial(uneven_batches, make(), batch, seed))
    clip = getattr(pattern, "clip_norm", None)
    expected = reference(make(), clip=None if clip == NEVER_CLIPS else clip)

    result = weft.run(make(), pattern, run_dir=tmp_path / "run", **settings)

    assert distance(final_parameters(result.run_dir), expected) <= tolerance
    assert result.loss > 0
    if clip == CLIP:
        assert distance(reference(make()), expected) > 1e-3, "clipping has no effect on this task"
    if "check_equivalence" in settings:
        (event,) = [e for e in read_events(tmp_path / "run" / "events.jsonl") if e.kind == "equivalence"]
        assert largest(step["difference"] for step in event.values["steps"]) <= EQUAL


def test_every_pattern_has_a_test_case_in_the_smoke_tier() -> None:
    assert {case.values[1].name for case in CASES if pytest.mark.smoke in case.marks} == set(PATTERNS)
