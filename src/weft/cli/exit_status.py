"""Error reporting for commands. User errors are printed to stderr, and errors.py defines their exit statuses."""

from __future__ import annotations

import io
import os
import signal
import sys
import time

import typer

from weft.cli.arguments import UsageError, given_value
from weft.cli.console import SIGPIPE_STATUS, PipedConsole, discard_output, print_json
from weft.errors import ConfigError, RunFolderError, WeftError, remedy_for
from weft.utils.lossy_output import drop_unwritable_output
from weft.utils.safe_text import sanitize
from weft.utils.shell_commands import weft_command

RANK_0_GRACE_S = 5.0  # how long other ranks wait, so that rank 0 reports an error first
TRAINING_COMMANDS = {"run", "resume", "launch", "join", "serve", "site", "tune", "compare", "chaos"}


def exit_status_of(app: typer.Typer) -> int:
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="replace")  # a terminal without Unicode gets a "?"
    if TRAINING_COMMANDS.intersection(sys.argv[1:2]):  # for the others, the output is the result
        drop_unwritable_output()
    try:
        _find_own_packages()
        status = app(standalone_mode=False) or 0
        sys.stdout.flush()
        return int(status)
    except UsageError as error:
        return _report_usage_error(error)
    except WeftError as error:
        if not error.already_reported:
            _report_error(error)
        else:
            _let_speak()
        _print_error(error.message, type(error).__name__)
        return error.code
    except (KeyboardInterrupt, typer.Abort):
        return 130
    except BrokenPipeError:
        discard_output()
        return SIGPIPE_STATUS
    except OSError as error:
        remedy = (
            "Fix its permissions, or choose another path" if isinstance(error, PermissionError) else remedy_for(error)
        )
        if not remedy:
            raise
        what = f"{error.strerror}: {error.filename}" if error.filename else error.strerror
        explained = RunFolderError(f"{what}. {remedy}.")
        _report_error(explained)
        _print_error(explained.message, type(explained).__name__)
        return explained.code


def _report_usage_error(error: UsageError) -> int:
    """Print a usage error that names the invalid value, and return the exit status."""
    from weft.settings.options import as_remedy

    if len(sys.argv) == 1 or sys.argv[1:] == ["ckpt"]:  # without a command, the message is the help text
        print(error.format_message(), file=sys.stderr)
        return error.exit_code
    text = error.format_message().rstrip(".")
    names = [*getattr(getattr(error, "param", None), "opts", ())]
    given = given_value(names, sys.argv)
    if given is not None:
        text = f"{names[0]} {given!r} is invalid. {as_remedy(error.message)}"
    command = list[str]()
    context = getattr(error, "ctx", None)
    while context is not None and context.parent is not None:
        command = [context.info_name, *command]
        context = context.parent
    text += "" if text.endswith("?") else "."
    _report_error(ConfigError(f"{text} For usage, run: {weft_command(*command, '--help')}"))
    _print_error(sanitize(text), "UsageError")
    return error.exit_code


def _find_own_packages() -> None:
    """Make packages in the working directory importable, as `python -m weft` does."""
    if (here := os.getcwd()) not in sys.path:
        sys.path.append(here)


def _print_error(message: str, kind: str) -> None:
    if "--json" in sys.argv and not _follows():
        print_json({"error": message, "kind": kind})


def _follows() -> bool:
    """Return True if another torchrun process prints the output of this run."""
    from weft.clusters import is_follower

    return is_follower("torchrun")


def _report_error(error: WeftError) -> None:
    """Print an error to stderr, without repeating it for every rank under torchrun.

    All ranks often hit the same error, and torchrun kills them when the first one exits. Ranks other than 0 therefore
    wait, and print their error only if they are still alive.
    """
    from weft.clusters import rank_here
    from weft.report.terminal import render_error

    console = PipedConsole(stderr=True)
    if rank := rank_here():
        _let_speak()
        console.print(f"rank {rank}: ", end="")
    console.print(render_error(error), soft_wrap=True)


def _let_speak() -> None:
    """Sleep so that rank 0 can print its error first. torchrun kills rank 0 as soon as another rank exits."""
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.SIG_DFL)
    time.sleep(RANK_0_GRACE_S)
