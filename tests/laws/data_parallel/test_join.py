"""Worker processes join and leave a run, and the result still equals one process."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any, cast

import msgspec
import pytest
from tests.support.patterns.joining import Joiners, OtherData, OtherModel, Watcher, events_of
from tests.support.patterns.parameter_server import EQUAL
from tests.support.reference import Odd, Regression, distance, train_reference

import weft
from weft import ParameterServer
from weft.clusters.interrupts import Interrupts
from weft.clusters.message_pipe import Closed, Pipe
from weft.clusters.port_token import token_for
from weft.config import Config, TaskRef
from weft.driver.join_client import JoinClient
from weft.driver.supervision.join_listener import JoinRequest, Refusal
from weft.driver.supervision.join_server import Admission, JoinOffer, JoinServer
from weft.errors import CommError, ConfigError, DataError, Incompatible, MemberFailed, WeftError
from weft.events import Event
from weft.finished_run.difference import final_parameters
from weft.job.spec import Job
from weft.job.validation import join_address
from weft.testing import kill

pytestmark = pytest.mark.warm

STEPS = 60
SETTINGS: dict[str, Any] = {"cluster": "local", "dtype": "float64", "batch": 24, "seed": 3, "steps": STEPS}


def messages_sent(run_dir: Path, member: int) -> int:
    """Return the number of messages that a worker reported, which is 0 if it computed nothing."""
    return sum(e.values["messages"] for e in events_of(run_dir, "ticks") if e.member == member)


@pytest.mark.ci
@pytest.mark.multiprocess
def test_joined_workers_contribute_without_changing_the_result(tmp_path: Path, thread_pool: Any) -> None:
    """The run starts with one worker and waits for a second."""
    expected = train_reference(Odd(), steps=STEPS, batch=24, run_seed=3)
    joiners = Joiners(thread_pool, Odd, 2)
    result = weft.run(
        Odd(),
        ParameterServer(servers=2),
        min_workers=2,
        max_workers=3,
        run_dir=tmp_path / "run",
        observer=Watcher(open=joiners),
        **SETTINGS,
    )
    assert result.steps == STEPS
    assert distance(final_parameters(tmp_path / "run"), expected) <= EQUAL
    assert {stay.member for stay in joiners.results()} <= {3, 4}
    assert all(stay.ended for stay in joiners.results())
    assert {e.values["member"] for e in events_of(tmp_path / "run", "joined")} == {3, 4}
    assert messages_sent(tmp_path / "run", 3) + messages_sent(tmp_path / "run", 4)
    assert not events_of(tmp_path / "run", "left", "failed")  # they exit when the run ends


@pytest.mark.multiprocess
def test_local_batch_of_a_killed_joined_worker_is_reassigned(tmp_path: Path, thread_pool: Any) -> None:
    expected = train_reference(Odd(), steps=STEPS, batch=24, run_seed=3)
    joiners = Joiners(thread_pool, Odd, 2)

    killed: list[int] = []

    def kill_first_joiner(event: Event) -> None:
        """Kill the first joined worker that starts. The other may still be importing torch."""
        if event.kind == "started" and event.member >= 3 and not killed:
            killed.append(event.member)
            os.kill(event.values["pid"], signal.SIGKILL)

    class Killer(Watcher):
        def on_event(self, event: Event) -> None:
            super().on_event(event)
            kill_first_joiner(event)

    weft.run(
        Odd(),
        ParameterServer(servers=2),
        min_workers=2,
        max_workers=3,
        run_dir=tmp_path / "run",
        observer=Killer(open=joiners),
        **SETTINGS,
    )
    assert distance(final_parameters(tmp_path / "run"), expected) <= EQUAL
    (left,) = events_of(tmp_path / "run", "left")
    assert (left.values["member"], left.values["cause"]) == (killed[0], "killed by SIGKILL (often: out of memory)")
    found = [stay.exception(60) for stay in joiners.futures]
    (error,) = [e for e in found if e is not None]
    assert isinstance(error, MemberFailed)
    assert "SIGKILL" in str(error)


@pytest.mark.multiprocess
def test_joined_worker_finishes_after_all_initial_workers_are_killed(tmp_path: Path, thread_pool: Any) -> None:
    """The leading server is killed too, so the joined worker must switch to the next leader."""
    expected = train_reference(Odd(), steps=STEPS, batch=24, run_seed=3)
    joiners = Joiners(thread_pool, Odd, 1)
    weft.run(
        Odd(),
        ParameterServer(servers=4, replicas=2),
        max_workers=4,
        run_dir=tmp_path / "run",
        faults=[kill(rank=0, step=3), kill(rank=1, step=30)],
        observer=Watcher(open=joiners),
        **SETTINGS,
    )
    assert distance(final_parameters(tmp_path / "run"), expected) <= EQUAL
    assert {e.values["member"] for e in events_of(tmp_path / "run", "left")} == {0, 1}
    assert [gone for e in events_of(tmp_path / "run", "view") if (gone := e.values["gone"])] == [[1]]
    assert [stay.ended for stay in joiners.results()] == [True]


@pytest.mark.multiprocess
def test_worker_rejoins_a_restarted_run(tmp_path: Path, thread_pool: Any) -> None:
    expected = train_reference(Regression(), steps=STEPS, batch=24, run_seed=3)
    joiners = Joiners(thread_pool, Regression)
    weft.run(
        Regression(),
        ParameterServer(),
        min_workers=2,
        max_workers=2,
        restarts=1,
        save_every=20,
        run_dir=tmp_path / "run",
        faults=[kill(rank=1, step=30)],
        observer=Watcher(open=joiners),
        **SETTINGS,
    )
    assert distance(final_parameters(tmp_path / "run"), expected) <= EQUAL
    assert [e.values["member"] for e in events_of(tmp_path / "run", "joined")] == [2, 3]
    assert [e.values["from_step"] for e in events_of(tmp_path / "run", "restarted")] == [20]
    assert [stay.ended for stay in joiners.results()] == [True]


@pytest.mark.multiprocess
def test_worker_joins_a_resumed_run(tmp_path: Path, thread_pool: Any) -> None:
    expected = train_reference(Regression("adamw"), steps=STEPS, batch=24, run_seed=3)
    with pytest.raises(MemberFailed):
        weft.run(
            Regression("adamw"),
            ParameterServer(num_shares=3),
            run_dir=tmp_path / "run",
            save_every=20,
            faults=[kill(rank=1, step=30)],
            restarts=0,
            **SETTINGS,
        )
    joiners = Joiners(thread_pool, lambda: Regression("adamw"))
    again: dict[str, Any] = {"min_workers": 2, "max_workers": 2, "observer": Watcher(open=joiners)}
    weft.resume(tmp_path / "run", task=Regression("adamw"), **again)
    assert distance(final_parameters(tmp_path / "run"), expected) <= EQUAL
    assert messages_sent(tmp_path / "run", 2)
    assert [stay.ended for stay in joiners.results()] == [True]


SLOW = """
import time
from tests.support.reference import Regression

