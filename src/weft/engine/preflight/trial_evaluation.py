"""Tries the validation before training: with two batch sizes, and at the progress of the last step."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import nullcontext
from dataclasses import dataclass

import numpy as np
from torch import nn

from weft.data.partition import Indices
from weft.engine.attributes.attribute_state import AttributeState
from weft.engine.evaluation.metrics import MetricTotals, describe_values, evaluating, first_evaluation, shapes_of
from weft.engine.evaluation.per_example import check_size
from weft.engine.evaluation.pictures import has_picture, picture_of
from weft.engine.feed.batches import BatchLoader
from weft.engine.metric_goals import PER_EXAMPLE, goals_of, qualified
from weft.engine.preflight.later_steps import SideEffectBlocked, Timeline, at_later_step
from weft.engine.preflight.request import RequestedRun
from weft.engine.preflight.trial_step import snapshot, written
from weft.engine.preflight.tried_task import EvaluationFindings
from weft.engine.side_effects import preserve_model_state, undoing_side_effects
from weft.engine.step_options import EVAL_BATCH_FACTOR
from weft.errors import Incompatible, TaskError, WeftError
from weft.task import Task
from weft.task_support.progress import read_fields
from weft.utils.arithmetic import ceil_div
from weft.utils.status import report_status
from weft.utils.tracebacks import one_line

FIRST_SIZE = 2
SECOND_SIZE = EVAL_BATCH_FACTOR  # it divides the size of a run's full validation batches
GROWTH = 8  # of the number of examples, while summarise fails


class TrialSet:
    """Evaluates the first examples of one validation set, beginning with one small batch."""

    def __init__(self, task: Task, model: nn.Module, name: str, loader: BatchLoader, largest_batch: int) -> None:
        self.task = task
        self.model = model
        self.name = name
        self.loader = loader
        self.size = len(loader.dataset)
        self.largest_batch = largest_batch
        self.num_evaluated = min(self.size, FIRST_SIZE, self.largest_batch)
        indices = np.arange(self.num_evaluated)
        self.batch = self.loader(indices)
        sums, self.with_gradients = first_evaluation(task, model, self.batch)
        self.shapes = qualified(name, shapes_of(sums))
        self.totals = MetricTotals(task, self.shapes)
        self.totals.add(sums, name, indices)

    def try_second_size(self) -> None:
        """Evaluate a larger batch. Only a ``PerExample`` joins the totals, to show that it can be concatenated."""
        if self.totals.collected and self.size >= FIRST_SIZE + SECOND_SIZE:
            self._evaluate_until(FIRST_SIZE + SECOND_SIZE, SECOND_SIZE)
        elif self.size > FIRST_SIZE:
            size = min(self.size, SECOND_SIZE, self.largest_batch)
            self._evaluate(np.arange(size), MetricTotals(self.task, self.shapes))

    def restart(self) -> None:
        """Replace the totals with those of a new evaluation of the first batch."""
        self.totals = MetricTotals(self.task, self.shapes)
        self.num_evaluated = 0
        self._evaluate_until(min(self.size, FIRST_SIZE), FIRST_SIZE)

    def estimate_bytes(self) -> float:
        """Estimate the size of the whole set's ``PerExample`` values."""
        return self.totals.collected_bytes * self.size / max(1, self.num_evaluated)

    def summarize(self) -> dict[str, float]:
        """Return the metrics. Add examples while those of a ``PerExample`` fail, as an AUC does without all classes."""
        while True:
            try:
                return self.totals.quiet_summary()
            except (WeftError, AttributeError, ImportError, NameError, TypeError):  # more examples would not help
                raise
            except Exception:
                if not self.totals.collected or self.num_evaluated == self.size:
                    raise
            end = min(self.size, GROWTH * self.num_evaluated)
            report_status(f"Evaluating {end:,} examples, because summarise fails with {self.num_evaluated:,}")
            self._evaluate_until(end, self.largest_batch)

    def _evaluate_until(self, end: int, batch_size: int) -> None:
        examples = np.arange(self.num_evaluated, end)
        batch_size = min(batch_size, self.largest_batch)
        # Batches of nearly equal sizes avoid a last one with a single example, which a task may squeeze.
        for indices in np.array_split(examples, ceil_div(len(examples), batch_size)) if len(examples) else []:
            self._evaluate(indices, self.totals)
        self.num_evaluated = end

    def _evaluate(self, indices: Indices, totals: MetricTotals) -> None:
        sums, _ = first_evaluation(self.task, self.model, self.loader(indices))
        totals.add(sums, self.name, indices)


