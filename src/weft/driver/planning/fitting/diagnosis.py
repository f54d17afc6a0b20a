"""Describes a lack of memory, and what the user can do about it."""

from __future__ import annotations

import math

from weft.driver.planning.fitting.policy import MINOR, MemoryPlan, growth_per_step
from weft.driver.planning.memory import STEP, describe_logits
from weft.engine.facts import LOGITS_GRADIENTS
from weft.machine.library_errors import USE_FREE_GPUS
from weft.machine.out_of_memory import Phase
from weft.resilience.failure_policy import Failure
from weft.utils.formatting import format_bytes

STATE_SHARE = 0.5  # of a sharded worker's memory. The rest is for gathered blocks and activations.
GATHERED_COPIES = 5  # of a block: its parameters, gradients and buffer, and those of the neighbors in transit

DOING: dict[Phase, str] = {
    "data": "while loading the data",
    "state": "for the parameters and the optimizer state",
    "passes": "in a forward or backward pass",
    "validation": "in the validation",
}
LAST_RESORTS: dict[Phase, str] = {
    "data": "Load the examples on demand, from a stream or from weft.Shards.",
    "state": "Use a smaller model, freeze a part of it, or use an optimizer with less state.",
    "passes": "Use shorter examples, -o autocast=bf16 or more devices, or start a new run with a smaller --batch.",
    "validation": "Shorten the longest validation examples, and check that evaluate keeps no tensors.",
}


def describe_failure(failure: Failure) -> str:
    if not (failure.kind or failure.signal):
        return "The parameters and the optimizer state do not fit in memory."
    who = "The preflight" if failure.member < 0 else failure.process_name.capitalize()
    memory = "GPU memory" if failure.is_out_of_gpu_memory else "memory"
    doing = DOING[failure.phase if failure.role != "server" else "state"]
    return f"{who}{failure.where} ran out of {memory} {doing}."


def describe_need(plan: MemoryPlan) -> str:
    """Describe what a worker needs and has, or return "" if that is unknown."""
    activations = plan.peak_activations
    parts = plan.state | ({STEP: plan.step} if plan.step > activations else {"activations": activations})
    total = sum(parts.values())
    if not total:
        return ""
    largest = sorted((name for name in parts if parts[name] > MINOR * total), key=lambda name: -parts[name])
    listed = ", ".join(f"{name} {format_bytes(parts[name])}" for name in largest)
    free = f", and has {format_bytes(plan.free)} {plan.limit}" if plan.free else ""
    text = f"With a typical batch, a worker needs about {format_bytes(total)} ({listed}){free}."
    if logits := describe_logits((1 + LOGITS_GRADIENTS) * plan.logits, parts):
        text += f" {logits}"
    if plan.predicts_fit:
        text += " The rest may have gone to an unusually large example, temporary tensors, the data or another program."
    return text


def describe_gpu(failure: Failure, plan: MemoryPlan) -> str:
    """Describe the GPU at the time of the failure, if another program may explain it."""
    memory = failure.gpu_memory
    if memory is None or not (memory.is_occupied or plan.predicts_fit):
        return ""
    return (
        f"{memory.name}{failure.where} had {format_bytes(memory.free)} of {format_bytes(memory.total)} free, and this "
        f"process held {format_bytes(memory.reserved)}. {USE_FREE_GPUS}"
    )


def describe_growth(failure: Failure) -> str:
    growth = growth_per_step(failure.held_bytes)
    if not growth:
        return ""
    return (
        f"Its memory grew by about {format_bytes(round(growth))} per step, so the task probably keeps tensors (store "
        "loss.item() instead of a loss, and clear any lists of outputs)."
    )


def advise(phase: Phase, plan: MemoryPlan, shards: int, max_shards: int) -> str:
    """Return what to try besides the policy's remedies. ``shards`` workers divide the model's state at present."""
    if not plan.free or plan.state_bytes < STATE_SHARE * plan.free:
        return LAST_RESORTS[phase]
    gathered = plan.state.get("gathered") or GATHERED_COPIES * plan.largest_parameter
    room = min(STATE_SHARE * plan.free, plan.free - gathered)
    if room <= 0 or not max_shards:
        return LAST_RESORTS["state"]
    workers = max(shards + 1, math.ceil(plan.model_state / room))
    text = f"With --pattern sharded, the model would fit on about {workers} workers that each have this much memory."
    return text if workers <= max_shards else f"{text} They need a --batch of at least {workers}."
