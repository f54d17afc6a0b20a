"""Asynchronous gossip (AD-PSGD), and gossip over simulated links that drop and delay messages."""

from __future__ import annotations

import os
import signal
from collections import Counter
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from tests.support.patterns.gossip import STEPS, mean_of, train, train_peers
from tests.support.patterns.joining import Watcher, events_of
from tests.support.reference import Regression, distance
from tests.support.tiers import rest_full
from tests.support.training import EQUAL

import weft
from weft import Gossip
from weft.errors import Interrupted
from weft.patterns.gossip.graph import Graph, make_graph
from weft.patterns.gossip.pair_averaging import PairAveraging
from weft.patterns.gossip.peer import Peer
from weft.patterns.gossip.simulated_network import SimulatedNetwork
from weft.testing import kill, slow_loading

# -- asynchronous pairs


@pytest.mark.smoke
@pytest.mark.parametrize(
    "options",
    rest_full([{"graph": "ring", "every": 2}, {}, {"graph": "complete", "drop": 0.3, "delay": 0.001}]),
    ids=str,
)
def test_pairwise_averaging_equals_the_paper_in_any_order(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, options: dict[str, Any]
) -> None:
    """Replay the run's order of steps and exchanges in NumPy.

    In the paper, a pair averages atomically. The steps that the initiator took since its offer are applied afterward.
    """
    models: dict[int, np.ndarray] = {}
    delayed: dict[int, Any] = {}  # per peer with a pending offer, the sum of its updates since the offer
    counts = Counter[str]()
    step_optimizer, post, move = Peer.step_optimizer, PairAveraging._post, PairAveraging._move

    def values(peer: Peer) -> np.ndarray:
        return torch.cat([tensor.flatten() for tensor in peer.mixed().values()]).numpy()

    def stepping(peer: Peer) -> None:
        rank, before = peer.ctx.rank, values(peer)
        models.setdefault(rank, before)
        if rank not in delayed:
            np.testing.assert_allclose(before, models[rank], atol=1e-12)
            counts["compared"] += 1
        step_optimizer(peer)
        into = delayed if rank in delayed else models
        into[rank] = into[rank] + values(peer) - before

    def posting(self: PairAveraging, rank: int, kind: Any, tensors: Any = ()) -> None:
        own = self.link.rank
        if kind == "offer":
            delayed[own] = 0.0
        elif kind == "answer":
            models[own] = models[rank] = (models[own] + models[rank]) / 2
            counts["means"] += 1
        post(self, rank, kind, tensors)

    def moving(self: PairAveraging, partner: int, way: Any, sign: float) -> None:
        move(self, partner, way, sign)
        own = self.link.rank
        if partner > own:  # the answer has arrived
            models[own] = models[own] + delayed.pop(own)
            np.testing.assert_allclose(values(self.replica), models[own], atol=1e-12)

    monkeypatch.setattr(Peer, "step_optimizer", stepping)
    monkeypatch.setattr(PairAveraging, "_post", posting)
    monkeypatch.setattr(PairAveraging, "_move", moving)
    got = train(tmp_path, Regression("sgd"), 5, Gossip(rule="adpsgd", **options), eval_every=5)
    names = [name for name, p in Regression().model().named_parameters() if p.requires_grad]
    mean = torch.cat([got[name].flatten() for name in names]).numpy()
    np.testing.assert_allclose(mean, np.mean(list(models.values()), axis=0), atol=1e-12)
    assert min(counts["means"], counts["compared"]) >= 5
    assert not delayed
    reported = [n for event in events_of(tmp_path / "run", "mixed") for _, n, _ in event.values["taken"]]
    assert sum(reported) == 2 * counts["means"]


@pytest.mark.multiprocess
def test_slow_peer_skips_steps_instead_of_blocking(tmp_path: Path) -> None:
    faults = [slow_loading(0, 0.3)]
    result = weft.run(
        "digits-mlp", Gossip(rule="adpsgd"), workers=3, steps=600, save_every=200, faults=faults, run_dir=tmp_path
    )
    weights = [w for e in events_of(tmp_path, "ticks") if e.member == 0 for w in e.values["own_weight"]]
    assert len(weights) == result.steps == 600
    assert result.metrics["skipped"] >= weights.count(0) / (3 * 600) - 1e-9 > 0.2
    assert result.metrics["accuracy"] > 0.5  # the mean includes the slow peer, whose lag depends on the machine


@pytest.mark.multiprocess
@pytest.mark.parametrize("options", [{"rule": "adpsgd"}, {"drop": 0.8, "graph": "ring"}], ids=str)
def test_all_peers_stop_at_the_same_step(tmp_path: Path, options: dict[str, Any]) -> None:
    stops = Watcher(saved=lambda event: os.kill(os.getpid(), signal.SIGINT))
    with pytest.raises(Interrupted, match="and saved"):
        weft.run(
            "digits-mlp", Gossip(**options), workers=4, steps=10**6, save_every=7, observer=stops, run_dir=tmp_path
        )
    last = {event.member: (event.values["at"], event.values["digest"]) for event in events_of(tmp_path, "mixed")}
    assert len(last) == 4
    ((step, _),) = set(last.values())
    assert step == events_of(tmp_path, "saved")[-1].step
    assert not events_of(tmp_path, "view")
    assert None not in [loss for event in events_of(tmp_path, "loss") for loss in event.values["loss"]]


