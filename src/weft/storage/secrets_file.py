"""The only file of a run or a study that holds its secrets. Only its owner can read it, and no bucket gets it."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec

from weft.errors import ConfigError
from weft.storage.atomic import NotPrivate, write_atomically
from weft.storage.bounded_json import decode_json
from weft.utils.redaction import Redaction, as_plain, with_secrets_of

SECRETS = "secret-options.json"


def withhold_secrets(folder: Path, options: Mapping[str, Any]) -> dict[str, Any]:
    """Store ``options`` in the secrets file if they have any secrets, and return them with placeholders."""
    plain = as_plain(options)
    redaction = Redaction(plain)
    if not redaction.found:
        (folder / SECRETS).unlink(missing_ok=True)
        return dict(options)
    if redaction.found.keys() - redaction.missing:
        with contextlib.suppress(NotPrivate):  # such as a mounted bucket. A resume then asks for the secrets.
            write_atomically(folder / SECRETS, msgspec.json.encode(plain) + b"\n", private=True)
    return dict(redaction.settings)


def restore_secrets(folder: Path, options: Mapping[str, Any]) -> dict[str, Any]:
    """Undo ``withhold_secrets``. The placeholders stay if this user cannot read the file, or it is missing."""
    try:
        stored = decode_json((folder / SECRETS).read_bytes())
    except (OSError, msgspec.MsgspecError):
        return dict(options)
    return dict(with_secrets_of(options, stored))


def require_secrets(task_options: Mapping[str, Any], pattern_options: Mapping[str, Any], command: str) -> None:
    """Raise ConfigError if an option has only a placeholder. ``command`` is the one that takes the options."""
    by_flag = {"-t": task_options, "-o": pattern_options}
    missing = [(flag, name) for flag, options in by_flag.items() for name in Redaction(as_plain(options)).missing]
    if missing:
        names = ", ".join(name for _, name in missing)
        flags = " ".join(f"{flag} {name}=VALUE" for flag, name in missing)
        raise ConfigError(
            f"The secret in {names} is missing. Weft keeps secrets only in {SECRETS}, which other users cannot read "
            f"and a bucket does not get. Pass it again: {command} {flags}"
        )
