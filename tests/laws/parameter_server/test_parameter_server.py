"""The parameter server: staleness bounds, failed workers and servers, compression and invalid messages."""

from __future__ import annotations

import contextlib
import math
import os
import random
import signal
import socket
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, cast

import msgspec
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from tests.support.data.streaming import write_shards
from tests.support.data.streaming_task import Watched
from tests.support.facts import changed, facts_of
from tests.support.patterns.parameter_server import EQUAL, STEPS, Constant, LargeTensors, Normed, train, train_under
from tests.support.reference import Augmented, Regression, distance, train_extrapolated, train_reference
from tests.support.tiers import rest_full, rest_soak
from torch import Tensor, nn

import weft
import weft.testing as weft_testing
from weft import AllReduce, ParameterServer
from weft.codecs.spec import parse as parse_codec
from weft.comm.tcp import SO_MAX_PACING_RATE
from weft.config import Config, TaskRef
from weft.engine.facts import OptimizerFacts, ParamFact
from weft.errors import CommError, ConfigError, Incompatible, MemberFailed
from weft.events import losses_of, read_events
from weft.finished_run.difference import final_parameters
from weft.patterns.parameter_server import messages, worker
from weft.patterns.parameter_server.compression import ShardCompressor
from weft.patterns.parameter_server.pushed_gradient import PushedGradient
from weft.patterns.parameter_server.shard import ShardStore, compensate_delay
from weft.patterns.parameter_server.sharding import Piece
from weft.patterns.parameter_server.tensor_layout import ShardLayout
from weft.report.html import write_report
from weft.storage.run_folder import RunFolder
from weft.tasks.digits import Digits, DigitsMLP
from weft.testing import delay, freeze, kill, slow

TABLE = ParamFact("table", (9, 2), "float32", 72, True, True)


def staleness_counts(run_dir: Path) -> dict[int, int]:
    """Return the number of applied gradients for each staleness."""
    found: dict[int, int] = {}
    for event in read_events(RunFolder(run_dir).events):
        for late, count in event.values.get("staleness", {}).items() if event.kind == "ticks" else ():
            found[int(late)] = found.get(int(late), 0) + count
    return found


class LayerwiseSGD(torch.optim.SGD):
    """Not elementwise: the update depends on the sign of each gradient's mean."""

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:
        for p in (p for group in self.param_groups for p in group["params"] if p.grad is not None):
            p.sub_(0.01 * (p.grad + p.grad.mean().sign()))


class WithLayerwiseSGD(Regression):
    def optimizer(self, params: Any) -> torch.optim.Optimizer:
        return LayerwiseSGD(params, lr=0.01)


@pytest.mark.full
def test_non_elementwise_optimizer_gets_unsharded_tensors(tmp_path: Path) -> None:
    expected = train_reference(WithLayerwiseSGD(), steps=STEPS, batch=24, run_seed=3)
    assert distance(train(tmp_path, WithLayerwiseSGD(), 2, ParameterServer(servers=3), batch=24), expected) <= EQUAL
    with pytest.raises(ConfigError, match="servers=5.*not allow to be split.*servers=4"):
        train(tmp_path / "5", WithLayerwiseSGD(), 2, ParameterServer(servers=5), batch=24)


@pytest.mark.smoke
def test_running_buffers_with_accumulation_equal_allreduce(tmp_path: Path) -> None:
    expected = train_under(tmp_path / "all", AllReduce(accumulate=2))
    mine = train_under(tmp_path / "ps", ParameterServer(servers=2, accumulate=2))
    assert any("running_mean" in name for name in expected)
    assert distance(mine, expected) <= EQUAL


class Smoothed(nn.Linear):
    """Keeps a running mean of its output without detaching it."""

    def __init__(self, *args: int) -> None:
        super().__init__(*args)
        self.register_buffer("mean", torch.zeros(self.out_features))

    def forward(self, x: Tensor) -> Tensor:
        made = super().forward(x)
        if self.training:
            self.mean.mul_(0.9).add_(0.1 * made.mean(0))
        return made


class WritesWithAutograd(Regression):
    """Modifies gradients before each step without ``no_grad``, which plain PyTorch allows."""

    def model(self) -> nn.Module:
        return nn.Sequential(Smoothed(6, 16), nn.Tanh(), nn.Linear(16, 1))

    def optimizer(self, params: Any) -> torch.optim.Optimizer:
        optimizer = super().optimizer(params)
        optimizer.register_step_pre_hook(shrink)
        return optimizer


def shrink(optimizer: torch.optim.Optimizer, args: Any, kwargs: Any) -> None:
    for p in (p for group in optimizer.param_groups for p in group["params"]):
        p.grad.add_(p, alpha=0.01)


@pytest.mark.full
@pytest.mark.parametrize("workers", [2])
def test_in_place_writes_with_autograd_enabled_equal_plain_pytorch(tmp_path: Path, workers: int) -> None:
    expected = train_reference(WritesWithAutograd(), steps=STEPS, batch=24, run_seed=3)
    assert distance(train(tmp_path, WritesWithAutograd(), workers, ParameterServer(), batch=24), expected) <= EQUAL


class Strided(Digits):
    """Has channels-last weights and an empty parameter."""

    def model(self) -> nn.Module:
        model = super().model().to(memory_format=torch.channels_last)
        model.register_parameter("empty", nn.Parameter(torch.empty(0, 3)))
        return model


@pytest.mark.full
def test_channels_last_and_empty_parameters(tmp_path: Path) -> None:
    expected = train_reference(Strided(width=4), steps=4, batch=30, run_seed=3)
    found = train(tmp_path, Strided(width=4), 2, ParameterServer(servers=3), batch=30, steps=4)
    assert distance(found, expected) <= EQUAL
    weft.resume(extend_run(tmp_path / "run"), task=Strided(width=4), pattern=AllReduce())


