"""Tries the policy's changes until a preflight accepts one, before training and after a worker has failed."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Callable, Mapping
from typing import Any

from weft.clusters.base import Session
from weft.config import Config
from weft.driver.newest_checkpoint import NewestCheckpoint
from weft.driver.planning.choices import Choices
from weft.driver.planning.facts import learn_facts
from weft.driver.planning.fitting import diagnosis, situation
from weft.driver.planning.fitting.policy import (
    Change,
    MemoryPlan,
    Remedy,
    Settings,
    growth_per_step,
    next_change,
)
from weft.driver.planning.fitting.situation import Fit, Shortfall
from weft.driver.planning.memory import OFFLOADED_STATE, lean_step_advice
from weft.engine.pattern import dropped_state
from weft.errors import ConfigError, DataError, MemberFailed, TaskError, WeftError
from weft.job.fitted_settings import as_arguments, fitted_values
from weft.job.spec import Job
from weft.patterns.registry import pattern_of
from weft.report.exporters import SilentObserver
from weft.resilience.failure_policy import Failure
from weft.utils.manual_pages import first_sentences, with_page
from weft.utils.shell_commands import format_arguments
from weft.utils.status import report_status

MAX_CHANGES = 6  # without progress in between
MAX_CHANGES_WITH_GROWTH = 2  # per launch. With a memory leak, every restart makes some progress.
#: Stands for a run whose plan shows that its state cannot fit.
CERTAIN_SHORTAGE = Failure(member=-1, role="preflight", phase="state")


class Fitter:
    """Finds settings that fit, and remembers what has been tried.

    Attributes:
        rejected: The remedies that a preflight has ruled out, with the reason.
        repeats: The changes that have not yet been seen to help.
        has_trained: Whether the workers have completed some steps.
        latest: The change that ``fit`` has last accepted.
    """

    def __init__(self, session: Session) -> None:
        self.session = session
        self.rejected: dict[Remedy, str] = {}
        self.repeats = 0
        self.has_trained = False
        self.latest: Fit | None = None
        self._tried: dict[Remedy, Change] = {}  # the latest change of each kind
        self._num_changes = 0
        self._last: Shortfall | None = None

    def plan(
        self, config: Config, choose: Callable[[Config], Choices], checkpoint: NewestCheckpoint | None, only_plan: bool
    ) -> Choices:
        """Call ``choose`` with ``config``, and then with other settings if those do not fit.

        Args:
            only_plan: Whether no training follows. A run that is certain not to fit then still gets its plan.
        """
        config = situation.within_local_batch(config)
        try:
            choices = choose(config)
        except WeftError as error:
            if not (error.failure and error.failure.is_out_of_memory):
                raise
            fitted = self.fit(self._measure(config, error.failure), choose, checkpoint)
            if fitted is None:
                error.append(self.explain())
                raise
            return fitted
        if not (choices.shortage and choices.shortage.certain):
            return choices
        if choices.shortage.is_of_servers or OFFLOADED_STATE in choices.host_memory:  # no setting can help the host
            if only_plan:
                return choices
            raise ConfigError(choices.shortage.text)

        fitted = self.fit(shortfall_of(choices), choose, checkpoint)
        if fitted is None and not only_plan:
            shortage = ConfigError(f"{choices.shortage.text}\n{self.explain()}")
            shortage.failure = CERTAIN_SHORTAGE
            raise shortage
        return fitted or dataclasses.replace(choices, notes=[*choices.notes, *self.explain().splitlines()])

    def fit(
        self, first: Shortfall, choose: Callable[[Config], Choices], checkpoint: NewestCheckpoint | None
    ) -> Choices | None:
        """Return the choices for settings that pass the preflight, or None. ``explain`` then says why."""
        current = first
        reasons: dict[Remedy, str] = {}
        repeats = self.repeats
        while change := self.propose(current):
            self.repeats += 1
            self._tried[change.remedy] = change
            reasons[change.remedy] = change.reason
            report_status(f"Out of memory. Trying {flags_of(current.config, change.values)}")
            outcome = self._try(current, change, choose)
            if isinstance(outcome, Shortfall):
                current = outcome
                continue

            objections = {change.remedy: outcome} if isinstance(outcome, str) else {}
            if isinstance(outcome, Choices):
                objections = self._objections(first, outcome, list(reasons), checkpoint)
                if not objections:
                    self._num_changes += 1
                    line = self._describe(first, outcome.resolved.config, reasons)
                    step = max(first.failure.step, checkpoint.step if checkpoint else 0) + 1
                    self.latest = Fit(first, list(reasons), step)
                    return dataclasses.replace(outcome, warnings=[*outcome.warnings, line])

            # Start over without the rejected remedy.
            self.rejected |= objections
            self.repeats = repeats
            current = first
            reasons = {}
        return None

    def propose(self, shortfall: Shortfall) -> Change | None:
        self._last = shortfall
        config, _, failure = shortfall
        is_growing = growth_per_step(failure.held_bytes) and self._num_changes >= MAX_CHANGES_WITH_GROWTH
        if self.repeats >= MAX_CHANGES or is_growing or why_off(config) or not has_remedies(shortfall):
            return None
        plan, settings, unavailable = self._assess(shortfall)
        settings = dataclasses.replace(settings, unavailable=unavailable)
        return next_change(failure.phase, plan, settings, self.has_trained, self.repeats)

    @property
    def lacks_gpu_memory(self) -> bool:
        """Whether the latest shortfall is that of a GPU."""
        return self._last is not None and is_of_gpu(self._last)

    def _assess(self, shortfall: Shortfall) -> tuple[MemoryPlan, Settings, dict[Remedy, str]]:
        config, facts, _ = shortfall
        settings = situation.settings_of(config, facts)
        if is_of_gpu(shortfall):
            settings = dataclasses.replace(settings, offload=situation.offload_values(config))
        unavailable = self.rejected | situation.why_unavailable(config, facts, settings.divider)
        return situation.plan_of(shortfall, settings), settings, unavailable

    def _measure(self, config: Config, failure: Failure) -> Shortfall:
        """Measure a task whose preflight did not fit, with a few examples and without its repeated blocks."""
        workload = pattern_of(config).workload
        facts = None
        if not (failure.phase == "data" or workload.has_private_data or workload.has_remote_data):
            with contextlib.suppress(ConfigError, DataError, TaskError, MemberFailed):
                entry = "weft.runtime.memory_trial:measure_memory"
                config, facts = learn_facts(self.session, SilentObserver(), Job(config=config), entry)
        return Shortfall(config, facts, failure)

    def _try(
        self, current: Shortfall, change: Change, choose: Callable[[Config], Choices]
    ) -> Choices | Shortfall | str:
        """Run the preflight with ``change``. A string is the reason why the task or its options do not allow it."""
        config = current.config
        try:
            config = situation.with_values(config, change.values)
            if change.remedy == "divide" and pattern_of(config).workload.num_stages(config.workers) > 1:
                config = situation.with_1f1b_schedule(config)
            choices = choose(config)
        except (ConfigError, TaskError, MemberFailed) as error:
            if error.failure and error.failure.is_out_of_memory:
                if change.remedy == "recompute":  # which changes the activations of each example
                    return self._measure(config, error.failure)
                return Shortfall(config, current.facts, error.failure)
            if isinstance(error, MemberFailed):
                raise
            return error.message.splitlines()[-1]
        if change.remedy == "offload" and (why := situation.why_host_is_full(choices)):
            return why
        if choices.shortage and choices.shortage.certain:
            return shortfall_of(choices)
        return choices

    def _objections(
        self, first: Shortfall, choices: Choices, remedies: list[Remedy], checkpoint: NewestCheckpoint | None
    ) -> dict[Remedy, str]:
        """Return the remedy that would change the result although its preflight has passed, with the reason."""
        resolved = choices.resolved
        facts = resolved.facts
        if "divide" in remedies and (situation.why_coupled(facts) or not facts.findings.is_divisible):
            return {"divide": situation.why_coupled(facts) or situation.why_unverified(facts.findings)}
        if checkpoint:
            workers = resolved.config.workers
            for state in dropped_state(pattern_of(first.config), workers, resolved.pattern, workers):
                if state.otherwise:
                    return {remedies[-1]: f"The run would lose state ({state.otherwise})."}
        return {}

    def _describe(self, first: Shortfall, config: Config, reasons: Mapping[Remedy, str]) -> str:
        """Return the line that says what has happened and what has changed."""
        plan, _, _ = self._assess(first)
        failure = diagnosis.describe_failure(first.failure)
        cause = diagnosis.describe_growth(first.failure) if plan.predicts_fit else diagnosis.describe_need(plan)
        change = f"The run now uses {flags_of(config, fitted_values(config))}, so {' and '.join(reasons.values())}"
        if "recompute" in reasons and "divide" in self.rejected:
            why = first_sentences(self.rejected["divide"], 1).removesuffix(".")
            change += f" (micro-batches would be faster, but were ruled out: {why})"
        faster = ""
        if "offload" in reasons and lacks_only_temporaries(first.failure, plan):
            faster = f"It may fit without offloading. {lean_step_advice(plan.step, plan.lean_option)}"
        return with_page(" ".join(filter(None, [failure, cause, f"{change}.", faster])), "memory")

    def explain(self) -> str:
        """Return lines about the latest shortfall: what takes the memory, what was tried, and what is left to try."""
        assert self._last is not None
        config, _, failure = self._last
        lines = [] if failure is CERTAIN_SHORTAGE else [diagnosis.describe_failure(failure)]
        if config.fitted:
            lines.append(f"Weft has already tried {flags_of(config, fitted_values(config))}.")

        if growth_per_step(failure.held_bytes):
            lines.append(diagnosis.describe_growth(failure))
        elif pattern_of(config).workload.has_remote_data:
            lines.append("Give the server more memory, or train fewer parameters.")
        elif failure.role == "server":
            lines.append("Use more servers (-o servers=N), each with its own memory.")
        elif not has_remedies(self._last):
            lines.append("It lacked main memory, not GPU memory. Use fewer --loaders, or load the data on demand.")
        else:
            lines += self._advice(self._last)
        return "\n".join(filter(None, lines))

    def _advice(self, shortfall: Shortfall) -> list[str]:
        config, _, failure = shortfall
        plan, settings, unavailable = self._assess(shortfall)
        is_training = failure.phase in ("state", "passes")
        lines = [diagnosis.describe_need(plan)] if is_training else []
        lines.append(diagnosis.describe_gpu(failure, plan))
        if lacks_only_temporaries(failure, plan):
            return [*lines, lean_step_advice(plan.step, plan.lean_option)]

        # Name each change that Weft may not make itself.
        named = {remedy for remedy, why in unavailable.items() if not why}
        settings = dataclasses.replace(settings, unavailable=named)
        while change := next_change(failure.phase, plan, settings, self.has_trained):
            named.add(change.remedy)
            why = unavailable.get(change.remedy) or why_off(config)
            tried = self._tried.get(change.remedy, change) if change.remedy in self.rejected else change
            lines.append(f"Weft has not applied {flags_of(config, tried.values)} automatically. {why}".strip())
        if failure.gpu_memory and failure.gpu_memory.is_occupied:
            return lines
        if not is_training:
            return [*lines, diagnosis.LAST_RESORTS[failure.phase]]

        pattern = pattern_of(config)
        shards = config.workers if pattern.capabilities.splits_model else 1
        max_shards = 0 if pattern.workload.trains_copies else config.batch
        return [*lines, diagnosis.advise(failure.phase, plan, shards, max_shards)]


def shortfall_of(choices: Choices) -> Shortfall:
    return Shortfall(choices.resolved.config, choices.resolved.facts, CERTAIN_SHORTAGE)


def lacks_only_temporaries(failure: Failure, plan: MemoryPlan) -> bool:
    return failure.phase == "state" and plan.step > 0 and plan.state_bytes < plan.free and not plan.predicts_fit


def is_of_gpu(shortfall: Shortfall) -> bool:
    _, facts, failure = shortfall
    is_predicted = failure is CERTAIN_SHORTAGE and facts is not None and facts.machines.device == "cuda"
    return is_predicted or failure.is_out_of_gpu_memory


def why_off(config: Config) -> str:
    """Return why the run never changes its settings, or ""."""
    workload = pattern_of(config).workload
    if workload.has_remote_data:
        return "The server trains nothing, and each site sets its own options."
    if workload.has_private_data:
        return "A private run never adapts to its data."
    return "--restarts 0 keeps all settings." if config.restarts == 0 else ""


def has_remedies(shortfall: Shortfall) -> bool:
    """Return False for a server, and for the main memory of a worker that trains on a GPU."""
    _, facts, failure = shortfall
    if failure.role != "worker":
        return failure.member < 0
    return facts is None or facts.machines.device == "cpu" or failure.is_out_of_gpu_memory or failure.phase != "passes"


def flags_of(config: Config, values: Mapping[str, Any]) -> str:
    return format_arguments(as_arguments(config.pattern, values))
