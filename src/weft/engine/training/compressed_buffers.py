"""Flat buffers for a compressed all-reduce. Large tensors go through a codec, and small ones stay uncompressed."""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import product
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from torch import Tensor, nn

from weft.codecs.base import AllToAll, CodecKeys, Exchanging, Gather, Sum
from weft.codecs.chunked_sum import chunked_if_smaller
from weft.codecs.error_feedback import CodecWrapper, MomentumCorrection, by_name
from weft.codecs.factory import build
from weft.codecs.momentum import Momentum, RunningMomentum
from weft.codecs.spec import NONE, CodecSpec, is_compressed, parse
from weft.comm.link import GpuQueue, Link
from weft.config import COMMON_PART, part_of
from weft.data.seeding import key_int
from weft.engine.gradients.flat_buffers import Buckets, FlatBuffers, Started
from weft.engine.step.exchange import WorkerModel
from weft.errors import TaskError
from weft.resilience.checkpoint import materialize

if TYPE_CHECKING:
    from weft.engine.context import Resume

STATE = "compress"


def make_buffers(
    params: Mapping[str, nn.Parameter],
    link: Link,
    compress: str,
    *,
    seed: int,
    momentum: Momentum | None = None,
    steps: int = 0,
    whole: Collection[str] = (),
    buckets: Buckets = (),
) -> FlatBuffers:
    """Create the flat buffers for ``params``, with compression if it is requested and there are several ranks.

    Args:
        compress: "none", or a codec in the syntax of ``weft.codecs.spec.parse``.
        steps: The length of the run, if the codec should warm up.
        whole: The parameters to leave uncompressed.
        buckets: The groups of parameters that are sent separately. Each is also compressed separately.
    """
    if compress == NONE or link.world == 1:
        return FlatBuffers(params, link, buckets=buckets)
    return CompressedBuffers(
        params, link, parse(compress), seed=seed, momentum=momentum, steps=steps, whole=whole, buckets=buckets
    )


def take_momentum(replica: WorkerModel) -> Momentum | None:
    """Turn off the optimizer's momentum, so that Weft can apply momentum before compression instead.

    Return the original momentum setting. If the preflight found that this is not possible for the optimizer, leave it
    unchanged and return None.
    """
    momentum = replica.ctx.facts.optimizer.momentum
    if momentum is None:
        return None
    set_momentum(replica.optimizer.param_groups, 0.0)
    replica.why_state_hidden = (
        "the momentum is not there, because this run applies it before it compresses or combines the gradients. Use "
        "-o compress=none and -o combine=mean"
    )
    return Momentum(*momentum)


def set_momentum(groups: Iterable[dict[str, Any]], factor: float) -> None:
    for group in groups:
        if "betas" in group:
            group["betas"] = (factor, group["betas"][1])
        else:
            group["momentum"] = factor


def momentum_of(group: Mapping[str, Any]) -> float:
    return float(group["betas"][0] if "betas" in group else group["momentum"])


def check_momentum(optimizer: torch.optim.Optimizer) -> None:
    """Raise TaskError if the task re-enabled the optimizer's momentum, which would then be applied twice.

    The preflight checks the scheduler for this, but not the rest of the task.
    """
    for group in optimizer.param_groups:
        if factor := momentum_of(group):
            raise TaskError(
                f"Weft applies the momentum of {type(optimizer).__name__} before compression and turns it off in the "
                f"optimizer. The task set it back to {factor:g}, so it would be applied twice. Do not change the "
                "momentum during the run (pass cycle_momentum=False to OneCycleLR or CyclicLR), or use compress=int8."
            )


def extract_velocity(replica: WorkerModel, momentum: Momentum) -> tuple[dict[str, Tensor], int]:
    """Return the optimizer's momentum buffers by parameter name, and its step count.

    For SGD, the buffers are also removed from the optimizer's state.
    """
    result: dict[str, Tensor] = {}
    steps = 0
    for name, p in replica.params.items():
        state = replica.optimizer.state.get(p, {})
        velocity = state.get("exp_avg") if momentum.is_mean else state.pop("momentum_buffer", None)
        if velocity is not None:
            result[name] = velocity
            steps = max(steps, int(state.get("step", 1)))
    return result, steps