@dataclass(frozen=True)
class TrialEvaluation:
    """The first evaluation of a task. No batch has more than ``largest_batch`` examples."""

    request: RequestedRun
    model: nn.Module
    loaders: Mapping[str, BatchLoader]
    largest_batch: int
    timeline: Timeline

    def run(self, params: Mapping[str, nn.Parameter], creates_state: bool) -> EvaluationFindings:
        """Evaluate and summarize a few examples of each validation set.

        Args:
            creates_state: Whether training changes state that a late validation may use.
        """
        task = self.request.task
        before = snapshot(params)
        sets: list[TrialSet] = []
        changed: list[list[str]] = []
        metrics: dict[str, float] = {}
        for name, loader in self.loaders.items():
            attributes = AttributeState(task, self.model)
            data = TrialSet(task, self.model, name, loader, self.largest_batch)
            sets.append(data)
            changed += [path.split(".") for path in attributes.changed()]
            self._check_supported(data)
            with undoing_side_effects(task, self.model) if changed else nullcontext():
                data.try_second_size()
            check_size(sum(each.estimate_bytes() for each in sets), self.request.name)
            metrics |= data.summarize()

        return EvaluationFindings(
            shapes={name: shape for data in sets for name, shape in data.shapes.items()},
            with_gradients=any(data.with_gradients for data in sets),
            writes=next((f"{self.request.name}.evaluate writes to parameter {n}" for n in written(params, before)), ""),
            goals=goals_of(task, metrics, self.loaders),
            changed_attributes=list(dict.fromkeys(".".join(path[:2]) for path in changed if path[0] == "self")),
            has_state=bool(changed),
            batches=[data.batch for data in sets],
            warning=self._check_last_step(sets, creates_state) if sets and read_fields(task) else "",
        )

    def _check_supported(self, data: TrialSet) -> None:
        task = self.request.task
        if data.with_gradients and self.request.pattern.capabilities.splits_model:
            raise Incompatible(
                f"{self.request.name}.evaluate computes gradients itself, which is not supported when the model is "
                "split across workers. Use --pattern allreduce."
            )
        if self.request.is_private:
            reject_per_example(task, data.shapes, "in a private run")
        if data.totals.collected and getattr(task.summarise, "__func__", None) is Task.summarise:
            name = next(iter(data.totals.collected))
            raise TaskError(
                f"{describe_values(task, name)} would be unused, because the task does not define summarise "
                "(with an s). Define summarise(self, totals), and compute a metric from the values there."
            )

    def _check_last_step(self, sets: list[TrialSet], creates_state: bool) -> str:
        """Evaluate at the progress of the final validation.

        Raise TaskError if it must fail, or return a warning if it may. An error is not proof, because a late
        validation may use state that only training creates.
        """
        last = self.timeline.total_steps
        error = self._error_at(sets, last)
        if error is None:
            return ""
        cause = type(error).__name__ if self.request.is_private else f"{type(error).__name__}: {one_line(error)}"
        text = (
            f"A trial of the final validation of {self.request.name} failed ({cause}). That validation follows the "
            f"last update, so it sees progress.step == progress.total_steps ({last})."
        )
        may_differ = creates_state or self.request.config.stop_early
        if (
            isinstance(error, IndexError | ZeroDivisionError)
            and not may_differ
            and self._error_at(sets, last - 1) is None
        ):
            raise TaskError(f"{text} Allow for that, as in table[min(self.progress.step, len(table) - 1)].") from error
        return f"{text} Correct the task, unless the cause is state that training has yet to create."

    def _error_at(self, sets: list[TrialSet], step: int) -> Exception | None:
        with at_later_step(self.request.task, self.model, self.timeline.progress_after(step)):
            try:
                for data in sets:
                    data.restart()
                    data.summarize()
            except (SideEffectBlocked, SystemExit):  # only the real final validation may save its output
                return None
            except Exception as error:
                return error
        return None


def reject_per_example(task: Task, shapes: Mapping[str, tuple[int, ...]], where: str) -> None:
    for name, shape in shapes.items():
        if shape == PER_EXAMPLE:
            raise Incompatible(
                f"{describe_values(task, name)} is not allowed {where}, because the values of single examples must not "
                "leave a client. Return sums instead, such as a histogram of the scores for an AUC."
            )


def check_picture(task: Task, model: nn.Module) -> None:
    """Render the task's picture once, because the first evaluation may come only after training."""
    if has_picture(task):
        with preserve_model_state(model), evaluating(model):
            picture_of(task, model)
