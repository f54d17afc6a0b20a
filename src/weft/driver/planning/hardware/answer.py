"""Validates a request to plan for other hardware, runs the search, and builds the ``HardwarePlan``."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from msgspec.structs import replace

from weft.clusters.base import Session, all_reduce_bytes_fn
from weft.clusters.temporary_workers import OutputReceiver
from weft.codecs.spec import AUTO
from weft.config import Config
from weft.driver.planning.fitting.policy import MINOR
from weft.driver.planning.from_shapes import NOT_CHECKED, trace, why_needs_values
from weft.driver.planning.hardware.search import TRANSPORT, Attempt, LayoutSearch, smallest_hardware
from weft.driver.planning.hardware.spec import Hardware
from weft.driver.planning.memory import OFFLOADED_STATE, STEP, describe_logits, lean_step_advice, step_bytes
from weft.engine.shapes import Shapes
from weft.engine.step_options import is_division_fitted
from weft.errors import ConfigError, Incompatible
from weft.job.fitted_settings import fitted_values, is_set_by_user
from weft.job.spec import Job
from weft.machine.gpu_table import ATTENTION_EFFICIENCY, BANDWIDTH_EFFICIENCY, MATMUL_EFFICIENCY
from weft.patterns import registry
from weft.plan import HardwarePlan, LayoutEstimate
from weft.settings.run_settings import DEFAULTS, SETTINGS, flag_of, flags_for
from weft.utils.manual_pages import with_page
from weft.utils.shell_commands import assignments, weft_command
from weft.utils.status import report_status

HOST_FILE = "hosts.txt"


def check_settings(hardware: Hardware, settings: Mapping[str, Any], cluster: str) -> None:
    """Reject the settings that describe other machines than ``hardware``."""
    allowed = {
        "workers": (None, hardware.gpus),
        "hosts": (None, ""),
        "device": (None, AUTO, "cuda"),
        "link": (None, AUTO, TRANSPORT),
        "cluster": (AUTO, "local"),
        "max_workers": (None, 0),
    }
    for name, values in allowed.items():
        if (value := {**settings, "cluster": cluster}.get(name)) not in values:
            flag = flag_of(name)
            raise Incompatible(
                f"{flag} {value} conflicts with --hardware, which plans for one worker on each of its {hardware.gpus} "
                f"GPUs, connected by NCCL. Remove {flag}."
            )


def check_plannable(config: Config) -> None:
    if what := why_needs_values(config):
        raise Incompatible(
            f"--hardware cannot plan {what}, because that needs real values. Use allreduce, sharded, pipeline or auto "
            "with fixed options, or run `weft explain` on the hardware itself."
        )


def plan_for_hardware(
    config: Config, hardware: Hardware, task: str, session: Session, observer: OutputReceiver
) -> HardwarePlan:
    """Plan ``config`` for ``hardware``. ``task`` is the name under which the printed command finds the task."""
    recompute = [float(registry.pattern_of(config).step_options.recompute)]
    if not is_set_by_user(config, "recompute") and not recompute[0]:
        recompute.append(1.0)
    job = Job(config=config, per_host=hardware.per_host)
    completed, shapes = trace(job, session, observer, hardware.gpu, recompute)

    report_status("Comparing the layouts")
    outcome = LayoutSearch(completed, shapes, hardware).run()
    if not outcome.attempts:
        reasons = "".join(f"\n{name}: {why}" for name, why in outcome.rejected.items())
        raise ConfigError(f"No layout suits this task on {hardware.describe()}. Change a setting.{reasons}")
    best = next(iter(outcome.fitting.values()), None)
    closest = best or min(outcome.attempts.values(), key=lambda each: each.forecast.memory_bytes)
    smallest = None
    advice = ""
    if best is None or (OFFLOADED_STATE in best.choices.host_memory and not is_set_by_user(config, "offload")):
        report_status("Looking for the smallest number of GPUs")
        smallest = smallest_hardware(completed, shapes, hardware)
        advice = describe_smallest(smallest, completed.batch, is_offloaded=best is not None)
    if not shapes.passes:
        advice = f"{advice} This counts no activations, so the task may need much more memory.".strip()

    return HardwarePlan(
        task=config.task.name,
        hardware=hardware.describe(),
        room_bytes=hardware.room,
        num_parameters=shapes.facts.model.num_parameters,
        batch=completed.batch,
        steps=closest.choices.total_steps,
        layouts=[estimate_of(name, each, config, shapes, hardware) for name, each in outcome.attempts.items()],
        rejected=outcome.rejected,
        missing=shapes.missing,
        advice=advice,
        min_gpus=smallest.gpus if smallest else None,
        notes=list(filter(None, notes_on(closest, shapes, hardware))),
        command=command_for(task, config, arguments_of(best, config, hardware)) if best else "",
    )


def estimate_of(name: str, attempt: Attempt, asked: Config, shapes: Shapes, hardware: Hardware) -> LayoutEstimate:
    choices = attempt.choices
    pattern, facts, config = choices.resolved.pattern, choices.resolved.facts, attempt.config
    bytes_for = all_reduce_bytes_fn(choices.transport.links(pattern, facts))
    by_group: dict[str, int] = {}  # each pipeline stage has its own line
    for link in pattern.costs.traffic(facts, config, bytes_for, TRANSPORT):
        by_group[link.what] = max(by_group.get(link.what, 0), link.bytes_per_step)
    # The preflight of a split model uses main memory if its blocks do not fit on a GPU.
    uses_host = pattern.capabilities.splits_model and shapes.preflight_bytes > hardware.room
    return LayoutEstimate(
        name=name,
        fits=attempt.forecast.fits,
        fitted=fitted_values(config),
        arguments=arguments_of(attempt, asked, hardware),
        gpu_memory=attempt.memory,
        host_bytes=max(sum(choices.host_memory.values()), uses_host * shapes.preflight_bytes),
        sent_bytes=sum(by_group.values()),
        step_s=attempt.forecast.step_s or None,
        job_s=attempt.forecast.job_s or None,
    )


def arguments_of(attempt: Attempt, asked: Config, hardware: Hardware) -> dict[str, Any]:
    """Return the arguments of ``weft.run`` for ``attempt``, besides the task, its options and the hosts."""
    is_task_own = attempt.config.is_from_task("eval_batch") and "eval_batch" not in attempt.config.fitted
    config = replace(asked, workers=attempt.config.workers, eval_batch=0 if is_task_own else attempt.config.eval_batch)
    if attempt.config.task_settings and config.workers != hardware.gpus:  # a trainer's batch grows with the workers
        config = replace(config, batch=attempt.config.batch)
    changed = {name: getattr(config, name) for name in SETTINGS if getattr(config, name) != DEFAULTS[name]}
    arguments = {"pattern": attempt.config.pattern, "workers": config.workers, **changed}
    if config.workers > hardware.per_host:
        arguments |= {"hosts": f"@{HOST_FILE}", "insecure": True}
    return arguments | {"pattern_options": attempt.config.pattern_options}


def command_for(task: str, config: Config, arguments: Mapping[str, Any]) -> str:
    words = [word for option in assignments(config.task.options) for word in ("-t", option)]
    words += ["--pattern", arguments["pattern"], *flags_for(arguments)]
    words += [word for option in assignments(arguments["pattern_options"]) for word in ("-o", option.lower())]
    return weft_command("run", task, *words)


def describe_smallest(smallest: Hardware | None, batch: int, is_offloaded: bool) -> str:
    subject = "Without offloading, the task" if is_offloaded else "No layout fits. The task"
    if smallest is None:
        return f"{subject} fits on no number of these GPUs. Use larger GPUs, or reduce the largest part of its memory."
    larger = f" and a --batch of at least {smallest.gpus}" if smallest.gpus > batch else ""
    return f"{subject} needs {smallest.gpus} of these GPUs (--hardware {smallest.size}){larger}."


def notes_on(attempt: Attempt, shapes: Shapes, hardware: Hardware) -> Iterator[str]:
    """Yield what the user should know about the best layout, or about the one that is closest to fitting."""
    facts = attempt.choices.resolved.facts
    memory = attempt.memory
    yield from shapes.notes
    if facts.task.compares_examples:
        yield "The loss compares examples, so the result depends on the local batches. The plan never divides them."
    if is_division_fitted(attempt.config) and attempt.forecast.fits:
        yield "Micro-batches change a loss that compares the examples of a batch. The run checks that, and warns."
    yield describe_logits(facts.profile.logits_share * memory.get("activations", 0), memory)
    if memory.get(STEP, 0) > MINOR * hardware.room and facts.optimizer.temporaries.lean_option:
        yield lean_step_advice(step_bytes(memory, facts), facts.optimizer.temporaries.lean_option)
    if attempt.config.workers > hardware.per_host and attempt.forecast.fits:
        yield f"List the hosts in {HOST_FILE}. The command has --insecure, because NCCL does not encrypt its traffic."
    if shapes.passes:
        yield (
            f"The times are rough. They assume {MATMUL_EFFICIENCY:.0%} of the GPU's peak FLOP/s for matrix products, "
            f"{ATTENTION_EFFICIENCY:.0%} for attention, and {BANDWIDTH_EFFICIENCY:.0%} of its memory bandwidth."
        )
    yield with_page(f"This plan follows from shapes alone. {NOT_CHECKED}", "planning")
