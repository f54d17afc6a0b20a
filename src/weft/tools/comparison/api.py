"""The entry point ``weft.compare``, which validates its arguments, runs the trials and saves the results."""

from __future__ import annotations

import contextlib
import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from weft.clusters.host_list import parse_env, parse_hosts
from weft.clusters.interrupts import Interrupts
from weft.clusters.virtual_hosts import why_not
from weft.config import COMPARISON_SETTINGS
from weft.driver.unknown_arguments import explains_unknown_arguments
from weft.engine.pattern import Pattern
from weft.errors import ConfigError, Incompatible, Interrupted, reject_urls
from weft.job.task_digest import code_of
from weft.machine.resource_limits import usable_cores
from weft.report.audience import progress_console
from weft.report.notebook import in_notebook
from weft.report.trackers import check_installed, parse_trackers
from weft.scripts.launch.trials import is_script, reject_task_settings
from weft.settings.run_settings import DEFAULTS
from weft.tools.comparison.checks import MBIT, add_own_measurements, check_predictions
from weft.tools.comparison.entries import ALL, BASELINE, Entry, parse_entries, protection_of
from weft.tools.comparison.folder import make_folder, open_folder, read, save
from weft.tools.comparison.goal import parse_target
from weft.tools.comparison.local import OnHosts
from weft.tools.comparison.results import Comparison
from weft.tools.comparison.script_trials import BUDGETS, DEFAULT_PATTERNS, ScriptTrials
from weft.tools.comparison.shaped_network import ShapedNetwork, trial_environment
from weft.tools.comparison.table import ComparisonDisplay, print_comparison
from weft.tools.comparison.task_trials import TaskTrials
from weft.tools.comparison.trials import ComparisonRequest, Trials, Watcher
from weft.utils.manual_pages import with_page

if TYPE_CHECKING:
    from weft.task import Task

WORKERS = 2
ONLY_ALL = (ALL, [ALL], (ALL,))  # the values of ``patterns`` that leave the choice to Weft


