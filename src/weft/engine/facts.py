"""What is known about a run before it starts, as plain data that processes can exchange without importing torch.

``Facts`` is the container. Pass a function only the part that it reads, such as ``facts.model`` or ``facts.machines``.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import Any, Literal, Self, cast

import msgspec
from msgspec.structs import replace

from weft.config import Sampling
from weft.cost import StepCost
from weft.data.length_groups import Limits
from weft.data.shards import Index
from weft.engine.machines import Machines
from weft.utils.run_origin import DivisionFacts, LossWeighting, ProbeResults, Sample
from weft.utils.run_record import RunRecord


class SavedModel(msgspec.Struct, frozen=True):
    """The model in the checkpoint that a run starts from."""

    shapes: dict[str, tuple[int, ...]] = {}
    is_parent: bool = False  # the checkpoint is that of --init-from, not the run's own


class DataCost(msgspec.Struct, frozen=True, kw_only=True):
    """What it has taken to load a task's data, and what its host has left."""

    device: str  # of the workers
    seconds: float
    cpu_s: float
    nbytes: int
    needs_plan: bool  # it has used a GPU, or has read the length of the run
    cores: float
    free_bytes: int


class ParamFact(msgspec.Struct, frozen=True):
    name: str
    shape: tuple[int, ...]
    dtype: str
    nbytes: int
    trainable: bool
    sparse: bool


class BufferFact(msgspec.Struct, frozen=True):
    """A model buffer. ``running`` is True if a training step changes it, as with BatchNorm statistics."""

    name: str
    dtype: str
    nbytes: int
    running: bool


class DatasetFact(msgspec.Struct, frozen=True):
    length: int | None
    samples: Sequence[Sample]


class Casting(msgspec.Struct, frozen=True, kw_only=True):
    """The dtype to which floating-point model and batch tensors are cast, and the tensors that are exempt.

    See preflight/dtypes.py for how they are chosen.
    """

    dtype: str = "float32"
    inputs: list[str] = []  # batch tensors that keep their dtype
    model: list[str] = []  # parameters and buffers that keep their dtype
    casts_complex: bool = False  # whether complex tensors get the same precision


class StepTemporaries(msgspec.Struct, frozen=True):
    """The memory that a ``foreach`` optimizer takes only during its step."""

    copies: float = 0.0  # of the parameters that it steps
    lean_option: str = ""  # the optimizer's argument that avoids them


class OptimizerFacts(msgspec.Struct, frozen=True, kw_only=True):
    name: str = ""  # the class name
    state_bytes: int = 0
    temporaries: StepTemporaries = StepTemporaries()
    is_elementwise: bool = False  # known to update each element independently
    is_random: bool = False  # its step samples random numbers
    has_momentum: bool = False  # it steps by a running sum or mean of gradients, like SGD with momentum and Adam
    #: (factor, is a running mean), if momentum can be applied before the exchange (see ``momentum_before``).
    momentum: tuple[float, bool] | None = None
    why_no_momentum: str = ""
    #: The update after which the learning rate is at most half of its peak. None if it never is.
    lr_drop_step: int | None = None
    has_all_params: bool = False  # it holds every trainable parameter
    copied_model: str = ""  # the attribute in which ``Task.optimizer`` keeps a copy of the model
    resumed_lr: float | None = None  # the task's learning rate at the step from which the run resumes


class SideEffects(msgspec.Struct, frozen=True, kw_only=True):
    """Side effects of the task's code that some patterns do not support.

    Each field describes one side effect for use in error messages, and is empty if the preflight did not observe it.
    """

    writes_parameter: str = ""  # a method of the task writes to a parameter
    writes_large_attribute: str = ""  # the step writes more of the task's tensors than a check can restore
    changes_parameter: str = ""  # the loss leaves a parameter with other values
    moves_parameter: str = ""  # creating the optimizer gives a parameter new storage
    reassigns_parameter: str = ""  # the optimizer's step does that, with p.data = ...
    freezes_parameter: str = ""  # the loss freezes a parameter
    carries_data: str = ""  # the attribute in which the loss stores data; only checked if the data is private
    sets_optimizer_option: str = ""  # the loss sets one, such as the learning rate


LOGITS_GRADIENTS = 2  # the backward pass of a cross-entropy holds the gradients of the log-probabilities and the logits
LARGE_BYTES = 64 << 10  # deferred initialization creates smaller tensors immediately


#: How ``__getitem__`` is seeded: once per "batch", per "example", or per example from its first random number on.
Seeding = Literal["batch", "example", "when needed"]


