"""Replicated servers as real processes. The result after kills and freezes equals that of an undisturbed run.

test_server_failover.py simulates hundreds of such runs frame by frame.
"""

from __future__ import annotations

import os
import signal
import threading
import time
from pathlib import Path
from typing import Any

import pytest
import torch
from tests.support.patterns.joining import events_of
from tests.support.patterns.parameter_server import EQUAL, STEPS, Normed, train, train_under
from tests.support.reference import Odd, Regression, distance, train_extrapolated, train_reference
from tests.support.tiers import rest_full
from torch import nn

import weft
from weft import AllReduce, ParameterServer
from weft.errors import ConfigError, Incompatible, MemberFailed
from weft.events import read_events
from weft.finished_run.difference import final_parameters
from weft.storage.run_folder import RunFolder
from weft.testing import drop, freeze, kill


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("make", "workers", "servers", "replicas"), rest_full([(Odd, 3, 3, 2), (lambda: Regression("adamw"), 1, 3, 3)])
)
def test_synchronous_equals_one_process(tmp_path: Path, make: Any, workers: int, servers: int, replicas: int) -> None:
    """Includes sparse, conditionally unused and tied weights."""
    expected = train_reference(make(), steps=STEPS, batch=17, run_seed=3)
    pattern = ParameterServer(servers=servers, replicas=replicas)
    assert distance(train(tmp_path, make(), workers, pattern, batch=17), expected) <= EQUAL


@pytest.mark.smoke
@pytest.mark.multiprocess
@pytest.mark.filterwarnings("ignore:Server . is gone")
def test_killed_leader_fails_over(tmp_path: Path) -> None:
    """No update is lost, and the run does not restart."""
    expected = train_reference(Odd(), steps=STEPS, batch=17, run_seed=3)
    settings: dict[str, Any] = {"cluster": "local", "batch": 17, "save_every": 4, "faults": [kill(rank=2, step=6)]}
    assert distance(train(tmp_path, Odd(), 2, ParameterServer(servers=3, replicas=2), **settings), expected) <= EQUAL
    view, *others = events_of(tmp_path / "run", "view")
    assert not any(other.values["gone"] for other in others)  # it may be back before the end
    assert view.values["gone"] == [2]
    assert view.values["lead"] == 3
    assert all(len(chain) == 2 and 2 not in chain for chain in view.values["chains"])
    assert not events_of(tmp_path / "run", "restarted")
    assert events_of(tmp_path / "run", "saved")[-1].step == STEPS


@pytest.mark.multiprocess
def test_running_buffers_and_clipping_survive_a_failover(tmp_path: Path) -> None:
    expected = train_under(tmp_path / "all", AllReduce(clip_norm=0.05))
    settings: dict[str, Any] = {"dtype": "float64", "steps": 6, "batch": 24, "seed": 3, "run_dir": tmp_path / "run"}
    pattern = ParameterServer(servers=2, replicas=2, clip_norm=0.05)
    weft.run(Normed(), pattern, workers=3, faults=[kill(rank=3, step=3)], **settings)
    assert distance(final_parameters(tmp_path / "run"), expected) <= EQUAL


class Slow(Regression):
    """Slow enough for a server to time out, be replaced and rejoin before the run ends."""

    def loss(self, model: nn.Module, batch: Any) -> torch.Tensor:
        time.sleep(0.06 if torch.is_grad_enabled() else 0.0)
        return super().loss(model, batch)


@pytest.mark.multiprocess
def test_frozen_server_fails_over_and_is_readmitted(tmp_path: Path) -> None:
    """Once it holds replicas again, the run survives the loss of the other server."""
    expected = train_reference(Regression(), steps=120, batch=24, run_seed=3)
    pattern = ParameterServer(servers=2, replicas=2, detect_s=2.0)
    settings: dict[str, Any] = {"cluster": "local", "batch": 24, "steps": 120, "faults": [freeze(rank=2, step=6)]}
    seen: list[str] = []

    def inject_faults() -> None:
        """Unfreeze server 2 after the failover. Kill server 3 once training has advanced with both replicas."""
        events, until = RunFolder(tmp_path / "run").events, time.monotonic() + 60
        while time.monotonic() < until and len(seen) < 2:
            time.sleep(0.05)
            found = list(read_events(events)) if events.exists() else []
            pids = {e.member: e.values["pid"] for e in found if e.kind == "started"}
            views = [e for e in found if e.kind == "view"]
            if views and not seen:
                assert views[0].values["gone"] == [2]
                os.kill(pids[2], signal.SIGCONT)
                seen.append("woken")
            elif views and all(sorted(chain) == [2, 3] for chain in views[-1].values["chains"]):
                if any(e.kind == "ticks" and e.values["last"] > views[-1].step + 1 for e in found):
                    os.kill(pids[3], signal.SIGKILL)
                    seen.append("killed")

    watcher = threading.Thread(target=inject_faults)
    watcher.start()
    found = train(tmp_path, Slow(), 2, pattern, **settings)
    watcher.join()
    assert seen == ["woken", "killed"]
    assert distance(found, expected) <= EQUAL


