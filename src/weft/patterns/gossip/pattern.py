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
from weft.codecs.spec import ALONE, NONE
from weft.codecs.spec import AUTO as CODEC_AUTO
from weft.codecs.spec import Spec as CodecSpec
from weft.codecs.spec import parse as parse_codec
from weft.codecs.spec import usages as usages_of_codecs
from weft.comm.link import WORLD
from weft.errors import ConfigError, Incompatible
from weft.patterns.aspects import (
    INNER,
    OWN,
    Capabilities,
    CostModel,
    ExtraState,
    OptionResolver,
    Recovery,
)
from weft.patterns.base import Group, Pattern, Role
from weft.patterns.facts import Facts
from weft.patterns.gossip.graph import (
    AGREED,
    AUTO,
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
from weft.patterns.option_checks import check_accumulate, check_autocast, check_clip_norm
from weft.patterns.training.compression_plan import CompressionPlan
from weft.patterns.training.optimizers.outer_optimizer import Outer
from weft.plan import LinkPlan

if TYPE_CHECKING:
    from weft.config import Config
    from weft.events import Event
    from weft.patterns.report_sections import Section
    from weft.task import Task

FINE = 64  # the fewest qsgd levels for which the error in a block of 1024 is smaller than the input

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

    Raises:
        ConfigError: If an option is invalid or conflicts with another one.

    Example:
        >>> weft.run("digits", weft.Gossip(graph="ring", every=5), workers=8)
    """

    name: ClassVar[str] = "gossip"
    worker: ClassVar[str] = "weft.patterns.gossip.worker"
    tier: ClassVar[Literal["beta"]] = "beta"
    capabilities: ClassVar[Capabilities] = Capabilities(
        step_may_write=("model",),
        step_may_read=("calls", "loss"),
        saves_attributes=True,
        has_peer_collectives=True,
        supports_robust_aggregation=True,
        is_elastic=True,
    )
    summary: ClassVar[str] = (
        "decentralised training: peers mix their models with neighbours in a graph; no server, few bytes"
    )
    answers: ClassVar[dict[str, str]] = {
        "where do parameters live": "on every peer, its own",
        "who talks to whom": "neighbours in a graph (`graph`)",
        "when": "each step, or every few (`every`)",
        "what travels": "parameters",
        "how combined": "each takes a weighted mean of its neighbours' and its own",
    }

    graph: str = field(
        default=AUTO,
        metadata={"doc": f"who talks to whom: {', '.join(usages())}; auto: {DEFAULT}, or where some may lie {DENSE}"},
    )
    combine: Combine = field(
        default=Combine(),
        metadata={"doc": "in place of the weighted mean, where peers may lie; or combine.f= and so on"},
    )
    rule: Rule = field(
        default="atc",
        metadata={
            "doc": "step, then mix (atc); mix, then step (dpsgd); with the gradients of all (tracking); along edges that lead one way (push-sum); or in pairs, without waiting (adpsgd)"
        },
    )
    every: int = field(default=1, metadata={"doc": "steps between two rounds of mixing"})
    outer: Outer = field(
        default=Outer(), metadata={"doc": "what a peer does with how far a round has moved it; or outer.lr= and so on"}
    )
    compress: str = field(
        default=NONE,
        metadata={"doc": f"fewer bytes for a round: none, {', '.join(usages_of_codecs(of_gradients=False))}"},
    )
    pull: float = field(
        default=0.0,
        metadata={"doc": "with compress: how far a peer goes at once towards its neighbours (0: as suits the codec)"},
    )
    accumulate: int = field(default=1, metadata={"doc": "micro-batches per step: less memory, same result"})
    clip_norm: float | None = field(default=None, metadata={"doc": "largest global L2 norm of a peer's gradient"})
    autocast: Literal["none", "bf16"] = field(
        default="none", metadata={"doc": "compute in bfloat16 where torch holds it safe"}
    )
    drop: float = field(default=0.0, metadata={"doc": "simulated: the probability that a link fails in a round"})
    delay: float = field(default=0.0, metadata={"doc": "simulated: seconds that a message takes on average"})

    def __post_init__(self) -> None:
        if self.graph != AUTO:
            parse(self.graph)
        for name, value in (("every", self.every), ("accumulate", self.accumulate)):
            if value < 1:
                raise ConfigError(f"{name}={value} is not possible: give a whole number of 1 or more.")
        if self.rule == "tracking" and self.every > 1:
            raise Incompatible(
                f"rule=tracking follows the gradients of all peers at each step, and every={self.every} would leave them apart: use rule=atc."
            )
        if self.combine.robust and self.rule not in ("atc", "dpsgd"):
            raise Incompatible(
                f"rule={self.rule} believes what each neighbour says, and combine={self.combine.rule} does not: use rule=atc."
            )
        check_clip_norm(self.clip_norm)
        if self.rule == "adpsgd" and self.outer != Outer():
            raise Incompatible(f"outer={self.outer} steps after each round, and rule=adpsgd has none: use rule=atc.")
        if not 0 <= self.drop < 1:
            raise ConfigError(f"drop={self.drop} is not possible: give a probability of 0 or more, below 1.")
        if not 0 <= self.delay < math.inf:
            raise ConfigError(f"delay={self.delay} is not possible: give seconds, 0 or more.")
        self._check_compress()

    def _check_compress(self) -> None:
        if not 0 <= self.pull <= 1 or (self.pull and self.compress == NONE):
            raise ConfigError(f"pull={self.pull} is not possible: with compress, a part of the way, up to 1.")
        if self.compress == NONE:
            return
        if self.compress == CODEC_AUTO or parse_codec(self.compress).name not in ALONE:
            raise Incompatible(
                f"compress={self.compress} needs all workers at once, or measures their links: use one of {', '.join(ALONE)}."
            )
        if parse_codec(self.compress).arguments.get("levels", FINE) < FINE:
            raise Incompatible(
                f"compress={self.compress} may round further away from a model than its neighbours were before: give qsgd:{FINE} or more, int8, or sign."
            )
        if self.drop:
            raise Incompatible(
                f"compress={self.compress} sends changes, of which no neighbour may miss one, and drop={self.drop} loses some: leave one out."
            )
        if self.rule != "atc" or self.combine.robust:
            other = f"combine={self.combine.rule}" if self.combine.robust else f"rule={self.rule}"
            raise Incompatible(
                f"compress={self.compress} goes with rule=atc alone, and not with {other}: leave one out."
            )

    def pull_of(self, spec: CodecSpec) -> float:
        """Return the consensus step size. By default it is smaller for sparser codecs."""
        return self.pull or min(1.0, math.sqrt(spec.arguments.get("ratio", 1.0)))

    def roles(self, workers: int) -> tuple[Role, ...]:
        does = "holds a model of its own, trains on its share of each batch, mixes with its neighbours"
        if workers == 1 or self.graph.startswith("file:"):  # a graph from a file cannot adapt to membership changes
            return (self.worker_role(workers, does),)
        entry = "weft.patterns.gossip.membership:take_part"
        return (Role("worker", workers, entry, does, spared=True, returns=True, imports=(self.worker,)),)

    def graph_of(self, workers: int, config: Config) -> Graph:
        return make_graph(self.chosen_graph, workers, config.seed)

    def among(self, peers: int) -> Gossip:
        """Return the pattern with its graph adapted to ``peers`` peers, after a membership change."""
        return replace(self, graph=nearest_possible(self.chosen_graph, peers))

    @property
    def chosen_graph(self) -> str:
        if self.graph != AUTO:
            return self.graph
        return DENSE if self.combine.robust else FIXED if self.compress != NONE else DEFAULT

    def check(self, facts: Facts, config: Config) -> None:
        check_autocast(self.autocast, config.dtype)
        check_accumulate(self.accumulate, config.batch, config.workers)
        self.check_group(config)
        if config.max_workers and self.roles(config.workers)[0].spared is False:
            why = "one peer has no graph" if config.workers == 1 else f"graph={self.graph!r} says who there is"
            raise ConfigError(
                f"max-workers={config.max_workers}: nobody can join, for {why}: begin with 2 --workers or more, in another graph."
            )

    def check_group(self, config: Config) -> None:
        """Check that ``config.workers`` peers can mix by this rule. Runs again whenever the membership changes."""
        if not self.graph_of(config.workers, config).keeps_mean and self.rule != "push-sum":
            raise Incompatible(
                f"graph={self.graph!r} has edges that lead one way, and peers have different numbers of them, so that by rule={self.rule} some would count for more than "
                "others: use -o rule=push-sum, or edges that lead both ways."
            )
        in_pairs = self.rule == "adpsgd" or (self.drop and self.rule != "push-sum")
        if in_pairs and not self.graph_of(config.workers, config).is_symmetric:
            lossy = f" with drop={self.drop}" if self.drop else ""
            raise Incompatible(
                f"graph={self.graph!r} has edges that lead one way, and rule={self.rule}{lossy} needs them both ways: use -o rule=push-sum, or graph={DEFAULT}."
            )
        if self.compress != NONE and len(self.graph_of(config.workers, config).rounds) > 1:
            raise Incompatible(
                f"compress={self.compress} tells neighbours what has changed since they were told last, and in graph={self.graph!r} a peer has others in each round: use -o "
                f"graph={FIXED}, ring, torus, regular:K or complete."
            )
        self._check_liars(config)

    def _check_liars(self, config: Config) -> None:
        """Check the attack options, and that every peer has enough neighbors for the robust rule."""
        if config.attackers >= config.workers:
            raise ConfigError(f"attackers={config.attackers} leaves no honest peer of {config.workers}: use fewer.")
        if config.attackers and (self.rule not in ("atc", "dpsgd") or self.compress != NONE):
            other = f"rule={self.rule}" if self.compress == NONE else f"compress={self.compress}"
            raise Incompatible(
                f"attack={config.attack} is played on whole models, which peers do not mix under {other}: leave one out."
            )
        if not self.combine.robust:
            return
        fewest = self.graph_of(config.workers, config).fewest
        if fewest < max(3, self.combine.least):
            raise ConfigError(
                f"combine={self.combine} needs the models of {max(3, self.combine.least)} peers, and in the graph {self.chosen_graph} one has {fewest} with its own: use "
                "-o graph=complete, more --workers, or a smaller combine.f."
            )

    def why_not_equivalent(self, facts: Facts, steps: int) -> str:
        return "gossip's peers step by their own gradients, which is another algorithm than one process's: check --pattern allreduce"

    def groups(self, facts: Facts, workers: int) -> list[Group]:
        return [Group(WORLD, tuple(range(workers)), self.mixed_bytes(facts), frames=workers > 1)]

    def mixed_bytes(self, facts: Facts) -> int:
        """Return the bytes that a peer sends to one neighbor per round."""
        trained = sum(p.nbytes for p in facts.params if p.trainable)
        if self.compress != NONE:
            trained = CompressionPlan(self.compress, facts, of_gradients=False).payload_bytes()
        return trained * (2 if self.rule == "tracking" else 1) + facts.running_bytes

    def report_sections(self, events: Iterable[Event]) -> Sequence[Section]:
        return about_peers(self.chosen_graph, events)

    def notes(self, facts: Facts, config: Config) -> list[str]:
        if config.workers == 1:
            return ["one peer has nobody to mix with"]
        graph = self.graph_of(config.workers, config)
        sent = graph.sent[0] * self.mixed_bytes(facts)
        if rounds := graph.rounds_to_equal:
            agree = f"peers that stood still would be equal after {rounds} round{'s' if rounds > 1 else ''} of mixing"
        else:
            rounds = graph.rounds_to_agree
            agree = f"of the distance between peers that stood still, {AGREED:.0%} would be left after {rounds} rounds of mixing"
        result = [f"{agree}, which takes {round(rounds * sent):,} bytes from each"]
        if self.rule == "adpsgd":
            result = ["nobody waits: a peer that falls behind skips batches, and `skipped` tells which part of all was"]
        if self.combine.robust:
            result.append(
                f"combined by {self.combine}, which bears {self.recovery.byzantine_tolerance(config)} among the neighbours of each peer"
            )
        if self.drop:
            result.append(
                f"simulated: in each round {100 * self.drop:g} % of the links fail, so that peers agree later"
            )
        if self.delay:
            result.append(
                f"simulated: a message takes {self.delay:g} s on average; simulated_s tells how long the run would take"
            )
        if facts.running:
            result.append(
                "running buffers (BatchNorm): mixed as the parameters are (integer ones: the largest is saved)"
            )
        result.append(
            "evaluated and saved is the mean of all peers' models, which they have at the end; until then each goes on from its own"
        )
        hear = 1 if self.rule == "adpsgd" else graph.rounds_to_hear
        when = (
            "in the next round of mixing" if hear == 1 else f"after {hear} rounds of mixing, when all have heard of it"
        )
        result.append(f"Ctrl-C takes effect {when} (twice: at once)")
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
        graph, once = pattern.graph_of(workers, config), pattern.mixed_bytes(facts)
        tail = 8 * (1 + graph.rounds_to_hear)
        mean, most = graph.sent
        partners = f"{most} neighbour{'s' if most > 1 else ''}" if mean == most else f"{mean:.2g} neighbours on average"
        often = "each step" if pattern.every == 1 else f"every {pattern.every} steps"
        what = f"parameters, {once:,} bytes to {partners} {often}; at evaluations and saves the mean of all"
        if pattern.rule == "adpsgd":  # an offer and its answer take at least two steps
            mean, tail = min(2, pattern.every) * (workers - 1) / workers, 0
            what = f"parameters, {once:,} bytes to a neighbour whenever both are ready; at evaluations and saves the mean of all"
        total = config.total_steps(facts.train_examples)
        means = 1 + sum((total - 1) // every for every in (config.eval_every, config.save_every or 0) if every)
        return [
            LinkPlan(
                members=f"neighbours in the graph {pattern.chosen_graph}, of {workers} peers",
                transport=transport,
                bytes_per_step=round(
                    (1 - pattern.drop) * mean * (once + tail) / pattern.every + means * bytes_for(once, workers) / total
                ),
                what=what,
            )
        ]

    def worker_memory(self, facts: Facts, workers: int, transport: str) -> dict[str, int]:
        pattern = self.pattern
        trained = sum(p.nbytes for p in facts.params if p.trainable)
        result = {
            "parameters": sum(p.nbytes for p in facts.params),
            "gradients": trained,
            "optimizer": facts.optimizer.state_bytes,
            "activations": facts.activation_bytes // pattern.accumulate,
        }
        if workers > 1:
            copies = {"atc": 1, "dpsgd": 1, "tracking": 3, "push-sum": 2, "adpsgd": 3}[pattern.rule]
            copies += 2 * (pattern.compress != NONE) + 2 * (pattern.outer != Outer())
            result["mixing"] = copies * trained
        return result


class GossipRecovery(Recovery[Gossip]):
    def byzantine_tolerance(self, config: Config) -> int:
        """Return the number of Byzantine peers that are tolerated at any position in the graph."""
        return self.pattern.combine.bears(self.pattern.graph_of(config.workers, config).fewest)

    def sync_period(self, facts: Facts, config: Config) -> int:
        return self.pattern.every

    def writer_for(self, rank: int) -> int:
        return rank

    def extra_state(self, workers: int) -> list[ExtraState]:
        pattern = self.pattern
        if workers == 1:
            return []
        joined = f"the optimizers of the {workers} peers are joined: all begin with the mean of their states"
        apart = f"all go on from the mean of the {workers} peers' models"
        return [
            ExtraState(INNER, f"{workers} of 1", joined),
            ExtraState(OWN, f"peers {workers} {pattern.rule} {pattern.compress} {pattern.outer}", apart),
        ]


class GossipResolver(OptionResolver[Gossip]):
    def task_defaults(self, task: Task, partition: str) -> tuple[dict[str, Any], str]:
        """Make the path of a graph file absolute, because the run may be resumed from another directory."""
        path = parse(self.pattern.chosen_graph).path
        return ({"graph": f"file:{os.path.abspath(path)}"} if path else {}), ""

    @property
    def clips_gradients(self) -> bool:
        return self.pattern.clip_norm is not None
