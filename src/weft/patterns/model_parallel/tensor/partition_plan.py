"""Chooses the layers to split for tensor parallelism, automatically or from the task's ``tensor_plan``.

Consecutive Linear layers are split in pairs, the first by columns and the second by rows. The computation between them
(MLP activations, attention heads) then stays local, and one all-reduce follows (Shoeybi et al. 2019, arXiv 1909.08053).
Each pair is tested in a dry run. A pair that needs extra collectives stays replicated. If a pair within a block fails
to run, and its layers fit no other pair, the model is rejected.
"""

from __future__ import annotations

import fnmatch
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import torch
from msgspec.structs import replace
from torch import nn

from weft.errors import Incompatible, TaskError, WeftError
from weft.patterns.facts import TensorFacts
from weft.patterns.model_parallel.simulated_peers import one_line
from weft.patterns.model_parallel.tensor.dry_run import BufferLost, dry_run
from weft.patterns.model_parallel.tensor.dtensor_patches import as_another_rank
from weft.patterns.model_parallel.tensor.linear_pairs import (
    LayerCall,
    Pair,
    find_ends,
    find_pairs,
    indivisible,
    observe_calls,
    weight_of,
)
from weft.patterns.model_parallel.tensor.parallelize import KINDS, ROW
from weft.patterns.preflight.abridgement import Abridgement
from weft.patterns.training.blocks import find_blocks
from weft.task import Task

REMEDY = "Use another degree, change the model, or list the layers to split in the task's tensor_plan(model)."


class SequenceParallelRequest(NamedTuple):
    """The inputs needed to add sequence parallelism to a tensor-parallel plan.

    Attributes:
        blocks: The names of the blocks in which activations are sharded along the sequence.
        joined: The names of the blocks whose outputs are gathered into full tensors.
        held_out: A validation batch for the dry run.
    """

    blocks: list[str]
    joined: list[str]
    held_out: Any


def learn(
    task: Task, model: nn.Module, batch: Any, degree: int, by_sequence: SequenceParallelRequest | None = None
) -> TensorFacts:
    """Return the tensor-parallel plan for ``degree`` workers, with the traffic of one step.

    Raise Incompatible if no layer can be split.
    """
    before = {n: b.clone() for n, b in model.named_buffers()}
    calls = observe_calls(task, model, batch)
    running = [n for n, b in model.named_buffers() if not b.equal(before[n])]
    if asked := task.tensor_plan(model):
        facts = plan_from_task(task, model, batch, asked, degree, running)
    else:
        facts = find_plan(task, model, batch, calls, degree, running)
    return facts if by_sequence is None else with_sequence_parallelism(task, model, batch, facts, by_sequence, running)


def unmeasured_plan(styles: Mapping[str, str], degree: int, left: Mapping[str, str] | None = None) -> TensorFacts:
    """Return a tensor-parallel plan whose measurements are all zero, for ``dry_run`` to fill in.

    Args:
        left: The reason why each skipped module is not split, by module name.
    """
    return TensorFacts(
        styles=dict(styles),
        parameters=[],
        exchanged=0,
        exchanges=0,
        degree=degree,
        activation_bytes=0,
        left=dict(left or {}),
    )


# The task's own plan


def plan_from_task(
    task: Task, model: nn.Module, batch: Any, asked: Mapping[str, str], degree: int, running: Sequence[str]
) -> TensorFacts:
    styles = check_plan(task, model, asked, degree)
    try:
        return dry_run(task, model, batch, unmeasured_plan(styles, degree), timed=True, running=running)
    except BufferLost as lost:
        raise Incompatible(
            f"{type(task).__name__}.tensor_plan splits the computation that updates buffer {lost}, so the buffer "
            "would never change. Remove the Linear layers before and after that buffer's module from the plan."
        ) from None
    except (WeftError, torch.OutOfMemoryError):
        raise
    except Exception as error:  # DTensor can raise any exception type
        raise Incompatible(
            f"{type(task).__name__}.tensor_plan cannot be applied, because PyTorch fails to run the split model "
            f"({one_line(error)}). Each column-parallel layer must feed a row-parallel layer, and the code between "
            "them must not need the full tensor. Remove the layers that are not part of such a pair from the plan."
        ) from error


