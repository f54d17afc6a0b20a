"""Human-readable formatting of the counts, metrics, events and plans that reports show."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any

from weft.events import GROUP, number
from weft.plan import Plan
from weft.utils.formatting import format_bytes, format_seconds, scale_to_unit
from weft.utils.name_lists import counted, format_ranges

Formatter = Callable[[float], str]


def format_bytes_range(sizes: Sequence[float]) -> str:
    """Format the smallest and the largest size, or one size if they look the same."""
    least = format_bytes(min(sizes))
    most = format_bytes(max(sizes))
    return least if least == most else f"{least} to {most}"


def format_metrics(metrics: Mapping[str, float | None], separator: str = "  ") -> str:
    return separator.join(f"{name} {format_metric(number(value))}" for name, value in metrics.items())


def format_count(count: float) -> str:
    """Format a count: 12_345 -> "12,345", 3_260_000 -> "3.26M"."""
    if abs(count) < 100:
        return f"{count:.3g}"
    if abs(count) < 100_000:
        return f"{count:,.0f}"
    value, unit = scale_to_unit(count, ["", "k", "M", "B", "T"])
    return f"{value:g}{unit}"


def format_throughput(examples_per_s: float, steps_per_s: float, tokens_per_s: float = 0.0) -> str:
    """Format the examples and any tokens per second, or the steps per second if the examples are not counted."""
    if tokens_per_s:
        return f"{format_count(examples_per_s)} examples/s · {format_count(tokens_per_s)} tokens/s"
    if examples_per_s:
        return f"{format_count(examples_per_s)} examples/s"
    return f"{format_count(steps_per_s)} steps/s" if steps_per_s else "no throughput measured"


def format_flops(throughput: Mapping[str, float]) -> str:
    """Format the FLOP/s and the MFU of ``RunResult.throughput``, or return "" if it has neither."""
    if "flops_per_s_per_worker" not in throughput:
        return ""
    value, prefix = scale_to_unit(throughput["flops_per_s_per_worker"], ["", "k", "M", "G", "T", "P"])
    text = f"{value:g} {prefix}FLOP/s per worker"
    return f"{text} · MFU {100 * throughput['mfu']:.3g} %" if "mfu" in throughput else text


def format_metric(value: float) -> str:
    """Format with four significant digits. Trailing zeros are kept, so the width is stable: 2.5 -> "2.500"."""
    return f"{value:#.4g}".rstrip(".")


def describe_mean(steps: int) -> str:
    """Return the label of a training loss that averages the last ``steps`` steps."""
    return "last step" if steps == 1 else f"mean of the last {steps} steps"


def format_share(share: float) -> str:
    """Format a fraction as a percentage: 0.724 -> "72 %"."""
    return f"{100 * share:.0f} %"


def format_resize(values: Mapping[str, Any]) -> str:
    """Describe the values of a "resized" event."""
    before = values["before"]
    workers = values["workers"]
    what = f"resized from {before} to {counted(workers, 'worker')}" if before != workers else "moved the processes"
    return " ".join([f"{what}: {values['reason']}.", *values["notes"]])


def format_switch(values: Mapping[str, Any]) -> str:
    """Describe the values of a "switched" event."""
    before = f" instead of {format_seconds(values['step_s_before'])}" if values["step_s_before"] else ""
    gain = f"A step should take {format_seconds(values['predicted_step_s'])}{before}."
    return f"switched to {values['to']}, because {values['reason']}. {gain}"


def format_view(values: Mapping[str, Any]) -> str:
    """Describe a "view" event, which reports the peers or servers that take part after a change in membership."""
    if values.get("is_last"):
        return f"the last model is saved with {format_members('peer', values['members'])}"
    if "members" in values:
        new = f" (new: {format_members('peer', values['new'])})" if values["new"] else ""
        return f"training continues with {format_members('peer', values['members'])}{new} from their averaged model"
    gone = ", ".join(map(str, values["gone"]))
    servers = f"without server {gone}" if gone else "with all servers"
    fewest = min(len(chain) for chain in values["chains"])
    leader = f"server {values['lead']} leads epoch {values['epoch']}"
    return f"training continues {servers}: {leader}; replicas per shard: {fewest}"


def format_members(role: str, members: Iterable[int]) -> str:
    """Format a role and its process numbers: ("worker", [1, 2, 3, 5]) -> "workers 1-3, 5".

    The launcher has the number -1, and is shown by its role alone.
    """
    ids = sorted(members)
    if ids == [-1]:
        return "other workers" if role == GROUP else role
    return f"{role}{'s' if len(ids) > 1 else ''} {format_ranges(ids)}"


def count_members(role: str, members: Collection[int], max_ranges: int = 4) -> str:
    """Format any number of processes briefly, as in "1,023 workers (0-516, 518-1023)"."""
    text = format_members(role, members)
    if len(members) == 1:
        return text
    ranges = text.removeprefix(f"{role}s ").split(", ")
    if len(ranges) > max_ranges:
        ranges[max_ranges:] = ["..."]
    return f"{len(members):,} {role}s ({', '.join(ranges)})"


def plan_size(plan: Plan) -> str:
    text = f"{format_count(plan.num_parameters)} parameters"
    trained = f" ({format_count(plan.num_trainable)} trainable)" if plan.num_trainable != plan.num_parameters else ""
    return text + trained


def plan_length(plan: Plan) -> str:
    if not plan.steps:
        return "set by the script" + (f", {plan.batch:,} examples per step" if plan.batch else "")
    if "sites" in plan.choices:
        return f"{format_count(plan.steps)} rounds, with batches of {plan.batch:,} examples"
    text = f"{format_count(plan.steps)} steps of {plan.batch:,} examples"
    if plan.epochs is None:
        return text
    unit = "epoch" if plan.epochs == 1 else "epochs"
    return f"{text} = {format_count(plan.epochs)} {unit}"


def plan_examples(plan: Plan) -> str:
    if "sites" in plan.choices:
        return "the data stays at the sites"
    train = "a stream of" if plan.train_examples is None else format_count(plan.train_examples)
    return f"{train} training examples, {format_count(plan.test_examples)} for validation"
