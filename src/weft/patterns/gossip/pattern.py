"""Decentralized training, in which each peer mixes its own model with those of its neighbors in a graph.

With the mixing matrix W, parameters x, gradients g and learning rate lr, peer i follows one of these rules:

    atc        x_i = sum_j W_ij (x_j - lr g_j)
               Adapt-then-combine (Cattivelli & Sayed 2010).
    dpsgd      x_i = sum_j W_ij x_j - lr g_i
               D-PSGD (Lian et al. 2017, arXiv 1705.09056).
    tracking   Like atc, with y_i = sum_j W_ij y_j + g_i - g_i' in place of g_i, where g' is the previous gradient.
               Gradient tracking (Di Lorenzo & Scutari 2016, arXiv 1602.00591).
    push-sum   x_i and a weight w_i are pushed along the edges, which may be directed. The model is x_i / w_i.
               Stochastic gradient push (Assran et al. 2019, arXiv 1811.10792).
    adpsgd     x_i = x_j = (x_i + x_j) / 2 whenever both peers are ready, so that slow peers block no others.
               AD-PSGD (Lian et al. 2018, arXiv 1710.06952).

Here ``lr g`` stands for a step of the task's optimizer. Peers mix once every ``every`` steps.
"""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, ClassVar, Literal

from weft.aggregate.combine import Combine
from weft.codecs.spec import AUTO as CODEC_AUTO
from weft.codecs.spec import NONE, STANDALONE_CODECS, CodecSpec
from weft.codecs.spec import parse as parse_codec
from weft.codecs.spec import usages as usages_of_codecs
from weft.comm.link import WORLD
from weft.engine.aspects import (
    INNER,
    PERSONAL_STATE,
    Capabilities,
    CostModel,
    ExtraState,
    OptionResolver,
    Recovery,
)
from weft.engine.facts import Facts, ModelFacts
from weft.engine.gradients.compression_plan import CompressionPlan
from weft.engine.optimizers.outer_optimizer import Outer, momentum_warnings
from weft.engine.option_checks import check_accumulate, check_autocast, check_clip_norm
from weft.engine.pattern import CommGroup, Pattern, Role
from weft.engine.step_options import BLOCK_OPTIONS
from weft.errors import ConfigError, Incompatible
from weft.patterns.gossip.graph import (
    AUTO,
    CONSENSUS_FRACTION,
    DEFAULT,
    DENSE,
    FIXED,
    Graph,
    make_graph,
    nearest_possible,
    parse,
    usages,
)
from weft.patterns.gossip.report import about_peers
from weft.plan import LinkPlan
from weft.utils.fields import option_field

if TYPE_CHECKING:
    from weft.config import Config
    from weft.engine.report_sections import Section
    from weft.events import Event
    from weft.task import Task

MIN_QSGD_LEVELS = 64  # the fewest qsgd levels for which the error in a block of 1024 is smaller than the input

Rule = Literal["atc", "dpsgd", "tracking", "push-sum", "adpsgd"]


