"""Writes docs/options.md from the code: every option of every command, pattern and shipped task.

python docs/make_options.py
"""

from __future__ import annotations

import importlib
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import typer.main

from weft.cli import app
from weft.patterns.registry import PATTERNS
from weft.settings.options import describe
from weft.tasks import TASKS

PAGE = Path(__file__).parent / "options.md"
HEAD = """# Options

Made by `python docs/make_options.py`. The same text is printed by `weft COMMAND --help`, `weft patterns NAME` and `weft tasks NAME`.

In Python, options of `weft run` are arguments of `weft.run` (`--eval-every 10` is `eval_every=10`; `--deadline` is `deadline_s`), and options of a pattern those of its class (`weft.AllReduce(clip_norm=1.0)`).
"""


def table(columns: Iterable[str], rows: Iterable[Iterable[str]]) -> Iterator[str]:
    yield f"| {' | '.join(columns)} |"
    yield f"|{'---|' * len(list(columns))}"
    for row in rows:
        yield f"| {' | '.join(cell.replace('|', chr(92) + '|').replace(chr(10), ' ') for cell in row)} |"


def commands(group: Any, name: str) -> Iterator[tuple[str, Any]]:
    for child, command in group.commands.items():
        if hasattr(command, "commands"):
            yield from commands(command, f"{name} {child}")
        else:
            yield f"{name} {child}", command


def of_command(command: Any) -> Iterator[list[str]]:
    for option in command.params:
        if option.param_type_name == "option" and not option.hidden:
            names = ", ".join(f"`{name}`" for name in (*option.opts, *option.secondary_opts))
            yield [names, f"{option.help or ''} {default_of(option)}".strip()]


def default_of(option: Any) -> str:
    """As --help shows it; empty for a flag, and where the help text says it."""
    is_shown = option.show_default and not option.is_flag and option.default not in (None, "")
    return f"[default: {option.default}]" if is_shown else ""


def options_of(owner: type) -> list[list[str]]:
    return [[f"`{o.name}`", f"`{o.default}`", o.type, o.doc] for o in describe(owner)]


def page() -> str:
    lines = [HEAD, "## Commands", ""]
    for name, command in commands(typer.main.get_command(app), "weft"):
        lines += [f"### {name}", "", (command.help or "").strip(), ""]
        if rows := list(of_command(command)):
            lines += [*table(("option", "what it does"), rows), ""]
    columns = ("option", "default", "values", "what it does")
    lines += ["## Patterns", "", "Set with `-o name=value`.", ""]
    for name, pattern in PATTERNS.items():
        lines += [f"### {name}", "", f"{pattern.summary}.", "", *table(columns, options_of(pattern)), ""]
    lines += ["## Tasks", "", "Set with `-t name=value`.", ""]
    for name, shipped in TASKS.items():
        module, _, cls = shipped.target.partition(":")
        rows = options_of(getattr(importlib.import_module(module), cls))
        lines += [
            f"### {name}",
            "",
            f"{shipped.summary}.",
            "",
            *(table(columns, rows) if rows else ["No options."]),
            "",
        ]
    return "\n".join(lines).rstrip() + "\n"


if __name__ == "__main__":
    PAGE.write_text(page())