class LoadingFacts(msgspec.Struct, frozen=True, kw_only=True):
    seeding: Seeding = "when needed"
    is_stream: bool = False
    is_batch_random: bool = False  # building a batch from its examples samples random numbers
    calls_set_epoch: bool = False  # on a map-style training set
    why_in_worker: str = ""  # why loader processes cannot be used, if they cannot. A remedy is a second sentence.
    advances_state: bool = False  # loading the same examples again gives others, or changes a generator or a counter
    saves_state: bool = False  # checkpoints hold each worker's ``DatasetState``
    counters: tuple[str, ...] = ()  # the paths in it that change when a batch is loaded again
    unsaved: str = ""  # a note on state of the data that checkpoints omit
    replays_stream: bool = False  # the stream's state_dict does not restore its position exactly
    replays_epochs: bool = False  # a pass over the stream depends on the earlier ones, and no state_dict describes how
    is_stream_random: bool = False  # a Hugging Face stream draws from the global generators
    is_unrepeatable: bool = False  # each copy of the stream yields other examples
    may_be_endless: bool = False  # such a stream has no known length, and the preflight did not reach its end


class GlobalBatchFacts(msgspec.Struct, frozen=True, kw_only=True):
    is_divided: bool = False  # a call of the loss may get only a part of the global batch
    gathers: bool = False  # the task calls weft.gather
    batch_norm: Literal["unchanged", "local", "global"] = "unchanged"  # the statistics that SyncBatchNorm uses

    @property
    def is_used(self) -> bool:
        return self.gathers or self.batch_norm == "global"


class GroupingFacts(msgspec.Struct, frozen=True, kw_only=True):
    """How a run groups examples by ``Task.example_length``."""

    limits: Limits
    typical_count: int  # the micro-batches of a typical local batch
    parts: int  # an ungrouped local batch needs about the same memory if it is divided into this many
    longest: int = 0  # the largest length in a sample of the examples
    why_local: str = ""  # why the workers do not trade examples; empty if they do
    computes_gradients: bool = False  # the loss calls torch.autograd.grad in training mode
    has_dropout: bool = False  # the loss samples random numbers in training mode
    dtype: str = "float32"  # the least precise one in the loss, without the run's autocast
    why_unchecked: str = ""  # why the preflight could not compare a grouped loss with an ungrouped one


class BuildFacts(msgspec.Struct, frozen=True, kw_only=True):
    """How much of a model a process must hold in order to build it (see ``ModelBuilder``)."""

    why_not_deferred: str = ""  # why a worker must build the full model before it keeps its part, if it must
    skipped_blocks: int = 0  # repeated blocks that the preflight did not build (see preflight/abridgement.py)
    why_not_abridged: str = ""  # the error that made the preflight build them after all
    was_tried_on_cpu: bool = False  # the preflight did not fit on one GPU
    sliced_tables: Sequence[str] = []  # the parameters that are built, saved and loaded in ranges of rows


class ModelFacts(msgspec.Struct, frozen=True, kw_only=True):
    """The model's parameters, buffers and dtypes."""

    params: Sequence[ParamFact]
    buffers: Sequence[BufferFact] = []
    casting: Casting = Casting()
    casts_grouped_products: bool = False  # autocast covers them, and the task works with that
    has_batch_norm: bool = False  # in training mode
    has_plain_batch_norm: bool = False  # one of those layers is no SyncBatchNorm
    experts: Mapping[str, int] = {}  # the number of experts in each module that stacks them
    initial_values: Mapping[str, str] = {}  # a digest of each entry of the new model's state dict
    layers: str = ""  # a digest of its modules and their settings
    build: BuildFacts = BuildFacts()

    @property
    def num_parameters(self) -> int:
        return sum(math.prod(param.shape) for param in self.params)

    @property
    def param_bytes(self) -> int:
        return sum(param.nbytes for param in self.params)

    @property
    def trainable_bytes(self) -> int:
        return sum(param.nbytes for param in self.params if param.trainable)

    @property
    def sliced_bytes(self) -> int:
        return sum(p.nbytes for p in self.params if p.name in self.build.sliced_tables)

    @property
    def gradient_bytes(self) -> dict[str, int]:
        """The bytes of dense gradients that a step exchanges, by dtype."""
        result: dict[str, int] = {}
        for p in self.params:
            if p.trainable and not p.sparse:
                result[p.dtype] = result.get(p.dtype, 0) + p.nbytes
        return result

    @property
    def buffer_bytes(self) -> int:
        return sum(b.nbytes for b in self.buffers)

    @property
    def running(self) -> list[BufferFact]:
        """The buffers that a training step writes to, such as BatchNorm statistics."""
        return [b for b in self.buffers if b.running]

    @property
    def running_bytes(self) -> int:
        return sum(b.nbytes for b in self.running)