@dataclass(frozen=True)
class Gossip(Pattern):
    """Decentralized training: each peer trains its own model and averages it with its neighbors in a graph.

    Args:
        graph: The communication graph, such as "ring", "base:1" or "file:edges.txt". "auto" suits the other options.
        combine: The aggregation rule. A robust rule tolerates Byzantine peers.
        rule: The update rule: "atc", "dpsgd", "tracking", "push-sum" or "adpsgd".
        every: The number of steps between mixing rounds.
        outer: The outer optimizer, which steps after each mixing round.
        compress: The codec for the model differences that peers send.
        pull: The consensus step size with ``compress``. 0 derives it from the codec.
        accumulate: The number of micro-batches per step.
        clip_norm: The maximum L2 norm of a peer's gradient, or None to disable clipping.
        autocast: "bf16" for mixed precision, or "none".
        drop: The simulated probability that an edge fails in a round.
        delay: The simulated mean message latency, in seconds.
        recompute: Whether to apply activation checkpointing to each block, which uses less memory and more time.

    Raises:
        ConfigError: If an option is invalid or conflicts with another one.

    Example:
        >>> weft.run("digits", weft.Gossip(graph="ring", every=5), workers=8)
    """

    name: ClassVar[str] = "gossip"
    worker: ClassVar[str] = "weft.patterns.gossip.worker"
    tier: ClassVar[Literal["beta"]] = "beta"
    capabilities: ClassVar[Capabilities] = Capabilities(
        compresses="messages",
        step_may_write=("model",),
        step_may_read=("calls", "loss"),
        has_peer_collectives=True,
        supports_robust_aggregation=True,
        is_elastic=True,
        supports_complex=True,
        sends_from_host=True,
    )
    summary: ClassVar[str] = (
        "decentralized training: peers average their models with neighbors in a graph; no server, little traffic"
    )
    answers: ClassVar[dict[str, str]] = {
        "where do parameters live": "each peer has its own model",
        "who talks to whom": "neighbors in a graph (`graph`)",
        "when": "every step, or every few steps (`every`)",
        "what travels": "parameters",
        "how combined": "weighted mean of a peer's own model and its neighbors' models",
    }

    graph: str = option_field(
        AUTO,
        f"Communication graph: {', '.join(usages())}. auto is {DEFAULT}, or {DENSE} with a robust rule, or "
        f"{FIXED} with compress.",
    )
    combine: Combine = option_field(
        Combine(), "Aggregation rule for Byzantine peers. Set its fields with combine.f= etc."
    )
    rule: Rule = option_field(
        "atc",
        "Update rule: step, then mix (atc); mix, then step (dpsgd); gradient tracking (tracking); directed "
        "edges (push-sum); or asynchronous pairs (adpsgd).",
    )
    every: int = option_field(1, "Steps between mixing rounds.")
    outer: Outer = option_field(
        Outer(), "Outer optimizer that steps after each mixing round. Set its fields with outer.lr= etc."
    )
    compress: str = option_field(NONE, f"Codec for mixing: none, {', '.join(usages_of_codecs(of_gradients=False))}.")
    pull: float = option_field(0.0, "Consensus step size with compress. 0 derives it from the codec.")
    accumulate: int = option_field(1, "Micro-batches per step. Saves memory and gives the same result.")
    clip_norm: float | None = option_field(None, "Maximum global L2 norm of a peer's gradient.")
    autocast: Literal["none", "bf16"] = option_field("none", "Mixed precision with torch.autocast.")
    drop: float = option_field(0.0, "Simulated probability that a link fails in a round.")
    delay: float = option_field(0.0, "Simulated mean message latency in seconds.")
    recompute: bool = field(default=False, kw_only=True, metadata={"doc": BLOCK_OPTIONS["recompute"]})

    def __post_init__(self) -> None:
        if self.graph != AUTO:
            parse(self.graph)
        for name, value in (("every", self.every), ("accumulate", self.accumulate)):
            if value < 1:
                raise ConfigError(f"{name}={value} is invalid. Use an integer of 1 or more.")
        if self.rule == "tracking" and self.every > 1:
            raise Incompatible(
                f"rule=tracking must exchange models at every step, so every={self.every} is not supported. Use "
                "every=1, or rule=atc."
            )
        if self.combine.robust and self.rule not in ("atc", "dpsgd"):
            raise Incompatible(
                f"rule={self.rule} trusts every neighbor, so a Byzantine peer could bypass the robust aggregation of "
                f"combine={self.combine.rule}. Use rule=atc."
            )
        check_clip_norm(self.clip_norm)
        if self.rule == "adpsgd" and self.outer != Outer():
            raise Incompatible(
                f"outer={self.outer} is applied after each round of model averaging, but rule=adpsgd has no rounds "
                "because it is asynchronous. Remove the outer option, or use rule=atc."
            )
        if not 0 <= self.drop < 1:
            raise ConfigError(f"drop={self.drop} is invalid. Use a probability of at least 0 and below 1.")
        if not 0 <= self.delay < math.inf:
            raise ConfigError(f"delay={self.delay} is invalid. Use 0 or more seconds.")
        self._check_compress()

    def _check_compress(self) -> None:
        if not 0 <= self.pull <= 1:
            raise ConfigError(f"pull={self.pull} is invalid. Use a number from 0 to 1.")
        if self.pull and self.compress == NONE:
            raise ConfigError(f"pull={self.pull} has no effect without compression. Set compress, or remove pull.")
        if self.compress == NONE:
            return
        if self.compress == CODEC_AUTO or parse_codec(self.compress).name not in STANDALONE_CODECS:
            raise Incompatible(
                f"compress={self.compress} is not supported with gossip, where each peer must compress its messages "
                f"independently with a fixed codec. Use one of {', '.join(STANDALONE_CODECS)}."
            )
        if parse_codec(self.compress).arguments.get("levels", MIN_QSGD_LEVELS) < MIN_QSGD_LEVELS:
            raise Incompatible(
                f"compress={self.compress} is too coarse for gossip, because the quantization error can be larger "
                f"than the update itself. Use qsgd with {MIN_QSGD_LEVELS} or more levels (qsgd:{MIN_QSGD_LEVELS}), "
                "int8, or sign."
            )
        if self.drop:
            raise Incompatible(
                f"compress={self.compress} requires every message to arrive, but drop={self.drop} simulates message "
                "loss. Remove one of the two options."
            )
        if self.rule != "atc" or self.combine.robust:
            other = f"combine={self.combine.rule}" if self.combine.robust else f"rule={self.rule}"
            raise Incompatible(
                f"compress={self.compress} is not supported with {other}. Compression only works with rule=atc and "
                "without robust aggregation. Remove one of the two options."
            )

    def consensus_step_size(self, spec: CodecSpec) -> float:
        """Return ``pull`` if it is set, and otherwise a consensus step size that is smaller for sparser codecs."""
        return self.pull or min(1.0, math.sqrt(spec.arguments.get("ratio", 1.0)))

    def roles(self, workers: int) -> tuple[Role, ...]:
        does = "trains its own model on a local batch and mixes it with its neighbors"
        if workers == 1 or self.graph.startswith("file:"):  # a graph from a file cannot adapt to membership changes
            return (self.worker_role(workers, does),)
        entry = "weft.patterns.gossip.membership:run_peer"
        return (Role("worker", workers, entry, does, tolerated=True, auto_restart=True, imports=(self.worker,)),)

    def graph_of(self, workers: int, config: Config) -> Graph:
        return make_graph(self.chosen_graph, workers, config.seed)

    def among(self, peers: int) -> Gossip:
        """Return the pattern with its graph adapted to ``peers`` peers, after a membership change."""
        return replace(self, graph=nearest_possible(self.chosen_graph, peers))

    @property
    def chosen_graph(self) -> str:
        if self.graph != AUTO:
            return self.graph
        if self.combine.robust:
            return DENSE
        return FIXED if self.compress != NONE else DEFAULT

    def check(self, facts: Facts, config: Config) -> None:
        check_autocast(self.autocast, config.dtype)
        check_accumulate(self.accumulate, config.batch, config.workers)
        self.check_group(config)
        if config.max_workers and self.roles(config.workers)[0].tolerated is False:
            why = "the run starts with one peer" if config.workers == 1 else "the graph file fixes the set of peers"
            raise ConfigError(
                f"Peers cannot join this run (--max-workers {config.max_workers}), because {why}. Start with 2 or "
                "more --workers and a built-in graph."
            )

    def check_group(self, config: Config) -> None:
        """Raise an error if the graph or the options do not work with ``config.workers`` peers.

        This check runs again whenever peers join or leave.
        """
        graph = self.graph_of(config.workers, config)
        if not graph.is_doubly_stochastic and self.rule != "push-sum":
            raise Incompatible(
                f"graph={self.graph!r} has directed edges and unequal degrees, so rule={self.rule} would weight some "
                "peers more than others. Use -o rule=push-sum, or undirected edges."
            )
        in_pairs = self.rule == "adpsgd" or (self.drop and self.rule != "push-sum")
        if in_pairs and not graph.is_symmetric:
            lossy = f" with drop={self.drop}" if self.drop else ""
            raise Incompatible(
                f"graph={self.graph!r} has directed edges, but rule={self.rule}{lossy} needs undirected ones. Use -o "
                f"rule=push-sum, or graph={DEFAULT}."
            )
        if self.compress != NONE and len(graph.rounds) > 1:
            raise Incompatible(
                f"compress={self.compress} needs fixed neighbors, but graph={self.graph!r} changes them in each "
                f"round. Use -o graph={FIXED}, ring, torus, regular:K or complete."
            )
        self._check_byzantine(config, graph.min_models)

    @property
    def min_peers(self) -> int:
        """The number of models that the aggregation rule needs."""
        return max(3, self.combine.least) if self.combine.robust else 1

    def _check_byzantine(self, config: Config, min_models: int) -> None:
        """Check the attack options, and that every peer has enough neighbors for the robust rule."""
        if config.attackers >= config.workers:
            raise ConfigError(
                f"attackers={config.attackers} leaves no honest peer among {config.workers}. Use fewer attackers."
            )
        if config.attackers and (self.rule not in ("atc", "dpsgd") or self.compress != NONE):
            other = f"rule={self.rule}" if self.compress == NONE else f"compress={self.compress}"
            raise Incompatible(
                f"attack={config.attack} is not supported with {other}, because attacks are simulated on plain model "
                "averaging. Remove one of them."
            )
        if not self.combine.robust:
            return
        if min_models < self.min_peers:
            raise ConfigError(
                f"combine={self.combine} needs the models of {self.min_peers} peers in each round. With "
                f"graph={self.chosen_graph}, at least one peer has only {min_models}, including its own. Use -o "
                "graph=complete, more --workers, or a smaller combine.f."
            )

    def why_not_equivalent(self, facts: Facts, steps: int) -> str:
        return (
            "gossip peers take local steps, so the algorithm differs from single-process training (check --pattern "
            "allreduce instead)"
        )

    def groups(self, facts: Facts, workers: int) -> list[CommGroup]:
        return [CommGroup(WORLD, tuple(range(workers)), self.mixed_bytes(facts.model), uses_endpoint=workers > 1)]

    def mixed_bytes(self, model: ModelFacts) -> int:
        """Return the bytes that a peer sends to one neighbor per round."""
        trained = model.trainable_bytes
        if self.compress != NONE:
            trained = CompressionPlan(self.compress, model.params).payload_bytes()
        return trained * (2 if self.rule == "tracking" else 1) + model.running_bytes

    def report_sections(self, events: Iterable[Event]) -> Sequence[Section]:
        return about_peers(self.chosen_graph, events)

    def notes(self, facts: Facts, config: Config) -> list[str]:
        if config.workers == 1:
            return ["A single peer has no neighbors to mix with."]
        graph = self.graph_of(config.workers, config)
        sent = graph.out_degree[0] * self.mixed_bytes(facts.model)
        if rounds := graph.rounds_to_exact_consensus:
            agree = (
                f"Without training, the peers would reach exact consensus after {rounds} mixing "
                f"round{'s' if rounds > 1 else ''}"
            )
        else:
            rounds = graph.rounds_to_agree
            agree = (
                f"Without training, the distance between peers would shrink to {CONSENSUS_FRACTION:.0%} after "
                f"{rounds} mixing rounds"
            )
        result = [f"{agree}, with {round(rounds * sent):,} bytes sent per peer."]
        if self.rule == "adpsgd":
            result = ["A peer that falls behind skips batches. The `skipped` metric reports their fraction."]
        if self.combine.robust:
            result.append(
                f"Models are combined by {self.combine}, which tolerates {self.recovery.byzantine_tolerance(config)} "
                "Byzantine neighbor(s) per peer."
            )
        if self.drop:
            result.append(f"Simulation: {100 * self.drop:g}% of the links fail in each round, which slows consensus.")
        if self.delay:
            result.append(
                f"Simulation: a message takes {self.delay:g} s on average. The simulated_s metric reports how long "
                "the run would take."
            )
        if facts.model.running:
            result.append("Running buffers are mixed like parameters. For integer buffers, the maximum is saved.")
        result.append(
            "Evaluation, checkpoints and the final model use the mean of all peers. During training, each peer "
            "continues from its own model."
        )
        delay = 1 if self.rule == "adpsgd" else graph.rounds_to_spread
        when = (
            "in the next mixing round" if delay == 1 else f"after {delay} mixing rounds, once it has reached all peers"
        )
        result.append(f"Ctrl-C takes effect {when}. Press it twice to stop immediately.")
        return result

    @property
    def costs(self) -> GossipCosts:
        return GossipCosts(self)

    @property
    def recovery(self) -> GossipRecovery:
        return GossipRecovery(self)

    @property
    def resolver(self) -> GossipResolver:
        return GossipResolver(self)


