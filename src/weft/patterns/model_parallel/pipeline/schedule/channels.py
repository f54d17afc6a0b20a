"""Checks pipeline programs for deadlocks, and determines the order of their messages.

Each rank runs its actions in a fixed order, so whether a program deadlocks does not depend on timing, and a single
untimed execution is enough to find out. A channel carries messages in order, in one direction between two ranks.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import NamedTuple

from weft.errors import ConfigError
from weft.patterns.model_parallel.pipeline.schedule.schedules import Action, Input, Program

Channel = tuple[int, int]  # (from rank, to rank)


class Transfer(NamedTuple):
    message: Input
    sender: int
    receiver: int


class Arrivals(NamedTuple):
    """How many messages the receiver of a channel must be able to buffer.

    Attributes:
        messages: The number of messages per step.
        overtaken: The peak number of messages that are buffered because they arrive before the one needed next.
        held: The peak number of delivered but unused messages, if sends never block and the receiver is as slow as
            possible.
    """

    messages: int
    overtaken: int
    held: int


def validate(program: Program) -> None:
    """Raise ConfigError if the program is incomplete, has actions out of order, or would deadlock.

    Each stage must run one forward pass (F) per micro-batch, followed by either a full backward pass (B) or a split one
    (I, then W). Time chunks must run in ascending order in the forward pass and in descending order in the backward
    pass.
    """
    _check_counts(program)
    run = _Run(program)
    run.advance()
    if not run.ended:
        waiting = "; ".join(f"rank {rank} {what}" for rank, what in run.waits())
        raise ConfigError(
            f"Schedule {program.schedule} deadlocks: {waiting}. Move the awaited actions earlier in their rank's list."
        )


def channel_order(program: Program) -> dict[Channel, list[Action]]:
    """Map each channel to the actions whose results are sent over it, in sending order."""
    order: dict[Channel, list[Action]] = {}
    for row in program.actions:
        for action in row:
            channel = program.sends(action)
            if channel is not None:
                order.setdefault(channel, []).append(action)
    return order


def issue_order(program: Program, rank: int) -> list[Action | Transfer]:
    """Return the actions of ``rank``, interleaved with the transfers that it sends or receives.

    The lists of all ranks are parts of one global order, so they cannot deadlock even if every send blocks until it is
    received, as it may on NCCL. That order is by time, assuming that a full backward pass takes twice as long as any
    other action, so a receiver rarely waits for a message before it needs it.
    """
    free = [0] * program.ranks
    ready: dict[Input | None, int] = {}
    timed: list[tuple[tuple[int, int, int], Action | Transfer]] = []
    for action in _Run(program).advance():
        at, given, channel = program.placement[action.stage], program.produces(action), program.sends(action)
        start = max(free[at], ready.get(program.needs(action), 0))
        free[at] = start + (2 if action.kind == "B" else 1)
        if at == rank:
            timed.append(((start, 1, at), action))
        if given is not None:
            ready[given] = free[at]
            if channel is not None and rank in channel:
                timed.append(((free[at], 0, at), Transfer(given, *channel)))
    return [what for _, what in sorted(timed, key=lambda each: each[0])]


def arrivals(program: Program) -> dict[Channel, Arrivals]:
    held: Counter[Channel] = Counter()
    for receiver in range(program.ranks):
        held.update(_most_held(program, receiver))
    return {
        channel: Arrivals(len(sent), _most_overtaken(program, channel, sent), held[channel])
        for channel, sent in channel_order(program).items()
    }


def in_flight(program: Program) -> tuple[int, ...]:
    """Return, for each stage, the peak number of micro-batches (or time chunks) whose activations are in memory.

    Activations are kept from the forward pass until the weight gradients have been computed.
    """
    now: Counter[int] = Counter()
    most: Counter[int] = Counter()
    for row in program.actions:
        for stage, kind, _ in row:
            now[stage] += {"F": 1, "I": 0, "B": -1, "W": -1}[kind]
            most[stage] = max(most[stage], now[stage])
    return tuple(most[stage] for stage in range(program.stages))


class _Run:
    """An untimed execution of a pipeline program, in which each rank advances until it has to wait for an input."""

    def __init__(self, program: Program) -> None:
        self.program = program
        self.position = [0] * program.ranks
        self.available: set[Input] = set()
        self._waiting: dict[Input, int] = {}  # the rank that is blocked on each input

    @property
    def ended(self) -> bool:
        return all(at == len(row) for at, row in zip(self.position, self.program.actions))

    def advance(self, but: int | None = None) -> list[Action]:
        """Advance the ranks until they block or finish, and return the actions that ran.

        Args:
            but: A rank that is not advanced.
        """
        done: list[Action] = []
        ready = [rank for rank in range(self.program.ranks) if rank != but]
        while ready:
            rank = ready.pop()
            while (action := self.next_of(rank)) is not None:
                needed = self.program.needs(action)
                if needed is not None and needed not in self.available:
                    self._waiting[needed] = rank
                    break
                given = self.step(rank)
                done.append(action)
                if given in self._waiting:
                    ready.append(self._waiting.pop(given))
        return done

    def step(self, rank: int) -> Input | None:
        """Run the next action of ``rank``, and return the ``Input`` that this provides to another stage, if any."""
        given = self.program.produces(self.program.actions[rank][self.position[rank]])
        self.position[rank] += 1
        if given is not None:
            self.available.add(given)
        return given

    def next_of(self, rank: int) -> Action | None:
        row = self.program.actions[rank]
        return row[self.position[rank]] if self.position[rank] < len(row) else None

    def waits(self) -> Iterator[tuple[int, str]]:
        for rank in range(self.program.ranks):
            action = self.next_of(rank)
            if action is not None:
                before = self.program.needs(action)
                assert before is not None
                what = f"{before.stage - 1}F" if before.forward else f"{before.stage + 1}B or I"
                yield rank, f"waits before {action} for {what} of micro-batch {before.microbatch}"


def _check_counts(program: Program) -> None:
    done: set[Action] = set()
    for rank, row in enumerate(program.actions):
        for action in row:
            stage, kind, m = action
            wrong = ""
            if not (0 <= stage < program.stages and 0 <= m < program.pieces):
                wrong = f"but there are {program.stages} stages and {program.microbatches} micro-batches" + (
                    f" of {program.chunks} time chunks" if program.chunks > 1 else ""
                )
            elif program.placement[stage] != rank:
                wrong = f"but stage {stage} runs on rank {program.placement[stage]}"
            elif action in done:
                wrong = "for the second time"
            elif kind != "F" and Action(stage, "F", m) not in done:
                wrong = f"before {stage}F{m}"
            elif kind == "W" and Action(stage, "I", m) not in done:
                wrong = f"before {stage}I{m}"
            elif kind in "BI" and Action(stage, "I" if kind == "B" else "B", m) in done:
                wrong = "but a backward pass must be either full (B) or split (I, W), not both"
            elif kind == "F" and m % program.chunks and Action(stage, "F", m - 1) not in done:
                wrong = f"before {stage}F{m - 1}, which produces the initial state of its time chunk"
            elif kind != "F" and (m + 1) % program.chunks and Action(stage, kind, m + 1) not in done:
                wrong = f"before {stage}{kind}{m + 1}, which produces the gradient of its time chunk's final state"
            if wrong:
                raise ConfigError(
                    f"Schedule {program.schedule} is invalid: rank {rank} would compute {action} {wrong}."
                )
            done.add(action)
    for stage in range(program.stages):
        for m in range(program.pieces):
            kinds = "".join(kind for kind in "FBIW" if Action(stage, kind, m) in done)  # type: ignore[arg-type]
            if kinds not in ("FB", "FIW"):
                raise ConfigError(
                    f"Schedule {program.schedule} is incomplete: stage {stage} computes "
                    f"{', '.join(kinds) or 'nothing'} for micro-batch {m}. It needs a forward pass (F) and either a "
                    "full backward pass (B) or a split one (I and W)."
                )


def _most_held(program: Program, receiver: int) -> Counter[Channel]:
    """Return the peak backlog of each channel into ``receiver``, if all other ranks run as far ahead as they can."""
    run = _Run(program)
    now: Counter[Channel] = Counter()
    most: Counter[Channel] = Counter()
    while True:
        for action in run.advance(but=receiver):
            channel = program.sends(action)
            if channel is not None and channel[1] == receiver:
                now[channel] += 1
                most[channel] = max(most[channel], now[channel])
        taken = run.next_of(receiver)
        if taken is None:
            return most
        needed = program.needs(taken)
        if needed is not None:
            assert needed in run.available, "validate the program first"
            source = program.placement[needed.stage - 1 if needed.forward else needed.stage + 1]
            if source != receiver:
                now[source, receiver] -= 1
        run.step(receiver)


def _most_overtaken(program: Program, channel: Channel, sent: list[Action]) -> int:
    arriving = iter(sent)
    kept: set[Input] = set()
    most = 0
    coming = {program.produces(action) for action in sent}
    for action in program.actions[channel[1]]:
        needed = program.needs(action)
        if needed is None or needed not in coming:
            continue
        while needed not in kept:
            given = program.produces(next(arriving))
            assert given is not None
            kept.add(given)
        kept.remove(needed)
        most = max(most, len(kept))
    return most
