"""Local SGD and its variants.

After H local steps, the workers compute D = mean(theta_before - theta_i), weighted by examples, and the outer optimizer
steps with D as its gradient. The options select the variant:

  local SGD                  every=H                                      (Stich 2019, arXiv 1805.09767)
  post-local SGD             start=N or start=lr_drop                     (Lin et al. 2020, arXiv 1808.07217)
  SlowMo (constant rate)     outer=slowmo                                 (Wang et al. 2020, arXiv 1910.00643)
  DiLoCo                     outer=diloco, inner AdamW, every=100-500     (Douillard et al. 2023, arXiv 2311.08105)
  Streaming DiLoCo           also fragments=P, delay_steps=tau            (Douillard et al. 2025, arXiv 2501.18512)

Traffic drops by a factor of H. Each worker keeps and checkpoints the state of its own inner optimizer.
"""

from __future__ import annotations

from dataclasses import dataclass, fields, replace
from itertools import pairwise
from typing import TYPE_CHECKING, Any, ClassVar, Literal

from weft.codecs.spec import AUTO, NONE, parse
from weft.comm.link import WORLD
from weft.engine.aspects import (
    EXCHANGE_STATE,
    INNER,
    LOCAL,
    OUTER,
    Capabilities,
    ExtraState,
    OptionResolver,
    Placement,
    Recovery,
)
from weft.engine.facts import Facts
from weft.engine.gradients.compression_plan import CompressionPlan
from weft.engine.optimizers.outer_optimizer import Outer, momentum_warnings
from weft.engine.pattern import CommGroup, Role
from weft.errors import ConfigError, Incompatible
from weft.internals.feature import Feature
from weft.patterns.allreduce.pattern import AllReduce
from weft.patterns.local_sgd.auto import MIN_ROUNDS, choose_options
from weft.patterns.local_sgd.costs import ISLAND, ROUNDS, LocalSGDCosts
from weft.patterns.local_sgd.settings import LocalSGDOptions
from weft.patterns.model_parallel.layout import DATA
from weft.patterns.model_parallel.pattern import Sharded

if TYPE_CHECKING:
    from weft.config import Config


