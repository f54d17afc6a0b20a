"""The entry point ``weft.chaos``, which trains the twin and the disturbed run and compares them."""

from __future__ import annotations

import dataclasses
import inspect
import math
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

import msgspec

from weft.clusters.agents.session import AgentSession
from weft.clusters.base import Session
from weft.clusters.interrupts import Interrupts
from weft.config import CHAOS_SETTINGS, Config
from weft.driver import make_config, start
from weft.driver.planning.prepare import prepare
from weft.driver.request import open_cluster
from weft.driver.restarted_jobs import new_name
from weft.driver.unknown_arguments import explains_unknown_arguments
from weft.engine.pattern import Pattern
from weft.errors import ConfigError, Incompatible, Interrupted, UnknownName, WeftError, reject_urls
from weft.job.pattern_references import as_built_in, name_pattern
from weft.patterns import registry
from weft.report.exporters import SilentObserver
from weft.scripts.launch.launcher import check_script
from weft.scripts.launch.trials import is_script, reject_task_settings
from weft.scripts.request import ONLY_BUILT_IN
from weft.scripts.spec import ScriptRequest, ScriptSpec
from weft.storage.run_folder import RunFolder
from weft.tools.chaos.injector import DISTURBED, HANG_MARGIN_S, KINDS, TWIN, Injector, Stopwatch, make_schedule
from weft.tools.chaos.results import ChaosResult, Guarantee
from weft.tools.chaos.script import disturb_script

if TYPE_CHECKING:
    from weft.task import Task

SCRIPT_SETTINGS = ("workers", "seed", "threads", "deadline_s", "save_every")


@explains_unknown_arguments
def chaos(
    task: Task | str,
    pattern: Pattern | str = "allreduce",
    *,
    faults: str | Sequence[str] = "kill,freeze",
    count: int = 3,
    args: Sequence[str] | None = None,
    task_options: Mapping[str, Any] | None = None,
    pattern_options: Mapping[str, Any] | None = None,
    workers: int | None = None,
    hosts: str | Sequence[str] | None = None,
    env: str | Sequence[str] | None = None,
    insecure: bool = False,
    steps: int | None = None,
    epochs: float | None = None,
    batch: int | None = None,
    seed: int | None = None,
    dtype: str = "auto",
    device: str = "auto",
    partition: str = "shuffle",
    threads: int = 1,
    loaders: int | str | None = None,
    deadline_s: float = 60.0,
    link: str = "auto",
    collective: str = "auto",
    save_every: int | Literal["auto"] | None = None,
    eval_every: int | None = None,
    keep_best: str | None = None,
    stop_early: str | None = None,
    min_workers: int = 1,
    accept_lost_state: bool = False,
    run_dir: str | Path | None = None,
    on_progress: Callable[[str, float], None] = lambda run, part: None,
) -> ChaosResult:
    """Train a task or a script twice, inject faults into the second run, and check the pattern's guarantee.

    This is the Python equivalent of `weft chaos`. Arguments that are not listed here are those of ``weft.run``.

    Args:
        faults: The kinds of faults, as a list or separated by commas: "kill" (SIGKILL), "freeze" (SIGSTOP), "hang"
            (a blocked forward pass), "reset" (of TCP connections), "corrupt" (a NaN gradient) and "host" (a lost host).
        count: The number of faults.
        args: The arguments of a script, which runs as under `weft launch --recover`.
        workers: The number of workers. Defaults to 2, or to those of ``hosts``.
        seed: The seed of both runs and of the fault schedule.
        run_dir: The folder for the two run folders, twin/ and disturbed/. Defaults to a new folder in runs/.
        on_progress: Called with "twin" or "disturbed" and the fraction of that run that is done.

    Returns:
        The measurements and the verdict. A broken guarantee raises no error, so check ``passed``.

    Raises:
        ConfigError: If an argument is invalid.
        MemberFailed: If the undisturbed twin fails.
        Interrupted: If the user stops the test.

    Example:
        >>> result = weft.chaos("digits", "localsgd", faults="kill", count=2)
        >>> assert result.passed, result.verdict
    """
    settings = {name: value for name, value in locals().items() if name in CHAOS_SETTINGS}
    reject_urls(run_dir=run_dir)
    settings["workers"] = 2 if workers is None and not hosts else workers
    kinds = _parse_faults(faults)
    if not isinstance(count, int) or count < 1:
        raise ConfigError(f"count={count!r} is invalid. Use an integer of 1 or more.")
    if is_script(task, args):
        spec = script_spec([str(task), *map(str, args or ())], pattern, pattern_options, task_options, settings)
        name = new_name(check_script(spec), "")
        return disturb_script(spec, kinds, count, seed or 0, new_folder(run_dir, name), on_progress)
    if "host" in kinds and not hosts:
        raise ConfigError("The fault 'host' kills the agent of another host, but this run has none. Add --hosts.")
    if pattern == registry.AUTO:  # the twins could choose different layouts
        raise Incompatible(registry.AUTO_NEEDS_A_TASK)
    if "reset" in kinds:
        settings["link"] = _link_for_resets(link)
    config = make_config(
        task, pattern, "auto" if hosts else "local", task_options or {}, pattern_options or {}, **settings
    )
    _check_recovers(config, kinds)
    folder = new_folder(run_dir, new_name(config, ""))
    return _disturb_task(config, kinds, count, seed or 0, folder, on_progress)


