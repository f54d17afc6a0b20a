"""Decides how a run groups examples by length, and rejects a task whose result that would change."""

from __future__ import annotations

import math
import sys
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import numpy as np
import torch
from msgspec.structs import replace
from torch import nn
from torch.utils.data import ConcatDataset, Subset, TensorDataset

from weft.config import Config
from weft.data.length_groups import Limits, group, overhead_tokens
from weft.data.partition import DIVIDED
from weft.data.partition import parse as parse_partitioner
from weft.engine.checks.fetched_examples import Examples
from weft.engine.checks.split_loss import DTYPES, FloatDtypes
from weft.engine.checks.trial_pass import isolated, passes_for, trial_pass
from weft.engine.facts import Facts, GroupingFacts
from weft.engine.feed.batches import BatchLoader
from weft.engine.feed.loading.grouper import lengths_of
from weft.engine.inspection.rng_state import preserve_cpu_rng, random_state, seed_cpu
from weft.engine.model.function_mode import FunctionMode
from weft.engine.model.precision import full_precision, without_compilation
from weft.engine.model.running_buffers import has_batch_norm
from weft.engine.pattern import Pattern
from weft.engine.preflight.abridgement import Abridgement
from weft.engine.preflight.data import Data
from weft.engine.preflight.outcome import RANDOM_COLLATE, RANDOM_LOSS
from weft.engine.preflight.trial_batches import probe_source, spread_indices
from weft.errors import Incompatible
from weft.task import Task
from weft.utils.manual_pages import with_page
from weft.utils.tracebacks import one_line
from weft.verification import ACCEPT_DIVISION, Check

HOOK = "example_length"
SAMPLE = 32  # the examples whose lengths stand for the training set
PADDING_SAMPLE = 12
HEAVY_PADDING = 0.4  # of the elements of a batch


class AutogradCalls(FunctionMode):
    """A mode that sets ``seen`` when it sees ``torch.autograd.grad``."""

    seen = False

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        self.seen |= func is torch.autograd.grad
        return func(*args, **(kwargs or {}))