class DataFacts(msgspec.Struct, frozen=True, kw_only=True):
    """The sizes, indexes and fingerprints of the datasets."""

    train_examples: int | None = None  # None for a stream without a length
    test_examples: int = 0
    indexes: Mapping[str, Index] = {}  # shard indexes, under "training" and "held-out"
    samples: Sequence[Sample] = []  # fingerprints of training examples, to detect changed data
    validation_sets: Mapping[str, DatasetFact] = {}  # by name; empty if the data is private
    sampling: Sampling | None = None  # set if the task has a sampler
    sampled: Sequence[int] = []  # examples that this sampler puts into one batch
    owned: Sequence[int] = []  # training examples per worker, if shards make the counts unequal


#: Where a schedule keeps its state, according to the preflight's simulation:
#: - saved: in the scheduler's ``state_dict``
#: - saved_at_first: likewise, but the run is longer than the simulation
#: - in_task: maybe also in the task's attributes or declared state
#: - hidden: also elsewhere, as in a closure
#: - unrepeatable: the schedule is random, or has state that the simulation cannot reset
#: - untested: it fails or changes a file without training
ScheduleState = Literal["saved", "saved_at_first", "in_task", "hidden", "unrepeatable", "untested"]


class TaskFacts(msgspec.Struct, frozen=True, kw_only=True):
    """What the task defines besides its model and its data."""

    hooks: Sequence[str] = []  # its optional methods that the run calls
    initial_state: str = ""  # a digest of its state_dict before training
    notes: Mapping[str, float] = {}  # the result of ``Task.notes``
    record: RunRecord = RunRecord()  # its options and hyperparameters
    unpinned_options: Mapping[str, Any] = {}  # its options without ``Config.pinned_options``
    learning_rate: str = ""  # the plan's description of the learning rate schedule
    schedule_state: ScheduleState = "saved"
    schedule_metric: str = ""  # the validation metric that its scheduler monitors, if any
    sums: Mapping[str, tuple[int, ...]] = {}  # the shapes of the sums that Task.evaluate returns, by name
    metric_goals: Mapping[str, str] = {}  # "min", "max" or "" (unknown) for each metric
    evaluates_with_state: bool = False  # evaluation changes attributes of the task or the model
    evaluates_with_gradients: bool = False  # it computes gradients during evaluation
    config_changes: dict[str, dict[str, Any]] = {}  # what the trial step set in Hugging Face configurations
    compares_examples: bool = False  # it declares that its loss does, and does not gather them
    declarations: Sequence[str] = []  # each ``Declaration`` that it sets, or all if the run accepts any difference
    libraries: Mapping[str, str] = {}  # ``library_versions`` after the preflight, and any ``instance_version``

    @property
    def saves_state(self) -> bool:
        return "state_dict" in self.hooks or "after_update" in self.hooks


class FlopCost(msgspec.Struct, frozen=True, kw_only=True):
    """The FLOPs of the full model's forward and backward passes, either by tokens or by examples."""

    precision: str  # the dtype in which most FLOPs run, "tf32", or "" if it is unknown
    per_token: float = 0.0
    per_token_pair: float = 0.0  # attention within a sequence
    per_call: float = 0.0  # the work that each call of the loss repeats, whatever its batch size
    per_example: float = 0.0
    #: An example's elements in the batch's largest tensor, for which ``per_example`` holds. None if tokens count.
    example_numel: int | None = None


