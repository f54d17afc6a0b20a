"""Pipeline schedules, expressed as the ordered list of actions of each rank.

There are S stages on P ranks, v = S / P per rank, and M micro-batches. Each rank runs its list in order, waits for
inputs, and sends outputs immediately. Assume equal stages, free communication, and that F, I and W each take 1/v time
units. A step then takes 3M units plus this bubble:

  gpipe             3 (P-1)        holds M micro-batches            Huang et al. 2019
  1f1b              3 (P-1)        holds at most P                  Narayanan et al. 2021, 2.2.1 (PipeDream-flush)
  interleaved-1f1b  3 (P-1) / v    v times the messages             Narayanan et al. 2021, 2.2.2
  looped-bfs        3 (P-1) / v    holds M; hides latency           Lamy-Poirier 2022
  interleaved-zb    (P-1) / v      W fills the bubble               Qi et al. 2023, ZB-H1 (ZB1P), interleaved
  zbv               (P-1) / 2      V: the last stage is on rank 0   Qi et al. 2024
  dualpipe-v        (P-1) / 2      V; F and B in pairs              DeepSeek-AI 2024, DualPipeV

A test compares the lists with those of ``torch.distributed.pipelining``, action by action.

A recurrent model can split each micro-batch into T time chunks, which form a wavefront. Each chunk starts from the
state of the previous one, so chunks run in ascending order forward and in descending order backward. Actions then refer
to pieces, of which there are T per micro-batch.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Literal, NamedTuple

from weft.errors import ConfigError, UnknownName

Kind = Literal["F", "B", "I", "W"]
StageOrder = Literal["looped", "v"]


class Action(NamedTuple):
    """One forward or backward computation of a stage on a micro-batch.

    ``kind`` is F (forward), B (full backward), I (input gradients only) or W (weight gradients only). If each
    micro-batch is split into T time chunks, chunk ``t`` of micro-batch ``m`` has ``microbatch = T * m + t``.
    """

    stage: int
    kind: Kind
    microbatch: int

    def __str__(self) -> str:
        return f"{self.stage}{self.kind}{self.microbatch}"


class Input(NamedTuple):
    """Identifies data that a stage waits for: the previous stage's activations, or the next stage's gradients."""

    stage: int
    forward: bool
    microbatch: int


@dataclass(frozen=True)
class Program:
    """A schedule expanded into the actions of every rank.

    Attributes:
        placement: The rank of each stage.
        actions: The actions of each rank, in execution order.
        chunks: The number of time chunks per micro-batch.
    """

    schedule: str
    microbatches: int
    placement: tuple[int, ...]
    actions: tuple[tuple[Action, ...], ...]
    chunks: int = 1

    @property
    def pieces(self) -> int:
        """The number of forward actions per stage."""
        return self.microbatches * self.chunks

    @property
    def ranks(self) -> int:
        return len(self.actions)

    @property
    def stages(self) -> int:
        return len(self.placement)

    @property
    def stages_per_rank(self) -> int:
        return self.stages // self.ranks

    def needs(self, action: Action) -> Input | None:
        """Return the input that ``action`` needs from another stage, or None if it does not depend on another stage."""
        if action.kind == "F":
            return Input(action.stage, True, action.microbatch) if action.stage > 0 else None
        last = action.stage == self.stages - 1
        return None if action.kind == "W" or last else Input(action.stage, False, action.microbatch)

    def produces(self, action: Action) -> Input | None:
        """Return the input that ``action`` provides to another stage, or None if no other stage needs its result."""
        if action.kind == "F":
            return Input(action.stage + 1, True, action.microbatch) if action.stage < self.stages - 1 else None
        return None if action.kind == "W" or action.stage == 0 else Input(action.stage - 1, False, action.microbatch)

    def sends(self, action: Action) -> tuple[int, int] | None:
        """Return the channel ``(from rank, to rank)`` for the result of ``action``, or None if nothing is sent."""
        produced = self.produces(action)
        if produced is None or self.placement[produced.stage] == self.placement[action.stage]:
            return None
        return self.placement[action.stage], self.placement[produced.stage]


def place(placement: StageOrder, ranks: int, stages_per_rank: int) -> tuple[int, ...]:
    """Return the rank of each stage, for example 0 1 2 0 1 2 for "looped" and 0 1 2 2 1 0 for "v"."""
    if placement == "v":
        if stages_per_rank != 2:
            raise ConfigError(f"Placement v needs 2 stages per rank, not {stages_per_rank}.")
        return (*range(ranks), *reversed(range(ranks)))
    return tuple(stage % ranks for stage in range(ranks * stages_per_rank))


# Each function below generates the actions of one rank.

Order = Callable[[int, int, int, int], Iterator[Action]]  # (rank, ranks, stages per rank, microbatches)


def gpipe(rank: int, ranks: int, per_rank: int, microbatches: int) -> Iterator[Action]:
    """Generate a rank's actions for GPipe: all forward passes, then all backward passes.

    The backward passes use PyTorch's order. The paper reverses them, which takes the same time.
    """
    for kind in ("F", "B"):
        for m in range(microbatches):
            yield Action(rank, kind, m)


def one_f_one_b(rank: int, ranks: int, per_rank: int, microbatches: int) -> Iterator[Action]:
    """Generate a rank's actions for 1F1B, which alternates forward and backward passes.

    The rank first warms up with one forward pass for each downstream rank.
    """
    forwards = [Action(rank, "F", m) for m in range(microbatches)]
    backwards = [Action(rank, "B", m) for m in range(microbatches)]
    return _alternate(forwards, backwards, warm_up=ranks - 1 - rank)


def looped_bfs(rank: int, ranks: int, per_rank: int, microbatches: int) -> Iterator[Action]:
    """Generate a rank's actions for the looped breadth-first schedule.

    Each stage processes all micro-batches in a row, which gives messages time to arrive.
    """
    forwards = [Action(stage, "F", m) for stage in _looped(rank, ranks, per_rank) for m in range(microbatches)]
    yield from forwards
    for stage, _, m in reversed(forwards):
        yield Action(stage, "B", m)


def interleaved_1f1b(rank: int, ranks: int, per_rank: int, microbatches: int) -> Iterator[Action]:
    """Generate a rank's actions for interleaved 1F1B.

    Micro-batches run in groups, and each group passes through all of the rank's stages before the next one starts.
    """
    round_size = _round_size(ranks, microbatches)
    forwards = _by_rounds("F", _looped(rank, ranks, per_rank), microbatches, round_size)
    backwards = _by_rounds("B", _looped(rank, ranks, per_rank)[::-1], microbatches, round_size)
    return _alternate(forwards, backwards, warm_up=(per_rank - 1) * round_size + 2 * (ranks - 1 - rank))


def interleaved_zb(rank: int, ranks: int, per_rank: int, microbatches: int) -> Iterator[Action]:
    """Generate a rank's actions for the interleaved zero-bubble schedule.

    This is ``interleaved_1f1b`` with a shorter warm-up, and with input and weight gradients computed separately. The
    previous rank waits only for the input gradients, so the weight gradients are delayed by ``rank`` micro-batches.
    Later ranks compute them at the end of the step, when they would otherwise be idle.
    """
    round_size = _round_size(ranks, microbatches)
    forwards = _by_rounds("F", _looped(rank, ranks, per_rank), microbatches, round_size)
    backwards = _by_rounds("I", _looped(rank, ranks, per_rank)[::-1], microbatches, round_size)
    waiting: deque[Action] = deque()
    for action in _alternate(forwards, backwards, warm_up=(per_rank - 1) * round_size + ranks - 1 - rank):
        yield action
        if action.kind == "I":
            waiting.append(action._replace(kind="W"))
            if len(waiting) > rank:
                yield waiting.popleft()
    yield from waiting


def zbv(rank: int, ranks: int, per_rank: int, microbatches: int) -> Iterator[Action]:
    """Generate a rank's actions for the zero-bubble V schedule, in which rank 0 holds the first and last stages.

    The schedule needs at least ``2 * ranks - 1`` micro-batches.
    """
    first = rank
    last = 2 * ranks - 1 - rank
    row = _Row()
    # warm-up
    for _ in range(2 * (ranks - rank) - 1):
        row.forward(first)
    for _ in range(rank):
        row.forward(last)
        row.forward(first)
    for _ in range(ranks - rank):
        row.forward(last)
        row.input_gradient(last)
        row.weight_gradient(last)
    # steady state
    while row.num_forwards[last] < microbatches:
        if row.num_forwards[first] < microbatches:
            row.forward(first)
        row.input_gradient(first)
        row.weight_gradient(first)
        row.forward(last)
        row.input_gradient(last)
        row.weight_gradient(last)
    # cool-down
    for _ in range(rank):
        row.input_gradient(first)
        row.input_gradient(last)
    for _ in range(ranks - rank):
        row.input_gradient(first)
        row.weight_gradient(first)
    for stage in (last, first):
        for _ in range(rank):
            row.weight_gradient(stage)
    return iter(row.actions)


def dualpipe_v(rank: int, ranks: int, per_rank: int, microbatches: int) -> Iterator[Action]:
    """Generate a rank's actions for DualPipeV, in which each rank holds one early and one late stage.

    In the main phase, a forward pass of one stage is paired with a backward pass of the other to hide communication.
    The schedule needs at least ``2 * ranks`` micro-batches. The numbered steps follow github.com/deepseek-ai/DualPipe.
    """
    first = rank
    last = 2 * ranks - 1 - rank
    row = _Row()
    for _ in range(2 * (ranks - 1 - rank)):  # step 1
        row.forward(first)
    for _ in range(rank + 1):  # step 2
        row.forward(first)
        row.forward(last)
    for _ in range(ranks - 1 - rank):  # step 3: zero bubble
        row.input_gradient(last)
        row.weight_gradient()
        row.forward(last)
    for _ in range(microbatches - 2 * ranks + rank + 1):  # step 4: main phase
        row.forward(first)
        row.backward(last)
        row.forward(last)
        row.backward(first)
    for _ in range(ranks - 1 - rank):  # step 5
        row.backward(last)
        row.forward(last)
        row.backward(first)
    for k in range(2 * (rank + 1)):  # step 6: the second half splits the backward pass
        stage = first if k % 2 else last
        if k <= rank:
            row.backward(stage)
        else:
            row.input_gradient(stage)
    for _ in range(ranks - 1 - rank):  # step 7
        row.weight_gradient()
        row.input_gradient(first)
    for _ in range(rank + 1):  # step 8
        row.weight_gradient()
    return iter(row.actions)


class _Row:
    """A builder for the ordered list of one rank's actions, which tracks the next micro-batch of each stage."""

    def __init__(self) -> None:
        self.actions: list[Action] = []
        self.num_forwards: defaultdict[int, int] = defaultdict(int)  # by stage
        self._num_backwards: defaultdict[int, int] = defaultdict(int)
        self._waiting: list[Action] = []  # W actions whose I has run, oldest first

    def forward(self, stage: int) -> None:
        self.actions.append(Action(stage, "F", self.num_forwards[stage]))
        self.num_forwards[stage] += 1

    def backward(self, stage: int) -> None:
        self.actions.append(Action(stage, "B", self._num_backwards[stage]))
        self._num_backwards[stage] += 1

    def input_gradient(self, stage: int) -> None:
        self._waiting.append(Action(stage, "W", self._num_backwards[stage]))
        self.actions.append(Action(stage, "I", self._num_backwards[stage]))
        self._num_backwards[stage] += 1

    def weight_gradient(self, stage: int | None = None) -> None:
        """Append the oldest pending weight-gradient action, if any. If ``stage`` is given, consider only that stage."""
        for action in self._waiting:
            if stage in (None, action.stage):
                self._waiting.remove(action)
                self.actions.append(action)
                return