@dataclass(frozen=True)
class LocalSGD(LocalSGDOptions):
    """Local SGD with periodic parameter averaging.

    Workers train independently and average their parameters every few steps. This suits slow links and workers of
    uneven speed. The result differs from that of a single process.

    Args:
        every: Number of steps between averaging rounds, or ``"epoch"``. With ``"auto"``, Weft measures the link and
            also chooses those of ``outer``, ``compress``, ``fragments`` and ``delay_steps`` that have their defaults.
        outer: Outer optimizer, which is applied to the mean parameter delta. The default is plain averaging.
        start: Number of initial steps that all-reduce gradients (post-local SGD). With ``"lr_drop"``, they last until
            the learning rate falls to half of its peak.
        island: Number of adjacent workers that all-reduce their gradients at every step.
        compress: Codec for the parameter deltas, such as ``"int8"``, or ``"none"`` or ``"auto"``.
        within: The pattern within an island, ``AllReduce`` or ``Sharded``, with options such as ``clip_norm``.
        fragments: Number of parts of the model that are averaged in turn, each once per period.
        delay_steps: Number of steps after which a round's result is applied. Training continues meanwhile.
        alpha: Weight of a worker's own parameters when a delayed result is applied.

    Raises:
        ConfigError: If an option is invalid or not supported with local SGD.

    Example:
        >>> weft.run("digits-mlp", weft.LocalSGD(every=5), workers=4)
    """

    name: ClassVar[str] = "localsgd"
    worker: ClassVar[str] = "weft.patterns.local_sgd.worker"
    tier: ClassVar[Literal["stable"]] = "stable"
    capabilities: ClassVar[Capabilities] = Capabilities(
        compresses="sums",
        step_may_write=("model",),
        step_may_read=("calls", "loss"),
        auto_codecs=("bf16", "int8"),
        groups_by_length=True,
        supports_complex=True,
    )
    summary: ClassVar[str] = (
        "workers train independently and average periodically (local SGD, SlowMo, DiLoCo): for slow links or workers "
        "of uneven speed"
    )
    answers: ClassVar[dict[str, str]] = {
        "where do parameters live": "on every worker, or sharded across each island",
        "who talks to whom": "every worker with every other; workers in an island also at every step",
        "when": "after a number of local steps (`every`)",
        "what travels": "each worker's parameter deltas",
        "how combined": "mean weighted by examples, then a step of the outer optimizer",
    }
    nests: ClassVar[dict[str, tuple[tuple[str, ...], str]]] = {
        "within": (("allreduce", "sharded"), "an island must be synchronous and data-parallel")
    }

    def __post_init__(self) -> None:
        if self.compress not in (NONE, AUTO):
            spec = parse(self.compress)
            if spec.choice.needs_momentum:
                raise Incompatible(
                    f"compress={spec.name} applies momentum correction to gradients, but local SGD averages "
                    "parameters instead of gradients. Use compress=topk:RATIO."
                )
            if spec.asks_for_warmup:
                raise Incompatible(
                    f"compress={self.compress} is not supported with localsgd, which has too few averaging rounds for "
                    "a warm-up. Remove the warm-up, or set it to 0."
                )
        if isinstance(self.within, AllReduce):
            _check_within(self.within)
        if isinstance(self.within, Sharded):
            _check_sharded(self, self.within)
            vars(self).update(  # these replace the class's values
                capabilities=replace(self.within.capabilities, is_synchronous=False),
                tier=self.within.tier,
                worker="weft.patterns.local_sgd.sharded_worker",
                preflight="weft.patterns.local_sgd.sharded_preflight",
            )
        for name, least in {"every": 1, "start": 0, "island": 1, "fragments": 1, "delay_steps": 0}.items():
            value = getattr(self, name)
            if isinstance(value, int) and value < least:
                raise ConfigError(f"{name}={value} is invalid. Use an integer of {least} or more.")
        if not 0 <= self.alpha < 1:
            raise ConfigError(f"alpha={self.alpha} is invalid. Use a number of at least 0 and below 1.")
        if self.every == "auto":
            return
        if self.alpha != LocalSGD.alpha and not self.delay_steps:
            raise Incompatible(f"alpha={self.alpha} has no effect without a delay. Set delay_steps, or remove alpha.")
        shortest = max(self.fragments, self.delay_steps + 1)
        if self.is_streaming and (self.every == "epoch" or self.every < shortest):
            raise Incompatible(
                f"every={self.every} does not fit fragments={self.fragments} and delay_steps={self.delay_steps}. Each "
                f"fragment needs a step of its own, and must arrive before it is sent again. Use every={shortest} or "
                "a larger number."
            )

    def roles(self, workers: int) -> tuple[Role, ...]:
        holds = "a shard of its island's model" if self.is_sharded else "the full model"
        does = f"holds {holds}, trains on its local batch, averages periodically"
        return (self.worker_role(workers, does),)

    def why_not_equivalent(self, facts: Facts, steps: int) -> str:
        if self.local_start_step(facts) >= steps:
            return ""
        return (
            f"from step {self.local_start_step(facts) + 1} on, localsgd workers step with their own gradients "
            f"(every={self.every}), unlike a single process. Check --pattern allreduce instead"
        )

    def torch_features(self, workers: int) -> list[Feature]:
        within = self.sharded(workers) if self.is_sharded else self.within
        return within.torch_features(workers)

    def check(self, facts: Facts, config: Config) -> None:
        self.num_islands(config.workers)
        within = self.sharded(config.workers) if self.is_sharded else self.within
        within.check(facts, config)
        if self.is_sharded and (sparse := [p.name for p in facts.model.params if p.sparse]):
            raise Incompatible(
                f"within=sharded does not support the sparse gradients of {sparse[0]!r}. Create its layer with "
                "sparse=False, or use within=allreduce."
            )
        if self.is_streaming and (config.stop_early or facts.task.schedule_metric):
            if 0 < config.eval_every * self.fragments < self.recovery.sync_period(facts, config):
                raise Incompatible(
                    f"--eval-every {config.eval_every} would validate the same averages several times, which early "
                    f"stopping or the scheduler would take for a plateau. Use {self.every} or more, or omit the option."
                )
        tensors = sum(p.trainable for p in facts.model.params)
        if self.fragments > tensors:
            raise ConfigError(
                f"fragments={self.fragments} is too many, because the model has only {tensors} trainable tensors. Use "
                f"at most {tensors}."
            )
        total = config.total_steps(facts.data.train_examples)
        if self.every == "epoch" and facts.data.train_examples is None:
            raise ConfigError(
                "every=epoch needs a training set of known length, but this stream has no length. Set every to a "
                "number of steps."
            )
        if self.every == "epoch" and config.sampling and len(config.sampling.epoch_steps) != 1:
            raise ConfigError(
                "every=epoch needs epochs of one known length, which the task's train_sampler does not have. Set every "
                "to a number of steps."
            )
        if self.resolver.needs_lr_drop and facts.optimizer.lr_drop_step is None:
            raise ConfigError(
                "start=lr_drop would never start local training, because the task's schedule does not halve the "
                f"learning rate within the {total} steps of this run. Use a number of steps instead: start=N."
            )
        if isinstance(self.start, int) and self.start >= total:
            raise ConfigError(
                f"start={self.start} is not before the end of the run ({total} steps), so local training would never "
                "start. Use a smaller start, or --pattern allreduce."
            )

    def groups(self, facts: Facts, workers: int) -> list[CommGroup]:
        if self.is_sharded:
            result = self.sharded(workers).groups(facts, workers)
            if self.is_streaming:
                result += [replace(group, name=ROUNDS, is_background=True) for group in result if group.name == DATA]
            return result
        running = facts.model.running_bytes
        trained = facts.model.trainable_bytes
        gradients = sum(facts.model.gradient_bytes.values()) + running
        result = [CommGroup(WORLD, tuple(range(workers)), trained + running + (gradients if self.start else 0))]
        if self.is_streaming and workers > 1:
            result.append(CommGroup(ROUNDS, tuple(range(workers)), trained, is_background=True))
        if self.island > 1:
            result += [
                CommGroup(ISLAND, tuple(range(first, first + self.island)), gradients)
                for first in range(0, workers, self.island)
            ]
        return result

    def notes(self, facts: Facts, config: Config) -> list[str]:
        result = self.sharded(config.workers).notes(facts, config) if self.is_sharded else []
        if start := self.local_start_step(facts):
            why = " (when the learning rate has fallen to half of its peak)" if self.resolver.needs_lr_drop else ""
            result.append(f"Workers all-reduce gradients until step {start}{why}, and then train independently.")
        if self.step_options.scales_loss and self.island < config.workers:
            result.append("With autocast=fp16, all workers exchange an overflow flag in every step, and wait for it.")
        if facts.model.running and self.is_streaming:
            result.append("Running buffers are averaged once per period, for which the workers wait.")
        elif facts.model.running:
            result.append("Running buffers are averaged in each averaging round, weighted by examples.")
        if any(p.sparse for p in facts.model.params):
            result.append("Sparse parameters are sent in full in each averaging round, like dense ones.")
        if frozen := sum(not p.trainable for p in facts.model.params):
            result.append(f"{frozen} frozen parameter tensor(s) are neither exchanged nor optimized.")
        if self.compress != NONE:
            part, senders = self.averaged_part(facts, config.workers)
            result += CompressionPlan.of_deltas(self.compress, part).notes(senders)
        if self.island == config.workers and self.outer == Outer.presets["average"]:
            result.append(
                f"All workers are in one island, so averaging changes nothing. --pattern {self.within} gives the same "
                "result with less traffic."
            )
        return result + self._period_notes(facts, config)

    def _period_notes(self, facts: Facts, config: Config) -> list[str]:
        """Describe how the period interacts with the end of the run, validations, checkpoints and Ctrl-C."""
        if self.is_streaming:
            return ["Validations and checkpoints use the latest averages, and do not affect the result."]
        result = []
        period = self.recovery.sync_period(facts, config)
        total = config.total_steps(facts.data.train_examples)
        if self.local_start_step(facts) + period > total:
            long = f" ({period} steps)" if self.every == "epoch" else ""
            result.append(
                f"every={self.every}{long} ends after the last of the {total} steps of this run, so workers average "
                "only at the end."
            )
        asked = {"Validations": config.eval_every, "Checkpoints": config.save_every or 0}
        for what, steps in asked.items():
            if steps and steps % period:
                result.append(
                    f"{what} every {steps} steps fall between averaging rounds. Each one adds a round and restarts "
                    "the period, which affects the result."
                )
        result.append("Ctrl-C takes effect at the next averaging round. Press it twice to stop immediately.")
        return result

    @property
    def costs(self) -> LocalSGDCosts:
        return LocalSGDCosts(self)

    @property
    def recovery(self) -> LocalSGDRecovery:
        return LocalSGDRecovery(self)

    @property
    def placement(self) -> LocalSGDPlacement:
        return LocalSGDPlacement(self)

    @property
    def resolver(self) -> LocalSGDResolver:
        return LocalSGDResolver(self)


