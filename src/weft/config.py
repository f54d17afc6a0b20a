"""The settings of a run, which are stored in config.json."""

from __future__ import annotations

from typing import Any, Literal

import msgspec

from weft.cost import LinkSpeed
from weft.utils.arithmetic import ceil_div
from weft.utils.redaction import remember_secrets, with_secrets_of
from weft.utils.urls import is_url


class TaskRef(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A reference from which a process can load the task.

    Attributes:
        target: "package.module:Class" or "path/to/file.py:Class".
        pickled: The task, if it was passed as an instance. The pickle goes only to child processes, never over a
            network, and such a task cannot be resumed by name.
        from_text: Whether ``options`` are in command-line syntax (see ``options.CommandLineOptions``).
    """

    name: str
    target: str = ""
    options: dict[str, Any] = {}
    pickled: bytes = b""
    from_text: bool = False

    def with_options_of(self, other: TaskRef) -> TaskRef:
        """Take the options of a stored run. The secrets stay, because the stored ones may be missing or expired."""
        options = with_secrets_of(other.options, self.options)
        return msgspec.structs.replace(self, options=options, from_text=other.from_text)


class PipelineKey(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The layout, model and options for which a pipeline was chosen. If they change, it is chosen again."""

    layout: str
    num_items: int
    microbatches: int
    is_by_size: bool  # Weft has derived that number from the size of the parameters and activations
    has_whole_backward: bool  # schedules that split the backward pass are excluded
    schedule: str
    stages_per_worker: int
    chunks: int


class PipelineChoice(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """The pipeline schedule and stage boundaries chosen for a run.

    The choice is stored with the run because it determines the order in which gradients are summed.
    """

    key: PipelineKey | None = None
    schedule: str
    stages_per_worker: int
    items: list[int]  # the number of items in each stage
    why: str


class Measurements(
    msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, rename={"transport": "carrier"}
):
    """The link speeds measured before a run, and the settings chosen from them. A resumed run reuses both."""

    world: int
    transport: str
    latency_s: float = 0.0
    bytes_per_s: float = 0.0  # 0 if no measurement was needed
    compress: str = ""  # the codec that `--compress auto` selected, or "" without that option
    why: str = ""
    neighbours: dict[str, LinkSpeed] = {}  # the speeds of ``Placement.links_to_measure``, by name
    pipeline: PipelineChoice | None = None

    @property
    def speed(self) -> LinkSpeed | None:
        return LinkSpeed(self.latency_s, self.bytes_per_s) if self.bytes_per_s else None


class Switch(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A change that ``--pattern auto`` has made during training."""

    step: int
    to: str  # the new layout, batch sizes or stages
    reason: str
    step_s_before: float  # as measured
    predicted_step_s: float


class AutoLayout(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The state of ``--pattern auto``. The config's pattern, options and workers are those of the chosen layout."""

    options: dict[str, Any]  # the pattern options that the user has set
    workers: int  # that all hosts offer
    name: str = ""  # of the layout
    hosts: list[int] = []  # the workers on each of the hosts for which it was chosen; empty until it is
    step_s: float = 0.0  # its predicted step time, or 0 if the options have changed since
    failed: dict[str, str] = {}  # the layouts and switches that have failed, with the reason
    idle: list[int] = []  # the positions of the hosts that it does not use
    speeds: list[float] = []  # of the workers for which it was planned; only their ratios have a meaning
    switches: list[Switch] = []  # of all launches


class Sampling(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """What the preflight has measured of the sampler that ``Task.train_sampler`` returns."""

    batch: int  # the mean size of a full batch
    epoch_steps: list[int]  # the length of the first epochs, which later ones are assumed to repeat; empty if unknown

    def steps_in(self, epochs: float) -> float:
        cycles, rest = divmod(epochs, len(self.epoch_steps))
        completed = int(rest)
        steps = cycles * sum(self.epoch_steps) + sum(self.epoch_steps[:completed])
        return steps + rest % 1 * self.epoch_steps[completed]

    def epochs_in(self, steps: float) -> float | None:
        if not self.epoch_steps:
            return None
        cycles, rest = divmod(steps, sum(self.epoch_steps))
        epochs = cycles * len(self.epoch_steps)
        for length in self.epoch_steps:
            epochs += min(rest, length) / length
            rest = max(0, rest - length)
        return epochs


class TaskSettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The settings that a ``TrainerTask`` took from its trainer's arguments when the run started."""

    chosen: list[str] = []  # the settings whose values come from them
    step_options: dict[str, Any] = {}  # for any pattern that has these options, unless the user sets them
    micro_batch: int = 0  # the most examples in a forward pass
    folder: str = ""  # holds the run folder, in place of runs/
    run_name: str = ""  # for trackers
    ends_with_best: bool = False  # the best checkpoint is the run's result


KEEP_ALL = 1_000_000  # as a value of ``Config.keep``
TASK_SAMPLER = "train_sampler"  # the "partition" in the saved position of such a sampler
MARKED = "weft/marked"  # the key of a stream's saved state and its mark
#: A core needs several milliseconds to train on this many bytes of parameters and activations, while a micro-batch or a
#: gathered block has a fixed cost of one or two.
GRAIN_BYTES = 4 << 20


class Config(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The complete settings of a run."""

    format: Literal[2] = 2  # storage/migrations.py reads the earlier ones
    task: TaskRef
    pattern: str  # a built-in name, or a reference to a class
    pattern_options: dict[str, Any] = {}
    workers: int = 1
    hosts: str = ""  # the machines to reach through ssh, with their numbers of workers, as in "a:1,b:4"
    env: list[str] | None = None  # the names of additional environment variables that those machines get
    min_workers: int = 1  # the run never continues with fewer workers
    start_timeout_s: float | None = None  # the wait for late hosts (see clusters/agents/startup.py)
    max_workers: int = 0  # the limit on concurrent workers; 0 disables joining
    join_at: str = ""  # the HOST or HOST:PORT that listens for joining workers
    steps: int | None = None
    epochs: float | None = None
    batch: int = 0  # the global batch size; 0 uses the task's default
    reduction: str = "auto"  # whether the loss is a "mean" or a "sum" over a batch; "auto" asks the preflight
    init_from: str = ""  # the run or checkpoint whose weights the model starts with
    init_matching: bool = False  # load only those of its tensors whose names and shapes match
    seed: int = 0
    dtype: str = "auto"  # "auto" keeps the task's dtypes where they are compatible (see engine/preflight/dtypes.py)
    device: str = "auto"
    partition: str = "shuffle"
    balance: str = "none"
    link: str = "auto"
    port: int = 0
    collective: str = "auto"  # the all-reduce algorithm of message transports
    threads: int = 1
    loaders: int | None = None  # processes per worker; None adapts to the measured loading time
    deadline_s: float = 60.0
    save_every: int | None = None  # None: automatic (see job/saving.py); 0: only at the end
    eval_every: int = 0  # 0: only at the end
    eval_batch: int = 0  # per worker; 0 derives it from the size of a micro-batch
    keep: int = 3
    checkpoint_copy: str = ""  # the absolute path or the URL of a second copy of the checkpoints
    keep_best: str = ""  # a validation metric
    stop_early: str = ""  # a validation metric with options, such as "accuracy:patience=5"
    # None restarts after an infrastructure fault, as long as the run makes progress (see failure_policy.decide).
    restarts: int | None = None
    skip_bad_steps: int = 0  # the most steps to skip because they are non-finite in their replay too
    skipped_steps: list[int] = []  # filled in by Weft
    accept_lost_state: bool = False  # a restored run that computes something else continues with a warning
    pinned_options: dict[str, Any] = {}  # the numeric task options that a restarted job keeps; filled in by Weft
    attack: str = "none"  # what Byzantine workers send, for testing robust aggregation
    attackers: int = 0  # the number of Byzantine workers or clients, counted from the last
    trace: bool = False  # record spans and write trace.json at the end
    tensorboard: bool = False
    track: str = ""  # comma-separated experiment trackers
    metrics_port: int = -1  # the port for Prometheus metrics; 0 picks a free port, and -1 disables them
    insecure: bool = False
    key: str = ""  # the path of the shared encryption key
    check_equivalence: int = 0  # the number of steps to compare with a single process before the run
    tolerance: float | None = None  # for that comparison; None chooses it by dtype
    cluster: str = "local"
    faults: list[dict[str, Any]] = []
    measured: Measurements | None = None  # filled in by Weft, not by the user
    auto: AutoLayout | None = None  # set with --pattern auto
    sampling: Sampling | None = None  # filled in by Weft if the task has a sampler
    # The smallest size for which model parallelism makes another micro-batch, or gathers a model block by block. It is
    # stored because it changes the order of summation. 0 splits regardless of size.
    grain_bytes: int = GRAIN_BYTES

    # See job/fitted_settings.py.
    defaulted: list[str] = []  # the settings that have a value here although the user has not set them
    fitted: list[str] = []  # those that Weft has changed to fit the run in memory

    # See job/task_defaults.py.
    unset: list[str] = []  # the settings that the task may still choose, besides the batch and the length
    task_settings: TaskSettings | None = None

    # The order in which the gradients become ready, as ranges of parameter indices, such as "9-2 0 1". It is None until
    # a preflight of ``allreduce`` has recorded it.
    gradient_order: str | None = None
    # Whether the validation batches are the same for any number of workers. It is None until a preflight has found out
    # if the loss compares examples.
    fixes_validation_batches: bool | None = None
    # Whether the run began under a release that only warned of a difference from one process. It then continues as if
    # its task had declared each such difference.
    accepts_differences: bool = False
    # What has changed in Weft since the run last trained. Its next resume reports and clears these (see migrations.py).
    upgrades: list[str] = []

    @property
    def pattern_name(self) -> str:
        return short_name(self.pattern)

    @property
    def available_workers(self) -> int:
        """The number of workers that the machines offer. ``--pattern auto`` may use fewer."""
        return self.auto.workers if self.auto else self.workers

    @property
    def idle_hosts(self) -> tuple[int, ...]:
        """The positions of the hosts that ``--pattern auto`` does not use."""
        if self.auto is None or self.workers == self.auto.workers:
            return ()
        return tuple(self.auto.idle)

    @property
    def is_on_one_host(self) -> bool:
        """Whether ``--pattern auto`` leaves all hosts but one idle."""
        return self.auto is not None and 0 < len(self.idle_hosts) == len(self.auto.hosts) - 1

    @property
    def is_balanced_by_weft(self) -> bool:
        return self.balance == "auto" and "balance" in self.defaulted

    def is_from_task(self, setting: str) -> bool:
        return self.task_settings is not None and setting in self.task_settings.chosen

    @property
    def ends_with_best(self) -> bool:
        return self.task_settings is not None and self.task_settings.ends_with_best and bool(self.keep_best)

    @property
    def pipeline_choice(self) -> PipelineChoice | None:
        return self.measured.pipeline if self.measured else None

    def with_pipeline_choice(self, choice: PipelineChoice) -> Config:
        assert self.measured is not None
        return msgspec.structs.replace(self, measured=msgspec.structs.replace(self.measured, pipeline=choice))

    @property
    def fixed_eval_batch(self) -> int:
        """The size of a validation batch, or 0 if it follows from the size of a micro-batch."""
        return self.eval_batch or (self.batch if self.fixes_validation_batches else 0)

    @property
    def copy_folder(self) -> str:
        return "" if is_url(self.checkpoint_copy) else self.checkpoint_copy

    def without_pickle(self) -> Config:
        """Return a copy without the pickled task.

        Unpickling can run arbitrary code, so Weft never stores the pickle in a file or sends it over a network.
        """
        return msgspec.structs.replace(self, task=msgspec.structs.replace(self.task, pickled=b""))

    def remember_secrets(self) -> None:
        """Let this process keep the secrets in the options out of its errors, logs and checkpoints."""
        remember_secrets(self.task.options)
        remember_secrets(self.pattern_options, "pattern.")

    def steps_per_epoch(self, num_examples: int) -> int:
        """Return the number of global batches in an epoch, including a short last batch."""
        if self.sampling is not None and self.sampling.epoch_steps:
            return self.sampling.epoch_steps[0]
        return ceil_div(num_examples, self.batch)

    def epoch_lengths(self, num_examples: int | None) -> Sampling:
        """Return the planned lengths of the epochs, with or without a sampler."""
        steps = [self.steps_per_epoch(num_examples)] if num_examples else []
        return self.sampling or Sampling(batch=self.batch, epoch_steps=steps)

    def total_steps(self, num_examples: int | None) -> int:
        """Return the length of the run in steps. ``num_examples`` may be None only if ``steps`` is set."""
        if self.steps is not None:
            return self.steps
        if self.sampling is not None and self.sampling.epoch_steps:
            return max(1, round(self.sampling.steps_in(self.epochs or 1)))
        assert num_examples is not None
        return max(1, round((self.epochs or 1) * self.steps_per_epoch(num_examples)))


_NOT_SETTINGS = {
    "task",
    "pattern",
    "pattern_options",
    "cluster",
    "faults",
    "measured",
    "auto",
    "sampling",
    "skipped_steps",
    "pinned_options",
    "grain_bytes",
    "defaulted",
    "fitted",
    "unset",
    "task_settings",
    "format",
    "gradient_order",
    "fixes_validation_batches",
    "accepts_differences",
    "upgrades",
}
#: Fields that a user sets by the same name, as an option of a command or an argument of ``weft.run``.
SETTING_NAMES = tuple(name for name in Config.__struct_fields__ if name not in _NOT_SETTINGS)

#: The settings that are the same for all runs of a comparison.
COMPARISON_SETTINGS = (
    "workers",
    "steps",
    "epochs",
    "batch",
    "seed",
    "dtype",
    "device",
    "partition",
    "threads",
    "loaders",
    "deadline_s",
)
#: The settings of `weft chaos`. The others change the failure policy, depend on timing, or cannot serve two runs.
CHAOS_SETTINGS = (
    *COMPARISON_SETTINGS,
    *("link", "collective", "save_every", "eval_every", "keep_best", "stop_early", "min_workers"),
    *("hosts", "env", "insecure", "accept_lost_state"),
)

CHECKED_STEPS = 3  # the default for a bare --check-equivalence


def is_reference(pattern: str) -> bool:
    """Return True if ``pattern`` names a user's file or module instead of a built-in pattern."""
    return ":" in pattern or pattern.endswith(".py")


def short_name(pattern: str) -> str:
    """Return a pattern's name for display. For a reference, it is the name of the class."""
    return pattern.rpartition(":")[2]


def part_of(rank: int) -> str:
    """Return the name of the checkpoint part that ``rank`` writes."""
    return f"worker-{rank}"


COMMON_PART = part_of(0)  # holds the state that is identical on all workers
