"""Synchronous data parallelism.

With p workers, each one sends 2(p-1)/p times the size of the gradients per step (Patarasuk & Yuan 2009). The same
all-reduce carries each rank's loss, weight and stop flag, so that all ranks agree on them.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import ClassVar, Literal

import msgspec

from weft.aggregate.combine import Combine
from weft.codecs.spec import AUTO, NONE, parse, usages
from weft.config import Config
from weft.cost import (
    ADD_BYTES_PER_S,
    BACKWARD_SHARE,
    BETWEEN_HOSTS,
    HIERARCHICAL,
    SAME_MEMORY,
    BytesFor,
    all_gather_bytes,
    all_reduce_bytes,
    ring_all_reduce_bytes,
)
from weft.engine.aspects import (
    EXCHANGE_S,
    EXCHANGE_STATE,
    Capabilities,
    CostModel,
    ExtraState,
    OptionResolver,
    Recovery,
    tail_numel,
)
from weft.engine.facts import Facts, ModelFacts
from weft.engine.gradients.compression_plan import CompressionPlan
from weft.engine.local_batches import plan_local_batches
from weft.engine.option_checks import (
    check_accumulate,
    check_autocast,
    check_clip_norm,
    check_micro_tokens,
    check_recompute,
    why_codec_not_equivalent,
)
from weft.engine.pattern import CommGroup, Pattern, Role
from weft.engine.step_options import AUTOCAST, BLOCK_OPTIONS, MICRO_TOKENS, RECOMPUTE_FRACTION
from weft.errors import ConfigError, Incompatible
from weft.patterns.allreduce.buckets import assign_buckets, is_pipelined
from weft.patterns.allreduce.facts import AllReduceFacts
from weft.plan import LinkPlan
from weft.utils.arithmetic import ceil_div
from weft.utils.fields import option_field
from weft.utils.formatting import format_rate
from weft.utils.manual_pages import with_page

CACHE_LINE_BYTES = 64  # bytes per cache line; parameters in shared memory are aligned to it


SHARED_MEMORY_TRANSPORTS = ("shm",)  # transports that provide shared memory
OVERLAP_TRANSPORTS = ("gloo", "tcp", "nccl", HIERARCHICAL)  # transports that can send during the backward pass
#: The flag to suggest, by option and cluster, when the transport does not support the option. No flag helps on GPUs.
SUGGESTED_FLAGS: dict[str, dict[str, str]] = {
    "shared_step": {"local": "--link shm", "inprocess": "--cluster local"},
    "overlap": {
        "local": "--link tcp",
        "inprocess": "--cluster local --link tcp",
        "torchrun": "--link gloo",
        "hosts": "--link tcp",
    },
}


def unsupported_option_error(
    option: str, why: str, config: Config, transport: str, transports: Sequence[str]
) -> Incompatible:
    """Build the error for ``option=on`` in a run that cannot support it.

    Args:
        why: The reason, as a lowercase clause.
        transport: The transport that the run uses.
        transports: The transports that support the option.
    """
    helps = SUGGESTED_FLAGS[option].get(config.cluster, "") if transport not in (*transports, "nccl") else ""
    return Incompatible(
        f"{option}=on is not supported here: {why}. {f'Use {helps}, or leave' if helps else 'Leave'} it at auto."
    )


@dataclass(frozen=True)
class AllReduce(Pattern):
    """Synchronous data parallelism.

    Every worker holds the full model and trains on its local batch. Gradients are averaged at every step, weighted by
    the number of examples, so the result matches a single process training on the global batch.

    Args:
        accumulate: Number of micro-batches per step. More micro-batches use less memory.
        clip_norm: Maximum global L2 norm of the averaged gradient, or None for no clipping.
        autocast: ``"bf16"`` or ``"fp16"`` runs the forward pass under autocast. ``"fp16"`` also scales the loss.
        compress: Gradient codec, such as ``"int8"`` or ``"topk:0.01"``, or ``"none"`` or ``"auto"``.
        combine: Robust aggregation rule that replaces the mean, to tolerate Byzantine workers.
        shared_step: Whether workers on one host keep the parameters in shared memory and each update one slice.
        overlap: Whether gradients are sent in buckets during the backward pass.
        recompute: Whether to apply activation checkpointing to each block, which uses less memory and more time.
            A fraction, such as 0.5, applies it to that share of the blocks.
        compile: Whether to apply ``torch.compile`` to each block.
        micro_tokens: Maximum padded size of a micro-batch, for a task that defines ``example_length``.

    Raises:
        ConfigError: If an option is invalid, or if ``compress`` is used with a robust ``combine``.

    Example:
        >>> weft.run("digits-mlp", weft.AllReduce(clip_norm=1.0), workers=4)
    """

    name: ClassVar[str] = "allreduce"
    worker: ClassVar[str] = "weft.patterns.allreduce.worker"
    preflight: ClassVar[str] = "weft.patterns.allreduce.preflight"
    tier: ClassVar[Literal["stable"]] = "stable"
    capabilities: ClassVar[Capabilities] = Capabilities(
        compresses="sums",
        is_synchronous=True,
        supports_balancing=True,
        supports_complex=True,
        groups_by_length=True,
        supports_robust_aggregation=True,
        step_may_write=("task", "model", "frozen"),
        supports_optimizer_modes=True,
        step_may_read=("calls",),
        plans_from_shapes=True,
        # PowerSGD is last, because the high ranks early in its long warm-up cost more than their average suggests.
        auto_codecs=("bf16", "int8", "topk:0.01", "powersgd:4"),
    )
    summary: ClassVar[str] = (
        "synchronous data parallelism: same result as a single process on the global batch; for fast links and "
        "equally fast workers"
    )
    answers: ClassVar[dict[str, str]] = {
        "where do parameters live": "on every worker; with shared_step, once per host in shared memory",
        "who talks to whom": "every worker with every other",
        "when": "every step, after the backward pass or during it (overlap)",
        "what travels": "gradients",
        "how combined": "mean weighted by examples, summed in rank order",
    }

    accumulate: int = option_field(
        1, "Number of micro-batches per step. More use less memory and give the same result."
    )
    clip_norm: float | None = option_field(None, "Maximum global L2 norm of the averaged gradient.")
    autocast: Literal["none", "bf16", "fp16"] = option_field("none", AUTOCAST)

    compress: str = option_field(NONE, f"Gradient compression: none, auto, {', '.join(usages())}.")

    combine: Combine = option_field(
        Combine(),
        "Robust aggregation rule that replaces the mean, to tolerate Byzantine workers. Configure it with "
        "combine.f= and so on.",
    )
    shared_step: Literal["auto", "on", "off"] = option_field(
        "auto", "Keep the parameters in shared memory, and let each worker on the host update one slice of them."
    )
    overlap: Literal["auto", "on", "off"] = option_field(
        "auto",
        "Send gradients in buckets during the backward pass. With auto, this is on when workers run on "
        "several hosts or on GPUs, except for a script over the hierarchical link.",
    )
    recompute: bool | float = option_field(False, RECOMPUTE_FRACTION)
    compile: bool = option_field(False, BLOCK_OPTIONS["compile"])
    micro_tokens: int | None = option_field(None, MICRO_TOKENS)

    def __post_init__(self) -> None:
        if self.compress not in (NONE, AUTO):
            parse(self.compress)
        if self.accumulate < 1:
            raise ConfigError(f"accumulate={self.accumulate} is invalid. Use 1 (no accumulation) or more.")
        check_clip_norm(self.clip_norm)
        check_micro_tokens(self.micro_tokens)
        check_recompute(self.recompute)
        if self.combine.robust and self.compress != NONE:
            raise Incompatible(
                f"compress={self.compress} cannot be used with combine={self.combine.rule}. Compression yields only "
                "the sum of the gradients, but robust aggregation needs each worker's gradient separately. Remove "
                "one of the two options."
            )

    def roles(self, workers: int) -> tuple[Role, ...]:
        return (self.worker_role(workers, "holds the full model, trains on its local batch"),)

    def check(self, facts: Facts, config: Config) -> None:
        check_autocast(self.autocast, config.dtype)
        if self.autocast == "fp16" and (self.combine.robust or config.attackers):
            raise Incompatible(
                "autocast=fp16 is not supported with Byzantine workers, because any worker could stall training by "
                "reporting overflows. Use autocast=bf16 or autocast=none."
            )
        chosen = self.compress not in (NONE, AUTO)  # for auto, candidates_of picks only codecs that suit the optimizer
        if chosen and facts.optimizer.momentum is None and parse(self.compress).choice.needs_momentum:
            raise Incompatible(
                f"compress={self.compress} applies momentum in place of the optimizer, which is not possible with the "
                f"task's {facts.optimizer.name}: {facts.optimizer.why_no_momentum}. Use compress=topk:RATIO, which "
                "works with every optimizer."
            )
        if self.combine.robust and config.workers < max(3, self.combine.least):
            alternative = ", or lower combine.f" if self.combine.f and self.combine.least > 3 else ""
            raise ConfigError(
                f"combine={self.combine} needs at least {max(3, self.combine.least)} workers, but the run has "
                f"{config.workers}. Increase --workers{alternative}."
            )
        if (self.combine.robust or config.attackers) and (sparse := [p.name for p in facts.model.params if p.sparse]):
            option = f"combine={self.combine.rule}" if self.combine.robust else f"attack={config.attack}"
            raise Incompatible(
                f"{option} requires dense gradients, but the gradient of {sparse[0]!r} is sparse. Create its layer "
                "with sparse=False."
            )
        for option in ("shared_step", "overlap"):
            if config.attackers and getattr(self, option) == "on":
                raise Incompatible(
                    f"{option}=on is not supported with attack={config.attack}, because an attack needs each worker's "
                    f"complete gradient. Leave {option} at auto."
                )
        check_accumulate(self.accumulate, config.batch, config.workers)

    def why_not_equivalent(self, facts: Facts, steps: int) -> str:
        return (
            f"combine={self.combine.rule} does not compute the mean"
            if self.combine.robust
            else why_codec_not_equivalent(self.compress)
        )

    def why_not_shared(self, facts: Facts, workers: int, transport: str) -> str:
        """Explain why the workers cannot share the optimizer step, or return "" if they share it."""
        if self.shared_step == "off":
            return "requested"
        if workers == 1:
            return "there is only one worker"
        if transport not in SHARED_MEMORY_TRANSPORTS:
            return f"link {transport!r} provides no shared memory"
        if self.compress != NONE:
            return f"compress={self.compress} averages the gradients itself"
        if self.combine.robust:
            return f"combine={self.combine.rule} needs each worker's gradient separately"
        if self.autocast == "fp16":
            return "autocast=fp16 may skip the optimizer step"
        return AllReduceFacts.of(facts).why_not_shared_step

    def why_not_overlapped(self, facts: Facts, config: Config, transport: str) -> str:
        """Explain why the all-reduce does not overlap with the backward pass, or return "" if it does."""
        if self.overlap == "off":
            return "requested"
        if config.workers == 1:
            return "there is only one worker"
        if transport == "shm":
            return "it gains nothing within a host, where the workers have no spare cores"
        if transport not in OVERLAP_TRANSPORTS:
            return f"link {transport!r} cannot be used during the backward pass"
        if self.combine.robust:
            return f"combine={self.combine.rule} needs complete gradients"
        if facts.global_batch.is_used:
            return "weft.gather and SyncBatchNorm use the link during the backward pass"
        if transport == "nccl" and self.compress == NONE:
            return ""
        if self.autocast == "fp16":
            return "autocast=fp16 must first check all gradients for an overflow"
        if self.overlap == "on" or transport == "nccl":
            return ""
        if not facts.machines.between_hosts:
            return "all workers run on one host, where it gains nothing"
        if transport == HIERARCHICAL and not config.gradient_order:
            return "no order of the gradients was recorded"
        return "" if len(self.buckets(facts, config)) > 1 else "all gradients fit into one bucket"

    def alone(self) -> AllReduce:
        """Return a copy with ``shared_step`` and ``overlap`` turned off."""
        return replace(self, shared_step="off", overlap="off")

    def buckets(self, facts: Facts, config: Config) -> list[list[str]]:
        """Return the parameter names of each bucket, in sending order."""
        dense = {p.name: p for p in facts.model.params if p.trainable and not p.sparse}
        return assign_buckets(dense, facts, config, self.compress)

    def group_traffic(
        self,
        facts: Facts,
        config: Config,
        workers: int,
        bytes_for: BytesFor,
        transport: str,
        steps: int = 0,
        buckets: Sequence[Sequence[str]] = (),
        pipelines: bool = False,
    ) -> LinkPlan | None:
        """Predict the all-reduce traffic per step in a group of ``workers`` workers, or return None for one worker.

        Args:
            steps: The length of the run, over which a codec's warm-up is averaged.
            buckets: The parameter names of each bucket. It is empty without overlap.
            pipelines: Whether several buckets are in flight at once.
        """
        if workers == 1:
            return None
        gradients = facts.model.gradient_bytes
        running = facts.model.running_bytes
        tail = 8 * tail_numel(workers, sum(p.trainable for p in facts.model.params))
        what = ", ".join(f"gradients ({dtype})" for dtype in gradients) + (", running buffers" if running else "")
        integers = sum(b.nbytes for b in facts.model.running if not b.dtype.startswith(("float", "bfloat", "complex")))
        if self.combine.robust:
            nbytes = all_gather_bytes(transport, sum(gradients.values()), workers) + bytes_for(running + tail, workers)
            what += f", all-gathered and combined by {self.combine}"
        elif self.compress == NONE and transport == "nccl":
            nbytes = ring_all_reduce_bytes(sum(gradients.values()) + running - integers, workers) + bytes_for(
                tail, workers
            )
        elif buckets and pipelines and transport != HIERARCHICAL:
            nbytes = ring_all_reduce_bytes(sum(gradients.values()), workers)
            nbytes += bytes_for(running - integers + tail, workers)
        elif self.compress == NONE:
            sizes = {p.name: p.nbytes for p in facts.model.params}
            early = [sum(sizes[name] for name in names) for names in buckets[:-1]]
            nbytes = sum(bytes_for(n, workers) for n in early)
            nbytes += bytes_for(sum(gradients.values()) - sum(early) + running - integers + tail, workers)
        else:
            plan = CompressionPlan.of_gradients(self.compress, facts)
            nbytes = plan.bytes_sent(running - integers, workers, bytes_for, transport, steps, buckets, on_host=tail)
            what += f", compressed by {self.compress} except for small tensors"
        if integers:
            nbytes += (ring_all_reduce_bytes if transport == "nccl" else bytes_for)(integers, workers)
        if any(p.sparse for p in facts.model.params):
            what += "; plus the touched rows of sparse parameters (not counted)"
        return LinkPlan(members=f"{workers} workers", transport=transport, bytes_per_step=nbytes, what=what)

    def shared_link(self, model: ModelFacts, workers: int, bytes_for: BytesFor, transport: str) -> LinkPlan:
        """Return the planned traffic per step when the workers share the optimizer step (``shared_step``).

        Each worker reads every worker's gradients for its own slice, and writes that slice of the parameters.
        """
        (dtype, gradients), *_ = model.gradient_bytes.items()
        running = model.running
        integers = sum(b.nbytes for b in running if not b.dtype.startswith(("float", "bfloat", "complex")))
        extra_bytes = model.running_bytes - integers + 8 * tail_numel(workers, sum(p.trainable for p in model.params))
        nbytes = gradients + bytes_for(extra_bytes, workers)
        nbytes += bytes_for(integers, workers) if integers else 0
        nbytes += bytes_for(8, workers) if self.clip_norm is not None else 0
        what = f"gradients ({dtype}) of the worker's slice (read) and the updated slice (written)"
        what += ", running buffers" if running else ""
        return LinkPlan(
            members=f"{workers} workers with shared parameters", transport=transport, bytes_per_step=nbytes, what=what
        )

    def groups(self, facts: Facts, workers: int) -> list[CommGroup]:
        (group,) = super().groups(facts, workers)
        if self.shared_step == "off" or self.compress != NONE or AllReduceFacts.of(facts).why_not_shared_step:
            return [group]
        trained = [p for p in facts.model.params if p.trainable]
        return [
            replace(group, nbytes=group.nbytes + sum(p.nbytes for p in trained) + 2 * CACHE_LINE_BYTES * len(trained))
        ]

    def notes(self, facts: Facts, config: Config) -> list[str]:
        result = facts.batch_norm_notes(config.workers)
        if facts.model.running:
            result.append(
                "Running buffers are averaged at every step, weighted by examples. Integer buffers take the maximum."
            )
        if sparse := [p.name for p in facts.model.params if p.sparse]:
            result.append(
                f"Sparse gradients ({', '.join(sparse)}): only the touched rows are sent, with an all-gather."
            )
        if self.compress != NONE:
            result += CompressionPlan.of_gradients(self.compress, facts).notes(config.workers)
        if self.combine.robust and config.workers > 1:
            result.append(
                (
                    f"combine={self.combine.rule}: each worker applies the optimizer's momentum before sending its "
                    "gradients, because noise makes Byzantine workers hard to detect."
                )
                if facts.optimizer.momentum is not None
                else (
                    f"combine={self.combine.rule}: workers send raw gradients, whose noise makes Byzantine workers "
                    f"hard to detect. Momentum would help, but it cannot be taken from {facts.optimizer.name} "
                    f"({facts.optimizer.why_no_momentum})."
                )
            )
        if self.combine.robust and (config.sampling or (facts.data.train_examples or 0) % config.batch):
            batch = "a batch of train_sampler" if config.sampling else "the last batch of an epoch"
            result.append(
                f"combine={self.combine.rule}: if {batch} has examples for too few workers, that step uses a zero "
                "gradient."
            )
        for option in ("shared_step", "overlap"):
            if getattr(self, option) == "on" and config.workers == 1:
                result.append(f"{option}=on has no effect with one worker.")
        if frozen := sum(not p.trainable for p in facts.model.params):
            result.append(f"{frozen} frozen parameter tensor(s) are neither exchanged nor optimized.")
        return result

    @property
    def costs(self) -> AllReduceCosts:
        return AllReduceCosts(self)

    @property
    def recovery(self) -> AllReduceRecovery:
        return AllReduceRecovery(self)

    @property
    def resolver(self) -> AllReduceResolver:
        return AllReduceResolver(self)


class AllReduceCosts(CostModel[AllReduce]):
    def traffic(self, facts: Facts, config: Config, bytes_for: BytesFor, transport: str) -> list[LinkPlan]:
        pattern = self.pattern
        if not pattern.why_not_shared(facts, config.workers, transport):
            return [pattern.shared_link(facts.model, config.workers, bytes_for, transport)]
        buckets = self.buckets(facts, config, transport)
        steps = config.total_steps(facts.data.train_examples)
        pipelines = is_pipelined(facts.machines, config, pattern.compress)
        plan = pattern.group_traffic(facts, config, config.workers, bytes_for, transport, steps, buckets, pipelines)
        return [plan] if plan else []

    def buckets(self, facts: Facts, config: Config, transport: str) -> list[list[str]]:
        return [] if self.pattern.why_not_overlapped(facts, config, transport) else self.pattern.buckets(facts, config)

    def overlap(self, facts: Facts, config: Config, transport: str) -> tuple[float, float]:
        buckets = self.buckets(facts, config, transport)
        if not buckets:
            return 0.0, 0.0
        # Assume equal buckets. The last is sent after the backward pass, and none before the first is complete.
        early = 1 - 1 / len(buckets)
        passes = facts.passes_per_step(self.pattern.accumulate)
        share = early
        if transport == "nccl" and self.pattern.compress != NONE:
            if CompressionPlan.of_gradients(self.pattern.compress, facts).collectives(config.workers).scattered:
                share /= 2  # the all-gathers follow the backward pass
        passes_s, _ = self.local_seconds(facts, config)
        return share, early * BACKWARD_SHARE * passes_s / passes

    def can_predict_time(self, facts: Facts, config: Config) -> bool:
        return facts.profile.is_timed

    def shows_step_time(self, facts: Facts) -> bool:
        return facts.machines.link is not None or not facts.machines.between_hosts

    def pass_seconds(self, facts: Facts, config: Config, unsplit_s: float) -> dict[str, float]:
        return {"computing": unsplit_s * self._balanced_share(facts, config)}

    def _balanced_share(self, facts: Facts, config: Config) -> float:
        """Return the part of the slowest worker's time on an even local batch that remains with ``--balance auto``."""
        even_s = self.passes_s(facts, config, config.batch / config.workers)
        if config.balance != "auto" or not even_s:
            return 1.0
        speeds = facts.machines.speeds(config.workers)
        workers = set(zip(plan_local_batches(self, facts, config).sizes, speeds, strict=True))
        return max(self.passes_s(facts, config, size) / speed for size, speed in workers) * min(speeds) / even_s

    def least_network_bytes(self, facts: Facts, workers: int) -> int:
        return ring_all_reduce_bytes(sum(facts.model.gradient_bytes.values()), len(facts.machines.local_groups))

    def exchange_s(
        self, facts: Facts, config: Config, bytes_for: BytesFor, transport: str, seconds: Mapping[str, float]
    ) -> float:
        machines = facts.machines
        nbytes = sum(link.bytes_per_step for link in self.traffic(facts, config, bytes_for, transport))
        cpu_s = EXCHANGE_S + (nbytes / ADD_BYTES_PER_S if machines.device == "cpu" else 0.0)
        cpu_s *= machines.slowdown(config.workers)
        return cpu_s if transport in SAME_MEMORY else cpu_s + self._network_s(facts, config, nbytes, transport)

    def _network_s(self, facts: Facts, config: Config, nbytes: float, transport: str) -> float:
        """Return the time by which the link delays a step, in which a worker sends ``nbytes``."""
        machines = facts.machines
        ends = config.workers
        if transport == HIERARCHICAL:  # one worker of each host sends for all
            sizes = [len(ranks) for ranks in machines.hosts]
            ends = len(sizes)
            links = self.traffic(facts, config, partial(all_reduce_bytes, BETWEEN_HOSTS, hosts=sizes), transport)
            nbytes = sum(link.bytes_per_step for link in links) * config.workers / ends

        speed = machines.link or machines.local_link
        share, window_s = self.overlap(facts, config, transport)
        window_s *= machines.slowdown(config.workers) * self._balanced_share(facts, config)
        rings = len(self.buckets(facts, config, transport)) or 1
        if transport == "nccl":  # its latency is that of a whole collective, which runs while the GPU computes
            sending_s = speed.seconds(nbytes, messages=rings)
            return sending_s - min(share * sending_s, window_s) + speed.latency_s

        hidden_s = max(0.0, min(share * nbytes / speed.bytes_per_s, window_s) - machines.socket_s(nbytes))
        if is_pipelined(facts.machines, config, self.pattern.compress):
            rings = 1
        return speed.seconds(nbytes, messages=2 * (ends - 1) * rings + 1) - hidden_s

    def describe_link(self, facts: Facts, config: Config, transport: str) -> str:
        if config.workers == 1 or transport in SAME_MEMORY:
            return ""
        link = facts.machines.link
        speed = link or facts.machines.local_link
        return f"link {format_rate(speed.bytes_per_s)} {'measured' if link else 'assumed'}"

    def optimizer_shards(self, facts: Facts, workers: int, transport: str) -> int:
        return 1 if self.pattern.why_not_shared(facts, workers, transport) else workers

    def memory_by_rank(self, facts: Facts, config: Config, transport: str) -> list[dict[str, int]]:
        if config.balance != "auto" or (facts.grouping and facts.grouping.limits.tokens):
            return super().memory_by_rank(facts, config, transport)
        memory = self.worker_memory(facts, config.workers, transport)
        sizes = plan_local_batches(self, facts, config).sizes
        even_size = ceil_div(config.batch, config.workers)
        return [memory | {"activations": memory["activations"] * size // even_size} for size in sizes]

    def worker_memory(self, facts: Facts, workers: int, transport: str) -> dict[str, int]:
        pattern = self.pattern
        parts = self.optimizer_shards(facts, workers, transport)
        trained = facts.model.trainable_bytes
        compressed = pattern.compress != NONE and workers > 1
        is_in_place = workers == 1 or (transport == "nccl" and not compressed)
        copies = 1 if is_in_place else 2  # autograd's gradients and the flat buffers
        kept = (
            {"error feedback": CompressionPlan(pattern.compress, facts.model.params, facts.optimizer).kept_bytes()}
            if compressed
            else {}
        )
        return (
            kept
            | {
                "parameters": facts.model.param_bytes - trained + trained // parts,
                "gradients": copies * trained,
                "optimizer": facts.optimizer.state_bytes // parts,
                "activations": facts.profile.peak_activation_bytes // facts.memory_parts(pattern.accumulate),
                "buffers": facts.model.buffer_bytes,
            }
            | ({"each worker's gradient": 3 * workers * trained} if pattern.combine.robust and workers > 1 else {})
        )


class AllReduceRecovery(Recovery[AllReduce]):
    takes_snapshots = True

    @property
    def skips_bad_steps(self) -> bool:  # type: ignore[override]
        return not self.pattern.combine.robust  # a robust rule discards non-finite gradients

    def byzantine_tolerance(self, config: Config) -> int:
        return self.pattern.combine.max_byzantine(config.workers)

    def writer_for(self, rank: int) -> int:
        return rank if self.pattern.compress != NONE or self.pattern.combine.robust else 0

    def extra_state(self, workers: int) -> list[ExtraState]:
        pattern = self.pattern
        is_clipped = pattern.step_options.clips_gradients  # with clipping, the optimizer keeps the momentum
        if pattern.combine.robust and workers > 1:
            layout = f"momentum of {workers} clipped" if is_clipped else f"momentum of {workers}"
            merged = f"the momentum buffers of the {workers} workers are merged: the optimizer resumes with their mean"
            return [ExtraState(EXCHANGE_STATE, layout, merged)]
        if pattern.compress == NONE or workers == 1:
            return []
        compressed = "clipped gradients" if is_clipped else "gradients"
        dropped = parse(pattern.compress).dropped("gradients")
        return [ExtraState(EXCHANGE_STATE, f"{pattern.compress} of {compressed}", dropped)]


class AllReduceResolver(OptionResolver[AllReduce]):
    @property
    def needs_momentum(self) -> bool:
        pattern = self.pattern
        if pattern.combine.robust or pattern.compress == AUTO:
            return True
        return pattern.compress != NONE and parse(pattern.compress).takes_momentum

    def completed(self, facts: Facts, config: Config) -> Config:
        if config.gradient_order is not None:
            return config
        return msgspec.structs.replace(config, gradient_order=AllReduceFacts.of(facts).gradient_order or None)

    def resolved(self, facts: Facts, config: Config) -> AllReduce:
        """Return the pattern to run, with ``shared_step`` and ``overlap`` turned off if the run simulates attackers."""
        return self.pattern.alone() if config.attackers else self.pattern

    def warnings(self, facts: Facts, config: Config) -> list[str]:
        if self.pattern.overlap == "on" and facts.global_batch.batch_norm == "global":
            text = "overlap=on has no effect, because SyncBatchNorm uses the link during the backward pass."
            return [with_page(text, "allreduce")]
        return []

    def choices(self, facts: Facts, config: Config, transport: str) -> dict[str, str]:
        pattern = self.pattern
        if config.workers == 1:
            return {}
        why_not_shared = pattern.why_not_shared(facts, config.workers, transport)
        why_not_overlapped = pattern.why_not_overlapped(facts, config, transport)
        if why_not_shared and pattern.shared_step == "on":
            raise unsupported_option_error("shared_step", why_not_shared, config, transport, SHARED_MEMORY_TRANSPORTS)
        # With SyncBatchNorm, overlap=on only gets a warning.
        if why_not_overlapped and pattern.overlap == "on" and facts.global_batch.batch_norm != "global":
            raise unsupported_option_error("overlap", why_not_overlapped, config, transport, OVERLAP_TRANSPORTS)
        shared = "parameters are in shared memory, and each worker updates one slice"
        order = "in the order in which the gradients become ready" if config.gradient_order else "last layers first"
        overlapped = f"{len(pattern.buckets(facts, config))} buckets, {order}"
        return {
            "shared_step": _describe_choice(pattern.shared_step, why_not_shared, shared),
            "overlap": _describe_choice(pattern.overlap, why_not_overlapped, overlapped),
        }


def _describe_choice(setting: str, why_off: str, effect: str) -> str:
    if why_off:
        return f"off ({why_off})"
    return f"on (requested; {effect})" if setting == "on" else f"on ({effect})"
