"""Decisions of the torchrun leader and followers, tested without torchrun or a fork server."""

from __future__ import annotations

import socket
import sys
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import msgspec
import pytest

from weft.cli import exit_status
from weft.clusters.base import Exited, MemberSpec
from weft.clusters.fork_server import encode_start
from weft.clusters.message_pipe import Pipe
from weft.clusters.torchrun import Follower, Hello, Leader, TorchrunEnv, _without_task, differences
from weft.driver.launch_consistency import fingerprint
from weft.driver.request import make_config
from weft.errors import ConfigError, MemberFailed

PATIENCE_S = 20.0


def session(kind: type, rank: int = 0, world: int = 4, **state: Any) -> Any:
    """Return a session with the given attributes, skipping the constructor because it starts a fork server."""
    made = object.__new__(kind)
    vars(made).update(place=TorchrunEnv(rank, world, 0, 1, "master", 29500, 0, True, "job"), **state)
    return made


@pytest.fixture
def pipes() -> Iterator[tuple[Pipe, Pipe]]:
    ours, theirs = socket.socketpair()
    with ours, theirs:
        yield Pipe(ours), Pipe(theirs)


@pytest.mark.parametrize(("kind", "rank"), [(Leader, 0), (Follower, 1)])
def test_several_hosts_require_insecure(kind: type, rank: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("weft.comm.tcp.listen", lambda *_, **__: pytest.fail("the leader opened a socket"))
    monkeypatch.setattr(Follower, "_meet", lambda *_: pytest.fail("the follower looked for the leader"))
    remote = session(kind, rank, host="10.213.0.1")
    with pytest.raises(ConfigError, match=r"several hosts \(this one is 10.213.0.1\).*add --insecure"):
        remote.join({}, PATIENCE_S, insecure=False)


def test_the_leader_admits_only_the_token_and_records_every_agent() -> None:
    """A restart on any host must be recognized as the same job, so the leader records the agents of all hosts."""
    leader = session(Leader, world=2, _token="secret", _others={}, _groups={0: 0}, agents=("here",))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        stranger, follower = (Pipe(socket.create_connection(listener.getsockname(), PATIENCE_S)) for _ in range(2))
        with closing(stranger), closing(follower):
            stranger.send(msgspec.to_builtins(Hello("wrong", 1, 7, ("stranger",), {"seed": "9"})))
            follower.send(msgspec.to_builtins(Hello("secret", 1, 1, ("there",), {"seed": "1"})))
            requests = leader._gather(listener, "answer", time.monotonic() + PATIENCE_S, PATIENCE_S)
            with closing(leader._others[1]):
                assert requests == {1: {"seed": "1"}}
                assert follower.read() == [{"answer": "answer"}]
    assert sorted(leader.agents) == ["here", "there"]
    assert leader._groups == {0: 0, 1: 1}


def test_a_remote_worker_is_reported_by_its_global_rank(pipes: tuple[Pipe, Pipe]) -> None:
    ours, theirs = pipes
    theirs.send({"event": "exited", "member": 1, "code": 0, "signal": 9, "error": None})
    assert session(Leader)._hear(3, ours) == [Exited(3, 0, 9, None)]


def test_the_leader_reports_a_lost_follower(pipes: tuple[Pipe, Pipe]) -> None:
    ours, theirs = pipes
    theirs.close()
    (event,) = session(Leader, _others={3: ours}, _alive={3})._hear(3, ours)
    assert (event.member, event.failed) == (3, True)
    assert "The process of rank 3, which torchrun started, is gone" in event.error["message"]


def test_a_follower_fails_when_the_leader_is_lost(pipes: tuple[Pipe, Pipe]) -> None:
    ours, theirs = pipes
    theirs.close()
    fork_server, idle = socket.socketpair()
    follower = session(Follower, 1, _leader=ours, _pipe=Pipe(fork_server), _early=[])
    with fork_server, idle, pytest.raises(MemberFailed, match="lost its connection to rank 0, which coordinates"):
        follower.follow({}, lambda: False)


def test_a_follower_starts_its_worker_with_its_own_task() -> None:
    spec = _without_task(MemberSpec(1, "worker", "module:entry", {"config": {"task": "of rank 0", "seed": 5}}))
    assert spec.payload["config"] == {"task": None, "seed": 5}
    sent: list[dict[str, Any]] = []
    session(Follower, 1, _send=sent.append)._obey(encode_start([spec], []), {"name": "own"})
    assert sent[0]["members"][0]["payload"]["config"] == {"task": {"name": "own"}, "seed": 5}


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
def test_the_leader_rejects_a_different_request(changed: dict[str, Any], message: str, tmp_path: Path) -> None:
    mine, theirs = request(tmp_path / "0"), request(tmp_path / "1", **changed)
    stubs = {"_publish": lambda *_: None, "_gather": lambda *_: {1: theirs}}
    leader = session(Leader, world=2, host="127.0.0.1", _token="secret", **stubs)
    with pytest.raises(ConfigError, match=f"started with different settings: {message}"):
        leader.join(mine, PATIENCE_S, insecure=False)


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
    assert request(tmp_path / "1")["weft"] != before["weft"]
