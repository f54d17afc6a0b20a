"""``Pattern.common_options`` finds options by name, so these cases fail if a pattern renames one."""

from __future__ import annotations

from dataclasses import dataclass, fields

import pytest

import weft
from weft.engine.common_options import CommonOptions
from weft.patterns import registry

DECLARED = {
    "allreduce": {"compress", "combine"},
    "localsgd": {"compress"},
    "gossip": {"compress", "combine"},
    "sharded": {"compress"},
    "tensor": set(),
    "pipeline": set(),
    "mesh": {"compress"},
    "ps": {"compress", "compress_values"},
    "federated": {"compress", "compress_values", "combine", "privacy", "secure", "protection"},
}


def test_built_in_patterns_declare_their_common_options() -> None:
    names = [field.name for field in fields(CommonOptions)]
    declared = {kind: {name for name in names if hasattr(cls, name)} for kind, cls in registry.PATTERNS.items()}
    assert declared == DECLARED


@pytest.mark.parametrize(("rule", "is_robust"), [("mean", False), ("median", True)])
def test_robust_rule_is_recognized(rule: str, is_robust: bool) -> None:
    pattern = registry.build("allreduce", {"combine": rule})
    assert pattern.common_options.aggregates_robustly == is_robust


def test_fields_of_a_custom_pattern_count() -> None:
    @dataclass(frozen=True)
    class Noisy(weft.CustomPattern):
        privacy: float = 0.5
        compress: str = "fp16"
        combine: str = "vote"

    options = Noisy().common_options
    assert options == CommonOptions(privacy=0.5, compress="fp16", combine="vote")
    assert not options.aggregates_robustly
