"""The decisions of the host check, on a session whose hosts report given losses."""

import contextlib
from types import SimpleNamespace
from unittest.mock import Mock

import msgspec
import pytest
from tests.support.facts import changed, make_facts

from weft.clusters.agents.session import Node
from weft.clusters.base import Exited, Message
from weft.config import Config
from weft.driver.supervision import host_check
from weft.errors import TaskError

pytestmark = pytest.mark.unit
HANGS = None


def facts_with(loss):
    sizes = {"train_examples": 1, "test_examples": 0, "activation_bytes": 0}
    return make_facts(
        params=[], buffers=[], sums={}, notes={}, device="cuda", first_loss=loss, loss_rounding=1e-3, **sizes
    )


@pytest.mark.parametrize(
    ("first", "second", "is_rejected", "warning", "outcomes"),
    [
        ([1], [1], False, "", {"checked"}),
        ([1], [1.0005], False, "", {"not_checked"}),  # within the measured rounding
        ([2], [3], False, "", {"not_checked"}),  # the loss is random
        ([1, 1, 1], [2, 2, 2], True, "", set()),
        ([1.0005] * 3, [2, 2, 2], True, "", set()),
        ([1, 1, 1], [2, 3, 4], True, "", set()),
        ([1, 1], [2, 1], False, "computes a loss of 2", {"checked"}),  # an unseeded coin decides on an augmentation
        ([1, 1, 2], [2, 2, 2], False, "computes a loss of 2", {"not_checked"}),
        ([1], [HANGS], False, "Waiting for the check of host b", {"not_checked"}),
        ([1], [HANGS], False, "The host check failed on b: ", {"not_checked"}),
    ],
)
def test_only_a_difference_that_repeats_rejects_the_run(first, second, is_rejected, warning, outcomes):
    nodes = [Node(0, 0, "a", 1), Node(1, 1, "b", 1)]
    losses = [iter(first), iter(second)]

    def start_check(node, job):
        assert job["config"]["device"] == "cuda"  # a host without its GPU must not pass on its CPU
        loss = next(losses[node.rank])
        reply = Message(-2, {"facts": msgspec.to_builtins(facts_with(loss)), "seconds": 0})
        status = Message(-2, {"status": "Loading the data"})
        node.check_events = [status] if loss is HANGS else [status, reply, Exited(-2, 0, 0)]

    session = SimpleNamespace(
        hosts=[[0], [1]],
        nodes=nodes,
        node_of=nodes.__getitem__,
        is_task_checked=False,
        setup_s=0,
        poll=lambda _: [],
        start_check=start_check,
        kill_check=lambda node: node.check_events.append(Exited(-2, 1, 9)),
    )
    prepared = Mock(
        early_facts=None, facts=facts_with(1), config=Config(task=None, pattern="allreduce", deadline_s=0.001)
    )
    log = Mock()
    with pytest.raises(TaskError, match="Host b") if is_rejected else contextlib.nullcontext():
        host_check.HostCheck(session, prepared, log).check_all(Mock(count=0))
    texts = " ".join(call.kwargs["text"] for call in log.emit.call_args_list if call.args == ("warning",))
    assert {call.kwargs["outcome"] for call in log.emit.call_args_list if call.args == ("verified",)} == outcomes
    assert warning in texts
    assert bool(warning) == bool(texts)


@pytest.mark.parametrize(
    ("changes", "repeats"), [({}, 0), ({"first_loss": 1.0005}, 2), ({"device": "cpu"}, 2), ({"train_examples": 2}, 2)]
)
def test_an_early_check_is_repeated_unless_it_has_reproduced_the_preflight(changes, repeats):
    def reply(node, facts):
        node.check_events = [Message(-2, {"facts": msgspec.to_builtins(facts), "seconds": 0}), Exited(-2, 0, 0)]

    nodes = [Node(0, 0, "a", 1), Node(1, 1, "b", 1)]
    reply(nodes[1], changed(facts_with(1), loss_rounding=0, **changes))
    session = Mock(
        nodes=nodes, hosts=[[0], [1]], node_of=nodes.__getitem__, is_task_checked=False, setup_s=0, poll=lambda _: []
    )
    session.start_check.side_effect = lambda node, job: reply(node, facts_with(1))
    prepared = Mock(early_facts=None, facts=facts_with(1), config=Config(task=None, pattern="allreduce"))
    check = host_check.HostCheck(session, prepared, Mock())
    check.check_all(Mock(count=0))
    assert session.start_check.call_count == repeats
    assert check.noise == (frozenset(), 1e-3)  # for the hosts that join later
