"""Finds the layouts that fit on some hardware, with the cost model, the remedies and the ranking of a real run.

A run pays a preflight for each setting that it tries. Here a try takes milliseconds, so every layout is planned, both
with and without ``recompute``.
"""

from __future__ import annotations

import bisect
import itertools
from collections.abc import Iterator
from contextlib import suppress
from typing import NamedTuple

from msgspec.structs import replace

from weft.config import Config
from weft.driver.planning.auto import ranking
from weft.driver.planning.auto.forecast import forecast_of
from weft.driver.planning.auto.ranking import Forecast
from weft.driver.planning.choices import Choices
from weft.driver.planning.fitting import policy, situation
from weft.driver.planning.from_shapes import choose_from_facts
from weft.driver.planning.hardware.spec import Hardware
from weft.driver.planning.memory import VALIDATION, memory_of
from weft.driver.planning.transport import TransportChoice
from weft.engine.preflight.shapes.estimate import estimate_facts
from weft.engine.shapes import Shapes
from weft.errors import ConfigError, Incompatible
from weft.job import validation
from weft.job.fitted_settings import is_set_by_user
from weft.job.layouts import OFFLOADED, Layout, in_layout, last_resort, layouts_for
from weft.patterns.registry import class_of, pattern_of
from weft.utils.manual_pages import first_sentences

TRANSPORT = "nccl"
USUAL_HOST = 8  # GPUs


class Attempt(NamedTuple):
    """The plan of a layout with particular settings. ``memory`` is that of the fullest GPU, by purpose."""

    choices: Choices
    memory: dict[str, int]
    forecast: Forecast

    @property
    def config(self) -> Config:
        return self.choices.resolved.config


class Outcome(NamedTuple):
    """The best attempt at each layout, the best one first, and the reason for each layout that has none."""

    attempts: dict[str, Attempt]
    rejected: dict[str, str]

    @property
    def fitting(self) -> dict[str, Attempt]:
        return {name: each for name, each in self.attempts.items() if each.forecast.fits}


