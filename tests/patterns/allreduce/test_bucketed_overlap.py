"""Bucketed all-reduce during backward: results match one process, bytes match the plan, and errors propagate."""

from __future__ import annotations

import json
import threading
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest
import torch
from tests.support.facts import facts_of, make_facts
from tests.support.reference import Odd, Ragged, Regression, distance, train_reference
from tests.support.tiers import rest_soak
from tests.support.training import EQUAL, STEPS, train
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

import weft
from weft import AllReduce, LocalSGD, cost
from weft.comm.async_all_reduce import AsyncAllReduce
from weft.comm.link import DEADLINE_S, SoloLink
from weft.comm.trace_spans import SECOND_THREAD
from weft.config import Config, TaskRef
from weft.engine.facts import OptimizerFacts, ParamFact
from weft.errors import Incompatible, MemberFailed, PeerLost
from weft.events import read_events
from weft.testing import kill

OVERLAPPED: dict[str, Any] = {"cluster": "local", "link": "tcp", "pattern": AllReduce(overlap="on")}


# -- bucket boundaries


def test_buckets_are_filled_in_reverse_parameter_order() -> None:
    assert cost.split_buckets([5, 3, 1, 4, 2], 6) == [range(3, 5), range(0, 3)]
    assert cost.split_buckets([5, 3, 1, 4, 2], 1) == [range(k, k + 1) for k in (4, 3, 2, 1, 0)]
    assert cost.split_buckets([1, 9, 9], 9) == [range(2, 3), range(1, 2), range(0, 1)], "what is left is the last"
    assert cost.split_buckets([], 9) == []


def test_bucket_size_is_the_smallest_that_amortizes_latency() -> None:
    slow, far = cost.LinkSpeed(1e-4, 12.5e6), cost.LinkSpeed(20e-3, 12.5e6)
    assert cost.bucket_bytes(2, slow) == cost.MIN_BUCKET_BYTES
    nbytes = cost.bucket_bytes(4, far)
    assert pytest.approx(cost.LATENCY_FRACTION * 2 * 3 / 4 * nbytes / 12.5e6) == 2 * 3 * 20e-3


# -- the thread


class Slow(SoloLink):
    """A link that records each call and blocks it until ``leave`` is released."""

    def __init__(self) -> None:
        super().__init__()
        self.world, self.calls = 2, []
        self.leave, self.begun = threading.Semaphore(0), threading.Semaphore(0)

    def all_reduce(self, buffers: Any, op: str = "sum") -> None:
        self.begun.release()
        assert self.leave.acquire(timeout=DEADLINE_S)
        self.calls.append(buffers[0])
        if buffers[0] == "bad":
            raise PeerLost("gone", (1,))


def exchange_threads() -> list[threading.Thread]:
    return [t for t in threading.enumerate() if t.name == SECOND_THREAD]


def test_all_reduces_run_in_order_in_the_background() -> None:
    link = Slow()
    background = AsyncAllReduce(link)
    for name in "abc":
        background.all_reduce([name])
    assert link.begun.acquire(timeout=DEADLINE_S), "it has begun before anyone joins"
    link.leave.release(3)
    background.join()
    assert link.calls == ["a", "b", "c"]
    assert exchange_threads() == []


def test_join_raises_the_error_and_later_all_reduces_are_skipped() -> None:
    link = Slow()
    background = AsyncAllReduce(link)
    for name in ("a", "bad", "c"):
        background.all_reduce([name])
    link.leave.release(9)
    with pytest.raises(PeerLost, match="gone"):
        background.join()
    assert link.calls == ["a", "bad"]
    assert exchange_threads() == []


def test_close_finishes_only_the_running_all_reduce() -> None:
    link = Slow()
    background = AsyncAllReduce(link)
    for name in "abc":
        background.all_reduce([name])
    assert link.begun.acquire(timeout=DEADLINE_S)
    threading.Timer(0.1, link.leave.release).start()
    background.close()
    assert link.calls == ["a"]
    assert exchange_threads() == []
    background.close()


# -- invariants


