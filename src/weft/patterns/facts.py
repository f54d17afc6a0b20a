"""What the preflight has found out about a task, as plain values that travel between processes. No torch here."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Any

import msgspec

from weft.config import Settled
from weft.cost import LinkSpeed, StepCost
from weft.data.shards import Index
from weft.utils.run_origin import Sample


class ParamFact(msgspec.Struct, frozen=True):
    name: str
    shape: tuple[int, ...]
    dtype: str
    nbytes: int
    trainable: bool
    sparse: bool


class BufferFact(msgspec.Struct, frozen=True):
    """``running``: changed by a training step (BatchNorm's statistics)."""

    name: str
    dtype: str
    nbytes: int
    running: bool


class Casting(msgspec.Struct, frozen=True, kw_only=True):
    """To which type the floating-point numbers of batches and model are cast (chosen in patterns/preflight/dtypes.py), and what stays as the task made it."""

    dtype: str = "float32"
    inputs: list[str] = []  # names of a batch's tensors that stay
    model: list[str] = []  # parameters and buffers that stay


class TensorFacts(msgspec.Struct, frozen=True, kw_only=True):
    """How a model's tensors can be cut over workers, as a dry run has shown (patterns/model_parallel/tensor/partition_plan.py)."""

    styles: dict[str, str]  # by module: column, row, embedding, head
    parameters: list[str]  # those that are cut
    within: list[str] = []  # whole ones whose gradients come in parts, or as sums that are still to be made
    exchanged: int  # bytes that a step all-reduces, forward and backward, for one share
    gathered: int = 0  # of one worker's parts, bytes that it gathers
    scattered: int = 0  # bytes of whose sums each worker keeps its part
    exchanges: int
    degree: int = 1  # workers over which they were cut
    compute_s: float = 0.0  # of forward and backward on one of these, alone, for one share; 0: nobody asked
    activation_bytes: int  # on one worker, for one share
    left: dict[str, str] = {}  # large modules that stay whole, and why
    parted: list[str] = []  # blocks whose result is in parts: no pipeline can be cut after them
    spread: list[
        str
    ] = []  # rows whose result each worker has a part of, by the last dimension but one (the sequence's)
    entered: list[str] = []  # blocks that may be given what is whole, and go on with parts
    joined: list[str] = []  # blocks after which it is whole again

    def in_words(self) -> list[str]:
        """For the plan."""
        by_style: dict[str, list[str]] = {}
        for name, style in self.styles.items():
            by_style.setdefault(style, []).append(name)
        words = {
            "column": "cut by columns",
            "row": "cut by rows",
            "embedding": "embeddings cut by rows",
            "head": "head cut by classes",
        }
        result = [f"{words[style]}: {summed_up(names)}" for style, names in by_style.items()]
        if self.spread:
            result.append(
                f"cut by the sequence, from row to column: what {summed_up(self.spread)} make; whole again after {summed_up(self.joined)}"
            )
        reasons: dict[str, list[str]] = {}
        for name, why in self.left.items():
            reasons.setdefault(why, []).append(name)
        return result + [f"whole on every worker: {summed_up(names)} ({why})" for why, names in reasons.items()]


class ItemFact(msgspec.Struct, frozen=True, kw_only=True):
    """What a part of a model between two possible cuts takes for one micro-batch."""

    name: str
    forward_s: float
    input_gradient_s: float
    weight_gradient_s: float  # of a whole backward, with the one above
    split_s: float = 0.0  # what it takes more in two
    output_bytes: int
    activation_bytes: int


class PipelineFacts(msgspec.Struct, frozen=True, kw_only=True):
    """Where a model can be cut into stages (patterns/model_parallel/pipeline/stage_runner.py)."""

    items: list[ItemFact]
    uses: dict[str, list[int]]  # at which items each parameter and buffer is used
    made_of: list[Any]  # by block: what it returns, as stage_runner.made_of describes it
    loss_aside: bool = False  # the task's evaluate does not give the loss: it takes a pass of its own
    examples: int  # of a micro-batch as it was measured
    microbatches: int = 0  # of a share
    unsplit: str = ""  # why its backward cannot be split; empty: it can
    recurrent: list[int] = []  # blocks that carry state through time, if there are any
    chunks: list[int] = []  # time steps in each chunk, as measured; none: a sequence is taken whole
    speeds: dict[str, LinkSpeed] = {}  # measured, by the name of a channel
    settled: Settled | None = None  # what was chosen; None: nothing yet

    @property
    def through_time(self) -> range:
        """The blocks that take one time chunk after the other."""
        return range(self.recurrent[0], self.recurrent[-1] + 1) if self.chunks else range(0)

    @property
    def shares(self) -> list[list[float]]:
        """By item, the part of its micro-batch that it computes at each time chunk: what comes before those blocks all at the first, what comes
        after them all at the last. None: there are no chunks."""
        if not self.chunks:
            return []
        inside, num = self.through_time, len(self.chunks)
        first, last = [1.0] + [0.0] * (num - 1), [0.0] * (num - 1) + [1.0]
        even = [steps / sum(self.chunks) for steps in self.chunks]
        return [even if k in inside else first if k < inside.start else last for k in range(len(self.items))]


def summed_up(names: Iterable[str]) -> str:
    """ "blocks.*.up, blocks.*.down": names that differ in their numbers alone, once."""
    return ", ".join(dict.fromkeys(re.sub(r"(?<=\.)\d+(?=\.|$)", "*", name) for name in names))


class OptimizerFacts(msgspec.Struct, frozen=True, kw_only=True):
    name: str = ""  # of its class
    state_bytes: int = 0
    is_elementwise: bool = False  # known to update each element independently
    is_random: bool = False  # its step samples random numbers
    has_momentum: bool = False  # it steps by a running sum or mean of gradients, like SGD with momentum and Adam
    #: Its first moment, if that can be applied before the exchange instead (see ``preflight.optimizer.momentum_before``).
    momentum: tuple[float, bool] | None = None
    why_no_momentum: str = ""
    #: The update after which the learning rate is at most half of its peak. None if it never is.
    lr_drop_step: int | None = None


class SideEffects(msgspec.Struct, frozen=True, kw_only=True):
    """Unusual writes by the task's code, which some patterns reject. Each is a phrase for messages, or empty."""

    writes_parameter: str = ""  # a method of the task writes to a parameter
    changes_parameter: str = ""  # the loss leaves a parameter with other values
    moves_parameter: str = ""  # creating the optimizer gives a parameter new storage
    reassigns_parameter: str = ""  # the optimizer's step does that, with p.data = ...
    freezes_parameter: str = ""  # the loss freezes a parameter
    sets_optimizer_option: str = ""  # the loss sets one, such as the learning rate


class AllReduceFacts(msgspec.Struct, frozen=True, kw_only=True):
    #: Why the workers of a host cannot share one optimizer step. It is empty if they can.
    why_not_shared_step: str = "not looked at"


class FederatedFacts(msgspec.Struct, frozen=True, kw_only=True):
    client_examples: list[int] = []  # the number of training examples of each client
    evaluated_clients: int = 0  # clients that also have validation examples
    personal_params: list[str] = []  # parameters that each client keeps to itself
    is_tensor_dataset: bool = False  # the training set is a TensorDataset with the default collation
    why_not_vectorized: str = ""  # empty if clients can be trained with vmap, or if that was not checked


class ShardingFacts(msgspec.Struct, frozen=True, kw_only=True):
    block_bytes: dict[str, int] = {}  # parameter bytes, by block
    why_not_deferred: str = ""  # why a worker must build the full model before it keeps its shard, if it must


class Facts(msgspec.Struct, frozen=True, kw_only=True):
    """What one trial step taught about the task, before any worker starts."""

    params: list[ParamFact]
    buffers: list[BufferFact]
    train_examples: int | None  # None: a stream that does not tell its length
    test_examples: int
    activation_bytes: int
    sums: dict[str, tuple[int, ...]]  # shapes of what the task's evaluation adds up, by name
    metric_goals: dict[str, str] = {}  # which way each metric gets better: min, max, or not known
    schedule_metric: str = ""  # the held-out metric that the task's schedule watches, if it goes by one
    notes: dict[str, float]
    device: str
    why_device: str = ""  # for the plan
    gpus: int = 0  # that the preflight's process sees
    indexes: dict[str, Index] = {}  # of what is sharded: "training", "held-out"
    samples: list[Sample] = []  # of the training set, to know it again
    about_data: list[str] = []  # how it streams, in words, for the plan
    warnings: list[str] = []  # what is probably not as the user means it
    about_loss: str = ""  # of these, why the loss of a batch is not the mean of its parts' losses
    owned: list[int] = []  # training examples of each worker, where shards make them unequal
    least_examples: int = 1  # in a training batch: 2 if BatchNorm fails on a single example
    casting: Casting = Casting()
    evaluates_with_gradients: bool = False  # the task takes a gradient itself, also in evaluation

    between_hosts: bool = False  # workers talk over a network
    hosts: list[list[int]] = []  # the workers on each, who share its cores, memory and GPUs; empty: nobody looked
    cores: float = 1.0  # of a host, in such as a worker's threads take
    memory_left: int = 0  # bytes of this machine or container, before any worker starts; 0: nobody looked
    step_s: float = 0.0  # of one worker's share, computing alone; 0: nobody asked
    optimizer_s: float = 0.0  # of that, in the optimizer
    step_cost: StepCost | None = None  # how a step's seconds grow with its examples; None: it was not timed
    speed: LinkSpeed | None = None  # of the slowest way between two workers, if it was measured

    optimizer: OptimizerFacts = OptimizerFacts()
    side_effects: SideEffects = SideEffects()
    allreduce: AllReduceFacts = AllReduceFacts()
    federated: FederatedFacts = FederatedFacts()
    sharding: ShardingFacts = ShardingFacts()
    tensor: TensorFacts | None = None  # of a pattern that cuts tensors
    pipeline: PipelineFacts | None = None  # of a pattern that cuts the model into stages
    unsaved: str = ""  # what training changes and this pattern's checkpoints do not hold, in words

    @property
    def running(self) -> list[BufferFact]:
        """Buffers that a training step writes to (BatchNorm's statistics)."""
        return [b for b in self.buffers if b.running]

    @property
    def running_bytes(self) -> int:
        return sum(b.nbytes for b in self.running)

    @property
    def per_host(self) -> int:
        """Workers on the host that has the most; 0: nobody looked."""
        return max(map(len, self.hosts), default=0)

    @property
    def together(self) -> list[list[int]]:
        """Workers who need no network to talk to each other."""
        if self.between_hosts and len(self.hosts) == 1:  # one machine, on which each has a network of its own
            return [[rank] for rank in self.hosts[0]]
        return self.hosts

    @property
    def gradient_bytes(self) -> dict[str, int]:
        """Dense gradients by dtype: what a step exchanges."""
        result: dict[str, int] = {}
        for p in self.params:
            if p.trainable and not p.sparse:
                result[p.dtype] = result.get(p.dtype, 0) + p.nbytes
        return result