class Slow(Regression):
    def loss(self, model, batch):
        time.sleep(0.02)
        return super().loss(model, batch)
"""


@pytest.mark.multiprocess
def test_join_command_leaves_on_sigint(tmp_path: Path, thread_pool: Any) -> None:
    """The command loads the task by name in its own process. The run continues without it."""
    (tmp_path / "slow.py").write_text(SLOW)
    expected = train_reference(Regression(), steps=STEPS, batch=24, run_seed=3)
    task = str(tmp_path / "slow.py:Slow")
    process: list[subprocess.Popen[str]] = []

    def connect(opened: Event) -> None:
        command = [sys.executable, "-m", "weft", "join", opened.values["address"], "--json"]
        pipes: Any = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
        process.append(subprocess.Popen(command, env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}, **pipes))

    class Interrupter(Watcher):
        def on_event(self, event: Event) -> None:
            super().on_event(event)
            if event.kind == "ticks" and event.member == 2 and event.values["messages"] and not asked:
                asked.append(process[0].send_signal(signal.SIGINT))

    asked: list[None] = []
    after = Joiners(thread_pool, lambda: None)
    opened: list[Event] = []
    watch = Interrupter(open=lambda event: (opened.append(event), connect(event)), left=lambda _: after(opened[0]))
    settings = SETTINGS | {"observer": watch, "min_workers": 2, "max_workers": 2}
    weft.run(task, ParameterServer(), run_dir=tmp_path / "run", **settings)
    output = process[0].communicate(timeout=60)
    assert process[0].returncode == 0, output
    assert json.loads(output[0].splitlines()[-1]) == {"member": 2, "run": "run", "ended": False}
    assert [e.values["cause"] for e in events_of(tmp_path / "run", "left")] == ["it was asked to leave"]
    assert [stay.ended for stay in after.results()] == [True]
    assert distance(final_parameters(tmp_path / "run"), expected) <= EQUAL


@pytest.mark.multiprocess
@pytest.mark.parametrize(
    ("other", "kind", "cause"),
    [
        (OtherModel, Incompatible, "builds a different model, in 0.bias"),
        (OtherData, DataError, "returns different examples in the training set"),
    ],
)
def test_worker_with_a_different_task_is_rejected_and_the_run_continues(
    tmp_path: Path, thread_pool: Any, other: type[weft.Task], kind: type[WeftError], cause: str
) -> None:
    expected = train_reference(Regression(), steps=STEPS, batch=24, run_seed=3)
    wrong, right = Joiners(thread_pool, other), Joiners(thread_pool, Regression)

    def connect(opened: Event) -> None:
        wrong(opened)
        wrong.futures[0].add_done_callback(lambda _: right(opened))

    settings = SETTINGS | {"observer": Watcher(open=connect), "min_workers": 2, "max_workers": 2}
    weft.run(Regression(), ParameterServer(), run_dir=tmp_path / "run", **settings)
    error = wrong.futures[0].exception(1)
    assert isinstance(error, kind)
    assert cause in str(error)
    assert distance(final_parameters(tmp_path / "run"), expected) <= EQUAL


def join_request(server: JoinServer, version: str = weft.__version__) -> JoinRequest:
    return JoinRequest(version, "here", token=token_for(join_address(server.address)))


def test_malformed_and_silent_connections_do_not_block_a_joining_worker() -> None:
    server = JoinServer(("127.0.0.1", 0), False, 1)
    job = Job(config=Config(task=TaskRef("mine", target="mine.py:Mine"), pattern="ps"), run_dir="")
    server.open(JoinOffer(job, {}, 2, "worker", "run", lambda: 0))
    with contextlib.closing(server), contextlib.ExitStack() as at_end:
        for data in (b"", b"GET / HTTP/1.1\r\n\r\n", b"\xff\xff\xff\xff", b"\x05\0\0\0\x93\x01\x02\x03\x04", b"\x01"):
            at_end.enter_context(socket.create_connection(join_address(server.address), 5)).sendall(data)
        pipe = Pipe(at_end.enter_context(socket.create_connection(join_address(server.address), 5)))
        pipe.send(msgspec.to_builtins(join_request(server)))
        for _ in range(100):
            server.poll()
            if pipe.ready(0.05):
                break
        else:
            pytest.fail("The join server did not answer.")
        (answer,) = pipe.read()
        assert msgspec.convert(answer["place"], Admission, strict=False).member == 2


def ask(server: JoinServer, hello: Any) -> Any:
    host, port = join_address(server.address)
    with socket.create_connection((host, port), 5) as sock:
        pipe = Pipe(sock)
        pipe.send(hello)
        for _ in range(100):
            assert server.poll() == []
            if pipe.ready(0.05):
                return pipe.read()[0]
    raise AssertionError("no answer")


def test_join_server_reports_the_reason_for_a_rejection() -> None:
    server = JoinServer(("127.0.0.1", 0), False, 2)
    try:
        own = join_request(server)
        answers = [msgspec.to_builtins(join_request(server, "0.0.0")), msgspec.to_builtins(own)]
        refusals = [msgspec.convert(ask(server, hello)["refused"], Refusal) for hello in answers]
        assert "Use the same version" in refusals[0].why
        assert refusals[1].waits  # no attempt is running
        with pytest.raises(Closed):
            ask(server, {"who": "me"})
    finally:
        server.close()


def test_concurrent_joins_and_leaves_respect_the_worker_limit() -> None:
    """The run has one free slot."""
    server, present = JoinServer(("127.0.0.1", 0), False, 1), list[int]()
    job = Job(config=Config(task=TaskRef("mine", target="mine.py:Mine"), pattern="ps"), run_dir="")
    server.open(JoinOffer(job, {}, 2, "worker", "run", lambda: len(present)))
    with contextlib.closing(server), contextlib.ExitStack() as at_end:

        def connect() -> Pipe:
            pipe = Pipe(at_end.enter_context(socket.create_connection(join_address(server.address), 5)))
            pipe.send(msgspec.to_builtins(join_request(server)))
            return pipe

        def answers(*pipes: Pipe) -> list[str]:
            for _ in range(100):
                server.poll()
                if all(pipe.ready(0.05) for pipe in pipes):
                    break
            return [kind for pipe in pipes for kind in pipe.read()[0]]

        first, second = connect(), connect()
        assert answers(first, second) == ["place", "refused"]
        present.append(2)
        first.close()
        assert answers(connect()) == ["place"]


@pytest.fixture
def unused_address() -> Iterator[str]:
    """A loopback port that this test holds and that refuses connections."""
    with socket.socket() as sock:
        sock.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{sock.getsockname()[1]}"


def test_joining_never_unpickles_data_from_the_run(unused_address: str) -> None:
    visit = JoinClient(cast(Any, None), [unused_address], None, None, print, Interrupts())
    config = Config(task=TaskRef("mine", target="mine.py:Mine", pickled=b"cos\nsystem\n"), pattern="ps")
    assert visit.own(config).task == TaskRef("mine", target="mine.py:Mine")
    with pytest.raises(ConfigError, match="does not specify where to import its task from"):
        visit.own(msgspec.structs.replace(config, task=TaskRef("mine", pickled=b"cos\nsystem\n")))
    with pytest.raises(ConfigError, match="threads=0"):
        weft.join(unused_address, threads=0)


@pytest.mark.smoke
@pytest.mark.multiprocess
def test_joining_a_wrong_address_reports_the_cause(unused_address: str) -> None:
    with pytest.raises(ConfigError, match="has no port"):
        weft.join("127.0.0.1")
    with pytest.raises(ConfigError, match="'127.0.0.1:x' is not a valid address"):
        weft.join("127.0.0.1:x")
    with pytest.raises(CommError, match=f"Cannot connect to {unused_address} "):
        weft.join(unused_address, start_timeout_s=0.1)
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        threading.Thread(target=lambda: server.accept()[0].sendall(b"SSH-2.0-OpenSSH\r\n")).start()
        with pytest.raises(CommError, match="is not a Weft run"):
            weft.join(f"127.0.0.1:{port}")


@pytest.mark.parametrize(
    ("pattern", "settings", "error", "match"),
    [
        (
            "allreduce",
            {"max_workers": 2, "join_at": "10.213.0.1", "insecure": True},
            Incompatible,
            "can join only on the run's own host",
        ),
        ("ps", {"max_workers": 2, "cluster": "inprocess"}, Incompatible, "cannot join the cluster 'inprocess'"),
        ("ps", {"max_workers": 2, "workers": 3}, ConfigError, "workers=3 is more than max-workers=2"),
        ("ps", {"max_workers": 2, "min_workers": 3}, ConfigError, "min-workers=3 is more than max-workers=2"),
        ("ps", {"min_workers": 2}, Incompatible, "--min-workers applies only to a run that workers can join"),
        ("ps", {"join_at": "127.0.0.1"}, Incompatible, "--join-at applies only to a run that workers can join"),
        ("ps", {"max_workers": 2, "join_at": "here:99999"}, ConfigError, "'here:99999' is not a valid address"),
        pytest.param(
            "ps",
            {"max_workers": 2, "join_at": "0.0.0.0"},
            ConfigError,
            "Refusing to listen on '0.0.0.0'",
            marks=[pytest.mark.multiprocess, pytest.mark.smoke],
        ),
        ("ps", {"max_workers": -1}, ConfigError, "max-workers=-1"),
        ("ps", {"max_workers": 200, "batch": 100}, ConfigError, "splits the global batch into 200 local batches"),
    ],
)
def test_invalid_join_settings_are_rejected(
    tmp_path: Path, pattern: str, settings: dict[str, Any], error: type[WeftError], match: str
) -> None:
    with pytest.raises(error, match=match):
        weft.run(Regression(), pattern, run_dir=tmp_path / "run", **settings)


@pytest.mark.smoke
@pytest.mark.multiprocess
def test_global_batch_is_split_for_max_workers(tmp_path: Path) -> None:
    """This makes the result independent of how many workers join. ``num_shares`` overrides it."""
    for options, cut in (({}, 5), ({"num_shares": 2}, 2)):
        run_dir = tmp_path / str(cut)
        weft.run(Regression(), "ps", pattern_options=options, max_workers=5, batch=24, steps=2, run_dir=run_dir)
        plan = json.loads((run_dir / "plan.json").read_text())
        assert plan["choices"]["workers"] == "1 at the start; others may join, up to 5"
        (_, tick) = [e for e in events_of(run_dir, "ticks") if e.values.get("staleness")]
        assert sum(tick.values["staleness"].values()) == cut
