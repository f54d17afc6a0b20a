"""Decides which of a model's matrices are cut over workers, and how: found and tried in a dry run before a run, or as the task says.

Linears that feed one another are cut in pairs, the first by columns, the second by rows. What lies between them (activations of an MLP, heads of an attention)
then stays on each worker, and one all-reduce follows (Shoeybi et al. 2019, 1909.08053). The dry run counts the exchanges: a pair that needs more than its own is
left whole, or refused.
"""

from __future__ import annotations

import fnmatch
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from msgspec.structs import replace
from torch import nn

from weft.errors import Incompatible, TaskError, WeftError
from weft.patterns.facts import TensorFacts
from weft.patterns.model_parallel.blocks import find_blocks
from weft.patterns.model_parallel.simulated_peers import one_line
from weft.patterns.model_parallel.tensor.dry_run import BufferLost, dry_run
from weft.patterns.model_parallel.tensor.dtensor_patches import as_another_rank
from weft.patterns.model_parallel.tensor.linear_pairs import (
    Call,
    Pair,
    find_ends,
    find_pairs,
    indivisible,
    observe_calls,
    weight_of,
)
from weft.patterns.model_parallel.tensor.parallelize import KINDS, ROW
from weft.task import Task

CURE = "Use another degree, change the model, or say what to cut by the task's tensor_plan(model)."


class BySequence(NamedTuple):
    """Asks for sequence parallelism: activations between the pairs within ``blocks`` are in parts, too, until the end of those that are ``joined``.
    ``held_out``: a batch to evaluate."""

    blocks: list[str]
    joined: list[str]
    held_out: Any


def learn(task: Task, model: nn.Module, batch: Any, degree: int, by_sequence: BySequence | None = None) -> TensorFacts:
    """How to cut this model over ``degree`` workers, and what a step then exchanges. Incompatible where nothing can be cut."""
    before = {n: b.clone() for n, b in model.named_buffers()}
    calls = observe_calls(task, model, batch)
    running = [n for n, b in model.named_buffers() if not b.equal(before[n])]
    if asked := task.tensor_plan(model):
        facts = as_planned(task, model, batch, asked, degree, running)
    else:
        facts = as_found(task, model, batch, calls, degree, running)
    return facts if by_sequence is None else with_sequence_parallelism(task, model, batch, facts, by_sequence, running)


def to_try(styles: Mapping[str, str], degree: int, left: Mapping[str, str] | None = None) -> TensorFacts:
    """What a dry run is asked for. ``left``: large modules that stay whole, and why."""
    return TensorFacts(
        styles=dict(styles),
        parameters=[],
        exchanged=0,
        exchanges=0,
        degree=degree,
        activation_bytes=0,
        left=dict(left or {}),
    )


# -- the task's own plan


def as_planned(
    task: Task, model: nn.Module, batch: Any, asked: Mapping[str, str], degree: int, running: Sequence[str]
) -> TensorFacts:
    styles = check_plan(task, model, asked, degree)
    try:
        return dry_run(task, model, batch, to_try(styles, degree), timed=True, running=running)
    except BufferLost as lost:
        raise Incompatible(
            f"{type(task).__name__}.tensor_plan cuts what writes to buffer {lost}, which would stay as it is: leave out the Linears round it."
        ) from None
    except WeftError:
        raise
    except Exception as error:  # whatever DTensor makes of the code between them
        raise Incompatible(
            f"{type(task).__name__}.tensor_plan cannot be carried out: torch does not compute with the model so cut ({one_line(error)}). What a column makes must "
            "go on to a row, and nothing between them need all of it; what no pair holds, leave out."
        ) from error


def check_plan(task: Task, model: nn.Module, asked: Mapping[str, str], degree: int) -> dict[str, str]:
    """The task's own plan, by the names of modules in place of patterns with stars."""
    modules, who = dict(model.named_modules()), f"{type(task).__name__}.tensor_plan"
    styles: dict[str, str] = {}
    for pattern, style in asked.items():
        if style not in KINDS:
            raise TaskError(f"{who} gives {pattern!r} the style {style!r}: possible are {', '.join(KINDS)}.")
        found = [name for name in modules if name and fnmatch.fnmatchcase(name, pattern)]
        if not found:
            raise TaskError(f"{who} names {pattern!r}, which is no module of the model: see model.named_modules().")
        for name in found:
            if not isinstance(modules[name], KINDS[style]):
                raise TaskError(
                    f"{who} cuts {name!r} as {style}, and it is a {type(modules[name]).__name__}, not a {KINDS[style].__name__}."
                )
            styles[name] = style
    for name, style in styles.items():
        if why := indivisible(modules[name], style, degree):
            raise Incompatible(
                f"tensor={degree} cannot cut {name}: {why}. Use another degree, or leave it out of {who}."
            )
    return styles


# -- a plan that is found


class Uncuttable(Exception):
    """Why a pair cannot be cut; ``hint``: what may cause it."""

    def __init__(self, why: str, hint: str = "") -> None:
        super().__init__(why)
        self.hint = hint