def _check_sharded(pattern: LocalSGD, within: Sharded) -> None:
    """Reject the options that do not work with sharded islands."""
    if pattern.island == 1:
        raise Incompatible(
            "within=sharded has no effect with island=1, because one worker holds the whole model. Set island to the "
            "number of workers that share a model."
        )
    if within.replicas > 1:
        raise Incompatible(
            f"within.replicas={within.replicas} is not supported, because each island holds one replica. Remove the "
            "option, and use smaller islands."
        )
    if within.experts > 1:
        raise Incompatible(
            f"within.experts={within.experts} is not supported, because the islands average only FSDP's shards. Remove "
            "the option, or use --pattern sharded."
        )
    if within.offload:
        raise Incompatible(
            "within.offload=true is not supported, because the islands average their shards on the GPUs. Remove the "
            "option, or use --pattern sharded."
        )
    if pattern.start:
        raise Incompatible(
            f"start={pattern.start} is not supported with within=sharded, whose islands never exchange gradients. "
            "Train the first steps with --pattern sharded, and resume with --pattern localsgd."
        )
    if pattern.compress == AUTO:
        raise Incompatible(
            "compress=auto is not supported with within=sharded, because it times the codecs on the whole model. "
            "Choose a codec, such as compress=int8."
        )


def _check_within(within: AllReduce) -> None:
    """Reject the ``AllReduce`` options that do not work within an island."""
    if within.compress != NONE:
        raise Incompatible(
            f"within.compress={within.compress} is not supported, because it would only compress the fast "
            "connections inside an island (a group of workers that synchronize at every step). Use "
            f"compress={within.compress} to compress the traffic between islands."
        )
    if within.combine.robust:
        raise Incompatible(
            f"within.combine={within.combine.rule} is not supported, because local SGD treats each island (a "
            "group of workers that synchronize at every step) as one trusted replica. Use --pattern gossip to "
            "tolerate Byzantine workers."
        )
    if within.shared_step == "on":
        raise Incompatible(
            "within.shared_step=on is not supported with local SGD. It keeps one copy of the parameters in "
            "shared memory, but workers that train independently need their own copies. Remove the option."
        )
    if within.overlap == "on":
        raise Incompatible(
            "within.overlap=on is not supported with local SGD, because overlapping communication with the "
            "backward pass gains nothing among workers on the same host. Remove the option."
        )


