"""The lines that show which layout ``--pattern auto`` has chosen, and why."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from weft.plan import Decision, LayoutPlan
from weft.utils.formatting import format_bytes, format_seconds
from weft.utils.name_lists import abbreviate_names, counted


def decision_lines(decision: Decision) -> list[str]:
    """Return a line about the choice, and one for each candidate. Candidates with the same reason share a line."""
    head = f"Chose {decision.layouts[0].name}. To repeat this choice, use {decision.flags}"
    idle = counted(decision.idle_hosts, "host")
    if decision.idle_names:
        head += f" without {abbreviate_names(decision.idle_names)}. It leaves {idle} idle"
    elif decision.idle_hosts:
        head += f" on the first host, without --hosts or torchrun. It leaves {idle} idle"
    lines = [f"{head}."]
    by_outcome: dict[str, list[str]] = {}
    for layout in decision.layouts:
        by_outcome.setdefault(_outcome(layout), []).append(layout.name)
    lines += [f"{'; '.join(names)}: {outcome}" for outcome, names in by_outcome.items()]
    if decision.is_untested:
        lines.append("These predictions are untested on GPUs.")
    return lines


def _outcome(layout: LayoutPlan) -> str:
    if layout.reason:
        return layout.reason
    job, step = format_seconds(layout.job_s), format_seconds(layout.step_s)
    if not layout.memory_bytes:
        return f"at least {job}, {step} per step"
    text = f"{job}, {step} per step, {format_bytes(layout.memory_bytes)} per worker"
    return text if layout.fits else f"{text}, which may not fit"


def describe_layout(layout: Mapping[str, Any], has_differed: bool = False) -> str:
    """Compare the predicted step time in ``RunResult.layout`` with the measured one, and list the switches.

    Args:
        has_differed: Whether one of the run's checks has found a difference.
    """
    seconds = {"measured": layout["step_s"], "predicted": layout["predicted_step_s"]}
    times = ", ".join(f"{format_seconds(value)} {kind}" for kind, value in seconds.items() if value)
    parts = [layout["name"], times and f"per step {times}"]
    if switches := layout.get("switches"):
        steps = "step" if len(switches) == 1 else "steps"
        numbers = ", ".join(str(each["step"]) for each in switches)
        meaning = "" if has_differed else ", so the model is equivalent but not bit-equal"
        parts.append(f"switched after {steps} {numbers}{meaning}")
    return " · ".join(filter(None, parts))
