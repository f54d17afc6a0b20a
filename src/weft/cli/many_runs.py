"""The commands that start and evaluate many runs: compare, tune and chaos."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any

import typer

from weft.cli.arguments import (
    Compress,
    Data,
    Json,
    Metrics,
    PatternOption,
    PatternSettings,
    ScriptArguments,
    TaskSettings,
    Verbose,
    VerboseComparison,
    data_option,
    script_arguments,
)
from weft.cli.console import PipedConsole, print_json
from weft.config import CHAOS_SETTINGS, COMPARISON_SETTINGS
from weft.settings.run_settings import takes_settings


@takes_settings((*COMPARISON_SETTINGS, "hosts", "env", "insecure", "track"), unset={"workers": "2"})
def compare(
    task: Annotated[str, typer.Argument(help="A task, as for `weft run`, or a script, as for `weft launch`.")],
    t: TaskSettings,
    metric: Metrics,
    args: ScriptArguments = None,
    patterns: Annotated[
        str,
        typer.Option(
            "--patterns",
            "-p",
            help=(
                "The patterns to compare: all, or a comma-separated list with options, as in "
                "allreduce,localsgd:every=10,allreduce:compress=topk:0.01. Add your own as FILE.py:CLASS."
            ),
        ),
    ] = "all",
    data: Data = None,
    target: Annotated[
        str | None,
        typer.Option(
            metavar="METRIC=VALUE",
            help=(
                "The metric value to reach, such as accuracy=0.95 or rmse:min=0.2. [default: close to the best that "
                "any pattern reaches]"
            ),
        ),
    ] = None,
    seconds: Annotated[
        float | None, typer.Option(help="Train each pattern for this many seconds, instead of --steps or --epochs.")
    ] = None,
    examples: Annotated[
        int | None, typer.Option(help="Train each pattern on this many examples, instead of --steps or --epochs.")
    ] = None,
    network: Annotated[
        str | None,
        typer.Option(
            metavar="RATE",
            help=(
                "Emulate one host per worker on a network of this speed, such as 100mbit or 1gbit. [default: shared "
                "memory on this machine]"
            ),
        ),
    ] = None,
    rounds: Annotated[
        int, typer.Option(help="Number of runs per pattern. 0 repeats them while the total stays under a minute.")
    ] = 0,
    max_slowdown: Annotated[
        float | None,
        typer.Option(
            metavar="FACTOR",
            help="Stop a pattern once it has trained FACTOR times as long as the fastest one. [default: never]",
        ),
    ] = None,
    checks: Annotated[
        bool,
        typer.Option(
            help=(
                "Check the predictions for other networks with a few steps over an emulated 100 Mbit/s link, if this "
                "machine supports it."
            )
        ),
    ] = True,
    baseline: Annotated[bool, typer.Option(help="Also train in one process, and show the speedups over it.")] = True,
    *,
    run_dir: Annotated[
        Path | None,
        typer.Option(help="The comparison folder. Repeat the command to resume it. [default: a new folder in runs/]"),
    ] = None,
    json_: Json = False,
    verbose: VerboseComparison = False,
    **settings: Any,
) -> None:
    """Compare patterns on a task or a script, and recommend one."""
    from weft.clusters.interrupts import Interrupts
    from weft.settings.options import parse_assignments
    from weft.tools.comparison.api import compare as race
    from weft.tools.comparison.table import ComparisonDisplay, print_comparison

    if data is not None:
        t = [*t, data_option(data)]
    console = PipedConsole(stderr=json_)
    with ComparisonDisplay(console) as live:
        comparison = race(
            task,
            patterns,
            task_options=parse_assignments(t, "task"),
            args=script_arguments(args),
            metric=metric,
            target=target,
            baseline=baseline,
            seconds=seconds,
            examples=examples,
            network=network,
            rounds=rounds,
            max_slowdown=max_slowdown,
            checks=checks,
            run_dir=run_dir,
            watcher=live,
            interrupts=Interrupts(lasting=True),
            **settings,
        )
    print_comparison(comparison, console, verbose)
    if json_:
        print_json(comparison.as_json())


@takes_settings(
    (*COMPARISON_SETTINGS, "track", "accept_lost_state"),
    left_open=(*COMPARISON_SETTINGS, "track", "accept_lost_state"),
    unset={
        "workers": "1, or 2 when tuning patterns, pattern options or bytes",
        "track": "those of --study, or none",
        "accept_lost_state": "as in --study, or off",
    },
)
def tune(
    t: TaskSettings,
    o: PatternSettings,
    space: Annotated[
        list[str],
        typer.Option(
            metavar="NAME=VALUES",
            help=(
                "A setting to search, such as lr=1e-4..1:log, every=1,10,50 or pattern=allreduce,localsgd. Can be "
                "repeated."
            ),
            default_factory=list,
            show_default=False,
        ),
    ],
    metric: Metrics,
    task: Annotated[
        str | None, typer.Argument(help="A task, as for `weft run`, or a script. [default: that of --study]")
    ] = None,
    args: ScriptArguments = None,
    trials: Annotated[
        int | None, typer.Option(help="Total number of trials in the study, across all machines. [default: 20]")
    ] = None,
    goal: Annotated[
        str | None,
        typer.Option(
            help=(
                "The metric to optimize, such as accuracy or rmse:min. Several can be combined, including seconds "
                "and bytes, as in loss,bytes. [default: the task's first metric]"
            )
        ),
    ] = None,
    halving: Annotated[
        bool | None,
        typer.Option(
            help=(
                "Stop the worse half of the trials early, twice. [default: on if the search space has 8 points or more]"
            )
        ),
    ] = None,
    seeds: Annotated[int | None, typer.Option(help="Number of seeds to train the finalists with. [default: 1]")] = None,
    parallel: Annotated[
        int, typer.Option(help="Number of concurrent trials. 0 runs as many as the cores and GPUs allow.")
    ] = 0,
    study: Annotated[
        str | None,
        typer.Option(
            metavar="PATH|URL",
            help="A folder or database for the study. An existing study is joined. [default: a new folder in runs/]",
        ),
    ] = None,
    show: Annotated[bool, typer.Option("--show", help="Print the results of --study without training.")] = False,
    pattern: Annotated[
        str | None, typer.Option("--pattern", "-p", help="The pattern for all trials. [default: allreduce]")
    ] = None,
    data: Data = None,
    *,
    run_dir: Annotated[
        Path | None, typer.Option(help="With a database, the folder for the trials. All hosts must share it.")
    ] = None,
    json_: Json = False,
    verbose: Verbose = False,
    **settings: Any,
) -> None:
    """Search for the best hyperparameters.

    Searches the settings of a task or a script, its pattern and its codec, on one machine or many.
    """
    from weft.clusters.interrupts import Interrupts
    from weft.settings.options import parse_assignments
    from weft.tools.tuning.api import tune as search
    from weft.tools.tuning.space import split_assignments
    from weft.tools.tuning.terminal import StudyDisplay

    if data is not None:
        t = [*t, data_option(data)]
    with StudyDisplay(PipedConsole(stderr=json_)) as live:
        result = search(
            task,
            split_assignments(space),
            args=script_arguments(args),
            metric=metric,
            trials=trials,
            goal=goal or (),
            halving=halving,
            seeds=seeds,
            parallel=parallel,
            study=study,
            run_dir=run_dir,
            show=show,
            pattern=pattern,
            task_options=parse_assignments(t, "task"),
            pattern_options=parse_assignments(o, "pattern"),
            watcher=live,
            interrupts=Interrupts(lasting=True),
            **settings,
        )
    live.show(result, whole=show)
    if json_:
        print_json(result.as_json())


@takes_settings(CHAOS_SETTINGS, unset={"workers": "2"})
def chaos(
    task: Annotated[
        str, typer.Argument(help="A task, as for `weft run`, or a script, as for `weft launch --recover`.")
    ],
    t: TaskSettings,
    o: PatternSettings,
    args: ScriptArguments = None,
    pattern: PatternOption = "allreduce",
    faults: Annotated[
        str, typer.Option(metavar="KINDS", help="The kinds of faults: kill, freeze, hang, reset, corrupt, host.")
    ] = "kill,freeze",
    count: Annotated[int, typer.Option(help="Number of faults. --seed selects their times and victims.")] = 3,
    data: Data = None,
    compress: Compress = None,
    *,
    run_dir: Annotated[
        Path | None, typer.Option(help="The folder for the two runs. [default: a new folder in runs/]")
    ] = None,
    json_: Json = False,
    verbose: Verbose = False,
    **settings: Any,
) -> None:
    """Test a task's or a script's recovery from injected faults.

    Compares the run with an undisturbed twin. Exits with status 3 if the pattern's guarantee was broken, and with
    status 1 if no fault landed.
    """
    from weft.report.formatting import format_share
    from weft.settings.options import parse_assignments
    from weft.tools.chaos.api import chaos as disturb
    from weft.tools.chaos.results import render

    if data is not None:
        t = [*t, data_option(data)]
    if compress is not None:
        o = [*o, f"compress={compress}"]
    console = PipedConsole(stderr=json_)
    with console.status("Planning") as status:
        result = disturb(
            task,
            pattern,
            faults=faults,
            count=count,
            args=script_arguments(args),
            task_options=parse_assignments(t, "task"),
            pattern_options=parse_assignments(o, "pattern"),
            run_dir=run_dir,
            on_progress=lambda run, part: status.update(f"{run} run: {format_share(part)}"),
            **settings,
        )
    console.print(render(result))
    console.print(f"report  {Path(result.report).absolute()}", markup=False, highlight=False, soft_wrap=True)
    if json_:
        print_json(result.as_json())
    if not result.passed:
        raise typer.Exit(3 if result.is_broken else 1)