def extend_run(run_dir: Path) -> Path:
    """Extend a finished run, so that it looks interrupted."""
    (run_dir / "result.json").unlink()
    config = run_dir / "config.json"
    config.write_text(config.read_text().replace('"steps": 4', '"steps": 6'))
    return run_dir


# -- staleness


@pytest.mark.smoke
@pytest.mark.parametrize(("staleness", "servers"), rest_full([(1, 2), (4, 1)]))
def test_each_gradient_is_applied_once_within_the_staleness_bound(tmp_path: Path, staleness: int, servers: int) -> None:
    """Updates must also be applied in batch order. Momentum would reveal any other order."""
    expected = train_reference(Constant(), steps=20, batch=24, run_seed=3)
    pattern = ParameterServer(servers=servers, staleness=staleness, correction="none")
    found = train(tmp_path, Constant(), 3, pattern, batch=24, steps=20, faults=[slow(rank=1, factor=4)])
    assert distance(found, expected) <= EQUAL
    late = staleness_counts(tmp_path / "run")
    assert sum(late.values()) == 20 * 3
    assert max(late) <= staleness


@pytest.mark.smoke
@pytest.mark.parametrize("staleness", rest_full([2, "none"]))
def test_no_gradient_is_stale_before_the_start_step(tmp_path: Path, staleness: Any) -> None:
    expected = train_reference(Regression(), steps=12, batch=24, run_seed=3, clip=0.5)
    pattern = ParameterServer(servers=2, staleness=staleness, start=12, clip_norm=0.5)
    settings: dict[str, Any] = {"batch": 24, "faults": [slow(rank=1, factor=4)]}
    found = train(tmp_path / "a", Regression(), 3, pattern, steps=12, **settings)
    assert distance(found, expected) <= EQUAL
    train(tmp_path / "b", Regression(), 3, pattern, steps=30, **settings)
    late = staleness_counts(tmp_path / "b" / "run")
    assert late[0] >= 12 * 3
    assert max(late) > 0


@pytest.mark.full
@pytest.mark.parametrize("staleness", [2, "none"])
def test_no_gradient_is_stale_with_high_patience(tmp_path: Path, staleness: Any) -> None:
    expected = train_reference(Regression(), steps=STEPS, batch=24, run_seed=3)
    pattern = ParameterServer(servers=2, staleness=staleness, patience=1e6)
    found = train(tmp_path, Regression(), 3, pattern, batch=24, eval_every=5, faults=[slow(rank=1, factor=4)])
    assert distance(found, expected) <= EQUAL


@pytest.mark.multiprocess
def test_workers_run_ahead_when_patience_expires(tmp_path: Path) -> None:
    """Workers 0 and 2 take about 1 ms per step, and worker 1 takes 50 ms."""
    pattern = ParameterServer(staleness=4, patience=1.0)
    settings: dict[str, Any] = {"cluster": "local", "batch": 24, "steps": 40, "faults": [delay(rank=1, seconds=0.05)]}
    train(tmp_path, Regression(), 3, pattern, **settings)
    assert max(staleness_counts(tmp_path / "run")) > 0


@pytest.mark.multiprocess
@pytest.mark.parametrize("staleness", rest_soak(["none", 2]))
def test_slow_worker_causes_staleness_but_loses_no_gradient(tmp_path: Path, staleness: Any) -> None:
    class Plain(Constant):
        def optimizer(self, params: Any) -> torch.optim.Optimizer:
            return torch.optim.SGD(params, lr=0.05)

    expected = train_reference(Plain(), steps=30, batch=24, run_seed=3)
    pattern = ParameterServer(servers=2, staleness=staleness, correction="none")
    settings: dict[str, Any] = {"cluster": "local", "batch": 24, "steps": 30, "save_every": 7}
    found = train(tmp_path, Plain(), 3, pattern, faults=[delay(rank=1, seconds=0.02)], **settings)
    assert distance(found, expected) <= EQUAL
    late = staleness_counts(tmp_path / "run")
    assert sum(late.values()) == 30 * 3
    assert max(late) > 0
    assert staleness == "none" or max(late) <= staleness


def test_staleness_corrections_equal_the_papers() -> None:
    """Combine one stale and one fresh gradient."""
    layout = ShardLayout([Piece("w", 0, 3)], {"w": torch.float64}, [])
    read, now, late, fresh = torch.tensor(
        [[1.0, 2.0, 3.0], [1.5, -9.0, 2.0], [0.1, 0.2, -0.3], [1.0, -1.0, 0.5]], dtype=torch.float64
    )
    expected = {
        "none": late + fresh,
        "rate": late / 3 + fresh,
        "dc": late + 0.5 * late.abs() * (now - read).clamp(-1 / 0.5, 1 / 0.5) + fresh,
    }
    for correction, gradient in expected.items():
        store = object.__new__(ShardStore)
        store.layout, store.version = layout, 7
        store.pattern = ParameterServer(
            staleness=4, correction=correction, **({"dc_lambda": 0.5} if correction == "dc" else {})
        )
        store.memory, store.tables = memory_of(layout, now), []
        store.versions = {5: memory_of(layout, read), 7: store.memory}
        store.set_gradient(layout.memory(), frozenset(), [])
        store.aggregate(
            [PushedGradient(memory_of(layout, late), 5, 1.0, 0), PushedGradient(memory_of(layout, fresh), 7, 1.0, 1)],
            2.0,
        )
        assert torch.allclose(store.grads[0], 2 * gradient, rtol=1e-12), correction


def test_delay_compensation_scales_with_the_gradient_and_keeps_its_sign() -> None:
    grad, way = torch.randn(100, dtype=torch.float64), 10 * torch.randn(100, dtype=torch.float64)
    whole = compensate_delay(grad, way, 32.0)
    assert torch.allclose(compensate_delay(grad / 4, way, 32.0) * 4, whole, rtol=1e-12), (
        "a quarter of a batch is corrected as much as all of it"
    )
    assert bool((whole * grad >= 0).all())
    assert bool((whole.abs() <= 2 * grad.abs()).all())