def _parse_faults(faults: str | Sequence[str]) -> list[str]:
    kinds = [kind.strip() for kind in faults.split(",")] if isinstance(faults, str) else list(faults)
    for kind in kinds or [""]:
        if not isinstance(kind, str) or kind not in KINDS:
            raise UnknownName.of("fault", str(kind), KINDS)
    return kinds


def _link_for_resets(link: str) -> str:
    """Resolve ``link`` to a transport that has TCP connections to reset."""
    if link == "gloo":
        return link
    if link not in ("auto", "tcp"):
        raise ConfigError(f"The fault 'reset' breaks TCP connections, which --link {link} avoids. Use --link tcp.")
    return "tcp"


def _check_recovers(config: Config, kinds: Sequence[str]) -> None:
    """Reject the kinds of faults that start no recovery under the run's pattern."""
    recovery = registry.pattern_of(config).recovery
    for kind in kinds:
        if kind in recovery.absorbed_faults or (kind == "corrupt" and not recovery.replays_bad_steps):
            raise ConfigError(
                f"The fault {kind!r} under {config.pattern_name} starts no recovery. Remove it from --faults."
            )


def _disturb_task(
    config: Config, kinds: list[str], count: int, seed: int, folder: Path, on_progress: Callable[[str, float], None]
) -> ChaosResult:
    """Train the twin and then the disturbed run in ``folder``, and compare them. See ``chaos`` for the arguments."""
    disturbed = RunFolder(folder / DISTURBED)
    interrupts = Interrupts()

    with open_cluster(config) as session:
        assert isinstance(session, AgentSession)
        session.takes_faults = True
        clock = Stopwatch(partial(on_progress, TWIN))
        twin = start(config, session, clock, folder / TWIN, interrupts)
        # The stored config has the choices that depend on timing, such as a pipeline's schedule.
        config = msgspec.structs.replace(RunFolder.open(twin.run_dir).config(), task=config.task)
        # Decide now, because planning needs all hosts.
        guarantee, after_resize = guarantees_of(config, session)
        schedule = make_schedule(kinds, count, seed, twin.steps)
        timeout_s = 2 * (config.deadline_s + twin.seconds) + HANG_MARGIN_S
        step_s = clock.training_s / twin.steps
        say = partial(on_progress, DISTURBED)
        injector = Injector(schedule, session, disturbed.events, step_s, timeout_s, say)
        run = None
        failure = ""
        try:
            run = start(config, session, injector, disturbed.path, interrupts)
        except WeftError as error:
            if isinstance(error, Interrupted) or interrupts.count or not injector.records:
                raise
            failure = error.message

    from weft.finished_run.difference import diff_runs  # it imports torch

    if not clock.metric_goals:  # the task has no validation set
        metric = "train_loss"
    elif "accuracy" in twin.metrics:
        metric = "accuracy"
    else:
        metric = next(filter(clock.metric_goals.get, twin.metrics), "loss")
    guarantee = after_resize if run and injector.is_resized else guarantee
    result = injector.result(count, twin.steps, failure, guarantee, metric, twin.as_json()[metric], twin.run_dir)
    if run is None:
        return result
    return dataclasses.replace(
        result,
        goodput=injector.goodput(clock),
        difference=diff_runs(twin.run_dir, run.run_dir).max_abs,
        value=run.as_json().get(metric, math.nan),
    )


def new_folder(run_dir: str | Path | None, name: str) -> Path:
    folder = Path("runs", f"chaos-{name}") if run_dir is None else Path(run_dir)
    if RunFolder.holds_run(folder / DISTURBED):
        raise ConfigError(f"{str(folder)!r} already contains a chaos test. Choose another --run-dir.")
    return folder


def script_spec(
    command: list[str],
    pattern: Pattern | str,
    pattern_options: Mapping[str, Any] | None,
    task_options: Mapping[str, Any] | None,
    settings: Mapping[str, Any],
) -> ScriptSpec:
    """Convert the arguments of ``chaos`` to a ``ScriptSpec``, and reject those that apply only to tasks."""
    defaults = inspect.signature(chaos).parameters
    given = {name: value for name, value in settings.items() if value and value != defaults[name].default}
    reject_task_settings(given | {"task_options": task_options}, SCRIPT_SETTINGS)
    if isinstance(pattern, Pattern):
        pattern = as_built_in(pattern, ONLY_BUILT_IN)
    name, options = name_pattern(pattern, pattern_options or {})
    save_every = str(given.get("save_every", 0))
    if not save_every.isdecimal():
        raise ConfigError(f"save_every={save_every!r} is invalid for a script. Use a number of steps.")
    return ScriptSpec(
        command=command,
        request=ScriptRequest(pattern=name, options=options, deadline_s=given.get("deadline_s")),
        workers=settings["workers"],
        threads=settings["threads"],
        recovers=True,
        save_every=int(save_every),
    )


def guarantees_of(config: Config, session: Session) -> tuple[Guarantee, Guarantee]:
    """Return how close to its twin a run must end, at the same world size and after a resize."""
    if not registry.pattern_of(config).recovery.is_reproducible:
        return "metric", "metric"
    prepared = prepare(config, session, SilentObserver(), None)
    pattern = prepared.pattern
    facts = prepared.facts
    # BatchNorm's statistics depend on the size of the local batches.
    is_equivalent = not (pattern.why_not_equivalent(facts, prepared.total_steps) or facts.model.running)
    is_float64 = all(p.dtype in ("float64", "complex128") for p in facts.model.params if p.trainable)
    return "exact", "rounding" if is_equivalent and is_float64 else "metric"
