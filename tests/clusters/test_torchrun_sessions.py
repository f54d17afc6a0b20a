"""Decisions of the torchrun leader and followers, tested without torchrun or a fork server."""

from __future__ import annotations

import dataclasses
import socket
import sys
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest
from tests.support.machines.torchrun import wait_for

from weft.cli import exit_status
from weft.clusters import torchrun
from weft.clusters.agents.agent import RemoteAgent
from weft.clusters.agents.session import AgentSession, Node
from weft.clusters.agents.versions import versions
from weft.clusters.base import Exited, MemberSpec
from weft.clusters.channel import Channel, Inbox
from weft.clusters.launchers import PLAIN
from weft.clusters.message_pipe import Pipe
from weft.clusters.port_token import PortToken
from weft.clusters.torchrun import Follower, Hello, Leader, TorchrunEnv, differences
from weft.config import Config, TaskRef
from weft.driver.launch_consistency import fingerprint
from weft.driver.planning.transport import pick_transport
from weft.driver.request import make_config
from weft.errors import CommError, ConfigError, DeadlineExceeded, Incompatible, MemberFailed

PATIENCE_S = 20.0


def config(**settings: Any) -> Config:
    return Config(task=TaskRef(name="task"), pattern="allreduce", cluster="torchrun", **{"workers": 2} | settings)


def place(rank: int) -> TorchrunEnv:
    return TorchrunEnv(rank, 2, rank, 2, "127.0.0.1", 0, 0, False, "job", launcher=PLAIN)


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def workers(stack) -> Mock:
    """A stand-in for a fork server, which records commands and reports nothing."""
    idle = stack.enter_context(closing(Inbox()))
    return Mock(fileno=idle.fileno, messages=list)


@pytest.fixture
def leader(stack, workers) -> Leader:
    """Rank 0 of two, without a fork server."""
    attributes = {"local": workers, "_slots": 1, "_token": stack.enter_context(closing(PortToken(("127.0.0.1", 0))))}
    return stack.enter_context(closing(type("Bare", (Leader,), attributes)(place(0), [])))


@pytest.fixture
def connect(stack):
    """Return a function that gives a follower's end of a new connection, and passes the other end to ``accept``."""

    def connect(accept) -> Channel:
        with socket.create_server(("127.0.0.1", 0)) as listener:
            sock = socket.create_connection(listener.getsockname(), PATIENCE_S)
            accept(listener.accept()[0])
        inbox = stack.enter_context(closing(Inbox()))
        return stack.enter_context(closing(Channel(Pipe(sock), inbox, lambda *_: None)))

    return connect


@pytest.fixture
def hello(leader, connect):
    """Return a function that introduces a follower to the leader, and returns its channel if it is admitted."""

    def hello(**changed: Any) -> Channel | None:
        channel = connect(lambda sock: leader._greet(sock, config()))
        said = msgspec.to_builtins(Hello(leader.launched.number, 1, 2, 1, "there", ("agent",), {}))
        said["token"] = leader._token.path.read_text()
        return channel if channel.call("hello", **said | changed) else None

    return hello


@pytest.mark.parametrize("kind", [Leader, Follower])
def test_several_hosts_require_a_key_or_insecure(kind: type) -> None:
    session = object.__new__(kind)  # it has no fork server and no inbox, so it cannot get as far as a connection
    session.launched = torchrun.Launched(place(int(kind is Follower)))
    session.launched.address = "10.213.0.1"
    with pytest.raises(ConfigError, match=r"several hosts \(this one is 10.213.0.1\).*--key FILE.*add --insecure"):
        session.join({}, config())


def test_the_leader_admits_each_rank_of_its_run_once_and_records_its_torchrun(leader, hello) -> None:
    """A restart on any host must be recognized as the same job, so the leader records the agents of all hosts."""
    with pytest.raises(CommError, match="does not have the token of rank 0"):
        hello(token="")
    assert not hello(number=leader.launched.number + 1, agents=["of the next run"])
    with pytest.raises(ConfigError, match="rank 1 of 3, but rank 0 expects 2"):
        hello(world=3)
    assert hello()
    assert leader.poll(PATIENCE_S) == []
    assert not hello(agents=["second"])
    assert leader.agents == ("agent",)
    assert [(node.rank, node.host, node.name) for node in leader.nodes] == [(1, 1, "there")]


def test_the_leader_names_a_rank_that_does_not_join(leader) -> None:
    leader.launched.place = dataclasses.replace(place(0), host_names=("n1", "n2"))
    with pytest.raises(DeadlineExceeded, match="rank 1 on n2 did not join within 0.1 s"):
        leader.join({}, config(start_timeout_s=0.1, min_workers=2))


def test_a_rank_that_misses_the_start_must_pass_a_check(leader, hello) -> None:
    assert leader.join({}, config(start_timeout_s=0.1))
    assert leader.started_without == "rank 1"
    assert hello()
    wait_for(lambda: not leader.poll(0) and len(leader.nodes) == 2)
    assert [node.state for node in leader.nodes] == ["ready", "new"]


def test_a_lost_follower_is_reported_and_can_be_replaced_by_one_with_the_same_settings(leader, hello) -> None:
    channel = hello()
    leader.join({"torch": "2"}, config())
    leader.place(2)
    leader.start([MemberSpec(1, "worker", "module:entry", {"config": {"task": {"target": ""}}})], [])
    channel.close()
    (event,) = leader.poll(PATIENCE_S)
    assert isinstance(event, Exited)
    assert (event.member, event.failed, event.host, leader.capacity) == (1, True, "there", 1)
    with pytest.raises(ConfigError, match=r"rank 1 has torch: 3 \(rank 0: 2\)"):
        hello(request={"torch": "3"})
    assert hello(request={"torch": "2"})
    wait_for(lambda: not leader.poll(0) and leader.capacity == 2)


