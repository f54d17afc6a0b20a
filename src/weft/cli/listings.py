"""The informational commands: tasks, patterns and version."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, TypeVar

import typer

from weft.cli.console import PipedConsole
from weft.errors import UnknownName

T = TypeVar("T")


def tasks(name: Annotated[str | None, typer.Argument(help="Show only this task.")] = None) -> None:
    """List the built-in tasks and their options."""
    from weft.job.task_loading import load_class
    from weft.report.terminal import render_tasks
    from weft.settings.options import describe
    from weft.tasks import TASKS

    rows = [
        {"name": name, "summary": entry.summary, "options": describe(load_class(entry.target))}
        for name, entry in _chosen(name, "task", TASKS).items()
    ]
    PipedConsole().print(render_tasks(rows))


def patterns(name: Annotated[str | None, typer.Argument(help="Show only this pattern.")] = None) -> None:
    """List the training patterns and their options."""
    from weft.config import is_reference
    from weft.patterns.registry import PATTERNS, class_of
    from weft.patterns.user_patterns import full_reference
    from weft.report.terminal import render_patterns
    from weft.settings.options import describe

    if name is not None and is_reference(name):
        chosen: Mapping[str, Any] = {name: class_of(full_reference(name))}
    else:
        chosen = _chosen(name, "pattern", PATTERNS)
    rows = [{"name": n, "tier": p.tier, "summary": p.summary, "options": describe(p)} for n, p in chosen.items()]
    PipedConsole().print(render_patterns(rows))


def version() -> None:
    """Print the version of Weft."""
    from weft.version import __version__

    print(__version__)


def _print_version(asked: bool) -> None:
    if asked:
        version()
        raise typer.Exit


def common(
    version_: Annotated[
        bool, typer.Option("--version", help="Print the version of Weft.", callback=_print_version, is_eager=True)
    ] = False,
) -> None:
    pass


def _chosen(name: str | None, what: str, entries: Mapping[str, T]) -> Mapping[str, T]:
    """Return only the entry called ``name``, or all entries if ``name`` is None."""
    if name is None:
        return entries
    if name not in entries:
        raise UnknownName.of(what, name, entries)
    return {name: entries[name]}
