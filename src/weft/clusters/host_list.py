"""Parsing of ``--hosts``, as in "a,b:4" or "@FILE"."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, Sequence
from pathlib import Path

from weft.errors import ConfigError, Incompatible, reject_urls
from weft.utils.text_encoding import default_encoding

ENTRY = re.compile(r"(?P<name>\w[\w.@-]{0,252})(?:(?::|\s+slots=)(?P<slots>\d{1,4}))?", re.ASCII)
MAX_FILE_BYTES = 1 << 20


def parse_hosts(hosts: str | Sequence[str], workers: int | None = None) -> dict[str, int]:
    """Return the number of workers on each host.

    Hosts without a number share what is left of ``workers``, or get one worker each if that is None.
    """
    text = hosts if isinstance(hosts, str) else ",".join(hosts)
    text = _read(Path(text[1:]).expanduser()) if text.startswith("@") else text
    given: dict[str, int | None] = {}
    for entry in filter(None, map(str.strip, re.split(r"[,\r\n]", text))):
        if (match := ENTRY.fullmatch(entry)) is None:
            raise ConfigError(
                f"The host {entry[:80]!r} is invalid. Write NAME or NAME:WORKERS. A name consists of letters, digits "
                "and the characters _ . - @, and cannot start with a dash. Set ports and IPv6 addresses in "
                "~/.ssh/config."
            )
        if match["name"].lower() in map(str.lower, given):
            raise ConfigError(f"The host {match['name']} is listed twice. For two workers, write {match['name']}:2.")
        given[match["name"]] = int(match["slots"]) if match["slots"] else None
    return _share(given, workers)


def format_hosts(hosts: Mapping[str, int]) -> str:
    return ",".join(f"{name}:{slots}" for name, slots in hosts.items())


def _read(path: Path) -> str:
    reject_urls(hosts=path)
    try:
        with path.open("rb") as file:
            data = file.read(MAX_FILE_BYTES + 1)
    except OSError as error:
        raise ConfigError(f"Cannot read the list of hosts {str(path)!r}: {error.strerror}.") from error
    if len(data) > MAX_FILE_BYTES:
        raise ConfigError(f"{str(path)!r} is larger than 1 MB. Use a file with one host per line.")
    # Host names are ASCII, so a replaced byte is either in a comment or makes its entry invalid.
    return re.sub(r"#[^\r\n]*", "", data.decode(default_encoding(data), errors="replace"))


def _share(given: Mapping[str, int | None], workers: int | None) -> dict[str, int]:
    fixed = sum(filter(None, given.values()))
    rest = [name for name, slots in given.items() if slots is None]
    if not fixed and not rest:
        raise ConfigError("--hosts lists no host with a worker. Write, for example, --hosts a,b:4.")
    left = len(rest) if workers is None else workers - fixed
    if left < len(rest) or (left and not rest):
        at_least = "at least " if rest else ""
        raise ConfigError(
            f"workers={workers} conflicts with --hosts, which asks for {at_least}{fixed + len(rest)}. "
            "Omit --workers, or change the numbers in --hosts."
        )
    shares = {name: (left + len(rest) - 1 - k) // len(rest) for k, name in enumerate(rest)}
    return {name: shares.get(name, slots or 0) for name, slots in given.items()}


def parse_env(env: str | Sequence[str] | None, hosts: object) -> list[str] | None:
    """Validate the values of ``--env``, and return the names of the variables."""
    text = env if isinstance(env, str) else ",".join(env or ())
    names = text.replace(",", " ").split()
    if names and not hosts:
        raise Incompatible("--env forwards variables through ssh. Add --hosts, or remove the option.")
    for name in names:
        if name not in os.environ:
            raise ConfigError(
                f"Cannot forward {name.partition('=')[0]}, because --env takes only the name of a variable that is "
                "set here. Export the variable and pass its name, or pass --env '' to forward none."
            )
    return names or None