class LayoutSearch:
    """A search among the layouts that ``config`` allows. It has the task's defaults, but no fitted settings."""

    def __init__(self, config: Config, shapes: Shapes, hardware: Hardware) -> None:
        auto = config.auto and replace(config.auto, workers=hardware.gpus)
        self.config = replace(config, workers=hardware.gpus, auto=auto)
        self.shapes = shapes
        self.hardware = hardware
        self.hosts = [hardware.per_host] * hardware.hosts

    def run(self) -> Outcome:
        """Plan all layouts. As in a run, offloading is the last resort. A named pattern raises its own errors."""
        results = dict(self._layouts())
        if not any(map(fits, results.values())):
            results |= self._offloaded()
        attempts = {name: each for name, each in results.items() if isinstance(each, Attempt)}
        names = ranking.ranked({name: each.forecast for name, each in attempts.items()})
        if not self.shapes.passes:  # the best one leaves the most room for the unknown activations
            names.sort(key=lambda name: attempts[name].forecast.memory_bytes)
        rejected = {name: why for name, why in results.items() if isinstance(why, str)}
        return Outcome({name: attempts[name] for name in names}, rejected)

    def fits_without_offloading(self) -> bool:
        try:
            return any(fits(result) for _, result in self._layouts())
        except ConfigError:  # the options need another number of workers
            return False

    def _layouts(self) -> Iterator[tuple[str, Attempt | str]]:
        """Yield the name of each layout, with its best attempt or the reason why it is ruled out."""
        if self.config.auto is None:
            yield self.config.pattern_name, self._fit(self.config)
            return
        for layout in layouts_for(self.hosts, experts=self.shapes.facts.model.experts.values()):
            if class_of(layout.pattern).capabilities.plans_from_shapes:
                yield layout.name, (result := self._try(layout))
                if self.hardware.gpus == 1 and isinstance(result, Attempt):  # the others would be the same
                    return

    def _offloaded(self) -> dict[str, Attempt | str]:
        config = self.config
        if config.auto is not None:
            return {OFFLOADED: self._try(last_resort(self.hardware.gpus))}
        values = situation.offload_values(config)
        if values.keys() == {"offload"} and not is_set_by_user(config, "offload"):
            with suppress(Incompatible):  # with experts or compress
                return {config.pattern_name: self._fit(situation.with_values(config, values))}
        return {}

    def _try(self, layout: Layout) -> Attempt | str:
        try:
            attempt = self._fit(in_layout(self.config, layout, self.hosts))
        except ConfigError as error:
            return first_sentences(error.message, 1)
        why = "" if layout.keeps_batches else ranking.why_batches_matter(attempt.choices.resolved.facts, self.config)
        return why or attempt

    # One layout

    def _fit(self, config: Config) -> Attempt:
        """Return the fastest settings that fit, or else those that need the least memory."""
        validation.check(config)
        workload = pattern_of(config).workload
        if workload.num_stages(config.workers) > 1:
            config = situation.with_1f1b_schedule(config)
        if workload.chooses_microbatches(config.workers):  # the run would choose from its own measurements
            count = workload.planned_microbatches(self.shapes.facts.model.param_bytes, config)
            count = min(max(count, config.workers), situation.local_batch_of(config))
            count = 1 if self.shapes.facts.task.compares_examples else count
            config = situation.with_values(config, {"microbatches": count})

        plain = self._divided(config)
        is_available = 1.0 in self.shapes.passes and not is_set_by_user(config, "recompute")
        if not is_available or (plain.forecast.fits and plain.config.pattern_options == config.pattern_options):
            return plain
        return min(plain, self._divided(situation.with_values(config, {"recompute": True})), key=score)

    def _divided(self, config: Config) -> Attempt:
        """Shrink the micro-batches, and then the validation batches, until they fit or cannot shrink any further."""
        while True:
            choices = self._choose(config)
            resolved = choices.resolved
            memory = memory_of(resolved.pattern, resolved.facts, resolved.config, TRANSPORT)
            memory = {purpose: nbytes for purpose, nbytes in memory.items() if nbytes and purpose != "data"}
            change = self._next_change(choices, memory)
            if change is None:
                return self._attempt(choices, memory)
            config = situation.with_values(config, change.values)

    def _next_change(self, choices: Choices, memory: dict[str, int]) -> policy.Change | None:
        config, facts = choices.resolved.config, choices.resolved.facts
        settings = situation.settings_of(config, facts)
        excess = sum(memory.values()) - self.hardware.room
        changes = []
        if excess > memory.get(VALIDATION, 0) and self.shapes.passes:
            is_hopeless = choices.shortage and choices.shortage.certain  # only the least that it needs is of interest
            changes.append(policy.divide(settings, factor=settings.local_batch if is_hopeless else 2))
        if excess > 0 and VALIDATION in memory:
            changes.append(policy.shrink_validation(settings, repeats=0))
        unavailable = situation.why_unavailable(config, facts, settings.divider)
        return next((each for each in changes if each and each.remedy not in unavailable), None)

    def _choose(self, config: Config) -> Choices:
        machines = self.hardware.machines()
        if config.idle_hosts:
            machines = self.hardware._replace(hosts=1).machines()
        facts = estimate_facts(self.shapes, pattern_of(config), config, machines)
        return choose_from_facts(config, facts, TransportChoice(TRANSPORT, "", config, machines.hosts), session=None)

    def _attempt(self, choices: Choices, memory: dict[str, int]) -> Attempt:
        forecast = forecast_of(choices, done=0) if self.shapes.passes else Forecast(step_s=0.0, job_s=0.0)
        nbytes = sum(memory.values())
        return Attempt(choices, memory, forecast._replace(memory_bytes=nbytes, fits=nbytes <= self.hardware.room))


def fits(result: Attempt | str) -> bool:
    return isinstance(result, Attempt) and result.forecast.fits


def score(attempt: Attempt) -> tuple[bool, float]:
    forecast = attempt.forecast
    return not forecast.fits, forecast.job_s if forecast.fits else forecast.memory_bytes


def smallest_hardware(config: Config, shapes: Shapes, hardware: Hardware) -> Hardware | None:
    """Return the fewest such GPUs on which a layout fits without offloading, or None if no number is enough."""

    def is_enough(candidate: Hardware) -> bool:
        batch = max(config.batch, candidate.gpus)
        return LayoutSearch(replace(config, batch=batch), shapes, candidate).fits_without_offloading()

    # Try powers of two first, because those divide the experts best, and then bisect.
    sizes = list(sizes_like(hardware))
    low = 0
    for high, size in enumerate(sizes):
        is_round = size.gpus.bit_count() == 1 or (size.hosts > 1 and size.hosts.bit_count() == 1)
        if is_round and is_enough(size):
            return sizes[bisect.bisect_left(sizes, True, low, high, key=is_enough)]
        low = high + 1 if is_round else low
    return None


def sizes_like(hardware: Hardware) -> Iterator[Hardware]:
    """Yield one host with more and more GPUs, and then more and more full hosts."""
    per_host = hardware.per_host if hardware.hosts > 1 else max(hardware.per_host, USUAL_HOST)
    one_host = ((1, gpus) for gpus in range(1, per_host + 1))
    several = ((hosts, per_host) for hosts in range(2, validation.MAX_PROCESSES // per_host + 1))
    for hosts, gpus in itertools.chain(one_host, several):
        yield hardware._replace(hosts=hosts, per_host=gpus)
