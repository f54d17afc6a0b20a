"""Replicated parameter servers on a simulated network with kills, freezes and partitions.

Each gradient counts once, the staleness bound holds, and no epoch has two leaders. Random sweeps are in the soak tier.
"""

from __future__ import annotations

import dataclasses
import functools
import random
from collections.abc import Sequence
from typing import Any

import pytest
import torch
from tests.support.patterns import simulated_servers
from tests.support.reference import Odd, Regression, distance, train_reference
from tests.support.schedules import Scheduled
from tests.support.tiers import rest_full, rest_soak
from torch import nn

from weft.errors import DeadlineExceeded, PeerLost
from weft.patterns.parameter_server.pattern import ParameterServer

STEPS, EQUAL = 8, 1e-9


class Constant(Regression):
    """Gradients do not depend on the parameters. Momentum makes the result depend on the order of updates."""

    def loss(self, model: Any, batch: Any) -> torch.Tensor:
        x, _ = batch
        return sum(((p * x.mean()).sum() for p in model.parameters()), torch.zeros((), dtype=x.dtype))

    def schedule(self, optimizer: torch.optim.Optimizer, total_steps: int) -> None:
        return None


class OrderIndependent(Constant):
    def optimizer(self, params: Any) -> torch.optim.Optimizer:
        return torch.optim.SGD(params, lr=0.05)


TASKS = {0: Regression, 2: Constant, "none": OrderIndependent}  # by staleness


@functools.cache
def reference(kind: Any, steps: int = STEPS, clip: float | None = None) -> dict[str, torch.Tensor]:
    return train_reference(kind(), steps=steps, batch=12, run_seed=3, clip=clip)


def sweep(named: list[tuple[int, int]], ranks: Sequence[int], frames: Sequence[int]) -> list[Any]:
    """Return the named (rank, frame) pairs, then all other pairs in the soak tier."""
    others = [(rank, frame) for rank in ranks for frame in frames if (rank, frame) not in named]
    return rest_soak(named + others, keep=len(named))


def survivable_faults(key: int) -> tuple[ParameterServer, int, list[simulated_servers.Fault]]:
    """Sample a layout and faults that the run must survive.

    There is at most one kill. If it leaves a shard with one replica, all other faults are short.
    """
    rng = random.Random(key)
    servers = rng.choice((2, 3, 3))
    replicas = rng.choice([r for r in (2, 3) if r <= servers])
    workers, staleness = rng.choice((1, 2, 3)), rng.choice((0, 0, 2, "none"))
    members, faults = range(workers + servers), []
    for _ in range(rng.randrange(1, 4)):
        kind, member = rng.choice(("kill", "freeze", "freeze", "cut", "cut")), rng.choice(members)
        others = tuple(rng.sample([k for k in members if k != member], rng.randrange(1, len(members))))
        if kind == "kill" and (any(p.kind == "kill" for p in faults) or (workers == 1 and member == 0)):
            continue
        seconds = rng.choice((0.5, 3.0, 8.0))
        faults.append(
            simulated_servers.Fault(kind, member, rng.randrange(1, 110), seconds, others if kind == "cut" else ())
        )
    if any(p.kind == "kill" and p.member >= workers for p in faults) and replicas == 2:
        faults = [dataclasses.replace(p, seconds=0.5) for p in faults]
    clip = 0.5 if staleness == 0 and rng.random() < 0.3 else None
    return ParameterServer(servers=servers, replicas=replicas, staleness=staleness, clip_norm=clip), workers, faults


def temporary_partitions(key: int) -> tuple[ParameterServer, int, list[simulated_servers.Fault]]:
    """Sample a layout and temporary network partitions, which may be partial, one-way or overlapping."""
    rng = random.Random(1_000_000 + key)
    servers = rng.choice((2, 3, 3))
    pattern = ParameterServer(servers=servers, replicas=2, staleness=rng.choice((0, 0, 2, "none")))
    workers, faults = rng.choice((1, 2, 3)), []
    members = list(range(workers + servers))
    for _ in range(rng.randrange(1, 5)):
        rng.shuffle(members)
        at = rng.randrange(1, len(members))
        one_way, seconds = rng.random() < 0.3, rng.choice((0.5, 3.0, 8.0))
        faults.append(
            simulated_servers.Fault(
                "cut",
                members[0],
                rng.randrange(1, 110),
                seconds,
                tuple(members[at:]),
                along=tuple(members[1:at]) if rng.random() < 0.6 else (),
                one_way=one_way,
            )
        )
    return pattern, workers, faults


