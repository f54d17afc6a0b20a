"""Streaming DiLoCo (Douillard et al. 2025, arXiv 2501.18512, Algorithm 2), whose rounds overlap with training.

Fragment p is sent every H steps, at the offset t_p. Its result is applied tau steps later:

    step t          Delta_p = mean over workers m of (anchor_p - theta_mp)         sent in the background
    step t + tau    anchor_p = OuterOpt(anchor_p, Delta_p)
                    theta_mp = alpha * theta_mp + (1 - alpha) * anchor_p

Unlike the paper, the mean is weighted by examples, and fragments are balanced by size instead of by layer.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from concurrent import futures
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import torch
from torch import Tensor

from weft.comm.grace_period import GRACE
from weft.comm.trace_spans import SECOND_THREAD
from weft.engine.aspects import LOCAL, OUTER_MOMENTUM
from weft.engine.checks.finite_values import FiniteCheck
from weft.engine.context import Resume
from weft.engine.step.exchange import WorkerModel
from weft.engine.training.compressed_buffers import CompressedBuffers
from weft.engine.training.gradient_all_reduce import RunningBuffers, add_running_buffers, sync_late_buffers
from weft.errors import CommError, DeadlineExceeded
from weft.patterns.local_sgd.costs import ROUNDS
from weft.patterns.local_sgd.fragment import Fragment
from weft.patterns.local_sgd.pattern import LocalSGD
from weft.patterns.local_sgd.periodic_averaging import PeriodicAveraging


class StreamingAveraging(PeriodicAveraging):
    """Local SGD that averages one fragment at a time, in a background thread that has its own link.

    The workers' models are never equal before the end. Evaluations and checkpoints therefore use the anchors, while
    each worker sets its own model aside. Neither they nor the speed of the link change the result.
    """

    def __init__(self, replica: WorkerModel, pattern: LocalSGD, finite_check: FiniteCheck | None = None) -> None:
        self.pattern = pattern
        super().__init__(replica, pattern, finite_check)
        self.period = int(pattern.every)
        self.offsets = [(p + 1) * self.period // pattern.fragments % self.period for p in range(pattern.fragments)]
        self.alpha = pattern.alpha if pattern.delay_steps else 0.0
        self.has_late_buffers = False
        replica.background_groups = [*replica.background_groups, ROUNDS]
        self.thread = ThreadPoolExecutor(1, SECOND_THREAD)
        self.transfers: dict[int, Future[float]] = {}  # by fragment
        self.in_flight: dict[int, int] = {}  # the step at which each sent fragment is applied
        self.local_model: Mapping[str, Tensor] | None = None  # this worker's values, while the model has the anchors

    def _make_fragments(self, compress: str) -> list[Fragment]:
        replica = self.replica
        link = replica.ctx.groups.get(ROUNDS, self.link)
        return [
            Fragment({name: self.params[name] for name in names}, link, compress, replica.seed + p, replica.ctx)
            for p, names in enumerate(self.pattern.fragment_names(replica.ctx.facts.model))
        ]

    def is_due(self, step: int) -> bool:
        return (step - self.start) % self.period in self.offsets

    @torch.no_grad()
    def _after_local_step(self, step: int) -> None:
        if step == self.replica.ctx.total_steps:
            self.sync()
            return
        for p, offset in enumerate(self.offsets):
            if (step - self.start) % self.period == offset:
                self._send(p, step)
            if self.in_flight.get(p) == step:
                self._apply(p, self.alpha)

    def _send(self, p: int, step: int) -> None:
        replica = self.replica
        fragment = self.fragments[p]
        if self.has_late_buffers:
            self.has_late_buffers = False
            sync_late_buffers(replica, self.link)
        if fragment is self.fragments[-1] and replica.running:
            self._average_buffers()
        fragment.stage(self._request_flags(), len(replica.late_buffers))
        self.in_flight[p] = step + self.pattern.delay_steps
        if replica.ctx.config.cluster == "inprocess":  # its workers take turns, so a second thread cannot communicate
            fragment.all_reduce(step)
        else:
            self.transfers[p] = self.thread.submit(self._transfer, fragment, step)

    def _transfer(self, fragment: Fragment, step: int) -> float:
        begun = time.perf_counter()
        fragment.all_reduce(step)
        return time.perf_counter() - begun

    def _wait(self, p: int) -> None:
        """Wait until the mean delta of fragment ``p`` has arrived."""
        if p not in self.transfers:
            return
        begun = time.perf_counter()
        while not futures.wait([self.transfers[p]], self.link.deadline_s).done:
            if GRACE.is_over:
                raise DeadlineExceeded(f"An averaging round did not finish within {self.link.deadline_s:g} s.")
        transfer_s = self.transfers[p].result()
        del self.transfers[p]
        blocked_s = time.perf_counter() - begun
        self.replica.report.exchange_s += blocked_s
        self.replica.report.hidden_s += max(0.0, transfer_s - blocked_s)

    def _apply(self, p: int, alpha: float) -> None:
        """Take the outer step, and merge its result into this worker's model."""
        self._wait(p)
        del self.in_flight[p]
        fragment = self.fragments[p]
        fragment.step(self.optimizer)
        for name, param in fragment.params.items():
            param.lerp_(fragment.anchor.views[name], 1 - alpha)
        _, flags, late_buffers = fragment.rows.T.tolist()
        self.agree(flags)
        self.has_late_buffers |= any(late_buffers)

    def _average_buffers(self) -> None:
        if self.running.count != len(self.replica.running):
            self.running = RunningBuffers(self.replica, self.link)
        self.running.all_reduce(1 / self.link.world, 1.0)

    @torch.no_grad()
    def sync(self) -> None:
        """Complete the rounds in flight, and then average all fragments without a delay."""
        self.before_step()
        for p in list(self.in_flight):
            self._apply(p, self.alpha)
        for p, fragment in enumerate(self.fragments):
            if fragment.global_examples:
                self._send(p, self.replica.step)
        for p in list(self.in_flight):
            self._apply(p, 0.0)
        for fragment in self.fragments:
            fragment.anchor.copy_to(fragment.params)
        if self.has_late_buffers:
            sync_late_buffers(self.replica, self.link)
        self._average_buffers()
        self.local_steps = 0

    @torch.no_grad()
    def flush(self) -> None:
        """Put the anchors into the model until the next step."""
        if self.local_model is not None or not self.local_steps:
            return
        self.local_model = {name: tensor.clone() for name, tensor in self._tensors().items()}
        for fragment in self.fragments:
            fragment.anchor.copy_to(fragment.params)
        self._average_buffers()

    def _tensors(self) -> dict[str, Tensor]:
        replica = self.replica
        late = {name: replica.model.get_buffer(name) for name in replica.late_buffers}
        return {**self.params, **replica.running, **late}

    def before_step(self) -> None:
        if self.local_model is not None:
            for name, tensor in self._tensors().items():
                tensor.detach().copy_(self.local_model[name])
            self.local_model = None

    def close(self) -> None:
        if self.transfers:
            self.fragments[0].link.interrupt(CommError("Training ended during an averaging round."))
        self.thread.shutdown(wait=False, cancel_futures=True)

    # Checkpoint state

    def state(self) -> dict[str, Any]:
        return {OUTER_MOMENTUM: self._outer_momentum()}

    def own_state(self) -> dict[str, Any]:
        fragments = []
        for p, fragment in enumerate(self.fragments):
            self._wait(p)
            state: dict[str, Any] = {
                "counts": [fragment.weight, fragment.global_examples],
                "codec": [fragment.delta.state(), fragment.delta.own_state()],
            }
            if p in self.in_flight:
                state |= {"due": self.in_flight[p], "delta": fragment.delta.views, "header": fragment.header}
            fragments.append(state)
        local = {
            "model": self.local_model,
            "running": list(self.replica.running),
            "late": [self.replica.late_buffers, self.has_late_buffers],
            "steps": self.local_steps,
            "fragments": fragments,
        }
        return self.replica.own_state() | {LOCAL: local}

    def _load_fragments(self, resume: Resume) -> None:
        replica = self.replica
        local = self._local_state(resume)
        if local is None:
            return
        add_running_buffers(replica, local["running"])
        replica.late_buffers, self.has_late_buffers = local["late"]
        self.local_model = local["model"]
        self.local_steps = local["steps"]
        for p, (fragment, state) in enumerate(zip(self.fragments, local["fragments"], strict=True)):
            fragment.weight, fragment.global_examples = state["counts"]
            if isinstance(fragment.delta, CompressedBuffers):
                fragment.delta.restore(*state["codec"])
            if "due" in state:
                self.in_flight[p] = state["due"]
                fragment.delta.load_views(state["delta"])
                fragment.header.copy_(state["header"])
                fragment.rows[:, 1] = 0  # requests to stop or to save were for the earlier process
