"""The plan of a run: its processes, network traffic, and predicted time and memory.

The plan is plain data. It is printed before the first step and saved in the run folder.
"""

from __future__ import annotations

from typing import Any

import msgspec


class MemberPlan(msgspec.Struct, frozen=True, kw_only=True):
    role: str
    member: int
    device: str
    does: str  # a one-sentence description of the role
    examples_per_step: int
    memory: dict[str, int]  # predicted bytes by purpose: parameters, gradients, optimizer, activations, buffers


class LinkPlan(msgspec.Struct, frozen=True, kw_only=True, rename={"transport": "carrier"}):
    members: str  # the endpoints, such as "worker 0 -> worker 1" or "4 workers"
    transport: str
    bytes_per_step: int  # sent by one process
    what: str  # the payload, such as "gradients (float32)"
    group: str = "world"  # the process group that uses the link


class Alternative(msgspec.Struct, frozen=True, kw_only=True):
    """The predicted cost of another pattern or worker count, with the same global batch."""

    pattern: str
    workers: int
    options: list[str] = []  # pattern options, as "key=value"
    step_s: float
    bytes_on_host: int  # total memory of its workers on one host


class StepPlan(msgspec.Struct, frozen=True, kw_only=True):
    seconds: dict[str, float]  # predicted time per step, by phase
    link: str  # the link speed behind the prediction, such as "link 16 Gbit/s assumed"
    alternatives: list[Alternative] = []  # candidates for the plan's advice
    tried_s: float = 0.0  # step time measured in a trial before the run, or 0 if there was none

    @property
    def whole_s(self) -> float:
        """The total predicted time per step, in seconds."""
        return sum(self.seconds.values())


class LayoutPlan(msgspec.Struct, frozen=True, kw_only=True):
    """A candidate of ``--pattern auto``."""

    name: str
    reason: str  # why it was dropped, if it was
    step_s: float
    job_s: float  # the time of all remaining steps, validations and saves
    memory_bytes: int  # of one worker; 0 if it has had no preflight, so that the times are lower bounds
    fits: bool


class Decision(msgspec.Struct, frozen=True, kw_only=True):
    """The outcome of ``--pattern auto``."""

    flags: str  # that repeat the choice
    layouts: list[LayoutPlan]  # the chosen one comes first
    idle_hosts: int
    is_untested: bool  # the predictions are for GPUs
    idle_names: list[str] = []  # empty if only the first host trains


class Plan(msgspec.Struct, frozen=True, kw_only=True):
    task: str
    pattern: str
    tier: str
    #: The pattern's design in five entries: where parameters are stored, which processes communicate, when they do,
    #: what they send, and how updates are combined.
    answers: dict[str, str]
    cluster: str
    steps: int
    epochs: float | None  # None for a stream of unknown length
    batch: int
    num_parameters: int
    num_trainable: int
    train_examples: int | None
    test_examples: int
    dtype: str
    members: list[MemberPlan]
    host_memory: dict[str, int] = {}  # predicted bytes of main memory on the first host, by purpose
    links: list[LinkPlan]
    step: StepPlan | None = None  # None if the pattern does not predict its step time
    decision: Decision | None = None  # if --pattern auto has chosen the layout for this launch
    checkpoints: str  # the checkpoint policy, as text
    learning_rate: str = ""  # its values at the start, the peak and the end, as text; empty if unknown
    advice: str = ""  # shown first if fewer workers are predicted to be faster
    period: int = 1  # steps between two points at which all replicas are equal
    fitting: dict[str, Any] = {}  # options that suit a run of this length better than the defaults
    metric_goals: dict[str, str] = {}  # whether each metric is minimized or maximized, where known
    choices: dict[str, str] = msgspec.field(default_factory=dict)  # how each "auto" setting was resolved, and why
    notes: list[str] = msgspec.field(default_factory=list)  # policies that apply to this model
    config: dict[str, Any] = msgspec.field(default_factory=dict)


class LayoutEstimate(msgspec.Struct, frozen=True, kw_only=True):
    """A layout on planned hardware, with its fastest settings that fit, or else with those that need the least."""

    name: str
    fits: bool
    fitted: dict[str, Any]  # the settings that Weft has chosen for it
    arguments: dict[str, Any]  # of ``weft.run``, besides the task and its options
    gpu_memory: dict[str, int]  # the bytes on the fullest GPU, by purpose
    host_bytes: int  # of main memory on one host, without snapshots
    sent_bytes: int  # by one worker in a step
    step_s: float | None  # None if the loss cannot be traced
    job_s: float | None  # with the validations

    @property
    def gpu_bytes(self) -> int:
        return sum(self.gpu_memory.values())


class HardwarePlan(msgspec.Struct, frozen=True, kw_only=True):
    """The answer of ``weft.explain``.

    Attributes:
        room_bytes: What a worker may use of its GPU's memory.
        layouts: Those that fit come first, starting with the fastest.
        rejected: The reason for each layout that the task or the settings rule out.
        missing: What could not be traced, and why. The memory is then a lower bound.
        min_gpus: The fewest such GPUs on which the task fits without offloading. It is set only if these are too few,
            and if some number is enough.
        command: The `weft run` command for the best layout, or "" if none fits.
    """

    task: str
    hardware: str
    room_bytes: int
    num_parameters: int
    batch: int
    steps: int
    layouts: list[LayoutEstimate]
    rejected: dict[str, str]
    missing: list[str]
    advice: str
    min_gpus: int | None
    notes: list[str]
    command: str

    @property
    def best(self) -> LayoutEstimate | None:
        """The fastest layout that fits, if any."""
        return next((layout for layout in self.layouts if layout.fits), None)
