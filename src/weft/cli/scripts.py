"""The launch command, which starts a script that has its own training loop."""

from __future__ import annotations

import re
from typing import Annotated, Any

import typer
from typer.core import TyperCommand

from weft.cli.arguments import PatternSettings
from weft.config import CHECKED_STEPS
from weft.errors import Incompatible
from weft.settings.run_settings import SETTINGS


class LaunchCommand(TyperCommand):
    """A command that explains why an option of `weft run` does not apply to scripts."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        try:
            return super().parse_args(ctx, self._with_default_steps(args))
        except typer.TyperException as error:
            flag = getattr(error, "option_name", "")
            if type(error).__name__ == "NoSuchOption" and flag.lstrip("-").replace("-", "_") in SETTINGS:
                raise Incompatible(
                    f"{flag} is for Weft's own loop, in `weft run` of a task. A script decides that itself; its own options stand after its name."
                ) from None
            raise

    def _with_default_steps(self, args: list[str]) -> list[str]:
        """Give a bare ``--check-equivalence`` its value, unless it comes after the script's name."""
        takes_value = {flag for each in self.params if not getattr(each, "is_flag", True) for flag in each.opts}
        args, place = list(args), 0
        while place < len(args) and args[place].startswith("-") and args[place] != "--":
            if args[place] == "--check-equivalence" and not re.fullmatch(r"[-+]?\d+", "".join(args[place + 1 :][:1])):
                args[place] += f"={CHECKED_STEPS}"
            place += 1 + (args[place] in takes_value)
        return args


def launch(
    script: Annotated[
        list[str],
        typer.Argument(
            metavar="SCRIPT [ARGS]...", help="a Python file that calls weft.attach(); all that follows is its own"
        ),
    ],
    o: PatternSettings,
    workers: Annotated[int, typer.Option("--workers", "-w", help="how many workers")] = 1,
    pattern: Annotated[
        str | None, typer.Option("--pattern", "-p", help="allreduce, localsgd, gossip or sharded [default: allreduce]")
    ] = None,
    compress: Annotated[str | None, typer.Option(help="short for -o compress=")] = None,
    run_dir: Annotated[
        str | None,
        typer.Option(
            metavar="PATH",
            help="folder of the run; run.load() goes on from what it holds [default: a new one in runs/]",
        ),
    ] = None,
    track: Annotated[str | None, typer.Option(metavar="NAMES", help=SETTINGS["track"].help)] = None,
    keep: Annotated[int | None, typer.Option(help="how many checkpoints are kept [default: 3]")] = None,
    threads: Annotated[
        int | None, typer.Option(min=1, help="compute threads of each worker [default: its part of the cores]")
    ] = None,
    deadline: Annotated[
        float | None, typer.Option(help="seconds that a worker waits for another [default: 1800]")
    ] = None,
    check_equivalence: Annotated[
        int,
        typer.Option(
            metavar="[K]",
            show_default=False,
            help="first compare the gradients of K steps with a single process, and do not train if they differ "
            f"[default: off; without a number {CHECKED_STEPS}]",
        ),
    ] = 0,
    tolerance: Annotated[float | None, typer.Option(help=f"{SETTINGS['tolerance'].help} [default: by dtype]")] = None,
    module: Annotated[bool, typer.Option("--module", "-m", help="SCRIPT is a module, as for python -m")] = False,
) -> None:
    """Run a training script on several workers.

    The script keeps its own training loop. See docs/scripts.md.
    """
    from weft.scripts import launcher
    from weft.scripts.request import Request
    from weft.settings.options import parse_assignments

    options = parse_assignments(o if compress is None else [*o, f"compress={compress}"], "pattern")
    pattern = pattern or ("allreduce" if options else None)
    request = Request(pattern=pattern, options=options, run_dir=run_dir, track=track, keep=keep, deadline_s=deadline)
    launcher.launch(script, request, workers, threads, module, check_equivalence, tolerance)
