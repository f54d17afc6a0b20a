"""Gradient all-reduce that overlaps with the backward pass.

The backward pass reaches the last layers first, so their gradients can be sent while earlier layers are still computing
(Sergeev & Del Balso 2018; Li et al. 2020). All ranks send the same buckets in a fixed order. A bucket is sent once all
its gradients are ready and all earlier buckets have been sent. Gradients that this rank's examples did not produce are
sent as zeros after the backward pass. The last bucket is never overlapped, and it carries the losses, weights and stop
flags.

On CPUs, a thread sends the buckets. On GPUs, NCCL's stream does, and the host never waits for it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial

import torch
from torch import Tensor, nn

from weft.comm.async_all_reduce import AsyncAllReduce, OverlappedTime
from weft.comm.link import WORLD, Link
from weft.cost import split_buckets
from weft.errors import TaskError
from weft.patterns.training.exchange import WorkerModel
from weft.patterns.training.flat_buffers import FlatBuffers
from weft.patterns.training.gradient_all_reduce import GradientAllReduce
from weft.patterns.training.replica import Replica
from weft.patterns.update import Update


class BucketBuffers(FlatBuffers):
    """Flat buffers that all-reduce each bucket in the background as soon as its gradients are ready.

    Call ``watch`` before the last backward pass of a step.
    """

    def __init__(self, params: Mapping[str, nn.Parameter], link: Link, bucket_bytes: int) -> None:
        super().__init__(params, link)
        self.background = link.queue or AsyncAllReduce(link)
        self.hidden = OverlappedTime(0.0, 0.0)  # time that the latest exchange spent in the background
        self.arrived: set[str] = set()  # gradients already copied during this backward pass
        self.watching = False
        names = list(params)
        # If all gradients are sparse, an empty last bucket still carries the losses and stop flags.
        parts = split_buckets([self.views[name].nbytes for name in names], bucket_bytes) or [range(0)]
        self.bucket_of = {names[k]: number for number, part in enumerate(parts) for k in part}
        self.sizes = [len(part) for part in parts]
        self.buckets = [self._slices([self.views[names[k]] for k in part]) for part in parts]
        self.num_sent = 0  # number of buckets sent in this step
        for name, p in params.items():
            p.register_post_accumulate_grad_hook(partial(self._on_gradient, name))

    def _slices(self, views: Sequence[Tensor]) -> list[Tensor]:
        """Return one contiguous slice per dtype that covers the adjacent ``views``."""
        slices = []
        for buffer in self.buffers:
            if own := [v for v in views if v.dtype == buffer.dtype]:
                start = min(v.storage_offset() for v in own) - buffer.storage_offset()
                slices.append(buffer[start : start + sum(v.numel() for v in own)])
        return slices

    def watch(self) -> None:
        self.watching, self.num_sent = True, 0
        self.arrived.clear()
        self.missing = list(self.sizes)

    def _on_gradient(self, name: str, p: Tensor) -> None:
        """Copy a gradient that autograd has finished accumulating, and send any buckets that are now complete."""
        if not self.watching or p.grad is None or p.grad.is_sparse:
            return
        number = self.bucket_of[name]
        if number < self.num_sent:
            self.watching = False
            raise TaskError(
                f"The gradient of {name} was accumulated again after it had been sent to the other workers. This "
                "happens with reentrant activation checkpointing. Use -o overlap=off, or checkpoint with "
                "use_reentrant=False."
            )
        self.views[name].copy_(p.grad)
        if name in self.arrived:
            return
        self.arrived.add(name)
        self.missing[number] -= 1
        while self.num_sent < len(self.buckets) - 1 and not self.missing[self.num_sent]:
            self._send_next_bucket()

    def _send_next_bucket(self) -> None:
        self.background.all_reduce(self.buckets[self.num_sent])
        self.num_sent += 1

    def all_reduce(self, link: Link, beside: Sequence[Tensor], number: int) -> None:
        self.watching = False
        while self.num_sent < len(self.buckets) - 1:
            self._send_next_bucket()
        if isinstance(self.background, AsyncAllReduce):
            self.hidden = self.background.join()
            link.all_reduce([*self.buckets[-1], *beside])
        else:
            self._send_next_bucket()
            self.background.all_reduce([t for t in beside if not t.is_cpu])
            link.all_reduce([t for t in beside if t.is_cpu])
            self.background.join()
        self.num_sent = 0
        self.arrived.clear()


class OverlappedAllReduce(GradientAllReduce):
    """A ``GradientAllReduce`` that starts during the backward pass.

    The result is the same, except that the summation order may differ with more than two ranks.
    """

    flat: BucketBuffers

    def __init__(self, replica: WorkerModel, link: Link, bucket_bytes: int) -> None:
        self.bucket_bytes = bucket_bytes
        super().__init__(replica, link)
        replica.before_last_backward = self.flat.watch
        if link.queue is not None and isinstance(replica, Replica):
            replica.background_groups = [WORLD]  # the host's exchange overlaps with the GPU's backward pass

    def _make_buffers(self) -> BucketBuffers:
        dense = {n: p for n, p in self.replica.params.items() if n not in self.replica.sparse}
        return BucketBuffers(dense, self.link, self.bucket_bytes)

    @torch.no_grad()
    def gradients(self, update: Update) -> Update:
        joined = super().gradients(update)
        report, hidden = self.replica.report, self.flat.hidden
        if self.link.queue is not None and (exposed_s := self.replica.gpu_exchange_s) is not None:
            report.wait_s = min(exposed_s, report.skew_s)
            report.exchange_s = exposed_s - report.wait_s
        report.exchange_s -= hidden.busy_s  # count only the time that delayed the step
        report.wait_s -= hidden.wait_s
        report.hidden_s = hidden.busy_s + hidden.wait_s
        return joined

    def flush(self) -> None:
        if self.link.queue is not None:  # whatever reads the parameters next would wait without a timeout
            self.link.wait_for_gpu(torch.accelerator.current_stream().record_event())

    def _to_copy(self, name: str) -> bool:
        return name not in self.flat.arrived

    def close(self) -> None:
        self.flat.watching = False
        self.flat.background.close()