def memory_of(layout: ShardLayout, values: Tensor) -> Any:
    memory = layout.memory()
    layout.views(memory)[0][0].copy_(values)
    return memory


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("staleness", "options", "kind"),
    rest_full(
        [
            (1, {"servers": 3, "start": 5}, "adamw"),
            ("none", {}, "sgd"),
            ("none", {"servers": 2, "clip_norm": 1e9, "ahead": 2.5}, "sgd"),
            (1, {"servers": 2, "replicas": 2}, "adamw"),
        ]
    ),
)
def test_ahead_computes_gradients_at_extrapolated_parameters(
    tmp_path: Path, staleness: Any, options: dict[str, Any], kind: str
) -> None:
    """A single worker has no staleness, so it has an exact reference. Evaluation uses the actual parameters."""
    pattern = ParameterServer(staleness=staleness, **{"ahead": 1.25, **options})
    expected, loss = train_extrapolated(Regression(kind), STEPS, pattern.ahead, pattern.start, run_seed=3)
    found = train(tmp_path, Regression(kind), 1, pattern, batch=24, eval_every=4)
    assert distance(found, expected) <= EQUAL
    reported = [e.values["loss"] for e in read_events(RunFolder(tmp_path / "run").events) if e.kind == "eval"]
    assert reported[-1] == pytest.approx(loss, rel=1e-6)
    plain = train_reference(Regression(kind), steps=STEPS, batch=24, run_seed=3)
    assert distance(found, plain) > 1e-4, "the parameters were not extrapolated"


@pytest.mark.multiprocess
def test_extrapolation_restarts_at_the_third_version_after_a_resume(tmp_path: Path) -> None:
    """Earlier versions are not saved."""
    expected, _ = train_extrapolated(Regression(), STEPS, 1.0, run_seed=3, restart=4)
    settings: dict[str, Any] = {"cluster": "local", "batch": 24, "save_every": 4, "faults": [kill(rank=1, step=6)]}
    with pytest.raises(MemberFailed):
        train(tmp_path, Regression(), 1, ParameterServer(staleness=1, ahead=1.0), restarts=0, **settings)
    weft.resume(tmp_path / "run", task=Regression())
    assert distance(final_parameters(tmp_path / "run"), expected) <= EQUAL


@pytest.mark.multiprocess
@pytest.mark.parametrize(("link", "compress_values"), [("shm", "none"), ("tcp", "bf16")])
def test_training_with_extrapolation_and_stale_gradients_converges(
    tmp_path: Path, link: str, compress_values: Any
) -> None:
    pattern = ParameterServer(
        servers=2, staleness="none", correction="rate", ahead=1.0, start=4, compress_values=compress_values
    )
    settings: dict[str, Any] = {"cluster": "local", "link": link, "batch": 24, "steps": 60, "eval_every": 20, "seed": 3}
    faults = [delay(rank=1, seconds=0.02)]
    result = weft.run(Regression(), pattern, workers=3, faults=faults, run_dir=tmp_path / "run", **settings)
    losses = [loss for e in read_events(RunFolder(tmp_path / "run").events) for _, loss in losses_of(e)]
    assert result.train_loss < 0.8 * losses[0]
    assert max(staleness_counts(tmp_path / "run")) > 0


@pytest.mark.full
@pytest.mark.parametrize("correction", ["rate", "dc"])
def test_training_with_staleness_corrections_converges(tmp_path: Path, correction: Any) -> None:
    settings: dict[str, Any] = {"cluster": "inprocess", "workers": 3, "steps": 60, "batch": 24, "seed": 3}
    pattern = ParameterServer(staleness=2, correction=correction)
    result = weft.run(Regression("plain"), pattern, run_dir=tmp_path / "run", **settings)
    first = next(losses_of(e) for e in read_events(RunFolder(tmp_path / "run").events) if "loss" in e.values)
    assert result.train_loss < 0.8 * next(first)[1]


class Uneven(DigitsMLP):
    """A random quarter of the local batches take ten times as long, and a few outlast any patience."""

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        if torch.is_grad_enabled():
            drawn = random.Random(str(float(batch[0].sum()))).random()
            time.sleep(0.4 if drawn < 0.01 else 0.02 if drawn < 0.25 else 0.002)
        return super().loss(model, batch)


@pytest.mark.multiprocess
@pytest.mark.parametrize("staleness", rest_soak([4, "none"]))
def test_defaults_converge_with_stale_gradients_and_momentum(tmp_path: Path, staleness: Any) -> None:
    """Needs processes. Threads compute one at a time, so a slow one would block all others."""
    settings: dict[str, Any] = {"cluster": "local", "workers": 4, "steps": 200, "seed": 3}
    result = weft.run(Uneven(), ParameterServer(staleness=staleness), run_dir=tmp_path / "run", **settings)
    assert max(staleness_counts(tmp_path / "run")) > 0
    assert result.metrics["accuracy"] > 0.9
    assert "SGD has momentum" in (tmp_path / "run" / "plan.json").read_text()


