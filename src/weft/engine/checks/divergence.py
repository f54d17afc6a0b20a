"""Detection of replicas that diverge because the optimizer step depends on more than the gradients."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch

from weft.comm.complex_values import as_real
from weft.engine.optimizers.optimizer_state import options_of
from weft.engine.step.exchange import WorkerModel
from weft.verification import Check

SAMPLES = 64  # elements sampled from each parameter
TOLERANCE_EPS = 100  # the tolerance in machine epsilons, since processors round differently


class DivergenceCheck:
    """Detects diverging workers by comparing checksums of their parameters and hyperparameters.

    The checksums are compared after 1, 2, 4, 8, ... updates.
    """

    def __init__(self, replica: WorkerModel, has_copy: bool = True) -> None:
        """Create the check for ``replica``.

        Pass ``has_copy=False`` if the workers do not each hold their own full copy of the parameters. Only the
        hyperparameters are compared in that case.
        """
        self.replica = replica
        self.has_copy = has_copy
        self.first_step = replica.step
        self.size = 0.0  # the sum of absolute values in the checksum, which scales the tolerance

    def is_due(self) -> bool:
        updates = self.replica.step - self.first_step
        return updates > 0 and updates & (updates - 1) == 0

    @torch.no_grad()
    def own(self) -> float:
        """Return this worker's checksum, or 0 if no check is due.

        The checksum is the sum of the optimizer's hyperparameters and a sample of the parameter values.
        """
        if not self.is_due():
            return 0.0
        options = [float(value) for each in options_of(self.replica.optimizer) for value in numeric_options(each)]
        params = self.replica.params.values() if self.has_copy else ()
        some = [as_real(p.reshape(-1)[:: max(1, p.numel() // SAMPLES)]).flatten().double() for p in params]
        numbers = torch.tensor(options, dtype=torch.float64)
        if some:
            numbers = torch.cat([numbers, torch.cat(some).cpu()])
        self.size = float(numbers.abs().sum())
        return float(numbers.sum())

    def compare(self, sums: Sequence[float]) -> None:
        """Compare the checksums of all ranks, and halt the run if they differ."""
        rounding = max(torch.finfo(p.dtype).eps for p in self.replica.params.values()) if self.has_copy else 1e-12
        spread = max(sums) - min(sums)
        if not self.is_due() or not math.isfinite(spread) or spread <= TOLERANCE_EPS * rounding * self.size:
            return
        replica = self.replica
        what = "models differ" if self.has_copy else "learning rates or other optimizer options differ"
        replica.ctx.verifier.halt(
            Check.EQUAL_REPLICAS,
            f"After step {replica.step}, the workers' {what}, although all workers had the same gradients. The "
            f"optimizer ({type(replica.optimizer).__name__}), its hooks, the schedule or the loss may depend on "
            "something that differs between workers, such as the local loss, a clock or a separate random generator. "
            "The model may also modify its parameters based on the local batch. Make the update depend only on the "
            "gradients and the step count, or use --workers 1.",
            unless="depends_on_batch_division",
        )


def numeric_options(options: Mapping[str, Any]) -> Iterator[float]:
    """Yield the numeric values among an optimizer's options, such as the learning rate and betas."""
    for value in options.values():
        items = value if isinstance(value, tuple | list) else [value]
        for each in items:
            if isinstance(each, int | float) or (isinstance(each, torch.Tensor) and each.numel() == 1):
                yield float(each)