@pytest.mark.multiprocess
def test_run_resumes_from_its_checkpoint_after_losing_all_replicas(tmp_path: Path) -> None:
    expected = train_reference(Regression(), steps=STEPS, batch=24, run_seed=3)
    faults = [kill(rank=2, step=6), kill(rank=3, step=6)]
    settings: dict[str, Any] = {"cluster": "local", "batch": 24, "save_every": 4, "faults": faults}
    with pytest.raises(MemberFailed, match="Server [23] failed.*SIGKILL"):
        train(tmp_path, Regression(), 2, ParameterServer(servers=2, replicas=2), restarts=0, **settings)
    assert not events_of(tmp_path / "run", "back", "restarted")
    weft.resume(tmp_path / "run", task=Regression(), pattern=AllReduce())
    assert distance(final_parameters(tmp_path / "run"), expected) <= EQUAL


@pytest.mark.multiprocess
def test_losing_all_workers_fails_and_names_one(tmp_path: Path) -> None:
    """No server mistakes the loss of all workers for the end of the run."""
    faults = [drop(rank=0, step=6), drop(rank=1, step=6)]
    settings: dict[str, Any] = {"cluster": "local", "batch": 24, "save_every": 4, "faults": faults}
    with pytest.raises(MemberFailed, match="Worker [01] failed"):
        train(tmp_path, Regression(), 2, ParameterServer(servers=2, replicas=2), **settings)
    assert events_of(tmp_path / "run", "saved")[-1].step == 4


@pytest.mark.multiprocess
def test_a_killed_server_loses_no_progress_with_unbounded_staleness(tmp_path: Path) -> None:
    """All steps complete, and the result is closer to the reference than if half of them had been lost."""
    start, expected = (train_reference(Regression("plain"), steps=n, batch=24, run_seed=3) for n in (0, 60))
    pattern = ParameterServer(servers=3, replicas=2, staleness="none", correction="rate", ahead=1.0)
    settings: dict[str, Any] = {"cluster": "local", "batch": 24, "steps": 60, "seed": 3, "run_dir": tmp_path / "run"}
    result = weft.run(
        Regression("plain"), pattern, workers=3, dtype="float64", faults=[kill(rank=4, step=30)], **settings
    )
    assert result.steps == 60
    assert distance(final_parameters(tmp_path / "run"), expected) < 0.5 * distance(start, expected)


@pytest.mark.multiprocess
def test_extrapolation_survives_a_failover(tmp_path: Path) -> None:
    expected, _ = train_extrapolated(Regression(), STEPS, 1.0, run_seed=3)
    pattern = ParameterServer(servers=3, replicas=2, staleness=1, ahead=1.0)
    settings: dict[str, Any] = {"cluster": "local", "batch": 24, "faults": [kill(rank=1, step=6)]}
    assert distance(train(tmp_path, Regression(), 1, pattern, **settings), expected) <= EQUAL


@pytest.mark.multiprocess
def test_run_that_lost_a_server_resumes_with_another_layout(tmp_path: Path) -> None:
    expected = train_reference(Regression(), steps=STEPS, batch=24, run_seed=3)
    settings: dict[str, Any] = {"cluster": "local", "batch": 24, "save_every": 4}
    faults = [kill(rank=2, step=3), kill(rank=0, step=9), kill(rank=1, step=9)]
    with pytest.raises(MemberFailed, match="Worker [01] failed.*SIGKILL"):
        train(tmp_path, Regression(), 2, ParameterServer(servers=2, replicas=2), faults=faults, **settings)
    weft.resume(tmp_path / "run", task=Regression(), workers=1, pattern=ParameterServer(servers=4, replicas=3))
    assert distance(final_parameters(tmp_path / "run"), expected) <= EQUAL


def test_invalid_replication_options_are_rejected() -> None:
    with pytest.raises(ConfigError, match="replicas=3.*servers=3"):
        ParameterServer(servers=2, replicas=3)
    with pytest.raises(ConfigError, match="replicas=0"):
        ParameterServer(replicas=0)
    with pytest.raises(ConfigError, match="detect_s=0"):
        ParameterServer(servers=2, replicas=2, detect_s=0.0)
    with pytest.raises(Incompatible, match="detect_s"):
        ParameterServer(detect_s=1.0)
