"""Helper classes through which a pattern describes its costs, workload, recovery, options and stage placement.

The defaults suit synchronous data parallelism. To change one, a pattern subclasses the helper and returns an instance
from the matching property, such as ``Pattern.workload``. Only ``CostModel`` must be implemented. This module does not
import torch.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, Generic, Literal, Protocol, TypeVar

from msgspec.structs import replace

from weft.config import Config, PipelineChoice, PipelineKey
from weft.cost import ADD_BYTES_PER_S, SAME_MEMORY, UNMEASURED, BytesFor
from weft.engine.facts import Facts
from weft.engine.shapes import MicroBatches, Shapes
from weft.engine.step_options import StepOptions
from weft.plan import LinkPlan, StepPlan

if TYPE_CHECKING:
    from weft.task import Task

Trials = Literal["auto", "always", "never"]
#: The values that each rank sends with its gradients, in order: weight, loss, stop flag, seconds, number of newly
#: written buffers, parameter checksum.
NUM_COLUMNS = 6
LOOP_S = 0.2e-3  # overhead of the training loop per step
EXCHANGE_S = 0.5e-3  # fixed CPU time per exchange, for packing, coordination and unpacking


def tail_numel(world: int, num_params: int) -> int:
    """Return the number of float64 bookkeeping values that are all-reduced along with the gradients.

    Each rank contributes ``NUM_COLUMNS`` values, such as its loss. There is also one value per parameter, which counts
    the ranks that have a gradient for it.
    """
    return world * NUM_COLUMNS + num_params


def round_header_numel(world: int) -> int:
    """Return the number of float64 bookkeeping values that accompany the parameter deltas when workers average.

    Each rank sends its weight, a stop flag and its number of newly written buffers.
    """
    return 3 * world


#: The kinds of checkpoint state that only some patterns have. Checkpoints use several of these values as keys.
EXCHANGE_STATE = "held back"  # the error feedback and momentum that an exchange keeps outside the optimizer
INNER = "inner"  # a separate optimizer state for each worker or island
OUTER = "outer"  # the momentum of the outer optimizer
LOCAL = "local"  # what a local SGD worker has not yet contributed to an average
SERVED = "served"  # the state of the federated server's optimizer
CLIENTS = "clients"  # the drift corrections of federated clients
PERSONAL_STATE = "own"  # the separate model and state of each worker, peer or client
UNSENT = "unsent"  # the error feedback of federated clients
MODEL_VERSIONS = "past"  # earlier models on which federated clients are still training

OUTER_MOMENTUM = "outer momentum"  # the checkpoint key of the OUTER state


@dataclass(frozen=True)
class ExtraState:
    """A description of state that a pattern adds to checkpoints, beyond what a single process would save.

    A resumed run keeps the state only if its own pattern declares the same ``kind`` and ``layout``.

    Attributes:
        kind: The kind of state, such as ``OUTER``.
        layout: How the state is arranged, for example across how many workers.
        otherwise: A note for the plan on what happens to the state if it cannot be kept. Empty if nothing is lost.
    """

    kind: str
    layout: str
    otherwise: str


class PatternLike(Protocol):
    """The members of ``Pattern`` that the helpers' defaults read. Importing that class would be a cycle."""

    nests: ClassVar[dict[str, tuple[tuple[str, ...], str]]]

    @property
    def capabilities(self) -> Capabilities: ...

    @property
    def step_options(self) -> StepOptions: ...

    @property
    def workload(self) -> Workload[Any]: ...


P_co = TypeVar("P_co", bound=PatternLike, covariant=True)


