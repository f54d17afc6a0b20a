"""The "Plan" section: the run's plan, and its predicted and measured memory."""

from __future__ import annotations

from markupsafe import Markup

from weft.plan import MemberPlan, Plan
from weft.report.formatting import count_members, format_members, plan_examples, plan_length, plan_size
from weft.report.history import Member, Members
from weft.report.html_elements import html_table, note
from weft.report.intervals import MANY_WORKERS
from weft.utils.formatting import format_bytes

MAX_ROWS = 300
MEMORY_NOTE = (
    "Step memory is measured during the first steps, both at the peak of a step and between steps. It excludes what "
    "the process held before it built the model. The process peak also includes the data, Python, libraries, and any "
    "state gathered for checkpoints. On a GPU, step memory counts torch's tensors, and the process peak counts all "
    "memory that torch has reserved."
)


def plan_tables(plan: Plan | None, members: Members) -> Markup:
    """Render the plan. ``members`` holds the measurements of each process."""
    if plan is None:
        return note("The run ended before it was planned.")
    return _answers(plan) + _roles(plan) + _memory(plan, members) + note(MEMORY_NOTE)


def _answers(plan: Plan) -> Markup:
    rows = [
        *plan.answers.items(),
        ("parameters", plan_size(plan)),
        ("length", plan_length(plan)),
        ("examples", plan_examples(plan)),
        *([("learning rate", plan.learning_rate)] if plan.learning_rate else []),
        ("checkpoints", plan.checkpoints),
        *plan.choices.items(),
        *(("note", text) for text in plan.notes),
    ]
    return html_table(["", ""], rows, f"{plan.task} with {plan.pattern} ({plan.tier})")


def _alike(plan: Plan) -> list[list[MemberPlan]]:
    """Return the processes of each row. In a large run, those with the same work and memory share one."""
    groups: dict[object, list[MemberPlan]] = {}
    for m in plan.members:
        key = (m.role, m.does, m.examples_per_step, *m.memory.items())
        groups.setdefault(key if len(plan.members) > MANY_WORKERS else m.member, []).append(m)
    return list(groups.values())[:MAX_ROWS]


def _roles(plan: Plan) -> Markup:
    rows = []
    for group in _alike(plan):
        first = group[0]
        label = count_members(first.role, [m.member for m in group])
        device = first.device if len(group) == 1 else first.device.partition(":")[0]
        rows.append((label, device, first.does, first.examples_per_step or ""))
    return html_table(["process", "device", "responsibility", "examples per step"], rows, "Processes")


def _memory(plan: Plan, members: Members) -> Markup:
    peaks = {key: member.memory.get("peak_bytes", 0) for key, member in members.items()}
    rows = []
    for group in _alike(plan):
        planned = max(group, key=lambda m: peaks.get((m.role, m.member), 0))
        label = format_members(planned.role, [planned.member])
        if len(group) > 1:
            label += f", the highest of {len(group):,}"
        measured = _measured_memory(members.get((planned.role, planned.member)))
        rows.append((label, *_predicted_memory(planned.memory), *measured))
    if plan.host_memory:
        rows.append(("host", *_predicted_memory(plan.host_memory), *_measured_memory(None)))
    columns = ["process", "predicted", "predicted breakdown", "step peak", "between steps", "process peak"]
    return html_table(columns, rows, "Memory")


def _predicted_memory(memory: dict[str, int]) -> tuple[str, str]:
    parts = ", ".join(f"{name} {format_bytes(n)}" for name, n in memory.items() if n)
    return format_bytes(sum(memory.values())), parts


def _measured_memory(member: Member | None) -> tuple[str, str, str]:
    """Format a process's measured memory: its peak during a step, its usage between steps, and its overall peak.

    A value that was not measured is an empty string.
    """
    if member is None:
        return "", "", ""
    in_step, between = (
        format_bytes(member.memory[key]) if key in member.memory else "" for key in ("peak_bytes", "held_bytes")
    )
    process_peak = member.peak("peak_gpu_bytes") or member.peak("peak_rss_bytes")
    return in_step, between, format_bytes(process_peak) if process_peak else ""