class Wide(Regression):
    """Five buckets in float64: three 1.3 MB layers, the parameters before them, and a branch that few examples use."""

    def model(self) -> nn.Module:
        return WideNet()

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        x, y = batch
        return (model(x) - y).pow(2).mean()

    def optimizer(self, params: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
        return slow_sgd(params)


def slow_sgd(params: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
    """Return SGD with weight decay, which exposes a missing gradient that was replaced by zeros."""
    return torch.optim.SGD(params, lr=1e-3, momentum=0.9, weight_decay=0.1)


class WideNet(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.first = nn.Linear(6, 400)
        self.never = nn.Parameter(torch.ones(3))
        self.middle = nn.ModuleList(nn.Linear(400, 400) for _ in range(3))
        self.rare = nn.Linear(400, 400)
        self.out = nn.Linear(400, 1)

    def forward(self, x: Tensor) -> Tensor:
        h = torch.tanh(self.first(x))
        for layer in self.middle:
            h = h + torch.tanh(layer(h))
        y = self.out(h)
        is_rare = x[:, :1] > 1.4  # in most steps some ranks leave it unused
        return y + torch.where(is_rare, self.out(self.rare(h)), 0.0) if bool(is_rare.any()) else y


class Deep(Wide):
    """A model with several buckets even after compression."""

    def model(self):
        model = WideNet()
        model.middle.extend(nn.Linear(400, 400) for _ in range(6))
        return model


class WideRagged(Ragged):
    def model(self) -> nn.Module:
        return WideNet()

    def optimizer(self, params: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
        return slow_sgd(params)


class Reentrant(Wide):
    """Applies one layer in two reentrant checkpoints, each of which runs its own backward pass."""

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        x, y = batch
        h = torch.tanh(model.first(x))
        for layer in (model.rare, model.rare):
            h = checkpoint(layer, h, use_reentrant=True)
        return (model.out(h) - y).pow(2).mean()


@pytest.mark.multiprocess
@pytest.mark.parametrize(
    ("make", "batch", "workers", "options"),
    [
        pytest.param(WideRagged, 10, 3, {"accumulate": 3}, id="accumulate", marks=pytest.mark.smoke),
        pytest.param(Wide, 26, 4, {"clip_norm": 0.5}, id="clipping, unused parameters and an empty batch"),
        pytest.param(Odd, 17, 3, {}, id="one bucket"),
        pytest.param(Reentrant, 24, 2, {"compress": "topk:1:full"}, id="compressed and reentrant"),
    ],
)
def test_equals_one_process_on_the_global_batch(
    tmp_path: Path, make: type[weft.Task], batch: int, workers: int, options: dict[str, Any]
) -> None:
    steps = 18 if batch == 26 else STEPS  # the epoch's last batch of 3 leaves one of four ranks with nothing
    truth = train_reference(make(), steps=steps, batch=batch, run_seed=3, clip=options.get("clip_norm"))
    settings = OVERLAPPED | {"pattern": AllReduce(overlap="on", **options), "batch": batch, "steps": steps}
    assert distance(train(tmp_path, make(), workers, **settings), truth) <= EQUAL


@pytest.mark.ci
@pytest.mark.multiprocess
def test_overlap_sends_the_planned_bytes_partly_during_backward(tmp_path: Path) -> None:
    """With two workers, bucketing cannot change the summation order.

    Results are bitwise equal, even after a kill and a resume.
    """
    settings = {"batch": 24, "trace": True, "save_every": 4, "steps": STEPS, "workers": 2}
    plain = train(tmp_path / "off", Wide(), **(OVERLAPPED | settings | {"pattern": AllReduce(overlap="off")}))
    disturbed = settings | {"restarts": 1, "faults": [kill(rank=1, step=7)]}
    got = train(tmp_path / "on", Wide(), **(OVERLAPPED | disturbed))
    assert all(torch.equal(got[n], plain[n]) for n in plain)
    run_dir = tmp_path / "on" / "run"
    plan = json.loads((run_dir / "plan.json").read_text())
    ticks = [e.values for e in read_events(run_dir / "events.jsonl") if e.kind == "ticks" and e.member == 0]
    assert plan["choices"]["overlap"] == "on (requested; 5 buckets, in the order in which the gradients become ready)"
    assert (ticks[0]["first"], ticks[0]["last"]) == (1, 1)
    assert ticks[0]["bytes_sent"] == pytest.approx(plan["links"][0]["bytes_per_step"], abs=64), (
        "a chunk may be a line longer"
    )
    assert sum(t["hidden_s"] for t in ticks) > 0
    spans = json.loads((run_dir / "trace.json").read_text())["traceEvents"]
    reduced = [s for s in spans if s["name"] == "all_reduce" and s["args"]["step"] == STEPS - 1]  # no save
    threads = [s["tid"] for s in reduced]
    assert threads.count(1) == 2, "each worker sends the losses itself"
    assert threads.count(2) == 2 * 5 * 3, "each worker's thread sends five buckets in three stages"


@pytest.mark.multiprocess
@pytest.mark.parametrize("compress", rest_soak(["topk:0.4", "bf16", "int8", "qsgd", "blocks:0.5", "powersgd:80:0"]))
def test_compressed_buckets_follow_the_plan_and_resume_exactly(tmp_path, compress):
    settings = OVERLAPPED | {"pattern": AllReduce(overlap="on", compress=compress), "batch": 24, "save_every": 4}
    workers = 3 if compress in ("int8", "qsgd") else 2  # three workers reduce chunks
    expected = train(tmp_path / "once", Deep(), workers, **settings)
    resumed = train(tmp_path, Deep(), workers, **settings, restarts=1, faults=[kill(rank=1, step=7)])
    assert distance(resumed, expected) == 0
    plan, result = (json.loads((tmp_path / "once/run" / name).read_text()) for name in ("plan.json", "result.json"))
    assert "; 1 buckets" not in plan["choices"]["overlap"]
    assert result["bytes_sent"] == pytest.approx(workers * STEPS * plan["links"][0]["bytes_per_step"], rel=0.01)


# -- what goes wrong


class LateReentrant(Reentrant):
    def loss(self, model, batch):
        model.calls = getattr(model, "calls", 0) + 1
        return super().loss(model, batch) if model.calls > 5 else Wide.loss(self, model, batch)


class Breaks(Wide):
    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        loss = super().loss(model, batch)
        if torch.initial_seed() % 2 == 0:  # seeded by step and rank
            model.first.weight.register_hook(_raise)
        return loss


def _raise(grad: Tensor) -> None:
    raise RuntimeError("broken in mid-backward")


@pytest.mark.multiprocess
@pytest.mark.parametrize(
    ("make", "words"),
    [(LateReentrant, "rare.* was accumulated again after it had been sent"), (Breaks, "broken in mid-backward")],
)
def test_an_error_in_backward_ends_the_run_with_its_cause(tmp_path: Path, make: type[weft.Task], words: str) -> None:
    with pytest.raises(MemberFailed, match=words):
        train(tmp_path, make(), 2, **OVERLAPPED, batch=24)


# -- supported configurations


@pytest.mark.parametrize(
    ("cluster", "transport", "compress", "words"),
    [
        (
            "local",
            "shm",
            "none",
            "overlap=on is not supported here: it gains nothing within a host.* Use --link tcp, or",
        ),
        ("inprocess", "inproc", "none", "link 'inproc' .* backward pass. Use --cluster local --link tcp, or"),
    ],
)
def test_unsupported_overlap_is_rejected(cluster: str, transport: str, compress: str, words: str) -> None:
    config = Config(task=TaskRef(name="t"), pattern="allreduce", workers=2, cluster=cluster)
    with pytest.raises(Incompatible, match=words):
        AllReduce(overlap="on", compress=compress).resolver.choices(facts_of(), config, transport)
    with pytest.raises(Incompatible, match="within.overlap=on"):
        LocalSGD(within=AllReduce(overlap="on"))


@pytest.mark.parametrize(
    ("between_hosts", "size", "why"),
    [
        (True, 1 << 20, "on (2 buckets, last layers first)"),
        (True, 1 << 19, "off (all gradients fit into one bucket)"),
        (False, 1 << 20, "off (all workers run on one host, where it gains nothing)"),
    ],
)
def test_auto_is_on_between_hosts(between_hosts: bool, size: int, why: str) -> None:
    params = [ParamFact(name, (size // 4,), "float32", size, True, False) for name in ("a", "b")]
    facts = make_facts(
        params=params,
        buffers=[],
        train_examples=1,
        test_examples=1,
        activation_bytes=0,
        sums={},
        notes={},
        device="cpu",
        between_hosts=between_hosts,
        optimizer=OptimizerFacts(state_bytes=0),
    )
    config = Config(task=TaskRef(name="t"), pattern="allreduce", workers=2)
    assert AllReduce().resolver.choices(facts, config, "gloo")["overlap"] == why