@dataclass(frozen=True, kw_only=True)
class Capabilities:
    """The features that a pattern supports, regardless of its options."""

    #: Workers hold parts of one model, and need a process each.
    splits_model: bool = False
    #: All workers run each step together, and end it with the same model.
    is_synchronous: bool = False
    supports_gpus: bool = True
    #: The model may have complex parameters, unless the run compresses or aggregates robustly.
    supports_complex: bool = False
    #: Workers on GPUs send copies of their tensors from host memory, so they use the links for CPUs instead of NCCL.
    sends_from_host: bool = False
    #: Batch sizes can follow the workers' speeds (``--balance auto``), because each exchange carries their step times.
    supports_balancing: bool = False
    #: It has a ``combine`` option with rules that tolerate Byzantine workers or clients.
    supports_robust_aggregation: bool = False
    #: Its workers form micro-batches by ``Task.example_length``.
    groups_by_length: bool = False
    #: Workers may join a running job.
    is_elastic: bool = False
    #: Its processes exchange messages through an endpoint, and also run collectives over it.
    has_peer_collectives: bool = False
    #: Its plan can follow from the shapes of the task's tensors, without a preflight.
    plans_from_shapes: bool = False
    #: What ``compress`` applies to: the "sums" of a group's collectives, or "messages" between two processes.
    compresses: Literal["sums", "messages"] | None = None
    #: The candidates for ``compress=auto``, preferred first. List only codecs known to converge like no compression.
    auto_codecs: tuple[str, ...] = ()

    #: Workers create the task's optimizer. Otherwise servers do.
    workers_run_optimizer: bool = True
    #: The optimizer may have ``train()`` and ``eval()`` modes, as schedule-free optimizers do.
    supports_optimizer_modes: bool = False
    #: What an optimizer step may write besides its parameters: "task", "model" attributes, or "frozen" parameters.
    step_may_write: tuple[str, ...] = ()
    #: Which values stored by ``Task.loss`` the optimizer step may read: those that depend on the number of "calls", or
    #: also those that depend on the batch ("loss").
    step_may_read: tuple[str, ...] = ()


class Aspect(Generic[P_co]):
    def __init__(self, pattern: P_co) -> None:
        self.pattern = pattern


