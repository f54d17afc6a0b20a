"""``weft.compare``: what was asked for, checked, and handed to the trials."""

from __future__ import annotations

import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from weft.clusters.virtual_hosts import why_not
from weft.comparison.checks import MBIT, with_checks, with_own
from weft.comparison.entries import ALL, parse_entries
from weft.comparison.folder import make_folder, open_folder, save
from weft.comparison.goal import parse_target
from weft.comparison.results import Comparison
from weft.comparison.shaped_network import ShapedNetwork, place_for
from weft.comparison.trials import Request, Trials, Watcher
from weft.config import COMPARED
from weft.driver import Interrupts
from weft.driver.task_digest import code_of
from weft.driver.unknown_arguments import explains_unknown_arguments
from weft.errors import ConfigError, Interrupted
from weft.machine.resource_limits import usable_cores
from weft.settings.run_settings import DEFAULTS

if TYPE_CHECKING:
    from weft.task import Task

WORKERS = 2


@explains_unknown_arguments
def compare(
    task: Task | str,
    patterns: str | Sequence[str] = ALL,
    *,
    task_options: Mapping[str, Any] | None = None,
    workers: int = WORKERS,
    target: str | None = None,
    seconds: float | None = None,
    examples: int | None = None,
    steps: int | None = None,
    epochs: float | None = None,
    batch: int | None = None,
    seed: int = 0,
    dtype: str = "auto",
    device: str = "auto",
    partition: str = "shuffle",
    threads: int = 1,
    deadline_s: float = 60.0,
    network: str | None = None,
    rounds: int = 0,
    max_slowdown: float | None = None,
    checks: bool = True,
    run_dir: str | Path | None = None,
    watcher: Watcher | None = None,
    interrupts: Interrupts | None = None,
) -> Comparison:
    """Train ``task`` under each of ``patterns`` with the same seed, initial parameters and budget, and say which to take. The same as `weft compare`.

    ``patterns``: "all", or names with options, such as "allreduce,localsgd:every=10,allreduce:compress=topk:0.01". The budget is ``seconds`` of training,
    ``examples``, ``steps`` or ``epochs``, by default the task's own length. ``target``, "accuracy=0.95" or "rmse:min=0.2": what they race for; by default
    nearly the best that one of them comes to. ``network``: what each worker can send to the others and receive, "100mbit" or "1gbit"; by default they share
    this machine's memory. ``rounds``: how often each is run (0: again as long as that takes less than a minute).
    ``max_slowdown``: stop a pattern that is behind once it has trained this many times as long as the fastest one.
    ``checks``: also compare what is predicted of
    other links with some steps over one of 100 Mbit/s, where this machine can have it. What is done stays in
    ``run_dir``: after an interruption the same call goes on there.

        found = weft.compare("digits", "allreduce,localsgd,ps", workers=2)
        print(found.advice.text, [row.seconds_to(found.goal) for row in found])
    """
    given = {name: value for name, value in locals().items() if name in COMPARED and name != "workers"}
    settings = {name: value for name, value in given.items() if value not in (None, DEFAULTS[name])}
    settings |= length_of(seconds=seconds, examples=examples, steps=steps, epochs=epochs)
    if rounds < 0:
        raise ConfigError(f"rounds={rounds} is not possible: give 1 or more, or 0 for as many as take a minute.")
    if max_slowdown is not None and not 1 < max_slowdown < float("inf"):
        raise ConfigError(f"max_slowdown={max_slowdown:g} is out of range. Give a factor greater than 1, such as 3.")
    if max_slowdown is not None and seconds is not None:
        raise ConfigError(
            "max_slowdown has no effect with seconds, because every pattern trains equally long. Remove one of them."
        )
    if workers < 1:
        raise ConfigError(f"workers={workers} is not possible: give 1 or more.")
    race = parse_target(target) if target is not None else None
    entries = parse_entries(patterns, workers)
    if max_slowdown is not None and len(entries) == 1:
        raise ConfigError("max_slowdown has no effect with a single pattern. Add patterns, or remove it.")
    name = task if isinstance(task, str) else type(task).__name__
    options = task_options if isinstance(task_options, dict) else dict(task_options or {})  # keeps CommandLineOptions
    place = place_for(network, task, options, workers)
    code = code_of(task)
    folder = open_folder(run_dir, name, options, workers, settings, place.network, code)
    interrupts = interrupts or Interrupts()
    asked = Request(name, options, workers, entries, settings, race, rounds, network or "", code, max_slowdown)
    trials = Trials(asked, place, folder, watcher or Watcher(), interrupts)
    if workers > (cores := int(usable_cores())):
        trials.warnings.append(
            f"{workers} workers share {cores} cores: patterns that wait for each other are slower than on machines of their own."
        )
        trials.watcher.on_warning(trials.warnings[-1])
    with interrupts, place:
        trials.make_plans()
        make_folder(folder)
        save(trials.result(), folder)
        try:
            trials.run()
            found = with_own(trials.result(), trials, network)
            if checks and found.predictions and network is None and workers > 1 and not why_not():
                with ShapedNetwork(task, options, workers, f"{MBIT}mbit") as slower:
                    found = with_checks(found, trials, slower)
        except Interrupted as error:
            raise Interrupted(
                f"stopped: what was compared stays in {str(folder)!r}. The same command with --run-dir {shlex.quote(str(folder))} goes on."
            ) from error
        save(found, folder)
        from weft.comparison.page import write_page  # and with it jinja2, which nobody should wait for before

        write_page(found, folder)
        return found


def length_of(**given: float | None) -> dict[str, float]:
    """The length of each run: the one limit in ``given`` that is not None, or empty for the task's default."""
    asked = {name: value for name, value in given.items() if value is not None}
    if len(asked) > 1:
        said = " and ".join(f"{name}={value:g}" for name, value in asked.items())
        raise ConfigError(f"{said} both say how long to train: give one of them.")
    for name, value in asked.items():
        if not 0 < value < float("inf"):
            raise ConfigError(f"{name}={value:g} is not possible: give a positive number.")
    return asked