class WithBatchNorm(Regression):
    def model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(6, 16), nn.BatchNorm1d(16), nn.Tanh(), nn.Linear(16, 1))


KINDS: dict[str, Any] = {
    "regression": Regression,
    "odd": Odd,
    "adamw": lambda: Regression("adamw"),
    "constant": Constant,
    "in any order": OrderIndependent,
    "batched": WithBatchNorm,
}


def arbitrary_faults(key: int) -> tuple[ParameterServer, int, str, list[simulated_servers.Fault]]:
    """Sample any layout, options and faults. Some of these runs cannot finish."""
    rng = random.Random(7 * key + 1)
    servers = rng.choice((2, 3, 3, 4, 5))
    replicas, workers = rng.choice([r for r in (2, 2, 3) if r <= servers]), rng.choice((1, 2, 2, 3))
    staleness, options = rng.choice((0, 0, 0, 2, "none")), dict[str, Any]()
    kind = {0: rng.choice(("regression", "odd", "adamw", "batched")), 2: "constant"}.get(staleness, "in any order")
    choice = rng.random()
    if workers > 1 and choice < 0.2:
        options["backup_workers"] = 1
    elif choice < 0.5 and kind != "odd":
        options["clip_norm"] = 0.05
    elif choice < 0.7 and staleness != 0:
        options["correction"] = "dc"
    members, faults = range(workers + servers), list[simulated_servers.Fault]()
    for _ in range(rng.randrange(1, 5)):
        what = rng.choice(("kill", "freeze", "freeze", "cut"))
        member = rng.choice(members if rng.random() < 0.3 else members[workers:])
        if what == "kill" and (any(p.kind == "kill" for p in faults) or (member == 0 and workers == 1)):
            continue
        others = tuple(rng.sample([k for k in members if k != member], rng.randrange(1, len(members))))
        seconds = rng.choice((0.5, 1.5, 3.0, 8.0, 30.0))
        faults.append(
            simulated_servers.Fault(what, member, rng.randrange(1, 140), seconds, others if what == "cut" else ())
        )
    return ParameterServer(servers=servers, replicas=replicas, staleness=staleness, **options), workers, kind, faults


@pytest.mark.soak
@pytest.mark.parametrize("keys", [range(at, at + 20) for at in range(0, 100, 20)], ids=str)
def test_random_faults_never_roll_back_an_update(keys: range) -> None:
    """This also holds for runs that cannot finish."""
    finished = 0
    for key in keys:
        pattern, workers, kind, faults = arbitrary_faults(key)
        with pytest.MonkeyPatch.context() as patch:
            history = simulated_servers.run(patch, KINDS[kind](), pattern, workers, key, faults, steps=STEPS)
        text = f"key {key}: {pattern}, {workers} workers, {kind}, {history.log}, {history.events}, {history.errors}"
        simulated_servers.check_safety(history, pattern, text)
        assert history.final_models or any(
            isinstance(e, PeerLost | DeadlineExceeded) for e in history.errors.values()
        ), text
        if history.final_models:
            finished += 1
            simulated_servers.check(history, pattern, STEPS, text)
        if kind in ("regression", "odd", "adamw") and pattern.why_not_equivalent(None, STEPS) == "":  # type: ignore[arg-type]
            expected = reference(KINDS[kind], clip=pattern.clip_norm)
            assert all(distance(final, expected) <= EQUAL for final in history.final_models), text
    assert finished >= 0.9 * len(keys)


