"""The commands that start and evaluate many runs: compare and tune."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any

import typer

from weft.cli.arguments import (
    Data,
    Json,
    PatternSettings,
    TaskArgument,
    TaskSettings,
    data_option,
)
from weft.cli.console import PipedConsole, print_json
from weft.config import COMPARED
from weft.settings.run_settings import takes_settings


@takes_settings(COMPARED, unset={"workers": "2"})
def compare(
    task: TaskArgument,
    t: TaskSettings,
    patterns: Annotated[
        str,
        typer.Option(
            "--patterns",
            "-p",
            help="all, or names with commas between them, each with its options: allreduce,localsgd:every=10,allreduce:compress=topk:0.01",
        ),
    ] = "all",
    data: Data = None,
    target: Annotated[
        str | None,
        typer.Option(
            metavar="METRIC=VALUE",
            help="what they race for: accuracy=0.95, rmse:min=0.2 [default: nearly the best that one of them comes to]",
        ),
    ] = None,
    seconds: Annotated[
        float | None, typer.Option(help="train each for so long (instead of --steps or --epochs)")
    ] = None,
    examples: Annotated[
        int | None, typer.Option(help="train each on so many examples (instead of --steps or --epochs)")
    ] = None,
    network: Annotated[
        str | None,
        typer.Option(
            metavar="RATE",
            help="what joins the workers, each on a host of its own: 100mbit, 1gbit [default: this machine's memory]",
        ),
    ] = None,
    rounds: Annotated[
        int, typer.Option(help="how often each is run; 0: again as long as that takes less than a minute")
    ] = 0,
    max_slowdown: Annotated[
        float | None,
        typer.Option(
            metavar="FACTOR",
            help="stop a pattern once it has trained FACTOR times as long as the fastest one [default: never]",
        ),
    ] = None,
    checks: Annotated[
        bool,
        typer.Option(
            help="compare what is predicted of other links with some steps over one of 100 Mbit/s, if this machine can have it"
        ),
    ] = True,
    *,
    run_dir: Annotated[
        Path | None,
        typer.Option(help="folder of the comparison; the same command goes on there [default: a new one in runs/]"),
    ] = None,
    json_: Json = False,
    **settings: Any,
) -> None:
    """Train a task with several patterns and recommend one."""
    from weft.comparison.api import WORKERS
    from weft.comparison.api import compare as race
    from weft.comparison.folder import PAGE
    from weft.comparison.table import Live, render
    from weft.driver import Interrupts
    from weft.settings.options import parse_assignments

    if data is not None:
        t = [*t, data_option(data)]
    console = PipedConsole(stderr=json_)
    if settings["workers"] is None:
        settings["workers"] = WORKERS
    with Live(console) as live:
        found = race(
            task,
            patterns,
            task_options=parse_assignments(t, "task"),
            target=target,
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
    console.print(render(found))
    console.print(f"page  {Path(found.folder, PAGE).absolute()}", markup=False, highlight=False, soft_wrap=True)
    if json_:
        print_json(found.as_json())


@takes_settings(COMPARED, left_open=COMPARED, unset={"workers": "1; 2 where patterns, their options or bytes matter"})
def tune(
    t: TaskSettings,
    o: PatternSettings,
    space: Annotated[
        list[str],
        typer.Option(
            metavar="NAME=VALUES",
            help="a setting to search: lr=1e-4..1:log, every=1,10,50, pattern=allreduce,localsgd; may be given again",
            default_factory=list,
            show_default=False,
        ),
    ],
    task: Annotated[str | None, typer.Argument(help="as for `weft run` [default: that of --study]")] = None,
    trials: Annotated[int | None, typer.Option(help="of the whole study, whoever runs them [default: 20]")] = None,
    goal: Annotated[
        str | None,
        typer.Option(
            help="accuracy, rmse:min, or several, also of seconds and bytes: loss,bytes [default: the task's first metric]"
        ),
    ] = None,
    halving: Annotated[
        bool | None,
        typer.Option(help="stop the worse half of trials early, twice [default: if the space has 8 points or more]"),
    ] = None,
    seeds: Annotated[int | None, typer.Option(help="train the finalists with so many seeds [default: 1]")] = None,
    parallel: Annotated[int, typer.Option(help="trials at once; 0: as many as cores and GPUs allow")] = 0,
    study: Annotated[
        str | None,
        typer.Option(
            metavar="PATH|URL",
            help="a folder or a database; a study that is there is joined [default: a new one in runs/]",
        ),
    ] = None,
    show: Annotated[bool, typer.Option("--show", help="train nothing: print what --study has found")] = False,
    pattern: Annotated[str | None, typer.Option("--pattern", "-p", help="of all trials [default: allreduce]")] = None,
    data: Data = None,
    *,
    run_dir: Annotated[
        Path | None, typer.Option(help="with a database: the folder of the trials, which all hosts share")
    ] = None,
    json_: Json = False,
    **settings: Any,
) -> None:
    """Search for the best hyperparameters.

    Searches the settings of a task, its pattern and its codec, on one machine or many.
    """
    from weft.driver import Interrupts
    from weft.settings.options import parse_assignments
    from weft.tuning.api import tune as search
    from weft.tuning.space import split_assignments
    from weft.tuning.terminal import Live

    if data is not None:
        t = [*t, data_option(data)]
    live = Live(PipedConsole(stderr=json_))
    with live.status:
        found = search(
            task,
            split_assignments(space),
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
    live.show(found, whole=show)
    if json_:
        print_json(found.as_json())
