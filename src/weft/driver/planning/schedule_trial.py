"""Which of several, by trial: predictions name the few that may be quickest, and before a long run temporary workers take steps of each.

A simulation leaves out what it costs to send beside computing: predictions of pipelines are good to some hundredths, and schedules often lie closer
together. So do the paces that a shared machine has from one second to the next, ten times as far apart. Therefore all contenders live in the same members and take
turns of a step: each turn is a race that all run on the same track. Who is surely slower leaves, and the others go on (a race as in Maron and Moore 1994, with the variance that is seen
in place of a bound).
"""

from __future__ import annotations

import dataclasses
import math
import statistics
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import msgspec

from weft.clusters.base import LinkSpec, Session, bytes_by
from weft.codecs.selection import format_time
from weft.config import Config, Settled
from weft.cost import LinkSpeed
from weft.driver.planning.auto_choices import Resolved
from weft.driver.temporary_workers import call_all
from weft.errors import DeadlineExceeded, MemberFailed
from weft.events import Event
from weft.patterns.base import Pattern
from weft.patterns.facts import Facts
from weft.report.exporters import Observer

TURNS = 16  # at most
LEAST = 4  # before anyone leaves
SURE = 2.5  # standard errors that who leaves is behind
TURN_S = 0.2  # at least, of one contender: many steps, where they are short
START_S = 5.0  # of members, besides steps
PART = 0.05  # of the predicted time of what is left of the run, that a trial may take
NO_END_S = 1e9
TELL_S = 10.0  # who goes on, at least so often

#: The links of a pattern's groups, the first with this speed where it is known.
LinksOf = Callable[[Pattern, Facts, LinkSpeed | None], list[LinkSpec]]