class PairTrials:
    """Tries pairs of Linears in dry runs, one of those that blocks repeat, and keeps why some stay whole."""

    def __init__(self, task: Task, model: nn.Module, batch: Any, degree: int, running: Sequence[str]) -> None:
        self.task, self.model, self.batch, self.degree, self.running = task, model, batch, degree, running
        self.modules = dict(model.named_modules())
        self.left: dict[str, str] = {}  # modules that stay whole, and why
        self.refused: list[tuple[Pair, Incompatible, bool]] = []  # and whether it lies within a block
        self._tried: dict[Any, str] = {}  # by repeated names and shapes: why not, empty if it works

    def works(self, pair: Pair, within_block: bool) -> bool:
        kind = tuple((repeated_name(name), weight_of(self.modules[name]).shape) for name in pair.styles)
        if kind not in self._tried:
            try:
                self._tried[kind] = self._why_not(pair)
            except Uncuttable as error:
                refusal = Incompatible(f"tensor={self.degree} cannot cut {pair}: {error}. {error.hint}{CURE}")
                self.refused.append((pair, refusal, within_block))
                self._tried[kind] = str(error)
        if why := self._tried[kind]:
            self.left.update(dict.fromkeys(pair.styles, why))
        return not why

    def _why_not(self, pair: Pair) -> str:
        """Why a step in which only this pair is cut is not worth it; empty if it is. Uncuttable where torch cannot compute it."""
        for name, style in pair.styles.items():
            if why := indivisible(self.modules[name], style, self.degree):
                raise Uncuttable(f"of {name}, {why}")
        forwards: list[str] = []  # of the row: a checkpoint makes it run, and exchange, once more within backward
        counting = self.modules[pair.row].register_forward_pre_hook(lambda *_: forwards.append(pair.row))
        asked = to_try(pair.styles, self.degree)
        try:
            exchanges = dry_run(self.task, self.model, self.batch, asked, running=self.running).exchanges
        except BufferLost as lost:
            return f"buffer {lost} between them would not be written to"
        except WeftError:
            raise
        except Exception as error:  # whatever DTensor makes of the code between them
            raise Uncuttable(
                f"torch does not compute with them in parts ({one_line(error)})",
                f"Of an attention, heads must be divisible by {self.degree}, and what belongs to a head lie together, as by .view(..., heads, 3, width) and not "
                "(..., 3, heads, width); the loss must not use parameters by themselves (a penalty). ",
            ) from error
        finally:
            counting.remove()
        rows = sum(style == ROW for style in pair.styles.values())
        # forward, of what each row makes; backward, of what each column was given
        needed = len(forwards) * rows + len(pair.styles) - rows
        if exchanges > needed:
            return f"what lies between them needs all of it: {exchanges} exchanges instead of {needed}"
        return ""


def as_found(
    task: Task, model: nn.Module, batch: Any, calls: Sequence[Call], degree: int, running: Sequence[str]
) -> TensorFacts:
    trials = PairTrials(task, model, batch, degree, running)
    styles: dict[str, str] = {}
    for pair in find_pairs(calls, [*find_blocks(task, model, apart=False)], trials.works):
        styles |= pair.styles
    for pair, refusal, within_block in trials.refused:
        if within_block and not styles.keys() & pair.styles.keys():  # else one of them belongs with another
            raise refusal
    ends, whole_ends = find_ends(calls, degree)
    left = {name: why for name, why in (trials.left | whole_ends).items() if name not in styles}
    if not styles and not ends:
        if trials.refused:
            raise trials.refused[0][1]
        why = "; ".join(f"{name} stays whole, for {why}" for name, why in left.items())
        raise Incompatible(
            f"tensor={degree}: {type(task).__name__}'s model has no Linears that feed one another and can be cut, so there is nothing to do"
            f"{f' ({why})' if why else ''}: use --pattern sharded, or say what to cut by the task's tensor_plan(model)."
        )
    if ends:
        try:
            return dry_run(task, model, batch, to_try(styles | ends, degree, left), timed=True)
        except WeftError:
            raise
        except Exception as error:  # whatever DTensor makes of a user's loss
            left |= {name: f"the loss does not compute with its part: {one_line(error)}" for name in ends}
    try:
        return dry_run(task, model, batch, to_try(styles, degree, left), timed=True)
    except WeftError:
        raise
    except Exception as error:  # each pair could be cut by itself
        raise Incompatible(
            f"tensor={degree}: torch does not compute {type(task).__name__}'s model with {', '.join(styles)} in parts at once ({one_line(error)}). {CURE}"
        ) from error


def repeated_name(name: str) -> str:
    """ "blocks.*.up" of "blocks.3.up"."""
    return ".".join("*" if part.isdigit() else part for part in name.split("."))


# -- sequence parallelism


def with_sequence_parallelism(
    task: Task, model: nn.Module, batch: Any, facts: TensorFacts, asked: BySequence, running: Sequence[str]
) -> TensorFacts:
    """``facts``, of the same cuts without it, with activations between pairs in parts of the sequence. Incompatible where the model's code does not allow it."""
    who, inside = f"{type(task).__name__}'s model", tuple(f"{block}." for block in asked.blocks)
    rows = [name for name, style in facts.styles.items() if style == ROW and name.startswith(inside)]
    if not rows:
        why = "".join(f"; {name} stays whole, for {why}" for name, why in facts.left.items())
        raise Incompatible(
            f"sequence=true: no pair of Linears within the blocks of {who} is cut, so nothing goes on in parts{why}. Leave sequence=true out."
        )
    split = replace(facts, spread=rows, entered=asked.blocks, joined=asked.joined)
    try:
        with as_another_rank():  # the last has the smallest part
            dry_run(task, model, batch, split, running=running, rank=facts.degree - 1, held_out=asked.held_out)
        return dry_run(task, model, batch, split, running=running, timed=True)
    except WeftError:
        raise
    except BufferLost as lost:
        raise Incompatible(
            f"sequence=true: {who} writes to buffer {lost} between its pairs, which would stay as it is. Leave sequence=true out."
        ) from None
    except Exception as error:  # whatever DTensor makes of the code between pairs
        raise Incompatible(
            f"sequence=true: torch does not compute what lies between the pairs of {who} in parts of the sequence ({one_line(error)}). Leave sequence=true out."
        ) from error