@pytest.mark.parametrize(("member", "at"), sweep([(2, 60)], (2, 3, 4), range(60, 100, 3)))
def test_stop_request_survives_a_server_failure(member: int, at: int) -> None:
    """The current leader saves a checkpoint and stops the run."""
    pattern = ParameterServer(servers=3, replicas=2)
    with pytest.MonkeyPatch.context() as patch:
        faults = [simulated_servers.Fault("kill", member, at)]
        history = simulated_servers.run(
            patch, Regression(), pattern, 2, 1, faults, steps=400, save_every=500, stop_s=0.3
        )
    simulated_servers.check_safety(history, pattern, str(history.log))
    (stopped,) = [e for kind, e in history.events if kind == "stopped"]
    assert stopped["step"] < 40
    assert {step for _, step, _ in history.saves} == {stopped["step"]}


@pytest.mark.full
@pytest.mark.parametrize("member", [2, 3])
def test_server_frozen_beyond_the_timeout_is_readmitted(member: int) -> None:
    pattern = ParameterServer(servers=3, replicas=2)
    faults = [simulated_servers.Fault("freeze", member, 20, 6.0)]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(simulated_servers, "DEADLINE_S", 4.0)
        history = simulated_servers.run(patch, Regression(), pattern, 2, 1, faults, steps=350, save_every=350)
    simulated_servers.check_safety(history, pattern, str(history.log))
    assert all(error is None for error in history.errors.values())
    views = [e for kind, e in history.events if kind == "view"]
    has_it = [member in {m for chain in view["chains"] for m in chain} for view in views]
    assert (has_it[0], has_it[-1]) == (False, True)


@pytest.mark.full
def test_server_that_missed_a_view_does_not_restore_stale_state() -> None:
    """The other server continued alone, and is then killed."""
    faults = [simulated_servers.Fault("freeze", 3, 20, 12.0), simulated_servers.Fault("kill", 2, 300)]
    pattern = ParameterServer(servers=2, replicas=2)
    with pytest.MonkeyPatch.context() as patch:
        history = simulated_servers.run(patch, Regression(), pattern, 2, 1, faults, steps=40)
    simulated_servers.check_safety(history, pattern, str(history.log))
    assert history.newest > 8
    assert max(step for _, step, _ in history.saves) < 40
    assert any(isinstance(error, PeerLost) for error in history.errors.values())


@pytest.mark.full
def test_no_update_is_applied_in_a_view_known_only_to_a_minority() -> None:
    """The leader forms a view alone, and is partitioned from its voters just before they learn of it.

    One worker does all the work, and then it and the leader are killed.
    """
    pattern = ParameterServer(servers=2, replicas=2)
    for at in range(37, 42):
        faults = [
            simulated_servers.Fault("freeze", 4, 20, 12.0),
            simulated_servers.Fault("cut", 3, at, 60.0, (1, 2)),
            simulated_servers.Fault("kill", 3, at + 60, others=(0,)),
        ]
        with pytest.MonkeyPatch.context() as patch:
            history = simulated_servers.run(patch, Regression(), pattern, 3, 0, faults, steps=40)
        simulated_servers.check_safety(history, pattern, str(history.log))


@pytest.mark.full
@pytest.mark.parametrize("options", [{"staleness": 2}, {"staleness": "none"}, {"backup_workers": 1}], ids=str)
def test_no_process_fails_without_faults(options: dict[str, Any]) -> None:
    """With three servers, messages can overtake each other."""
    for key in range(10):
        pattern = ParameterServer(servers=3, replicas=3, **options)
        with pytest.MonkeyPatch.context() as patch:
            history = simulated_servers.run(patch, Constant(), pattern, 3, key, [], steps=STEPS)
        assert all(error is None for error in history.errors.values()), history.errors
        simulated_servers.check(history, pattern, STEPS)


@pytest.mark.soak
@pytest.mark.parametrize("keys", [range(at, at + 75) for at in range(0, 225, 75)], ids=str)
@pytest.mark.parametrize("sample", [survivable_faults, temporary_partitions])
def test_random_histories_equal_one_process(sample: Any, keys: range) -> None:
    for key in keys:
        check(key, *sample(key))