class CostModel(Aspect[P_co], ABC):
    """Predictions of traffic, memory and time, for the plan and for ``weft compare``."""

    @abstractmethod
    def traffic(self, facts: Facts, config: Config, bytes_for: BytesFor, transport: str) -> list[LinkPlan]:
        """Predict the traffic of one training step.

        ``bytes_for(n, world)`` returns the bytes that one rank sends to all-reduce ``n`` bytes.
        """

    @abstractmethod
    def worker_memory(self, facts: Facts, workers: int, transport: str) -> dict[str, int]:
        """Return the bytes that one worker needs, by purpose."""

    def memory_by_rank(self, facts: Facts, config: Config, transport: str) -> list[dict[str, int]]:
        """Return ``worker_memory`` for each worker. Override this if they need different amounts."""
        return [self.worker_memory(facts, config.workers, transport)] * config.workers

    def process_memory(self, role: str, member: int, facts: Facts, workers: int, transport: str) -> dict[str, int]:
        """Return the memory of process ``member`` in bytes, by purpose. Override this for roles other than workers."""
        return self.worker_memory(facts, workers, transport)

    def state_memory(self, facts: Facts, workers: int, transport: str) -> dict[str, int]:
        """Return ``worker_memory`` without activations. The preflight may have run out of memory before its end."""
        memory = self.worker_memory(facts, workers, transport)
        return {purpose: nbytes for purpose, nbytes in memory.items() if purpose != "activations"}

    def offloaded_memory(self, facts: Facts, workers: int) -> dict[str, int]:
        """Return the training state that a worker on a GPU keeps in host memory. ``worker_memory`` leaves it out."""
        return {}

    def activation_bytes(self, facts: Facts) -> int:
        """Return one worker's activations for an undivided local batch."""
        return facts.profile.activation_bytes

    def drawback(self, facts: Facts) -> str:
        """Describe a cost that ``step_time`` omits and that rules the pattern out for ``auto``, or return ""."""
        return ""

    def servers_needed(self, facts: Facts, workers: int, transport: str, room: int) -> int:
        """Return the fewest servers of which each needs at most ``room`` bytes, or 0 if no number is enough."""
        return 0

    def least_network_bytes(self, facts: Facts, workers: int) -> int:
        """Return a lower bound on what a worker sends between hosts per step, from the facts of any pattern."""
        return 0

    def exchanges_per_step(self, facts: Facts, config: Config) -> float:
        return 1.0

    def buckets(self, facts: Facts, config: Config, transport: str) -> list[list[str]]:
        """Return the parameter names of each bucket, if an exchange is sent in several during compute."""
        return []

    def overlap(self, facts: Facts, config: Config, transport: str) -> tuple[float, float]:
        """Return the fraction of an exchange that is sent during compute, and the seconds that are available for it."""
        return 0.0, 0.0

    def optimizer_shards(self, facts: Facts, workers: int, transport: str) -> int:
        """Return the number of workers that divide one optimizer step among them."""
        return 1

    def rescaled(self, facts: Facts, ratio: float) -> Facts:
        """Extrapolate the preflight's measurements to a local batch of ``ratio`` times as many examples."""
        return replace(facts, profile=facts.profile.scaled(ratio))

    def with_shapes(self, facts: Facts, shapes: Shapes, config: Config, traced: MicroBatches | None) -> Facts:
        """Add what the pattern's own preflight would find out. ``traced`` is None if the loss needs values."""
        return facts

    def can_predict_time(self, facts: Facts, config: Config) -> bool:
        return facts.profile.step_cost is not None

    def shows_step_time(self, facts: Facts) -> bool:
        """Return True if the plan shows ``step_time``. The default prediction is only good enough for advice."""
        return self.pattern.capabilities.splits_model

    def step_time(
        self, facts: Facts, config: Config, bytes_for: BytesFor, transport: str, tried_s: float = 0.0
    ) -> StepPlan | None:
        """Predict the duration of a step, or return None if the preflight has not timed the task.

        Every pattern starts from the same measurements, and adapts them in ``pass_seconds``, ``optimizer_share`` and
        ``exchange_s``. Stragglers, codecs, other programs and cache contention are ignored, so expect errors of 25%.

        Args:
            tried_s: The step time measured in a trial run, or 0 if there was no trial.
        """
        if not self.can_predict_time(facts, config):
            return None
        passes_s, optimizer_s = self.local_seconds(facts, config)
        slowdown = facts.machines.slowdown(config.workers)
        seconds = self.pass_seconds(facts, config, passes_s * slowdown)
        seconds["computing"] += LOOP_S * slowdown
        if facts.exposed_loading_s:
            seconds["loading"] = facts.exposed_loading_s * slowdown
        seconds["optimizer"] = optimizer_s * self.optimizer_share(facts, config, transport) * slowdown
        if config.workers > 1:
            seconds["exchanging"] = self.exchange_s(facts, config, bytes_for, transport, seconds)
        return StepPlan(seconds=seconds, link=self.describe_link(facts, config, transport), tried_s=tried_s)

    def busy_seconds(self, facts: Facts, config: Config, transport: str, examples: Sequence[float]) -> list[float]:
        """Return the time for which each worker would compute in a step if its speed were 1.

        Args:
            examples: The size of each worker's local batch.
        """
        _, optimizer_s = self.local_seconds(facts, config)
        fixed_s = LOOP_S + optimizer_s * self.optimizer_share(facts, config, transport)
        crowding = facts.machines.crowding(config.workers)
        return [crowding * (fixed_s + self.passes_s(facts, config, count)) for count in examples]

    def passes_s(self, facts: Facts, config: Config, examples: float) -> float:
        """Return the time of the full model's passes on a local batch of any size, on an idle host."""
        even = config.batch / self.pattern.workload.num_local_batches(config.workers)
        profile = facts.profile.scaled(examples / even)
        return profile.seconds(examples, self.pattern.step_options.accumulate)[0]

    def local_seconds(self, facts: Facts, config: Config) -> tuple[float, float]:
        """Return the time of the full model's passes on a local batch, and that of its optimizer, on an idle host."""
        examples = config.batch / self.pattern.workload.num_local_batches(config.workers)
        return facts.profile.seconds(examples, self.pattern.step_options.accumulate)

    def pass_seconds(self, facts: Facts, config: Config, unsplit_s: float) -> dict[str, float]:
        """Return the time of a worker's passes by activity, given that of the full model on the same local batch."""
        return {"computing": unsplit_s}

    def optimizer_share(self, facts: Facts, config: Config, transport: str) -> float:
        """Return the fraction of a full optimizer step for which a worker waits."""
        if not self.pattern.capabilities.workers_run_optimizer:  # servers step once for all workers
            return 1 / config.workers
        return 1 / self.optimizer_shards(facts, config.workers, transport)

    def exchange_s(
        self, facts: Facts, config: Config, bytes_for: BytesFor, transport: str, seconds: Mapping[str, float]
    ) -> float:
        """Return the time by which communication delays a step whose other activities take ``seconds``.

        The default serves only to suggest fewer workers, so it is deliberately optimistic. It assumes that an
        unmeasured network is as fast as loopback, and that computing hides the transfers, but not their latency.
        """
        nbytes = sum(link.bytes_per_step for link in self.traffic(facts, config, bytes_for, transport))
        exchanges = self.exchanges_per_step(facts, config)
        ends = 1 if self.pattern.capabilities.workers_run_optimizer else 2  # servers handle each exchange too
        cpu_s = (ends * exchanges * EXCHANGE_S + nbytes / ADD_BYTES_PER_S) * facts.machines.slowdown(config.workers)
        if transport in SAME_MEMORY:
            return cpu_s
        speed = facts.machines.link or UNMEASURED
        return max(cpu_s, nbytes / speed.bytes_per_s - sum(seconds.values())) + exchanges * speed.latency_s

    def describe_link(self, facts: Facts, config: Config, transport: str) -> str:
        """Describe the link speed on which ``step_time`` depends, or return ""."""
        return ""


