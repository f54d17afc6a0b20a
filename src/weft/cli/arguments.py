"""Arguments and options shared by several commands."""

from __future__ import annotations

import re
import sys
from typing import TYPE_CHECKING, Annotated

import typer

from weft.config import CHECKED_STEPS
from weft.settings.run_settings import SETTINGS
from weft.utils.debug_log import debug_log

if TYPE_CHECKING:
    UsageError = typer.TyperException
else:  # older versions of Typer, which Flower requires, raise Click's exceptions and do not export their base class
    UsageError = next(base for base in typer.BadParameter.__mro__ if base.__name__ == "ClickException")

TaskArgument = Annotated[
    str,
    typer.Argument(
        help=(
            "A built-in task (see `weft tasks`), path/to/file.py or package.module. If the file has several tasks, "
            "use path/to/file.py:MyTask."
        )
    ),
]
PATTERN_HELP = "The training pattern (see `weft patterns`), or your own as FILE.py:CLASS."
AUTO_HELP = "auto chooses the layout that it predicts to be fastest, among those that give the same model."
PatternOption = Annotated[str, typer.Option("--pattern", "-p", help=PATTERN_HELP)]
RunPattern = Annotated[
    str | None,
    typer.Option(
        "--pattern", "-p", help=f"{PATTERN_HELP} {AUTO_HELP} [default: allreduce, or sharded if the model needs it]"
    ),
]
TaskSettings = Annotated[
    list[str],
    typer.Option(
        "-t",
        metavar="KEY=VALUE",
        help="A task option. Can be repeated.",
        default_factory=list,
        show_default=False,
    ),
]
Data = Annotated[
    str | None, typer.Option(metavar="FILE", help="Shorthand for -t data=FILE. Takes a file, URL or quoted glob.")
]
PatternSettings = Annotated[
    list[str],
    typer.Option(
        "-o",
        metavar="KEY=VALUE",
        help="A pattern option. Can be repeated.",
        default_factory=list,
        show_default=False,
    ),
]
Compress = Annotated[
    str | None,
    typer.Option(
        help=(
            "Compression codec: none, int8, topk:0.01, ... (see `weft patterns`), or auto to choose by measurement. "
            "Shorthand for -o compress=."
        )
    ),
]
Metrics = Annotated[
    list[str],
    typer.Option(
        metavar="NAME=REGEX",
        help=(
            "Read a metric from the output of a script, as in 'accuracy=acc: ([0-9.]+)'. Write NAME:min or NAME:max "
            "if the name does not show which is better. Can be repeated."
        ),
        default_factory=list,
        show_default=False,
    ),
]
ScriptArguments = Annotated[
    list[str] | None, typer.Argument(metavar="[-- ARGS...]", help="The arguments of a script.", show_default=False)
]
Env = Annotated[list[str] | None, typer.Option(metavar="NAME", help=SETTINGS["env"].help)]
RunDir = Annotated[
    str | None,
    typer.Option(
        metavar="PATH|URL", help="The run folder, or a URL such as s3://bucket/run. [default: a new folder in runs/]"
    ),
]
Cluster = Annotated[
    str,
    typer.Option(
        help=(
            "Where workers run: local (processes), inprocess (threads), torchrun, or auto, which means torchrun if "
            "it started this command and local otherwise."
        )
    ),
]
Json = Annotated[
    bool,
    typer.Option("--json", help="Print the result or error as one JSON object on the last line of stdout."),
]
RunArgument = Annotated[str, typer.Argument(help="The run's folder or URL.")]


def _show_debug_log(context: typer.Context, verbose: bool) -> bool:
    if verbose:  # sys.stderr is looked up for each line, because the live view replaces it
        context.with_resource(debug_log(lambda line: print(line, file=sys.stderr), "%(asctime)s %(name)s: %(message)s"))
    return verbose


Verbose = Annotated[
    bool,
    typer.Option("--verbose", help="Log the decisions of the supervisor and agents.", callback=_show_debug_log),
]
VerboseRun = Annotated[
    bool,
    typer.Option(
        "--verbose",
        help="Print the full plan and summary, and log the decisions of the supervisor and agents.",
        callback=_show_debug_log,
    ),
]
VerboseComparison = Annotated[
    bool,
    typer.Option(
        "--verbose",
        help="Also print notes and predictions for other networks, and log the supervisor's decisions.",
        callback=_show_debug_log,
    ),
]


def data_option(data: str) -> str:
    """Convert the value of ``--data`` to the task option ``data=PATH``, with an absolute path.

    A missing file is reported here, before the slow import of the task.
    """
    from weft.data.remote import absolute
    from weft.data.shards import check_files_exist

    path = absolute(data)  # the run may be resumed from another directory
    check_files_exist(path)
    return f"data={path}"


def script_arguments(given: list[str] | None) -> list[str] | None:
    """Return the arguments for a script, or None if there are none and no ``--`` shows that a script is meant."""
    return given or ([] if sys.argv[-1] == "--" else None)


def given_value(names: list[str], args: list[str]) -> str | None:
    """Return the command-line value of the option with one of these ``names``, or None if it was not given."""
    for arg, following in zip(args, [*args[1:], ""], strict=True):
        name, equals, value = arg.partition("=")
        if name in names:
            return value if equals else following
    return None


def with_default_steps(args: list[str], place: int) -> str:
    """Return ``args[place]``, with the default step count added if it is a ``--check-equivalence`` without a value."""
    has_value = re.fullmatch(r"[-+]?[\d.]+", "".join(args[place + 1 : place + 2]))
    return f"{args[place]}={CHECKED_STEPS}" if args[place] == "--check-equivalence" and not has_value else args[place]
