"""The commands that train a task or prepare for training: run, explain, resume, join, key and probe."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from weft.cli.arguments import (
    Cluster,
    Compress,
    Data,
    Json,
    PatternSettings,
    RunArgument,
    RunDir,
    RunPattern,
    TaskArgument,
    TaskSettings,
    Verbose,
    VerboseRun,
    data_option,
    with_default_steps,
)
from weft.cli.command_classes import Command
from weft.cli.console import PipedConsole, Terminal, open_terminal, print_json
from weft.errors import ConfigError
from weft.settings.run_settings import takes_settings

if TYPE_CHECKING:
    from weft.clusters.base import Session
    from weft.config import Config


class TrainingCommand(Command):
    """A command that lets ``--check-equivalence`` omit its value, which Typer does not support."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        return super().parse_args(ctx, [with_default_steps(args, place) for place in range(len(args))])


def _training_command(act: Callable[[Config, Session, Terminal, str | None], None]) -> Callable[..., None]:
    """Wrap ``act`` in a command that accepts all run settings."""

    @takes_settings()
    def command(
        task: TaskArgument,
        t: TaskSettings,
        o: PatternSettings,
        pattern: RunPattern = None,
        data: Data = None,
        compress: Compress = None,
        *,
        run_dir: RunDir = None,
        cluster: Cluster = "auto",
        json_: Json = False,
        verbose: VerboseRun = False,
        **settings: Any,
    ) -> None:
        from weft.clusters import is_follower

        if data is not None:
            t = [*t, data_option(data)]
        if compress is not None:
            o = [*o, f"compress={compress}"]
        session, config = open_run(task, t, pattern, o, cluster, settings)
        with session, open_terminal(json_, is_follower(config.cluster), verbose) as terminal:
            act(config, session, terminal, run_dir)

    command.__doc__ = act.__doc__
    return command


def _run(config: Config, session: Session, terminal: Terminal, run_dir: str | None) -> None:
    """Train a task and print the result."""
    from weft import driver

    terminal.close_with(driver.start(config, session, terminal, run_dir, driver.Interrupts(lasting=True)))


def _explain(config: Config, session: Session, terminal: Terminal, run_dir: str | None) -> None:
    """Print the plan of a run without training.

    The plan shows the role of each process, the bytes sent per step and link, and the memory per worker.
    """
    from weft import driver

    if run_dir is not None:
        raise ConfigError(
            f"run_dir={str(run_dir)!r} is not supported, because `weft explain` writes no files. Remove --run-dir."
        )
    terminal.brief = False
    terminal.shows_status = terminal.console.is_terminal  # `weft explain > FILE` writes only the plan
    plan = driver.explain(config, session, terminal)
    if terminal.as_json:
        import msgspec

        terminal.print_json(msgspec.to_builtins(plan))


run = _training_command(_run)
explain = _training_command(_explain)


@takes_settings(resuming=True)
def resume(
    run_dir: RunArgument,
    t: TaskSettings,
    o: PatternSettings,
    pattern: Annotated[
        str | None, typer.Option("--pattern", "-p", help="Switch to this pattern (see `weft patterns`).")
    ] = None,
    compress: Compress = None,
    cluster: Annotated[str | None, typer.Option(help="Switch to this cluster: local, inprocess or torchrun.")] = None,
    *,
    json_: Json = False,
    verbose: VerboseRun = False,
    **settings: Any,
) -> None:
    """Resume a run from its latest checkpoint, or extend a finished one.

    The length, task options, the pattern and many settings can be changed. Those that are not given keep their values.
    """
    from weft import driver
    from weft.clusters import is_follower
    from weft.settings.options import parse_assignments

    if compress is not None:
        o = [*o, f"compress={compress}"]
    options = parse_assignments(o, "pattern")
    with open_terminal(json_, cluster in (None, "auto", "torchrun") and is_follower("torchrun"), verbose) as terminal:
        result = driver.resume(
            run_dir,
            task_options=parse_assignments(t, "task"),
            pattern=pattern,
            pattern_options=options,
            cluster=cluster,
            observer=terminal,
            quiet=True,  # the terminal already shows the progress
            interrupts=driver.Interrupts(lasting=True),
            **settings,
        )
        terminal.close_with(result)


