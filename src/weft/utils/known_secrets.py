"""The secrets that this process has been given, so that it can remove them from any text that it shows or stores.

They belong to the process, because the errors and checkpoints that may quote them are created far from a run's options.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

from weft.utils.secret_names import HIDDEN

SHORTEST = 6  # shorter secrets are not searched for, because they would match by chance
SHORTEST_WORD = 12  # the same for those that have only letters or only digits
REFERENCE = re.compile(r"\*\*\*\[([^\]]+)\]\*\*\*")

_labels: dict[str, str] = {}  # by secret
_secrets: dict[str, str] = {}  # the latest one of each label


def remember(label: str, secret: str) -> None:
    if len(secret) >= (SHORTEST_WORD if secret.isalpha() or secret.isdigit() else SHORTEST):
        _labels[secret] = label
        _secrets[label] = secret


def hide_known(value: Any) -> Any:
    """Hide the known secrets in a string, or in the strings within dicts, lists and tuples."""
    if not _labels:
        return value
    if isinstance(value, dict):
        return {key: hide_known(each) for key, each in value.items()}
    if type(value) in (list, tuple):
        return type(value)(map(hide_known, value))
    return _replace(value, lambda secret: HIDDEN) if isinstance(value, str) else value


def with_references(text: str) -> str:
    """Replace each known secret by a reference to its option, such as ``***[hf_token]***``."""
    return _replace(text, lambda secret: f"{HIDDEN}[{_labels[secret]}]{HIDDEN}")


def resolve_references(text: str) -> str:
    """Undo ``with_references``. A reference stays if this process has not been given that option."""
    return REFERENCE.sub(lambda found: _secrets.get(found[1], found[0]), text) if _secrets else text


def _replace(text: str, replacement: Callable[[str], str]) -> str:
    for secret in sorted(_labels, key=len, reverse=True):  # one may contain another
        text = text.replace(secret, replacement(secret))
    return text
