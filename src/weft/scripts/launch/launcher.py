"""The implementation of ``weft launch``, which runs a script on several workers without importing torch itself."""

from __future__ import annotations

import contextlib
import os
import re
import secrets
import signal
import zlib
from pathlib import Path
from typing import Any

import msgspec

from weft.clusters.interrupts import Interrupts
from weft.clusters.launchers import JOB_ID, MARK, batch_job
from weft.config import Config
from weft.errors import ConfigError, Incompatible, reject_urls
from weft.job import validation
from weft.job.trainer_hint import check_trainer_script
from weft.report.trackers import check_trackers
from weft.resilience.checkpoint import list_checkpoints
from weft.scripts.launch.console import ScriptConsole, own_streams
from weft.scripts.launch.equivalence_check import check_equivalence
from weft.scripts.launch.supervisor import OutputSinks, open_session, supervise_script
from weft.scripts.metrics import parse_metric
from weft.scripts.request import PATTERN, UNMODIFIED, has_settings, make_config, open_folder, request_from_environment
from weft.scripts.script_log import ScriptLog
from weft.scripts.spec import NEEDS_A_FRAMEWORK, NEEDS_THE_HOOK, ScriptSpec, say
from weft.storage.run_folder import RESULT
from weft.utils.manual_pages import with_page


def check_script(spec: ScriptSpec, hosts: str = "") -> Config:
    """Validate everything that can be checked without running the script, and return the run's config."""
    if MARK in os.environ:
        raise ConfigError(
            "Weft starts the script's workers itself, but torchrun has started this process. Pass the script "
            "to torchrun directly, add a call to weft.patch_ddp() or weft.attach(), and select its pattern "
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
    if spec.save_every and not spec.recovers:
        raise Incompatible("--save-every sets the interval of the checkpoints of --recover. Add that, or remove it.")
    if spec.ignores_changed_files and not spec.recovers:
        raise Incompatible("--ignore-changed-files applies only to --recover. Add that, or remove it.")
    for text in spec.metrics:
        parse_metric(text)
    check_trainer_script(spec.command[0], spec.request.pattern, spec.workers, UNMODIFIED)
    config = make_config(spec.request, spec.command, spec.workers)
    if spec.keeps_ddp_reducer and has_settings(config):
        raise Incompatible(NEEDS_THE_HOOK)
    validation.check(msgspec.structs.replace(config, restarts=spec.restarts, threads=spec.threads or 1))
    check_trackers(config)
    return config


def with_environment(spec: ScriptSpec) -> ScriptSpec:
    """Add the environment's settings. Under ``--recover``, a batch job gets a folder that survives a requeue."""
    request = spec.request.merged(request_from_environment(os.environ), "the environment")
    job = os.environ.get(JOB_ID) or batch_job(os.environ)
    is_requeued = os.environ.get("SLURM_RESTART_COUNT", "0") != "0"
    if spec.recovers and job and request.run_dir is None:
        digest = zlib.crc32(repr((spec.command, request.pattern, request.options)).encode())  # a job may run several
        folder = Path("runs", re.sub(r"[^\w.-]", "_", f"{Path(spec.command[0]).stem}-{job}-{digest:08x}"))
        if (folder / RESULT).exists() and not is_requeued:
            raise ConfigError(
                f"This job has already finished the same command in {folder}, and --recover would resume that run. "
                "Give each run its own --run-dir."
            )
        request = msgspec.structs.replace(request, run_dir=str(folder))
    token = "" if job and is_requeued else secrets.token_hex(8)
    return msgspec.structs.replace(spec, request=request, launch_id=f"{job or ''}/{token}")


def check_launch(spec: ScriptSpec, hosts: str = "") -> Config:
    config = check_script(spec, hosts)
    if plain := [text for text in spec.metrics if parse_metric(text).regex is None]:
        raise ConfigError(f"--metric {plain[0]} has no effect, because logged metrics are always recorded. Add =REGEX.")
    return config


def launch(spec: ScriptSpec, hosts: str = "", checked_steps: int = 0, tolerance: float | None = None) -> None:
    """Run a script on this machine, or on ``hosts``.

    Args:
        checked_steps: The number of steps to compare with a single process before training, or 0 to skip the check.
    """
    spec = with_environment(spec)
    config = check_launch(spec, hosts)
    validation.check(msgspec.structs.replace(config, check_equivalence=checked_steps, tolerance=tolerance))
    if checked_steps and spec.workers == 1:
        raise Incompatible("--check-equivalence compares several workers with a single process. Add --workers 2.")
    folder = open_folder(spec.request.run_dir, config)
    with folder.locked(), Interrupts() as interrupts, contextlib.ExitStack() as at_end:
        interrupts.catch(signal.SIGQUIT)  # torchrun forwards it too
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
    report_end(spec, console, log, notes)
    if "prepared" in notes and spec.workers > 1 and not (checked_steps or resumes):
        say("This launch was not checked against a single process. To check it, add --check-equivalence.")


def report_end(spec: ScriptSpec, console: ScriptConsole, log: ScriptLog, notes: dict[str, Any]) -> None:
    """Show the result of a script that has exited normally. Raise ConfigError if a setting has had no effect."""
    if log.result is not None:
        console.show_result(log.result)
    if {"-h", "--help"} & {*spec.command}:
        return
    if spec.recovers and "recovers" not in notes:
        raise ConfigError(NEEDS_A_FRAMEWORK)
    if not {"prepared", "has_hook"} & notes.keys():
        if has_settings(make_config(spec.request, spec.command, spec.workers)):
            raise ConfigError(f"The pattern and the codec have had no effect. {not_distributed(spec)}")
        if "has_process_group" not in notes and log.begin is None:
            say(with_page(f"warning: {not_distributed(spec)}", "scripts"))
    for metric in map(parse_metric, spec.metrics):
        if metric.name not in log.logged:
            text = f"No line that worker 0 printed after training began matches --metric {metric.name}."
            say(with_page(f"warning: {text}", "scripts"))


def not_distributed(spec: ScriptSpec) -> str:
    return (
        f"{spec.command[0]} did not prepare a model or use DistributedDataParallel, so each worker ran it "
        "independently. Wrap the model in DistributedDataParallel, or add `run = weft.attach()` and `model, optimizer, "
        "loader = run.prepare(model, optimizer, loader)`. On CPUs, Accelerate and Trainer also need cpu=True or "
        "use_cpu=True. See docs/scripts.md."
    )