def join(
    address: Annotated[
        list[str],
        typer.Argument(
            help=(
                "The HOST:PORT printed by `weft run ... --max-workers N`. With gossip, the address printed by any "
                "`weft join` also works. Several addresses are tried in turn."
            )
        ),
    ],
    threads: Annotated[int | None, typer.Option(help="Compute threads. [default: the run's setting]")] = None,
    key: Annotated[str, typer.Option(metavar="FILE", help="The run's key file, if it has one.")] = "",
    join_at: Annotated[
        str,
        typer.Option(
            metavar="HOST[:PORT]",
            help=(
                "With gossip, the address at which others can join through this machine. [default: a free port on "
                "the interface that reaches the run]"
            ),
        ),
    ] = "",
    run_dir: Annotated[
        str,
        typer.Option(
            metavar="DIR",
            help=(
                "With gossip, keep the checkpoints, metrics and result in this folder too. [default: a new folder in "
                "runs/, once the first machine is lost]"
            ),
        ),
    ] = "",
    start_timeout: Annotated[
        float | None,
        typer.Option(metavar="SECONDS", help="How long to wait for a run that does not listen yet. [default: 600]"),
    ] = None,
    json_: Json = False,
    verbose: Verbose = False,
) -> None:
    """Join a running job as a worker.

    The worker stays until the run ends. After Ctrl-C, it finishes its current local batch and leaves.
    """
    import dataclasses

    from weft.clusters.interrupts import Interrupts
    from weft.driver.join_client import join

    console = PipedConsole(stderr=json_)

    def say(line: str) -> None:
        console.print(line, markup=False, highlight=False, soft_wrap=True)

    stay = join(
        address,
        threads=threads,
        key=key,
        join_at=join_at,
        run_dir=run_dir,
        start_timeout_s=start_timeout,
        say=say,
        interrupts=Interrupts(lasting=True),
    )
    say(f"{stay.run}: {'the run has ended.' if stay.ended else 'this worker has left, and any others continue.'}")
    result = dataclasses.asdict(stay)
    if stay.run_dir:
        say(f"run folder: {stay.run_dir}")
    else:
        del result["run_dir"]
    if json_:
        print_json(result)


def key(
    file: Annotated[Path, typer.Argument(help="The key file to create.", metavar="FILE")],
    name: Annotated[
        str | None, typer.Option(help="Create the key of this site or server, for `weft site` and `weft serve`.")
    ] = None,
) -> None:
    """Create a key file for runs that other hosts join.

    Copy the file to each host. With --key, only workers that have the file can join, and all traffic is encrypted.
    A key with a --name stays on its machine, and only FILE.pub is shared.
    """
    from weft.comm.identity import Party
    from weft.comm.tls import make_key

    make_key(file, name)
    text = f"Wrote {file}. Copy it to each host, and pass --key {file} to `weft run` and `weft join`."
    if name:
        text = f"Wrote {file}, which stays here, and {file}.pub to share. Fingerprint: {Party.read(file).fingerprint}"
    PipedConsole(stderr=True).print(text, markup=False, soft_wrap=True)


@takes_settings(("hosts", "env", "link", "device", "threads", "deadline_s", "key", "insecure"))
def probe(
    t: TaskSettings,
    task: Annotated[
        str | None, typer.Argument(help="The task whose gradients are exchanged. [default: 25 MB of matrices]")
    ] = None,
    workers: Annotated[
        int | None,
        typer.Option("--workers", "-w", help="Number of workers. [default: 2, or as many as --hosts or torchrun give]"),
    ] = None,
    *,
    cluster: Cluster = "auto",
    json_: Json = False,
    verbose: Verbose = False,
    **settings: Any,
) -> None:
    """Benchmark the links and compression codecs.

    Reports how long an exchange takes, and which --compress codec is worthwhile on this setup.
    """
    from weft.clusters import PRELOAD, is_follower, pick_cluster

    place = pick_cluster(cluster, settings["hosts"])
    with place.open(PRELOAD) as session, open_terminal(json_, is_follower(place.name)) as terminal:
        from weft import driver
        from weft.driver.request import make_probe_config
        from weft.settings.options import parse_assignments

        config = make_probe_config(task, place, parse_assignments(t, "task"), workers, **settings)
        terminal.show_probe(lambda say: driver.probe(config, session, terminal, say))


def open_run(
    task: str, t: list[str], pattern: str | None, o: list[str], cluster: str, settings: dict[str, Any]
) -> tuple[Any, Any]:
    """Return a cluster session and the run's config.

    The session is opened first, so that its process can import torch while the config is being built.
    """
    from weft.clusters import PRELOAD, pick_cluster
    from weft.settings.options import parse_assignments
    from weft.tasks import check_file

    task_options = parse_assignments(t, "task")
    pattern_options = parse_assignments(o, "pattern")
    check_file(task, task_options)
    place = pick_cluster(cluster, settings.get("hosts"))
    session = place.open(PRELOAD)
    try:
        from weft import driver
        from weft.job.fitted_settings import DEFAULT_PATTERN

        if pattern is None:
            pattern = DEFAULT_PATTERN
        return session, driver.make_config(task, pattern, place, task_options, pattern_options, **settings)
    except BaseException:
        session.close()
        raise
