"""The errors that lead from a ``Trainer`` script to a ``weft.TrainerTask``."""

from __future__ import annotations

from pathlib import Path

from weft.config import is_reference
from weft.errors import Incompatible
from weft.job.task_source import runs_trainer, source_of
from weft.patterns import registry
from weft.utils.shell_commands import weft_command

HINT = """\
To make its trainer a task, add `import weft`, and move the script's code into this class:

    class Mine(weft.TrainerTask):
        def trainer(self):  # your script, up to trainer.train()
            return trainer

Then run: {command}
See docs/trainer.md."""


def trainer_hint(script: str, *options: object) -> str:
    """Return how to turn a file or module into a ``TrainerTask``, or "" if it does not run a trainer.

    ``options`` are those of the suggested `weft run` command.
    """
    path = Path(script) if Path(script).is_file() else source_of(script)
    try:
        if path is None or not runs_trainer(path.read_bytes(), str(path)):
            return ""
    except (OSError, SyntaxError, ValueError):  # running the script reports the error
        return ""
    return HINT.format(command=weft_command("run", script, *options))


def check_trainer_script(script: str, pattern: str | None, workers: int, supported: list[str]) -> None:
    """Raise Incompatible if ``script`` runs a trainer, and only a task can use ``pattern``.

    Args:
        supported: The patterns that an unmodified script can use.
    """
    if pattern is None or pattern in supported:
        return
    is_known = pattern in (*registry.PATTERNS, registry.AUTO) or is_reference(pattern)
    if is_known and (hint := trainer_hint(script, "--pattern", pattern, "--workers", max(workers, 2))):
        raise Incompatible(
            f"Pattern {pattern!r} cannot run {script} unmodified, because a trainer's own loop supports only "
            f"{', '.join(supported)}. {hint}"
        )