@explains_unknown_arguments
def compare(
    task: Task | str,
    patterns: str | Pattern | Sequence[str | Pattern] = ALL,
    *,
    task_options: Mapping[str, Any] | None = None,
    args: Sequence[str] | None = None,
    metric: str | Sequence[str] = (),
    workers: int | None = None,
    target: str | None = None,
    seconds: float | None = None,
    examples: int | None = None,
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
    network: str | None = None,
    hosts: str | Sequence[str] = "",
    env: str | Sequence[str] | None = None,
    insecure: bool = False,
    rounds: int = 0,
    max_slowdown: float | None = None,
    checks: bool = True,
    baseline: bool = True,
    run_dir: str | Path | None = None,
    track: str | Sequence[str] = "",
    quiet: bool = False,
    watcher: Watcher | None = None,
    interrupts: Interrupts | None = None,
) -> Comparison:
    """Train a task or a script under several patterns and recommend the one that reaches the goal first.

    This is the Python equivalent of `weft compare`. All patterns use the same seed, initial parameters and budget. Set
    the budget with one of ``seconds``, ``examples``, ``steps`` and ``epochs``. It defaults to the task's own length.
    Arguments that are not listed here have the same meaning as in ``weft.run``.

    Args:
        task: A ``Task``, the name of one, or the path of a script.
        patterns: "all", or pattern names with options, such as "allreduce,localsgd:every=10". A list may also hold
            instances. Your own pattern is an instance or "path/to/file.py:MyPattern", and can be combined with "all".
        args: The arguments of a script.
        metric: A script's metrics, in the syntax of ``--metric``. The first is compared.
        target: The goal, such as "accuracy=0.95" or "rmse:min=0.2". Defaults to a value just short of the best that any
            pattern reaches.
        seconds: The approximate training time of each run.
        examples: The number of examples that each run trains on.
        network: The bandwidth of each worker, such as "100mbit" or "1gbit". By default, it is not limited.
        hosts: Machines to compare on through ssh, such as "a,b:4". The comparison then measures their real network.
        rounds: The number of runs per pattern. 0 runs up to three rounds, as long as they fit in a minute.
        max_slowdown: Stop a pattern that is behind once it has trained this many times as long as the fastest one.
        checks: Whether to check the predictions for other networks with a few steps at 100 Mbit/s. The check is skipped
            if this machine cannot create network namespaces.
        baseline: Whether to also train in a single process, and report each pattern's speedup over that. A
            comparison with ``privacy`` or ``secure`` has no baseline.
        run_dir: The folder for the results. Repeat the call with the same folder to resume after an interruption.
        track: The trackers to log to. Each run is logged after it ends, so that its timing is not affected.
        quiet: Whether to hide the progress, which is otherwise shown in a terminal or a notebook.
        watcher: Receives progress callbacks, in place of that display.
        interrupts: The signal handler to use instead of a new one.

    Returns:
        A ``Comparison`` with one row per pattern and the recommendation in ``advice``.

    Raises:
        ConfigError: If an argument is invalid, or if none of the patterns can run the task.
        MemberFailed: If training fails under every pattern.
        Interrupted: If the comparison is stopped with Ctrl-C.

    Example:
        >>> comparison = weft.compare("digits", "allreduce,localsgd,ps", workers=2)
        >>> print(comparison.advice.text)
        >>> print([row.seconds_to(comparison.goal) for row in comparison])
    """
    # Validate the arguments.
    settings = _changed_settings(locals())
    settings |= length_of(seconds=seconds, examples=examples, steps=steps, epochs=epochs)
    reject_urls(task=task, run_dir=run_dir)
    trackers = parse_trackers(track or "")
    check_installed(trackers)
    _check_run_limits(rounds, max_slowdown, seconds)
    _check_network(network, hosts, insecure)
    env = parse_env(env, hosts)
    workers, slots = _count_workers(workers, hosts)
    goal = parse_target(target) if target is not None else None
    metrics = [metric] if isinstance(metric, str) else list(metric)
    of_script = is_script(task, args)
    if of_script:
        reject_task_settings(settings | {"task_options": task_options}, ("threads", "deadline_s", *BUDGETS))
        task_options = {"args": list(map(str, args or ())), "metrics": metrics}
    elif metrics:
        raise Incompatible("--metric applies only to scripts. For a task, choose the metric with --target.")
    elif seed is not None:
        settings["seed"] = seed  # even 0, because a TrainerTask has another default

    # Choose what to compare, and where.
    entries = _choose_entries(patterns, workers, of_script, has_network=bool(network or hosts))
    _check_has_rivals(entries, max_slowdown)
    name = task if isinstance(task, str) else type(task).__name__
    options = task_options if isinstance(task_options, dict) else dict(task_options or {})  # keeps CommandLineOptions
    place = (
        OnHosts(task, options, slots, insecure, env) if hosts else trial_environment(network, task, options, workers)
    )
    code = code_of(task, of_script)
    folder = open_folder(run_dir, name, options, workers, settings, place.network, code)
    if begun := read(folder):
        settings = begun.settings  # so that all runs have one seed
    interrupts = interrupts or Interrupts()
    if baseline and workers > 1 and not protection_of(*entries):
        entries.append(Entry(BASELINE, "allreduce", {}))
    request = ComparisonRequest(
        task=name,
        task_options=options,
        workers=workers,
        entries=entries,
        settings=settings,
        target=goal,
        rounds=rounds,
        network=network or "",
        code=code,
        max_slowdown=max_slowdown,
        may_add=patterns in ONLY_ALL,
        trackers=trackers,
    )

    # Train, and report the results.
    output = _Output(quiet, watcher)
    runner: type[ScriptTrials | TaskTrials] = ScriptTrials if of_script else TaskTrials
    trials = runner(request, place, folder, output.watcher, interrupts)
    if not hosts:
        _warn_of_shared_cores(trials, workers)
    with output.progress, interrupts:
        comparison = _run_and_save(trials, task, network, checks=checks and not hosts)
    output.print_result(comparison)
    return comparison


class _Output:
    """The progress display and the final table. The caller's own ``watcher`` replaces both."""

    def __init__(self, quiet: bool, watcher: Watcher | None) -> None:
        self._console = progress_console(quiet or watcher is not None)
        display = ComparisonDisplay(self._console) if self._console else None
        self.watcher = watcher or display or Watcher()
        self.progress = display or contextlib.nullcontext()

    def print_result(self, comparison: Comparison) -> None:
        if self._console and not in_notebook():  # a notebook displays the returned value
            print_comparison(comparison, self._console)