def with_momentum(optimizer: Mapping[str, Any], saved: Mapping[str, Any], own: Sequence[Mapping[str, Any]]) -> Any:
    """Convert the optimizer state saved by a run with compression, so that the run can resume without it.

    A run with compression may keep the momentum outside the optimizer. This function moves it back into the optimizer
    state. The codec's error feedback is discarded.

    Args:
        optimizer: The optimizer state, keyed by parameter name.
        saved: The result of ``CompressedBuffers.state``.
        own: The result of ``CompressedBuffers.own_state`` on each rank.
    """
    if saved["momentum"] is None:
        return optimizer
    factor, is_mean = saved["momentum"]
    velocity: dict[str, Tensor] = materialize(saved["velocity"])
    for kept in (each for part in own for each in part.values()):
        for name, share in materialize(kept.get("velocity", {})).items():
            velocity[name] = velocity[name] + share if name in velocity else share
    key = "exp_avg" if is_mean else "momentum_buffer"
    states = {name: dict(state) for name, state in optimizer["state"].items()}
    for name, full_velocity in velocity.items():
        if not is_mean or name in states:  # Adam has no state for parameters that never had a gradient
            states.setdefault(name, {})[key] = full_velocity
    groups = [dict(group) for group in optimizer["param_groups"]]
    set_momentum(groups, factor)
    return {"state": states, "param_groups": groups}


class CompressedSlice(NamedTuple):
    """The tensors of one dtype in one bucket, which are compressed together."""

    bucket: int
    buffer: int
    names: list[str]
    feedback: CodecWrapper


class CompressedBuffers(FlatBuffers):
    """Flat buffers whose large tensors are compressed in the all-reduce.

    After an exchange, ``state`` returns the same values on all ranks. ``own_state`` returns this rank's error feedback
    and momentum. Both are keyed by buffer and parameter name, so they can be loaded with different buckets.
    """

    def __init__(
        self,
        params: Mapping[str, nn.Parameter],
        link: Link,
        spec: CodecSpec,
        *,
        seed: int,
        momentum: Momentum | None,
        steps: int,
        whole: Collection[str] = (),
        buckets: Buckets = (),
    ) -> None:
        large = {n: p for n, p in params.items() if is_compressed(p.shape) and n not in whole}
        super().__init__(params, link, first=large, buckets=buckets)
        self.link = link
        self.seed = seed
        if spec.name == "fp16":
            self.in_float16 |= self.first
        self.num_compressed = len({p.dtype for p in large.values()})
        self.parts: list[CompressedSlice] = []
        for (bucket, names), k in product(enumerate(self.buckets), range(self.num_compressed)):
            if members := [name for name in names if self.places[name][0] == k]:
                feedback = build(
                    spec,
                    [(name, params[name].shape) for name in members],
                    self.bucket_slices[bucket][k],
                    seed=key_int(seed, "codec"),
                    momentum=momentum,
                    warmup=spec.warmup(steps),
                )
                if spec.choice.is_quantizer:
                    feedback.chunked = chunked_if_smaller(
                        feedback.codec, len(self.bucket_slices[bucket][k]), link.world
                    )
                self.parts.append(CompressedSlice(bucket, k, members, feedback))
        #: The uncompressed buffers. Their momentum is applied after the exchange, as the optimizer would apply it.
        self.whole = self.buffers[self.num_compressed :]
        self.moments = [RunningMomentum(momentum, flat) for flat in self.whole] if momentum is not None else []
        self.momentum = momentum

    def exchanges(self, bucket: int, number: int) -> list[Exchanging]:
        """Return the exchanges of a bucket's compressed tensors. All other tensors are sent by ``finish``."""
        rank = self.link.rank
        world = self.link.world
        slices = self.bucket_slices[bucket]
        return [
            part.feedback.exchange(slices[part.buffer], CodecKeys(key_int(self.seed, "codec", k), number, rank), world)
            for k, part in enumerate(self.parts)
            if part.bucket == bucket
        ]

    def finish(self, link: Link, beside: Sequence[Tensor], number: int, started: Started) -> None:
        last = [(exchanging, None) for exchanging in self.exchanges(len(self.buckets) - 1, number)]
        run_collectives([*started, *last], link, [*self.whole, *beside], self.queue)
        for moment, flat in zip(self.moments, self.whole, strict=False):
            moment(flat)

    def take_back(self, names: Iterable[str]) -> None:
        skipped = set(names)
        for part in self.parts:
            for name in skipped.intersection(part.names):
                part.feedback.take_back(name, self.views[name] / self.link.world)

    def state(self) -> dict[str, Any]:
        state = merged({f"{part.buffer}": part.feedback.state_dict()} for part in self.parts)
        taken = [self.momentum.factor, self.momentum.is_mean] if self.momentum is not None else None
        steps = self.moments[0].steps if self.moments else 0
        return state | {"momentum": taken, "velocity": self._velocity(), "steps": steps}

    def _velocity(self) -> dict[str, Tensor]:
        """Return the momentum buffers of the uncompressed tensors, by name."""
        if not self.moments:
            return {}
        flats = [*self.buffers[: self.num_compressed], *(moment.velocity for moment in self.moments)]
        return {name: view for name, view in self.by_name(flats).items() if name not in self.first}

    def begin_with(self, velocity: Mapping[str, Tensor], steps: int) -> None:
        """Initialize the momentum from an optimizer's buffers, when resuming a run that was not compressed.

        The momentum of compressed tensors is summed over the ranks, so each rank gets ``1 / world`` of it.
        """
        velocities = self._velocity()
        for part in self.parts:
            if isinstance(feedback := part.feedback, MomentumCorrection):
                feedback.momentum.steps = steps
                velocities |= by_name(feedback.momentum.velocity, feedback.segments)
        for moment in self.moments:
            moment.steps = steps
        for name, value in velocity.items():
            velocities[name].copy_(value / self.link.world if name in self.first else value)

    def own_state(self) -> dict[str, Any]:
        return merged({f"{part.buffer}": part.feedback.own_state_dict()} for part in self.parts)

    def load(self, resume: Resume) -> None:
        """Load the codec state from a checkpoint.

        If the world size has changed, the saved ranks' error feedback is summed and divided evenly among the new ranks.
        """
        if not (state := resume.parts[COMMON_PART]["exchange"].get(STATE)):
            return  # the checkpoint was saved without this codec, so there is no state to load
        if resume.world == self.link.world:
            rank_state = resume.parts[part_of(self.link.rank)][STATE]
        else:
            rank_state = divide_evenly([part[STATE] for part in resume.parts.values()], self.link.world)
        self.restore(state, rank_state)

    def restore(self, state: Mapping[str, Any], own: Mapping[str, Any]) -> None:
        """Load values that ``state`` and ``own_state`` returned."""
        for part in self.parts:
            others = self.first.difference(part.names)
            part.feedback.load_state_dict(*(without(saved[f"{part.buffer}"], others) for saved in (state, own)))
        for name, view in self._velocity().items():
            view.copy_(state["velocity"][name])
        for moment in self.moments:
            moment.steps = int(state["steps"])