@pytest.mark.parametrize(
    ("options", "facts", "chosen"),
    [
        ({"staleness": 4}, {"optimizer": OptimizerFacts(has_momentum=True)}, ("rate", 40, 1.0, 0.75)),
        ({"staleness": "none"}, {"optimizer": OptimizerFacts(has_momentum=False)}, ("dc", 0, 1.0, 0.0)),
        ({"staleness": 4}, {"optimizer": OptimizerFacts(has_momentum=True), "params": [TABLE]}, ("rate", 40, 1.0, 0.0)),
        ({}, {"optimizer": OptimizerFacts(has_momentum=True)}, ("none", 0, 0.0, 0.0)),
        ({"staleness": 4, "start": 7}, {"optimizer": OptimizerFacts(has_momentum=True)}, ("none", 7, 0.0, 0.0)),
        ({"staleness": 4, "ahead": 1.0}, {"optimizer": OptimizerFacts(has_momentum=True)}, ("none", 0, 0.0, 1.0)),
        (
            {"staleness": 4, "correction": "none"},
            {"optimizer": OptimizerFacts(has_momentum=True)},
            ("none", 0, 0.0, 0.0),
        ),
        ({"staleness": 4, "correction": "dc"}, {"optimizer": OptimizerFacts(has_momentum=True)}, ("dc", 0, 0.0, 0.0)),
    ],
)
def test_staleness_defaults_depend_on_the_optimizer(
    options: dict[str, Any], facts: dict[str, Any], chosen: tuple[Any, ...]
) -> None:
    """Setting any of these options disables the automatic choice of the others."""
    config = Config(task=TaskRef(name="t"), pattern="ps", workers=2, batch=8, steps=120)
    found = ParameterServer(**options).resolver.resolved(changed(facts_of(), **facts), config)
    assert (found.correction, found.start, found.patience, found.ahead) == chosen


@pytest.mark.multiprocess
def test_backup_workers_skip_the_slowest_worker(tmp_path: Path) -> None:
    """Worker 2 is late in every step, and the servers never wait for it."""
    pattern = ParameterServer(servers=2, backup_workers=1)
    settings: dict[str, Any] = {"cluster": "local", "batch": 24, "faults": [delay(rank=2, seconds=0.05)]}
    weft.run(Regression(), pattern, workers=3, steps=20, run_dir=tmp_path / "run", **settings)
    assert sum(staleness_counts(tmp_path / "run").values()) == 20 * 2


@pytest.mark.full
def test_empty_local_batches_do_not_complete_an_update(tmp_path: Path) -> None:
    """With 211 examples in batches of 30, only one worker has an example in the epoch's last batch."""
    train(tmp_path, Regression(), 3, ParameterServer(backup_workers=2), batch=30, steps=16)
    assert sum(staleness_counts(tmp_path / "run").values()) in range(16, 16 + 2 * 2 + 1)


@pytest.mark.smoke
@pytest.mark.parametrize("servers", rest_full([2, 1]))
def test_skipped_gradients_are_excluded_from_the_mean(tmp_path: Path, servers: int) -> None:
    """All local batches have the same gradient, so any subset has the same mean unless it is miscounted."""

    class EqualGradients(Constant):
        def loss(self, model: nn.Module, batch: Any) -> Tensor:
            return sum((p.sum() for p in model.parameters()), torch.zeros((), dtype=batch[0].dtype))

    expected = train_reference(EqualGradients(), steps=9, batch=24, run_seed=3)
    pattern = ParameterServer(servers=servers, backup_workers=2)
    assert distance(train(tmp_path, EqualGradients(), 4, pattern, batch=24, steps=9), expected) <= EQUAL


# -- failures


@pytest.mark.smoke
@pytest.mark.multiprocess
@pytest.mark.filterwarnings("ignore:Worker . is gone")
def test_training_continues_without_a_killed_worker(tmp_path: Path) -> None:
    expected = train_reference(Regression(), steps=STEPS, batch=24, run_seed=3)
    pattern = ParameterServer(servers=2)
    settings: dict[str, Any] = {"cluster": "local", "batch": 24, "faults": [kill(rank=1, step=4)]}
    assert distance(train(tmp_path, Regression(), 3, pattern, **settings), expected) <= EQUAL
    (left,) = [e for e in read_events(RunFolder(tmp_path / "run").events) if e.kind == "left"]
    assert (left.values["member"], "SIGKILL" in left.values["cause"]) == (1, True)


@pytest.mark.multiprocess
def test_reassigned_local_batch_starts_from_the_servers_statistics(tmp_path: Path) -> None:
    """A worker that computes two local batches of a step starts both from the same BatchNorm statistics."""
    expected = train_under(tmp_path / "all", AllReduce())
    settings: dict[str, Any] = {"dtype": "float64", "steps": 6, "batch": 24, "seed": 3, "run_dir": tmp_path / "run"}
    weft.run(Normed(), ParameterServer(servers=2), workers=3, faults=[kill(rank=1, step=2)], **settings)
    assert distance(final_parameters(tmp_path / "run"), expected) <= EQUAL


@pytest.mark.multiprocess
def test_dropped_worker_is_not_blamed_for_a_later_failure(tmp_path: Path) -> None:
    settings: dict[str, Any] = {"cluster": "local", "batch": 24, "faults": [kill(rank=1, step=2), kill(rank=3, step=8)]}
    with pytest.raises(MemberFailed, match="Server 3 failed.*SIGKILL"):
        train(tmp_path, Regression(), 3, ParameterServer(), restarts=0, **settings)


@pytest.mark.multiprocess
def test_losing_all_workers_fails_and_names_one(tmp_path: Path) -> None:
    settings: dict[str, Any] = {"cluster": "local", "batch": 24, "faults": [kill(rank=0, step=3), kill(rank=1, step=3)]}
    with pytest.raises(MemberFailed, match="Worker [01] failed.*SIGKILL"):
        train(tmp_path, Regression(), 2, ParameterServer(), **settings)


@pytest.mark.ci
@pytest.mark.multiprocess
@pytest.mark.parametrize("server", rest_soak([0, 1]))
def test_run_resumes_from_its_checkpoint_after_a_server_is_killed(tmp_path: Path, server: int) -> None:
    expected = train_reference(Regression(), steps=STEPS, batch=24, run_seed=3)
    settings: dict[str, Any] = {
        "cluster": "local",
        "batch": 24,
        "restarts": 0,
        "faults": [kill(rank=2 + server, step=6)],
    }
    with pytest.raises(MemberFailed, match=f"Server {2 + server} failed.*SIGKILL"):
        train(tmp_path, Regression(), 2, ParameterServer(servers=2), save_every=4, **settings)
    weft.resume(tmp_path / "run", pattern=ParameterServer(servers=3), task=Regression(), workers=1)
    assert distance(final_parameters(tmp_path / "run"), expected) <= EQUAL