class Workload(Aspect[P_co]):
    """Describes how a pattern divides examples among workers, and how many updates a run makes."""

    #: Whether progress is counted in rounds instead of steps. A round counts as an epoch.
    has_rounds = False
    #: Whether the pattern reads and seeds examples itself, so that there is no global batch.
    forms_own_batches = False
    #: If so, the "module:function" that takes the place of ``assign_examples`` in preflight/data.py.
    assignment = ""
    #: Whether each update trains copies of the model, each with a new optimizer.
    trains_copies = False
    #: Why the pattern cannot use loader processes, if it cannot.
    why_no_loaders = ""

    def num_local_batches(self, workers: int) -> int:
        """Return the number of local batches in a global batch. Workers that split one model share a local batch."""
        return workers

    @property
    def trains_one_model(self) -> bool:
        """Whether each update uses the gradient of a whole global batch, as a single process would."""
        return self.pattern.capabilities.is_synchronous

    def local_batch_of(self, rank: int, workers: int) -> int:
        return rank

    def num_stages(self, workers: int) -> int:
        """Return the number of workers in a pipeline, or 1 if there is none."""
        return 1

    def stage_microbatches(self, facts: Facts) -> int | None:
        """Return the number of micro-batches that flow through the stages, or None if the preflight found no stages."""
        return None

    def splits_layers(self, workers: int) -> bool:
        """Return True if several workers compute one layer together, with other kernels than a single process."""
        return False

    def shards_parameters(self, workers: int) -> bool:
        """Return True if an optimizer updates only a part of a parameter."""
        return False

    def runs_in_eval_mode(self, facts: Facts) -> bool:
        """Return True if the workers are known to be able to compute the loss with the model in evaluation mode."""
        return True

    def why_random_numbers_differ(self, facts: Facts) -> str:
        """Explain why a single process cannot reproduce the workers' random numbers, with a remedy, or return ""."""
        return ""

    def planned_microbatches(self, param_bytes: int, config: Config) -> int:
        """Return the number of micro-batches per local batch, or 1 if it depends on the preflight's measurements."""
        return self.pattern.step_options.accumulate

    def has_microbatches(self, facts: Facts) -> bool:
        """Return True if a worker calls the task's loss several times per step."""
        return self.pattern.step_options.accumulates or facts.grouping is not None

    def splits_batches(self, workers: int) -> bool:
        """Return True if the loss of a global batch is computed in parts, by several workers or in micro-batches."""
        return self.num_local_batches(workers) > 1 or self.pattern.step_options.accumulates

    def chooses_microbatches(self, workers: int) -> bool:
        """Return True if the pattern selects the number of micro-batches, because the user has not set it."""
        return False

    def whole_batch_flags(self, workers: int) -> list[str]:
        """Return the command-line options that this run needs to compute the loss of a global batch in one call."""
        flags = []
        if self.num_local_batches(workers) > 1:
            flags.append("--workers 1")
        if self.pattern.step_options.accumulates:
            flags.append("-o accumulate=1")
        return flags

    @property
    def fixed_updates(self) -> int | None:
        """The number of updates, if the pattern's options set it instead of ``--steps`` or ``--epochs``, or None."""
        return None

    def divides_optimizer(self, workers: int) -> bool:
        """Return True if several optimizers each hold other parameters, as those of pipeline stages do."""
        return self.num_stages(workers) > 1

    @property
    def has_private_data(self) -> bool:
        """Whether nothing may be computed from the training examples, except by training on them."""
        return False

    @property
    def has_remote_data(self) -> bool:
        """Whether the run's own processes have no data. The pattern's preflight must define ``facts_without_data``."""
        return False

    def default_length(self, of_task: Mapping[str, float | None]) -> Mapping[str, float | None]:
        """Return the "steps" or "epochs" of a run for which the user sets neither, given the task's default."""
        return of_task

    def examples_per_update(self, facts: Facts, config: Config) -> float:
        return config.batch

    def total_updates(self, facts: Facts, config: Config) -> int:
        """Return the number of updates in the run.

        Unless ``fixed_updates`` is set, the number is chosen so that the run sees about as many examples as ``--steps``
        or ``--epochs`` requests.
        """
        if self.fixed_updates is not None:
            return self.fixed_updates
        batches = config.total_steps(facts.data.train_examples)
        return max(1, round(batches * config.batch / self.examples_per_update(facts, config)))

    def total_epochs(self, updates: int, examples: int | None, config: Config) -> int | None:
        """Return ``Progress.total_epochs`` for a run of ``updates`` updates, or None if that is unknown."""
        if self.has_rounds:
            return updates
        epochs = config.epoch_lengths(examples).epochs_in(updates)
        return None if epochs is None else math.ceil(epochs)

    def epochs_in(self, updates: int, examples: int, facts: Facts, config: Config) -> float | None:
        """Return the epochs that ``updates`` updates make over ``examples`` examples, or None if that is unknown."""
        batches = updates * self.examples_per_update(facts, config) / config.batch
        if config.sampling is not None:
            return config.sampling.epochs_in(batches)
        return batches / config.steps_per_epoch(examples)


