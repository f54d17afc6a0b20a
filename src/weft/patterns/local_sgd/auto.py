"""The choice of local SGD's options for ``every=auto``. docs/internals.md gives the reasons for its rules."""

from __future__ import annotations

import dataclasses
import itertools
import math
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any, NamedTuple

from weft.codecs.spec import NONE, delays_updates
from weft.cost import LinkSpeed
from weft.engine.facts import Facts, OptimizerFacts
from weft.engine.gradients.compression_plan import CompressionPlan
from weft.engine.optimizers.outer_optimizer import DAMPED, MIN_DAMPED_PERIOD, Outer
from weft.patterns.local_sgd.costs import ROUNDS
from weft.patterns.local_sgd.settings import LocalSGDOptions

MIN_PERIOD = 5
PERIOD = 10
LONG_PERIOD = 20
MIN_ROUNDS = 10  # a run that would have fewer gets a shorter period
DILOCO_ROUNDS = 40  # DiLoCo's high momentum needs about this many long periods to pay off
MAX_GAIN = 5.0  # the most by which outer momentum otherwise lengthens a steady step
OUTER_LR = 0.7
MIN_ALPHA = 0.25  # with less, the merge after a delay hardly shortens an outer step
ADAM = ("Adam", "AdamW")
FRAGMENTS = (2, 4, 1)  # more take less bandwidth each, but each has the link's latency
MARGIN = 1.25  # for errors in the measurements
MAX_OVERHEAD = 0.1  # the share of a step that rounds may add, for the sake of milder options


#: Returns the time to average one fragment, given the codec, the number of fragments and the link.
TimeRound = Callable[[str, int, LinkSpeed], float]


class CodecTraits(NamedTuple):
    max_delay: float  # the longest that is preferable to the next codec, as a part of the period
    s_per_byte: float  # a CPU core's approximate time to encode and decode a delta
    is_near_lossless: bool = False


#: The candidates, least lossy first.
CODECS = {
    NONE: CodecTraits(max_delay=0.1, s_per_byte=0.0, is_near_lossless=True),
    "int8": CodecTraits(max_delay=0.2, s_per_byte=1e-9, is_near_lossless=True),
    "topk:0.5:int2": CodecTraits(max_delay=0.3, s_per_byte=30e-9),
    "sign": CodecTraits(max_delay=0.3, s_per_byte=2e-9),
}


class SyncSchedule(NamedTuple):
    options: dict[str, Any]
    round_s: float  # the time to average one fragment
    overhead_s: float  # per step, for waiting and encoding
    speed: LinkSpeed  # of the link that its rounds take