class StepProfile(msgspec.Struct, frozen=True, kw_only=True):
    """What the preflight measured of a step on one local batch. A value is 0 if it was not measured."""

    activation_bytes: int = 0
    recomputed_bytes: int = 0  # with recompute, the activations of the largest block, or of those in the heap
    logits_bytes: int = 0  # the part of activation_bytes for the log-probabilities of a cross-entropy
    step_s: float = 0.0  # without communication
    optimizer_s: float = 0.0  # the optimizer's part of step_s
    loading_s: float = 0.0  # the time to load the local batch, which step_s excludes
    step_cost: StepCost | None = None  # step time as a function of batch size
    flops: FlopCost | None = None
    first_pass_s: float = 0.0  # the trial step's passes once they are warm, to compare the hosts' speeds
    first_loss: float = 0.0  # of the trial step, to compare the hosts; not measured on private data
    loss_examples: int = 0  # the size of its batch
    loss_rounding: float = 0.0  # its relative change that rounding can explain; measured only for that comparison
    pass_seconds: Mapping[str, list[float]] = {}  # the duration of each pass of the preflight, by its check or purpose
    # A trace of the shapes stands in for the preflight. It also sees the temporaries, so its plan needs no margin.
    is_traced: bool = False
    loss_bytes: int = 0  # the temporaries of the head and the loss. Those of the blocks are in recomputed_bytes.
    validation_bytes: int = 0  # the peak of one validation batch

    @property
    def is_timed(self) -> bool:
        return bool(self.step_s or self.step_cost)

    @property
    def passes_s(self) -> float:
        """The time of the forward and backward passes."""
        return self.step_s - self.optimizer_s

    @property
    def peak_activation_bytes(self) -> int:
        return self.activation_bytes + self.backward_bytes()

    @property
    def logits_share(self) -> float:
        """The fraction of ``peak_activation_bytes`` for the logits and their gradients."""
        return (1 + LOGITS_GRADIENTS) * self.logits_bytes / max(1, self.peak_activation_bytes)

    def backward_bytes(self, logits_gradients: float = LOGITS_GRADIENTS) -> int:
        """Return the most that a backward pass adds to the activations. The argument is a multiple of the logits."""
        logits_bytes = self.loss_bytes / LOGITS_GRADIENTS if self.is_traced else self.logits_bytes
        return max(self.recomputed_bytes, round(logits_gradients * logits_bytes))

    def seconds(self, examples: float, microbatches: int) -> tuple[float, float]:
        """Return the time of the passes and that of the optimizer, for a local batch of this many ``examples``."""
        if self.step_cost is None:
            return self.passes_s, self.optimizer_s
        fixed_s, example_s, optimizer_s = self.step_cost
        with_loading_s = microbatches * fixed_s + examples * example_s
        return max(with_loading_s - self.loading_s, 0.0), optimizer_s

    def scaled(self, ratio: float) -> StepProfile:
        """Extrapolate the times and sizes to a local batch of ``ratio`` times as many examples."""
        fixed_s = min(self.passes_s, self.step_cost.fixed_s) if self.step_cost else 0.0
        return replace(
            self,
            step_s=fixed_s + ratio * (self.passes_s - fixed_s) + self.optimizer_s,
            loading_s=ratio * self.loading_s,
            activation_bytes=round(ratio * self.activation_bytes),
            recomputed_bytes=round(ratio * self.recomputed_bytes),
            logits_bytes=round(ratio * self.logits_bytes),
            loss_bytes=round(ratio * self.loss_bytes),
        )


class Findings(msgspec.Struct, frozen=True, kw_only=True):
    """What the preflight's checks found."""

    warnings: Sequence[str] = []  # likely mistakes in the task
    about_data: Sequence[str] = []  # notes about the datasets and their batches, for the plan
    unsaved: str = ""  # a note on training state that this pattern's checkpoints omit
    draws_unsaved: bool = False  # training draws from a generator that checkpoints may not hold
    has_stateful_loss: bool = False  # its value depends on its earlier calls; only probed for an elastic pattern
    unchecked: Mapping[str, str] = {}  # the checks that could not decide, with the reason
    is_divisible: bool = False  # the check of a divided batch has passed, as far as it could be made
    division: DivisionFacts | None = None  # None if the workers cannot repeat that check
    weighting: LossWeighting = LossWeighting()
    about_loss: str = ""  # the finding, if any, that a batch's loss is not the mean of its parts' losses
    warns_of_loss: bool = False  # this run reports ``about_loss`` as the mismatch of a divided batch
    couples_examples: bool = False  # the loss depends on which examples are together, so Weft chooses no division
    needs_fixed_validation: bool | None = None  # for ``Config.fixes_validation_batches``; None if it was not probed
    about_microbatches: str = ""  # the finding, if any, that the task's state depends on their number
    about_validation: str = ""  # the warning, if any, that fitted settings change a monitored metric
    least_examples: int = 1  # the minimum training batch size; 2 if BatchNorm fails on a single example
    few_examples: int = 0  # a batch size that is enough to probe a split model; 0 if unknown
    probes: ProbeResults | None = None  # for origin.json


