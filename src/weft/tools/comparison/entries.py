"""Parsing of `--patterns`: "all", or a list of patterns with their options (`localsgd:every=20`)."""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from typing import Any, NamedTuple

from weft.config import is_reference, short_name
from weft.engine.pattern import Pattern
from weft.errors import ConfigError
from weft.job.layouts import build_pattern
from weft.job.pattern_references import changed_options, name_pattern
from weft.patterns import registry
from weft.patterns.user_patterns import forget_edited_files
from weft.settings.options import parse_assignments
from weft.tools.protection import strongest_protection
from weft.user_code.pinned_sources import read_pattern_sources
from weft.utils.redaction import without_secrets
from weft.utils.run_record import hash_sources
from weft.utils.shell_commands import assignments

ALL = "all"
BASELINE = "one process"
ASSIGNMENT = re.compile(r"\s*[\w.]+=")
MIN_MESH_WORKERS = 4  # workers


class Entry(NamedTuple):
    """One item of `--patterns`: a pattern and its options.

    ``text`` is the item as the user wrote it but without its secrets, and labels its row in the results. ``refusal``
    explains why the entry cannot run, and is empty otherwise.
    """

    text: str
    pattern: str
    options: dict[str, Any]
    refusal: str = ""


def parse_entries(patterns: str | Pattern | Sequence[str | Pattern], workers: int) -> list[Entry]:
    """Parse `--patterns`. Raise ConfigError if an entry is unknown or repeated."""
    forget_edited_files()
    if isinstance(patterns, str):
        items: Sequence[str | Pattern] = patterns.split(",")
    else:
        items = [patterns] if isinstance(patterns, Pattern) else patterns
    items = [item.strip() if isinstance(item, str) else item for item in items]
    if "" in items:
        raise ConfigError(
            f"--patterns {patterns!r} has an empty name. Use 'all' or a comma-separated list of: "
            f"{', '.join(registry.PATTERNS)}."
        )

    entries = []
    for item in items:
        if not isinstance(item, str):
            entries.append(entry_of_instance(item))
        elif item == ALL:
            entries += [default_entry(name, workers) for name in registry.PATTERNS]
        elif item in (*registry.PATTERNS, registry.AUTO):
            entries.append(default_entry(item, workers))
        else:
            entries.append(parse_entry(item))
    if ALL in items and sum(entry.pattern in registry.PATTERNS for entry in entries) > len(registry.PATTERNS):
        raise ConfigError(
            "--patterns cannot combine 'all' with other built-in patterns. Use 'all' alone, or list the patterns."
        )
    for k, entry in enumerate(entries):
        if any(_is_repeated(entry, before) for before in entries[:k]):
            raise ConfigError(f"--patterns lists {entry.text!r} twice. Remove one, or give them different options.")
    needed = protection_of(*entries)
    why = f"it lacks the option {needed}, which another entry asks for. Set it too, or compare this entry separately"
    return [entry if protection_of(entry) == needed else entry._replace(refusal=why) for entry in entries]


def _is_repeated(entry: Entry, before: Entry) -> bool:
    return entry.text == before.text or (entry.pattern, entry.options) == (before.pattern, before.options)


def protection_of(*entries: Entry) -> str:
    listed = [each for each in entries if each.options or is_reference(each.pattern)]
    return strongest_protection(*(build_pattern(each.pattern, each.options) for each in listed))


def parse_entry(text: str) -> Entry:
    """Parse an entry such as ``allreduce:compress=topk:0.01``.

    A colon starts a new option only if ``KEY=`` follows it. Otherwise it is part of the previous value.
    """
    name, *rest = text.split(":")
    is_built_in = name in (*registry.PATTERNS, registry.AUTO)
    if not is_built_in and rest and rest[0].isidentifier():  # a file or module, and its class
        name = f"{name}:{rest.pop(0)}"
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
    text = ":".join([name, *map(_without_secret, options)])
    given = parse_assignments(options, "pattern")
    if name != registry.AUTO:
        name, given = name_pattern(name, given)  # raises for unknown patterns and options
    return Entry(text, name, given)


def _without_secret(option: str) -> str:
    name, _, value = option.partition("=")
    return f"{name}={without_secrets({name: value})[name]}"


def entry_of_instance(pattern: Pattern) -> Entry:
    """Return the entry whose text gives the same pattern on the command line, except for its secrets."""
    name, options = name_pattern(pattern, {})
    changed = changed_options(registry.build(name, options))
    shown = name.removeprefix(f"{os.getcwd()}/")
    return Entry(":".join([shown, *assignments(without_secrets(changed))]), name, changed)


def folder_name(entry: Entry) -> str:
    """Return the stem of the entry's run folders. It changes with a user's code, so that no outdated run is reused."""
    label = entry.text
    if is_reference(entry.pattern):
        sources = read_pattern_sources(entry.pattern).values()
        digest = hash_sources([entry.text.encode(), *sources])
        label = f"{short_name(entry.pattern)}-{digest[:8]}"
    return re.sub(r"[^A-Za-z0-9.=_-]+", "-", label)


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
