"""The replica and the exchange of a worker whose island trains with FSDP.

The islands lie along the mesh's ``data`` axis. A step communicates only along the ``sharded`` axis. In a round, each
worker averages its shards with its counterparts, the workers that hold the same shards in the other islands.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

from torch import Tensor, nn

from weft.engine.aspects import LOCAL, OUTER_MOMENTUM
from weft.engine.checks.finite_values import make_finite_check
from weft.engine.context import Context, Resume
from weft.engine.step.exchange import SNAPSHOT, STOP, Exchange
from weft.engine.training.compressed_buffers import CompressedBuffers
from weft.patterns.local_sgd.pattern import LocalSGD
from weft.patterns.local_sgd.periodic_averaging import PeriodicAveraging, island_optimizer
from weft.patterns.local_sgd.streaming import StreamingAveraging
from weft.patterns.model_parallel.dtensors import cuts_of, local, region_of
from weft.patterns.model_parallel.layout import DATA, SHARDED, MeshLayout
from weft.patterns.model_parallel.mesh_position import MeshPosition
from weft.patterns.model_parallel.replica.gradient_exchange import SplitMean
from weft.patterns.model_parallel.replica.replica import SplitReplica
from weft.patterns.model_parallel.replica.sliced_state import SplitModelState
from weft.patterns.model_parallel.replica.validation import SplitValidation
from weft.resilience.checkpoint import Slice


def make_replica(ctx: Context, pattern: LocalSGD) -> SplitReplica:
    return IslandReplica(ctx, pattern.sharded(ctx.world))


def make_exchange(replica: SplitReplica, pattern: LocalSGD) -> Exchange:
    exchange_class = ShardedStreaming if pattern.is_streaming else ShardedAveraging
    return exchange_class(replica, pattern, make_finite_check(replica, replica.data))


class IslandModelState(SplitModelState):
    def load_optimizer(self, state: Mapping[str, Any]) -> None:
        ctx = self.worker.ctx
        assert ctx.resume is not None
        island_state = island_optimizer(ctx.resume, ctx.rank, self.slices.position.layout.sharded)
        super().load_optimizer(island_state or state)


class IslandValidation(SplitValidation):
    @contextmanager
    def evaluation_mode(self) -> Iterator[None]:
        with super().evaluation_mode():
            yield
        # FSDP would reuse the parameters that are still gathered, although the exchange may change their shards first.
        for axis in self.axes:
            axis.release()


class IslandReplica(SplitReplica):
    has_own_optimizer = True
    why_buffers_fixed = "sharded islands determine the buffers to average before training"
    model_state_class = IslandModelState
    validation_class = IslandValidation


class ShardedRounds(PeriodicAveraging):
    """Rounds in which each worker stands for its whole island, so that all shards get the same weights and requests."""

    replica: SplitReplica

    def _connect(self, island: range) -> None:
        replica = self.replica
        ctx = replica.ctx
        inside = replace(ctx, rank=island.index(ctx.rank), link=replica.mesh_position.link_on(SHARDED))
        self.inner = SplitMean(replica, MeshPosition(inside, MeshLayout(sharded=len(island)), None), island)
        self.link = replica.mesh_position.link_on(DATA)
        self.params = {name: nn.Parameter(local(param.detach())) for name, param in replica.params.items()}

    def _step_weight(self, own: float) -> float:
        return sum(self.replica.report.weights)

    def _request_flags(self) -> float:
        return STOP * self.inner.stop + SNAPSHOT * self.inner.snapshot

    def close(self) -> None:
        super().close()
        self.inner.close()

    def state(self) -> dict[str, Any]:
        counterparts = self.replica.layout.groups(DATA)[self.inner.link.rank]
        momentum = {}
        for name, shard in self._outer_momentum().items():
            param = self.replica.params[name]
            momentum[name] = Slice(
                f"outer.{name}", param.shape, shard, region_of(param)[0], counterparts, cuts_of(param)
            )
        return {OUTER_MOMENTUM: momentum}

    def _read_momentum(self, name: str, saved: Any, out: Tensor) -> None:
        saved.read_into(out, region_of(self.replica.params[name])[0])

    def _load_optimizer(self, resume: Resume) -> None:
        """Do nothing, because the replica has loaded its island's optimizer."""


class ShardedStreaming(ShardedRounds, StreamingAveraging):
    """Overlapped rounds between sharded islands."""


class ShardedAveraging(ShardedRounds):
    """Blocking rounds between sharded islands. All codec state belongs to a shard, so each worker saves its own."""

    def own_state(self) -> dict[str, Any]:
        state = self.replica.own_state()
        delta = self.fragments[0].delta
        if isinstance(delta, CompressedBuffers):
            state[LOCAL] = [delta.state(), delta.own_state()]
        return state

    def _load_fragments(self, resume: Resume) -> None:
        saved = self._local_state(resume)
        delta = self.fragments[0].delta
        if saved and isinstance(delta, CompressedBuffers):
            delta.restore(*saved)
