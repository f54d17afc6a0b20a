"""Gradient all-reduce that overlaps with the backward pass.

The backward pass reaches the last layers first, so their gradients can be sent while earlier layers are still computing
(Sergeev & Del Balso 2018; Li et al. 2020). All ranks send the same buckets, in the order of the preflight's backward
pass. A bucket is sent once all its gradients are ready and all earlier buckets have been sent. Gradients that this
rank's examples did not produce are sent as zeros after the backward pass. The last bucket is never overlapped, and the
losses, weights and stop flags go with it.

On CPUs, a thread sends the buckets. On GPUs, NCCL's stream does, and the host never waits for it. A codec encodes a
bucket within the backward pass and decodes it afterward. If each rank reduces a chunk, the thread also does that. On
GPUs, the reduction and its all-gather follow the backward pass, which would otherwise wait for the all-to-all.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import cast

import torch
from torch import Tensor

from weft.codecs.base import AllToAll, Exchanging, Gather, Sum
from weft.codecs.spec import NONE
from weft.comm.async_all_reduce import AsyncAllReduce, OverlappedTime
from weft.comm.link import WORLD, Link
from weft.engine.gradients.collected_gradients import collect_gradients
from weft.engine.gradients.flat_buffers import FlatBuffers, largest_magnitude, register_gradient_hook
from weft.engine.step.exchange import WorkerModel
from weft.engine.training.compressed_buffers import CompressedBuffers, send_payloads
from weft.engine.training.gradient_all_reduce import NO_CHECKS, GradientAllReduce, StepChecks
from weft.engine.training.replica import Replica
from weft.engine.update import Update
from weft.errors import TaskError
from weft.patterns.allreduce.buckets import assign_buckets, is_pipelined


class BucketSender:
    """Gradient hooks that start each bucket's exchange in the background as soon as its gradients are ready.

    Call ``watch`` before the last backward pass of a step, and ``finish`` after it.
    """

    def __init__(self, flat: FlatBuffers, replica: WorkerModel, link: Link, is_pipelined: bool = False) -> None:
        self.flat = flat
        self.replica = replica
        self.link = link
        self.background = link.queue or AsyncAllReduce(link, is_pipelined)
        self.hidden = OverlappedTime(0.0, 0.0)  # time that the latest exchange spent in the background
        self.arrived: set[str] = set()  # gradients already copied during this backward pass
        self.watching = False
        self.bucket_of = {name: number for number, names in enumerate(flat.buckets) for name in names}
        self.num_sent = 0  # number of buckets sent in this step
        self.started: list[tuple[Exchanging, Sequence[Tensor] | None]] = []
        #: Whether to record the largest value of each early bucket, before the sum overwrites this rank's gradients.
        self.measures_buckets = False
        self.magnitudes: list[Tensor] = []
        # Reentrant checkpointing can accumulate a gradient several times in one pass. The first step therefore sends
        # nothing early, and finds out how many buckets are safe to send.
        self.first_step: int | None = None
        self.num_early = len(flat.buckets) - 1
        self.hooks = {
            name: register_gradient_hook(replica.params[name], partial(self._on_gradient, name)) for name in flat.views
        }

    def remove_hooks(self) -> None:
        """Stop following autograd. The caller may pass the gradients to ``add`` instead."""
        for hook in self.hooks.values():
            hook.remove()

    def watch(self) -> None:
        if self.started:  # the previous pass failed, and its buffers may still be in use
            self.background.join()
        self.watching = True
        self.num_sent = 0
        self.started = []
        self.arrived.clear()
        self.missing = [len(names) for names in self.flat.buckets]

    def _on_gradient(self, name: str, p: Tensor) -> None:
        if not self.watching or p.grad is None or p.grad.is_sparse:
            return
        # If a later hook may still change the gradient, it is copied after the backward pass.
        if max(p._post_accumulate_grad_hooks or ()) == self.hooks[name].id:
            self.add(name, p.grad)

    def add(self, name: str, gradient: Tensor) -> None:
        """Copy a finished gradient, and send any buckets that are now complete."""
        number = self.bucket_of[name]
        if number < self.num_sent:
            self.watching = False
            raise TaskError(
                f"The gradient of {name} was accumulated again after it had been sent to the other workers. This "
                "happens with reentrant activation checkpointing if the graph changes between steps. Use -o "
                "overlap=off, or checkpoint with use_reentrant=False."
            )
        if gradient is not self.flat.views[name]:
            self.flat.views[name].copy_(gradient.detach())
        self.flat.scale_float16(name, self.replica.float16_headroom)
        if name in self.arrived:
            self.num_early = min(self.num_early, number)
            return
        self.arrived.add(name)
        self.missing[number] -= 1
        if self.first_step in (None, self.replica.step):
            self.first_step = self.replica.step
            return
        while self.num_sent < self.num_early and not self.missing[self.num_sent]:
            if self.measures_buckets:
                self.magnitudes.append(largest_magnitude(self.flat.bucket_slices[self.num_sent].values()))
            self._send_next_bucket()

    def _send_next_bucket(self) -> None:
        for exchanging in self.flat.exchanges(self.num_sent, self.replica.step):
            answer: Sequence[Tensor] | None = None
            if isinstance(request := next(exchanging), Sum):
                self.background.all_reduce(request.buffers)
            elif isinstance(self.background, AsyncAllReduce):
                answer = self.background.submit(partial(self._gather, exchanging, request))
            else:
                answer = send_payloads(request, self.background)
            self.started.append((exchanging, answer))
        self.num_sent += 1

    def _gather(self, exchanging: Exchanging, request: Gather | AllToAll) -> Sequence[Tensor]:
        """Run an exchange up to its all-gather, and return the payloads."""
        if isinstance(request, AllToAll):
            request = cast(Gather, exchanging.send(send_payloads(request, self.link)))
        return send_payloads(request, self.link)

    def send_rest(self) -> None:
        """Send the remaining buckets, which the caller has filled."""
        self.arrived.update(self.flat.views)
        while self.num_sent < len(self.flat.buckets):
            self._send_next_bucket()

    def release_link(self) -> None:
        """Wait for the buckets in flight, so that the caller can use the link within the backward pass."""
        if self.started and isinstance(self.background, AsyncAllReduce):
            self.background.join()

    def finish(self, beside: Sequence[Tensor]) -> None:
        """Send the remaining buckets and the tensors ``beside``, and wait for all sums."""
        self.watching = False
        while self.num_sent < len(self.flat.buckets) - 1:
            self._send_next_bucket()
        compresses = isinstance(self.flat, CompressedBuffers)
        if isinstance(self.background, AsyncAllReduce) and self.background.is_pipelined:
            self.send_rest()
            self.hidden = self.background.join()
            self.link.all_reduce(beside)
        elif isinstance(self.background, AsyncAllReduce):
            self.hidden = self.background.join()
            self.flat.finish(self.link, beside, self.replica.step, self.started)
        else:
            if not compresses:
                self.send_rest()
            self.background.all_reduce([t for t in beside if not t.is_cpu])
            self.link.all_reduce([t for t in beside if t.is_cpu])
            self.background.join()
            if compresses:
                self.flat.finish(self.link, [], self.replica.step, self.started)
        self.num_sent = 0
        self.started = []
        self.magnitudes.clear()
        self.arrived.clear()


class OverlappedAllReduce(GradientAllReduce):
    """A ``GradientAllReduce`` that starts during the backward pass.

    The summation order may differ with more than two ranks, and a codec compresses each bucket separately.
    """

    flat: FlatBuffers

    def __init__(self, replica: WorkerModel, link: Link, compress: str = NONE, checks: StepChecks = NO_CHECKS) -> None:
        dense = {n: p for n, p in replica.params.items() if n not in replica.sparse}
        facts, config = replica.ctx.facts, replica.ctx.config
        self.buckets = assign_buckets(dense, facts, config, compress)
        super().__init__(replica, link, compress=compress, checks=checks)
        self.sender = BucketSender(self.flat, replica, link, is_pipelined(facts.machines, config, compress))
        self.sender.measures_buckets = self.is_on_stream and not replica.scaler.enabled
        replica.before_last_backward = self.sender.watch
        replica.before_overflow_check = self._send_rest
        if link.queue is not None and isinstance(replica, Replica):
            replica.background_groups = [WORLD]  # the host's exchange overlaps with the GPU's backward pass

    @torch.no_grad()
    def _send_rest(self) -> None:
        """Match the buckets that other ranks have started, because their GPUs may stall until those finish."""
        dense = {name: self.replica.params[name] for name in self.flat.views}
        self._fill_buffers(collect_gradients(dense, (), Update()))
        self.sender.send_rest()

    def _local_values(self, update: Update) -> list[Tensor]:
        magnitudes = self.sender.magnitudes
        if not magnitudes:
            return update.tensors()
        sent = {name for names in self.buckets[: len(magnitudes)] for name in names}
        unsent = Update({name: entry for name, entry in update.entries.items() if name not in sent})
        return [*magnitudes, *unsent.tensors()]

    def _exchange(self, beside: list[Tensor]) -> None:
        self.sender.finish(beside)

    @torch.no_grad()
    def gradients(self, update: Update) -> Update:
        joined = super().gradients(update)
        report = self.replica.report
        hidden = self.sender.hidden
        if self.link.queue is not None and (exposed_s := self.replica.timer.exchange_s) is not None:
            report.wait_s = min(exposed_s, report.skew_s)
            report.exchange_s = exposed_s - report.wait_s
        report.exchange_s -= hidden.busy_s  # count only the time that delayed the step
        report.wait_s -= hidden.wait_s
        report.hidden_s = hidden.busy_s + hidden.wait_s
        return joined

    def _to_copy(self, name: str) -> bool:
        return name not in self.sender.arrived

    def close(self) -> None:
        super().close()
        self.sender.watching = False
        self.sender.background.close()
