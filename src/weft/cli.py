"""The command line. Every command is a thin call of what Python users call; nothing here imports torch unless it must."""

from __future__ import annotations

import io
import json
import os
import re
import signal
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, TypeVar

import typer
from rich.console import Console
from typer.core import TyperCommand

from weft.config import CHECKED_STEPS, COMPARED, RunFolder
from weft.errors import CheckpointError, ConfigError, RunFolderError, UnknownName, WeftError, cure_of
from weft.run_settings import takes_settings
from weft.shell_commands import weft_command

if TYPE_CHECKING:
    from weft.clusters.base import Session
    from weft.config import Config
    from weft.report.terminal import Printout

T = TypeVar("T")
FIRST_WORD_S = 5.0  # rank 0's, before another rank tells of an error
READER_GONE = 141  # exit status, as shells tell of SIGPIPE

app = typer.Typer(
    no_args_is_help=True,
    add_completion=False,
    pretty_exceptions_enable=False,
    rich_markup_mode=None,
    help="Train one task under any distributed pattern. Start with: weft run digits --workers 2",
)
ckpt = typer.Typer(no_args_is_help=True, help="Look at the checkpoints of a run.")
app.add_typer(ckpt, name="ckpt")

TaskArgument = Annotated[
    str,
    typer.Argument(
        help="a shipped task (see `weft tasks`), path/to/file.py or package.module; with several tasks in it, path/to/file.py:MyTask"
    ),
]
PatternOption = Annotated[str, typer.Option("--pattern", "-p", help="how it is distributed (see `weft patterns`)")]
TaskSettings = Annotated[
    list[str],
    typer.Option(
        "-t",
        metavar="KEY=VALUE",
        help="an option of the task; may be given again",
        default_factory=list,
        show_default=False,
    ),
]
Data = Annotated[str | None, typer.Option(metavar="FILE", help="short for -t data=FILE, a file or a glob in quotes")]
PatternSettings = Annotated[
    list[str],
    typer.Option(
        "-o",
        metavar="KEY=VALUE",
        help="an option of the pattern; may be given again",
        default_factory=list,
        show_default=False,
    ),
]
Compress = Annotated[
    str | None,
    typer.Option(
        help="fewer bytes for what is exchanged: none, int8, topk:0.01, ... (`weft patterns`), or auto: what pays here; short for -o compress="
    ),
]
RunDir = Annotated[Path | None, typer.Option(help="folder of the run [default: a new one in runs/]")]
Cluster = Annotated[
    str,
    typer.Option(
        help="where it runs: local (processes), inprocess (threads), torchrun (the processes it started), or auto: torchrun if it started us, else local"
    ),
]
Json = Annotated[
    bool,
    typer.Option("--json", help="print the result, or the error, as one JSON object, the last line of stdout"),
]
RunArgument = Annotated[Path, typer.Argument(help="the folder of a run")]


