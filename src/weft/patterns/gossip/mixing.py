"""A gossip peer's model, and the rounds in which it is averaged with its neighbors. See pattern.py for the rules."""

from __future__ import annotations

import math
import statistics
import zlib
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from torch import Tensor

from weft.codecs.spec import NONE, parse
from weft.comm.collectives import as_bytes
from weft.comm.complex_values import as_real
from weft.comm.float16 import widened
from weft.comm.link import SoloLink, all_gather_object
from weft.config import part_of
from weft.engine.aspects import PERSONAL_STATE
from weft.engine.gradients.byzantine import ByzantineWorkers
from weft.engine.gradients.flat_buffers import FlatBuffers, all_finite
from weft.engine.optimizers.optimizer_state import load_optimizer_state_by_name
from weft.engine.optimizers.outer_optimizer import Outer
from weft.engine.step.exchange import PeriodicExchange
from weft.engine.training.gradient_all_reduce import GradientAllReduce
from weft.engine.update import Update, multiply
from weft.errors import CommError, TaskError
from weft.patterns.gossip.compressed_mixing import CompressedMixing, compressible_names
from weft.patterns.gossip.gradient_tracking import TrackedGradient
from weft.patterns.gossip.outer_step import OuterStep
from weft.patterns.gossip.peer import DISTANCE, SIMULATED, SKIPPED, PeerModel
from weft.patterns.gossip.robust_mixing import RobustMixing
from weft.patterns.gossip.simulated_network import SimulatedNetwork

if TYPE_CHECKING:
    from weft.engine.context import Resume
    from weft.patterns.gossip.pattern import Gossip


class PeerSummary(NamedTuple):
    """The values that each peer shares after a global average, to verify the result and compute metrics.

    Attributes:
        squared_distance: The squared distance between the peer's local model and the mean model.
        digest: A checksum of the peer's copy of the mean model.
    """

    squared_distance: float | None  # JSON has no NaN
    digest: int
    skipped_steps: float
    clock_s: float


