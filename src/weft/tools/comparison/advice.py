"""Recommends the fastest pattern of a comparison, and explains why it won and whether its lead exceeds the noise."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

import msgspec

from weft.report.formatting import format_count, format_metric, format_share
from weft.report.measurement import Goal
from weft.tools.comparison.goal import is_meaningless
from weft.tools.comparison.noise import metric_noise
from weft.tools.comparison.results import Advice, Row, Spread
from weft.utils.formatting import format_bytes, format_seconds

MIN_NOISE = 0.05  # as a fraction of the time to the goal
#: The noise assumed for a single run: a fraction of its time, plus seconds.
SINGLE_RUN_NOISE = 0.15
NOISE_S = 0.4
MIN_NOTABLE_RATIO = 1.15  # a smaller ratio is not reported as a reason for winning
NO_QUALITY = "Model quality was not compared, because the script reports no metric. Add --metric to compare it."
NOT_VALIDATED = "Model quality was not compared, because the task has no validation set."
GAIN_IS_NOISE = "Any gain is within the noise."


class Contender(NamedTuple):
    row: Row
    seconds: Spread
    examples: float
    settled_s: float = 0.0  # when the metric last regained the goal, if it fluctuates around it
    near_s: float = math.inf  # when the metric came within its noise of the goal
    has_missed: bool = False  # if so, the other fields also describe when it came that near

    @property
    def timing_noise(self) -> float:
        """The run-to-run variation of the time to the goal, as a fraction of that time."""
        if len(self.row.trials) < 2:
            return SINGLE_RUN_NOISE + NOISE_S / max(self.seconds.middle, NOISE_S)
        return max(MIN_NOISE, ratio(self.seconds.high - self.seconds.low, self.seconds.middle))

    @property
    def noise(self) -> float:
        return max(self.timing_noise, ratio(self.settled_s, self.seconds.middle) - 1)

    def arrival(self, goal: Goal) -> str:
        verb = "comes within the noise of" if self.has_missed else "reaches"
        return f"{verb} {goal} in {format_seconds(self.seconds.middle)}"


def ratio(value: float, reference: float) -> float:
    return value / max(reference, 1e-9)


def contender(row: Row, goal: Goal, margin: float = 0.0) -> Contender:
    """Measure a row against the goal, which it may miss by ``margin``."""
    near = msgspec.structs.replace(goal, value=goal.value - goal.sign * margin)
    has_missed = not math.isfinite(row.seconds_to(goal).high)
    met = near if has_missed else goal
    near_s = row.seconds_to(near).middle
    return Contender(
        row, row.seconds_to(met), row.examples_to(met).middle, row.seconds_to_settle(met), near_s, has_missed
    )


def speedup_over(first: Contender, other: Contender) -> float:
    if first.has_missed or other.has_missed:
        return ratio(other.near_s, first.near_s)
    return ratio(other.seconds.middle, first.seconds.middle)


def is_tied(first: Contender, other: Contender, max_timing_noise: float = math.inf) -> bool:
    """Return True if noise can explain the lead of ``first``.

    The metric's noise can explain why it needed fewer examples, but not a higher throughput.
    """
    tolerated = 1 + min(max(first.timing_noise, other.timing_noise), max_timing_noise)
    lead = ratio(other.near_s, first.near_s)
    if not other.has_missed:
        lead = min(lead, ratio(other.seconds.middle, first.seconds.middle))
    may_be_luck = other.near_s <= max(tolerated * first.seconds.middle, first.settled_s)
    return lead <= tolerated or (may_be_luck and throughput(first.row) <= tolerated * throughput(other.row))


def break_tie(tied: Sequence[Row], text: str) -> Advice:
    """Recommend the simplest exact row, or the first one if none is exact."""
    exact = [row for row in tied if row.is_exact]
    winner = min(exact, key=lambda row: (row.pattern != "allreduce", len(row.options)), default=tied[0])
    if exact:
        text += f" Use {winner.entry}, the simplest exact pattern in this tie."
    runner_up = next(row for row in tied if row is not winner)
    return Advice(winner=winner.entry, text=text, runner_up=runner_up.entry, is_close=True)


def contradiction(leader: Row, other: Row, goal: Goal) -> str:
    """Explain how ``other`` ended both sooner and better than the row that reached the goal first, or return "".

    A lead at the user's own target stands, unless the leader missed that target again later.
    """
    has_lasted = goal.is_reached(leader.at_end(goal.metric).middle) and not leader.seconds_to_settle(goal)
    if leader.stopped or other.stopped or (goal.asked and has_lasted):
        return ""
    leader_s, other_s = (row.spread("seconds").middle for row in (leader, other))
    leader_value, other_value = (row.at_end(goal.metric).middle for row in (leader, other))
    if not (other_s < leader_s and goal.sign * (other_value - leader_value) > 0):
        return ""
    return (
        f"finishes in {format_seconds(other_s)} with {goal.metric} {format_metric(other_value)}, and {leader.entry} in "
        f"{format_seconds(leader_s)} with {format_metric(leader_value)}. "
        f"That {leader.entry} reaches {goal} first may be noise"
    )


def advise(rows: Sequence[Row], goal: Goal | None) -> Advice:
    measured = [row for row in rows if row.trials]
    if goal is None or not measured:
        return Advice(winner="", text="No run finished, so no pattern can be recommended.")
    if is_meaningless(measured, goal):
        return Advice(
            winner="",
            text=f"No pattern is recommended, because none improved {goal.metric} by more than its noise after the "
            "first evaluation. Change the budget or the learning rate, validate on more data, or set --target.",
        )
    margin = metric_noise(measured, goal)
    racers = [contender(row, goal, margin) for row in measured]
    if all(racer.has_missed for racer in racers):
        return Advice(winner="", text=describe_missed_goal(measured, goal))
    arrived = [racer for racer in racers if math.isfinite(racer.seconds.high)]
    arrived.sort(key=lambda racer: (racer.has_missed, racer.seconds.middle))
    advice = _rank(arrived, measured, goal)
    # The default goal can get harder after a pattern was stopped, so the winner may have needed more time than the
    # stopped pattern was given.
    cut_short = [
        racer.row.entry
        for racer in racers
        if racer.row.stopped
        and math.isinf(racer.seconds.middle)
        and racer.row.trials[-1].evaluations[-1].seconds < arrived[0].seconds.middle
    ]
    if not cut_short:
        return advice
    caveat = f"{', '.join(cut_short)} might be faster if not stopped early. Raise --max-slowdown to find out."
    return msgspec.structs.replace(advice, text=f"{advice.text} {caveat}")


def advise_by_throughput(rows: Sequence[Row], is_script: bool = True) -> Advice:
    """Recommend the pattern with the highest throughput, for a script or a task that reports no metric."""
    if not (measured := sorted((row for row in rows if row.trials), key=lambda row: -throughput(row))):
        return advise(rows, None)
    first, *others = measured
    text = f"{first.entry} has the highest throughput, {format_count(throughput(first))} examples/s"
    if others:
        text += f", and {others[0].entry} is next with {format_count(throughput(others[0]))}"
    why = NO_QUALITY if is_script else NOT_VALIDATED
    if tied := [row for row in others if throughput(first) < (1 + SINGLE_RUN_NOISE) * throughput(row)]:
        return break_tie([first, *tied], f"{text}, a difference that may be noise. {why}")
    return Advice(winner=first.entry, text=f"{text}. {why}", runner_up=others[0].entry if others else "")


def throughput(row: Row) -> float:
    return row.spread("examples_per_s").middle


def against_baseline(
    advice: Advice, rows: Sequence[Row], baseline: Row | None, goal: Goal | None, is_script: bool = True
) -> Advice:
    """Add the winner's speedup to ``advice``, or recommend one process if distributing does not pay.

    Args:
        baseline: The results of training in one process.
        goal: The goal whose time is compared, or None to compare throughput.
    """
    if baseline is None or not baseline.trials:
        return advice
    winner = next((row for row in rows if row.entry == advice.winner), None)
    if goal is None:
        if winner is None:
            return advice
        return _compare_throughput(advice, rows, winner, baseline, is_script)
    if is_meaningless(rows, goal):
        return advice
    if winner is not None:
        return _compare_time_to_goal(advice, rows, winner, baseline, goal)
    alone = contender(baseline, goal)
    if not math.isfinite(alone.seconds.high):
        return advice
    return _use_one_process(advice, f"it {alone.arrival(goal)}, and no pattern reaches that goal within the budget.")


def _compare_throughput(advice: Advice, rows: Sequence[Row], winner: Row, baseline: Row, is_script: bool) -> Advice:
    speedup = ratio(throughput(winner), throughput(baseline))
    highest = max(throughput(row) for row in rows if row.trials)
    pays = highest > (1 + SINGLE_RUN_NOISE) * throughput(baseline)
    if pays and speedup > 1:
        return _with_speedup(advice, speedup, SINGLE_RUN_NOISE)

    why = (
        f"it trains on {format_count(throughput(baseline))} examples/s, and the best pattern, {winner.entry}, "
        f"trains on {format_count(throughput(winner))} examples/s."
    )
    if pays or speedup > 1:
        why += f" {GAIN_IS_NOISE}"
    caveat = NO_QUALITY if is_script else NOT_VALIDATED
    return _use_one_process(advice, f"{why} {caveat}")


def _compare_time_to_goal(advice: Advice, rows: Sequence[Row], winner: Row, baseline: Row, goal: Goal) -> Advice:
    margin = metric_noise([*rows, baseline], goal)
    alone = contender(baseline, goal, margin)
    if not math.isfinite(alone.seconds.high):
        text = f"{advice.text} One process does not reach that goal within the budget."
        return msgspec.structs.replace(advice, text=text)

    # Prefer the leaders that are clearly faster than one process, and among those the winner.
    leaders = [contender(row, goal, margin) for row in rows if row.entry in advice.leaders]
    paying = [leader for leader in leaders if not is_tied(leader, alone, SINGLE_RUN_NOISE)]
    fastest = min(paying or leaders, key=lambda leader: (leader.has_missed, leader.seconds.middle))
    best = next((leader for leader in paying if leader.row is winner), fastest)
    if paying and best.row is not winner:  # the winner of the tie gains nothing over one process
        text = f"Use {best.row.entry}: it {best.arrival(goal)}. Its lead over {winner.entry} may be noise."
        advice = Advice(winner=best.row.entry, text=text, runner_up=winner.entry, is_close=True)

    speedup = speedup_over(best, alone)
    if speedup > 1:
        if evidence := contradiction(best.row, baseline, goal):
            return _use_one_process(advice, f"it {evidence}.")
        if paying:
            return _with_speedup(advice, speedup, noise=max(alone.noise, best.noise))

    why = f"it {alone.arrival(goal)}, and the best pattern, {best.row.entry}, {best.arrival(goal)}."
    if paying or speedup > 1:
        why += f" {GAIN_IS_NOISE}"
    return _use_one_process(advice, why)


def _with_speedup(advice: Advice, speedup: float, noise: float) -> Advice:
    text = f"{advice.text} The speedup over one process is {speedup:.3g}x"
    if speedup <= 1 + noise:
        text += ", which these runs are too short or too noisy to confirm"
    return msgspec.structs.replace(advice, text=f"{text}.")


def _use_one_process(advice: Advice, why: str) -> Advice:
    return msgspec.structs.replace(advice, text=f"Use one process: {why}", use_one_process=True)


def with_shortfall(advice: Advice, rows: Sequence[Row], goal: Goal | None) -> Advice:
    """Add by how much the recommended row ends worse than the best one. ``rows`` include the single process."""
    if goal is None or not advice.leaders:
        return advice
    ends = {row.entry: end for row in rows if math.isfinite(end := row.at_end(goal.metric).middle)}
    chosen = advice.leaders[0]
    best = max(ends, key=lambda entry: goal.sign * ends[entry], default=chosen)
    if chosen not in ends or format_metric(ends[chosen]) == format_metric(ends[best]):
        return advice
    gap = abs(ends[chosen] - ends[best])
    text = f"{advice.text} The final {goal.metric} of {chosen} is {gap:.3g} worse than that of {best}"
    text += ", which is within the noise." if gap <= metric_noise(rows, goal) else "."
    return msgspec.structs.replace(advice, text=text)


def _rank(arrived: Sequence[Contender], measured: Sequence[Row], goal: Goal) -> Advice:
    """Recommend the fastest pattern, or report a tie if its lead over another one is within the noise.

    ``arrived`` holds the patterns that reached the goal, fastest first, and then those that nearly did.
    """
    first, *others = arrived
    tied = [other for other in others if is_tied(first, other)]
    tied_rows = [each.row for each in (first, *tied)]
    if better := [other.row for other in others if contradiction(first.row, other.row, goal)]:
        evidence = contradiction(first.row, better[0], goal)
        return break_tie([*better, *tied_rows], f"Too close to call: {better[0].entry} {evidence}.")
    if tied:
        second = tied[0]
        why = "This difference is within the noise of the times and the metric."
        if min(len(first.row.trials), len(second.row.trials)) < 2 and not second.has_missed:
            why = "With a single run, this difference may be noise. Use --rounds 3 to find out."
        facts = f"{first.row.entry} {first.arrival(goal)}, and {second.row.entry} {second.arrival(goal)}"
        return break_tie(tied_rows, f"Too close to call: {facts}. {why}")

    text = f"Use {first.row.entry}: it {first.arrival(goal)}"
    if all(other.has_missed for other in others):
        alone = "" if len(measured) == 1 else ", and no other pattern reaches that goal within the budget"
        if any(row.stopped for row in measured):
            alone = ", and no other pattern reached that goal before it finished or was stopped"
        return Advice(winner=first.row.entry, text=f"{text}{alone}.")
    second = others[0]
    speedup = ratio(second.seconds.middle, first.seconds.middle)
    runner_up_time = format_seconds(second.seconds.middle)
    text += (
        f", {speedup:.3g}x faster than the runner-up, {second.row.entry} ({runner_up_time}). {reason(first, second)}"
    )
    return Advice(winner=first.row.entry, text=text, runner_up=second.row.entry)


def describe_missed_goal(rows: Sequence[Row], goal: Goal) -> str:
    ends = {row.entry: row.best(goal).middle for row in rows}
    known = {entry: end for entry, end in ends.items() if math.isfinite(end)}
    if not known:
        return f"No pattern reached {goal}, because all of them diverged. Lower the learning rate."
    nearest, *others = sorted(known, key=lambda entry: known[entry], reverse=goal.direction == "max")
    rest = "".join(f", {entry} {format_metric(known[entry])}" for entry in others)
    return (
        f"No pattern reached {goal} within the budget. Best values: {nearest} {format_metric(known[nearest])}{rest}. "
        "Increase --epochs or --steps, or set an easier --target."
    )


def reason(first: Contender, second: Contender) -> str:
    """Explain in one sentence why ``first`` reached the goal before ``second``.

    The explanation compares their throughput and the number of examples that each needed.
    """
    name = first.row.entry
    other = second.row.entry
    fewer = second.examples / first.examples if first.examples else 1.0
    speedup = first.row.spread("examples_per_s").middle / max(second.row.spread("examples_per_s").middle, 1e-9)
    if fewer > max(speedup, MIN_NOTABLE_RATIO):
        return f"It needs only {format_share(1 / fewer)} of the examples that {other} needs."
    if speedup < MIN_NOTABLE_RATIO:
        return "The two differ little in throughput and in the number of examples they need."
    text = f"Its throughput is {speedup:.2g}x as high"
    sent, others = (racer.row.spread("bytes_per_worker").middle for racer in (first, second))
    spent, lost = (overhead_fraction(racer.row) for racer in (first, second))
    if others > (1 + speedup) / 2 * sent and lost > spent:
        text += f", because {other} sends {format_bytes(others)} per worker and {name} only {format_bytes(sent)}"
    elif lost > MIN_NOTABLE_RATIO * spent:
        text += (
            f", because {other} spends {format_share(lost)} of its time communicating and waiting, and {name} only "
            f"{format_share(spent)}"
        )
    return f"{text}."


def overhead_fraction(row: Row) -> float:
    """Return the fraction of the time that is spent communicating and waiting."""
    return row.time.get("communication", 0.0) + row.time.get("waiting", 0.0)
