"""The metric by which the "worst_" metrics rank clients."""

from __future__ import annotations

from collections.abc import Mapping


def ranking_metric(goals: Mapping[str, str]) -> str:
    """Return the metric that identifies the worst clients: the loss, or else the first with a direction, or ""."""
    return "loss" if "loss" in goals else next(filter(goals.get, goals), "")


def describe_worst(goals: Mapping[str, str]) -> str:
    """Return what the "worst_" metrics of a federation mean, or "" if there are none."""
    metric = ranking_metric(goals)
    if not metric:
        return ""
    end = "lowest" if metric != "loss" and goals[metric] == "max" else "highest"
    return f"Each worst_ metric is the mean over the 10% of clients with the {end} {metric}."
