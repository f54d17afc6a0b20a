"""Separates the secrets in a run's options from the rest, which Weft may store and show anywhere."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any
from urllib.parse import unquote_plus

import msgspec

from weft.utils.known_secrets import SHORTEST, hide_known, remember
from weft.utils.run_record import plain_value
from weft.utils.safe_text import URL_PASSWORD, hide_assigned
from weft.utils.secret_names import HIDDEN, is_generated, is_secret

URL_USER = re.compile(r"(://)([^/:@\s]+)(?=(?::\S*)?@)")
URL_PARAMETER = re.compile(r"""([?&]([\w.-]+)=)([^&\s'"]+)""")
SIGNATURE = re.compile(r"(?i:sig|key|.*signature)")  # the names of more secrets in a URL
#: A value on a command line or in a connection string.
ASSIGNED = re.compile(r"""(--[\w.-]+ +(?!-)|\b[\w.-]+=)(?=('[^']*'|"[^"]*"|[^\s;]+))""")
FLAG = re.compile(r"-[\w.-]+")


class Redaction:
    """A copy of a run's settings in which passwords, tokens and other secrets are hidden.

    Attributes:
        settings: The settings, with each secret replaced by a placeholder.
        found: The secrets of each option that has any, by its name in the syntax of ``-t``. They include placeholders.
    """

    def __init__(self, settings: Any) -> None:
        self.found: dict[str, list[str]] = {}
        self.settings = self._redact(settings, path="", names=())

    @property
    def secrets(self) -> set[str]:
        """The hidden strings, apart from very short ones, which would match other text by chance."""
        return {secret for secrets in self.found.values() for secret in secrets if len(secret) >= SHORTEST}

    @property
    def missing(self) -> list[str]:
        """The names of the options that already had a placeholder instead of a secret."""
        return [path for path, secrets in self.found.items() if HIDDEN in secrets]

    def _redact(self, value: Any, path: str, names: tuple[str, ...]) -> Any:
        if isinstance(value, Mapping):
            return {
                key: self._redact(each, f"{path}.{key}".removeprefix("."), (*names, str(key)))
                for key, each in value.items()
            }
        if isinstance(value, list | tuple):  # it may be a command line: ["--token", "..."]
            return [
                self._redact(each, path, (*names, flag) if _is_value_of(flag, each) else names)
                for flag, each in zip([None, *value], value)
            ]
        if any(is_secret(name, value) for name in names):
            return self._hide(path, str(value))
        return self._redact_text(value, path) if isinstance(value, str) else value

    def _redact_text(self, text: str, path: str) -> str:
        def hide_if(is_hidden: object, found: re.Match[str], secret: str) -> str:
            return found[1] + self._hide(path, secret) if is_hidden else found[0]

        def hide_parameter(found: re.Match[str]) -> str:
            _, name, value = found.groups()
            is_credential = SIGNATURE.fullmatch(name) or is_secret(name, value) or is_generated(value)
            decoded = unquote_plus(value)  # it may be a whole connection string
            return hide_if(is_credential or hide_assigned(decoded) != decoded, found, value)

        if "://" in text:
            text = URL_PASSWORD.sub(lambda found: hide_if(found[2], found, found[2]), text)
            text = URL_USER.sub(lambda found: hide_if(is_generated(found[2]), found, found[2]), text)
            text = URL_PARAMETER.sub(hide_parameter, text)

        # Assignments may be nested, as in "--set=db.password=x".
        parts = []
        end = 0
        for found in ASSIGNED.finditer(text):
            value = found[2].strip("'\"")
            is_parameter = "://" in text and text[: found.start()].endswith(("?", "&"))
            if found.start() >= end and not is_parameter and is_secret(found[1], value):
                parts += [text[end : found.end()], found[2].replace(value, self._hide(path, value))]
                end = found.end(2)
        return "".join([*parts, text[end:]])

    def _hide(self, path: str, secret: str) -> str:
        self.found.setdefault(path, []).append(secret)
        return HIDDEN


def _is_value_of(flag: object, word: object) -> bool:
    return isinstance(flag, str) and FLAG.fullmatch(flag) is not None and not str(word).startswith("--")


def as_plain(options: Any) -> Any:
    """Return options as a file would hold them, which exposes the fields of dataclasses."""
    return msgspec.to_builtins(options, enc_hook=str)


def without_secrets(options: Any) -> Any:
    """Return ``options`` with a placeholder for each secret. Options without any are returned as they are."""
    redaction = Redaction(as_plain(options))
    return redaction.settings if redaction.found else options


def with_secrets_of(options: Any, donor: Any) -> Any:
    """Return ``options`` with the secrets of ``donor``, for each option that differs from its own in nothing else."""

    def merge(own: Any, own_hidden: Any, other: Any, other_hidden: Any) -> Any:
        if other == other_hidden:
            return own
        if not (isinstance(own, Mapping) and isinstance(other, Mapping)):
            return other if own_hidden == other_hidden else own
        shared = own.keys() & other.keys()
        return {**own, **{key: merge(own[key], own_hidden[key], other[key], other_hidden[key]) for key in shared}}

    donor = as_plain(donor)
    return merge(options, Redaction(options).settings, donor, Redaction(donor).settings)


def remember_secrets(options: Any, prefix: str = "") -> None:
    """Let this process hide the secrets of ``options`` wherever they appear. ``prefix`` names the kind of option."""
    for path, secrets in Redaction(as_plain(options)).found.items():
        for number, secret in enumerate(secrets):
            remember(f"{prefix}{path}#{number}".removesuffix("#0"), secret)


def remember_attributes(task: object) -> None:
    """Do the same for the secrets that a task's constructor has stored."""
    attributes = getattr(task, "__dict__", {})
    remember_secrets({name: plain_value(value) for name, value in attributes.items()}, "self.")


def recorded_settings(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return the form in which a run's record stores settings: as plain values, and without secrets."""
    return dict(hide_known(Redaction({name: plain_value(value) for name, value in settings.items()}).settings))


def differ(old: Any, new: Any) -> bool:
    """Compare two recorded settings. An earlier release may have hidden a value that is no secret, or more of one."""
    if isinstance(old, dict) and isinstance(new, dict):
        return old.keys() != new.keys() or any(differ(old[key], new[key]) for key in old)
    if isinstance(old, list) and isinstance(new, list):
        return len(old) != len(new) or any(map(differ, old, new))
    if isinstance(old, str) and HIDDEN in old:
        return not re.fullmatch(".*".join(map(re.escape, old.split(HIDDEN))), str(new), re.DOTALL)
    return bool(old != new and new != HIDDEN)
