"""Filters for user-supplied text that Weft displays: they hide passwords and escape control characters."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

HIDDEN = "***"

# C0 and C1 control characters except tab and newline, and the overrides of the text direction.
_CONTROL = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]")
# A password may contain any character, so it extends to the last "@". Path normalization turns "://" into ":/".
# The bounds keep the search linear in the length of the text.
URL_PASSWORD = re.compile(r"(://?[^:/\s\[]*:)(\S{0,2048}|(?!\d)[^@\n]{0,128})(?=@)")
_PASSWORD_NAME = re.compile(
    r"passw|passphrase|secret|credential|(api|access)[_-]?key$|(\b|_)(pwd|pass)$"
    r"|(?<!(pad|bos|eos|unk|sep|cls|ask)_)token$",  # a tokenizer's special tokens are not secret
    re.IGNORECASE,
)
# The start of `name=value` or `'name': value`.
_NAME = re.compile(r"""(?<![\w.-])([\w.-]+)(?:=|['"]: )""")
_VALUE = re.compile(r"""'[^'\n]*'|"[^"\n]*"|\S+?(?=[&;]\w+=|['"),.:;`]{0,4}(?:\s|$))""")


def escape_controls(text: str) -> str:
    r"""Replace control characters by visible escapes such as ``\x1b``, so that a terminal does not interpret them."""
    return _CONTROL.sub(lambda found: ascii(found[0])[1:-1], text)


def hide_passwords(text: str) -> str:
    """Hide the passwords of URLs in free text, and values that are assigned to names such as ``db_password``."""
    text = URL_PASSWORD.sub(rf"\1{HIDDEN}", text)
    parts = []
    end = 0
    for name in _NAME.finditer(text):
        if name.start() >= end and _PASSWORD_NAME.search(name[1]) and (value := _VALUE.match(text, name.end())):
            parts += [text[end : value.start()], HIDDEN]
            end = value.end()
    return "".join([*parts, text[end:]])


def hide_option(name: str, value: str) -> str:
    """Return an option's value with any passwords masked. If ``name`` suggests a secret, the whole value is masked."""
    return HIDDEN if value and _PASSWORD_NAME.search(name) else hide_passwords(value)


def hide_options(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of ``options`` with passwords masked. Values that contain no password are unchanged."""
    shown = {name: hide_option(name, str(value)) for name, value in options.items()}
    return {
        name: value if value is None or shown[name] == str(value) else shown[name] for name, value in options.items()
    }


def sanitize(text: str) -> str:
    """Hide passwords and escape control characters."""
    return escape_controls(hide_passwords(text))