class Recovery(Aspect[P_co]):
    """Describes when a pattern can checkpoint, what extra state it saves, and which faults it tolerates."""

    #: Whether its processes can agree on a snapshot (``SafePoint.snapshot``). Otherwise it saves at fixed steps.
    takes_snapshots = False
    #: Whether a non-finite step can be skipped. All workers must share one ``GradientAllReduce``.
    skips_bad_steps = False
    #: The faults of `weft chaos` that the launcher never sees.
    absorbed_faults: tuple[str, ...] = ()

    @property
    def replays_bad_steps(self) -> bool:
        return self.skips_bad_steps

    @property
    def is_reproducible(self) -> bool:
        """Whether the seed determines the result at a given world size, regardless of timing and failures."""
        return True

    def sync_period(self, facts: Facts, config: Config) -> int:
        """Return how often the workers synchronize, in steps.

        A checkpoint that is saved at one of these steps needs no extra communication.
        """
        return 1

    def pause_period(self, facts: Facts, config: Config) -> int:
        """Return the interval in steps at which the run can pause and save without changing its result.

        Return 0 if there is no such interval.
        """
        return 1

    def num_writers(self, facts: Facts) -> int:
        """Return how many processes divide the writing of a model that workers do not split."""
        return 1

    def longest_save_interval(self, total_steps: int) -> int:
        """Return the most steps that a restart may repeat by default."""
        return total_steps

    def prepare_folder(self, folder: Path, facts: Facts, config: Config, saved: object) -> None:
        """Create or check the pattern's own files in the run folder, before any worker starts.

        ``saved`` is the pattern that the run had before it was resumed, or None for a new run.
        """

    @property
    def local_tensors(self) -> int:
        """The most model-sized tensors that each of several writers saves besides its optimizer's state."""
        return 1

    def needs_every_worker(self, facts: Facts, config: Config) -> bool:
        """Return True if the loss of a worker must restart the run, although the others could take over its work."""
        return False

    def writer_for(self, rank: int) -> int:
        """Return the rank that saves the local state of worker ``rank`` in a checkpoint."""
        return 0

    def saved_copies(self, workers: int) -> int:
        """Return the number of full optimizer states for which a checkpoint needs room."""
        return len({self.writer_for(rank) for rank in range(workers)})

    def extra_state(self, workers: int) -> list[ExtraState]:
        """Describe the pattern-specific state in a checkpoint.

        This state may not load unchanged when the run is resumed with a different pattern or number of workers.
        """
        return []

    @property
    def why_model_incomplete(self) -> str:
        """The reason why this pattern's checkpoints do not contain a complete model, or "" if they do."""
        return ""

    def elastic_options(self, workers: int) -> dict[str, Any]:
        """Return the pattern options to use for an elastic run that may grow to ``workers`` workers."""
        return {}

    def byzantine_tolerance(self, config: Config) -> int | None:
        """Return how many Byzantine workers or clients the aggregation rule tolerates, or None if that is unknown."""
        return None


