"""The server's handling of slow, broken and returning sites, over real gRPC connections on loopback."""

from __future__ import annotations

import contextlib
import os
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest
from tests.support.facts import make_facts
from tests.support.patterns.sites import NAMES

from weft import Federated
from weft.comm.grpc_stream import CHUNK_BYTES, ClientStream, ServerStream, listen
from weft.comm.identity import Identity
from weft.resilience.scoreboard import Criterion, Scoreboard
from weft.sites import messages
from weft.sites.hub import Hub
from weft.sites.messages import Answer, Done, Evaluate, Finish, Metrics, Ready, Update
from weft.sites.server import ServedRun

LIMIT, TIMEOUT_S = 1 << 30, 60


class Served:
    """A hub, and the sites' ends of their connections, which the test drives by hand."""

    def __init__(self, consortium, stack):
        self.folder, self.stack, self.texts = consortium.folder, stack, []
        self.identity = Identity.read(self.folder / "server.key")
        self.hub = Hub(consortium.make_server(Federated(rounds=1)), TIMEOUT_S, self.emit, lambda: False)
        self.pool = stack.enter_context(ThreadPoolExecutor(1))
        self.address = stack.enter_context(
            listen("127.0.0.1", 0, self.identity, consortium.roster.values(), self.hub.serve)
        )

    def emit(self, kind, text="", **values):
        self.texts.append(text)

    def dial(self, name):
        identity = Identity.read(self.folder / f"{name}.key")
        return self.stack.enter_context(ClientStream(self.address, identity, self.identity.party, ""))

    def join(self, name, wait=True):
        connection = self.dial(name)
        assert receive(connection) == self.hub.federation.offer
        send(connection, Ready(10, 1.0, [], [], False))
        assert not wait or not self.hub.wait_for(lambda: [name] * (name not in self.hub.sessions), TIMEOUT_S)
        return connection

    def ask(self, names, tensors=b"", needed=0):
        return self.pool.submit(self.hub.ask, dict.fromkeys(names, Evaluate(tensors)), needed)


@pytest.fixture
def served(consortium):
    with contextlib.ExitStack() as stack:
        yield Served(consortium, stack)


def receive(connection):
    return messages.decode_request(connection.receive(LIMIT))


def send(connection, body):
    connection.send(messages.encode(Answer(body)))


def test_messages_larger_than_grpcs_limit_are_streamed(served):
    east, data = served.join("east"), os.urandom(9 * CHUNK_BYTES + 1)
    asked = served.ask(["east"], data)
    send(east, Update(0, receive(east).tensors[::-1]))
    assert asked.result()["east"].body.tensors == data[::-1]


def test_malformed_and_oversized_answers_are_dropped_and_the_others_count(served):
    east, north, west = map(served.join, NAMES)
    asked = served.ask(NAMES)
    for connection in (east, north, west):
        receive(connection)
    east.send(b"\xc1")
    north.send(bytes(messages.size_limit(served.hub.federation.offer) + 1))
    send(west, Metrics({}))
    assert list(asked.result()) == ["west"]
    assert "Dropped the answer of site east, which sent a malformed message. (see docs/sites.md)" in served.texts
    assert any("site north, which sent a message of" in text for text in served.texts)
    assert "more than" in receive(north).error


def test_a_late_answer_is_never_taken_for_the_next_one(served):
    east = served.join("east")
    served.hub.timeout_s = 0.01
    assert served.ask(["east"], b"first").result() == {}
    served.hub.timeout_s = TIMEOUT_S
    asked = served.ask(["east"], b"second")
    for _ in range(2):
        send(east, Update(0, receive(east).tensors))
    assert asked.result()["east"].body.tensors == b"second"
    assert any("stale answer from site east" in text for text in served.texts)


