"""Multi-process runs over sockets, each with one injected slowdown that the result must name.

The task sleeps instead of computing, so workers do not compete for cores and only the injected fault is slow. Each
fault adds at least 400 ms per step, which outweighs the roughly 10 ms that a busy machine adds to an exchange. Closer
cases are tested without a clock in test_bottleneck.py.
"""

from __future__ import annotations

import json
import re
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest
import torch
from tests.support.probed_runs import Probed
from tests.support.tiers import rest_full
from torch import Tensor, nn
from torch.utils.data import Dataset, TensorDataset

import weft
from weft.data.load_balancing import HALF
from weft.events import read_events
from weft.patterns.registry import PATTERNS
from weft.testing import Fault, delay, slow, slow_loading, throttle

pytestmark = pytest.mark.multiprocess

COMPUTE_S = 0.02
SLOW_S = 0.4
SLOW_MS = r"([4-9]\d\d|[\d.]+e\+\d+) ms"  # at least 400 ms, and more on a busy machine


class Sleeper(weft.Task):
    """A task that sleeps ``COMPUTE_S`` per step for a third of a batch of 48, and sends ``width`` squared values."""

    defaults = weft.Defaults(batch=48, steps=6, epochs=None)

    def __init__(self, width: int = 8, compute_s: float = COMPUTE_S) -> None:
        self.width, self.example_s = width, compute_s / 16

    def model(self) -> nn.Module:
        return nn.Linear(self.width, self.width)

    def data(self) -> tuple[Dataset, Dataset]:
        x = torch.randn(480, self.width)
        return TensorDataset(x), TensorDataset(x[:4])

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        (x,) = batch
        if model.training:
            time.sleep(self.example_s * len(x))
        return model(x).pow(2).mean()

    def optimizer(self, params: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
        return torch.optim.SGD(params, lr=0.01)


SLOW_WORKER = slow(rank=2, factor=SLOW_S / COMPUTE_S + 1)
CASES: dict[str, tuple[Sleeper, list[Fault], str]] = {
    "latency": (Sleeper(), [delay(rank=1, seconds=SLOW_S)], "latency: "),
    "bandwidth": (Sleeper(width=512), [throttle(rank=r, bytes_per_s=3_000_000) for r in range(3)], "bandwidth: "),
    "slow loader": (Sleeper(), [slow_loading(rank=1, seconds=SLOW_S)], f"loading: worker 1 takes {SLOW_MS}"),
    "slow worker": (Sleeper(), [SLOW_WORKER], f"waiting for worker 2: it computes for {SLOW_MS}"),
}


@pytest.mark.ci
@pytest.mark.parametrize("name", rest_full(["latency", "slow worker", "bandwidth", "slow loader"], keep=2))
def test_the_injected_slowdown_is_reported(tmp_path: Path, name: str) -> None:
    task, faults, said = CASES[name]
    result = weft.run(task, workers=3, link="tcp", save_every=0, loaders=0, faults=faults, run_dir=tmp_path / "run")
    assert re.match(said, result.bottleneck), result.bottleneck
    assert json.loads((tmp_path / "run" / "result.json").read_text())["bottleneck"] == result.bottleneck


@pytest.mark.ci
@pytest.mark.parametrize("pattern", PATTERNS)
def test_every_pattern_reports_its_times_and_its_bottleneck(tmp_path: Path, pattern: str) -> None:
    options = {"sharded": 2} if pattern == "mesh" else {}
    result = weft.run(Probed(), pattern, pattern_options=options, workers=2, steps=20, run_dir=tmp_path)
    ticks = [e.values for e in read_events(tmp_path / "events.jsonl") if e.kind == "ticks" and e.role == "worker"]
    for name in ("compute_s", "exchange_s", "wait_s"):
        assert sum(tick[name] for tick in ticks) > 0, name
    assert result.bottleneck


def test_balance_gives_the_slow_worker_the_smallest_local_batch(tmp_path: Path) -> None:
    """Measured times reach the balancer. Its choice of batch sizes is tested in data/test_balance.py."""
    weft.run(
        Sleeper(),
        workers=3,
        steps=2 * HALF + 4,
        link="tcp",
        balance="auto",
        save_every=0,
        faults=[SLOW_WORKER],
        run_dir=tmp_path / "run",
    )
    (change,) = (e.values for e in read_events(tmp_path / "run" / "events.jsonl") if e.kind == "balance")
    *others, slowest = change["shares"]
    assert "worker 2 now gets" in change["reason"]
    assert sum(others) + slowest == 48
    assert slowest < min(others)