class GossipCosts(CostModel[Gossip]):
    def exchanges_per_step(self, facts: Facts, config: Config) -> float:
        return 1 / self.pattern.every

    def traffic(
        self, facts: Facts, config: Config, bytes_for: Callable[[int, int], int], transport: str
    ) -> list[LinkPlan]:
        pattern = self.pattern
        workers = config.workers
        if workers == 1:
            return []
        graph = pattern.graph_of(workers, config)
        nbytes = pattern.mixed_bytes(facts.model)
        tail = 8 * (1 + graph.rounds_to_spread)
        mean, most = graph.out_degree
        partners = f"{most} neighbor{'s' if most > 1 else ''}" if mean == most else f"{mean:.2g} neighbors on average"
        often = "each step" if pattern.every == 1 else f"every {pattern.every} steps"
        what = f"parameters, {nbytes:,} bytes to {partners} {often}; a global average at evaluations and checkpoints"
        if pattern.rule == "adpsgd":  # an offer and its answer take at least two steps
            mean = min(2, pattern.every) * (workers - 1) / workers
            tail = 0
            what = (
                f"parameters, {nbytes:,} bytes to a neighbor whenever both are ready; a global average at evaluations "
                "and checkpoints"
            )
        total = config.total_steps(facts.data.train_examples)
        full = (
            nbytes if pattern.compress == NONE else sum(facts.model.gradient_bytes.values()) + facts.model.running_bytes
        )
        means = 1 + sum((total - 1) // every for every in (config.eval_every, config.save_every or 0) if every)
        return [
            LinkPlan(
                members=f"neighbors among {workers} peers in the graph {pattern.chosen_graph}",
                transport=transport,
                bytes_per_step=round(
                    (1 - pattern.drop) * mean * (nbytes + tail) / pattern.every
                    + means * bytes_for(full, workers) / total
                ),
                what=what,
            )
        ]

    def worker_memory(self, facts: Facts, workers: int, transport: str) -> dict[str, int]:
        pattern = self.pattern
        trained = facts.model.trainable_bytes
        result = {
            "parameters": facts.model.param_bytes,
            "gradients": trained,
            "optimizer": facts.optimizer.state_bytes,
            "activations": facts.profile.peak_activation_bytes // pattern.accumulate,
        }
        if workers > 1:
            copies = {"atc": 1, "dpsgd": 1, "tracking": 3, "push-sum": 2, "adpsgd": 3}[pattern.rule]
            if pattern.compress != NONE:
                copies += 2
            if pattern.outer != Outer():
                copies += 2
            result["mixing"] = copies * trained
        return result


class GossipRecovery(Recovery[Gossip]):
    absorbed_faults = ("reset",)

    @property
    def is_reproducible(self) -> bool:
        return False  # the peers continue without one that fails

    def byzantine_tolerance(self, config: Config) -> int:
        """Return the number of Byzantine peers that the run tolerates, wherever they are in the graph."""
        return self.pattern.combine.max_byzantine(self.pattern.graph_of(config.workers, config).min_models)

    def sync_period(self, facts: Facts, config: Config) -> int:
        return self.pattern.every

    def writer_for(self, rank: int) -> int:
        return rank

    def extra_state(self, workers: int) -> list[ExtraState]:
        pattern = self.pattern
        if workers == 1:
            return []
        optimizers_note = f"the optimizer states of the {workers} peers are averaged"
        models_note = f"training continues from the mean of the {workers} peers' models"
        return [
            ExtraState(INNER, f"{workers} of 1", optimizers_note),
            ExtraState(
                PERSONAL_STATE, f"peers {workers} {pattern.rule} {pattern.compress} {pattern.outer}", models_note
            ),
        ]


class GossipResolver(OptionResolver[Gossip]):
    def task_defaults(self, task: Task, partition: str) -> tuple[dict[str, Any], str]:
        """Make the path of a graph file absolute, because the run may be resumed from another directory."""
        path = parse(self.pattern.chosen_graph).path
        return ({"graph": f"file:{os.path.abspath(path)}"} if path else {}), ""

    def warnings(self, facts: Facts, config: Config) -> list[str]:
        return momentum_warnings(self.pattern.outer, facts.optimizer, self.pattern.every)
