"""Comparison of the tensors that no exchange keeps equal: persistent buffers and frozen parameters."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import NamedTuple

import torch
from torch import Tensor

from weft.comm.complex_values import as_real
from weft.comm.link import Link
from weft.engine.checks.divergence import TOLERANCE_EPS
from weft.engine.model.parameters import embeddings_with_max_norm
from weft.engine.model.running_buffers import saved_buffers
from weft.engine.step.exchange import WorkerModel
from weft.utils.name_lists import abbreviate_names
from weft.verification import Check, is_due

SAMPLES = 1024  # the most elements that are sampled from a tensor
MAX_TOLERANCE = 0.01  # in half precision, TOLERANCE_EPS would hide almost any difference


class ReplicaComparison:
    """Halts the run if the workers' copies of a tensor differ at the end of a step.

    Each worker computes an interval around its checksum of each tensor. The copies are equal if the intervals overlap.

    Args:
        shard_copies: For a split model, returns the link between the workers that hold the same shard of a tensor.
    """

    def __init__(self, worker: WorkerModel, shard_copies: Callable[[str], Link] | None = None) -> None:
        self.worker = worker
        self.first_step = worker.step
        # A plain sum would miss changes that cancel out, such as those that balance a router's bias.
        self.weights = torch.arange(1, SAMPLES + 1, dtype=torch.float64, device="cpu").square().sin()

        facts = worker.ctx.facts
        names = saved_buffers(worker.model) | {p.name for p in facts.model.params if not p.trainable}
        if "after_update" not in facts.task.hooks:
            names -= worker.running.keys()  # the step has just synchronized them
        elif shard_copies is not None:
            names |= set(worker.names)  # DivergenceCheck does not sample a split model
        # Each worker renormalizes a frozen row when it first looks it up, which gives all of them the same result.
        names -= {f"{name}.weight".lstrip(".") for name in embeddings_with_max_norm(worker.model)}
        self.names = sorted(names) if worker.link.world > 1 else []
        self.shard_links = [shard_copies(name) for name in self.names] if shard_copies else []

    def is_due(self, is_last: bool) -> bool:
        return bool(self.names) and (is_last or is_due(self.worker.step - self.first_step))

    def compare(self) -> None:
        """Compare the copies, and report the outcome. All ranks must call this together."""
        worker = self.worker
        bounds = self._own_bounds()
        of_full_tensors, of_shards = bounds
        worker.link.all_reduce([of_full_tensors], op="max")
        for link in dict.fromkeys(self.shard_links):
            rows = torch.tensor([each is link for each in self.shard_links], device="cpu")
            of_link = of_shards[rows]
            link.all_reduce([of_link], op="max")
            of_shards[rows] = of_link

        lower, negated_upper = bounds.unbind(-1)
        are_disjoint = (lower > -negated_upper).any(0).tolist()
        differing = [name for name, differs in zip(self.names, are_disjoint, strict=True) if differs]
        if differing:
            text = describe_mismatch(differing, worker.step)
            worker.ctx.verifier.halt(Check.EQUAL_REPLICAS, text, unless="depends_on_batch_division")
        elif of_full_tensors.isfinite().any() or of_shards.isfinite().any():
            worker.ctx.verifier.passed(Check.EQUAL_REPLICAS)

    def _has_shard_copies(self, index: int) -> bool:
        return bool(self.shard_links) and self.shard_links[index].world > 1

    def _own_bounds(self) -> Tensor:
        """Return each tensor's lower and negated upper bound, or -inf if this worker has nothing to compare."""
        model = self.worker.model
        tensors = dict((*model.named_parameters(), *model.named_buffers()))
        shape = (2, len(self.names), 2)  # (full or sharded, tensor, bound)
        bounds = torch.full(shape, -math.inf, dtype=torch.float64, device="cpu")
        samples: dict[tuple[int, int], Sample] = {}
        for index, name in enumerate(self.names):
            tensor = tensors.get(name)
            is_shard = not all(each.is_replicate() for each in getattr(tensor, "placements", ()))
            if tensor is None or tensor.is_meta or (is_shard and not self._has_shard_copies(index)):
                continue
            try:
                samples[int(is_shard), index] = sample_of(getattr(tensor, "_local_tensor", tensor))
            except Exception as error:  # a quantized tensor may support only a few operations
                why = f"the values of {name!r} could not be read ({type(error).__name__})"
                self.worker.ctx.verifier.skipped(Check.EQUAL_REPLICAS, why)
        if not samples:
            return bounds

        # Copy all samples at once, so that the host waits for a GPU only once.
        device = self.worker.ctx.device
        moved = [sample.values.to(device, non_blocking=device.type == "cuda") for sample in samples.values()]
        joined = torch.cat(moved).cpu()
        parts = joined.nan_to_num(0.0, 0.0, 0.0).split([len(sample.values) for sample in samples.values()])
        for (place, sample), values in zip(samples.items(), parts, strict=True):
            checksum = float(values @ self.weights[: len(values)])
            tolerance = sample.tolerance * float(values.norm())
            bounds[place] = bounds.new_tensor([checksum - tolerance, -checksum - tolerance])
        return bounds


class Sample(NamedTuple):
    values: Tensor  # float64
    tolerance: float  # by how much rounding may have changed them, relative to their norm


def sample_of(tensor: Tensor) -> Sample:
    values = tensor.detach()
    if values.is_sparse:
        values = values._values()
    values = as_real(values)
    stride = math.ceil(values.numel() / SAMPLES) | 1  # an even stride might stay in one column
    epsilon = torch.finfo(values.dtype if values.is_floating_point() else torch.float64).eps
    strided = values.reshape(-1)[::stride]
    sample = torch.empty(len(strided), dtype=torch.float64, device=values.device).copy_(strided)  # a plain tensor
    return Sample(sample, min(TOLERANCE_EPS * epsilon, MAX_TOLERANCE))


def describe_mismatch(names: list[str], step: int) -> str:
    return (
        f"After step {step}, the workers have different values in {abbreviate_names(names)}, so they train different "
        "models, of which only one is saved. Whatever after_update or loss writes there must be the same on all "
        "workers. For a statistic of the batch, use weft.gather in loss, or write it to a floating-point buffer in "
        "the forward pass, which Weft averages before after_update."
    )
