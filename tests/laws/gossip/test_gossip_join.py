"""Joining a gossip run through any peer. A rejected peer gets the reason, and the run continues."""

from __future__ import annotations

import contextlib
import platform
import queue
import shlex
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from tests.support.patterns.joining import OtherData, OtherModel, Watcher, events_of
from tests.support.reference import Odd, Regression
from torch import Tensor, nn

import weft
from weft.clusters.base import LinkSpec
from weft.comm.group_link import GroupLink
from weft.comm.tls import make_key
from weft.config import Config, TaskRef
from weft.driver import join_client
from weft.driver.supervision.join_server import Admission
from weft.errors import CommError, ConfigError, DamagedCheckpoint, DataError, Incompatible
from weft.job.spec import Job

WAIT_S = 120.0


class Frozen(Regression):
    def model(self) -> nn.Module:
        model = super().model()
        next(model.parameters()).requires_grad = False
        return model


class WithReLU(Regression):
    def model(self) -> nn.Module:
        model = super().model()
        model[1] = nn.ReLU()
        return model


class CorruptsBroadcast(Regression):
    """Flips one bit of every broadcast in the process that trains this task."""

    def data(self) -> Any:
        broadcast = GroupLink.broadcast

        def flip(link: GroupLink, buffers: list[Tensor], root: int = 0) -> None:
            broadcast(link, buffers, root)
            buffers[-1][0] ^= 1

        GroupLink.broadcast = flip  # type: ignore[assignment]
        return super().data()


Frozen.__name__ = WithReLU.__name__ = CorruptsBroadcast.__name__ = "Regression"


@contextlib.contextmanager
def run_awaiting_one_peer(folder: Path, key: str) -> Iterator[tuple[str, str]]:
    """Start a run that waits for one more peer, and yield its address and that of a peer that has joined.

    On exit, the last peer joins through that peer, and all must finish with the same model.
    """
    output: queue.Queue[str] = queue.Queue()
    opened: Future[str] = Future()
    observer = Watcher(open=lambda event: opened.set_result(event.values["address"]))
    settings: dict[str, Any] = {"workers": 2, "min_workers": 4, "max_workers": 5, "steps": 10, "key": key}
    with ThreadPoolExecutor(2) as pool:
        run = pool.submit(weft.run, Regression(), "gossip", run_dir=folder / "run", observer=observer, **settings)
        stay = pool.submit(weft.join, opened.result(WAIT_S), task=Regression(), key=key, say=output.put)
        while "weft join" not in (line := output.get(timeout=WAIT_S)):
            pass
        address, *options = shlex.split(line.partition("weft join")[2])
        try:
            yield opened.result(), address
        finally:
            assert weft.join(address, task=Regression(), key=key).ended
        assert run.result(WAIT_S).steps == 10
        assert stay.result(WAIT_S).ended
    assert options == (["--key", key] if key else [])
    digests = [event.values["digest"] for event in events_of(folder / "run", "mixed") if event.values["at"] == 10]
    assert digests == digests[:1] * 4
    assert not events_of(folder / "run", "failed", "restarted")


@pytest.mark.multiprocess
def test_joining_through_any_peer_requires_matching_key_version_and_task(tmp_path: Path) -> None:
    key, other = tmp_path / "our swarm.key", tmp_path / "other.key"
    make_key(key)
    make_key(other)
    with run_awaiting_one_peer(tmp_path, str(key)) as addresses:
        assert len(set(addresses)) == 2
        for address in addresses:
            with pytest.raises(CommError, match=r"the run requires a key file \(--key\)"):
                weft.join(address, task=Regression())
            with pytest.raises(CommError, match="requires a different key file"):
                weft.join(address, task=Regression(), key=str(other))
            with pytest.raises(ConfigError, match="trains Regression, but this client passed Odd"):
                weft.join(address, task=Odd(), key=str(key))
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(join_client, "__version__", "0.0.0")
                with pytest.raises(ConfigError, match="uses 0.0.0. Use the same version"):
                    weft.join(address, task=Regression(), key=str(key))


@pytest.mark.multiprocess
def test_peer_with_corrupt_state_or_different_model_or_data_is_rejected(tmp_path: Path) -> None:
    refused: list[tuple[Callable[[], weft.Task], type[Exception], str]] = [
        (CorruptsBroadcast, DamagedCheckpoint, "is damaged: its checksum is"),
        (OtherModel, Incompatible, "builds a different model, in 0.bias"),
        (Frozen, Incompatible, "0.weight is absent or frozen here"),
        (WithReLU, Incompatible, "computes a loss of"),
        (OtherData, DataError, "returns different examples"),
    ]
    with run_awaiting_one_peer(tmp_path, "") as (_, address):
        for task, kind, cause in refused:
            with pytest.raises(kind, match=cause):
                weft.join(address, task=task())
    for left, (_, _, cause) in zip(events_of(tmp_path / "run", "left"), refused, strict=True):
        assert cause in left.values["cause"]


@pytest.mark.multiprocess
def test_key_path_is_relative_to_the_joining_directory(tmp_path: Path) -> None:
    """The worker later changes to the directory in which the run started."""
    make_key(tmp_path / "swarm.key")
    opened: Future[str] = Future()
    observer = Watcher(open=lambda event: opened.set_result(event.values["address"]))
    settings: dict[str, Any] = {"workers": 2, "min_workers": 3, "max_workers": 3, "steps": 4, "observer": observer}
    with ThreadPoolExecutor(1) as pool:
        key = str(tmp_path / "swarm.key")
        run = pool.submit(weft.run, "digits-mlp", "gossip", run_dir=tmp_path / "run", key=key, **settings)
        address = opened.result(WAIT_S)
        with contextlib.chdir(tmp_path):
            assert weft.join(address, key="swarm.key").ended
        assert run.result(WAIT_S).steps == 4


def listen_output(join_at: str, insecure: bool = False) -> str:
    output: list[str] = []
    with contextlib.closing(join_client.JoinClient(mock.Mock(), [], None, None, output.append, mock.Mock())) as client:
        client.listen(Config(task=TaskRef("mine"), pattern="gossip", insecure=insecure, join_at=join_at))
    return "".join(output)


def test_listen_address_of_a_joined_peer() -> None:
    assert "weft join 127.0.0.2:" in listen_output("127.0.0.2")
    assert f"weft join {platform.node()}:" in listen_output("0.0.0.0", insecure=True)
    with pytest.raises(ConfigError, match="Refusing to listen on '0.0.0.0'"):
        listen_output("0.0.0.0")
    with pytest.raises(ConfigError, match="is not a valid address"):
        listen_output("127.0.0.1:x")


def test_options_for_peers_are_rejected_under_other_patterns(tmp_path: Path) -> None:
    job = Job(config=Config(task=TaskRef("mine", "mine.py:Mine"), pattern="ps"), run_dir="")
    place = Admission(2, "worker", job, LinkSpec("tcp", 1, 1.0), "run")
    for option in ({"join_at": "127.0.0.1"}, {"run_dir": tmp_path / "own"}):
        client = join_client.JoinClient(mock.MagicMock(), [], None, None, print, mock.Mock(), **option)
        with pytest.raises(Incompatible, match="This run uses the pattern 'ps'"):
            client.stay(mock.MagicMock(), place)
        with pytest.raises(Incompatible, match="starts the new worker itself"):
            client.hold(mock.Mock(), mock.Mock())
    assert not any(tmp_path.iterdir())
