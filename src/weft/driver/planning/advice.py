"""Advice for runs that are predicted to be faster with fewer workers or a single process."""

from __future__ import annotations

import dataclasses
import math

from weft.config import Config
from weft.driver.planning.alternatives import alternatives, step_seconds
from weft.driver.resume_request import MULTI_WORKER_DEFAULTS
from weft.engine.facts import Facts
from weft.engine.machines import Machines
from weft.engine.pattern import Pattern
from weft.engine.step_options import STEP_OPTION_NAMES
from weft.plan import Alternative, StepPlan
from weft.utils.formatting import format_seconds

MIN_SPEEDUP = 1.25  # the smallest speedup worth reporting, because predictions are accurate to about 25%
MIN_SAVED_S = 0.5  # over the whole run


def advise(pattern: Pattern, facts: Facts, config: Config, transport: str, steps: int, step: StepPlan | None) -> str:
    """Suggest using fewer workers if that is predicted to be clearly faster. Otherwise return "".

    ``step`` is the plan's prediction of the step time, if it shows one.
    """
    if config.workers == 1 or config.auto or needs_its_workers(pattern, config):
        return ""
    if step is not None and pattern.capabilities.splits_model:
        step_s = step.tried_s or step.whole_s
        others = step.alternatives
    elif facts.profile.step_cost is not None:
        step_s = step_seconds(pattern, facts, config, transport)
        others = alternatives(pattern, facts, config, transport)
    else:
        return ""
    here = facts.machines.per_host or config.workers
    others = [
        each for each in others if each.bytes_on_host <= (facts.machines.room_for(min(each.workers, here)) or math.inf)
    ]
    enough_s = min(step_s / MIN_SPEEDUP, step_s - MIN_SAVED_S / steps)
    fewer = [other for other in others if other.workers < config.workers and other.step_s <= enough_s]
    if not fewer:
        return ""
    # Predictions favor more workers, so choose the fewest workers among near ties.
    close_s = MIN_SPEEDUP * min(other.step_s for other in fewer)
    best = min((other for other in fewer if other.step_s <= close_s), key=lambda other: (other.workers, other.step_s))
    subject = "One worker is" if best.workers == 1 else f"{best.workers} workers are"
    text = (
        f"{subject} predicted to be faster than {config.workers}: {format_seconds(best.step_s)} per step instead of "
        f"{format_seconds(step_s)}, because {cause(facts.machines, config)}. "
        f"For a faster run, use {flags(best, pattern, config)}"
    )
    quickest = min(others, key=lambda other: other.step_s)
    if MIN_SPEEDUP * quickest.step_s <= best.step_s:
        text += f", or {flags(quickest, pattern, config)} ({format_seconds(quickest.step_s)})"
    return f"{text}."


def needs_its_workers(pattern: Pattern, config: Config) -> bool:
    """Return True if using fewer workers would change more than the speed of the run.

    That is the case for federated or partitioned data, elastic runs, robust aggregation, simulated attacks, injected
    faults and the equivalence check.
    """
    has_own_data = pattern.workload.forms_own_batches or config.partition != "shuffle"
    outvotes = pattern.common_options.aggregates_robustly
    is_tested = config.attackers or config.faults or config.check_equivalence
    return bool(has_own_data or config.max_workers or config.min_workers > 1 or outvotes or is_tested)


def cause(machines: Machines, config: Config) -> str:
    here = machines.per_host or config.workers
    if here > machines.cores:
        return f"{here} workers share a host with only {machines.cores:.3g} core(s)"
    return "per-worker overhead and communication cost more time than splitting the step saves"


def flags(other: Alternative, pattern: Pattern, config: Config) -> str:
    """Describe the command-line options that would switch the run to the alternative setup ``other``."""
    words = []
    if other.pattern != pattern.name:
        words.append(f"--pattern {other.pattern}")
    words.append(f"--workers {other.workers}")
    words += [f"-o {option}" for option in other.options]
    dropped = dropped_options(pattern, config) if other.pattern != pattern.name or other.workers == 1 else []
    if other.workers == 1:
        dropped += [f"--{name}" for name, default in MULTI_WORKER_DEFAULTS.items() if getattr(config, name) != default]
    if dropped:
        words.append(f"without {' and '.join(dropped)}")
    if config.cluster == "torchrun" and other.workers < config.workers:
        where = f"with {other.workers} processes from your launcher, on as few hosts as possible"
        words.append("in a single process" if other.workers == 1 else where)
    return " ".join(words)


def dropped_options(pattern: Pattern, config: Config) -> list[str]:
    """Return the user's ``-o`` options that must be removed to switch to a single process or another pattern."""
    changed = [field.name for field in dataclasses.fields(pattern) if getattr(pattern, field.name) != default_of(field)]
    return [f"-o {name}" for name in changed if name in config.pattern_options and name not in STEP_OPTION_NAMES]


def default_of(field: dataclasses.Field[object]) -> object:
    return field.default if field.default_factory is dataclasses.MISSING else field.default_factory()