class LocalSGDRecovery(Recovery[LocalSGD]):
    takes_snapshots = True
    replays_bad_steps = True

    def sync_period(self, facts: Facts, config: Config) -> int:
        every = self.pattern.every
        if every == "epoch":
            return config.steps_per_epoch(facts.data.train_examples or 1)
        return 1 if every == "auto" else every

    def pause_period(self, facts: Facts, config: Config) -> int:
        """Return the interval in steps at which the run can pause without changing its result, or 0 if there is none.

        A pause saves a checkpoint, which forces an averaging round. It must therefore coincide with a regular round.
        """
        if self.pattern.is_streaming:
            return 1
        period = self.sync_period(facts, config)
        shifts = self.pattern.start or any((every or 0) % period for every in (config.save_every, config.eval_every))
        return 0 if shifts or (self.pattern.every == "epoch" and facts.data.train_examples is None) else period

    @property
    def local_tensors(self) -> int:
        return 4 if self.pattern.is_streaming else 1  # the local model, its residual, a delta and the outer momentum

    def writer_for(self, rank: int) -> int:
        pattern = self.pattern
        if pattern.compress != NONE or pattern.is_streaming or pattern.is_sharded:
            return rank
        return rank - rank % pattern.island

    def saved_copies(self, workers: int) -> int:
        return self.pattern.num_islands(workers) if self.pattern.is_sharded else super().saved_copies(workers)

    def extra_state(self, workers: int) -> list[ExtraState]:
        pattern = self.pattern
        islands = workers // pattern.island
        states = []
        if islands > 1:
            unit = "workers" if pattern.island == 1 else "islands"
            note = f"the optimizers of the {islands} {unit} are merged: all resume with the mean of their states"
            states.append(ExtraState(INNER, f"{islands} of {pattern.island}", note))
        if pattern.outer.momentum:
            states.append(ExtraState(OUTER, "by name", "the momentum of the outer optimizer is dropped"))
        layout = f"{pattern.compress}, {islands} of {pattern.island}, {pattern.within.name}"
        if pattern.is_streaming:
            schedule = (pattern.every, pattern.start, pattern.fragments, pattern.delay_steps)
            note = "the workers' steps since each fragment's last round, and any error feedback, are dropped"
            states.append(ExtraState(LOCAL, f"{schedule}, {layout}", note))
        elif pattern.is_sharded:
            if pattern.compress != NONE and islands > 1:
                states.append(ExtraState(LOCAL, layout, parse(pattern.compress).dropped("parameter deltas")))
        elif pattern.compress != NONE and workers > 1:
            states.append(
                ExtraState(
                    EXCHANGE_STATE, f"{pattern.compress} of deltas", parse(pattern.compress).dropped("parameter deltas")
                )
            )
        return states