def test_a_round_waits_for_a_crashed_site_only_if_it_is_needed(served):
    east, west = served.join("east"), served.join("west")
    asked = served.ask(["east", "west"], b"model", needed=2)
    receive(east), receive(west)
    send(west, Metrics({}))
    east.__exit__()
    east = served.join("east", wait=False)
    assert receive(east).tensors == b"model"
    send(east, Metrics({}))
    assert asked.result().keys() == {"east", "west"}

    asked = served.ask(["east", "west"], needed=1)
    east.__exit__()
    receive(west), send(west, Metrics({}))
    assert asked.result().keys() == {"west"}
    assert not any("No answer" in text for text in served.texts)


def test_removing_a_key_from_the_roster_disconnects_its_site(served):
    east = served.join("east")
    (served.folder / "east.key.pub").unlink()
    served.hub.drop_revoked()
    assert receive(east) == Finish("The key of east was removed from the roster.")
    assert "no longer in the server's roster" in receive(served.dial("east")).error
    assert served.hub.present == []


def test_a_site_that_is_removed_while_it_checks_the_offer_is_not_admitted(served):
    east = served.dial("east")
    receive(east)
    (served.folder / "east.key.pub").unlink()
    served.hub.drop_revoked()
    send(east, Ready(10, 1.0, [], [], False))
    served.hub.wait_for(lambda: ["east"] * (not any("not admitted" in text for text in served.texts)), TIMEOUT_S)
    assert "no longer in the server's roster" in receive(east).error
    assert not served.hub.sessions


@pytest.mark.full
def test_the_timeout_pauses_while_a_message_makes_progress(served):
    east = served.join("east")
    served.hub.timeout_s = 0.3
    with mock.patch.object(ServerStream, "is_transferring", True):
        asked = served.ask(["east"])
        with pytest.raises(TimeoutError):
            asked.result(1)
        send(east, Metrics({}))
        assert list(asked.result(TIMEOUT_S)) == ["east"]


@pytest.mark.full
def test_a_busy_site_and_a_reconnecting_site_learn_that_the_run_has_ended(served):
    east = served.join("east")
    served.join("west").__exit__()
    served.hub.timeout_s = 0.01
    assert served.ask(["east"]).result() == {}
    finished = served.pool.submit(served.hub.finish, TIMEOUT_S)
    west = served.join("west", wait=False)
    send(east, Update(0, receive(east).tensors))
    for connection in (west, east):
        assert receive(connection) == Finish()
        assert not finished.done()
        send(connection, Done())
    finished.result(TIMEOUT_S)
    assert not any("not confirmed" in text for text in served.texts)


def test_early_stopping_compares_only_evaluations_of_the_same_sites(consortium):
    server = consortium.make_server(Federated(rounds=9))
    for name in NAMES:
        server.admit(name, Answer(Ready(10, 1.0, [], [], False, {"loss": ["loss"]}, {"loss": ()})))
    criterion = Criterion("loss", "min", patience=2)
    board = Scoreboard(criterion, criterion, every=1, total_steps=9)
    hub = Hub(server, TIMEOUT_S, mock.Mock(), lambda: False)
    ctx = mock.Mock(scoreboard=board, resume=None, facts=make_facts())
    run = ServedRun(ctx, server.pattern, server, hub)

    def evaluate(**losses):
        server.round += 1
        hub.ask = mock.Mock(return_value={name: Answer(Metrics({"loss": [x, 1]})) for name, x in losses.items()})
        board.scores = board.after(server.round, run.safe_point(None).evaluate())
        return board.scores.best.step, board.scores.waited

    assert evaluate(east=1, north=1) == (1, 0)
    assert evaluate(east=1, north=1, west=7) == (2, 0)  # a hard site joins
    assert evaluate(east=1, north=1) == (2, 0)
    assert "lacks west. --keep-best" in consortium.warnings[-1]
    assert evaluate(west=7) == (2, 0)
    assert evaluate(east=1, north=1, west=8) == (2, 1)
    (consortium.folder / "east.key.pub").unlink()
    assert evaluate(north=1, west=8) == (6, 0)