def run_collectives(started: Started, link: Link, beside: Sequence[Tensor], queue: GpuQueue | None) -> None:
    """Run the exchanges to completion. The ``Sum`` requests of each round are coalesced into one all-reduce.

    ``beside`` holds uncompressed tensors, which are added to the first all-reduce to save a call.
    """
    while started or beside:
        requests = []
        for exchanging, answer in started:
            with contextlib.suppress(StopIteration):
                requests.append((exchanging, exchanging.send(answer)))
        started = [(each, None if isinstance(r, Sum) else send_payloads(r, queue or link)) for each, r in requests]
        sums = [*(buffer for _, r in requests if isinstance(r, Sum) for buffer in r.buffers), *beside]
        if queue is not None:
            link.all_reduce_on_stream(sums)  # also joins the payloads
        elif sums:
            link.all_reduce(sums)
        beside = ()


def send_payloads(request: Gather | AllToAll, link: Link | GpuQueue) -> Sequence[Tensor]:
    """Perform or start a request, and return the answer for its exchange."""
    if isinstance(request, Gather):
        return link.all_gather(request.payload)
    return link.all_to_all(request.rows).unbind()


def merged(states: Iterable[Mapping[str, Any]]) -> dict[str, Any]:
    """Merge nested dicts."""
    result: dict[str, Any] = {}
    for state in states:
        for key, value in state.items():
            result[key] = merged([result.get(key, {}), value]) if isinstance(value, Mapping) else value
    return result


def without(state: Mapping[str, Any], names: Collection[str]) -> dict[str, Any]:
    """Return a codec's state without the tensors of the parameters ``names``."""
    return {
        key: {name: each for name, each in value.items() if name not in names} if isinstance(value, Mapping) else value
        for key, value in state.items()
    }


def divide_evenly(states: Sequence[Any], world: int) -> Any:
    """Sum nested states tensor by tensor, and divide the result by ``world``."""
    first = states[0]
    if isinstance(first, Mapping):
        return {key: divide_evenly([state[key] for state in states], world) for key in first}
    return torch.stack(list(states)).sum(0) / world