def _changed_settings(arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Return the run settings among ``arguments`` that differ from their defaults, except for ``workers``."""
    given = {name: value for name, value in arguments.items() if name in COMPARISON_SETTINGS and name != "workers"}
    return {name: value for name, value in given.items() if value not in (None, DEFAULTS[name])}


def _check_run_limits(rounds: int, max_slowdown: float | None, seconds: float | None) -> None:
    if rounds < 0:
        raise ConfigError(
            f"rounds={rounds} is invalid. Use the number of runs per pattern (1 or more), or 0 to choose it "
            "automatically."
        )
    if max_slowdown is not None and not 1 < max_slowdown < float("inf"):
        raise ConfigError(f"max_slowdown={max_slowdown:g} is invalid. Use a factor greater than 1, such as 3.")
    if max_slowdown is not None and seconds is not None:
        raise ConfigError(
            "max_slowdown has no effect when seconds is set, because every pattern then trains for the same time. "
            "Remove one of the two options."
        )


def _check_network(network: str | None, hosts: str | Sequence[str], insecure: bool) -> None:
    if hosts and network is not None:
        raise Incompatible("network emulates a network on this machine, but hosts uses a real one. Remove one of them.")
    if insecure and not hosts:
        raise Incompatible("insecure allows unencrypted traffic between hosts. Add hosts, or remove the option.")


def _count_workers(workers: int | None, hosts: str | Sequence[str]) -> tuple[int, dict[str, int]]:
    """Return the total number of workers, and the number on each of ``hosts``."""
    slots = {}
    if hosts:
        slots = parse_hosts(hosts, workers)
        workers = sum(slots.values())
    elif workers is None:
        workers = WORKERS
    if workers < 1:
        raise ConfigError(f"workers={workers} is invalid. Use 1 or more.")
    return workers, slots


def _choose_entries(
    patterns: str | Pattern | Sequence[str | Pattern], workers: int, of_script: bool, has_network: bool
) -> list[Entry]:
    """Return the entries that ``patterns`` lists, or the default ones for a script or a task."""
    is_default = patterns in ONLY_ALL
    if is_default and of_script:
        return parse_entries(DEFAULT_PATTERNS, workers)
    entries = parse_entries(patterns, workers)
    if is_default and has_network:
        entries += parse_entries("localsgd:every=auto", workers)
    return entries


def _check_has_rivals(entries: Sequence[Entry], max_slowdown: float | None) -> None:
    if max_slowdown is not None and len(entries) == 1:
        raise ConfigError(
            "max_slowdown has no effect with a single pattern. Add more patterns, or remove max_slowdown."
        )


def _warn_of_shared_cores(trials: Trials, workers: int) -> None:
    cores = int(usable_cores())
    if workers > cores:
        trials.warnings.append(
            f"{workers} workers share {cores} cores. Patterns whose workers wait for each other will be slower than "
            "on dedicated machines."
        )
        trials.watcher.on_warning(with_page(trials.warnings[-1], "choosing"))


def _run_and_save(trials: ScriptTrials | TaskTrials, task: Task | str, network: str | None, checks: bool) -> Comparison:
    """Plan and run the trials, and write the results and their page. ``checks`` allows checking the predictions."""
    folder = trials.folder
    workers = trials.asked.workers
    with trials.opened() if isinstance(trials, ScriptTrials) else trials.place:
        trials.make_plans()
        make_folder(folder)
        save(trials.result(), folder)
        try:
            trials.run()
            comparison = trials.result()
            if isinstance(trials, TaskTrials):
                comparison = add_own_measurements(comparison, trials, network)
                if checks and comparison.predictions and network is None and workers > 1 and not why_not():
                    with ShapedNetwork(task, trials.asked.task_options, workers, f"{MBIT}mbit") as slower:
                        comparison = check_predictions(comparison, trials, slower)
        except Interrupted as error:
            raise Interrupted(
                f"Stopped. The results so far are saved in {str(folder)!r}. To resume, repeat the command with "
                f"--run-dir {shlex.quote(str(folder))}."
            ) from error
        save(comparison, folder)
        from weft.tools.comparison.page import write_page  # imported late, because jinja2 is slow to load

        write_page(comparison, folder)
    return comparison


def length_of(**given: float | None) -> dict[str, float]:
    """Return the limit on the length of training, such as ``{"steps": 100}``, or an empty dict if all are None.

    Raise ConfigError if several limits are set, or if the limit is not a positive, finite number.
    """
    asked = {name: value for name, value in given.items() if value is not None}
    if len(asked) > 1:
        said = " and ".join(f"{name}={value:g}" for name, value in asked.items())
        raise ConfigError(f"The length of training is set more than once ({said}). Use only one of these options.")
    for name, value in asked.items():
        if not 0 < value < float("inf"):
            raise ConfigError(f"{name}={value:g} is invalid. Use a positive number.")
    return asked
