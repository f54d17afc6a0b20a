"""Checks pipeline programs for deadlocks, and determines the order of their messages.

Each rank runs its actions in a fixed order, so whether a program deadlocks does not depend on timing, and a single
untimed execution is enough to find out. A channel carries messages in order, in one direction between two ranks.
"""

from __future__ import annotations

from collections import Counter, deque
from typing import NamedTuple

from weft.errors import ConfigError
from weft.patterns.model_parallel.planning.schedule.schedules import Action, Input, Program

Channel = tuple[int, int]  # (from rank, to rank)


class Transfer(NamedTuple):
    message: Input
    sender: int
    receiver: int


def validate(program: Program) -> None:
    """Raise ConfigError if the program is incomplete, has actions out of order, or would deadlock.

    Each stage must run one forward pass (F) per micro-batch, followed by either a full backward pass (B) or a split one
    (I, then W). Time chunks must run in ascending order in the forward pass and in descending order in the backward
    pass.
    """
    _check_counts(program)
    blocked = []
    for rank, remaining in enumerate(_execute(program)[1]):
        if remaining:
            stage, kind, microbatch = remaining[0]
            awaited = f"{stage - 1}F" if kind == "F" else f"{stage + 1}B or I"
            blocked.append(f"rank {rank} waits before {remaining[0]} for {awaited} of micro-batch {microbatch}")
    if blocked:
        waiting = "; ".join(blocked)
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
    for action in _execute(program)[0]:
        at = program.placement[action.stage]
        produced = program.produces(action)
        channel = program.sends(action)
        start = max(free[at], ready.get(program.needs(action), 0))
        free[at] = start + (2 if action.kind == "B" else 1)
        if at == rank:
            timed.append(((start, 1, at), action))
        if produced is not None:
            ready[produced] = free[at]
            if channel is not None and rank in channel:
                timed.append(((free[at], 0, at), Transfer(produced, *channel)))
    return [what for _, what in sorted(timed, key=lambda each: each[0])]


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


def _execute(program: Program) -> tuple[list[Action], list[deque[Action]]]:
    """Advance the ranks without timing until they block or finish. Return what ran, and what remains on each rank."""
    done: list[Action] = []
    remaining = [deque(row) for row in program.actions]
    available: set[Input | None] = {None}
    waiting: dict[Input | None, int] = {}  # the rank that is blocked on each input
    ready = list(range(program.ranks))
    while ready:
        rank = ready.pop()
        while remaining[rank]:
            needed = program.needs(remaining[rank][0])
            if needed not in available:
                waiting[needed] = rank
                break
            done.append(remaining[rank].popleft())
            produced = program.produces(done[-1])
            available.add(produced)
            if produced in waiting:
                ready.append(waiting.pop(produced))
    return done, remaining


def _check_counts(program: Program) -> None:
    done: set[Action] = set()
    for rank, row in enumerate(program.actions):
        for action in row:
            wrong = _why_invalid(program, rank, action, done)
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


def _why_invalid(program: Program, rank: int, action: Action, done: set[Action]) -> str:
    """Return why ``rank`` cannot compute ``action`` after the actions in ``done``, or "" if it can."""
    stage, kind, m = action
    if not (0 <= stage < program.stages and 0 <= m < program.pieces):
        chunks = f" of {program.chunks} time chunks" if program.chunks > 1 else ""
        return f"but there are {program.stages} stages and {program.microbatches} micro-batches{chunks}"
    if program.placement[stage] != rank:
        return f"but stage {stage} runs on rank {program.placement[stage]}"
    if action in done:
        return "for the second time"
    if kind != "F" and Action(stage, "F", m) not in done:
        return f"before {stage}F{m}"
    if kind == "W" and Action(stage, "I", m) not in done:
        return f"before {stage}I{m}"
    if kind in "BI" and Action(stage, "I" if kind == "B" else "B", m) in done:
        return "but a backward pass must be either full (B) or split (I, W), not both"
    if kind == "F" and m % program.chunks and Action(stage, "F", m - 1) not in done:
        return f"before {stage}F{m - 1}, which produces the initial state of its time chunk"
    if kind != "F" and (m + 1) % program.chunks and Action(stage, kind, m + 1) not in done:
        return f"before {stage}{kind}{m + 1}, which produces the gradient of its time chunk's final state"
    return ""
