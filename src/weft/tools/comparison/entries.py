"""Parsing of `--patterns`: "all", or a list of patterns with their options (`localsgd:every=20`)."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any, NamedTuple

from weft.errors import ConfigError
from weft.patterns import registry
from weft.settings.options import parse_assignments
from weft.tools.protection import strongest_protection

ALL = "all"
BASELINE = "one process"
ASSIGNMENT = re.compile(r"\s*[\w.]+=")
MIN_MESH_WORKERS = 4  # workers


class Entry(NamedTuple):
    """One item of `--patterns`: a pattern and its options.

    ``text`` is the item as the user wrote it, and labels its row in the results. ``refusal`` explains why the entry
    cannot run, and is empty otherwise.
    """

    text: str
    pattern: str
    options: dict[str, Any]
    refusal: str = ""


def parse_entries(patterns: str | Sequence[str], workers: int) -> list[Entry]:
    """Parse `--patterns`. Raise ConfigError if an entry is unknown or repeated."""
    texts = [t.strip() for t in (patterns.split(",") if isinstance(patterns, str) else patterns)]
    if texts == [ALL]:
        return [default_entry(name, workers) for name in registry.PATTERNS]
    if ALL in texts:
        raise ConfigError("--patterns cannot combine 'all' with other names. Use 'all' alone, or list the patterns.")
    if not all(texts):
        raise ConfigError(
            f"--patterns {patterns!r} has an empty name. Use 'all' or a comma-separated list of: "
            f"{', '.join(registry.PATTERNS)}."
        )
    entries = [default_entry(t, workers) if t in registry.PATTERNS else parse_entry(t) for t in texts]
    for k, entry in enumerate(entries):
        if any((entry.pattern, entry.options) == (before.pattern, before.options) for before in entries[:k]):
            raise ConfigError(f"--patterns lists {entry.text!r} twice. Remove one, or give them different options.")
    needed = protection_of(*entries)
    why = f"it lacks the option {needed}, which another entry asks for. Set it too, or compare this entry separately"
    return [entry if protection_of(entry) == needed else entry._replace(refusal=why) for entry in entries]


def protection_of(*entries: Entry) -> str:
    return strongest_protection(*(registry.build(each.pattern, each.options) for each in entries if each.options))


def parse_entry(text: str) -> Entry:
    """Parse an entry such as ``allreduce:compress=topk:0.01``.

    A colon starts a new option only if ``KEY=`` follows it. Otherwise it is part of the previous value.
    """
    name, *rest = text.split(":")
    options = list[str]()
    for part in rest:
        if ASSIGNMENT.match(part):
            options.append(part)
        elif options:
            options[-1] += f":{part}"
        else:
            raise ConfigError(
                f"--patterns: {part!r} in {text!r} is not an option. Write {name}:KEY=VALUE. "
                f"Run `weft patterns {name}` to list the options."
            )
    given = parse_assignments(options, "pattern")
    registry.build(name, given)  # raises for unknown patterns and options
    return Entry(text, name, given)


def default_entry(name: str, workers: int) -> Entry:
    """Return the entry for a pattern that was listed without options.

    The mesh pattern has no default layout, so it gets two data-parallel replicas, each sharded over half the workers.
    """
    if name != "mesh":
        return Entry(name, name, {})
    if workers < MIN_MESH_WORKERS or workers % 2:
        why = f"it combines other patterns, so it needs an even number of workers, at least {MIN_MESH_WORKERS}"
        return Entry(
            name,
            name,
            {},
            refusal=f"{why}. Use --workers {MIN_MESH_WORKERS}, or set the degrees, such as mesh:sharded={workers}",
        )
    return Entry(name, name, {"data": "2", "sharded": str(workers // 2)})