class _TrainingCommand(TyperCommand):
    """Typer has no options whose value may be left out."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        for here, arg in enumerate(args):
            if arg == "--check-equivalence" and not re.match(r"[-+]?\d", "".join(args[here + 1 : here + 2])):
                args = [*args[:here], f"{arg}={CHECKED_STEPS}", *args[here + 1 :]]
        return super().parse_args(ctx, args)


def _training_command(act: Callable[[Config, Session, _Terminal, Path | None], None]) -> Callable[..., None]:
    """A command that takes everything that describes a run."""

    @takes_settings()
    def command(
        task: TaskArgument,
        t: TaskSettings,
        o: PatternSettings,
        pattern: PatternOption = "allreduce",
        data: Data = None,
        compress: Compress = None,
        *,
        run_dir: RunDir = None,
        cluster: Cluster = "auto",
        json_: Json = False,
        **settings: Any,
    ) -> None:
        from weft.clusters import follows

        if data is not None:
            t = [*t, _data_option(data)]
        if compress is not None:
            o = [*o, f"compress={compress}"]
        session, config = _open(task, t, pattern, o, cluster, settings)
        with session, _terminal(json_, follows(config.cluster)) as terminal:
            act(config, session, terminal, run_dir)

    command.__doc__ = act.__doc__
    return command


def _data_option(data: str) -> str:
    """Of any task: whether the file is there can be told before the task is imported."""
    from weft.data.shards import check_there

    path = os.path.abspath(data)  # a resume may start elsewhere
    check_there(path)
    return f"data={path}"


def _run(config: Config, session: Session, terminal: _Terminal, run_dir: Path | None) -> None:
    """Train a task, and print what came out."""
    from weft import driver

    terminal.close_with(driver.start(config, session, terminal, run_dir, driver.Interrupts(lasting=True)))


def _explain(config: Config, session: Session, terminal: _Terminal, run_dir: Path | None) -> None:
    """Print the plan of a run, and stop. It tells who does what, bytes per step and link, memory per worker."""
    from weft import driver

    if run_dir is not None:
        raise ConfigError(f"run_dir={str(run_dir)!r}: explain writes nothing, leave --run-dir out.")
    terminal.brief = False
    plan = driver.explain(config, session, terminal)
    if terminal.as_json:
        import msgspec

        terminal.print_json(msgspec.to_builtins(plan))


app.command("run", cls=_TrainingCommand)(_training_command(_run))
app.command("explain", cls=_TrainingCommand)(_training_command(_explain))


@app.command()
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
    """Train a task under several patterns, and say which to take."""
    from weft.comparison.api import WORKERS
    from weft.comparison.api import compare as race
    from weft.comparison.folder import PAGE
    from weft.comparison.table import Live, render
    from weft.driver import Interrupts
    from weft.options import parse_assignments

    if data is not None:
        t = [*t, _data_option(data)]
    console = _Console(stderr=json_)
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
            checks=checks,
            run_dir=run_dir,
            watcher=live,
            interrupts=Interrupts(lasting=True),
            **settings,
        )
    console.print(render(found))
    console.print(f"page  {Path(found.folder, PAGE).absolute()}", markup=False, highlight=False, soft_wrap=True)
    if json_:
        _print_json(found.as_json())


@app.command()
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
    """Search for the best settings. Of a task, its pattern and its codec; on one machine or many."""
    from weft.driver import Interrupts
    from weft.options import parse_assignments
    from weft.tuning.api import tune as search
    from weft.tuning.space import split_assignments
    from weft.tuning.terminal import Live

    if data is not None:
        t = [*t, _data_option(data)]
    live = Live(_Console(stderr=json_))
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
        _print_json(found.as_json())


@app.command()
@takes_settings(resuming=True)
def resume(
    run_dir: RunArgument,
    o: PatternSettings,
    pattern: Annotated[
        str | None, typer.Option("--pattern", "-p", help="another pattern (see `weft patterns`)")
    ] = None,
    compress: Compress = None,
    cluster: Annotated[str | None, typer.Option(help="another place: local, inprocess, torchrun")] = None,
    *,
    json_: Json = False,
    **settings: Any,
) -> None:
    """Go on with a run from its newest good checkpoint. Also under another pattern, or with other settings; what is not given stays as it was."""
    from weft import driver
    from weft.clusters import follows
    from weft.options import parse_assignments

    if compress is not None:
        o = [*o, f"compress={compress}"]
    options = parse_assignments(o, "pattern")
    with _terminal(json_, cluster in (None, "auto", "torchrun") and follows("torchrun")) as terminal:
        result = driver.resume(
            run_dir,
            pattern=pattern,
            pattern_options=options,
            cluster=cluster,
            observer=terminal,
            interrupts=driver.Interrupts(lasting=True),
            **settings,
        )
        terminal.close_with(result)


@app.command()
def join(
    address: Annotated[
        str,
        typer.Argument(
            help="HOST:PORT, as the run prints it (`weft run ... --max-workers N`), or under gossip any `weft join`"
        ),
    ],
    threads: Annotated[int | None, typer.Option(help="compute threads [default: as the run's own]")] = None,
    key: Annotated[str, typer.Option(metavar="FILE", help="the run's key file, if it has one")] = "",
    join_at: Annotated[
        str,
        typer.Option(
            metavar="HOST[:PORT]",
            help="under gossip: where others may join through this machine [default: the address by which it reaches the run, any free port]",
        ),
    ] = "",
    json_: Json = False,
) -> None:
    """Work for a run that others began. Until it ends, or Ctrl-C: then the worker leaves after the share under way."""
    import dataclasses

    from weft.driver import Interrupts
    from weft.driver.join_client import join

    console = _Console(stderr=json_)

    def say(line: str) -> None:
        console.print(line, markup=False, highlight=False, soft_wrap=True)

    stay = join(address, threads=threads, key=key, join_at=join_at, say=say, interrupts=Interrupts(lasting=True))
    say(f"{stay.run}: {'the run has ended' if stay.ended else 'left; the others go on'}")
    if json_:
        _print_json(dataclasses.asdict(stay))


@app.command()
def key(file: Annotated[Path, typer.Argument(help="where to write it", metavar="FILE")]) -> None:
    """Make a key file, for runs that workers on other hosts join. Copy it to them: with --key only who holds it gets in, and all that travels is encrypted."""
    from weft.comm.tls import make_key

    make_key(file)
    _Console(stderr=True).print(
        f"{file} is written. Copy it to each host, and give --key {file} to `weft run` and `weft join`.",
        markup=False,
        soft_wrap=True,
    )


@app.command()
@takes_settings(("link", "device", "threads", "deadline_s", "insecure"))
def probe(
    t: TaskSettings,
    task: Annotated[
        str | None, typer.Argument(help="whose gradients are to be exchanged [default: 25 MB of matrices]")
    ] = None,
    workers: Annotated[
        int | None,
        typer.Option("--workers", "-w", help="how many workers [default: 2, or as many as torchrun started]"),
    ] = None,
    *,
    cluster: Cluster = "auto",
    json_: Json = False,
    **settings: Any,
) -> None:
    """Measure links and codecs. It tells what an exchange takes, and which --compress pays here."""
    from weft.clusters import PRELOAD, follows, pick_cluster

    place = pick_cluster(cluster)
    with place.open(PRELOAD) as session, _terminal(json_, follows(place.name)) as terminal:
        from weft import driver
        from weft.driver.request import make_probe_config
        from weft.options import parse_assignments

        config = make_probe_config(task, place, parse_assignments(t, "task"), workers, **settings)
        terminal.show_probe(lambda say: driver.probe(config, session, terminal, say))


@app.command()
def diff(
    run_a: RunArgument,
    run_b: RunArgument,
    json_: Json = False,
) -> None:
    """Compare the final parameters of two runs. Prints the largest difference, also relative to their global norm."""
    from weft.finished_run.difference import diff_runs

    found = diff_runs(run_a, run_b)
    if json_:
        _print_json({"max_abs": found.max_abs, "name": found.name, "relative_to_norm": found.relative_to_norm})
    elif not found.name:
        print("largest difference 0: all parameters are equal")
    else:
        print(
            f"largest difference {found.max_abs:.3g} (in {found.name}), {found.relative_to_norm:.3g} of the global norm of {run_a}"
        )


@app.command()
def export(
    run_dir: RunArgument,
    to: Annotated[str, typer.Option(help="safetensors, or torch: a state_dict saved by torch.save")] = "safetensors",
    output: Annotated[
        Path | None, typer.Option(help="the file to write [default: model.safetensors or model.pt in the run's folder]")
    ] = None,
    step: Annotated[int | None, typer.Option(help="of this checkpoint [default: the newest good one]")] = None,
    force: Annotated[bool, typer.Option("--force", help="overwrite the file if it exists")] = False,
    json_: Json = False,
) -> None:
    """Write the model of a run to one file that plain torch reads."""
    RunFolder.open(run_dir)  # before torch is imported, which takes seconds
    from weft.finished_run.model_export import export as write

    done = write(run_dir, to, output, step=step, force=force)
    for why in done.skipped:
        print(f"warning: skipped a damaged checkpoint: {why}", file=sys.stderr)
    if json_:
        _print_json({"path": str(done.path), "step": done.step, "tensors": done.num_tensors, "bytes": done.bytes})
    else:
        print(f"{done.path}  step {done.step}  {done.num_tensors} tensors  {done.bytes / 1e6:.2f} MB")


@app.command()
def suggest(
    run_dir: RunArgument,
    text: Annotated[str | None, typer.Argument(help="what was typed [default: line by line, as you type]")] = None,
) -> None:
    """Type, and see which word a `keyboard` model suggests next."""
    from weft.finished_run.text_suggestions import suggester

    ask = suggester(run_dir)
    if text is not None:
        print("  ".join(ask(text)))
        return
    typed = sys.stdin.isatty()
    print("> " * typed, end="", flush=True)
    for line in sys.stdin:
        print("  ".join(ask(line)))
        print("> " * typed, end="", flush=True)


@app.command()
def report(
    run_dir: RunArgument,
    out: Annotated[
        Path | None, typer.Option(help="the page to write [default: report.html in the run's folder]")
    ] = None,
) -> None:
    """Write a page that explains a run. Curves, where time went, what travelled, what happened; it opens offline."""
    from weft.report.html import write_report

    print(write_report(run_dir, out))


@app.command()
def trace(
    run_dir: RunArgument,
    out: Annotated[
        Path | None, typer.Option(help="the file to write [default: trace.json in the run's folder]")
    ] = None,
) -> None:
    """Write the trace of a run whose launcher was killed. Other runs with --trace do it by themselves when they end."""
    from weft.config import SPANS, TRACE
    from weft.events import read_events
    from weft.report.trace import merge

    folder = RunFolder.open(run_dir)
    print(merge(folder.path / SPANS, out or folder.path / TRACE, read_events(folder.events)))


@app.command()
def tasks(name: Annotated[str | None, typer.Argument(help="only this one")] = None) -> None:
    """List the tasks that come with Weft, and their options."""
    from weft.options import describe
    from weft.report.terminal import render_tasks
    from weft.task_loading import load_class
    from weft.tasks import TASKS

    rows = [
        {"name": name, "summary": entry.summary, "options": describe(load_class(entry.target))}
        for name, entry in _chosen(name, "task", TASKS).items()
    ]
    _Console().print(render_tasks(rows))


@app.command()
def patterns(name: Annotated[str | None, typer.Argument(help="only this one")] = None) -> None:
    """List the patterns: what each is for, and its options."""
    from weft.options import describe
    from weft.patterns.registry import PATTERNS
    from weft.report.terminal import render_patterns

    rows = [
        {"name": n, "tier": p.tier, "summary": p.summary, "options": describe(p)}
        for n, p in _chosen(name, "pattern", PATTERNS).items()
    ]
    _Console().print(render_patterns(rows))


@ckpt.command("list")
def ckpt_list(run_dir: RunArgument) -> None:
    """The checkpoints of a run, oldest first."""
    from weft.resilience import checkpoint

    paths = checkpoint.list_checkpoints(RunFolder.open(run_dir).checkpoints)
    for path in paths:
        try:
            manifest = checkpoint.read_manifest(path)
        except CheckpointError as error:
            print(f"{path}  DAMAGED: {error}")
            continue
        size = sum(f.stat().st_size for f in path.iterdir())
        print(f"{path}  step {manifest.step}  {manifest.world} workers  {size / 1e6:.2f} MB")
    if not paths:
        print("no checkpoints yet")


@ckpt.command("verify")
def ckpt_verify(run_dir: RunArgument) -> None:
    """Read every byte of every checkpoint. The exit status is 1 if one is damaged."""
    from weft.resilience import checkpoint

    paths = checkpoint.list_checkpoints(RunFolder.open(run_dir).checkpoints)
    bad = 0
    for path in paths:
        problems = checkpoint.verify(path)
        bad += bool(problems)
        print(f"{path}  {'good' if not problems else 'DAMAGED: ' + '; '.join(problems)}")
    if not paths:
        print("no checkpoints yet")
    if bad:
        raise typer.Exit(1)


@app.command()
def version() -> None:
    """Print the version of Weft."""
    from weft.version import __version__

    print(__version__)


def _print_version(asked: bool) -> None:
    if asked:
        version()
        raise typer.Exit


@app.callback()
def _common(
    version_: Annotated[
        bool, typer.Option("--version", help="Print the version of Weft.", callback=_print_version, is_eager=True)
    ] = False,
) -> None:
    pass


# -- what the commands share ---------------------------------------------------------------------------------------


def _chosen(name: str | None, what: str, entries: Mapping[str, T]) -> Mapping[str, T]:
    """One of them, or all."""
    if name is None:
        return entries
    if name not in entries:
        raise UnknownName.of(what, name, entries)
    return {name: entries[name]}


def _open(
    task: str, t: list[str], pattern: str, o: list[str], cluster: str, settings: dict[str, Any]
) -> tuple[Any, Any]:
    """Start the cluster first: it imports torch while we import what we need and read the rest of the request."""
    from weft.clusters import PRELOAD, pick_cluster
    from weft.options import parse_assignments
    from weft.tasks import check_file

    task_options, pattern_options = parse_assignments(t, "task"), parse_assignments(o, "pattern")
    check_file(task, task_options)
    place = pick_cluster(cluster)
    session = place.open(PRELOAD)
    try:
        from weft import driver

        return session, driver.make_config(task, pattern, place, task_options, pattern_options, **settings)
    except BaseException:
        session.close()
        raise


class _Console(Console):
    """Where the reader goes away (`weft run ... | head`), the command ends; a run stops as after Ctrl-C, and saves."""

    def on_broken_pipe(self) -> None:
        self.quiet = True
        _discard_output()
        if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
            raise SystemExit(READER_GONE)
        signal.raise_signal(signal.SIGINT)


class _Terminal:
    """Shows a run on the console: on stderr where stdout is for JSON. ``quiet``: another process of the run does."""

    def __init__(self, as_json: bool, quiet: bool) -> None:
        self.as_json, self.quiet = as_json, quiet
        self.brief = True  # a plan without its reasons
        self.console = _Console(stderr=as_json)
        self.view: Any = None
        self.plan: Any = None

    @cached_property
    def printout(self) -> Printout:
        from weft.report.terminal import Printout

        return Printout(self.console)

    def on_plan(self, plan: Any) -> None:
        from weft.report.terminal import LiveView, render_plan

        self.plan = plan
        self.console.print(render_plan(plan, self.brief))
        self.view = LiveView(plan, self.console, self.console.is_terminal)

    def on_event(self, event: Any) -> None:
        if self.view is None:
            if event.kind == "warning":
                self.console.print(f"warning: {event.values['text']}", markup=False)
            elif event.kind == "trying":
                self.console.print(event.values["text"], markup=False, highlight=False)
            return
        if event.kind == "plan":
            self.view.__enter__()
        self.view.on_event(event)

    def on_output(self, member: int, text: str) -> None:
        if self.view is not None:
            self.view.on_output(member, text)
        else:
            self.printout.on_output(member, text)

    def on_idle(self) -> None:
        if self.view is not None:
            self.view.on_idle()

    def close_with(self, result: Any) -> None:
        from weft.report.terminal import closing_summary

        if self.view is not None:
            summary = self.view.summary
            self.leave(None)
            self.console.print(closing_summary(result.as_json(), summary, self.plan))
        self.print_json(result.as_json())

    def show_probe(self, measure: Callable[[Callable[[str], None]], Any]) -> None:
        import msgspec

        from weft.codec_choice import advice
        from weft.report.probe import render_probe

        with self.console.status("measuring") as status:  # nothing where nobody looks
            found = measure(lambda what: status.update(f"measuring: {what}"))
        if self.as_json:
            self.print_json({**msgspec.to_builtins(found), "advice": advice(found)})
        elif not self.quiet:
            self.console.print(render_probe(found))

    def print_json(self, value: dict[str, Any]) -> None:
        """If it was asked for, and unless another process of the run does."""
        if self.as_json and not self.quiet:
            _print_json(value)

    def leave(self, error: BaseException | None) -> None:
        if self.view is not None:
            self.view.__exit__(type(error) if error else None, error, None)
            self.view = None


@contextmanager
def _terminal(as_json: bool, quiet: bool) -> Iterator[_Terminal]:
    terminal = _Terminal(as_json, quiet)
    try:
        yield terminal
    except BaseException as error:
        terminal.leave(error)
        raise


def _print_json(value: dict[str, Any]) -> None:
    import math

    clean = {k: None if isinstance(v, float) and not math.isfinite(v) else v for k, v in value.items()}
    print(json.dumps(clean, default=str), flush=True)


def _follows() -> bool:
    """Whether the user hears of this run from another process of torchrun's."""
    from weft.clusters import follows

    return follows("torchrun")


