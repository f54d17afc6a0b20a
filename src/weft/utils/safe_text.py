"""Filters for user-supplied text that Weft displays: they hide passwords and escape control characters."""

from __future__ import annotations

import re

from weft.utils.known_secrets import hide_known
from weft.utils.secret_names import HIDDEN, is_secret

# C0 and C1 control characters except tab and newline, and the overrides of the text direction.
_CONTROL = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]")
# A password may contain any character, so it extends to the last "@". Path normalization turns "://" into ":/".
# The bounds keep the search linear in the length of the text.
URL_PASSWORD = re.compile(r"(://?[^:/\s\[]*:)(\S{0,2048}|(?!\d)[^@\n]{0,128})(?=@)")
# The start of `name=value` or `'name': value`.
_NAME = re.compile(r"""(?<![\w.-])([\w.-]+)(?:=|['"]: )""")
_VALUE = re.compile(r"""'[^'\n]*'|"[^"\n]*"|\S+?(?=[&;]\w+=|['"),.:;`]{0,4}(?:\s|$))""")


def escape_controls(text: str) -> str:
    r"""Replace control characters by visible escapes such as ``\x1b``, so that a terminal does not interpret them."""
    return _CONTROL.sub(lambda found: ascii(found[0])[1:-1], text)


def hide_passwords(text: str) -> str:
    """Hide known secrets in free text, the passwords of URLs, and values of names such as ``db_password``."""
    return hide_assigned(URL_PASSWORD.sub(rf"\1{HIDDEN}", hide_known(text)))


def hide_assigned(text: str) -> str:
    parts = []
    end = 0
    for name in _NAME.finditer(text):
        # A name is tested first, because matching the values of all names would take quadratic time.
        value = name.start() >= end and is_secret(name[1], HIDDEN) and _VALUE.match(text, name.end())
        if value and is_secret(name[1], value[0].strip("'\"")):
            parts += [text[end : value.start()], HIDDEN]
            end = value.end()
    return "".join([*parts, text[end:]])


def hide_option(name: str, value: str) -> str:
    """Return an option's value with any passwords masked. If ``name`` suggests a secret, the whole value is masked."""
    return HIDDEN if is_secret(name, value) else hide_passwords(value)


def sanitize(text: str) -> str:
    """Hide passwords and escape control characters."""
    return escape_controls(hide_passwords(text))
