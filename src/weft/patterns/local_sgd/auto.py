"""The choice of local SGD's options for ``every=auto``. Its limits come from the runs in docs/benchmarks.md."""

from __future__ import annotations

import itertools
import math
from collections.abc import Mapping
from typing import Any

from weft.codecs.spec import NONE
from weft.cost import LinkSpeed
from weft.engine.facts import Facts
from weft.engine.gradients.compression_plan import CompressionPlan

PERIOD = 20
MIN_PERIOD = 5
MIN_ROUNDS = 40  # outer momentum needs about this many full periods to pay off
FRAGMENTS = (2, 4, 1)  # more take less bandwidth each, but each has the link's latency
#: The codecs, least lossy first, each with the longest delay that is preferable to the next, as a part of the period.
CODECS = {NONE: 0.1, "topk:0.5:int2": 0.3, "sign": 0.3}
MARGIN = 1.25  # for encoding, and for errors in the measurements


def choose_options(
    given: Mapping[str, Any], facts: Facts, steps: int, workers: int, speed: LinkSpeed | None
) -> tuple[dict[str, Any], str]:
    """Return the mildest options that hide a round behind computation, and the reason.

    Args:
        given: The options that the user has set. They are kept.
        steps: The number of local steps in the run.
        workers: The number of full models' deltas in a round.
        speed: The speed of the link, or None on one host.
    """
    shortest = max(MIN_PERIOD, given.get("fragments", 1), given.get("delay_steps", 0) + 1)
    every = max(shortest, min(PERIOD, steps // MIN_ROUNDS))
    options: dict[str, Any] = {"every": every, "compress": NONE}
    why = "rounds on one host are too fast to be worth hiding"
    if speed is not None:
        # A short run prefers a short period, unless that makes the workers wait. Of equal candidates, the first wins.
        periods = (every, max(every, PERIOD))
        codecs = [codec for codec in CODECS if facts.device == "cpu" or "topk" not in codec]  # it is packed on the CPU
        candidates = itertools.product(periods, codecs, FRAGMENTS)
        rated = (rate_schedule(*each, given, facts, workers, speed) for each in candidates)
        wait_s, round_s, options = min(rated, key=lambda each: each[0])
        why = (
            f"at {8e-6 * speed.bytes_per_s:.1f} Mbit/s, a fragment takes {1e3 * round_s:.1f} ms and a step "
            f"{1e3 * facts.step_s:.1f} ms"
        )
        if wait_s:
            why += ", so workers may still wait; a longer period and delay would hide more, but raise the loss"
    elif "alpha" in given:
        options["delay_steps"] = 1

    if steps < MIN_ROUNDS * max(every, PERIOD):
        why += "; in a run this short, allreduce with --compress auto is likely to reach a lower loss"
    elif facts.optimizer.name in ("Adam", "AdamW"):
        # The merge after a delay halves each outer step, which the higher rate of "streaming" makes up for.
        is_delayed = (options | dict(given)).get("delay_steps")
        options["outer"] = "streaming" if is_delayed else "diloco"
    return {name: value for name, value in options.items() if name not in given}, why


def rate_schedule(
    every: int, codec: str, fragments: int, given: Mapping[str, Any], facts: Facts, workers: int, speed: LinkSpeed
) -> tuple[float, float, dict[str, Any]]:
    """Return the predicted wait per step, the time of a fragment's round, and the options including the delay.

    Args:
        every: The averaging period in steps.
        given: The options that the user has set. They override the codec, fragments and delay in the prediction.
    """
    fragments = given.get("fragments", min(fragments, sum(p.trainable for p in facts.params)))
    round_s = round_seconds(given.get("compress", codec), fragments, facts, workers, speed)
    needed = math.ceil(MARGIN * round_s / facts.step_s) + 1  # a spare step absorbs the workers' jitter
    delay = given.get("delay_steps", min(needed, math.ceil(CODECS[codec] * every)))
    hidden_s = min(delay, every / fragments) * facts.step_s
    wait_s = max(0.0, MARGIN * round_s - hidden_s) * fragments / every
    return wait_s, round_s, {"every": every, "fragments": fragments, "delay_steps": delay, "compress": codec}


def round_seconds(codec: str, fragments: int, facts: Facts, workers: int, speed: LinkSpeed) -> float:
    """Predict the time to average one fragment."""
    sums = [facts.trainable_bytes]
    direct: list[int] = []  # the payloads that a worker sends to each other one
    if codec != NONE:
        sums, gathered, scattered = CompressionPlan(codec, facts, of_gradients=False).collectives(workers)
        direct = gathered + scattered
    nbytes = (workers - 1) * (2 * sum(sums) / workers + sum(direct))
    largest = max(p.nbytes for p in facts.params if p.trainable) / facts.trainable_bytes  # tensors are not split
    return len(sums + direct) * speed.latency_s + max(1 / fragments, largest) * nbytes / speed.bytes_per_s
