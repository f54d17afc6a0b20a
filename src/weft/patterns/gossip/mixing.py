"""A gossip peer's model, and the rounds in which it is averaged with its neighbors. See pattern.py for the rules."""

from __future__ import annotations

import math
import statistics
import zlib
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from torch import Tensor

from weft.codecs.spec import NONE, parse
from weft.comm.collectives import as_bytes
from weft.comm.link import SoloLink, all_gather_object
from weft.config import part_of
from weft.data.sampler import Draw
from weft.errors import CommError, TaskError
from weft.patterns.aspects import OWN
from weft.patterns.gossip.compressed_mixing import CompressedMixing, compressible_names
from weft.patterns.gossip.gradient_tracking import TrackedGradient
from weft.patterns.gossip.outer_step import OuterStep
from weft.patterns.gossip.robust_mixing import RobustMixing
from weft.patterns.gossip.simulated_network import SimulatedNetwork
from weft.patterns.training.attributes.saved_attributes import ATTRIBUTES
from weft.patterns.training.byzantine import ByzantineWorkers
from weft.patterns.training.exchange import PeriodicExchange, WorkerModel
from weft.patterns.training.flat_buffers import FlatBuffers, all_finite
from weft.patterns.training.gradient_all_reduce import GradientAllReduce
from weft.patterns.training.optimizers.optimizer_state import load_optimizer_state_by_name
from weft.patterns.training.optimizers.outer_optimizer import Outer
from weft.patterns.training.pictures import emit_picture, has_picture
from weft.patterns.training.replica import Replica
from weft.patterns.update import Update, multiply

if TYPE_CHECKING:
    from weft.patterns.context import Resume
    from weft.patterns.gossip.pattern import Gossip

#: Extra validation metrics: the peers' RMS distance from the mean model relative to its norm, the fraction of skipped
#: local batches, and the simulated time.
DISTANCE, SKIPPED, SIMULATED = "distance", "skipped", "simulated_s"


class PeerModel(WorkerModel):
    """A peer's model, together with the state that gossip training needs.

    During evaluation and checkpointing, the model temporarily holds the mean of all peers, and the peer's local values
    are kept in ``own``. At all other times, ``own`` is None.
    """

    own: Mapping[str, Tensor] | None = None
    #: The metrics from the last global average.
    of_all: Mapping[str, float] = {}
    #: The run-wide process number of each rank, if the membership can change.
    members: Sequence[int] = ()
    #: Until this step, the peer skips its batches to catch up with the others.
    skips_to = 0
    skipped_steps = 0.0
    #: The simulated time spent computing and waiting for messages.
    clock_s = 0.0

    @property
    def skips(self) -> bool:
        return self.step < self.skips_to

    def mixed(self) -> dict[str, Tensor]:
        """Return the tensors that peers mix: trainable parameters and floating-point running buffers."""
        params = {name: p.detach() for name, p in self.params.items()}
        return params | {name: b for name, b in self.running.items() if b.is_floating_point()}

    def integers(self) -> dict[str, Tensor]:
        """Return the non-floating-point running buffers.

        Evaluation and checkpoints use their maximum over all peers.
        """
        return {name: b for name, b in self.running.items() if not b.is_floating_point()}

    @torch.no_grad()
    def restore_local_model(self) -> None:
        if self.own is not None:
            for name, tensor in (self.mixed() | self.integers()).items():
                tensor.copy_(self.own.get(name, tensor))  # older checkpoints have no integers
            self.own = None


class Peer(PeerModel, Replica):
    """A gossip peer that trains a ``Task`` in Weft's own loop."""

    why_buffers_fixed = "the buffers that peers mix were determined before training"

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        #: Recorded now, because training may replace modules.
        self.module_classes = {name: type(module).__name__ for name, module in self.model.named_modules()}

    def gradients(self) -> Update:
        self.restore_local_model()
        return super().gradients()

    def _compute(self, draw: Draw) -> tuple[float, float, float]:
        return (0.0, 0.0, 0.0) if self.skips else super()._compute(draw)

    def step_optimizer(self) -> None:
        self.clock_s += self.seconds
        if self.skips:
            self.skipped_steps += 1
        else:
            super().step_optimizer()

    def meta(self) -> dict[str, Any]:
        return super().meta() | {"peers": [self.skipped_steps, self.of_all.get(SIMULATED, 0.0)]}

    def load(self, state: Mapping[str, Any], meta: Mapping[str, Any]) -> None:
        super().load(state, meta)
        self.skipped_steps, self.clock_s = meta.get("peers", (0.0, 0.0))

    def draw(self) -> None:
        """Emit the task's picture for the report, rendered with this peer's local model instead of the mean model."""
        if not has_picture(self.task):
            return
        tensors = list(self.mixed().values())
        mean = [tensor.clone() for tensor in tensors]
        if self.own is not None:
            torch._foreach_copy_(tensors, [self.own[name] for name in self.mixed()])
        emit_picture(self.ctx, self.task, self.model)
        torch._foreach_copy_(tensors, mean)

    def evaluate(self) -> dict[str, float]:
        return {**super().evaluate(), **self.of_all}