@pytest.mark.parametrize("key", [389, 600])
def test_healed_partition_recovers_from_conflicting_epoch_promises(key: int) -> None:
    check(key, *temporary_partitions(key))


KILL_LEADER, KILL_FOLLOWER = simulated_servers.Fault("kill", 3, 40), simulated_servers.Fault("kill", 4, 20)

#: Task, options and faults. Ranks 0 to 2 are workers and ranks 3 to 5 are servers, of which rank 3 leads.
SCENARIOS: dict[str, tuple[str, dict[str, Any], list[simulated_servers.Fault]]] = {
    "sparse and unused weights": ("odd", {}, [KILL_LEADER]),
    "adamw on three replicas": ("adamw", {"replicas": 3}, [KILL_FOLLOWER]),
    "clipping": ("regression", {"clip_norm": 0.05}, [KILL_LEADER]),
    "bounded staleness": ("constant", {"staleness": 2}, [KILL_LEADER]),
    "unbounded staleness": ("in any order", {"staleness": "none"}, [KILL_FOLLOWER]),
    "a worker and a server": (
        "regression",
        {},
        [simulated_servers.Fault("kill", 1, 10), simulated_servers.Fault("kill", 3, 70)],
    ),
    "frozen leader": ("regression", {}, [simulated_servers.Fault("freeze", 3, 40, 3.0)]),
    "one-way partition": (
        "regression",
        {},
        [simulated_servers.Fault("cut", 3, 40, 3.0, (0, 1, 2, 4, 5), one_way=True)],
    ),
    "leader and worker cut off": (
        "regression",
        {},
        [simulated_servers.Fault("cut", 3, 40, 3.0, (1, 2, 4, 5), along=(0,))],
    ),
}
#: The same, for options whose result has no single-process reference.
INEXACT_SCENARIOS: dict[str, tuple[str, dict[str, Any], list[simulated_servers.Fault]]] = {
    "batch norm": ("batched", {}, [KILL_LEADER]),
    "backup workers": ("regression", {"backup_workers": 1}, [KILL_FOLLOWER]),
    "delay compensation": ("regression", {"staleness": 2, "correction": "dc", "clip_norm": 0.05}, [KILL_LEADER]),
}


