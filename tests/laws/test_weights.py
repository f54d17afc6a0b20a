"""A loss that is a mean over something else than examples equals one process's, if ``num_examples`` says over how many; also where a worker's part has none."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from tests.support.reference import distance, train_plainly
from tests.support.tasks import Masked
from tests.support.tiers import rest_full

import weft
from weft import AllReduce, Federated, LocalSGD, ParameterServer, Pipeline, Sharded
from weft.finished_run.difference import final_parameters

STEPS, BATCH = 6, 6


def check(tmp_path: Path, cluster: str, workers: int, pattern: Any) -> None:
    settings: dict[str, Any] = {"steps": STEPS, "batch": BATCH, "dtype": "float64", "run_dir": tmp_path / "run"}
    result = weft.run(Masked(), pattern=pattern, workers=workers, cluster=cluster, **settings)
    assert distance(final_parameters(tmp_path / "run"), train_plainly(Masked(), steps=STEPS, batch=BATCH)) <= 1e-12
    assert result.loss > 0


@pytest.mark.parametrize(
    ("workers", "pattern"), [(3, AllReduce()), (1, AllReduce(accumulate=3)), (3, LocalSGD(every=1))], ids=str
)
def test_parts_of_which_nothing_counts_add_nothing(tmp_path: Path, workers: int, pattern: Any) -> None:
    check(tmp_path, "inprocess", workers, pattern)


@pytest.mark.parametrize("workers", [1, 2])
def test_clients_count_by_what_their_loss_is_the_mean_of(tmp_path: Path, workers: int) -> None:
    """One step on all examples of each client is one on all. Some clients have a single example, and none that counts."""
    pattern = Federated(clients=12, rounds=STEPS)
    settings: dict[str, Any] = {"batch": 70, "dtype": "float64", "partition": "power-law", "run_dir": tmp_path / "run"}
    weft.run(Masked(), pattern=pattern, workers=workers, cluster="inprocess", **settings)
    assert distance(final_parameters(tmp_path / "run"), train_plainly(Masked(), steps=STEPS, batch=70)) <= 1e-12


@pytest.mark.multiprocess
@pytest.mark.parametrize("pattern", rest_full([Sharded(), Pipeline(), ParameterServer(staleness=0)]), ids=str)
def test_so_between_processes(tmp_path: Path, pattern: Any) -> None:
    check(tmp_path, "local", 2, pattern)