def check_plan(task: Task, model: nn.Module, asked: Mapping[str, str], degree: int) -> dict[str, str]:
    """Validate the task's plan, and return it with wildcard patterns expanded to module names."""
    modules, who = dict(model.named_modules()), f"{type(task).__name__}.tensor_plan"
    styles: dict[str, str] = {}
    for pattern, style in asked.items():
        if style not in KINDS:
            raise TaskError(f"{who} gives {pattern!r} the unknown style {style!r}. Use one of {', '.join(KINDS)}.")
        found = [name for name in modules if name and fnmatch.fnmatchcase(name, pattern)]
        if not found:
            raise TaskError(
                f"{who} names {pattern!r}, which matches no module of the model. Use a name from model.named_modules()."
            )
        for name in found:
            if not isinstance(modules[name], KINDS[style]):
                raise TaskError(
                    f"{who} gives {name!r} the style {style!r}, which applies only to {KINDS[style].__name__} "
                    f"modules. That module is of type {type(modules[name]).__name__}. Change its style, or remove it "
                    "from the plan."
                )
            styles[name] = style
    for name, style in styles.items():
        if why := indivisible(modules[name], style, degree):
            raise Incompatible(
                f"tensor={degree} cannot split {name}: {why}. Use another tensor-parallel degree, or remove the layer "
                f"from {who}."
            )
    return styles


# Automatic plans


class CannotSplitPair(Exception):
    """Raised when a pair of Linear layers cannot be split. The ``hint`` attribute describes likely causes."""

    def __init__(self, why: str, hint: str = "") -> None:
        super().__init__(why)
        self.hint = hint


class PairTrials:
    """Tests candidate pairs of Linear layers in dry runs, and records why the rejected pairs cannot be split.

    A pair that repeats across blocks is tested only once.
    """

    def __init__(self, task: Task, model: nn.Module, batch: Any, degree: int, running: Sequence[str]) -> None:
        self.task, self.model, self.batch, self.degree, self.running = task, model, batch, degree, running
        self.modules = dict(model.named_modules())
        self.left: dict[str, str] = {}  # modules that stay replicated, with the reason
        self.refused: list[tuple[Pair, Incompatible, bool]] = []  # (pair, error, whether it is within a block)
        self._tried: dict[Any, str] = {}  # failure reason ("" if none), by wildcard names and shapes

    def works(self, pair: Pair, within_block: bool) -> bool:
        kind = tuple((repeated_name(name), weight_of(self.modules[name]).shape) for name in pair.styles)
        if kind not in self._tried:
            try:
                self._tried[kind] = self._why_not(pair)
            except CannotSplitPair as error:
                refusal = Incompatible(f"tensor={self.degree} cannot split {pair}: {error}. {error.hint}{REMEDY}")
                self.refused.append((pair, refusal, within_block))
                self._tried[kind] = str(error)
        if why := self._tried[kind]:
            self.left.update(dict.fromkeys(pair.styles, why))
        return not why

    def _why_not(self, pair: Pair) -> str:
        """Test ``pair`` in a dry run, and return the reason to leave it unsplit, or an empty string if it can be split.

        Raise ``CannotSplitPair`` if the layer sizes are not divisible by the tensor-parallel degree, or if PyTorch
        fails to run the split model.
        """
        for name, style in pair.styles.items():
            if why := indivisible(self.modules[name], style, self.degree):
                raise CannotSplitPair(f"for {name}, {why}")
        forwards: list[str] = []  # activation checkpointing reruns the row layer, and its all-reduce, during backward
        counting = self.modules[pair.row].register_forward_pre_hook(lambda *_: forwards.append(pair.row))
        asked = unmeasured_plan(pair.styles, self.degree)
        try:
            exchanges = dry_run(self.task, self.model, self.batch, asked, running=self.running).exchanges
        except BufferLost as lost:
            return f"buffer {lost} would not be updated if the pair of layers were split"
        except (WeftError, torch.OutOfMemoryError):
            raise
        except Exception as error:  # DTensor can raise any exception type
            raise CannotSplitPair(
                f"PyTorch fails to run the split layers ({one_line(error)})",
                f"If these are attention layers, the number of heads must be divisible by {self.degree}, and each "
                "head's features must be contiguous, as in .view(..., heads, 3, width) and not (..., 3, heads, "
                "width). Also check that the loss does not use parameters directly, for example in a weight penalty. ",
            ) from error
        finally:
            counting.remove()
        rows = sum(style == ROW for style in pair.styles.values())
        # One collective for each row layer's forward pass, and one for each column layer's input gradient.
        needed = len(forwards) * rows + len(pair.styles) - rows
        needed *= max(map(Abridgement.of(self.model).count, pair.styles))
        if exchanges > needed:
            return f"the code between them needs the full tensor: {exchanges} collectives instead of {needed}"
        return ""


