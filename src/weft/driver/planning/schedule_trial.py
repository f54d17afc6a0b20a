"""Chooses the fastest pipeline schedule by timing the most promising candidates before a long run.

Simulated step times are off by a few percent, because they ignore the cost of overlapping communication with compute.
Schedules often differ by less than that, so they have to be timed. The speed of a shared machine fluctuates far more,
so all candidates take turns in the same temporary workers and are compared under the same load. A candidate that is
significantly slower is eliminated. This is racing (Maron and Moore, 1994), with the observed variance in place of a
bound.
"""

from __future__ import annotations

import dataclasses
import math
import statistics
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import msgspec

from weft.clusters.base import LinkSpec, Session, all_reduce_bytes_fn
from weft.clusters.temporary_workers import call_all
from weft.config import PipelineChoice
from weft.driver.planning.auto_choices import Resolved
from weft.engine.facts import Facts
from weft.engine.pattern import Pattern
from weft.errors import DeadlineExceeded, MemberFailed
from weft.events import Event
from weft.job.measurements import (
    MIN_TURNS,
    ScheduleRequest,
    logs_of,
    trial_group_name,
)
from weft.report.exporters import Observer
from weft.utils.formatting import format_seconds
from weft.utils.manual_pages import with_page

MAX_TURNS = 16  # the maximum number of turns
TURN_S = 0.2  # minimum duration of a candidate's turn; short steps are repeated to fill it
START_S = 5.0  # estimated time to start and stop the workers
TRIAL_FRACTION = 0.01  # the fraction of the predicted remaining run time that a trial may take
NO_END_S = 1e9
PROGRESS_S = 10.0  # report progress at this interval even if no candidate was eliminated

#: Returns the links of a pattern's groups.
LinksOf = Callable[[Pattern, Facts], list[LinkSpec]]


def predicted_s(resolved: Resolved, links_of: LinksOf) -> float:
    """Return the predicted seconds per step, or 0 if the pattern makes no prediction."""
    links = links_of(resolved.pattern, resolved.facts)
    step = resolved.pattern.costs.step_time(
        resolved.facts, resolved.config, all_reduce_bytes_fn(links), links[0].transport
    )
    return step.whole_s if step is not None else 0.0


def pays(resolved: Resolved, links_of: LinksOf, steps: int) -> bool:
    """Return True if the candidate schedules should be timed before training.

    Unless the user forces or disables the trial, it runs if there are several candidates and timing them would take
    only a small fraction of the remaining ``steps``.
    """
    pattern = resolved.pattern
    if pattern.placement.trial_mode == "never" or steps < 2:
        return False
    contenders = pattern.placement.candidates(resolved.facts, resolved.config.workers)
    if pattern.placement.trial_mode == "always":
        return bool(contenders)
    step_s = predicted_s(resolved, links_of)
    shortest_s = START_S + len(contenders) * (2 * step_s + MIN_TURNS * max(step_s, TURN_S))  # a first step takes 2x
    return len(contenders) > 1 and shortest_s <= TRIAL_FRACTION * steps * step_s


def decide(
    resolved: Resolved, links_of: LinksOf, total_steps: int, steps: int, session: Session, observer: Observer
) -> Resolved:
    """Time the candidate pipeline schedules, and return a copy of ``resolved`` that uses the fastest one.

    ``steps`` is the number of steps left in the run. A candidate that fails is skipped with a warning. The exception is
    the first candidate, which would be used without a trial: its MemberFailed or DeadlineExceeded is raised.
    """
    contenders = resolved.pattern.placement.candidates(resolved.facts, resolved.config.workers)
    step_s = predicted_s(resolved, links_of)
    until = time.monotonic() + (
        NO_END_S if resolved.pattern.placement.trial_mode == "always" else TRIAL_FRACTION * steps * step_s
    )
    timings: dict[int, list[float]] = {}  # each candidate's step time in each turn
    waiting = list(range(len(contenders)))
    alone = False
    longest = 0.0
    each = math.ceil(TURN_S / step_s) if step_s else 1
    turns = MAX_TURNS if len(contenders) > 1 else MIN_TURNS

    def say(kind: str, text: str) -> None:
        observer.on_event(Event(kind=kind, role="driver", values={"text": text}))

    while waiting and time.monotonic() + longest <= until:
        begun = time.monotonic()
        among = waiting[:1] if alone else waiting
        request = ScheduleRequest(
            config=resolved.config,
            facts=resolved.facts,
            contenders=[contenders[k] for k in among],
            total_steps=max(total_steps, 2 + each * turns),  # the trial may be longer than a short run
            steps=each,
            turn_s=each * step_s,
            turns=turns,
            seconds=until - begun - START_S,
        )
        try:
            step_times = try_out(resolved, request, links_of, session, observer)
        except (MemberFailed, DeadlineExceeded) as error:
            if session.change:  # a lost host is not the fault of a candidate
                raise
            if len(among) > 1:  # separate trials show which candidate fails
                say("trying", f"trying each candidate separately, because they failed together: {error}")
                alone = True
                longest = time.monotonic() - begun
                continue
            if among == [0]:
                raise
            text = (
                f"{resolved.pattern.placement.describe(contenders[among[0]])} is skipped, because its trial failed: "
                f"{error}"
            )
            say("warning", with_page(text, "pipeline"))
            step_times = []
        timings |= zip(among, step_times, strict=False)
        longest = max(longest, time.monotonic() - begun)
        waiting = waiting[max(1, len(step_times)) :]
    return with_choice(resolved, contenders, steps_of(timings)) if timings else resolved