def test_a_follower_uses_its_own_task_and_fails_when_the_leader_is_lost(workers, connect) -> None:
    with RemoteAgent(workers, connect(socket.socket.close), "here", "", task={"name": "own"}) as agent:
        payload = {"config": {"task": {"target": "of/rank_0.py:Task"}, "pattern": "ps"}}
        agent.execute({"do": "start", "members": [{"payload": payload}]})
        assert workers.send.call_args.args[0]["members"][0]["payload"] == {
            "config": {"task": {"name": "own"}, "pattern": "ps"}
        }
        with pytest.raises(MemberFailed, match="the first host, which coordinates the run, is lost"):
            agent.serve(lambda: False)


@pytest.mark.parametrize(
    ("hosts", "device", "settings", "expected"),
    [
        ([0, 0], "cpu", {}, "gloo"),
        ([0, 1], "cpu", {"insecure": True}, "gloo"),
        ([0, 1], "cpu", {"key": "key"}, "tcp"),
        ([0, 1], "cpu", {"key": "key", "insecure": True}, "tcp"),
        ([0, 0, 1, 1], "cpu", {"insecure": True}, "hierarchical"),
        ([0, 0, 1, 1], "cpu", {"key": "key"}, "hierarchical"),
        ([0, 0, 1, 1], "cuda", {"insecure": True}, "nccl"),
        ([0, 1], "cuda", {"key": "key"}, Incompatible("nccl .* does not encrypt.*add --insecure")),
        ([0, 1], "cpu", {"key": "key", "link": "gloo"}, Incompatible("gloo .* does not encrypt")),
        ([0, 0], "cpu", {"link": "shm"}, Incompatible("--link shm is not supported.*--link gloo")),
        ([0, 0], "cpu", {"link": "inproc"}, Incompatible("--link inproc is not supported")),
    ],
)
def test_the_transport_follows_the_hosts_and_the_key(hosts, device, settings, expected, stack, monkeypatch) -> None:
    for name, value in {"RANK": "0", "WORLD_SIZE": str(len(hosts)), "MASTER_ADDR": "127.0.0.1"}.items():
        monkeypatch.setenv(name, value)
    session = stack.enter_context(closing(AgentSession([])))
    session.nodes = [Node(rank, host, str(host), 1) for rank, host in enumerate(hosts)]
    session.place(len(hosts))
    if isinstance(expected, str):
        assert pick_transport(config(**settings), session, len(hosts), device)[0] == expected
    else:
        with pytest.raises(Incompatible, match=str(expected)):
            pick_transport(config(**settings), session, len(hosts), device)


def request(folder: Path, comment: str = "", seed: int = 0, hidden: str = "10", run_dir: str = "run") -> dict[str, str]:
    folder.mkdir()
    (folder / "mine.py").write_text(f"from weft.tasks.digits import DigitsMLP as Mine  # {comment}\n")
    task = f"{folder / 'mine.py'}:Mine"
    config = make_config(task, "allreduce", "local", {"hidden": hidden}, {}, None, 2, partition="shuffle", seed=seed)
    return fingerprint("run", config, run_dir)


@pytest.mark.parametrize(
    ("changed", "message"),
    [
        ({"seed": 1}, r"rank 1 has seed: 1 \(rank 0: 0\)"),
        ({"hidden": "11"}, r"rank 1 has task options: \{'hidden': '11'\} \(rank 0: \{'hidden': '10'\}\)"),
        ({"run_dir": "other"}, r"rank 1 has run-dir: other \(rank 0: run\)"),
        ({"comment": "edited"}, r"rank 1 has task source: [0-9a-f]{12} \(rank 0: [0-9a-f]{12}\)"),
    ],
    ids=["seed", "task options", "run-dir", "task source"],
)
def test_the_leader_rejects_a_different_request(
    changed: dict[str, Any], message: str, tmp_path: Path, leader, hello
) -> None:
    mine, theirs = request(tmp_path / "0"), request(tmp_path / "1", **changed)
    assert hello(request=theirs)
    with pytest.raises(ConfigError, match=f"started with different settings: {message}"):
        leader.join(mine, config())


def test_the_path_of_a_task_file_may_differ_between_ranks(tmp_path: Path) -> None:
    assert differences(request(tmp_path / "0"), {1: request(tmp_path / "1")}) == ""


@pytest.mark.parametrize(("rank", "expected"), [(0, ["error"]), (1, ["waited", "rank 1", "error"])])
def test_other_ranks_let_rank_0_report_an_error_first(
    rank: int, expected: list[str], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Torchrun terminates the waiting ranks when rank 0 exits, so an error that all ranks raise is printed once."""
    monkeypatch.setattr("weft.clusters.rank_here", lambda: rank)
    monkeypatch.setattr(exit_status, "_let_speak", lambda: print("waited: ", end="", file=sys.stderr))
    exit_status._report_error(ConfigError("bad value"))
    assert capsys.readouterr().err.strip().split(": ") == [*expected, "bad value"]


def test_the_fingerprint_covers_the_whole_package(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    before, read = request(tmp_path / "0"), Path.read_bytes
    monkeypatch.setattr(Path, "read_bytes", lambda path: read(path) + b"#" * (path.name == "loop.py"))
    monkeypatch.setattr("weft.driver.launch_consistency.versions", versions.__wrapped__)  # as in a new process
    assert request(tmp_path / "1")["weft"] != before["weft"]
