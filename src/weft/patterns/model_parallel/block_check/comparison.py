"""Decides whether the split blocks differ from the unsplit ones by more than rounding."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from weft.engine.checks.check_errors import containing_errors
from weft.engine.checks.split_loss import SplitCheck, perturbed_parameters
from weft.engine.model.block_kinds import identical_blocks
from weft.engine.model.blocks import find_blocks
from weft.engine.model.experts import enclosing_layers
from weft.engine.tolerances import NOISE_MARGIN, NOISE_TRIALS, base_tolerance
from weft.patterns.model_parallel.block_check.probes import SKETCH_SIZE
from weft.patterns.model_parallel.block_check.reference import Recorder, Reference, Summary
from weft.patterns.model_parallel.block_check.split_pass import SplitPass
from weft.patterns.model_parallel.layout import MeshLayout
from weft.patterns.model_parallel.passes import SplitPasses
from weft.patterns.model_parallel.planning.facts import TensorFacts
from weft.utils.start_timeline import mark_start
from weft.verification import Check

#: A gradient counts as at least this fraction of the largest one in its block. Some, such as that of a key's bias, are
#: zero apart from rounding.
LEAST_SHARE = 0.01
CERTAIN_ERROR = 0.1  # a smaller relative error gives only a warning


class BlockCheck:
    """Runs ``split_blocks`` next to ``loss_check``, whose batch, seed and reference pass it shares."""

    def __init__(self, loss_check: SplitCheck, layout: MeshLayout) -> None:
        self.loss_check = loss_check
        self.ctx = ctx = loss_check.ctx
        self.is_due = loss_check.is_due and ctx.pattern.workload.splits_layers(ctx.world)
        self._why_not = ctx.facts.findings.unchecked.get(Check.SPLIT_BLOCKS, "")
        if layout.pipeline > 1:
            self._why_not = "A pipeline runs backward passes only for whole stages."
        self._reference = Reference()

    @contextmanager
    def recording(self, model: nn.Module, first_names: Mapping[str, str]) -> Iterator[None]:
        """Provide the context for the forward pass of the unsplit ``model``."""
        if not self.is_due or self._why_not:
            yield
            return
        ctx = self.ctx
        experts = ctx.facts.model.experts
        blocks = find_blocks(ctx.task, model, disjoint=False) or {"": model}
        sparse_layers = enclosing_layers(model, blocks, experts)
        covered = {module for block in blocks.values() for module in block.modules()}
        blocks |= {name: module for name in experts if (module := model.get_submodule(name)) not in covered}

        tensor = TensorFacts.find(ctx.facts)
        kinds = list(identical_blocks(blocks, (tensor.styles if tensor else {}).get))
        with Recorder(self._reference, kinds, sparse_layers, first_names, ctx.device).recording(model):
            yield

    def verify(self, passes: SplitPasses, batch: Any) -> None:
        """Stop the run if a split block differs from the reference. All workers call this together."""
        if not self.is_due:
            return
        if not (self._why_not or self.loss_check.is_due):
            self._why_not = "The reference pass that it shares with split_loss did not succeed."
        if self._why_not:
            self._skip(self._why_not)
            return
        mark_start("checking split_blocks")
        with containing_errors(self.ctx, Check.SPLIT_BLOCKS, is_joint=True):
            self._reference.broadcast(self.ctx.link)
            self._compare(passes, batch)
        self._reference = Reference()

    def _skip(self, why: str) -> None:
        self.loss_check.skip(why, Check.SPLIT_BLOCKS)

    def _compare(self, passes: SplitPasses, batch: Any) -> None:
        summary = self._reference.summary
        if not any(any(summary.sketches.get(label, ())) for labels in summary.siblings for label in labels):
            self._skip(summary.why_not or "No block of the unsplit model has a gradient to compare.")
            return
        labels = list(summary.sketches)
        expected = torch.tensor(list(summary.sketches.values()), dtype=torch.float64, device="cpu")
        scales = scales_of(summary)
        seed = self.loss_check.seed

        def measure(seed: int) -> Tensor:
            sketches = SplitPass(passes, self._reference).measure_blocks(batch, seed)
            return torch.stack([sketches.get(label, expected.new_zeros(SKETCH_SIZE)) for label in labels])

        found = measure(seed)
        errors = self._largest_distances(found, expected, scales)
        is_suspect = errors > base_tolerance("blocks", self.loss_check.dtype)
        if not is_suspect.any():
            self.ctx.verifier.passed(Check.SPLIT_BLOCKS)
            if summary.why_not:
                self._skip(summary.why_not)
            return

        # Rule out what slightly different parameters and other random numbers can cause too.
        for trial in range(1, NOISE_TRIALS + 1):
            with perturbed_parameters(passes.worker.model, self.loss_check.dtype, trial):
                noise = self._largest_distances(measure(seed + trial), found, scales)
            is_suspect &= errors > NOISE_MARGIN * noise
            if not is_suspect.any():
                why = "The blocks may differ because rounding or random numbers can change them that much."
                self._skip(f"{why} The largest error is {errors.max():.2%}, in {labels[errors.argmax()]}.")
                return
        worst = int(errors.where(is_suspect, 0).argmax())
        self._report_mismatch(labels[worst], float(errors[worst]))

    def _largest_distances(self, first: Tensor, second: Tensor, scales: Tensor) -> Tensor:
        """Return the relative distance of each row, on the worker where it is largest."""
        distances: Tensor = (first - second).norm(dim=1)
        distances = (distances / scales).where(distances != 0, 0).nan_to_num(math.inf, math.inf)
        self.ctx.link.all_reduce([distances], "max")
        return distances

    def _report_mismatch(self, label: str, error: float) -> None:
        text = (
            f"With pattern {self.ctx.pattern.name!r}, {label} differs by {error:.1%} from that in the unsplit model, "
            "so the run would train another function. This can happen if the model takes another branch when it "
            "detects DTensors or torch.distributed, or if a custom backward pass reads a shard. Remove that "
            "dependency, or use --pattern sharded without the option experts."
        )
        is_certain = error > CERTAIN_ERROR or self.loss_check.must_pass
        self.ctx.verifier.mismatch(Check.SPLIT_BLOCKS, text, is_certain)


def scales_of(summary: Summary) -> Tensor:
    """Return the norm to which the error of each sketch is compared."""
    norms = {label: math.hypot(*values) for label, values in summary.sketches.items()}
    scales = dict(norms)
    for labels in summary.siblings:
        finite = [label for label in labels if label in norms]
        for label in finite:
            scales[label] = max(scales[label], LEAST_SHARE * max(map(norms.__getitem__, finite)))
    return torch.tensor(list(scales.values()), dtype=torch.float64, device="cpu")
