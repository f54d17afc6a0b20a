"""Arguments and options shared by several commands."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Annotated

import typer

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


def data_option(data: str) -> str:
    """Turn a data path into the task option ``data=PATH``, with an absolute path.

    Checks that the file exists, which is possible for any task before it is imported.
    """
    from weft.data.shards import check_there

    path = os.path.abspath(data)  # the run may be resumed from another directory
    check_there(path)
    return f"data={path}"
