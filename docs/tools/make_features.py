"""Generator of docs/features.md, which asks each pattern and Weft's validation what they support.

Usage: python docs/tools/make_features.py
"""

from __future__ import annotations

import re
import tomllib
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from packaging.version import Version

from weft.config import Config, TaskRef
from weft.driver.planning.from_shapes import why_needs_values
from weft.engine.pattern import Pattern
from weft.engine.preflight.probes.global_batch import why_no_global_batch
from weft.errors import ConfigError
from weft.job import validation
from weft.job.layouts import layouts_for
from weft.patterns import registry
from weft.scripts.request import NEED_ATTACH, SUPPORTED_OPTIONS

PAGE = Path(__file__).parents[1] / "features.md"
WORKERS = 4
#: The options without which a pattern has no layout, or no replicas to compress between.
LAYOUTS: dict[str, dict[str, Any]] = {"mesh": {"data": 2, "tensor": 2}, "sharded": {"replicas": 2}}
HEAD = """# Features by pattern

This page is generated from the code by `python docs/tools/make_features.py`. A pattern can have further conditions,
which the linked pages state. `weft explain` checks your own task and options without training.
"""
NOTES = """
- Weft rejects an unsupported feature, except that grouping by length and a task's `SyncBatchNorm` fall
  back with a warning.
- Compression, robust aggregation and staleness give up the result of one process. `ps` has no `--check-equivalence`.
- `sharded` and `mesh` compress only between replicas. A `mesh` also has the limits of each of its axes.
- `pipeline` has `microbatches` in place of `accumulate`.
- A pipeline, also within a `mesh`, adapts its [stages](pipeline.md#unequal-workers) to unequal workers.
- Only `--pattern auto` [switches](auto.md#switching-during-training) between its candidates during training.
- `tensor` [splits a mixture of experts](experts.md#under-tensor) by expert, and needs no option for that.
- Every pattern reports [tokens per second and MFU](throughput.md), within the limits on that page.
- With `weft.gather`, `pipeline` runs each batch as a single micro-batch, so its stages do not compute concurrently.
"""

Check = Callable[[Pattern], bool | str]


def config_of(pattern: Pattern, options: dict[str, Any] | None = None, **settings: Any) -> Config:
    options = LAYOUTS.get(pattern.name, {}) | (options or {})
    return Config(
        task=TaskRef(name="task"),
        pattern=pattern.name,
        pattern_options=options,
        workers=WORKERS,
        **settings,
    )


def accepts(options: dict[str, Any] | None = None, **settings: Any) -> Check:
    """Return a check of whether a run with these pattern options and settings passes validation."""

    def check(pattern: Pattern) -> bool:
        try:
            validation.check(config_of(pattern, options, **settings))
        except ConfigError:
            return False
        return True

    return check


def accepts_for_step(**options: Any) -> Check:
    nested = {"within": {"kind": "allreduce", **options}}
    return lambda pattern: accepts(nested if "within" in pattern.nests else options)(pattern)


def matches_one_process(pattern: Pattern) -> bool:
    no_facts: Any = SimpleNamespace()  # the default options do not depend on the task
    return not pattern.why_not_equivalent(no_facts, steps=100)


def is_candidate(pattern: Pattern) -> bool:
    return any(layout.pattern == pattern.name for layout in layouts_for(hosts=[2, 2]))


def oldest_torch(pattern: Pattern) -> str:
    project = tomllib.loads((PAGE.parents[1] / "pyproject.toml").read_text())["project"]
    versions: list[str] = re.findall(r"\btorch>=([\d.]+)", " ".join(project["dependencies"]))
    versions += [feature.since for feature in pattern.torch_features(WORKERS) if feature.since]
    return max(versions, key=Version)


FEATURES: dict[str, Check] = {
    "[Same result as one process](equivalence.md)": matches_one_process,
    "[Candidate of `--pattern auto`](auto.md#the-candidates)": is_candidate,
    "[`weft explain --hardware`](planning.md)": lambda p: not why_needs_values(config_of(p)),
    "[Unmodified scripts](scripts.md)": lambda p: p.name in SUPPORTED_OPTIONS and p.name not in NEED_ATTACH,
    "[`weft.attach`](attach.md)": lambda p: p.name in SUPPORTED_OPTIONS,
    "[Oldest torch](getting_started.md#supported-versions)": oldest_torch,
    "[`--cluster inprocess`](troubleshooting.md#debugging)": lambda p: not p.capabilities.splits_model,
    "[`autocast=bf16`](mixed_precision.md)": accepts_for_step(autocast="bf16"),
    "[`autocast=fp16`](mixed_precision.md)": accepts_for_step(autocast="fp16"),
    "[`recompute`](memory.md#activation-checkpointing-and-compilation)": accepts_for_step(recompute=True),
    "[`recompute=0.5`](memory.md#recomputing-some-blocks)": accepts_for_step(recompute=0.5),
    "[Offloading: `offload`](sharded.md#offloading-to-host-memory)": accepts({"offload": True}),
    "[Expert parallelism: `experts`](experts.md)": accepts({"experts": 2}),
    "[`compile`](memory.md#activation-checkpointing-and-compilation)": accepts_for_step(compile=True),
    "[`accumulate`](memory.md#remedies)": accepts_for_step(accumulate=2),
    "[`compress`](compression.md)": accepts({"compress": "int8"}),
    "[Robust aggregation](gossip.md#byzantine-peers)": lambda p: p.capabilities.supports_robust_aggregation,
    "[Complex parameters](recipes.md#complex-parameters)": lambda p: p.capabilities.supports_complex,
    "[`--balance auto`](allreduce.md#workers-of-different-speeds)": accepts(balance="auto"),
    "[Snapshots in memory](faults.md)": lambda p: p.recovery.takes_snapshots,
    "[`--skip-bad-steps`](bad_steps.md)": accepts(skip_bad_steps=1, restarts=None),
    "[`weft join` from other machines](faults.md)": lambda p: p.capabilities.is_elastic,
    "[`--loaders`](loaders.md)": accepts(loaders=1),
    "[`--partition shards`](streams.md)": accepts(partition="shards"),
    "[`weft.PerExample`](metrics.md)": lambda p: "Simulated" if p.workload.forms_own_batches else True,
    "[Samplers](samplers.md)": lambda p: not p.workload.forms_own_batches,
    "[Grouping by length](lengths.md)": lambda p: p.capabilities.groups_by_length,
    "[`weft.gather`, `SyncBatchNorm`](recipes.md)": lambda p: not why_no_global_batch(p, config_of(p)),
    "[`weft.PerEpoch`](recipes.md#schedulers-that-count-epochs)": lambda p: (
        "Per round" if p.workload.forms_own_batches else True
    ),
    "[Schedule-free optimizers](recipes.md#schedule-free-optimizers)": lambda p: (
        p.capabilities.supports_optimizer_modes
    ),
}


def cell(value: bool | str) -> str:
    if isinstance(value, str):
        return value
    return "Yes" if value else "-"


def page() -> str:
    patterns = [registry.build(name, LAYOUTS.get(name, {})) for name in registry.PATTERNS]
    for pattern in patterns:
        validation.check(config_of(pattern))  # otherwise every setting would appear to be rejected
    rows = [["Feature", *(f"`{pattern.name}`" for pattern in patterns)], ["---"] * (len(patterns) + 1)]
    rows += [[title, *(cell(check(pattern)) for pattern in patterns)] for title, check in FEATURES.items()]
    return "\n".join([HEAD, *(f"| {' | '.join(row)} |" for row in rows), NOTES])


if __name__ == "__main__":
    PAGE.write_text(page())