def find_plan(
    task: Task, model: nn.Module, batch: Any, calls: Sequence[LayerCall], degree: int, running: Sequence[str]
) -> TensorFacts:
    trials = PairTrials(task, model, batch, degree, running)
    styles: dict[str, str] = {}
    for pair in find_pairs(calls, [*find_blocks(task, model, disjoint=False)], trials.works):
        styles |= pair.styles
    for pair, refusal, within_block in trials.refused:
        if within_block and not styles.keys() & pair.styles.keys():  # otherwise one of its layers is in another pair
            raise refusal
    ends, whole_ends = find_ends(calls, degree)
    left = {name: why for name, why in (trials.left | whole_ends).items() if name not in styles}
    if not styles and not ends:
        if trials.refused:
            raise trials.refused[0][1]
        why = "; ".join(f"{name} is not split because {why}" for name, why in left.items())
        raise Incompatible(
            f"tensor={degree}: {type(task).__name__}'s model has no pair of consecutive Linear layers that can be "
            f"split{f' ({why})' if why else ''}. Use --pattern sharded, or list the layers to split in the task's "
            "tensor_plan(model)."
        )
    if ends:
        try:
            return dry_run(task, model, batch, unmeasured_plan(styles | ends, degree, left), timed=True)
        except (WeftError, torch.OutOfMemoryError):
            raise
        except Exception as error:  # DTensor can raise any exception type
            left |= {name: f"the loss fails when it is split: {one_line(error)}" for name in ends}
    try:
        return dry_run(task, model, batch, unmeasured_plan(styles, degree, left), timed=True)
    except (WeftError, torch.OutOfMemoryError):
        raise
    except Exception as error:  # each pair worked on its own
        raise Incompatible(
            f"tensor={degree}: PyTorch fails to run {type(task).__name__}'s model with {', '.join(styles)} all split "
            f"at once ({one_line(error)}). {REMEDY}"
        ) from error


def repeated_name(name: str) -> str:
    """Replace indices with wildcards, so that "blocks.3.up" becomes "blocks.*.up"."""
    return ".".join("*" if part.isdigit() else part for part in name.split("."))


# Sequence parallelism


def with_sequence_parallelism(
    task: Task, model: nn.Module, batch: Any, facts: TensorFacts, asked: SequenceParallelRequest, running: Sequence[str]
) -> TensorFacts:
    """Extend the plan ``facts`` with sequence parallelism, or raise Incompatible if the model does not support it."""
    who, inside = f"{type(task).__name__}'s model", tuple(f"{block}." for block in asked.blocks)
    rows = [name for name, style in facts.styles.items() if style == ROW and name.startswith(inside)]
    if not rows:
        why = "".join(f"; {name} is not split because {why}" for name, why in facts.left.items())
        raise Incompatible(
            f"sequence=true has no effect, because no pair of Linear layers within the blocks of {who} is split{why}. "
            "Remove sequence=true."
        )
    split = replace(facts, spread=rows, entered=asked.blocks, joined=asked.joined)
    try:
        with as_another_rank():  # the last rank has the smallest shard
            dry_run(task, model, batch, split, running=running, rank=facts.degree - 1, held_out=asked.held_out)
        return dry_run(task, model, batch, split, running=running, timed=True)
    except (WeftError, torch.OutOfMemoryError):
        raise
    except BufferLost as lost:
        raise Incompatible(
            f"sequence=true is not supported for {who}, because it writes to buffer {lost} in code that would run on "
            "a sharded sequence, and that update would be lost. Remove sequence=true."
        ) from None
    except Exception as error:  # DTensor can raise any exception type
        raise Incompatible(
            f"sequence=true is not supported for {who}, because PyTorch fails to run the code outside its "
            f"tensor-parallel layers on a sharded sequence ({one_line(error)}). Remove sequence=true."
        ) from error
