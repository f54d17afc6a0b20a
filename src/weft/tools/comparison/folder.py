"""The folder of a comparison, which holds comparison.json, the HTML page, and one run folder per trial."""

from __future__ import annotations

import datetime
import secrets
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec

from weft.errors import RunFolderError
from weft.resilience.deletion import clear_trial
from weft.storage.atomic import write_atomically
from weft.storage.bounded_json import decode_json
from weft.storage.migrations import equivalent_digests
from weft.storage.run_folder import RunFolder
from weft.tools.comparison.results import Comparison
from weft.utils.redaction import without_secrets

SAVED = "comparison.json"
PAGE = "comparison.html"


def open_folder(
    run_dir: str | Path | None,
    task: str,
    options: Mapping[str, Any],
    workers: int,
    settings: Mapping[str, Any],
    network: str,
    code: str,
) -> Path:
    """Return the folder for a new or resumed comparison, without creating it.

    Raise RunFolderError if ``run_dir`` holds unrelated files, or a comparison with other arguments.

    Args:
        run_dir: The folder that the user chose, or None for a new one in ``runs/``.
        options: The task's options.
        network: The description of the network. A trailing remark in parentheses is not compared.
        code: A digest of the task's source, which must also match.
    """
    if run_dir is None:
        when = f"{datetime.datetime.now():%Y%m%d-%H%M%S}-{secrets.token_hex(2)}"
        return Path("runs") / f"compare-{Path(task).stem}-{when}"
    folder = Path(run_dir)
    before = read(folder)
    if before is None:
        if folder.is_dir() and any(folder.iterdir()):
            raise RunFolderError(
                f"{str(folder)!r} is not empty and does not hold a comparison. Choose another --run-dir."
            )
        return folder
    was = {
        "task": before.task,
        "task options": without_secrets(before.task_options),
        "workers": before.workers,
        "network": before.network.partition(" (")[0],  # the remark in parentheses is only for display
    }
    options = without_secrets(dict(options))
    now = {"task": task, "task options": options, "workers": workers, "network": network.partition(" (")[0]}
    was = was | {"seed": 0} | before.settings
    now = now | {"seed": 0} | dict(settings)
    if before.task == task and before.code not in equivalent_digests(code):
        raise RunFolderError(
            f"{str(folder)!r} holds a comparison of {task}, whose code has changed. New results would not be "
            "comparable with the saved ones. Choose another --run-dir."
        )
    if other := next((name for name in [*was, *now] if was.get(name) != now.get(name)), ""):
        raise RunFolderError(
            f"{str(folder)!r} holds a comparison with different settings: {other!r} was {was.get(other)!r}, but is "
            f"now {now.get(other)!r}. Repeat the original command to resume, or choose another --run-dir."
        )
    return folder


def make_folder(path: Path) -> None:
    try:
        path.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise RunFolderError(f"Cannot create {str(path)!r}: {error.strerror}. Choose another --run-dir.") from error


def holds_finished_run(path: Path) -> bool:
    return RunFolder.holds_run(path) and RunFolder.open(path).result() is not None


def is_done(path: Path) -> bool:
    """Return True if ``path`` holds a finished run.

    An unfinished run in ``path`` is deleted, because resuming it would distort its timing.
    """
    if holds_finished_run(path):
        return True
    if RunFolder.holds_run(path):
        with RunFolder(path).locked():  # the user may have resumed it
            clear_trial(path)
    return False


def save(found: Comparison, folder: Path) -> None:
    target = folder / SAVED
    found = msgspec.structs.replace(found, task_options=without_secrets(found.task_options))
    try:
        write_atomically(target, msgspec.json.format(msgspec.json.encode(found), indent=2) + b"\n")
    except OSError as error:
        raise RunFolderError(
            f"Cannot write {str(target)!r}: {error.strerror}. Free some disk space and repeat the command to resume."
        ) from error


def read(folder: Path) -> Comparison | None:
    """Return the comparison saved in ``folder``, or None if there is none."""
    path = folder / SAVED
    if not path.is_file():
        return None
    try:
        return decode_json(path.read_bytes(), Comparison)
    except msgspec.MsgspecError as error:
        raise RunFolderError(f"{str(path)!r} is damaged or was written by another version of Weft: {error}") from error
