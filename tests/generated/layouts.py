"""The lists that make up a layout: pattern, workers, accumulation, grouping and loaders."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch
from tests.generated.entries import Entry, Setting
from tests.support.machines.between_hosts import as_between_hosts
from tests.support.machines.pretended_machines import pretended_machines

import weft


@dataclass(frozen=True)
class GradientMean(weft.CustomPattern):
    """A user's version of data parallelism."""

    recompute: bool = False

    def before_optimizer_step(self, worker: weft.Worker) -> None:
        sums = {}
        has_gradient = torch.zeros(len(worker.params), dtype=torch.float64)
        for number, (name, parameter) in enumerate(worker.params.items()):
            sums[name] = torch.zeros_like(parameter)
            if parameter.grad is not None:
                sums[name] += worker.num_examples * parameter.grad
                has_gradient[number] = 1
        total = torch.tensor(worker.num_examples, dtype=torch.float64)
        worker.all_reduce([total, has_gradient, *sums.values()])
        for number, (name, parameter) in enumerate(worker.params.items()):
            parameter.grad = sums[name] / total if has_gradient[number] else None


@dataclass(frozen=True, eq=False, repr=False)
class Pattern(Entry):
    """A pattern with its options. With the tag "gpus", its cases run on real or simulated GPUs.

    Args:
        accumulate: The option that sets the number of micro-batches.
        readers: Maps the number of workers to the number of local batches.
        resized: Maps the number of workers to the number after a resize.
        is_exact: Whether it equals one process on the global batch, apart from ``error``.
        error: How far a codec may move each tensor from that result, relative to the tensor's change in training.
        adam_error: Replaces ``error`` under Adam without clipping, if it is larger.
        needs_plain_sgd: Whether it is exact only without momentum.
        has_rounds: Whether each step is a round over all examples, and an option sets their number.
        machines: Returns the context in which the launcher sees other machines than this one.
        settings: Further arguments of ``weft.run``.
    """

    pattern: str
    options: Mapping[str, Any] = field(default_factory=dict)
    accumulate: str = "accumulate"
    readers: Callable[[int], int] = lambda workers: workers
    resized: Callable[[int], int] = lambda workers: workers % 3 + 1
    is_exact: bool = True
    error: float = 0.0
    adam_error: float = 0.0
    needs_plain_sgd: bool = False
    has_rounds: bool = False
    machines: Callable[[], AbstractContextManager[Any]] = nullcontext
    settings: Mapping[str, Any] = field(default_factory=dict)

    def options_for(self, workers: int, microbatches: int, step_options: Mapping[str, Any]) -> dict[str, Any]:
        options = dict(self.options)
        if self.pattern == "mesh":
            options["data"] = self.readers(workers) // options.get("sharded", 1)
        if microbatches > 1:
            step_options = {**step_options, self.accumulate: microbatches}
        return options | step_options

    @property
    def words(self) -> set[str]:
        return super().words | {self.pattern}


