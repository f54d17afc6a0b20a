"""Local SGD and its variants.

After H local steps, the workers compute D = mean(theta_before - theta_i), weighted by examples, and the outer optimizer
steps with D as its gradient. The options select the variant:

  local SGD                  every=H                                      (Stich 2019, arXiv 1805.09767)
  post-local SGD             start=N or start=lr_drop                     (Lin et al. 2020, arXiv 1808.07217)
  SlowMo (constant rate)     outer=slowmo                                 (Wang et al. 2020, arXiv 1910.00643)
  DiLoCo                     outer=diloco, inner AdamW, every=100-500     (Douillard et al. 2023, arXiv 2311.08105)

Traffic drops by a factor of H. Each worker keeps and checkpoints the state of its own inner optimizer.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, ClassVar, Literal

import msgspec

from weft.codecs.spec import AUTO, NONE, parse, usages
from weft.comm.link import WORLD
from weft.errors import ConfigError, Incompatible
from weft.patterns.allreduce.pattern import AllReduce
from weft.patterns.aspects import (
    HELD_BACK,
    INNER,
    OUTER,
    Capabilities,
    CostModel,
    ExtraState,
    OptionResolver,
    Recovery,
    own_rows_numel,
)
from weft.patterns.base import Group, Pattern, Role
from weft.patterns.facts import Facts
from weft.patterns.training.compression_plan import CompressionPlan
from weft.patterns.training.optimizers.outer_optimizer import Outer
from weft.plan import LinkPlan

if TYPE_CHECKING:
    from weft.config import Config

ISLAND = "island"
LEAST_ROUNDS = 10  # minimum number of averaging rounds per run, unless the user sets `every`


@dataclass(frozen=True)
class LocalSGD(Pattern):
    """Local SGD with periodic parameter averaging.

    Workers train independently and average their parameters every few steps. This suits slow links and workers of
    uneven speed. The result differs from that of a single process.

    Args:
        every: Number of steps between averaging rounds, or ``"epoch"``.
        outer: Outer optimizer, which is applied to the mean parameter delta. The default is plain averaging.
        start: Number of initial steps that all-reduce gradients (post-local SGD). With ``"lr_drop"``, they last until
            the learning rate falls to half of its peak.
        island: Number of adjacent workers that all-reduce their gradients at every step.
        compress: Codec for the parameter deltas, such as ``"int8"``, or ``"none"`` or ``"auto"``.
        within: The ``AllReduce`` options used within an island, such as ``clip_norm``.

    Raises:
        ConfigError: If an option is invalid or not supported with local SGD.

    Example:
        >>> weft.run("digits-mlp", weft.LocalSGD(every=5), workers=4)
    """

    name: ClassVar[str] = "localsgd"
    worker: ClassVar[str] = "weft.patterns.local_sgd.worker"
    tier: ClassVar[Literal["stable"]] = "stable"
    capabilities: ClassVar[Capabilities] = Capabilities(
        step_may_write=("model",), step_may_read=("calls", "loss"), saves_attributes=True, auto_codecs=("bf16", "int8")
    )
    summary: ClassVar[str] = (
        "workers train alone for some steps, then average (local SGD, SlowMo, DiLoCo): slow links, or uneven workers"
    )
    answers: ClassVar[dict[str, str]] = {
        "where do parameters live": "on every worker",
        "who talks to whom": "all workers with all; inside an island, its workers at each step",
        "when": "after some steps of its own (`every`)",
        "what travels": "how far each worker's parameters moved",
        "how combined": "mean weighted by examples, then a step of the outer optimizer",
    }
    nests: ClassVar[dict[str, tuple[tuple[str, ...], str]]] = {
        "within": (("allreduce",), "the workers of an island must hold equal replicas after each step")
    }

    every: int | Literal["epoch"] = field(default=20, metadata={"doc": "steps between exchanges"})
    outer: Outer = field(default=Outer(), metadata={"doc": "what is done with the mean; or outer.lr= and so on"})
    start: int | Literal["lr_drop"] = field(
        default=0,
        metadata={
            "doc": "until then gradients are averaged at each step (post-local SGD); lr_drop: until the rate is half its highest"
        },
    )
    island: int = field(default=1, metadata={"doc": "workers next to each other that train as one"})
    compress: str = field(
        default=NONE,
        metadata={"doc": "fewer bytes for an averaging round: none, auto, " + ", ".join(usages(of_gradients=False))},
    )
    within: Pattern = field(default=AllReduce(), metadata={"doc": "how an island trains; within.clip_norm= and so on"})

    def __post_init__(self) -> None:
        if self.compress not in (NONE, AUTO):
            spec = parse(self.compress)
            if spec.choice.needs_momentum:
                raise Incompatible(
                    f"{spec.name} corrects the momentum of gradients, and an averaging round exchanges parameters: use topk:RATIO."
                )
            if spec.asks_for_warmup:
                raise Incompatible(
                    f"compress={self.compress}: nothing warms up for averaging rounds, which are few; leave the warm-up out, or write 0."
                )
        if isinstance(self.within, AllReduce) and self.within.compress != NONE:
            raise Incompatible(
                f"within.compress={self.within.compress} would compress the quick links inside an island: compress the averaging rounds, "
                f"compress={self.within.compress}."
            )
        if isinstance(self.within, AllReduce) and self.within.combine.robust:
            raise Incompatible(
                f"within.combine={self.within.combine.rule} would look for liars inside an island, which trains as one: use --pattern gossip, whose peers bear them."
            )
        if isinstance(self.within, AllReduce) and self.within.shared_step == "on":
            raise Incompatible(
                "within.shared_step=on: workers who train apart cannot have one memory for their parameters; leave it out."
            )
        if isinstance(self.within, AllReduce) and self.within.overlap == "on":
            raise Incompatible(
                "within.overlap=on would send the gradients of an island during backward, and inside a host that gains nothing: "
                "leave it out."
            )
        for name, value, least in (("every", self.every, 1), ("start", self.start, 0), ("island", self.island, 1)):
            if isinstance(value, int) and value < least:
                raise ConfigError(f"{name}={value} is not possible: give a whole number of {least} or more.")

    def roles(self, workers: int) -> tuple[Role, ...]:
        does = "holds the whole model, trains on its share of each batch, averages with the others now and then"
        return (self.worker_role(workers, does),)

    def begins(self, facts: Facts) -> int:
        """Return the number of synchronous steps before local training starts."""
        return self.start if self.start != "lr_drop" else facts.optimizer.lr_drop_step or 0

    def why_not_equivalent(self, facts: Facts, steps: int) -> str:
        if self.begins(facts) >= steps:
            return ""
        return (
            f"from step {self.begins(facts) + 1} on localsgd's workers step by their own gradients (every={self.every}), "
            "which is another algorithm than one process's: check --pattern allreduce"
        )

    def check(self, facts: Facts, config: Config) -> None:
        self.within.check(facts, config)
        if config.workers % self.island:
            raise ConfigError(
                f"island={self.island} does not divide the {config.workers} workers: all islands have the same number."
            )
        total = config.total_steps(facts.train_examples)
        if self.every == "epoch" and facts.train_examples is None:
            raise ConfigError(
                "every=epoch needs a training set of known length, and this stream tells none: give a number."
            )
        if self.resolver.needs_lr_drop and facts.optimizer.lr_drop_step is None:
            raise ConfigError(
                f"start=lr_drop: in the {total} steps of this run the task's schedule never brings the learning rate to half of its "
                "highest, so the workers would never part. Give a number of steps, start=N."
            )
        if isinstance(self.start, int) and self.start >= total:
            raise ConfigError(
                f"start={self.start} is not before the end of the run of {total} steps: it would be plain allreduce. "
                "Give a smaller start, or --pattern allreduce."
            )

    def groups(self, facts: Facts, workers: int) -> list[Group]:
        running = facts.running_bytes
        trained = sum(p.nbytes for p in facts.params if p.trainable)
        gradients = sum(facts.gradient_bytes.values()) + running
        result = [Group(WORLD, tuple(range(workers)), trained + running + (gradients if self.start else 0))]
        if self.island > 1:
            result += [
                Group(ISLAND, tuple(range(first, first + self.island)), gradients)
                for first in range(0, workers, self.island)
            ]
        return result

    def rounds(self, facts: Facts, config: Config) -> int:
        """Return the number of averaging rounds in the run.

        Workers average after each period, before each validation or checkpoint, and at the end.
        """
        total, period = config.total_steps(facts.train_examples), self.recovery.sync_period(facts, config)
        asked = [every for every in (config.eval_every, config.save_every or 0) if every]
        count, step = 0, self.begins(facts)
        while step < total:
            due = step + period if self.every != "epoch" else (step // period + 1) * period
            step = min(due, total, *((step // every + 1) * every for every in asked))
            count += 1
        return count

    def notes(self, facts: Facts, config: Config) -> list[str]:
        result = []
        if begins := self.begins(facts):
            why = " (then the learning rate is half of its highest, or less)" if self.resolver.needs_lr_drop else ""
            result.append(f"together, as allreduce, until step {begins}{why}; then apart")
        if facts.running:
            result.append(
                "running buffers (BatchNorm): averaged over workers, weighted by examples, in each averaging round"
            )
        if any(p.sparse for p in facts.params):
            result.append("sparse parameters travel whole in each averaging round, as the others do")
        if frozen := sum(not p.trainable for p in facts.params):
            result.append(f"{frozen} frozen parameter(s): not exchanged, not optimised")
        if self.compress != NONE:
            result += CompressionPlan(self.compress, facts, of_gradients=False).notes(config.workers)
        if self.island == config.workers and self.outer == Outer.presets["average"]:
            result.append(
                "all workers train as one: averaging changes nothing, --pattern allreduce does the same and sends less"
            )
        period = self.recovery.sync_period(facts, config)
        if self.begins(facts) + period > (total := config.total_steps(facts.train_examples)):
            long = f" ({period} steps)" if self.every == "epoch" else ""
            result.append(
                f"every={self.every}{long} does not end before the {total} steps of this run do: they average only at the end"
            )
        asked = {"evaluations": config.eval_every, "checkpoints": config.save_every or 0}
        for what, steps in asked.items():
            if steps and steps % period:
                result.append(
                    f"{what} every {steps} steps fall between the averaging rounds: there the workers average, too, and count anew, so "
                    "that the result depends on them"
                )
        result.append("Ctrl-C takes effect at the next averaging round (twice: at once)")
        return result

    @property
    def inner(self) -> AllReduce:
        """The ``within`` pattern, which ``nests`` restricts to ``AllReduce``."""
        assert isinstance(self.within, AllReduce)
        return self.within

    @property
    def costs(self) -> LocalSGDCosts:
        return LocalSGDCosts(self)

    @property
    def recovery(self) -> LocalSGDRecovery:
        return LocalSGDRecovery(self)

    @property
    def resolver(self) -> LocalSGDResolver:
        return LocalSGDResolver(self)


class LocalSGDCosts(CostModel[LocalSGD]):
    def exchanges_per_step(self, facts: Facts, config: Config) -> float:
        return self.pattern.rounds(facts, config) / config.total_steps(facts.train_examples)

    def traffic(
        self, facts: Facts, config: Config, bytes_for: Callable[[int, int], int], transport: str
    ) -> list[LinkPlan]:
        pattern = self.pattern
        result: list[LinkPlan] = []
        workers, total = config.workers, config.total_steps(facts.train_examples)
        if pattern.island > 1 and (inside := pattern.inner.among(facts, pattern.island, bytes_for, transport)):
            islands = [f"{first}-{first + pattern.island - 1}" for first in range(0, workers, pattern.island)]
            who = f"within each of {len(islands)} islands (workers {', '.join(islands)})"
            apart = round(inside.bytes_per_step * (total - pattern.begins(facts)) / total)
            result.append(msgspec.structs.replace(inside, members=who, group=ISLAND, bytes_per_step=apart))
        if workers == 1:
            return result
        running = facts.running_bytes
        nbytes = sum(p.nbytes for p in facts.params if p.trainable) + running + 8 * own_rows_numel(workers)
        once, rounds = bytes_for(nbytes, workers), pattern.rounds(facts, config)
        if pattern.compress != NONE:
            beside = running + 8 * own_rows_numel(workers)
            once = CompressionPlan(pattern.compress, facts, of_gradients=False).bytes_sent(
                beside, workers, bytes_for, transport
            )
        dtypes = ", ".join(dict.fromkeys(p.dtype for p in facts.params if p.trainable))
        how = f", compressed by {pattern.compress} but for small tensors" if pattern.compress != NONE else ""
        what = f"parameter deltas ({dtypes}){how}, {once:,} bytes in each of {rounds} averaging rounds"
        sent = once * rounds
        if (begins := pattern.begins(facts)) and (
            together := pattern.inner.among(facts, workers, bytes_for, transport)
        ):
            what += f"; in the first {begins} steps {together.what} instead, {together.bytes_per_step:,} bytes a step"
            sent += together.bytes_per_step * begins
        return [
            *result,
            LinkPlan(
                members=f"all {workers} workers",
                transport=transport,
                bytes_per_step=round(sent / total),
                what=what,
            ),
        ]

    def worker_memory(self, facts: Facts, workers: int, transport: str) -> dict[str, int]:
        pattern = self.pattern
        result = pattern.inner.alone().costs.worker_memory(facts, pattern.island, transport)
        trained = sum(p.nbytes for p in facts.params if p.trainable)
        if pattern.compress != NONE and workers > 1:
            result["error feedback"] = CompressionPlan(pattern.compress, facts, of_gradients=False).kept_bytes()
        if pattern.start and workers > 1:
            result["gradients"] += trained  # flat buffers for the global all-reduce, in addition to the island's
        return result | {"last average": trained * (3 if pattern.outer.momentum else 2)}  # anchor, delta, momentum


class LocalSGDRecovery(Recovery[LocalSGD]):
    def sync_period(self, facts: Facts, config: Config) -> int:
        return (
            config.steps_per_epoch(facts.train_examples or 1) if self.pattern.every == "epoch" else self.pattern.every
        )

    def pause_period(self, facts: Facts, config: Config) -> int:
        """Return the averaging period, or 0 if rounds do not fall on its multiples.

        A checkpoint forces an averaging round, so pausing between rounds would change the result.
        """
        period = self.sync_period(facts, config)
        shifts = self.pattern.start or any((every or 0) % period for every in (config.save_every, config.eval_every))
        return 0 if shifts else period

    def writer_for(self, rank: int) -> int:
        return rank if self.pattern.compress != NONE else rank - rank % self.pattern.island

    def extra_state(self, workers: int) -> list[ExtraState]:
        pattern = self.pattern
        apart, kept = workers // pattern.island, []
        if apart > 1:
            who = "workers" if pattern.island == 1 else "islands"
            joined = f"the optimizers of the {apart} {who} are joined: all begin with the mean of their states"
            kept.append(ExtraState(INNER, f"{apart} of {pattern.island}", joined))
        if pattern.outer.momentum:
            kept.append(ExtraState(OUTER, "by name", "the momentum of the outer optimizer is dropped"))
        if pattern.compress != NONE and workers > 1:
            kept.append(
                ExtraState(
                    HELD_BACK, f"{pattern.compress} of deltas", parse(pattern.compress).dropped("parameter deltas")
                )
            )
        return kept


class LocalSGDResolver(OptionResolver[LocalSGD]):
    @property
    def needs_lr_drop(self) -> bool:
        return self.pattern.start == "lr_drop"

    def suggested_options(self, facts: Facts, config: Config) -> dict[str, Any]:
        total = config.total_steps(facts.train_examples)
        return (
            {"every": max(1, total // LEAST_ROUNDS)}
            if total < LEAST_ROUNDS * self.pattern.recovery.sync_period(facts, config)
            else {}
        )