def try_out(
    resolved: Resolved, request: ScheduleRequest, links_of: LinksOf, session: Session, observer: Observer
) -> list[list[float]]:
    """Run one trial, and return each candidate's step time in each turn.

    If the candidates do not all fit in memory together, only the first few are timed.
    """
    timings: list[list[float]] = []
    last_shown: tuple[list[int], float] = [], 0.0  # the candidates in the last progress message, and its time

    names = [resolved.pattern.placement.describe(one) for one in request.contenders]

    def say(remaining: Sequence[int], what: str) -> None:
        text = f"trying {', '.join(names[k] for k in remaining)}: {what}"
        observer.on_event(Event(kind="trying", role="driver", values={"text": text}))

    def on_message(message: dict[str, Any]) -> None:
        nonlocal last_shown
        if "first" in message:
            say([message["first"]], "first step")
        elif "remaining" in message:
            if message["remaining"] != last_shown[0] or time.monotonic() > last_shown[1] + PROGRESS_S:
                last_shown = message["remaining"], time.monotonic()
                say(message["remaining"], f"timing round {message['turn']} of at most {request.turns}")
        else:
            timings.extend(message["seconds"])

    call_all(
        session,
        observer,
        "weft.runtime.benchmark:time_candidates",
        msgspec.to_builtins(request),
        trial_links(resolved, request, links_of),
        on_message,
        doing=f"in a trial of {', '.join(names)} (-o trial=never disables trials)",
        silence_s=math.inf,  # no timeout: the model may be slow, and the user can interrupt
    )
    return timings


def trial_links(resolved: Resolved, request: ScheduleRequest, links_of: LinksOf) -> list[LinkSpec]:
    """Return the links needed to time all candidate schedules in one set of workers.

    The candidates share one link per process group, with enough buffer space for all of them. Links for background
    communication (``aside``) are not shared.
    """
    links: dict[Any, LinkSpec] = {}
    for k, config in enumerate(request.configs):
        for link in links_of(resolved.pattern.for_run(config), request.facts):
            name = trial_group_name(k, link.group, link.aside)
            before = links.get((name, link.members))
            nbytes = link.nbytes + (before.nbytes if before else 0)
            links[name, link.members] = dataclasses.replace(link, group=name, nbytes=nbytes, port=0)
    return list(links.values())


# -- statistics


def steps_of(timings: Mapping[int, Sequence[float]]) -> dict[int, float]:
    """Return each candidate's seconds per step, adjusted for changes in the machine's speed during the trial."""
    logs, pace = logs_of(timings)
    usual = statistics.median(pace)
    return {k: math.exp(usual + statistics.fmean(turns)) for k, turns in logs.items()}


def with_choice(resolved: Resolved, contenders: Sequence[PipelineChoice], seconds: Mapping[int, float]) -> Resolved:
    """Return a copy of ``resolved`` that uses the fastest candidate. ``seconds`` holds the step times by index."""
    request = sorted(seconds, key=seconds.__getitem__)
    descriptions = [
        format_seconds(seconds[request[0]]),
        *(f"{resolved.pattern.placement.describe(contenders[k])} {format_seconds(seconds[k])}" for k in request[1:]),
    ]
    first = contenders[request[0]]
    why = f"step time in a trial before the run: {'; '.join(descriptions)}; {first.why}"
    config = resolved.config.with_pipeline_choice(msgspec.structs.replace(first, why=why))
    return dataclasses.replace(
        resolved,
        config=config,
        pattern=resolved.pattern.for_run(config),
        new_measurements={**(resolved.new_measurements or {}), **msgspec.to_builtins(config.measured)},
        tried_s=seconds[request[0]],
    )