class Mixing(PeriodicExchange):
    """The exchange of synchronous gossip, which averages a peer's model with those of its neighbors."""

    every: int
    is_global = False
    # Optional stages of a round, which the pattern's options enable.
    tracked: TrackedGradient | None = None
    robust: RobustMixing | None = None
    compressed: CompressedMixing | None = None
    outer: OuterStep | None = None
    #: The model after the previous round, if the options need it.
    previous: FlatBuffers | None = None

    def __init__(self, replica: PeerModel, pattern: Gossip) -> None:
        ctx = replica.ctx
        self.replica = replica
        self.link = replica.link
        self.every = pattern.every
        self.rule = pattern.rule
        if self.rule in ("dpsgd", "tracking"):
            self.rule_before_step = self.rule
        self.local = GradientAllReduce(replica, SoloLink(), [ctx.rank])
        if ctx.world == 1:
            return
        self.writers = range(ctx.world)
        self.graph = pattern.graph_of(ctx.world, ctx.config)
        self.network = SimulatedNetwork(
            seed=replica.seed,
            drop=pattern.drop,
            delay_s=pattern.delay,
            one_way=self.rule == "push-sum",
        )
        #: By rank, the number of exchanges and the total weight that it has contributed since the last global average.
        self.contributed: dict[int, tuple[int, float]] = {}

        # Allocate the communication buffers, with the tensors to compress first.
        compress = pattern.compress != NONE
        first = compressible_names(replica.mixed()) if compress else ()
        self.flat = FlatBuffers(replica.mixed(), SoloLink(), first)

        # Create the optional stages.
        if self.rule == "tracking":
            self.tracked = TrackedGradient(replica.params)
        self.weight = 1.0  # the push-sum weight, whose mean over peers is 1
        self.attackers = ByzantineWorkers.among_workers(ctx.config)
        if pattern.combine.robust or self.attackers:
            self.robust = RobustMixing(self.link, pattern.combine, self.attackers)
        has_outer = pattern.outer != Outer()
        if has_outer or self.robust or self.rule == "push-sum":
            self.previous = FlatBuffers(replica.mixed(), SoloLink(), first)
            if has_outer:
                self.outer = OuterStep(
                    pattern.outer,
                    names=list(replica.params),
                    previous=self.previous.views,
                    mixed=self.flat.views,
                )
        if compress:
            self._fill_buffers()
            spec = parse(pattern.compress)
            self.compressed = CompressedMixing(
                self.link,
                self.flat,
                spec,
                pull=pattern.consensus_step_size(spec),
                seed=replica.seed,
            )
        #: A ring buffer that flags the rounds after which a peer has requested a stop.
        self.stop_flags = torch.zeros(
            self.graph.rounds_to_spread,
            dtype=torch.float64,
            device=ctx.device,
        )
        self.rebase()

    def gradients(self, update: Update) -> Update:
        replica = self.replica
        update = self.local.gradients(update)
        if self.link.world == 1:
            return update
        # Scale so that the mean over peers equals the mean over all examples, even if local batch sizes differ.
        scale = replica.total_examples * self.link.world / replica.report.examples
        multiply(update.tensors(), scale)
        if self.tracked is not None:
            update = self.tracked.follow(update)
        if self.rule == "dpsgd" and self.is_due(replica.step + 1):
            self.mix(replica.step // self.every)
        return update

    def after_step(self, step: int) -> None:
        if self.link.world > 1 and self.rule != "dpsgd" and self.is_due(step):
            self.mix(step // self.every - 1)

    @torch.no_grad()
    def mix(self, round_index: int) -> None:
        """Average this peer's model with its neighbors' models. Rounds count from 0."""
        self._fill_buffers()
        if self.replica.ctx.stop_requested():
            # All peers have the flag when this slot is next due.
            slot = (round_index - 1) % len(self.stop_flags)
            self.stop_flags[slot] = 1.0

        # Find the neighbors of this round: the weight of each sender, and the receivers.
        in_weights, receivers = self.network.neighbors(self.graph, self.link.rank, round_index)
        if self.network.drop or self.network.delay_s:
            self._simulate(round_index)

        # Replace the buffers with the weighted mean of the neighborhood. The stop flags are sent along.
        if self.robust is not None:
            assert self.previous is not None
            self.link.mix([self.stop_flags], in_weights, receivers)
            in_weights = self.robust.mix(
                self.flat.buffers,
                previous=self.previous.buffers,
                in_weights=in_weights,
                receivers=receivers,
            )
        elif self.compressed is not None:
            self.compressed.mix(round_index, [self.stop_flags], in_weights, receivers)
        else:
            weight = self.stop_flags.new_tensor([self.weight])
            tensors = [self.stop_flags, weight, *self.flat.buffers]
            if self.tracked is not None:
                tensors += self.tracked.mean.buffers
            self.link.mix(tensors, in_weights, receivers)
            if self.rule == "push-sum":
                self.weight = weight.item()
                multiply(self.flat.buffers, 1 / self.weight)

        # Continue from the mixed model.
        if self.outer is not None:
            self.outer.step()
        self._copy_to_model()
        self.rebase()
        self._count_contributions(in_weights)

        # Stop if a request has had enough rounds to reach every peer.
        self.stop_flags = (self.stop_flags > 0).double()
        due = round_index % len(self.stop_flags)
        self.stop = bool(self.stop_flags[due])
        self.stop_flags[due] = 0.0

    def _simulate(self, round_index: int) -> None:
        """Advance the simulated clock to the time at which the last message of round ``round_index`` arrives.

        Neighbors also exchange their stop flags here. All edges of the round are used, even those with simulated
        message loss.
        """
        rank = self.link.rank
        replica = self.replica
        flags_and_clock = torch.cat([self.stop_flags, self.stop_flags.new_tensor([replica.clock_s])])
        received = self.link.collect(
            flags_and_clock,
            self.graph.in_weights(rank, round_index),
            self.graph.receivers(rank, round_index),
        )
        for sender, message in received.items():
            self.stop_flags += message[:-1]
            latency_s = self.network.seconds(sender, rank, round_index)
            replica.clock_s = max(replica.clock_s, float(message[-1]) + latency_s)

    def _count_contributions(self, in_weights: Mapping[int, float]) -> None:
        for rank in in_weights.keys() - {self.link.rank}:
            exchanges, weight = self.contributed.get(rank, (0, 0.0))
            self.contributed[rank] = exchanges + 1, weight + in_weights[rank]

    @torch.no_grad()
    def flush(self) -> None:
        """Load the mean of all peers' models for evaluation or checkpointing.

        This peer's own values are kept in ``replica.local_model``, so that training can continue from them.
        """
        replica = self.replica
        if self.link.world == 1 or replica.local_model is not None:
            return
        integers = replica.integers()
        tensors = replica.mixed() | integers
        local_model = {name: tensor.clone() for name, tensor in tensors.items()}
        self._global_average()
        replica.local_model = local_model
        if integers:
            self.link.all_reduce(list(integers.values()), op="max")
        self._emit_average(self._verify_average(local_model))

    def _emit_average(self, digest: int) -> None:
        replica = self.replica
        members = replica.members or range(self.link.world)
        taken = [[members[rank], *counted] for rank, counted in sorted(self.contributed.items())]
        self.contributed.clear()
        replica.ctx.emit(
            "mixed",
            at=replica.step,
            taken=taken,
            digest=f"{digest:08x}",
        )
        if self.link.rank == replica.lead_rank:
            replica.ctx.emit(
                "agreed",
                at=replica.step,
                peers=len(members),
                distance=replica.global_metrics[DISTANCE],
                digest=f"{digest:08x}",
            )

    @torch.no_grad()
    def replace_with_mean(self, weight: float) -> None:
        """Permanently replace every peer's model with a weighted mean of all models.

        ``weight`` is this peer's weight.
        """
        if self.link.world == 1:
            return
        self._global_average(weight * self.link.world)
        self.rebase()
        if self.compressed is not None:
            self.compressed.begin()
        self._verify_average(self.flat.views)

    def is_due(self, step: int) -> bool:
        return step % self.every == 0

    def average(self) -> None:
        self.replace_with_mean(1 / self.link.world)

    def announce_model(self) -> None:
        if self.compressed is not None:
            self.replace_with_mean(float(self.link.rank == 0))

    def _global_average(self, weight: float = 1.0) -> None:
        """Average the models of all peers. ``weight`` is this peer's relative weight, whose mean over peers is 1."""
        self._fill_buffers()
        if self.robust is not None:
            self.robust.global_aggregate(self.flat.buffers)
        else:
            with widened(self.flat.buffers) as sums:
                multiply(sums, weight)
                self.link.all_reduce(sums)
                multiply(sums, 1 / self.link.world)
        self._copy_to_model()

    def _verify_average(self, local_model: Mapping[str, Tensor]) -> int:
        """Verify that all peers hold the same model, record how far apart they were, and return the checksum."""
        replica = self.replica
        squared_distance = math.fsum(_squared_norm(local_model[name] - mean) for name, mean in self.flat.views.items())
        digest = 0
        for flat in self.flat.buffers:
            digest = zlib.crc32(as_bytes(flat.cpu()), digest)
        summary = PeerSummary(
            squared_distance=squared_distance,
            digest=digest,
            skipped_steps=replica.skipped_steps,
            clock_s=replica.clock_s if self.network.delay_s else 0.0,
        )

        # Compare the checksums.
        summaries = [PeerSummary(*each) for each in all_gather_object(self.link, summary)]
        digests = {each.digest for each in summaries}
        if len(digests) > 1:
            raise CommError(
                f"All peers should hold the same model after the global average, but they hold {len(digests)} "
                f"different models. The peers reported {summaries}.",
                (),
            )

        # Compute the metrics that the next evaluation reports.
        norm = math.fsum(map(_squared_norm, self.flat.buffers))
        honest = [
            math.nan if each.squared_distance is None else each.squared_distance
            for rank, each in enumerate(summaries)
            if rank not in self.attackers.members
        ]
        metrics = replica.global_metrics = {DISTANCE: 0.0}
        if norm:
            metrics[DISTANCE] = math.sqrt(statistics.fmean(honest) / norm)
        replica.skipped_steps = statistics.fmean(each.skipped_steps for each in summaries)
        if self.rule == "adpsgd":
            metrics[SKIPPED] = replica.skipped_steps / max(1, replica.step)
        if self.network.delay_s:
            metrics[SIMULATED] = replica.clock_s = max(each.clock_s for each in summaries)
        return digest

    def _fill_buffers(self) -> None:
        """Copy the model to the communication buffers.

        With push-sum, the buffers instead receive the previous round's model times the push-sum weight, plus the local
        update since that round. Raise TaskError if a parameter is not finite, unless robust mixing is in use.
        """
        self.flat.copy_from(self.replica.mixed())
        if self.robust is None and not all_finite(self.flat.buffers):
            broken = self.replica.non_finite_parameters()
            if broken:
                raise TaskError(
                    f"Parameter {broken[0]!r} is not finite after step {self.replica.step}, so this peer did not send "
                    "it. Check the loss for sqrt, log, norm or division at 0, or lower the learning rate."
                )
        if self.previous is not None and self.weight != 1.0:
            torch._foreach_add_(self.flat.buffers, self.previous.buffers, alpha=self.weight - 1.0)

    def _copy_to_model(self) -> None:
        self.flat.copy_to(self.replica.mixed())

    def rebase(self) -> None:
        if self.previous is not None:
            self.previous.copy_from(self.replica.mixed())

    # Checkpoint state

    def own_state(self) -> dict[str, Any]:
        replica = self.replica
        peer_state: dict[str, Any] = {
            "model": dict(replica.local_model or {}),
            "weight": self.weight,
            "metrics": dict(replica.global_metrics),  # a resume may evaluate this step without averaging again
        }
        if self.previous is not None:
            peer_state["last"] = dict(self.previous.views)
        for name, stage in self._stateful_stages().items():
            peer_state[name] = stage.state()
        return replica.own_state() | {PERSONAL_STATE: peer_state}

    def _stateful_stages(self) -> dict[str, TrackedGradient | CompressedMixing | OuterStep]:
        stages = {
            "tracked": self.tracked,
            "compressed": self.compressed,
            "outer": self.outer,
        }
        return {name: each for name, each in stages.items() if each is not None}

    def load(self, resume: Resume) -> None:
        if self.link.world == 1:
            return
        part = resume.parts.get(part_of(self.link.rank), {})  # empty if another pattern saved the checkpoint
        if "optimizer" in part:
            load_optimizer_state_by_name(self.replica.optimizer, self.replica.params, part["optimizer"])
        self.rebase()
        if PERSONAL_STATE not in part:
            return
        peer_state = part[PERSONAL_STATE]
        device = self.replica.ctx.device
        self.replica.local_model = {name: tensor.to(device) for name, tensor in peer_state["model"].items()}
        self.replica.global_metrics = peer_state.get("metrics", {})
        self.weight = peer_state["weight"]
        if self.previous is not None:
            self.previous.load_views(peer_state["last"])
        for name, stage in self._stateful_stages().items():
            stage.load(peer_state[name])


def _squared_norm(tensor: Tensor) -> float:
    return float(torch.linalg.vector_norm(as_real(tensor), dtype=torch.float64)) ** 2