@pytest.mark.parametrize("name", rest_full([*SCENARIOS, *INEXACT_SCENARIOS], keep=7))
def test_a_fault_loses_no_update(monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    kind, options, faults = (SCENARIOS | INEXACT_SCENARIOS)[name]
    pattern = ParameterServer(**{"servers": 3, "replicas": 2, **options})
    history = simulated_servers.run(monkeypatch, KINDS[kind](), pattern, 3, 1, faults, steps=STEPS)
    assert len(history.log) == len(faults), "a fault was not injected"
    simulated_servers.check(history, pattern, STEPS, str(history.log))
    assert history.final_models
    if name in SCENARIOS:
        expected = reference(KINDS[kind], clip=pattern.clip_norm)
        assert max(distance(final, expected) for final in history.final_models) <= EQUAL


def check(key: int, pattern: ParameterServer, workers: int, faults: Sequence[simulated_servers.Fault]) -> None:
    kind = TASKS[pattern.staleness]
    with pytest.MonkeyPatch.context() as patch:
        history = simulated_servers.run(patch, kind(), pattern, workers, key, faults, steps=STEPS)
    text = f"key {key}: {pattern}, {workers} workers, {history.log}, {history.events}, {history.errors}"
    simulated_servers.check(history, pattern, STEPS, text)
    expected = reference(kind, clip=pattern.clip_norm)
    assert history.final_models, text
    assert max(distance(final, expected) for final in history.final_models) <= EQUAL, text


# At frames 25 and 52 the leader is saving.
@pytest.mark.parametrize(
    ("server", "at"), sweep([(0, 1), (0, 25), (0, 52), (2, 25)], (0, 1, 2), [2, 40, 52, *range(1, 100, 2)])
)
def test_a_server_is_killed_between_any_two_frames(server: int, at: int) -> None:
    pattern, workers = ParameterServer(servers=3, replicas=2), 2
    with pytest.MonkeyPatch.context() as patch:
        history = simulated_servers.run(
            patch, Regression(), pattern, workers, at, [simulated_servers.Fault("kill", 2 + server, at)], steps=STEPS
        )
    simulated_servers.check(history, pattern, STEPS, str(history.log))
    assert (
        [distance(final, reference(Regression)) <= EQUAL for final in history.final_models]
        == [True] * len(history.final_models)
        != []
    )


def test_second_server_can_fail_after_re_replication() -> None:
    """The first server's shards have been copied to the others by then."""
    faults = [simulated_servers.Fault("kill", 2, 20), simulated_servers.Fault("kill", 3, 75)]
    with pytest.MonkeyPatch.context() as patch:
        history = simulated_servers.run(
            patch, Regression(), ParameterServer(servers=3, replicas=2), 2, 1, faults, steps=STEPS
        )
    assert [kind for _, kind, _, _ in history.log] == ["kill", "kill"]
    assert [distance(final, reference(Regression)) <= EQUAL for final in history.final_models] == [True]


@pytest.mark.full
def test_a_copied_shard_continues_a_schedule_with_a_closure() -> None:
    make = functools.partial(Scheduled, "closure")
    faults = [simulated_servers.Fault("kill", 2, 20), simulated_servers.Fault("kill", 3, 75)]
    with pytest.MonkeyPatch.context() as patch:
        history = simulated_servers.run(
            patch, make(), ParameterServer(servers=3, replicas=2), 2, 1, faults, steps=STEPS
        )
    assert [distance(final, reference(make)) <= EQUAL for final in history.final_models] == [True]


@pytest.mark.full
def test_unfrozen_server_receives_replicas_and_outlives_the_other() -> None:
    faults = [simulated_servers.Fault("freeze", 2, 20, 2.2), simulated_servers.Fault("kill", 3, 400)]
    with pytest.MonkeyPatch.context() as patch:
        history = simulated_servers.run(
            patch, Regression(), ParameterServer(servers=2, replicas=2), 2, 1, faults, steps=80
        )
    assert [kind for _, kind, _, _ in history.log] == ["freeze", "kill"]
    assert [member for member, error in sorted(history.errors.items()) if error is None] == [0, 1, 2]
    expected = reference(Regression, 80)
    assert [distance(final, expected) <= EQUAL for final in history.final_models] == [True]


@pytest.mark.full
@pytest.mark.parametrize("servers", rest_soak([2, 3]))
def test_servers_are_killed_and_restarted_in_turn(servers: int) -> None:
    """Each restarted server has its replicas before the next one is killed."""
    faults = [simulated_servers.Fault("kill", 2 + k % servers, 1, 0.05, after=0.6 * (k + 1)) for k in range(10)]
    with pytest.MonkeyPatch.context() as patch:
        pattern = ParameterServer(servers=servers, replicas=2)
        history = simulated_servers.run(patch, Regression(), pattern, 2, 1, faults, steps=300, save_every=300)
    simulated_servers.check_safety(history, pattern, str(history.log))
    assert [kind for _, kind, _, _ in history.log] == ["kill"] * 10
    expected = train_reference(Regression(), steps=300, batch=12, run_seed=3)
    assert [distance(final, expected) <= EQUAL for final in history.final_models] == [True]


def test_a_restarted_server_receives_replicas_and_outlives_the_other(monkeypatch: pytest.MonkeyPatch) -> None:
    faults = [simulated_servers.Fault("kill", 2, 20, 0.05), simulated_servers.Fault("kill", 3, 1, after=0.6)]
    pattern = ParameterServer(servers=2, replicas=2)
    history = simulated_servers.run(monkeypatch, Regression(), pattern, 2, 1, faults, steps=40, save_every=40)
    simulated_servers.check_safety(history, pattern, str(history.log))
    assert [kind for _, kind, _, _ in history.log] == ["kill", "kill"]
    assert [distance(final, reference(Regression, 40)) <= EQUAL for final in history.final_models] == [True]


def server_restarts(key: int) -> tuple[ParameterServer, int, list[simulated_servers.Fault]]:
    """Sample a layout and possibly overlapping server restarts, mixed with freezes and partitions."""
    rng = random.Random(2_000_000 + key)
    servers = rng.choice((2, 2, 3, 4))
    replicas = rng.choice([r for r in (2, 2, 3) if r <= servers])
    workers, faults = rng.choice((1, 2, 3)), []
    members = range(workers + servers)
    for _ in range(rng.randrange(1, 6)):
        kind, member = rng.choice(("kill", "kill", "kill", "freeze", "cut")), rng.choice(members[workers:])
        others = tuple(rng.sample([k for k in members if k != member], rng.randrange(1, len(members))))
        seconds = rng.choice((0.001, 0.02, 0.1, 0.5)) if kind == "kill" else rng.choice((0.5, 3.0, 8.0))
        faults.append(
            simulated_servers.Fault(kind, member, rng.randrange(1, 140), seconds, others if kind == "cut" else ())
        )
    return ParameterServer(servers=servers, replicas=replicas, staleness=rng.choice((0, 0, 2, "none"))), workers, faults


@pytest.mark.soak
@pytest.mark.parametrize("keys", [range(at, at + 20) for at in range(0, 100, 20)], ids=str)
def test_restarted_servers_never_roll_back_an_update(keys: range) -> None:
    """A restarted server keeps its predecessor's promises, and its peers treat it as a new incarnation."""
    finished = 0
    for key in keys:
        pattern, workers, faults = server_restarts(key)
        kind = TASKS[pattern.staleness]
        with pytest.MonkeyPatch.context() as patch:
            history = simulated_servers.run(patch, kind(), pattern, workers, key, faults, steps=24, save_every=8)
        text = f"key {key}: {pattern}, {workers} workers, {history.log}, {history.events}, {history.errors}"
        simulated_servers.check_safety(history, pattern, text)
        assert history.final_models or any(
            isinstance(e, PeerLost | DeadlineExceeded) for e in history.errors.values()
        ), text
        finished += bool(history.final_models)
        expected = reference(kind, 24)
        assert all(distance(final, expected) <= EQUAL for final in history.final_models), text
    assert finished >= len(keys) / 2  # the other runs lose the last replica of a shard


def test_losing_all_replicas_fails_and_names_the_shard() -> None:
    faults = [simulated_servers.Fault("kill", 4, 40, others=(5,))]
    with pytest.MonkeyPatch.context() as patch:
        history = simulated_servers.run(
            patch, Regression(), ParameterServer(servers=3, replicas=2), 4, 1, faults, steps=STEPS
        )
    assert not history.final_models
    assert any("No replica of parameter shard 0" in str(e) for e in history.errors.values() if isinstance(e, PeerLost))


@pytest.mark.full
@pytest.mark.parametrize("at", [1, 2])
def test_late_welcome_from_a_replaced_leader_is_ignored(at: int) -> None:
    """The message arrives after the new leader has welcomed the worker."""
    with pytest.MonkeyPatch.context() as patch:
        faults, pattern = [simulated_servers.Fault("freeze", 2, at, 3.0)], ParameterServer(servers=2, replicas=2)
        history = simulated_servers.run(patch, Regression(), pattern, 2, at, faults, steps=80)
    assert any(kind == "view" for kind, _ in history.events)
    assert set(history.errors.values()) == {None}, history.errors
    expected = reference(Regression, 80)
    assert [distance(final, expected) <= EQUAL for final in history.final_models] == [True]


@pytest.mark.full
def test_minority_partition_applies_no_update() -> None:
    """The leader can reach only one of three workers. Their work is discarded, and the majority continues."""
    faults = [simulated_servers.Fault("cut", 3, 30, 60.0, (1, 2, 4, 5))]
    with pytest.MonkeyPatch.context() as patch:
        history = simulated_servers.run(
            patch, Regression(), ParameterServer(servers=3, replicas=2), 3, 1, faults, steps=STEPS
        )
    simulated_servers.check(history, ParameterServer(servers=3, replicas=2), STEPS, str(history.log))
    assert [distance(final, reference(Regression)) <= EQUAL for final in history.final_models] == [True]