# -- compression


@pytest.mark.full
@pytest.mark.parametrize(("compress", "servers"), [("bf16", 1), ("topk:0.3", 2), ("sign", 1)])
def test_compressed_pushes_send_fewer_bytes_and_converge(tmp_path: Path, compress: str, servers: int) -> None:
    """Error feedback keeps the loss close to that of an uncompressed run."""
    settings: dict[str, Any] = {"cluster": "inprocess", "workers": 2, "steps": 60, "batch": 24, "seed": 3}
    sent: dict[str, int] = {}
    loss: dict[str, float] = {}
    for name, options in {"none": {}, "some": {"compress": compress}}.items():
        pattern = ParameterServer(servers=servers, **options)  # type: ignore[arg-type]
        result = weft.run(Broad(), pattern, run_dir=tmp_path / name, **settings)
        ticks = [e for e in read_events(RunFolder(tmp_path / name).events) if e.kind == "ticks" and e.role == "worker"]
        sent[name], loss[name] = sum(int(e.values["bytes_sent"]) for e in ticks), result.loss
    assert sent["some"] < 0.65 * sent["none"]
    assert loss["some"] < loss["none"] + 0.1


def test_a_worker_sends_its_residual_with_the_next_push() -> None:
    """Two pushes at half rate deliver all of the first gradient, if the second is zero."""
    layout = ShardLayout([Piece("w", 0, 10_000)], {"w": torch.float64}, [])
    compressor = ShardCompressor(layout, {"w": (100, 100)}, parse_codec("topk:0.5:full"), total_steps=0, seed=0)
    gradient, received = torch.randn(10_000, dtype=torch.float64), []
    for batch, values in enumerate([gradient, torch.zeros_like(gradient)]):
        memory = layout.memory()
        compressor.unpack(compressor.pack(memory_of(layout, values), batch, 0, feedback=True), memory, batch, 0)
        received.append(layout.views(memory)[0][0])
    assert received[1].any()
    assert torch.equal(received[0] + received[1], gradient)


@pytest.mark.full
def test_compress_values_keeps_full_precision_on_the_server(tmp_path: Path) -> None:
    settings: dict[str, Any] = {"cluster": "inprocess", "workers": 2, "steps": 60, "batch": 24, "seed": 3}
    runs = {
        name: weft.run(Broad(), ParameterServer(compress_values=name), run_dir=tmp_path / name, **settings)  # type: ignore[arg-type]
        for name in ("none", "bf16")
    }
    ticks = {
        name: [e for e in read_events(RunFolder(Path(r.run_dir)).events) if e.kind == "ticks" and e.role == "server"]
        for name, r in runs.items()
    }
    sent = {name: sum(int(e.values["bytes_sent"]) for e in each) for name, each in ticks.items()}
    assert sent["bf16"] < 0.6 * sent["none"]
    assert abs(runs["bf16"].loss - runs["none"].loss) < 0.05
    whole = final_parameters(runs["bf16"].run_dir)["0.weight"]
    assert not torch.equal(whole, whole.bfloat16().float())


class Broad(Regression):
    def model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(6, 64), nn.Tanh(), nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, 1))


@pytest.mark.parametrize("compress", ["powersgd:4", "dgc:0.1"])
def test_codecs_that_workers_cannot_apply_independently_are_rejected(compress: str) -> None:
    with pytest.raises(Incompatible, match="compresses its gradient independently.*int8"):
        ParameterServer(compress=compress)


# -- zero-copy payloads in shared memory


@pytest.mark.multiprocess
@pytest.mark.parametrize(
    ("workers", "pattern"), [(3, ParameterServer(servers=2)), (1, ParameterServer(clip_norm=0.05))]
)
def test_shared_memory_is_bit_equal_to_tcp(tmp_path: Path, workers: int, pattern: ParameterServer) -> None:
    settings: dict[str, Any] = {"cluster": "local", "batch": 24, "steps": 6}
    found = train(tmp_path / "shm", LargeTensors(lent=True), workers, pattern, **settings)
    over_tcp = train(tmp_path / "tcp", LargeTensors(lent=False), workers, pattern, link="tcp", **settings)
    assert all(torch.equal(found[name], over_tcp[name]) for name in found)
    expected = train_reference(LargeTensors(), steps=6, batch=24, run_seed=3, clip=pattern.clip_norm)
    assert distance(found, expected) <= EQUAL


@pytest.mark.multiprocess
@pytest.mark.parametrize(("fault", "servers", "staleness"), [(kill, 2, 2), (freeze, 2, 0)])
def test_failed_worker_does_not_corrupt_shared_buffers(
    tmp_path: Path, fault: Any, servers: int, staleness: int
) -> None:
    """Gradients do not depend on the parameters, so only a torn or doubly lent buffer changes the result.

    A buffer that a frozen worker holds is never overwritten.
    """

    class Steady(LargeTensors, Constant):
        loss = Constant.loss

    expected = train_reference(Steady(), steps=12, batch=24, run_seed=3)
    settings: dict[str, Any] = {"cluster": "local", "batch": 24, "steps": 12, "link": "shm", "deadline_s": 2.0}
    pattern = ParameterServer(servers=servers, staleness=staleness, correction="none")
    faults = [fault(rank=1, step=4)]
    assert distance(train(tmp_path, Steady(), 3, pattern, faults=faults, **settings), expected) <= EQUAL