class GroupingProbe:
    """Call ``trial_size`` before the trial step, and ``complete`` after it."""

    def __init__(
        self, task: Task, model: nn.Module, data: Data, batches: BatchLoader, pattern: Pattern, config: Config
    ) -> None:
        self.task = task
        self.name = type(task).__name__
        self.model = model
        self.data = data
        self.batches = batches
        self.pattern = pattern
        self.config = config
        self.parts = pattern.workload.num_local_batches(config.workers)
        self.local_batch = math.ceil(config.batch / self.parts)
        self.grouping: GroupingFacts | None = None
        self.warning = ""

    @preserve_cpu_rng()
    def trial_size(self, microbatch: int, hooks: list[str], device: str) -> int:
        """Plan the micro-batches, and return how many ungrouped examples need about as much memory as one of them."""
        options = self.pattern.step_options
        tokens = options.micro_tokens
        if HOOK not in hooks:
            return microbatch
        self.sample = self._sample(SAMPLE)
        self.lengths = lengths_of(self.task, self.sample.examples)
        if self._has_fixed_padding():
            why = f"{self.name} pads short and long examples to the same size. Pad to the longest example in collate"
            if tokens:
                raise Incompatible(f"micro_tokens={tokens} cannot be applied, because {why}, or use accumulate.")
            self.warning = f"{self.name}.{HOOK} is not used as a hook, because {why}."
            hooks.remove(HOOK)
            return microbatch

        # Ranks in lockstep use the number of micro-batches that is best for a typical local batch.
        is_split = self.pattern.capabilities.splits_model and self.config.workers > 1
        params = Abridgement.of(self.model).full_size(self.model.named_parameters())
        overhead = overhead_tokens(sum(p.numel() for p in params.values()), device, is_split)
        limits = Limits(overhead, tokens, options.accumulate)
        typical = np.quantile(self.lengths, (np.arange(self.local_batch) + 0.5) / self.local_batch)
        count = len(group(typical.astype(np.int64), limits))
        if is_split:
            limits = limits._replace(fewest=count, lockstep=1)

        size = math.ceil(self.local_batch / count)
        if tokens:
            size = min(size, max(1, tokens // max(1, int(self.lengths.max()))))
        parts = math.ceil(self.local_batch / size)
        self.grouping = GroupingFacts(limits=limits, typical_count=count, parts=parts, longest=int(self.lengths.max()))
        return min(microbatch, size)

    def _sample(self, size: int) -> Examples:
        _, available = probe_source(self.data._replace(sampled=[]), self.batches)  # the lengths of all batches
        indices = spread_indices(available, min(size, available))
        seed_cpu(self.config.seed)
        first = self.data.first
        examples = self.batches.fetch(indices) if first is None else [first[k] for k in indices]
        if not isinstance(examples, Sequence) or len(examples) != len(indices):
            raise Incompatible(
                f"{self.name}.{HOOK} needs single examples, but the training set's __getitems__ returns a batch. "
                "Return a list of examples, and combine them in collate."
            )
        return Examples(self.batches, indices, examples)

    def _has_fixed_padding(self) -> bool:
        lengths = self.lengths
        shapes = self.sample.shapes(int(lengths.argmin()))
        has_room = any(size >= lengths.max() for shape in shapes for size in shape)  # or the loss itself may pad
        return has_room and 2 * lengths.min() < lengths.max() and shapes == self.sample.shapes(int(lengths.argmax()))

    def complete(self, facts: Facts) -> Facts:
        """Return ``facts`` with the grouping, or with the advice to use it. Raise Incompatible if it is not exact."""
        if self.warning:
            return facts.with_warnings(with_page(self.warning, "lengths"))
        if self.grouping is None:
            return facts.with_findings(about_data=[*facts.findings.about_data, *self._advice(facts)])
        if why := self._why_coupled(facts):
            raise Incompatible(
                f"{self.name}.{HOOK} would change the result, because {why}. Remove {HOOK}, or make each example's "
                "loss independent of the others."
            )
        with isolated(self.model), passes_for(Check.GROUPED_LOSS), without_compilation():
            grouping = self._check_loss(facts, replace(self.grouping, why_local=self._why_local(facts)))

        noun = "micro-batch" if grouping.typical_count == 1 else "micro-batches"
        note = f"Each local batch is grouped by length into about {grouping.typical_count} {noun}."
        if self.parts > 1 and grouping.why_local:
            note += f" Workers keep their own examples, because {grouping.why_local}."
        elif self.parts > 1:
            note += " Workers trade examples to balance their work."
        global_batch = replace(facts.global_batch, is_divided=True)
        facts = replace(facts, grouping=grouping, global_batch=global_batch)
        return facts.with_findings(about_data=[*facts.findings.about_data, note])

    def _why_coupled(self, facts: Facts) -> str:
        if facts.global_batch.gathers:
            return "weft.gather needs the whole global batch at once"
        if has_batch_norm(self.model) or facts.findings.least_examples > 1 or facts.global_batch.is_used:
            return "BatchNorm would take its statistics from examples of similar length"
        return ""

    def _why_local(self, facts: Facts) -> str:
        config = self.config
        if not self.pattern.capabilities.is_synchronous:
            return "they train separate replicas"
        if config.attackers or self.pattern.common_options.aggregates_robustly:
            return "robust aggregation compares their gradients"
        if "training" in facts.data.indexes or config.partition == DIVIDED or parse_partitioner(config.partition).fixed:
            return "each reads only its own shards"
        if facts.loading.is_unrepeatable:
            return "their copies of the stream differ"
        if self.data.first is None and not is_stored(self.data.train):
            return f"fetching the others' from a {type(self.data.train).__name__} may be costly"
        return ""

    def _check_loss(self, facts: Facts, grouping: GroupingFacts) -> GroupingFacts:
        model = self.model

        # One pass shows the precision, and whether training mode is repeatable.
        batch = self.sample.batch([int(np.argsort(self.lengths)[len(self.lengths) // 4])])
        dtypes = FloatDtypes()
        gradients = AutogradCalls()
        generators = random_state(model.parameters())
        try:
            with full_precision(), dtypes, gradients:
                trial_pass(self.task, model, batch, undo=False)
        except Exception as error:
            raise Incompatible(
                f"{self.name}.loss fails on a single short example ({type(error).__name__}: {one_line(error)}), which "
                f"may be a whole micro-batch. Make it accept any batch size and length, or remove {HOOK}."
            ) from error
        if any(p.grad is not None for p in model.parameters()):
            raise Incompatible(
                f"{self.name}.loss calls backward() itself, so those gradients are not weighted correctly across "
                f"micro-batches. Return the sum of all losses, or remove {HOOK}."
            )
        grouping = replace(
            grouping,
            computes_gradients=gradients.seen or facts.task.evaluates_with_gradients,
            has_dropout=generators != random_state(model.parameters()),
            dtype=max(dtypes.names.intersection(DTYPES), key=DTYPES.index, default="float32"),
        )

        if facts.findings.about_loss and not self.task.depends_on_batch_division:
            raise Incompatible(
                f"Grouping by {HOOK} would change the result. {facts.findings.about_loss} "
                f"To train without grouping, remove {HOOK}. {ACCEPT_DIVISION}"
            )
        why_not = facts.findings.unchecked.get(Check.DIVIDED_BATCH, "")
        if facts.loading.is_batch_random:
            why_not = RANDOM_COLLATE.sentence
        is_random = why_not in (RANDOM_LOSS.sentence, RANDOM_COLLATE.sentence)
        return replace(grouping, why_unchecked=why_not if is_random else "")

    @preserve_cpu_rng()
    def _advice(self, facts: Facts) -> list[str]:
        is_possible = self.pattern.capabilities.groups_by_length
        if not is_possible or self.task.collate is None or facts.findings.about_loss or self._why_coupled(facts):
            return []
        with suppress(Exception):  # the task need not accept batches that the run never produces
            sample = self._sample(min(PADDING_SAMPLE, self.local_batch // self.pattern.step_options.accumulate))
            positions = range(len(sample.examples))
            unpadded = sum(shape.numel() for k in positions for shape in sample.shapes(k))
            padding = 1 - unpadded / sum(shape.numel() for shape in sample.shapes(*positions))
            if padding >= HEAVY_PADDING:
                return [
                    f"About {padding:.0%} of a sampled batch is padding. Define {HOOK}(self, example) to compute the "
                    "same gradients in micro-batches of similar length (docs/lengths.md)."
                ]
        return []


def is_stored(dataset: Any) -> bool:
    """Return True if fetching an example is known to run none of the user's code."""
    if type(dataset) is Subset:
        return is_stored(dataset.dataset)
    if type(dataset) is ConcatDataset:
        return all(map(is_stored, dataset.datasets))
    if type(dataset) is getattr(sys.modules.get("datasets"), "Dataset", None):
        decodes = any(getattr(feature, "decode", False) for feature in dataset.features.values())
        return dataset.format["type"] != "custom" and not decodes
    return type(dataset) in (list, tuple, TensorDataset)