def choose_options(
    given: Mapping[str, Any], facts: Facts, steps: int, workers: int, islands: int, pause_every: int
) -> tuple[dict[str, Any], str]:
    """Return the mildest options with which rounds add little to a step, and the reason.

    Args:
        given: The options that the user has set. They are kept.
        facts: The results of the preflight. Its machines have no link on one host.
        steps: The number of local steps in the run.
        workers: The number of full models' deltas in a round.
        islands: The number of models that train independently.
        pause_every: The steps between evaluations or saves, each of which adds a round unless rounds overlap.
    """
    preferred = LONG_PERIOD if suits_diloco(facts.optimizer, steps) else min(PERIOD, steps // MIN_ROUNDS)
    every = max(preferred, MIN_PERIOD, given.get("fragments", 1), given.get("delay_steps", 0) + 1)
    options: dict[str, Any] = {"every": every, "compress": NONE}
    why = "rounds on one host are too fast to be worth hiding"
    if speed := facts.machines.link:
        allowed_s = MAX_OVERHEAD * facts.profile.step_s
        time_round = partial(round_seconds, facts, workers)
        candidates = schedules(every, pause_every, given, facts, time_round, speed)
        # Take the first candidate within the allowed overhead, or else the cheapest.
        options, round_s, overhead_s, speed = min(candidates, key=lambda each: max(each.overhead_s, allowed_s))
        why = (
            f"at {8e-6 * speed.bytes_per_s:.1f} Mbit/s, a round takes {1e3 * round_s:.1f} ms and a step "
            f"{1e3 * facts.profile.step_s:.1f} ms"
        )
        if overhead_s > allowed_s:
            why += ", so workers may still wait; a longer period and delay would hide more, but raise the loss"
    elif "alpha" in given:
        options["delay_steps"] = 1

    chosen = {"fragments": 1, "delay_steps": 0, "alpha": LocalSGDOptions.alpha, **options, **given}
    is_streaming = chosen["fragments"] > 1 or chosen["delay_steps"] > 0
    period = chosen["every"] if is_streaming else min(chosen["every"], pause_every)
    is_delayed = chosen["delay_steps"] > 0 and chosen["alpha"] >= MIN_ALPHA
    if not delays_updates(chosen["compress"]):  # outer momentum would amplify stale updates
        options["outer"] = dataclasses.asdict(choose_outer(facts.optimizer, islands, steps, period, is_delayed))
    return {name: value for name, value in options.items() if name not in given}, why


def suits_diloco(inner: OptimizerFacts, steps: int) -> bool:
    return inner.name in ADAM and steps >= DILOCO_ROUNDS * LONG_PERIOD


def choose_outer(inner: OptimizerFacts, islands: int, steps: int, every: int, is_delayed: bool) -> Outer:
    """Return the outer optimizer that makes up for the shrinking of the islands' steps when they are averaged."""
    if islands == 1 or every < MIN_PERIOD:
        return Outer()
    rounds = steps / every
    if suits_diloco(inner, steps) and every >= LONG_PERIOD and rounds >= DILOCO_ROUNDS:
        return Outer.presets["streaming" if is_delayed else "diloco"]
    if inner.name == "SGD" and inner.has_momentum:
        return DAMPED if every >= MIN_DAMPED_PERIOD and rounds >= MIN_ROUNDS else Outer()
    if inner.name not in (*ADAM, "SGD"):
        return Outer()

    # Adam divides by the noise of its own batch, which is sqrt(islands) times that of the global batch. The outer
    # optimizer lengthens a steady step by lr / (1 - momentum), but overshoots if there are few rounds.
    gain = min(math.sqrt(islands), math.sqrt(rounds) / 2, MAX_GAIN)
    if gain <= 1:
        return Outer()
    if is_delayed:  # the merge after a delay halves each outer step
        return Outer(lr=1.0, momentum=round(1 - 0.5 / gain, 2), nesterov=True)
    return Outer(lr=OUTER_LR, momentum=round(1 - OUTER_LR / gain, 2), nesterov=True)


def schedules(
    shortest: int, pause_every: int, given: Mapping[str, Any], facts: Facts, time_round: TimeRound, speed: LinkSpeed
) -> Iterator[SyncSchedule]:
    """Yield the candidates, mildest first."""
    # Top-k is packed on the CPU.
    codecs = [codec for codec in CODECS if facts.machines.device == "cpu" or "topk" not in codec]
    for every in sorted({shortest, max(shortest, PERIOD), max(shortest, LONG_PERIOD)}):
        if "alpha" not in given and every <= pause_every:
            for codec in (codec for codec in codecs if CODECS[codec].is_near_lossless):
                yield rate_schedule(every, codec, 1, {"delay_steps": 0, **given}, facts, time_round, speed)
        for codec, fragments in itertools.product(codecs, FRAGMENTS):
            yield rate_schedule(every, codec, fragments, given, facts, time_round, speed)


def rate_schedule(
    every: int,
    codec: str,
    fragments: int,
    given: Mapping[str, Any],
    facts: Facts,
    time_round: TimeRound,
    speed: LinkSpeed,
) -> SyncSchedule:
    """Choose a candidate's delay, and predict its cost.

    Args:
        every: The averaging period in steps.
        given: The options that override the codec, fragments and delay.
    """
    fragments = given.get("fragments", min(fragments, sum(p.trainable for p in facts.model.params)))
    if fragments > 1 or given.get("delay_steps") != 0:
        speed = facts.machines.named_links.get(ROUNDS, speed)
    round_s = time_round(given.get("compress", codec), fragments, speed)
    needed = math.ceil(MARGIN * round_s / facts.profile.step_s) + 1  # a spare step absorbs the workers' jitter
    delay = given.get("delay_steps", min(needed, math.ceil(CODECS[codec].max_delay * every)))
    hidden_s = min(delay, every / fragments) * facts.profile.step_s
    period_overhead_s = max(0.0, MARGIN * round_s - hidden_s) * fragments
    if facts.machines.device == "cpu" and "compress" not in given:  # encoding competes with training for the cores
        period_overhead_s += CODECS[codec].s_per_byte * facts.model.trainable_bytes
    options = {"every": every, "fragments": fragments, "delay_steps": delay, "compress": codec}
    return SyncSchedule(options, round_s, period_overhead_s / every, speed)


def round_seconds(facts: Facts, workers: int, codec: str, fragments: int, speed: LinkSpeed) -> float:
    """Predict the time to average one fragment."""
    sums = [facts.model.trainable_bytes]
    direct: list[int] = []  # the payloads that a worker sends to each other one
    if codec != NONE:
        sums, gathered, scattered = CompressionPlan.of_deltas(codec, facts).collectives(workers)
        direct = gathered + scattered
    nbytes = (workers - 1) * (2 * sum(sums) / workers + sum(direct))
    # Tensors are not split.
    largest = max(p.nbytes for p in facts.model.params if p.trainable) / facts.model.trainable_bytes
    return len(sums + direct) * speed.latency_s + max(1 / fragments, largest) * nbytes / speed.bytes_per_s