class OptionResolver(Aspect[P_co]):
    """Chooses the pattern options that depend on the task, and tells the preflight what to measure for them."""

    def task_defaults(self, task: Task, partition: str) -> tuple[dict[str, Any], str]:
        """Return values for options that the user left unset, and an explanation for the plan."""
        return {}, ""

    def completed(self, facts: Facts, config: Config) -> Config:
        """Return ``config`` with the findings of the preflight that a resumed run must keep."""
        return config

    def resolved(self, facts: Facts, config: Config) -> P_co:
        """Return the pattern with its "auto" options decided. Every process of a run must get the same result."""
        return self.pattern

    def choices(self, facts: Facts, config: Config, transport: str) -> dict[str, str]:
        """Return an explanation of each resolved option, for display in the plan.

        Raise Incompatible if ``transport`` does not support a requested value.
        """
        return {}

    def warnings(self, facts: Facts, config: Config) -> list[str]:
        """Return warnings about valid options that are unlikely to do what the user wants."""
        return []

    def suggested_options(self, facts: Facts, config: Config) -> dict[str, Any]:
        """Return options that suit a run of this length better than the defaults."""
        return {}

    @property
    def needs_speed(self) -> bool:
        """Whether the link and a step have to be timed for ``options_for_speed``."""
        return False

    def options_for_speed(self, facts: Facts, config: Config) -> tuple[dict[str, Any], str]:
        """Return options that suit the measured link and step, and the reason. The run records them."""
        return {}, ""

    @property
    def needs_lr_drop(self) -> bool:
        """Whether the preflight has to find the step at which the learning rate drops."""
        return False

    @property
    def needs_momentum(self) -> bool:
        """Whether workers need to apply the optimizer's momentum themselves, before compression or aggregation."""
        return False


class Placement(Aspect[P_co]):
    """Chooses the pipeline schedule and stage boundaries. The choice is made once and stored with the run."""

    def links_to_measure(self, facts: Facts, config: Config) -> dict[str, list[tuple[int, int]]]:
        """Return the pairs of workers on whose speed the pattern's automatic settings depend, by link name."""
        return {}

    def key(self, facts: Facts, workers: int) -> PipelineKey | None:
        """Return what the pipeline choice depends on, or None if the pattern has no pipeline to configure.

        A resumed run reuses its stored schedule and stage boundaries if the key is unchanged.
        """
        return None

    def choose(self, facts: Facts, workers: int) -> PipelineChoice | None:
        """Return the schedule and stage boundaries that are predicted to be fastest, or None without a pipeline."""
        return None

    @property
    def trial_mode(self) -> Trials:
        """When to benchmark the candidate pipelines before training: "auto", "always" or "never"."""
        return "never"

    def candidates(self, facts: Facts, workers: int) -> list[PipelineChoice]:
        """Return the pipeline choices to benchmark before the run, starting with the one predicted to be fastest."""
        return []

    def describe(self, contender: PipelineChoice) -> str:
        return contender.schedule