def _alternate(forwards: Sequence[Action], backwards: Sequence[Action], warm_up: int) -> Iterator[Action]:
    """Yield ``warm_up`` forward passes, then forward and backward passes in turn, then the last backward passes."""
    warm_up = min(warm_up, len(forwards))
    yield from forwards[:warm_up]
    for forward, backward in zip(forwards[warm_up:], backwards):
        yield forward
        yield backward
    yield from backwards[len(forwards) - warm_up :]


def _looped(rank: int, ranks: int, per_rank: int) -> list[int]:
    return [rank + k * ranks for k in range(per_rank)]


def _round_size(ranks: int, microbatches: int) -> int:
    """Return how many micro-batches an interleaved schedule runs on one stage before it switches to the next.

    A round has at least ``ranks`` micro-batches where possible. With fewer, a rank would idle until the first
    micro-batch has passed through all other ranks.
    """
    return microbatches // max(1, microbatches // ranks)


def _by_rounds(kind: Kind, stages: Sequence[int], microbatches: int, round_size: int) -> list[Action]:
    return [
        Action(stage, kind, m)
        for start in range(0, microbatches, round_size)
        for stage in stages
        for m in range(start, start + round_size)
    ]


# Registry of schedules


@dataclass(frozen=True)
class Schedule:
    """The definition of a pipeline schedule: its stage placement, its order of actions, and its constraints.

    ``least_stages`` and ``most_stages`` are the minimum and maximum number of stages per rank. A ``most_stages`` of 0
    means no limit.
    """

    name: str
    torch_name: str
    placement: StageOrder
    least_stages: int
    most_stages: int
    splits_backward: bool
    order: Order
    #: Maps (ranks, microbatches) to the smallest count, at least ``microbatches``, that ``order`` supports.
    round_up: Callable[[int, int], int]

    def stages_per_rank(self, asked: int = 0) -> int:
        """Return the number of stages per rank: ``asked``, or the schedule's minimum if ``asked`` is 0.

        Raise ConfigError if the schedule does not support that number.
        """
        per_rank = asked or self.least_stages
        if not self.takes(per_rank):
            others = [s.name for s in SCHEDULES if s.takes(per_rank)]
            remedy = (
                f"Change the number of stages, or choose {_or(others)}"
                if others
                else f"Use at least {self.least_stages}"
            )
            raise ConfigError(f"Schedule {self.name} needs {self.stage_count_text}, not {per_rank}. {remedy}.")
        return per_rank

    def takes(self, per_rank: int) -> bool:
        return per_rank >= self.least_stages and (not self.most_stages or per_rank <= self.most_stages)

    @cached_property
    def stage_count_text(self) -> str:
        if self.least_stages == self.most_stages:
            return f"{self.least_stages} stage{'s' if self.least_stages > 1 else ''} per rank"
        return f"{self.least_stages} or more stages per rank"