def _tell(error: WeftError) -> None:
    """Once for a run: the processes of torchrun often meet the same error, and when the first ends, torchrun ends all. Who
    is still here after a while has something of its own to say."""
    from weft.clusters import rank_here
    from weft.report.terminal import render_error

    console = _Console(stderr=True)
    if rank := rank_here():
        _let_speak()
        console.print(f"rank {rank}: ", end="")
    console.print(render_error(error), soft_wrap=True)


def _let_speak() -> None:
    """Rank 0: torchrun ends it when another process ends."""
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.SIG_DFL)
    time.sleep(FIRST_WORD_S)


def main() -> None:
    """What a user can mend is told in words, on stderr; the exit status says what kind it is (errors.py)."""
    sys.exit(_exit_status())


def _exit_status() -> int:
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="replace")  # a terminal without Unicode gets a "?"
    try:
        _find_own_packages()
        status = app(standalone_mode=False) or 0
        sys.stdout.flush()
        return int(status)
    except typer.TyperException as error:  # of the command line itself
        return _refuse(error)
    except WeftError as error:
        if not error.told:
            _tell(error)
        else:
            _let_speak()
        _print_error(error.message, type(error).__name__)
        return error.code
    except (KeyboardInterrupt, typer.Abort):
        return 130
    except BrokenPipeError:
        _discard_output()
        return READER_GONE
    except OSError as error:
        cure = "Get access to it, or choose another path" if isinstance(error, PermissionError) else cure_of(error)
        if not cure:
            raise
        what = f"{error.strerror}: {error.filename}" if error.filename else error.strerror
        told = RunFolderError(f"{what}. {cure}.")
        _tell(told)
        _print_error(told.message, type(told).__name__)
        return told.code