class Facts(msgspec.Struct, frozen=True, kw_only=True, dict=True):
    """Everything that is known about a run before any worker starts.

    Only a preflight provides all parts. The model of a training script is described without one, and leaves the other
    parts empty.
    """

    model: ModelFacts
    machines: Machines
    data: DataFacts = DataFacts()
    task: TaskFacts = TaskFacts()
    optimizer: OptimizerFacts = OptimizerFacts()
    profile: StepProfile = StepProfile()
    findings: Findings = Findings()
    side_effects: SideEffects = SideEffects()
    global_batch: GlobalBatchFacts = GlobalBatchFacts()
    grouping: GroupingFacts | None = None
    loading: LoadingFacts = LoadingFacts()
    family: Mapping[str, Any] = {}  # the encoded ``FamilyFacts``, by class name

    @property
    def features(self) -> list[str]:
        """The task's hooks, and its ways to compute across the workers."""
        features = list(self.task.hooks)
        if self.global_batch.gathers:
            features.append("weft.gather")
        if self.global_batch.batch_norm == "global":
            features.append("SyncBatchNorm across workers")
        return features

    @property
    def has_local_batch_norm(self) -> bool:
        """Whether a BatchNorm layer sees only the examples of its own worker."""
        model = self.model
        return model.has_plain_batch_norm or (model.has_batch_norm and self.global_batch.batch_norm == "local")

    def batch_norm_notes(self, local_batches: int) -> list[str]:
        """Return the plan's note about such a layer, if the run has one and several local batches."""
        if local_batches == 1 or not self.has_local_batch_norm:
            return []
        return ["BatchNorm normalizes each local batch separately, so the result differs from a single process."]

    @cached_property
    def _decoded_family(self) -> dict[type, FamilyFacts]:
        return {}

    def with_family(self, *parts: FamilyFacts) -> Facts:
        encoded = {type(part).__name__: msgspec.to_builtins(part) for part in parts}
        return replace(self, family={**self.family, **encoded})

    def with_model(self, **changes: Any) -> Facts:
        return replace(self, model=replace(self.model, **changes))

    def with_task(self, **changes: Any) -> Facts:
        return replace(self, task=replace(self.task, **changes))

    def with_profile(self, **changes: Any) -> Facts:
        return replace(self, profile=replace(self.profile, **changes))

    def with_findings(self, **changes: Any) -> Facts:
        return replace(self, findings=replace(self.findings, **changes))

    def with_warnings(self, *warnings: str) -> Facts:
        return self.with_findings(warnings=[*self.findings.warnings, *warnings])

    @property
    def has_repeatable_loss(self) -> bool:
        """Whether another loss after a restore must come from lost state, and not from noise or a live source."""
        return not self.findings.draws_unsaved and "live_data" not in self.task.declarations

    def with_unchecked(self, reasons: Mapping[str, str]) -> Facts:
        return self.with_findings(unchecked={**self.findings.unchecked, **reasons})

    def memory_parts(self, accumulate: int) -> int:
        """Return the factor by which micro-batches reduce the activations of a local batch."""
        return max(accumulate, self.grouping.parts) if self.grouping else accumulate

    def passes_per_step(self, accumulate: int) -> int:
        """Return the typical number of micro-batches in a local batch."""
        return max(accumulate, self.grouping.typical_count) if self.grouping else accumulate

    @property
    def training_state_bytes(self) -> int:
        """The bytes of the full model's parameters, gradients and optimizer state."""
        return self.model.param_bytes + self.model.trainable_bytes + self.optimizer.state_bytes

    @property
    def exposed_loading_s(self) -> float:
        """The part of the loading time that delays a step, because no loader can work in the meantime."""
        is_hidden = self.machines.has_spare_cores and not self.loading.why_in_worker
        return 0.0 if is_hidden else self.profile.loading_s


class FamilyFacts(msgspec.Struct, frozen=True, kw_only=True):
    """The base class of the facts that only one family of patterns reads. Add them with ``Facts.with_family``."""

    @classmethod
    def find(cls, facts: Facts) -> Self | None:
        """Return this part of ``facts``, or None if the preflight has not added it."""
        return cls.of(facts) if cls.__name__ in facts.family else None

    @classmethod
    def of(cls, facts: Facts) -> Self:
        """Return this part of ``facts``. It has its default values if the preflight has not added it."""
        decoded = facts._decoded_family
        if cls not in decoded:
            decoded[cls] = msgspec.convert(facts.family.get(cls.__name__, {}), cls, strict=False)
        return cast(Self, decoded[cls])