@pytest.mark.multiprocess
def test_server_killed_while_workers_read_its_memory_is_restarted(tmp_path: Path) -> None:
    expected = train_reference(LargeTensors(), steps=STEPS, batch=24, run_seed=3)
    settings: dict[str, Any] = {"cluster": "local", "batch": 24, "restarts": 1, "save_every": 4}
    faults = [kill(rank=3, step=6)]
    found = train(tmp_path, LargeTensors(), 2, ParameterServer(servers=2), faults=faults, **settings)
    assert distance(found, expected) <= EQUAL


class AddressLoggingSGD(torch.optim.SGD):
    def step(self, closure: Any = None) -> Any:
        print("steps at", *(p.data_ptr() for group in self.param_groups for p in group["params"]), flush=True)
        return super().step(closure)


class LogsAddresses(LargeTensors):
    """Prints the addresses of the parameters that the server updates."""

    def optimizer(self, params: Any) -> torch.optim.Optimizer:
        return AddressLoggingSGD(params, lr=1e-3)


@pytest.mark.multiprocess
def test_parameters_are_updated_in_place_in_shared_memory(tmp_path: Path) -> None:
    settings: dict[str, Any] = {"cluster": "local", "batch": 24, "eval_every": 4}
    train(tmp_path, LogsAddresses(lent=True), 2, ParameterServer(), **settings)
    logs = [path.read_text().splitlines() for path in (tmp_path / "run" / "logs").iterdir()]
    places = [line for log in logs for line in log if line.startswith("steps at")]
    assert len(places) == STEPS
    assert len(set(places)) == 1


@pytest.mark.multiprocess
def test_worker_keeps_shared_parameters_for_a_second_local_batch(tmp_path: Path) -> None:
    expected = train_reference(LargeTensors(), steps=STEPS, batch=24, run_seed=3)
    settings: dict[str, Any] = {"cluster": "local", "batch": 24, "faults": [kill(rank=1, step=4)]}
    assert distance(train(tmp_path, LargeTensors(lent=True), 2, ParameterServer(), **settings), expected) <= EQUAL


class Writes(LargeTensors):
    """Its loss writes to a parameter, starting at call number ``first`` in each process, and may restore it."""

    def __init__(self, first: int, restores: bool) -> None:
        super().__init__()
        self.first, self.restores, self.calls = first, restores, 0

    def loss(self, model: Any, batch: Any) -> Tensor:
        self.calls += model.training
        if self.calls >= self.first and model.training:
            with torch.no_grad():
                before = model[0].weight.clone()
                model[0].weight.clamp_(-0.1, 0.1)
                if self.restores:
                    model[0].weight.copy_(before)
        return super().loss(model, batch)


@pytest.mark.multiprocess
@pytest.mark.parametrize("link", ["shm"])
def test_task_that_writes_and_restores_parameters_gets_a_private_copy(tmp_path: Path, link: str) -> None:
    expected = train_reference(LargeTensors(), steps=STEPS, batch=24, run_seed=3)
    found = train(tmp_path, Writes(1, restores=True), 2, ParameterServer(), cluster="local", batch=24, link=link)
    assert distance(found, expected) <= EQUAL


@pytest.mark.multiprocess
@pytest.mark.parametrize("link", ["shm", "tcp"])
def test_unexpected_parameter_write_raises(tmp_path: Path, link: str) -> None:
    with pytest.raises(MemberFailed, match=r"TaskError: Writes.loss writes to parameter '0\.weight' .* at step"):
        train(tmp_path, Writes(4, restores=False), 2, ParameterServer(), cluster="local", batch=24, link=link)


# -- faulty workers


def push_with(**changes: Any) -> Callable[[messages.Push, list[Any]], tuple[Any, list[Any]]]:
    return lambda push, payload: (msgspec.structs.replace(push, **changes), payload)


#: Each maps a valid push and its payload to the invalid message and payload that are sent instead.
INVALID_PUSHES = {
    "short": lambda push, payload: (push, [payload[0][:-8]]),
    "garbage": lambda push, payload: (b"\x93garbage", payload),
    "stale": push_with(version=-1),
    "unread": push_with(version=10**6),
    "no such share": push_with(share=99),
    "no such batch": push_with(batch=10**9),
    "weight": push_with(weight=math.nan),
    "absent": push_with(absent=[77]),
    "close": lambda push, payload: (messages.Close(0, 1, 2, [0], 1.0), []),
    "leave": lambda push, payload: (messages.Leave(), []),
}