def _refuse(error: typer.TyperException) -> int:
    """What is wrong with the command line, with the value at fault."""
    from weft.options import wanted

    if len(sys.argv) == 1 or sys.argv[1:] == ["ckpt"]:  # it is the help
        print(error.format_message(), file=sys.stderr)
        return error.exit_code
    text = error.format_message().rstrip(".")
    names = [*getattr(getattr(error, "param", None), "opts", ())]
    given = _value_of(names)
    if given is not None:
        text = f"{names[0]} {given!r} is not possible: {wanted(error.message)}"
    command, context = list[str](), getattr(error, "ctx", None)
    while context is not None and context.parent is not None:
        command, context = [context.info_name, *command], context.parent
    text += "" if text.endswith("?") else "."
    _tell(ConfigError(f"{text} All that is possible: {weft_command(*command, '--help')}"))
    _print_error(text, "UsageError")
    return error.exit_code


def _value_of(names: list[str]) -> str | None:
    """What stands on the command line behind one of these options."""
    for arg, following in zip(sys.argv, [*sys.argv[1:], ""], strict=True):
        name, equals, value = arg.partition("=")
        if name in names:
            return value if equals else following
    return None


def _find_own_packages() -> None:
    """Those in the working directory, as `python -m weft` does."""
    if (here := os.getcwd()) not in sys.path:
        sys.path.append(here)


def _print_error(message: str, kind: str) -> None:
    if "--json" in sys.argv and not _follows():
        _print_json({"error": message, "kind": kind})


def _discard_output() -> None:
    """Nobody reads it any more, and Python would complain when it ends."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


if __name__ == "__main__":
    main()
