"""Warnings about codecs that increase a run's traffic."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import Any

from weft.clusters.base import LinkSpec, all_reduce_bytes_fn
from weft.codecs.spec import NONE
from weft.config import Config
from weft.cost import BETWEEN_HOSTS, HIERARCHICAL
from weft.engine.facts import Facts
from weft.engine.gradients.compression_plan import CompressionPlan, traffic_warnings
from weft.engine.pattern import Pattern


def codec_warnings(pattern: Pattern, facts: Facts, config: Config, specs: Sequence[LinkSpec]) -> list[str]:
    """Return a warning for each of the pattern's codecs that sends more bytes than no compression."""
    warnings: list[str] = []
    options = pattern.common_options
    if pattern.capabilities.compresses == "messages":
        plain = sum(facts.model.gradient_bytes.values())
        codecs = {"compress": options.compress, "compress_values": options.compress_values}
        for option, codec in codecs.items():
            if codec != NONE:
                sent = CompressionPlan(codec, facts.model.params).payload_bytes()
                warnings += traffic_warnings(f"{option}={codec}", sent, plain, "per message")
    elif pattern.capabilities.compresses == "sums" and options.compress != NONE:
        warnings = _compare_links(pattern, facts, config, specs, "per worker and step")
        if not warnings and specs[0].transport == HIERARCHICAL:  # savings in shared memory can hide an increase
            network = [dataclasses.replace(spec, transport=BETWEEN_HOSTS) for spec in specs]
            warnings = _compare_links(pattern, facts, config, network, "between hosts per worker and step")
    return warnings


def _compare_links(pattern: Any, facts: Facts, config: Config, specs: Sequence[LinkSpec], unit: str) -> list[str]:
    if not CompressionPlan(pattern.compress, facts.model.params).large:  # the plan has a note about that
        return []
    compressed, plain = (
        each.costs.traffic(facts, config, all_reduce_bytes_fn(specs), specs[0].transport)
        for each in (pattern, dataclasses.replace(pattern, compress=NONE))
    )
    warnings = []
    for link, plain_link in zip(compressed, plain, strict=True):
        warnings += traffic_warnings(
            f"compress={pattern.compress}", link.bytes_per_step, plain_link.bytes_per_step, unit
        )
    return warnings[:1]