@pytest.mark.smoke
@pytest.mark.parametrize("how", rest_full(INVALID_PUSHES))
@pytest.mark.filterwarnings("ignore:Worker . is gone")
def test_training_continues_without_a_worker_that_sends_invalid_pushes(
    tmp_path: Path, how: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    send, faulty = worker.ServerConnection.send, {}

    def send_invalid(self: Any, server: int, message: Any, payload: Any = ()) -> Any:
        # The first worker to push for the third batch is the faulty one from then on.
        if isinstance(message, messages.Push) and message.batch >= 2 and faulty.setdefault("worker", self) is self:
            message, payload = INVALID_PUSHES[how](message, list(payload))
        if isinstance(message, bytes):
            return self.endpoint.isend(server, 0, message, payload)
        return send(self, server, message, payload)

    monkeypatch.setattr(worker.ServerConnection, "send", send_invalid)
    expected = train_reference(Regression(), steps=STEPS, batch=24, run_seed=3)
    assert distance(train(tmp_path, Regression(), 3, ParameterServer(servers=2), batch=24), expected) <= EQUAL
    events = read_events(RunFolder(tmp_path / "run").events)
    assert any(e.kind == "warning" and "rejected" in e.values["text"] for e in events)


class NotFinite(Regression):
    """From the third call on, the loss is finite but its gradient is not, because it adds 0 * sqrt(0)."""

    calls = 0

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        self.calls += 1
        loss = super().loss(model, batch)
        return loss if self.calls < 3 else loss + (next(iter(model.parameters())) * 0).sum().sqrt() * 0


class NanLoss(Regression):
    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        loss = super().loss(model, batch)
        return loss * (math.nan if self.progress.step == 3 else 1.0)


@pytest.mark.full
def test_non_finite_gradient_names_the_worker_and_parameter(tmp_path: Path) -> None:
    with pytest.raises(
        weft.WeftError, match=r"Worker [01] pushed a non-finite gradient for parameter '0.weight' at step \d+"
    ):
        train(tmp_path / "a", NotFinite(), 2, ParameterServer(), batch=24)


@pytest.mark.multiprocess
def test_a_non_finite_loss_names_the_rank(tmp_path: Path) -> None:
    with pytest.raises(weft.WeftError, match="The loss is nan on rank"):
        train(tmp_path / "b", NanLoss(), 2, ParameterServer(), batch=24, cluster="local")


@given(data=st.binary(max_size=200))
def test_arbitrary_bytes_decode_or_raise_comm_error(data: bytes) -> None:
    try:
        again = messages.encode(messages.decode(data))
    except CommError:
        return
    assert messages.encode(messages.decode(again)) == again


# -- invalid options


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"servers": 0}, "servers=0"),
        ({"staleness": -1}, "staleness=-1.*none"),
        ({"backup_workers": -1}, "backup_workers=-1"),
        ({"correction": "rate"}, "no gradient is stale"),
        ({"start": 5}, "start=5"),
        ({"patience": 1.0}, "patience=1.0.*no worker runs ahead"),
        ({"patience": -1.0, "staleness": 1}, "patience=-1"),
        ({"start": -1, "staleness": 1}, "start=-1"),
        ({"dc_lambda": 0.1}, "correction=dc"),
        ({"dc_lambda": -1.0, "correction": "dc", "staleness": 1}, "dc_lambda=-1"),
        ({"ahead": 2.0, "correction": "dc", "staleness": 1}, "correction=dc"),
        ({"ahead": 1.0}, "ahead=1.0.*no gradient is stale"),
        ({"ahead": -1.0, "staleness": 1}, "ahead=-1"),
        ({"clip_norm": 0.0}, "clip_norm"),
        ({"accumulate": 0}, "accumulate=0"),
    ],
)
def test_invalid_options_are_rejected(options: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        ParameterServer(**options)


@pytest.mark.parametrize(
    ("pattern", "settings", "message"),
    [
        (ParameterServer(servers=40), {}, "servers=40 is too many.*servers="),
        (ParameterServer(backup_workers=2), {}, "backup_workers=2.*at most 1"),
        (ParameterServer(accumulate=20), {}, "accumulate=20"),
        pytest.param(
            ParameterServer(),
            {"link": "gloo", "cluster": "local"},
            "link 'gloo'.*--link tcp",
            marks=pytest.mark.multiprocess,
        ),
        (ParameterServer(), {"trace": True}, "--trace"),
        (ParameterServer(), {"check_equivalence": 1}, "--check-equivalence"),
        (ParameterServer(), {"faults": [weft_testing.skip(rank=0, step=1)]}, "Fault 'skip'"),
        (ParameterServer(), {"faults": [weft_testing.throttle(0, 10**6)]}, "Fault 'throttle'.*--link auto.*--link tcp"),
        pytest.param(
            ParameterServer(),
            {"faults": [weft_testing.throttle(2, 10**6)], "link": "shm", "cluster": "local"},
            "Fault 'throttle'.*--link shm.*--link tcp",
            marks=pytest.mark.multiprocess,
        ),
    ],
)
def test_incompatible_settings_are_rejected_before_the_first_step(
    tmp_path: Path, pattern: ParameterServer, settings: dict[str, Any], message: str
) -> None:
    with pytest.raises(ConfigError, match=message):
        train(tmp_path, Regression(), 2, pattern, batch=24, **settings)
    assert not (tmp_path / "run" / "checkpoints").exists()


class Paced(Regression):
    """Records the pacing rate of its process's sockets: in the loss on a worker, and in the update on a server."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self.folder = folder

    def note(self) -> None:
        found = set()
        for name in os.listdir("/proc/self/fd"):
            with contextlib.suppress(OSError):
                sock = socket.socket(fileno=int(name))
                with contextlib.suppress(OSError):
                    sock.getpeername()
                    if sock.family == socket.AF_INET:
                        found.add(sock.getsockopt(socket.SOL_SOCKET, SO_MAX_PACING_RATE))
                sock.detach()
        if found:  # the preflight has no sockets
            (self.folder / str(os.getpid())).write_text(" ".join(map(str, sorted(found))))

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        self.note()
        return super().loss(model, batch)

    def optimizer(self, params: Any) -> torch.optim.Optimizer:
        made = CallbackSGD(params, lr=0.05, momentum=0.9)
        made.note = self.note
        return made


class CallbackSGD(torch.optim.SGD):
    note: Callable[[], None]

    def step(self, closure: Any = None) -> Any:
        self.note()
        return super().step(closure)


@pytest.mark.multiprocess
def test_throttle_paces_all_sockets_of_a_worker_and_of_a_server(tmp_path: Path) -> None:
    expected = train_reference(Regression(), steps=STEPS, batch=24, run_seed=3)
    (tmp_path / "notes").mkdir()
    faults = [weft_testing.throttle(rank, 1_000_000 + rank) for rank in (1, 3)]
    settings: dict[str, Any] = {"cluster": "local", "link": "tcp", "batch": 24, "faults": faults}
    found = train(tmp_path, Paced(tmp_path / "notes"), 2, ParameterServer(servers=2), **settings)
    started = [e for e in read_events(RunFolder(tmp_path / "run").events) if e.kind == "started"]
    paces = {e.member: (tmp_path / "notes" / str(e.values["pid"])).read_text() for e in started}
    assert {rank for rank, pace in paces.items() if pace == str(1_000_000 + rank)} == {1, 3}
    assert paces[0] == paces[2] != "0"
    assert distance(found, expected) <= EQUAL


# -- sparse embeddings


@pytest.mark.full
def test_only_used_embedding_rows_are_sent(tmp_path: Path) -> None:
    """The table has 3 MB, but 24 examples use at most 24 rows of 12 elements."""
    train(tmp_path, Wide(), 2, ParameterServer(servers=2), batch=24, steps=5)
    ticks = [e for e in read_events(RunFolder(tmp_path / "run").events) if e.kind == "ticks"]
    sent = sum(e.values["bytes_sent"] for e in ticks if e.role == "worker")
    assert 0 < sent <= 5 * (24 * (2 * 8 + 12 * 8) + 2 * 600)


class Wide(Regression):
    def model(self) -> nn.Module:
        return WideNet()

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        x, y = batch
        return (model((x.sum(1) * 1e4).long() % 30_000) - y).pow(2).mean()

    def optimizer(self, params: Any) -> torch.optim.Optimizer:
        return torch.optim.SGD(params, lr=0.05)


class WideNet(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.table = nn.Embedding(30_000, 12, sparse=True)

    def forward(self, rows: Tensor) -> Tensor:
        return self.table(rows).sum(1, keepdim=True)


class Bounded(Wide):
    def model(self) -> nn.Module:
        net = WideNet()
        net.table.max_norm = 1.0
        return net


@pytest.mark.full
def test_unsupported_uses_of_sparse_embeddings_are_rejected(tmp_path: Path) -> None:
    with pytest.raises(weft.WeftError, match=r"table.weight.*max_norm"):
        train(tmp_path / "b", Bounded(), 2, ParameterServer(), batch=24)
    with pytest.raises(ConfigError, match=r"correction=dc.*table.weight.*correction=rate"):
        train(tmp_path / "c", Wide(), 2, ParameterServer(staleness=1, correction="dc"), batch=24)


# -- streaming, stopping and reporting


@pytest.mark.multiprocess
@pytest.mark.parametrize("data", rest_soak(["stateful", "npy", "shuffled", "counting"], keep=2))
def test_any_worker_can_load_any_local_batch_of_a_stream(tmp_path: Path, data: str) -> None:
    """The run crosses an epoch boundary. A worker at another position takes over a killed worker's batch."""
    source = write_shards(tmp_path / "data", [60, 47, 96], "npy") if data == "npy" else data
    (tmp_path / "notes").mkdir()
    task, settings = Watched(source, str(tmp_path / "notes")), {"batch": 10, "steps": 26, "save_every": 5}
    world = 3 if data == "npy" else 1  # with shards, the global batches depend on the world size
    expected = train(tmp_path / "all", task, world, cast(Any, AllReduce()), **settings)
    pattern, faults = ParameterServer(servers=1, staleness=0), [kill(rank=1, step=9)]
    found = train(tmp_path / "ps", task, 3, pattern, cluster="local", faults=faults, **settings)
    assert distance(found, expected) <= EQUAL
    if data == "npy":
        return
    with pytest.raises(MemberFailed):
        train(
            tmp_path / "cut", task, 2, pattern, cluster="local", faults=[kill(rank=2, step=13)], restarts=0, **settings
        )
    weft.resume(tmp_path / "cut" / "run", task=task, workers=3)
    assert distance(final_parameters(tmp_path / "cut" / "run"), expected) <= EQUAL


class Slow(Augmented):
    """Uses all global generators, and is slow enough for a signal to arrive."""

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        time.sleep(0.1)
        return super().loss(model, batch)


class StopAfterTheFirstSave:
    def on_plan(self, plan: Any) -> None: ...
    def on_output(self, member: int, text: str) -> None: ...
    def on_idle(self) -> None: ...
    def on_event(self, event: Any) -> None:
        if event.kind == "saved" and event.step == 10:
            os.kill(os.getpid(), signal.SIGINT)


@pytest.mark.multiprocess
def test_stop_and_resume_is_bit_exact(tmp_path: Path) -> None:
    """Random numbers are seeded per local batch, regardless of which worker computes it."""
    settings: dict[str, Any] = {"workers": 3, "steps": 60, "batch": 24, "save_every": 10, "eval_every": 20}
    pattern = ParameterServer(servers=2)
    undisturbed = weft.run(Augmented(), pattern, run_dir=tmp_path / "calm", **settings)
    with pytest.raises(weft.Interrupted, match="weft resume"):
        weft.run(Slow(), pattern, run_dir=tmp_path / "run", observer=StopAfterTheFirstSave(), **settings)
    (stopped,) = [e.step for e in read_events(tmp_path / "run" / "events.jsonl") if e.kind == "stopped"]
    assert 10 <= stopped < 60
    result = weft.resume(tmp_path / "run", task=Augmented())
    assert (result.steps, result.loss) == (60, undisturbed.loss)
    a, b = final_parameters(undisturbed.run_dir), final_parameters(tmp_path / "run")
    assert all(torch.equal(a[n], b[n]) for n in a)


@pytest.mark.full
def test_events_and_report_cover_every_step_and_staleness(tmp_path: Path) -> None:
    settings: dict[str, Any] = {"cluster": "inprocess", "workers": 3, "steps": 20, "batch": 24, "eval_every": 5}
    weft.run(Regression(), ParameterServer(servers=2, staleness=2), run_dir=tmp_path / "run", **settings)
    events = list(read_events(tmp_path / "run" / "events.jsonl"))
    assert [step for e in events for step, _ in losses_of(e)] == list(range(1, 21))
    assert [e.step for e in events if e.kind == "eval"] == [5, 10, 15, 20]
    assert "Gradient staleness" in write_report(tmp_path / "run").read_text()
