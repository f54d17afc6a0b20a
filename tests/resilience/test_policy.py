"""The failure policy: which failures end a run, and which process is the root cause."""

from __future__ import annotations

from itertools import count, permutations

import pytest

from weft.resilience.failure_policy import Failure, FailureRecord, RestartBudget, decide, root_cause

KILLED = Failure(0, signal=9, signal_name="SIGKILL")
STALL = Failure(0, kind="DeadlineExceeded", host="a", is_shared=True)
ALL = ["gpu", "host", "worker"]


def ecc(host, gpu):
    return Failure(0, kind="AcceleratorError", message="CUDA error: uncorrectable ECC error", host=host, gpu=gpu)


def late(member: int, *blames: int) -> Failure:
    return Failure(member, "worker" if member < 2 else "server", kind="DeadlineExceeded", blames=blames)


def test_worker_failure_is_tolerated_until_a_fatal_one_occurs() -> None:
    toll = FailureRecord()
    assert toll.add(KILLED, is_tolerated=True)
    assert not toll.failures
    raised = Failure(1, kind="ValueError")
    assert not toll.add(raised, is_tolerated=raised.is_isolated())  # the other workers would raise it too
    assert [f.member for f in toll.failures] == [1]
    assert not toll.add(late(2, 1), is_tolerated=True)
    assert [f.member for f in toll.failures] == [1, 2]


def test_error_of_a_late_joiner_is_isolated() -> None:
    assert Failure(7, kind="ValueError").is_isolated(is_late=True)


def test_tolerated_failure_is_recorded_once_when_others_blame_it() -> None:
    toll = FailureRecord()
    toll.add(KILLED, is_tolerated=True)
    for server in (2, 3):
        toll.add(Failure(server, "server", kind="PeerLost", blames=(0,)), is_tolerated=False)
    assert [f.member for f in toll.failures] == [0, 2, 3]
    assert root_cause(toll.failures) == KILLED


def test_partitioned_server_is_blamed_in_any_report_order() -> None:
    """Server 3 is cut off in both directions. The lead server, 2, learns the cause from its last worker's exit."""
    said = [late(0, 3), late(1, 3), Failure(2, "server", kind="PeerLost", blames=(3,)), late(3, 2)]
    for order in permutations(range(4)):
        toll, workers = FailureRecord(), {0, 1}
        for member in order:
            workers.discard(member)
            toll.add(said[member], is_tolerated=member < 2 and bool(workers))
        assert root_cause(toll.failures).member in (2, 3), order


def test_restart_budget_limits_restarts_per_time_window() -> None:
    returns, steps = RestartBudget(), count()
    assert all(returns.take(2, float(k), next(steps)) for k in range(RestartBudget.MOST))
    assert not returns.take(2, RestartBudget.WITHIN_S - 1, next(steps))
    assert returns.take(3, RestartBudget.WITHIN_S - 1, next(steps))
    assert [returns.take(2, RestartBudget.WITHIN_S + 1.5, next(steps)) for _ in range(3)] == [True, True, False]


def test_restart_budget_limits_restarts_at_the_same_step() -> None:
    returns = RestartBudget()
    assert [returns.take(2, 1000.0 * k, "step 40") for k in range(RestartBudget.MOST + 1)] == [
        True
    ] * RestartBudget.MOST + [False]
    assert returns.take(2, 10_000.0, "step 50")


def test_replacement_does_not_inherit_the_earlier_failure() -> None:
    """The server was killed and replaced, and the replacement then stopped responding."""
    toll = FailureRecord()
    toll.add(Failure(3, "server", signal=9, signal_name="SIGKILL"), is_tolerated=True)
    toll.mark_replaced(3)
    toll.add(
        Failure(0, kind="DeadlineExceeded", message="server 3 gave no sign of life", blames=(3,)), is_tolerated=False
    )
    assert root_cause(toll.failures, roles={3: "server"}) == Failure(
        3, "server", kind="DeadlineExceeded", message="server 3 gave no sign of life"
    )


@pytest.mark.parametrize(
    ("failure", "situation", "action"),
    [
        (KILLED, {}, "restart"),
        (KILLED, {"restarted": 1000}, "restart"),
        (KILLED, {"is_stopping": True}, "end"),
        (KILLED, {"is_automatic": False}, "end"),
        (KILLED, {"restarts": 0}, "end"),
        (KILLED, {"stalled": [KILLED] * 3}, "restart"),
        (KILLED, {"stalled": [KILLED] * 3, "can_spare": ["worker"]}, "worker"),
        (KILLED, {"stalled": [Failure(1, signal=9)] * 2 + [KILLED], "can_spare": ["worker"]}, "restart"),
        (KILLED, {"stalled": [KILLED] * 6, "can_spare": ["worker"]}, "end"),
        (KILLED, {"stalled": [KILLED] * 6, "can_spare": ["worker"], "restarts": 9}, "restart"),
        (Failure(0, kind="PeerLost"), {}, "restart"),
        (Failure(0, kind="Mismatch"), {}, "end"),
        (STALL, {"stalled": [STALL] * 3, "can_spare": ALL}, "restart"),
        (ecc("a", 1), {"stalled": [ecc("a", 1)] * 2, "can_spare": ALL}, "restart"),
        (ecc("a", 1), {"stalled": [ecc("a", 1)] * 3, "can_spare": ALL}, "gpu"),
        (ecc("a", 1), {"stalled": [ecc("a", gpu) for gpu in (3, 2, 1)], "can_spare": ALL}, "host"),
        (ecc("a", 1), {"stalled": [ecc(host, 1) for host in "cba"], "can_spare": ALL}, "restart"),
        (ecc("a", 1), {"crashes": [ecc("a", 1)] * 3, "can_spare": ALL}, "gpu"),
        (ecc("a", 1), {"crashes": [ecc(host, 1) for host in "baaa"], "can_spare": ALL}, "gpu"),
        (ecc("a", 1), {"crashes": [ecc(host, 1) for host in "babca"], "can_spare": ALL}, "restart"),
        (ecc("a", 1), {"set_aside": ecc("b", 1)}, "end"),
        (ecc("", 1), {"set_aside": ecc("", 0)}, "end"),
        (KILLED, {"set_aside": ecc("b", 1)}, "restart"),
        (Failure(0, kind="DistBackendError", message="NCCL error in: x.cpp\nncclSystemError: failed"), {}, "restart"),
        (Failure(0, kind="AcceleratorError", message="CUDA error: device-side assert triggered"), {}, "end"),
        (Failure(0, kind="AcceleratorError", message="CUDA error: out of memory"), {}, "end"),
        (Failure(0, kind="ValueError"), {}, "end"),
        (Failure(0, kind="ValueError"), {"restarts": 2, "restarted": 1}, "restart"),
        (Failure(0, kind="ValueError"), {"restarts": 2, "restarted": 2}, "end"),
        (Failure(0, kind="ConfigError"), {"restarts": 2}, "end"),
    ],
)
def test_the_response_to_a_failure(failure, situation, action):
    default = {"restarts": None, "restarted": 0, "stalled": [failure], "is_automatic": True}
    decision = decide(failure, **default | situation)
    assert (decision.unit if decision.action == "shrink" else decision.action) == action
