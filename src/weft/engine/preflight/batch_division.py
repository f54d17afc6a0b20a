"""Runs the probes that ask whether dividing a batch changes a task's result. They take most of a preflight's time."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass

import torch
from torch import nn

from weft.config import Config
from weft.engine.facts import LoadingFacts
from weft.engine.feed.batches import BatchLoader
from weft.engine.inspection.fingerprints import fingerprint
from weft.engine.model.parameters import hooked_parameter
from weft.engine.pattern import Pattern
from weft.engine.preflight.data import Data, probe_source
from weft.engine.preflight.probes.batch_state import batch_state_warning
from weft.engine.preflight.probes.buffer_averaging import buffer_averaging_warning
from weft.engine.preflight.probes.coupling import single_example_warning
from weft.engine.preflight.probes.global_batch import gathered_loss_warning
from weft.engine.preflight.probes.gradient_averaging import gradient_averaging_warning
from weft.engine.preflight.probes.loss import COUPLED, LoadBatch, loss_weighting_warning, min_batch_size
from weft.engine.preflight.probes.metrics import EvaluationFindings, metrics_warning
from weft.engine.preflight.trial_step import StepFindings
from weft.task import Task
from weft.utils.run_origin import ProbeResults, Sample
from weft.version import __version__


@dataclass(frozen=True, kw_only=True)
class DivisionProbes:
    """The inputs of the probes.

    Attributes:
        source: Loads training batches, and the number of examples to choose from.
        repeatable: Returns a loader without random augmentations, which would mislead the probes of the loss.
        running: The buffers that training writes to.
        limit: The most examples that may be trained on at once.
        is_slow: Whether each example takes so long that the probes should use fewer.
        is_random: Whether a batch differs from its parts, whatever the loss is.
        checks: Whether to run the probes that only lead to warnings.
    """

    task: Task
    model: nn.Module
    pattern: Pattern
    config: Config
    data: Data
    samples: list[Sample]
    source: tuple[LoadBatch, int]
    repeatable: Callable[[], BatchLoader]
    validation: Mapping[str, BatchLoader]
    step: StepFindings
    evaluation: EvaluationFindings
    loading: LoadingFacts
    running: set[str]
    limit: int
    is_slow: bool
    is_random: bool
    is_grouped: bool
    has_global_loss: bool
    checks: bool
    checks_metrics: bool

    def run(self, recorded: ProbeResults | None) -> ProbeResults:
        """Return the results. They are ``recorded`` if those belong to the same settings, data and first loss."""
        key = "" if self.pattern.workload.has_private_data else self._key()
        if key and recorded is not None and recorded.key == key:
            return recorded
        task = self.task
        model = self.model
        about_loss = self._loss_warning()
        warnings = []
        if self.checks and self.checks_metrics:
            warnings.append(metrics_warning(task, model, self.validation, self.evaluation, self.limit))
        if self._local_batches > 1 and not self.has_global_loss:
            warnings.append(batch_state_warning(task, model, *self.source, self.step.changed_attributes, self.limit))
            warnings.append(buffer_averaging_warning(task, model, *self.source, self.running, self.limit))
        return ProbeResults(
            key=key,
            about_loss=about_loss,
            warnings=[text for text in warnings if text],
            least_examples=min_batch_size(task, model, self.source[0]),
        )

    @property
    def _local_batches(self) -> int:
        return self.pattern.workload.num_local_batches(self.config.workers)

    @property
    def _is_split(self) -> bool:
        workload = self.pattern.workload  # clients are weighted by num_examples too
        return self.is_grouped or workload.splits_batches(self.config.workers) or workload.is_federated

    @property
    def _chooses_sizes(self) -> bool:
        return self.pattern.workload.chooses_microbatches(self.config.workers) or self.config.balance == "auto"

    def _key(self) -> str:
        versions = [__version__, str(torch.__version__)]
        task = [self.config.task.options, self.config.task.pickled, f"{self.step.loss:.5g}", self.evaluation.shapes]
        data = [self.data.num_train, self.data.num_test, self.samples]
        layout = [self.config.pattern, self._local_batches, self._is_split, self._chooses_sizes, self.limit]
        return fingerprint(repr([versions, task, data, layout, self.pattern.step_options.autocast_dtype, self.checks]))

    def _loss_warning(self) -> str:
        task = self.task
        model = self.model
        source = self.source
        if self.has_global_loss:
            return gathered_loss_warning(task, model, *source) if self.checks and self._local_batches > 1 else ""
        if self.is_random or not self._is_split or not (self.checks or self._chooses_sizes or self.is_grouped):
            return ""

        if self._chooses_sizes or self.is_grouped or self.loading.saves_state or self.loading.unsaved:
            source = probe_source(self.data, self.repeatable())
        autocast = self.pattern.step_options.uses_autocast
        text = loss_weighting_warning(task, model, *source, self.data.train, self.limit, autocast, self.is_slow)
        if not (self.step.side_effects.writes_parameter or hooked_parameter(model)):
            text = gradient_averaging_warning(task, model, *source, self.step.changed_attributes, self.limit, text)
        if self._chooses_sizes and COUPLED not in text:
            text = single_example_warning(task, model, *source) or text
        return text