class Trial(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """What every member is told. ``steps``: of a turn; ``seconds``: after which no turn begins."""

    config: Config
    facts: Facts
    contenders: list[Settled]
    total_steps: int
    steps: int
    turns: int
    seconds: float


def predicted_s(resolved: Resolved, links_of: LinksOf) -> float:
    """The predicted seconds of a step; 0 if the pattern predicts none."""
    links = links_of(resolved.pattern, resolved.facts, resolved.speed)
    step = resolved.pattern.costs.step_time(resolved.facts, resolved.config, bytes_by(links), links[0].transport)
    return step.whole_s if step is not None else 0.0


def pays(resolved: Resolved, links_of: LinksOf, steps: int) -> bool:
    """Whether there is a choice, and the run is so long that a trial of all is a small part of it. If always asked for, it does."""
    pattern = resolved.pattern
    if pattern.placement.trial_mode == "never" or steps < 2:
        return False
    contenders = pattern.placement.candidates(resolved.facts, resolved.config.workers)
    if pattern.placement.trial_mode == "always":
        return bool(contenders)
    step_s = predicted_s(resolved, links_of)
    trial_s = START_S + len(contenders) * (
        2 * step_s + LEAST * max(step_s, TURN_S)
    )  # the first step takes twice as long
    return len(contenders) > 1 and trial_s <= PART * steps * step_s


def decide(
    resolved: Resolved, links_of: LinksOf, total_steps: int, steps: int, session: Session, observer: Observer
) -> Resolved:
    """With the quickest of the pattern's contenders. ``steps``: that are left of the run. One that fails is left out, and told; MemberFailed or
    DeadlineExceeded if it is what would have been chosen without a trial."""
    contenders = resolved.pattern.placement.candidates(resolved.facts, resolved.config.workers)
    step_s = predicted_s(resolved, links_of)
    until = time.monotonic() + (
        NO_END_S if resolved.pattern.placement.trial_mode == "always" else PART * steps * step_s
    )
    took: dict[int, list[float]] = {}  # by turn
    waiting, alone, longest = list(range(len(contenders))), False, 0.0
    each, turns = math.ceil(TURN_S / step_s) if step_s else 1, TURNS if len(contenders) > 1 else LEAST

    def say(kind: str, text: str) -> None:
        observer.on_event(Event(kind=kind, role="driver", values={"text": text}))

    while waiting and (not took or time.monotonic() + longest <= until):
        begun = time.monotonic()
        among = waiting[:1] if alone else waiting
        order = Trial(
            config=resolved.config,
            facts=resolved.facts,
            contenders=[contenders[k] for k in among],
            total_steps=max(total_steps, 2 + each * turns),  # a short run's trial may be longer than itself
            steps=each,
            turns=turns,
            seconds=until - begun,
        )
        try:
            found = try_out(resolved, order, links_of, session, observer)
        except (MemberFailed, DeadlineExceeded) as error:
            if len(among) > 1:  # whose fault it was, shows then
                say("trying", f"trying each by itself, for side by side they failed: {error}")
                alone = True
                continue
            if among == [0]:
                raise
            say(
                "warning",
                f"{resolved.pattern.placement.describe(contenders[among[0]])} is left out, since its trial failed: {error}",
            )
            found = []
        took |= zip(among, found, strict=False)
        longest = max(longest, time.monotonic() - begun)
        waiting = waiting[max(1, len(found)) :]
    return with_choice(resolved, contenders, steps_of(took))


def try_out(
    resolved: Resolved, order: Trial, links_of: LinksOf, session: Session, observer: Observer
) -> list[list[float]]:
    """Seconds of a step of the first contenders, as many as there was memory for, turn by turn."""
    took: list[list[float]] = []
    told: tuple[list[int], float] = [], 0.0  # who went on, and when it was

    def say(going: Sequence[int], what: str) -> None:
        text = f"trying {', '.join(resolved.pattern.placement.describe(order.contenders[k]) for k in going)}: {what}"
        observer.on_event(Event(kind="trying", role="driver", values={"text": text}))

    def hear(said: dict[str, Any]) -> None:
        nonlocal told
        if "first" in said:
            say([said["first"]], "its first step")
        elif "going" in said:
            if said["going"] != told[0] or time.monotonic() > told[1] + TELL_S:
                told = said["going"], time.monotonic()
                say(said["going"], f"turn {said['turn']} of {order.turns} at most")
        else:
            took.extend(said["seconds"])

    call_all(
        session,
        observer,
        "weft.runtime.benchmark:try_steps",
        msgspec.to_builtins(order),
        links_beside(resolved, order, links_of),
        hear,
        doing=f"in a trial of {', '.join(map(resolved.pattern.placement.describe, order.contenders))} (-o trial=never leaves trials out)",
        silence_s=math.inf,  # a model may be slow; the user sees it, and can interrupt
    )
    return took


def links_beside(resolved: Resolved, order: Trial, links_of: LinksOf) -> list[LinkSpec]:
    """All that contenders need side by side. They share each group's link, with room for all, but for those whose messages travel aside."""
    links: dict[Any, LinkSpec] = {}
    for k, one in enumerate(order.contenders):
        for link in links_of(resolved.pattern, with_settled(order.facts, one), resolved.speed):
            name = group_beside(k, link.group, link.aside)
            before = links.get((name, link.members))
            nbytes = link.nbytes + (before.nbytes if before else 0)
            links[name, link.members] = dataclasses.replace(link, group=name, nbytes=nbytes, port=0)
    return list(links.values())


def group_beside(contender: int, name: str, aside: bool) -> str:
    """The name of a contender's group while several contenders run side by side."""
    return f"{name} ({contender})" if aside else name


# -- who is quicker


def logs_of(took: Mapping[int, Sequence[float]]) -> tuple[dict[int, list[float]], list[float]]:
    """Logarithms of what turns took, against those of the same turn that took all turns; and the mean logarithm of these, by turn."""
    most = max(map(len, took.values()))
    stayed = [turns for turns in took.values() if len(turns) == most]
    pace = [statistics.fmean(map(math.log, turn)) for turn in zip(*stayed, strict=True)]
    return {k: [math.log(s) - p for s, p in zip(turns, pace, strict=False)] for k, turns in took.items()}, pace


def steps_of(took: Mapping[int, Sequence[float]]) -> dict[int, float]:
    """Seconds of a step of each, as if all had run at the usual pace."""
    logs, pace = logs_of(took)
    usual = statistics.median(pace)
    return {k: math.exp(usual + statistics.fmean(turns)) for k, turns in logs.items()}


def going_on(took: Sequence[Sequence[float]], turns: int) -> list[int]:
    """Who takes another turn; nobody, when it is known who is quickest, or all ``turns`` are taken."""
    most = max(map(len, took))
    going = {k: each for k, each in enumerate(took) if len(each) == most}
    if most >= turns:
        return []
    if most < LEAST or len(took) == 1:
        return list(going)
    logs, _ = logs_of(going)
    means = {k: statistics.fmean(each) for k, each in logs.items()}
    apart = sum((value - means[k]) ** 2 for k, each in logs.items() for value in each)
    variance = apart / ((len(going) - 1) * (most - 1))
    behind = SURE * math.sqrt(2 * variance / most)
    left = [k for k, mean in means.items() if mean <= min(means.values()) + behind]
    return left if len(left) > 1 else []


def with_choice(resolved: Resolved, contenders: Sequence[Settled], seconds: Mapping[int, float]) -> Resolved:
    """With the quickest. ``seconds``: of a step, by contender."""
    order = sorted(seconds, key=seconds.__getitem__)
    said = [
        format_time(seconds[order[0]]),
        *(f"{resolved.pattern.placement.describe(contenders[k])} {format_time(seconds[k])}" for k in order[1:]),
    ]
    first = contenders[order[0]]
    settled = msgspec.structs.replace(first, why=f"tried before the run, a step took {'; '.join(said)}; {first.why}")
    measured = resolved.config.measured
    assert measured is not None  # a pipeline that is chosen is recorded
    measured = msgspec.structs.replace(measured, pipeline=settled)
    return dataclasses.replace(
        resolved,
        config=msgspec.structs.replace(resolved.config, measured=measured),
        facts=with_settled(resolved.facts, settled),
        news={**(resolved.news or {}), **msgspec.to_builtins(measured)},
        tried_s=seconds[order[0]],
    )


def with_settled(facts: Facts, settled: Settled) -> Facts:
    assert facts.pipeline is not None
    return msgspec.structs.replace(facts, pipeline=msgspec.structs.replace(facts.pipeline, settled=settled))
