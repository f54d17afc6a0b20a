"""Readable labels for the entries of a comparison, such as "Local SGD, int8". Stored results keep the entries."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable

from weft.config import short_name
from weft.tools.comparison.entries import BASELINE

PATTERN_NAMES = {
    "auto": "Auto",
    "allreduce": "All-reduce",
    "localsgd": "Local SGD",
    "sharded": "Sharded",
    "tensor": "Tensor parallel",
    "pipeline": "Pipeline",
    "mesh": "Mesh",
    "ps": "Parameter server",
    "federated": "Federated",
    "gossip": "Gossip",
}


def worker_noun(workers: int, network: str, hosts: str) -> str:
    """Return "machine" if every worker has a real or simulated machine to itself, and "process" otherwise."""
    has_one_per_host = bool(hosts) and len(hosts.split(",")) == workers
    return "machine" if network or has_one_per_host else "process"


def split_entry(entry: str) -> list[str]:
    """Split an entry into its pattern and its ``KEY=VALUE`` options."""
    return re.split(r":\s*(?=[\w.]+=)", entry)


def label_of(entry: str, with_period: bool = True) -> str:
    pattern, *options = split_entry(entry)
    parts = [PATTERN_NAMES.get(pattern, short_name(pattern))]
    for option in options:
        name, _, value = option.partition("=")
        if name == "compress" and value not in ("", "none", "auto"):
            parts.insert(1, value.replace("topk", "top-k").replace(":", " "))
        elif name != "every" or with_period:
            parts.append(option)
    return ", ".join(parts)


def make_labels(entries: Iterable[str], noun: str) -> dict[str, str]:
    """Return a distinct label for each entry. ``noun`` is the result of ``worker_noun``."""
    labels = {entry: label_of(entry, with_period=False) for entry in entries}
    labels[BASELINE] = f"One {noun}"
    # Entries with the same label get their periods back, and then their full text.
    labels |= {entry: label_of(entry) for entry in _ambiguous(labels)}
    labels |= {entry: entry for entry in _ambiguous(labels)}
    return labels


def _ambiguous(labels: dict[str, str]) -> list[str]:
    counts = Counter(labels.values())
    return [entry for entry, label in labels.items() if counts[label] > 1]