@pytest.mark.multiprocess
@pytest.mark.parametrize("options", [{"rule": "adpsgd"}, {"graph": "torus"}], ids=str)
def test_training_continues_after_losing_one_of_six_peers(tmp_path: Path, options: dict[str, Any]) -> None:
    """Five peers cannot form a torus, so the survivors need another graph."""
    faults = [kill(2, step=10)]
    result = weft.run("digits-mlp", Gossip(**options), workers=6, steps=60, restarts=0, faults=faults, run_dir=tmp_path)
    assert result.steps == 60
    ends = [event for event in events_of(tmp_path, "mixed") if event.values["at"] == 60]
    assert {event.member for event in ends} == {0, 1, 3, 4, 5}
    assert 2 not in {giver for event in ends for giver, _, _ in event.values["taken"]}


@pytest.mark.parametrize("graph", ["torus", "regular:3"])
def test_graph_is_replaced_if_the_surviving_peers_cannot_form_it(graph: str) -> None:
    with pytest.raises(weft.WeftError):
        make_graph(graph, 5, 3)
    assert Gossip(graph=graph).among(6).graph == graph
    assert make_graph(Gossip(graph=graph).among(5).graph, 5, 3).peers == 5


# -- simulated links


def with_dropped_messages(graph: Graph, network: SimulatedNetwork, rounds: int) -> Graph:
    """Return the effective mixing matrices, in which the sender keeps the weight of a dropped message."""
    matrices = []
    for number in range(rounds):
        matrix = graph.rounds[number % len(graph.rounds)].copy()
        lost = np.array([[network.loses(j, i, number) for j in range(graph.peers)] for i in range(graph.peers)])
        matrices.append(matrix * ~lost + np.diag((matrix * lost).sum(axis=0)))
    return Graph(tuple(matrices))


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("rule", "graph"), rest_full([("atc", "base"), ("push-sum", "exponential"), ("tracking", "ring")], keep=2)
)
def test_mixing_with_dropped_messages_equals_the_reference(tmp_path: Path, rule: Any, graph: str) -> None:
    lossy = with_dropped_messages(make_graph(graph, 5, 3), SimulatedNetwork(3, 0.3, 0.0, rule == "push-sum"), STEPS)
    weights = np.linalg.multi_dot(lossy.rounds[::-1]) @ np.ones(5)
    expected = mean_of(train_peers(Regression("plain"), lossy, rule), list(weights / 5))
    got = train(tmp_path, Regression("plain"), 5, Gossip(graph=graph, rule=rule, drop=0.3, delay=1.0))
    assert distance(got, expected) <= EQUAL
    assert lossy.is_doubly_stochastic == (rule != "push-sum")
    reported = np.diag(np.diag(sum(lossy.rounds)))
    for event in events_of(tmp_path / "run", "mixed"):
        for giver, _, weight in event.values["taken"]:
            reported[event.member, giver] += weight
    np.testing.assert_allclose(reported, sum(lossy.rounds))


@pytest.mark.parametrize("drop", [0.0, 0.3, 0.9])
def test_simulated_links_have_the_configured_drop_rate_and_delay(drop: float) -> None:
    network = SimulatedNetwork(3, drop, 0.5, one_way=True)
    assert np.mean([network.loses(0, 1, k) for k in range(500)]) == pytest.approx(drop, abs=0.1)
    assert np.mean([network.seconds(0, 1, k) for k in range(500)]) == pytest.approx(0.5, abs=0.1)


@pytest.mark.full
def test_simulated_clock_waits_for_the_slowest_neighbor(tmp_path: Path) -> None:
    delay_s, clocks = 1e9, [0.0] * 4  # so large that compute time is negligible
    network = SimulatedNetwork(3, 0.0, delay_s, one_way=False)
    for number in range(STEPS):
        clocks = [max(clocks[j % 4] + network.seconds(j % 4, i, number) for j in (i - 1, i, i + 1)) for i in range(4)]
    train(tmp_path, Regression(), 4, Gossip(graph="ring", delay=delay_s))
    assert events_of(tmp_path / "run", "eval")[-1].values["simulated_s"] == pytest.approx(max(clocks))


@pytest.mark.soak
def test_a_hundred_peers_in_one_process(tmp_path: Path) -> None:
    pattern = Gossip(rule="push-sum", graph="one-peer", drop=0.1, delay=0.05)
    weft.run("digits-mlp", pattern, "inprocess", workers=100, batch=1442, steps=8, run_dir=tmp_path)
    digests = [event.values["digest"] for event in events_of(tmp_path, "mixed")]
    assert digests == digests[:1] * 100


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        ({"drop": 1.0}, "drop=1.0 is invalid"),
        ({"delay": -1.0}, "delay=-1.0 is invalid"),
        ({"drop": 0.1, "compress": "int8"}, "requires every message to arrive"),
        ({"drop": 0.1, "graph": "one-peer"}, "rule=atc with drop=0.1 needs undirected ones"),
        ({"rule": "adpsgd", "graph": "one-peer"}, "rule=adpsgd needs undirected ones"),
        ({"rule": "adpsgd", "outer": weft.Outer.presets["diloco"]}, "rule=adpsgd has no rounds"),
        ({"rule": "adpsgd", "combine": weft.Combine("median")}, "trusts every neighbor"),
    ],
)
def test_invalid_network_options_are_rejected(tmp_path: Path, options: dict[str, Any], cause: str) -> None:
    with pytest.raises(weft.WeftError, match=cause):
        train(tmp_path, Regression(), 5, Gossip(**options))
