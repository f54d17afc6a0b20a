"""Runs a script as one trial of `weft compare` or `weft tune`, and reads its measurements."""

from __future__ import annotations

import os
import statistics
from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, NoReturn

import msgspec

from weft.clusters.agents.session import AgentSession
from weft.clusters.interrupts import Interrupts
from weft.errors import ConfigError, Incompatible
from weft.events import Event
from weft.job.task_source import task_names
from weft.report.exporters import Observer
from weft.report.measurement import Evaluation, MeasuredRun, device_of, read_trial
from weft.resilience.deletion import clear_trial
from weft.scripts.launch.launcher import not_distributed
from weft.scripts.launch.supervisor import OutputSinks, supervise_script
from weft.scripts.metrics import direction_of
from weft.scripts.script_log import ScriptLog
from weft.scripts.spec import ScriptSpec
from weft.storage.run_folder import RECOVERY, RESULT, RunFolder
from weft.utils.arithmetic import ceil_div
from weft.utils.shell_commands import weft_command

OUTPUTS = "outputs"  # the folder in a trial's run folder that holds the script's own files
MAX_EVALUATIONS = 40  # a metric that is logged more often is averaged, because it is usually a noisy training loss
HOW_TO_LOG = "Log it through Trainer, Lightning or run.log, or read it from the output with --metric 'NAME=REGEX'."


def is_script(task: object, args: Sequence[str] | None) -> bool:
    """Return True if the user has passed a script, and False if it is a task."""
    if isinstance(args, str):
        raise ConfigError(f"args={args!r} is invalid. Use a list of strings, as in {args.split()!r}.")
    if args and isinstance(task, str) and RunFolder.holds_run(Path(task)):
        command = weft_command("report", task, *args)
        raise ConfigError(f"{task!r} is a run, not a task or a script. To compare existing runs, use `{command}`.")
    if args is not None and not (isinstance(task, str) and task.endswith(".py")):
        raise ConfigError(
            f"The arguments after -- are for a script, but {task!r} is not a Python file. Set a task's options with -t."
        )
    if not (isinstance(task, str) and task.endswith(".py") and os.path.isfile(task)):
        return args is not None
    try:
        return args is not None or not task_names(Path(task).read_bytes(), task)
    except (SyntaxError, ValueError, OSError):  # loading it as a task reports the error
        return False


def reject_task_settings(given: Mapping[str, Any], allowed: Collection[str]) -> None:
    if names := [name for name, value in given.items() if name not in allowed and value not in (None, {})]:
        flag = "-t" if names[0] == "task_options" else f"--{names[0]}"
        raise Incompatible(
            f"{flag} applies only to tasks, because a script has its own training loop. If it is an option of your "
            "script, put it after --."
        )


def run_trial(
    spec: ScriptSpec, path: Path, session: AgentSession, observer: Observer, interrupts: Interrupts
) -> ScriptLog:
    """Run the script in the new run folder ``path``, with private output files."""
    clear_trial(path, OUTPUTS, RECOVERY)
    folder = RunFolder.create(path.absolute())
    request = msgspec.structs.replace(spec.request, run_dir=str(folder.path))
    spec = msgspec.structs.replace(spec, request=request, outputs=str(folder.path / OUTPUTS))
    with folder.locked():
        log, notes = supervise_script(spec, folder, session, OutputSinks(observer), interrupts)
    if spec.workers > 1 and not {"prepared", "has_process_group"} & notes.keys():
        _reject(folder, not_distributed(spec))
    if not log.totals.step:
        _reject(folder, f"{spec.command[0]} ended without an optimizer step, so there is nothing to measure.")
    return log


def _reject(folder: RunFolder, message: str) -> NoReturn:
    """Delete a trial that is not a measurement, so that it is not mistaken for one later."""
    folder.remove(RESULT)
    clear_trial(folder.path, OUTPUTS, RECOVERY)
    raise ConfigError(message)


def logged_names(events: Iterable[Event]) -> list[str]:
    return list(dict.fromkeys(name for event in events if event.kind == "log" for name in event.values))


def as_measured(event: Event, names: Collection[str]) -> Event | None:
    """Return a script's event as a task would have sent it, or None if it is not to be measured.

    A "log" event with one of the ``names`` becomes an evaluation. Only worker 0's time counts, because the others also
    wait while it evaluates alone.
    """
    if event.kind == "log" and event.values.keys() & names:
        values = {name: value for name, value in event.values.items() if name in names or direction_of(name)}
        return msgspec.structs.replace(event, kind="eval", values=values)
    return event if event.member <= 0 else None


def read_script_trial(events: Iterable[Event], names: Collection[str], folder: RunFolder) -> MeasuredRun:
    trial = read_trial(filter(None, (as_measured(event, names) for event in events)), str(folder.path))
    size = ceil_div(len(trial.evaluations), MAX_EVALUATIONS) or 1
    workers = folder.config().workers
    groups = [trial.evaluations[max(0, end - size) : end] for end in range(len(trial.evaluations), 0, -size)]
    return msgspec.structs.replace(
        trial,
        evaluations=[_mean(group, workers) for group in reversed(groups)],
        stopped=folder.result() is None,
        device=device_of(folder),
    )


def _mean(group: Sequence[Evaluation], workers: int) -> Evaluation:
    last = group[-1]
    metrics = {name: statistics.fmean(e.metrics[name] for e in group if name in e.metrics) for name in last.metrics}
    return msgspec.structs.replace(last, metrics=metrics, bytes=last.bytes * workers)