class LocalSGDPlacement(Placement[LocalSGD]):
    def links_to_measure(self, facts: Facts, config: Config) -> dict[str, list[tuple[int, int]]]:
        """On GPUs, ``every=auto`` also needs the speed of overlapped rounds, which cannot use NCCL."""
        if facts.machines.device == "cpu" or config.workers == 1 or not self.pattern.resolver.needs_speed:
            return {}
        return {ROUNDS: list(pairwise(range(config.workers)))}


class LocalSGDResolver(OptionResolver[LocalSGD]):
    @property
    def needs_lr_drop(self) -> bool:
        return self.pattern.start == "lr_drop"

    @property
    def needs_speed(self) -> bool:
        return self.pattern.every == "auto"

    def warnings(self, facts: Facts, config: Config) -> list[str]:
        period = self.pattern.recovery.sync_period(facts, config)
        return momentum_warnings(self.pattern.outer, facts.optimizer, period)

    def options_for_speed(self, facts: Facts, config: Config) -> tuple[dict[str, Any], str]:
        pattern = self.pattern
        given = {name: getattr(pattern, name) for name in config.pattern_options}
        if len(given) == len(fields(pattern)):  # an instance lists all options, also those that were not passed
            given = {name: value for name, value in given.items() if value != getattr(LocalSGD, name)}
        given = {name: value for name, value in given.items() if value != AUTO}
        steps = config.total_steps(facts.data.train_examples) - pattern.local_start_step(facts)
        part, workers = pattern.averaged_part(facts, config.workers)
        pause_every = min(config.eval_every or steps, config.save_every or steps)
        islands = pattern.num_islands(config.workers)
        return choose_options(given, part, steps, workers, islands, pause_every)

    def suggested_options(self, facts: Facts, config: Config) -> dict[str, Any]:
        if self.pattern.is_streaming or self.needs_speed:
            return {}
        total = config.total_steps(facts.data.train_examples)
        return (
            {"every": max(1, total // MIN_ROUNDS)}
            if total < MIN_ROUNDS * self.pattern.recovery.sync_period(facts, config)
            else {}
        )
