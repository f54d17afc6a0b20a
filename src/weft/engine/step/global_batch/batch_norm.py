"""``nn.SyncBatchNorm`` over Weft's links. torch's own version needs GPUs, and a process group of all replicas."""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache
from typing import Any

import torch
from torch import Tensor, nn

from weft.engine.facts import GlobalBatchFacts
from weft.engine.model.task_device import modules_of
from weft.engine.step.global_batch.gather import BATCH_NORM, gather_for, unsharded
from weft.task import Task


class LocalBatchNorm(nn.SyncBatchNorm):
    """A layer that normalizes its own input, even if the process has a process group."""

    def forward(self, input: Tensor) -> Tensor:
        return super(nn.SyncBatchNorm, self).forward(input)


class GlobalBatchNorm(LocalBatchNorm):
    """A layer that uses the statistics of all workers in training. Autograd derives its backward pass."""

    def forward(self, input: Tensor) -> Tensor:
        if not self.training:
            return super().forward(input)
        self._check_input_dim(input)
        x = unsharded(input).to(torch.promote_types(input.dtype, torch.float32))  # (batch, channels, ...)
        count, mean, variance = global_statistics(x)
        if self.track_running_stats:
            update_running_statistics(self, count, mean, variance)

        scale = torch.rsqrt(variance + self.eps)
        if self.weight is not None:
            scale = scale * unsharded(self.weight)
        shift = -mean * scale
        if self.bias is not None:
            shift = shift + unsharded(self.bias)
        shape = (-1, *[1] * (x.dim() - 2))
        return torch.addcmul(shift.view(shape), x, scale.view(shape)).to(input.dtype)


def global_statistics(x: Tensor) -> tuple[Tensor, Tensor, Tensor]:
    """Return the count, the mean and the biased variance of each channel over all workers."""
    dims = [0, *range(2, x.dim())]
    if x.numel():
        variance, mean = torch.var_mean(x, dims, correction=0)
    else:
        variance = mean = x.sum(dims)
    statistics = torch.stack([torch.full_like(mean, x.numel() // x.shape[1]), mean, variance])
    counts, means, variances = gather_for(BATCH_NORM, statistics[None]).unbind(1)  # (workers, channels)

    count = counts.detach().sum(0)
    weights = counts.detach() / count.clamp(min=1)
    mean = (weights * means).sum(0)
    variance = (weights * (variances + (means - mean).square())).sum(0)
    return count, mean, variance


@torch.no_grad()
def update_running_statistics(layer: Any, count: Tensor, mean: Tensor, variance: Tensor) -> None:
    """Update the buffers as ``nn.BatchNorm`` does. A single value has no variance, and changes nothing."""
    is_valid = count[0] > 1
    layer.num_batches_tracked.add_(is_valid)
    if layer.momentum is None:
        factor = is_valid.to(mean.dtype) / layer.num_batches_tracked.clamp(min=1)
    else:
        factor = is_valid.to(mean.dtype) * layer.momentum
    unbiased = variance * count / (count - 1).clamp(min=1)
    layer.running_mean.add_(factor * (mean - layer.running_mean))
    layer.running_var.add_(factor * (unbiased - layer.running_var))


def sync_batch_norms(task: Task, model: nn.Module) -> Iterator[nn.SyncBatchNorm]:
    """Yield the layers of the model and of the task's other modules, such as a teacher."""
    for root in (model, *modules_of(task)):
        yield from (module for module in root.modules() if isinstance(module, nn.SyncBatchNorm))


def convert_batch_norms(task: Task, model: nn.Module, facts: GlobalBatchFacts) -> None:
    """Change the class of each ``SyncBatchNorm`` in place, so that its name, hooks and copies keep working."""
    if facts.batch_norm == "unchanged":
        return
    base = GlobalBatchNorm if facts.batch_norm == "global" else LocalBatchNorm
    for layer in sync_batch_norms(task, model):
        if not isinstance(layer, LocalBatchNorm):
            layer.__class__ = _derive(type(layer), base)  # type: ignore[arg-type]


@cache
def _derive(cls: type, base: type) -> Any:
    """Return a class in which ``base`` also serves the ``super().forward`` of a subclass such as timm's."""
    return base if cls is nn.SyncBatchNorm else type(cls.__name__, (cls, base), {"__module__": cls.__module__})