SEVERAL = {"only": {"workers": ("workers2", "workers3")}, "resized": lambda workers: 5 - workers}
SPLIT = {**SEVERAL, "readers": lambda workers: 1}
STAGES = {**SPLIT, "accumulate": "microbatches"}
MESH = {"only": {"workers": ("workers2", "workers4")}, "resized": lambda workers: 6 - workers}
HALVES = {**MESH, "readers": lambda workers: workers // 2}
# The batches of own_generator are recorded in the same layout, by the tally model, which has no experts.
EXPERTS = {**MESH, "only": {**MESH["only"], "model": ("routed", "routed_generating")}, "never": ("own_generator",)}
# Gossip continues without a killed peer, and promises only a similar accuracy (docs/faults.md).
PEERS = {**SEVERAL, "never": ("kill",)}


def codec(spec: str, error: float, is_coarse: bool = False, adam_error: float = 0.0) -> Pattern:
    """Return ``allreduce`` with a codec, on enough workers to reduce chunks.

    A coarse codec approaches the plain loop only once it has sent its residual, which a change of pattern discards.
    """
    return Pattern(
        spec.partition(":")[0],
        "allreduce",
        {"compress": spec},
        resized=lambda workers: workers + 1,
        error=error,
        adam_error=adam_error,
        only={"workers": ("workers3",), "model": ("settling",) if is_coarse else ("settling", "wide")},
        never=("to_sharded", "to_pipeline") if is_coarse else (),
    )


PATTERNS = [
    Pattern("allreduce", "allreduce"),
    Pattern("overlap", "allreduce", {"overlap": "on"}, settings={"link": "tcp"}, **SEVERAL),
    codec("bf16", error=0.03),
    codec("int8", error=0.15),
    # QSGD's noise is as large for small elements as for large ones, and Adam scales the small ones up. Plain PyTorch
    # with QSGD then differs by 30-36% too. Clipped gradients are below Adam's eps, so it does not scale those.
    codec("qsgd", error=0.25, adam_error=0.4),
    codec("topk:0.25", error=0.02, is_coarse=True),
    codec("randomk:0.5", error=0.02, is_coarse=True),
    codec("powersgd:4:0", error=0.02, is_coarse=True),
    Pattern("sharded", "sharded", **SEVERAL),
    Pattern("sharded_hosts", "sharded", machines=as_between_hosts, **SEVERAL),
    Pattern("offload", "sharded", {"offload": True}, tags=("gpus",), rejected={"large_table": "sparse gradients"}),
    Pattern("expert_groups", "sharded", {"experts": 2}, **EXPERTS),
    Pattern(
        "expert_groups_hosts", "sharded", {"experts": 2}, machines=as_between_hosts, tags=("expert_groups",), **EXPERTS
    ),
    Pattern("tensor", "tensor", **SPLIT),
    Pattern("pipeline", "pipeline", **STAGES),
    Pattern("zero_bubble", "pipeline", {"schedule": "interleaved-zb"}, **STAGES),
    Pattern("mesh_sharded", "mesh", {"sharded": 2}, **MESH),
    Pattern("mesh_tensor", "mesh", {"tensor": 2}, **HALVES),
    Pattern("mesh_pipeline", "mesh", {"pipeline": 2}, accumulate="microbatches", **HALVES),
    Pattern(
        "mesh_outer_pipeline",
        "mesh",
        {"pipeline": 2, "outermost": "pipeline"},
        accumulate="microbatches",
        tags=("mesh_pipeline",),
        **HALVES | {"only": {"workers": ("workers4",)}},  # with one replica, both orders are the same
    ),
    # On these machines, the model is split wherever the task allows it, or else one host may train alone.
    Pattern("auto", "auto", machines=partial(pretended_machines, optimizer_s=1e4), **SEVERAL),
    Pattern("auto_slow_link", "auto", machines=partial(pretended_machines, bytes_per_s=2), **SEVERAL),
    Pattern("ps", "ps", flagged={"kill": r"Worker \d is gone"}),  # docs/parameter_server.md#failures
    Pattern("ps_servers", "ps", {"servers": 2}, flagged={"kill": r"Worker \d is gone"}),
    Pattern("localsgd_1", "localsgd", {"every": 1}, needs_plain_sgd=True),
    Pattern(
        "diloco",
        "localsgd",
        {"every": 2, "outer": "diloco"},
        is_exact=False,
        never=("tally",),
        flagged={"diloco": "Outer momentum"},
    ),
    # The delay keeps saves from adding rounds. A longer run may get other options than one that is extended.
    Pattern("every_auto", "localsgd", {"every": "auto", "delay_steps": 1}, is_exact=False, never=("tally", "extend")),
    Pattern("gossip_complete", "gossip", {"graph": "complete"}, needs_plain_sgd=True, **PEERS),
    Pattern(
        "federated",
        "federated",
        {"clients": 3, "local_steps": 1},
        needs_plain_sgd=True,
        has_rounds=True,
        only=SEVERAL["only"],  # a single worker has no exchange at which it could be killed
        rejected={"stream": "by index", "shards": "by index", "loaders2": "--loaders"},  # docs/federated.md, loaders.md
    ),
    Pattern("custom", f"{__name__}:GradientMean", never=("accumulate3",)),  # it has no such option
]

WORKERS = [
    Setting("workers2", 2),
    Setting("workers1", 1),
    Setting("workers3", 3),
    Setting("workers4", 4, only={"pattern": ("mesh", "expert_groups")}),
]

ACCUMULATION = [
    Setting("accumulate1", 1),
    Setting("accumulate3", 3),
]

# docs/features.md
UNGROUPED = ("ps", "gossip", "federated", "custom")
COUPLED = dict.fromkeys(("gather", "gather_own_rows", "sync_batch_norm"), "example_length would change the result")

#: The value is ``micro_tokens`` per example of the global batch, 0 for no limit, or None without ``example_length``.
GROUPING = [
    Setting("ungrouped", None),
    Setting("lengths", 0, rejected=COUPLED, flagged=dict.fromkeys(UNGROUPED, "does not group examples")),
    Setting("micro_tokens", 1, rejected=COUPLED, never=UNGROUPED),
]

LOADERS = [
    Setting("loaders0", 0),
    Setting("loaders2", 2),
    Setting("loaders_auto", None),
]
