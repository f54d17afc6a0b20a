"""Extrapolation of preflight measurements to other worker counts and batch sizes. This module does not import torch."""

from __future__ import annotations

from collections.abc import Collection

from msgspec.structs import replace

from weft.codecs.selection import format_rate
from weft.cost import GIGABIT, UNMEASURED, LinkSpeed
from weft.engine.facts import Facts


def on_host(facts: Facts, workers: int) -> int:
    """Return the largest number of workers on any one host, for a run with ``workers`` workers in total."""
    return min(workers, facts.per_host or workers)


def scaled(facts: Facts, examples: float) -> Facts:
    """Return a copy of ``facts`` with times and sizes extrapolated to another local batch size.

    Args:
        examples: The ratio of the new local batch size to the measured one.
    """
    compute_s = facts.step_s - facts.optimizer_s
    fixed_s = min(compute_s, facts.step_cost.fixed_s) if facts.step_cost else 0.0
    tensor = facts.tensor
    pipeline = facts.pipeline
    if tensor is not None:
        tensor = replace(
            tensor,
            all_reduce_bytes=round(examples * tensor.all_reduce_bytes),
            gathered=round(examples * tensor.gathered),
            scattered=round(examples * tensor.scattered),
            compute_s=examples * tensor.compute_s,
            activation_bytes=round(examples * tensor.activation_bytes),
        )
    if pipeline is not None:
        items = [
            replace(
                item,
                forward_s=examples * item.forward_s,
                input_gradient_s=examples * item.input_gradient_s,
                weight_gradient_s=examples * item.weight_gradient_s,
                split_s=examples * item.split_s,
                output_bytes=round(examples * item.output_bytes),
                activation_bytes=round(examples * item.activation_bytes),
            )
            for item in pipeline.items
        ]
        pipeline = replace(pipeline, items=items, settled=None)
    return replace(
        facts,
        step_s=fixed_s + examples * (compute_s - fixed_s) + facts.optimizer_s,
        loading_s=examples * facts.loading_s,
        activation_bytes=round(examples * facts.activation_bytes),
        tensor=tensor,
        pipeline=pipeline,
    )


def extrapolate(whole: float, measured: float, degree: int, tensor: int) -> float:
    """Extrapolate a per-worker cost to another tensor-parallel degree.

    Part of the cost is assumed to divide evenly among the workers, and the rest to be repeated on each of them.

    Args:
        whole: The cost without tensor parallelism.
        measured: The cost per worker at the measured degree.
        degree: The measured degree.
        tensor: The degree to extrapolate to.
    """
    divided = max(0.0, whole - measured) / (1 - 1 / degree)
    return whole if tensor == 1 else measured + divided * (1 / tensor - 1 / degree)


def compute_s(facts: Facts, tensor: int) -> float:
    """Return the forward and backward time per worker at tensor-parallel degree ``tensor``, on an idle machine."""
    unsplit_s = facts.step_s - facts.optimizer_s
    cut = facts.tensor
    return extrapolate(unsplit_s, cut.compute_s, cut.degree, tensor) if cut is not None and cut.compute_s else unsplit_s


def activation_bytes(facts: Facts, tensor: int) -> float:
    """Return the bytes of activations per worker at tensor-parallel degree ``tensor``."""
    unsplit_bytes = facts.activation_bytes
    cut = facts.tensor
    return extrapolate(unsplit_bytes, cut.activation_bytes, cut.degree, tensor) if cut is not None else unsplit_bytes


def assumed_speed(facts: Facts) -> LinkSpeed:
    """Return the speed to assume for a link that was not measured."""
    return GIGABIT if facts.between_hosts else UNMEASURED


def describe_slowest_link(measured: Collection[LinkSpeed], otherwise: LinkSpeed) -> str:
    rate = min((speed.bytes_per_s for speed in measured), default=otherwise.bytes_per_s)
    return f"link {format_rate(rate)} {'measured' if measured else 'assumed'}"
