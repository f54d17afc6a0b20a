"""The entry points that plan a task for other hardware, from Python and from the command line."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from weft.clusters.temporary_workers import OutputReceiver
from weft.driver.planning.hardware.answer import check_plannable, check_settings, plan_for_hardware
from weft.driver.planning.hardware.spec import parse_hardware
from weft.driver.request import make_config, open_cluster
from weft.driver.unknown_arguments import explains_unknown_arguments
from weft.engine.pattern import Pattern
from weft.plan import HardwarePlan
from weft.report.audience import ApiObserver, progress_console
from weft.report.hardware_plan import print_hardware_plan

if TYPE_CHECKING:
    from weft.task import Task


@explains_unknown_arguments
def explain(
    task: Task | str,
    pattern: Pattern | str = "auto",
    *,
    hardware: str,
    network: str | None = None,
    task_options: Mapping[str, Any] | None = None,
    pattern_options: Mapping[str, Any] | None = None,
    steps: int | None = None,
    epochs: float | None = None,
    batch: int | None = None,
    dtype: str = "auto",
    eval_every: int | None = None,
    eval_batch: int = 0,
    quiet: bool = False,
) -> HardwarePlan:
    """Plan a task for GPUs that this machine need not have. This is the equivalent of ``weft explain --hardware``.

    The task runs on tensors without values, so no weights or activations are allocated, and no check of it runs. See
    ``weft.run`` for the arguments that are not described here.

    Args:
        pattern: "allreduce", "sharded" or "pipeline", an instance of one of them, or "auto" to compare them.
        hardware: The hosts and their GPUs, such as "8xH100", "2x8xH100" or "4xRTX4090:memory=24GB:tflops=165".
        network: The rate of each host's network. The default is "100gbit".
        quiet: Hide the progress and the table, which otherwise appear in notebooks and when stderr is a terminal.

    Returns:
        The layouts with their settings, memory and times. ``best`` is the fastest one that fits, or None.

    Raises:
        ConfigError: If the hardware or a setting is invalid, or if the pattern cannot be planned from shapes.
        TaskError: If the task, its data or its model cannot be loaded.

    Example:
        plan = weft.explain("llama.py:Llama", hardware="8xH100", pattern_options={"autocast": "bf16"})
        print(plan.best.gpu_bytes, plan.command)
    """
    settings = {"steps": steps, "epochs": epochs, "batch": batch, "dtype": dtype, "partition": "shuffle"}
    settings |= {"eval_every": eval_every, "eval_batch": eval_batch}
    with ApiObserver(None, quiet) as audience:
        plan = explain_with(task, pattern, hardware, network, task_options, pattern_options, settings, audience)
    if console := progress_console(quiet):
        print_hardware_plan(plan, console)
    return plan


def explain_with(
    task: Task | str,
    pattern: Pattern | str,
    hardware: str,
    network: str | None,
    task_options: Mapping[str, Any] | None,
    pattern_options: Mapping[str, Any] | None,
    settings: Mapping[str, Any],
    observer: OutputReceiver,
    cluster: str = "auto",
) -> HardwarePlan:
    """Like ``explain``, but accept any of a run's ``settings``, which the printed command then repeats."""
    planned = parse_hardware(hardware, network)
    check_settings(planned, settings, cluster)
    settings = {**settings, "workers": planned.gpus, "device": "cuda"}
    config = make_config(task, pattern, "local", task_options or {}, pattern_options or {}, **settings)
    check_plannable(config)
    with open_cluster(config) as session:
        plan = plan_for_hardware(config, planned, task if isinstance(task, str) else "TASK", session, observer)
    if network is not None and planned.hosts == 1:
        plan.notes.insert(0, "--network has no effect with one host.")
    return plan