def _any(ranks: int, microbatches: int) -> int:
    return microbatches


def _rounds(ranks: int, microbatches: int) -> int:
    """Round ``microbatches`` up to a count that an interleaved schedule can divide into equal rounds."""
    while microbatches % max(1, microbatches // ranks):
        microbatches += 1
    return microbatches


#: The schedules in order of preference: a tie goes to the first.
SCHEDULES = (
    # Alternates forward and backward passes; holds at most as many micro-batches as there are ranks.
    # Narayanan et al. 2021, arXiv:2104.04473, 2.2.1 (PipeDream-flush)
    Schedule(
        name="1f1b",
        torch_name="1F1B",
        placement="looped",
        least_stages=1,
        most_stages=1,
        splits_backward=False,
        order=one_f_one_b,
        round_up=_any,
    ),
    # All forward passes, then all backward passes; hides latency, but holds all micro-batches.
    # Huang et al. 2019, arXiv:1811.06965
    Schedule(
        name="gpipe",
        torch_name="GPipe",
        placement="looped",
        least_stages=1,
        most_stages=1,
        splits_backward=False,
        order=gpipe,
        round_up=_any,
    ),
    # Several stages per rank for a smaller bubble and more messages; holds few micro-batches.
    # Narayanan et al. 2021, arXiv:2104.04473, 2.2.2
    Schedule(
        name="interleaved-1f1b",
        torch_name="Interleaved1F1B",
        placement="looped",
        least_stages=2,
        most_stages=0,
        splits_backward=False,
        order=interleaved_1f1b,
        round_up=_rounds,
    ),
    # Several stages per rank, each running all micro-batches in a row; for slow links, if they all fit in memory.
    # Lamy-Poirier 2022, arXiv:2211.05953
    Schedule(
        name="looped-bfs",
        torch_name="LoopedBFS",
        placement="looped",
        least_stages=2,
        most_stages=0,
        splits_backward=False,
        order=looped_bfs,
        round_up=_any,
    ),
    # Weight gradients fill the bubble; one stage per rank (ZB-H1) or several.
    # Qi et al. 2023, arXiv:2401.10241, ZB-H1
    Schedule(
        name="interleaved-zb",
        torch_name="InterleavedZeroBubble",
        placement="looped",
        least_stages=1,
        most_stages=0,
        splits_backward=True,
        order=interleaved_zb,
        round_up=_rounds,
    ),
    # Two stages per rank in a V; weight gradients fill the bubble.
    # Qi et al. 2023, arXiv:2401.10241, 6; Qi et al. 2024, arXiv:2405.15362
    Schedule(
        name="zbv",
        torch_name="ZBVZeroBubble",
        placement="v",
        least_stages=2,
        most_stages=2,
        splits_backward=True,
        order=zbv,
        round_up=lambda ranks, microbatches: max(microbatches, 2 * ranks - 1),
    ),
    # Two stages per rank in a V, pairing one's forward pass with the other's backward pass; splits the backward pass
    # only during warm-up and cool-down.
    # DeepSeek-AI 2024, arXiv:2412.19437, 3.2.1; github.com/deepseek-ai/DualPipe
    Schedule(
        name="dualpipe-v",
        torch_name="DualPipeV",
        placement="v",
        least_stages=2,
        most_stages=2,
        splits_backward=True,
        order=dualpipe_v,
        round_up=lambda ranks, microbatches: max(microbatches, 2 * ranks),
    ),
)


def names() -> list[str]:
    return [schedule.name for schedule in SCHEDULES]


def find(name: str) -> Schedule:
    """Return the schedule with this Weft or PyTorch name, ignoring case."""
    for schedule in SCHEDULES:
        if name.lower() in (schedule.name, schedule.torch_name.lower()):
            return schedule
    raise UnknownName.of("schedule", name, names())


def program(
    schedule: str | Schedule, ranks: int, microbatches: int, stages_per_rank: int = 0, chunks: int = 1
) -> Program:
    """Expand a schedule into a ``Program``. A ``stages_per_rank`` of 0 selects the schedule's minimum.

    Any number of micro-batches works. If the schedule needs more, the actions are generated for the next supported
    count and the extra ones are dropped, which cannot cause a deadlock.
    """
    spec = schedule if isinstance(schedule, Schedule) else find(schedule)
    for name, value in (("ranks", ranks), ("microbatches", microbatches)):
        if value < 1:
            raise ConfigError(f"{name}={value} is invalid. Use an integer of 1 or more.")
    if chunks < 1:
        raise ConfigError(f"chunks={chunks} is invalid. Use 1 (the whole sequence at once) or more.")
    if chunks > 1 and spec.splits_backward:
        whole_ones = [other.name for other in SCHEDULES if not other.splits_backward]
        raise ConfigError(
            f"Schedule {spec.name} computes input and weight gradients separately, which is not supported when "
            f"sequences are split into chunks (chunks={chunks}). Choose {_or(whole_ones)}."
        )
    per_rank = spec.stages_per_rank(stages_per_rank)
    padded_count = spec.round_up(ranks, microbatches)
    return Program(
        schedule=spec.name,
        microbatches=microbatches,
        placement=place(spec.placement, ranks, per_rank),
        actions=tuple(
            tuple(
                piece
                for action in spec.order(rank, ranks, per_rank, padded_count)
                if action.microbatch < microbatches
                for piece in _in_chunks(action, chunks)
            )
            for rank in range(ranks)
        ),
        chunks=chunks,
    )


def forward_only(training: Program, batches: int) -> Program:
    """Return a program that passes ``batches`` batches forward through the stages of ``training``.

    Each stage processes all of them in a row, so a rank with several stages does not wait for a batch to come back.
    """
    rows: list[list[Action]] = [[] for _ in range(training.ranks)]
    for stage, rank in enumerate(training.placement):
        rows[rank] += [Action(stage, "F", batch) for batch in range(batches)]
    return Program(training.schedule, batches, training.placement, tuple(map(tuple, rows)))


def _in_chunks(action: Action, chunks: int) -> Iterator[Action]:
    """Expand ``action`` into one action per time chunk, in reverse order for a backward pass.

    This cannot cause a deadlock, because every chunk finishes no later than the original action would have.
    """
    order = range(chunks) if action.kind == "F" else reversed(range(chunks))
    return (action._replace(microbatch=chunks * action.microbatch + chunk) for chunk in order)


def _or(words: Sequence[str]) -> str:
    return " or ".join([", ".join(words[:-1]), words[-1]]) if len(words) > 1 else words[0]
