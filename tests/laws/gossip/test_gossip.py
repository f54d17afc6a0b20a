"""Gossip graphs, and each mixing rule against its definition."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from tests.support.patterns.gossip import STEPS, mean_of, train, train_peers
from tests.support.reference import Odd, Regression, distance
from tests.support.tiers import rest_full, rest_soak
from tests.support.training import EQUAL
from tests.support.training import train as train_under

import weft
from weft import Gossip
from weft.engine.aspects import PERSONAL_STATE
from weft.errors import ConfigError, Incompatible
from weft.events import read_events
from weft.patterns.gossip.graph import KINDS, make_graph
from weft.resilience import checkpoint
from weft.storage.run_folder import RunFolder
from weft.testing import raise_error

# -- graphs


@settings(max_examples=60, deadline=None)
@given(peers=st.integers(2, 40), most=st.integers(1, 5))
def test_base_graph_reaches_exact_consensus_with_bounded_degree(peers: int, most: int) -> None:
    graph = make_graph(f"base:{most}", peers)
    values = np.random.default_rng(0).normal(size=peers)
    mixed = values
    for number, matrix in enumerate(graph.rounds):
        assert max(len(graph.receivers(peer, number)) for peer in range(peers)) <= most
        assert (matrix >= 0).all()
        mixed = matrix @ mixed
    np.testing.assert_allclose(mixed, values.mean(), atol=1e-12)
    assert graph.rounds_to_exact_consensus == len(graph.rounds) <= 2 * np.log(peers) / np.log(most + 1) + 2


@pytest.mark.parametrize("name", sorted(KINDS))
@pytest.mark.parametrize("peers", [2, 6, 16])
def test_every_graph_converges_to_the_global_mean(name: str, peers: int) -> None:
    text = f"{name}:2" if name == "regular" else name
    if name == "torus" and peers in (2, 3):
        with pytest.raises(ConfigError, match="Use graph=ring"):
            make_graph(text, peers)
        return
    graph = make_graph(text, peers)
    values = np.arange(peers, dtype=float)
    mixed = values
    for number in range(graph.rounds_to_agree):
        takes = [graph.in_weights(peer, number) for peer in range(peers)]
        assert all(
            (i in graph.receivers(j, number)) == (j in takes[i]) for i in range(peers) for j in range(peers) if i != j
        )
        mixed = np.array([sum(weight * mixed[j] for j, weight in each.items()) for each in takes])
    assert mixed.mean() == pytest.approx(values.mean())
    assert np.abs(mixed - values.mean()).max() <= 0.03 * np.abs(values - values.mean()).max()


@pytest.mark.parametrize("name", ["ring", "one-peer", "base", "random"])
def test_rounds_to_spread_is_the_worst_case_broadcast_time(name: str) -> None:
    graph = make_graph(name, 11)
    latest = 0
    for begin in range(len(graph.rounds)):
        for peer in range(11):
            heard, number = {peer}, begin
            while len(heard) < 11:
                heard |= {i for i in range(11) if heard & graph.in_weights(i, number).keys()}
                number += 1
            latest = max(latest, number - begin)
    assert graph.rounds_to_spread == latest


def test_edges_from_a_file(tmp_path: Path) -> None:
    path = tmp_path / "edges.txt"
    path.write_text("# a chain\n0 1\n1,2  # and on\n\n2 3\r\n")
    graph = make_graph(f"file:{path}", 4)
    assert [graph.receivers(1, number) for number in range(2)] == [[0, 2], []]
    assert graph.in_weights(1, 0) == pytest.approx({0: 1 / 3, 1: 1 / 3, 2: 1 / 3})
    path.write_text("0 > 1\n1 > 2\n2 > 0\n0 > 2\n")
    graph = make_graph(f"file:{path}", 3, 1)
    assert not graph.is_doubly_stochastic
    assert graph.receivers(0, 0) == [1, 2]


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("0 1\n", "not connected. These peers cannot exchange models with the rest: 2"),
        (
            "0 1\n1 2\n2 3\n",
            r"line 3 refers to peer 3, but peers are numbered from 0 and the run has only 3. Use --workers 4",
        ),
        ("0 1\n1 two\n", "line 2 is not a valid edge: '1 two'"),
        ("0 1 0.5\n", "line 1 is not a valid edge"),
        ("# nothing\n", "contains no edges"),
        (None, "cannot be read"),
    ],
)
def test_invalid_graph_files_are_rejected(tmp_path: Path, text: str | None, cause: str) -> None:
    path = tmp_path / "edges.txt"
    if text is not None:
        path.write_text(text)
    with pytest.raises(ConfigError, match=cause):
        make_graph(f"file:{path}", 3)


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        ({"graph": "circle"}, "graph='circle' is unknown. Use one of base:K, ring"),
        ({"graph": "regular"}, "needs a number for K. Use regular:K"),
        ({"graph": "base:0"}, "K=0 is invalid"),
        ({"graph": "base:inf"}, "K=inf is invalid"),
        ({"graph": "base:1:2"}, "too many arguments .* Use base:K"),
        ({"graph": "smallworld:4:2"}, "P=2 is invalid"),
        ({"every": 0}, "every=0 is invalid"),
        ({"rule": "tracking", "every": 2}, "Use every=1, or rule=atc"),
        ({"clip_norm": -1.0}, "clip_norm=-1.0 is invalid"),
        ({"compress": "powersgd:2"}, "must compress its messages independently"),
        ({"compress": "int8", "rule": "tracking"}, "only works with rule=atc"),
        ({"compress": "qsgd:7"}, "Use qsgd with 64 or more levels"),
        ({"pull": 0.5}, "pull=0.5 has no effect without compression"),
    ],
)
def test_invalid_options_are_rejected(options: dict[str, Any], cause: str) -> None:
    with pytest.raises((ConfigError, Incompatible), match=cause):
        Gossip(**options)


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        ({"graph": "file:none.txt"}, "cannot be read"),
        ({"graph": "file:edges.txt"}, "Use --workers 2"),
        ({"combine": "median"}, "needs the models of 3 peers"),
    ],
)
def test_options_are_validated_with_one_worker(
    options: dict[str, str], cause: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("edges.txt").write_text("0 1\n")
    with pytest.raises(ConfigError, match=cause):
        weft.run(Regression(), "gossip", "inprocess", pattern_options=options, run_dir=tmp_path / "run")


def test_directed_edges_require_push_sum(tmp_path: Path) -> None:
    path = tmp_path / "edges.txt"
    path.write_text("0 > 1\n1 > 2\n2 > 0\n0 > 2\n")
    with pytest.raises(Incompatible, match="Use -o rule=push-sum"):
        train(tmp_path, Regression(), 3, Gossip(graph=f"file:{path}"))


def test_compression_requires_a_static_graph(tmp_path: Path) -> None:
    with pytest.raises(Incompatible, match="Use -o graph=exponential"):
        train(tmp_path, Regression(), 3, Gossip(graph="base", compress="int8"))


# -- mixing rules


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("rule", "graph", "workers", "every", "optimizer"),
    rest_full(
        [
            ("atc", "ring", 4, 3, "adamw"),
            ("dpsgd", "one-peer", 3, 2, "plain"),
            ("tracking", "star", 4, 1, "sgd"),
            ("atc", "base", 5, 1, "sgd"),
            ("dpsgd", "ring", 4, 1, "sgd"),
            ("push-sum", "exponential", 3, 2, "adamw"),
        ],
        keep=3,
    ),
)
def test_mixing_rule_equals_the_reference(
    tmp_path: Path, rule: Any, graph: str, workers: int, every: int, optimizer: str
) -> None:
    models = train_peers(Regression(optimizer), make_graph(graph, workers, 3), rule, every=every)
    pattern = Gossip(graph=graph, rule=rule, every=every)
    got = train(tmp_path, Regression(optimizer), workers, pattern, eval_every=4)
    assert distance(got, mean_of(models)) <= EQUAL
    saved = checkpoint.newest_good(RunFolder(tmp_path / "run").checkpoints)[0]
    assert saved is not None
    for part, model in zip(saved.parts.values(), models, strict=True):
        own = part[PERSONAL_STATE]["model"]
        assert distance(own, {name: model[name] for name in own}) <= EQUAL


@pytest.mark.smoke
def test_push_sum_on_a_directed_graph_weights_peers_equally(tmp_path: Path) -> None:
    path = tmp_path / "edges.txt"
    path.write_text("0 > 1\n1 > 2\n2 > 0\n0 > 2\n")
    text, rounds = f"file:{path}", 14
    graph = make_graph(text, 3, 3)
    weights = np.linalg.multi_dot([graph.rounds[0]] * rounds) @ np.ones(3)
    models = train_peers(Regression("plain"), graph, "push-sum")
    got = train(tmp_path, Regression("plain"), 3, Gossip(graph=text, rule="push-sum"))
    assert max(abs(weights - 1)) > 0.1
    assert distance(got, mean_of(models, list(weights / 3))) <= EQUAL


@pytest.mark.full
def test_evaluation_and_checkpointing_do_not_change_the_result(tmp_path: Path) -> None:
    whole = train(tmp_path / "a", Odd(), 3, Gossip(graph="ring"), batch=17)
    asked = train(tmp_path / "b", Odd(), 3, Gossip(graph="ring"), batch=17, eval_every=3, save_every=5)
    assert distance(asked, whole) == 0
    reported = [e.values["distance"] for e in read_events(RunFolder(tmp_path / "b" / "run").events) if e.kind == "eval"]
    assert len(reported) == 5
    assert all(0 < each < 0.5 for each in reported)


# -- reduced communication


@pytest.mark.full
@pytest.mark.parametrize("outer", rest_full(["diloco", "average"]))
def test_periodic_mixing_on_a_complete_graph_equals_local_sgd(tmp_path: Path, outer: str) -> None:
    options: dict[str, Any] = {"every": 4, "outer": weft.Outer.presets[outer]}
    settings: dict[str, Any] = {"steps": 12, "batch": 12}  # ends within the first epoch, after a full period
    gossip = train_under(
        tmp_path / "a", Regression("adamw"), 3, pattern=Gossip(graph="complete", **options), **settings
    )
    local = train_under(tmp_path / "b", Regression("adamw"), 3, pattern=weft.LocalSGD(**options), **settings)
    assert distance(gossip, local) <= EQUAL


@pytest.mark.full
@pytest.mark.usefixtures("everything_is_large")
@pytest.mark.parametrize("compress", ["topk:1:full", "randomk:1"])
def test_lossless_compression_equals_no_compression(tmp_path: Path, compress: str) -> None:
    plain = train(tmp_path / "plain", Odd(), 5, Gossip(graph="ring"))
    got = train(tmp_path / "coded", Odd(), 5, Gossip(graph="ring", compress=compress))
    assert distance(got, plain) <= EQUAL


@pytest.mark.full
@pytest.mark.usefixtures("everything_is_large")
@pytest.mark.parametrize("compress", rest_soak(["int8", "topk:0.1", "sign", "qsgd", "blocks:0.5"], keep=2))
def test_compressed_mixing_reaches_consensus_once_updates_stop(tmp_path: Path, compress: str) -> None:
    """The mean of the models is preserved."""

    class StopsLearning(Regression):
        def optimizer(self, params: Any) -> Any:
            return torch.optim.SGD(params, lr=0.05)

        def schedule(self, optimizer: Any, total_steps: int) -> Any:
            return torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: float(step < 5))

    run_dir = tmp_path / "run"
    settings: dict[str, Any] = {"workers": 5, "steps": 200, "batch": 25, "eval_every": 5, "seed": 3}
    weft.run(
        StopsLearning(),
        Gossip(graph="ring", compress=compress),
        cluster="inprocess",
        dtype="float64",
        run_dir=run_dir,
        **settings,
    )
    reported = [event.values for event in read_events(RunFolder(run_dir).events) if event.kind == "eval"]
    assert reported[-1]["distance"] < 0.05 * reported[0]["distance"]
    assert reported[-1]["loss"] == pytest.approx(reported[0]["loss"], rel=1e-3)


# -- resume


@pytest.mark.full
def test_resume_finds_the_graph_file_from_another_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("chain.txt").write_text("0 1\n1 2\n")
    with pytest.raises(weft.MemberFailed):
        train(tmp_path, Regression(), 3, Gossip(graph="file:chain.txt"), save_every=4, faults=[raise_error(1, step=6)])
    monkeypatch.chdir(tmp_path / "run")
    make_graph.cache_clear()
    assert weft.resume(tmp_path / "run", task=Regression()).steps == STEPS


def test_graph_table_in_the_docs_is_correct() -> None:
    page = (Path(__file__).parents[3] / "docs" / "gossip.md").read_text()
    rows = [line.split("|") for line in page.splitlines() if line.startswith("| `") and line.count("|") == 5]
    rows = [row for row in rows if "," in row[4] and row[1].strip() != "`-o graph=`"]
    for _, name, _, sent, rounds, _ in rows:
        graphs = [make_graph(name.split("`")[1], peers) for peers in (6, 16, 64)]
        reported = [
            f"**{g.rounds_to_exact_consensus}**" if g.rounds_to_exact_consensus else str(g.rounds_to_agree)
            for g in graphs
        ]
        assert rounds.strip() == ", ".join(reported), name
        assert max(int(word) for word in sent.replace("at most", "").split(",")) == max(
            g.out_degree[1] for g in graphs
        ), name
    assert len(rows) == 8


# -- Byzantine peers


ATTACK_SETTINGS: dict[str, Any] = {"workers": 9, "steps": 60, "batch": 72, "seed": 1}


@pytest.mark.full
@pytest.mark.parametrize(
    ("pattern", "attack"),
    rest_soak(
        [
            (Gossip, "sign_flip"),
            (weft.AllReduce, "nan"),
            (Gossip, "nan"),
            (weft.AllReduce, "sign_flip"),
            (Gossip, "alie"),
            (weft.AllReduce, "alie"),
        ],
        keep=2,
    ),
)
def test_trimmed_mean_tolerates_two_attackers_among_nine(tmp_path: Path, pattern: Any, attack: str) -> None:
    def loss(name: str, combine: weft.Combine, **more: Any) -> float:
        how = pattern(combine=combine)
        return weft.run("digits-mlp", how, cluster="inprocess", run_dir=tmp_path / name, **ATTACK_SETTINGS, **more).loss

    undisturbed = loss("alone", weft.Combine())
    attacked = loss("liars", weft.Combine("trimmed", f=2), attack=attack, attackers=2)
    assert attacked <= 2 * undisturbed
    if (pattern, attack) == (Gossip, "sign_flip"):
        assert not loss("believed", weft.Combine(), attack=attack, attackers=2) <= 2 * undisturbed


@pytest.mark.parametrize(
    ("pattern", "more", "cause"),
    [
        (
            Gossip(graph="ring", combine=weft.Combine("trimmed", f=2)),
            {},
            "With graph=ring, at least one peer has only 3, including its own",
        ),
        (Gossip(), {"attack": "nan"}, "attack=nan and attackers=0 must be set together"),
        (Gossip(), {"attack": "nan", "attackers": 5}, "attackers=5 leaves no honest peer among 5"),
        (Gossip(), {"attack": "lies", "attackers": 1}, "Unknown attack 'lies'"),
        (Gossip(rule="adpsgd"), {"attack": "nan", "attackers": 1}, "is not supported with rule=adpsgd"),
        (Gossip(compress="int8"), {"attack": "nan", "attackers": 1}, "is not supported with compress=int8"),
        (weft.LocalSGD(), {"attack": "nan", "attackers": 1}, "is not supported with pattern 'localsgd'"),
        (weft.AllReduce(combine=weft.Combine("krum", f=2)), {}, "needs at least 7 workers, but the run has 5"),
    ],
)
def test_invalid_attack_settings_are_rejected(tmp_path: Path, pattern: Any, more: dict[str, Any], cause: str) -> None:
    with pytest.raises(weft.WeftError, match=cause):
        weft.run(Regression(), pattern, workers=5, cluster="inprocess", run_dir=tmp_path / "run", **more)


@pytest.mark.full
@pytest.mark.parametrize("pattern", [Gossip, weft.AllReduce])
def test_warns_about_more_attackers_than_the_rule_tolerates(tmp_path: Path, pattern: Any) -> None:
    with pytest.warns(UserWarning, match="attackers=2 is more than the 1 that"):
        train(tmp_path, Regression(), 5, pattern(combine=weft.Combine("trimmed", f=1)), attack="ipm", attackers=2)


def test_non_finite_model_is_not_sent(tmp_path: Path) -> None:
    class Explodes(Regression):
        def schedule(self, optimizer: Any, total_steps: int) -> Any:
            return torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: float("inf") if step == 2 else 1.0)

    with pytest.raises(weft.MemberFailed, match="not finite after step 3, so this peer did not send it"):
        train(tmp_path, Explodes("plain"), 2, Gossip())