class Confirmation(NamedTuple):
    """The values that each peer shares after a global average, to verify the result and compute metrics.

    Attributes:
        away: The squared distance between the peer's local model and the mean model.
        digest: A checksum of the peer's copy of the mean model.
    """

    away: float | None  # JSON has no NaN
    digest: int
    skipped_steps: float
    clock_s: float


class Mixing(PeriodicExchange):
    every: int
    is_global = False

    def __init__(self, replica: PeerModel, pattern: Gossip) -> None:
        ctx = replica.ctx
        self.replica, self.link, self.every, self.rule = replica, replica.link, pattern.every, pattern.rule
        self.rule_before_step = self.rule if self.rule in ("dpsgd", "tracking") else ""
        self.alone = GradientAllReduce(replica, SoloLink(), [ctx.rank])
        self.tracked: TrackedGradient | None = None
        replica.averaged_over = 1
        if ctx.world == 1:
            return
        self.writers = range(ctx.world)
        self.graph = pattern.graph_of(ctx.world, ctx.config)
        self.network = SimulatedNetwork(replica.seed, pattern.drop, pattern.delay, one_way=self.rule == "push-sum")
        #: By rank, the number of exchanges and the total weight that it has contributed since the last global average.
        self.contributed: dict[int, tuple[int, float]] = {}
        compress = pattern.compress != NONE
        first = compressible_names(replica.mixed()) if compress else ()
        self.flat = FlatBuffers(replica.mixed(), SoloLink(), first)  # the communication buffers
        if self.rule == "tracking":
            self.tracked = TrackedGradient(replica.params)
        self.weight = 1.0  # the push-sum weight, whose mean over peers is 1
        self.liars = ByzantineWorkers.among_workers(ctx.config)
        self.robust: RobustMixing | None = None
        if pattern.combine.robust or self.liars:
            self.robust = RobustMixing(self.link, pattern.combine, self.liars)
        #: ``last`` holds the model after the previous round, if the options need it.
        steps_on = pattern.outer != Outer()
        is_needed = self.robust is not None or self.rule == "push-sum" or steps_on
        self.last = FlatBuffers(replica.mixed(), SoloLink(), first) if is_needed else None
        self.outer: OuterStep | None = None
        if steps_on:
            assert self.last is not None
            names = list(replica.params)
            last, mixed = ([flat.views[name] for name in names] for flat in (self.last, self.flat))
            self.outer = OuterStep(pattern.outer, names, last, mixed)
        self.compressed: CompressedMixing | None = None
        if compress:
            self._fill()
            spec = parse(pattern.compress)
            self.compressed = CompressedMixing(
                self.link, self.flat, spec, pattern.consensus_step_size(spec), replica.seed
            )
        #: A ring buffer that flags the rounds after which a peer has requested a stop.
        self.stops = torch.zeros(self.graph.rounds_to_spread, dtype=torch.float64, device=ctx.device)
        self.rebase()

    def gradients(self, update: Update) -> Update:
        replica = self.replica
        update = self.alone.gradients(update)
        if self.link.world == 1:
            return update
        # Scale so that the mean over peers equals the mean over all examples, even if local batch sizes differ.
        multiply(update.tensors(), replica.total_examples * self.link.world / replica.report.examples)
        if self.tracked is not None:
            update = self.tracked.follow(update)
        if self.rule == "dpsgd" and (replica.step + 1) % self.every == 0:
            self.mix((replica.step + 1) // self.every - 1)
        return update

    def parameters(self, step: int) -> None:
        if self.link.world > 1 and self.rule != "dpsgd" and step % self.every == 0:
            self.mix(step // self.every - 1)

    @torch.no_grad()
    def mix(self, number: int) -> None:
        """Average this peer's model with its neighbors' models. ``number`` is the index of the round, starting at 0."""
        rank = self.link.rank
        self._fill()
        if self.replica.ctx.stop_requested():
            self.stops[(number - 1) % len(self.stops)] = 1.0  # all peers have the flag when this slot is next due
        takes, gives = self.network.neighbors(self.graph, rank, number)
        if self.network.drop or self.network.delay_s:
            self._simulate(number)
        if self.robust is not None:
            assert self.last is not None
            self.link.mix([self.stops], takes, gives)
            takes = self.robust.mix(self.flat.buffers, self.last.buffers, takes, gives)
        elif self.compressed is not None:
            self.compressed.mix(number, [self.stops], takes, gives)
        else:
            weight = torch.tensor([self.weight], dtype=torch.float64, device=self.stops.device)
            tracked = self.tracked.mean.buffers if self.tracked is not None else []
            self.link.mix([self.stops, weight, *self.flat.buffers, *tracked], takes, gives)
            if self.rule == "push-sum":
                self.weight = weight.item()
                multiply(self.flat.buffers, 1 / self.weight)
        if self.outer is not None:
            self.outer.step()
        self._take()
        self.rebase()
        self._count(takes)
        self.stops = (self.stops > 0).double()
        due = number % len(self.stops)
        self.stop = bool(self.stops[due])
        self.stops[due] = 0.0

    def _simulate(self, number: int) -> None:
        """Advance the simulated clock to the time at which the last message of round ``number`` arrives.

        Neighbors also exchange their stop flags here. All edges of the round are used, even those with simulated
        message loss.
        """
        rank, replica = self.link.rank, self.replica
        own = torch.cat([self.stops, self.stops.new_tensor([replica.clock_s])])
        heard = self.link.collect(own, self.graph.takes(rank, number), self.graph.gives(rank, number))
        for sender, told in heard.items():
            self.stops += told[:-1]
            replica.clock_s = max(replica.clock_s, float(told[-1]) + self.network.seconds(sender, rank, number))

    def _count(self, takes: Mapping[int, float]) -> None:
        for rank in takes.keys() - {self.link.rank}:
            exchanges, weight = self.contributed.get(rank, (0, 0.0))
            self.contributed[rank] = exchanges + 1, weight + takes[rank]

    @torch.no_grad()
    def flush(self) -> None:
        """Load the mean of all peers' models for evaluation or checkpointing.

        This peer's own values are kept in ``replica.own``, so that training can continue from them.
        """
        replica = self.replica
        if self.link.world == 1 or replica.own is not None:
            return
        own = {name: tensor.clone() for name, tensor in (replica.mixed() | replica.integers()).items()}
        self._global_average()
        replica.own = own
        if integers := list(replica.integers().values()):
            self.link.all_reduce(integers, op="max")
        self._tell(self._confirm(own))

    def _tell(self, digest: int) -> None:
        replica = self.replica
        members = replica.members or range(self.link.world)
        taken = [[members[rank], *counted] for rank, counted in sorted(self.contributed.items())]
        self.contributed.clear()
        replica.ctx.emit("mixed", at=replica.step, taken=taken, digest=f"{digest:08x}")
        if self.link.rank == 0:
            replica.ctx.emit(
                "agreed", at=replica.step, peers=len(members), distance=replica.of_all[DISTANCE], digest=f"{digest:08x}"
            )

    @torch.no_grad()
    def take_mean(self, share: float) -> None:
        """Permanently replace every peer's model with a weighted mean of all models.

        ``share`` is this peer's weight.
        """
        if self.link.world == 1:
            return
        self._global_average(share * self.link.world)
        self.rebase()
        if self.compressed is not None:
            self.compressed.begin()
        self._confirm(self.flat.views)

    def is_due(self, step: int) -> bool:
        return step % self.every == 0

    def average(self) -> None:
        self.take_mean(1 / self.link.world)

    def announce_model(self) -> None:
        if self.compressed is not None:
            self.take_mean(float(self.link.rank == 0))

    def _global_average(self, weight: float = 1.0) -> None:
        """Average the models of all peers. ``weight`` is this peer's relative weight, whose mean over peers is 1."""
        self._fill()
        if self.robust is not None:
            self.robust.mean_of_all(self.flat.buffers)
        else:
            if weight != 1.0:
                multiply(self.flat.buffers, weight)
            self.link.all_reduce(self.flat.buffers)
            multiply(self.flat.buffers, 1 / self.link.world)
        self._take()

    def _confirm(self, own: Mapping[str, Tensor]) -> int:
        """Verify that all peers hold the same model, record how far apart they were, and return the checksum."""
        replica = self.replica
        away = math.fsum(_square(own[name] - mean) for name, mean in self.flat.views.items())
        digest = 0
        for flat in self.flat.buffers:
            digest = zlib.crc32(as_bytes(flat.cpu()), digest)
        mine = Confirmation(away, digest, replica.skipped_steps, replica.clock_s if self.network.delay_s else 0.0)
        confirmations = [Confirmation(*each) for each in all_gather_object(self.link, mine)]
        if len(digests := {each.digest for each in confirmations}) > 1:
            raise CommError(
                f"All peers should hold the same model after the global average, but they hold {len(digests)} "
                f"different models. The peers reported {confirmations}.",
                (),
            )
        norm = math.fsum(map(_square, self.flat.buffers))
        honest = [
            math.nan if each.away is None else each.away
            for rank, each in enumerate(confirmations)
            if rank not in self.liars.members
        ]
        replica.of_all = found = {DISTANCE: math.sqrt(statistics.fmean(honest) / norm) if norm else 0.0}
        replica.skipped_steps = statistics.fmean(each.skipped_steps for each in confirmations)
        if self.rule == "adpsgd":
            found[SKIPPED] = replica.skipped_steps / max(1, replica.step)
        if self.network.delay_s:
            found[SIMULATED] = replica.clock_s = max(each.clock_s for each in confirmations)
        return digest

    def _fill(self) -> None:
        """Copy the model to the communication buffers.

        With push-sum, the buffers instead receive the previous round's model times the push-sum weight, plus the local
        update since that round. Raise TaskError if a parameter is not finite, unless robust mixing is in use.
        """
        torch._foreach_copy_(list(self.flat.views.values()), list(self.replica.mixed().values()))
        if (
            self.robust is None
            and not all_finite(self.flat.buffers)
            and (broken := self.replica.non_finite_parameters())
        ):
            raise TaskError(
                f"Parameter {broken[0]!r} is not finite after step {self.replica.step}, so this peer did not send it. "
                "Check the loss for sqrt, log, norm or division at 0, or lower the learning rate."
            )
        if self.last is not None and self.weight != 1.0:
            torch._foreach_add_(self.flat.buffers, self.last.buffers, alpha=self.weight - 1.0)

    def _take(self) -> None:
        torch._foreach_copy_(list(self.replica.mixed().values()), list(self.flat.views.values()))

    def rebase(self) -> None:
        if self.last is not None:
            torch._foreach_copy_(list(self.last.views.values()), list(self.replica.mixed().values()))

    # -- state

    def own_state(self) -> dict[str, Any]:
        replica = self.replica
        own: dict[str, Any] = {"model": dict(replica.own or {}), "weight": self.weight}
        if self.last is not None:
            own["last"] = dict(self.last.views)
        for name, kept in self._kept().items():
            own[name] = kept.state()
        attributes = replica.attributes.state() if replica.attributes is not None else None
        return {"optimizer": replica.optimizer_state(), ATTRIBUTES: attributes, OWN: own}

    def _kept(self) -> dict[str, TrackedGradient | CompressedMixing | OuterStep]:
        kept = {"tracked": self.tracked, "compressed": self.compressed, "outer": self.outer}
        return {name: each for name, each in kept.items() if each is not None}

    def load(self, resume: Resume) -> None:
        if self.link.world == 1:
            return
        part = resume.parts.get(part_of(self.link.rank), {})  # empty if another pattern saved the checkpoint
        if "optimizer" in part:
            load_optimizer_state_by_name(self.replica.optimizer, self.replica.params, part["optimizer"])
        self.rebase()
        if OWN not in part:
            return
        own, device = part[OWN], self.replica.ctx.device
        self.replica.own = {name: tensor.to(device) for name, tensor in own["model"].items()}
        self.weight = own["weight"]
        if self.last is not None:
            for name, view in self.last.views.items():
                view.copy_(own["last"][name])
        for name, kept in self._kept().items():
            kept.load(own[name])


def _square(tensor: Tensor) -> float:
    return float(torch.linalg.vector_norm(tensor, dtype=torch.float64)) ** 2
