"""The implementation of ``weft launch``, which runs a script on several workers without importing torch itself."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

import msgspec

from weft.clusters import under_torchrun
from weft.clusters.interrupts import Interrupts
from weft.config import Config
from weft.errors import ConfigError, Incompatible, reject_urls
from weft.job import validation
from weft.report.trackers import check_trackers
from weft.resilience.checkpoint import list_checkpoints
from weft.scripts.launch.console import ScriptConsole, own_streams
from weft.scripts.launch.equivalence_check import check_equivalence
from weft.scripts.launch.supervisor import OutputSinks, open_session, supervise_script
from weft.scripts.metrics import parse_metric
from weft.scripts.request import PATTERN, make_config, open_folder, request_from_environment
from weft.scripts.spec import ScriptSpec, say


def check_script(spec: ScriptSpec, hosts: str = "") -> Config:
    """Validate everything that can be checked without running the script, and return the run's config."""
    if under_torchrun():
        raise ConfigError(
            "Weft starts the script's workers itself, but another launcher has started this process. Pass the script "
            "to torchrun or srun directly, add a call to weft.patch_ddp() or weft.attach(), and select its pattern "
            f'with an environment variable, such as {PATTERN}="localsgd every=10".'
        )
    reject_urls(script=spec.command[0])
    if not spec.is_module and not Path(spec.command[0]).is_file():
        raise ConfigError(
            f"There is no script {spec.command[0]!r}. Pass a Python file, or -m and a module name. To train a "
            "weft.Task, use `weft run`."
        )
    if spec.insecure and not (hosts or spec.is_virtual_network):
        raise Incompatible("--insecure allows unencrypted traffic between hosts. Add --hosts, or remove the option.")
    for text in spec.metrics:
        parse_metric(text)
    config = make_config(spec.request, spec.command, spec.workers)
    validation.check(msgspec.structs.replace(config, restarts=spec.restarts, threads=spec.threads or 1))
    check_trackers(config)
    return config


def launch(spec: ScriptSpec, hosts: str = "", checked_steps: int = 0, tolerance: float | None = None) -> None:
    """Run a script on this machine, or on ``hosts``.

    Args:
        checked_steps: The number of steps to compare with a single process before training, or 0 to skip the check.
    """
    request = spec.request.merged(request_from_environment(os.environ), "the environment")
    config = check_script(spec := msgspec.structs.replace(spec, request=request), hosts)
    validation.check(msgspec.structs.replace(config, check_equivalence=checked_steps, tolerance=tolerance))
    if checked_steps and spec.workers == 1:
        raise Incompatible("--check-equivalence compares several workers with a single process. Add --workers 2.")
    if plain := [text for text in spec.metrics if parse_metric(text).regex is None]:
        raise ConfigError(f"--metric {plain[0]} has no effect, because logged metrics are always recorded. Add =REGEX.")
    folder = open_folder(request.run_dir, config)
    with folder.locked(), Interrupts() as interrupts, contextlib.ExitStack() as at_end:
        at_end.callback(folder.remove_if_unused)
        resumes = bool(list_checkpoints(folder.checkpoints))
        if checked_steps and resumes:
            say("This run resumes from a checkpoint, so the equivalence check is not repeated.")
        elif checked_steps:
            is_verified = check_equivalence(spec, checked_steps, tolerance, interrupts)
            spec = msgspec.structs.replace(spec, is_verified=is_verified)
        with open_session(spec, hosts, runs_trials=False, shares_stdin=True) as session, ScriptConsole() as console:
            sinks = OutputSinks(console, console.show, own_streams())
            log, notes = supervise_script(spec, folder, session, sinks, interrupts)
    if log.result is not None:
        console.show_result(log.result)
    if "prepared" in notes and spec.workers > 1 and not (checked_steps or resumes):
        say("This launch was not checked against a single process. To check it, add --check-equivalence.")
    if not {"prepared", "has_process_group"} & notes.keys() and not {"-h", "--help"} & {*spec.command}:
        if spec.workers > 1 or log.begin is None:
            raise ConfigError(not_distributed(spec))
    for metric in map(parse_metric, spec.metrics):
        if metric.name not in log.logged:
            say(f"warning: No line that worker 0 printed after training began matches --metric {metric.name}.")


def not_distributed(spec: ScriptSpec) -> str:
    return (
        f"{spec.command[0]} did not prepare a model or use DistributedDataParallel, so each worker ran it "
        "independently. Wrap the model in DistributedDataParallel, or add `run = weft.attach()` and `model, optimizer, "
        "loader = run.prepare(model, optimizer, loader)`. On CPUs, Accelerate and Trainer also need cpu=True or "
        "use_cpu=True. See docs/scripts.md."
    )
