"""Seeded fuzzing of a live server with frames that a broken, outdated or hostile process may send.

Each frame is handled, or rejected with a specific error. No frame causes any other error, uses more memory than the
server allows for it, or changes the model.
"""

from __future__ import annotations

import random
from pathlib import Path
from typing import Any

import msgspec
import pytest
from tests.support.reference import Odd
from tests.support.tiers import rest_soak

import weft
from weft.comm.framing import FrameKind, Head
from weft.errors import CommError, Incompatible, TaskError
from weft.patterns.parameter_server import messages as m
from weft.patterns.parameter_server.membership import ServerStatus, View
from weft.patterns.parameter_server.server_role import ServerProcess

NUMBERS = (-(2**62), -1, 0, 1, 2, 3, 7, 100, 2**31, 2**62)
FLOATS = (0.0, 1.0, -1.0, float("nan"), float("inf"), 1e308)


def number(dice: random.Random) -> int:
    return dice.choice(NUMBERS)


def numbers(dice: random.Random) -> list[int]:
    return [number(dice) for _ in range(dice.randrange(4))]


def message(dice: random.Random) -> Any:
    real = dice.choice(FLOATS)
    done = m.Done(number(dice), number(dice), number(dice), dice.choice(FLOATS), real, number(dice))
    epoch, shard, other = dice.choice((0, 0, 0, number(dice))), dice.choice((0, 0, number(dice))), number(dice)
    view = View(other, dice.choice((3, 4, other)), [numbers(dice) for _ in range(2)], [numbers(dice) for _ in range(2)])
    return dice.choice(
        [
            m.Join([("0.weight", numbers(dice), "float64")] * dice.randrange(3)),
            m.Ask(epoch, done),
            m.Ask(epoch, None, number(dice), number(dice)),
            m.Pull(epoch, shard, number(dice), number(dice)),
            m.PullRows(epoch, shard, number(dice), number(dice), number(dice)),
            m.Push(epoch, 0, 0, dice.randrange(3), 0, 1.0, [], [dice.randrange(13)]),
            m.Push(epoch, shard, number(dice), number(dice), number(dice), real, numbers(dice), numbers(dice)),
            m.ForwardUpdate(epoch, shard, number(dice), number(dice), real, numbers(dice), [dice.randrange(13)]),
            m.State(
                epoch, shard, number(dice), b"{}", [("x", numbers(dice), dice.choice(["float32", "nonsense", "nn"]))]
            ),
            m.UpdateReplicated(epoch, shard, number(dice), real),
            m.Close(epoch, number(dice), number(dice), numbers(dice), real),
            m.Apply(epoch, number(dice), real),
            m.Collect(epoch, shard, number(dice)),
            m.Busy(epoch, dice.random() < 0.5),
            m.Unreachable(epoch, number(dice)),
            m.Propose(number(dice), view),
            m.Grant(number(dice), view, ServerStatus(number(dice), other, [], other, numbers(dice))),
            m.Deny(number(dice), number(dice)),
            m.Install(view, number(dice), real, [(0, other)], other, numbers(dice)),
            m.ViewInstalled(number(dice)),
            m.Moved(view),
            m.Leave(),
            m.FinishOrder(),
            m.Values(epoch, shard, number(dice)),
        ]
    )


def mutated(dice: random.Random, data: bytes) -> bytes:
    changed = bytearray(data)
    for _ in range(dice.choice((0, 0, 1, 2, 8))):
        changed[dice.randrange(len(changed))] ^= 1 << dice.randrange(8)
    return bytes(changed[: dice.choice((len(changed), len(changed), dice.randrange(len(changed) + 1)))])


def attack(process: ServerProcess, frames: int, senders: tuple[int, ...]) -> dict[str, int]:
    """Count the frames that were rejected, were accepted, or ended the run with a specific error."""
    seen = {"refused": 0, "taken": 0, "ended": 0}
    server = process.server
    server.outbox.send = lambda *_: None  # type: ignore[method-assign,assignment]
    server.ctx.emit = lambda *_, **__: None
    largest = max(64 * (max(layout.nbytes for layout in server.layouts) + 4096), server.validator.most_state_bytes)
    for k in range(frames):
        dice = random.Random(k)
        for shard in server.shards.values():
            shard.read_versions = dict.fromkeys(range(3), 0)
        meta = mutated(dice, m.encode(message(dice)))
        try:
            expected = server.validator.payload_bytes(m.decode(meta))
        except (CommError, IndexError):
            expected = 0
        size = dice.choice((expected, expected, expected, 0, 1, expected + 8, 2**40))
        head = Head(FrameKind.DATA, dice.choice(senders), 0, k, meta, size)
        try:
            views = process.place(head)
        except CommError:
            seen["refused"] += 1
            continue
        assert sum(map(len, views)) == size <= largest
        for view in views:
            view[:] = dice.randbytes(len(view)) if dice.random() < 0.3 else bytes(len(view))
        try:
            process.dispatch(head.sender, m.decode(meta), views)
            seen["taken"] += 1
        except (CommError, Incompatible, TaskError):
            seen["ended"] += 1
    return seen


@pytest.mark.full
@pytest.mark.parametrize("replicas", [1, 2])
@pytest.mark.parametrize("frames", rest_soak([4000, 50_000]))
def test_server_survives_fuzzing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, frames: int, replicas: int) -> None:
    """Frames come from workers, unknown senders and another server.

    With replicas the server is left out, because servers trust each other about the leader.
    """
    seen: list[dict[str, int]] = []
    model: list[bool] = []

    def run(process: ServerProcess) -> Any:
        server = process.server
        if server.rank == 3:
            before = {n: shard.store.memory.copy() for n, shard in server.shards.items()}
            seen.append(attack(process, frames, (0, 1, 2, 2, 99) if replicas > 1 else (0, 1, 2, 2, 4, 99)))
            model.append(all(bool((before[n] == server.shards[n].store.memory).all()) for n in before))
        return iter(())

    monkeypatch.setattr(ServerProcess, "run", run)
    settings: dict[str, Any] = {"cluster": "inprocess", "workers": 3, "steps": 5, "batch": 17, "dtype": "float64"}
    pattern = weft.ParameterServer(servers=2, replicas=replicas)
    with pytest.raises(weft.WeftError):  # training never started
        weft.run(Odd(), pattern, run_dir=tmp_path / "run", **settings)
    assert [sum(each.values()) for each in seen] == [frames]
    assert all(count > frames // 200 for count in (seen[0]["refused"], seen[0]["taken"])), seen
    assert model == [True], "an update was made"


@pytest.mark.full
def test_fuzzed_frames_from_a_replica_raise_only_known_errors(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Such frames may mislead the server about the leader or the replicas, but cause no other error."""
    seen: list[dict[str, int]] = []

    def run(process: ServerProcess) -> Any:
        if process.server.rank == 3:
            seen.append(attack(process, 20_000, (0, 1, 2, 4, 4, 4)))
        return iter(())

    monkeypatch.setattr(ServerProcess, "run", run)
    settings: dict[str, Any] = {"cluster": "inprocess", "workers": 3, "steps": 5, "batch": 17, "dtype": "float64"}
    with pytest.raises(weft.WeftError):
        weft.run(Odd(), weft.ParameterServer(servers=2, replicas=2), run_dir=tmp_path / "run", **settings)
    assert seen[0]["taken"] > 100


def test_a_message_of_another_schema_is_an_error() -> None:
    with pytest.raises(CommError, match="schema"):
        m.decode(msgspec.msgpack.encode(["push", 1]))
