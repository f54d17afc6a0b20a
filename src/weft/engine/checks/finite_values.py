"""Detection of a non-finite loss, gradient or update, so that it never reaches a snapshot or a checkpoint."""

from __future__ import annotations

import contextlib
import math

import torch

from weft.comm.link import SoloLink, all_gather_object
from weft.engine.gradients.flat_buffers import all_finite, largest_magnitude, local_tensors
from weft.engine.optimizers.elementwise_optimizers import has_hooks
from weft.engine.step.exchange import WorkerModel
from weft.engine.step.training_data import TrainingData
from weft.errors import TaskError

LOSS, GRADIENT, UPDATE = range(3)  # the phases of a step, in order
SMALL_BYTES = 1 << 20  # of gradients, below which a call per tensor costs more than reading them
GRADIENT_ADVICE = (
    "Look for sqrt, log, norm or a division at 0 in the loss, lower the learning rate, or call "
    "torch.autograd.set_detect_anomaly(True) in the task to find the operation."
)
CODEC_ADVICE = "If you compress gradients, note that compress=fp16 overflows above 65504. Use bf16 or int8."
MESSAGES = (
    "The loss is {value} on {where}, so no update was made. Lower the learning rate, set -o clip_norm=1.0, or check "
    "the examples. If the loss averages over only some targets (ignore_index, a mask), a batch may have had no such "
    "targets. Use a larger batch, and for a mask of your own, define num_examples(self, batch) to count them.",
    "A gradient is NaN or infinite on {where}, although the loss was finite. " + GRADIENT_ADVICE,
    "Parameter {value!r} is NaN or infinite on {where}. " + f"{GRADIENT_ADVICE} {CODEC_ADVICE}",
)


def make_finite_check(replica: WorkerModel, data: TrainingData) -> FiniteCheck | None:
    """Return the check for the exchange of ``replica``, or None if the run would not replay a bad step."""
    ctx = replica.ctx
    is_watched = ctx.watch is not None  # a watcher reports bad gradients itself
    return FiniteCheck(replica, data) if ctx.pattern.recovery.replays_bad_steps and not is_watched else None


class FiniteCheck:
    """Finds the step and the ranks at which training first became non-finite.

    A step costs one read of the local gradients, and no communication. A GPU's result is read in the next step or
    before a save, so that the host does not wait for the backward pass.
    """

    def __init__(self, replica: WorkerModel, data: TrainingData) -> None:
        self.replica = replica
        self.data = data
        self.is_local = not replica.ctx.pattern.recovery.skips_bad_steps  # the workers do not meet in every step
        self.masks = replica.non_finite_parameters()  # a parameter may contain infinity on purpose
        # A hook or a custom optimizer may clean the gradients or skip the step, so only its result is checked.
        optimizers = getattr(replica.optimizer, "parts", [replica.optimizer])
        self.checks_gradients = not replica.scaler.enabled and all(
            type(each).__module__.startswith("torch.") and not has_hooks(each) for each in optimizers
        )
        self.findings: list[tuple[int, int, str, str]] = []  # step, phase, value, examples
        self.total: torch.Tensor | float = 0.0  # the largest of the latest gradients on a GPU

        # GradScaler's kernel checks all tensors in one call. It writes them back, so no exchange may be using them.
        params = replica.params.values()
        is_plain = all(type(p) is torch.nn.Parameter and p.is_cpu for p in params)
        self._is_fused = replica.ctx.world == 1 and is_plain and sum(p.nbytes for p in params) <= SMALL_BYTES
        self._found, self._scale = torch.tensor([0, 1], dtype=torch.float32, device="cpu")

    def observe(self, gradients: list[torch.Tensor]) -> None:
        """Check the local loss and gradients. A finding makes the loss NaN, which the exchange shows to all ranks."""
        replica = self.replica
        losses = replica.report.losses
        self._read_total()
        self.step = replica.step + 1
        self.indices = self.data.indices
        if not math.isfinite(losses[0]) and replica.needs_finite_loss:
            self._record(LOSS, str(losses[0]))

        if self.checks_gradients:
            self._check_gradients(gradients)
        if self.findings:
            losses[0] = math.nan
            if self.is_local:
                self.verify()

    def _check_gradients(self, gradients: list[torch.Tensor]) -> None:
        if self._is_fused:
            with contextlib.suppress(RuntimeError):  # it rejects some dtypes and layouts
                torch._amp_foreach_non_finite_check_and_unscale_(gradients, self._found, self._scale)
                if not self._found.item():
                    return
            self._is_fused = False

        gradients = local_tensors(gradients)
        if gradients and self.replica.ctx.device.type == "cuda":
            self.total = largest_magnitude(gradients).to("cpu", non_blocking=True)
        elif not all_finite(gradients):
            self._record(GRADIENT)

    def verify(self) -> None:
        """Raise TaskError for the earliest finding of any rank. All ranks must call this together."""
        replica = self.replica
        for name in set(replica.non_finite_parameters()).difference(self.masks):
            self.findings.append((replica.step, UPDATE, name, ""))
        self._read_total()  # reading the parameters has waited for the GPU
        by_rank = all_gather_object(SoloLink() if self.is_local else replica.link, min(self.findings, default=None))
        if not any(by_rank):
            return

        step, phase, value, _ = min(filter(None, by_rank))
        first_rank = replica.ctx.rank if self.is_local else 0
        examples = {}
        for rank, finding in enumerate(by_rank, first_rank):
            if finding and finding[:2] == [step, phase]:
                examples[rank] = finding[3]
        where = f"rank {', '.join(map(str, examples))} at step {step}"
        message = MESSAGES[phase].format(value=value, where=where) + "".join(examples.values())
        raise TaskError(message).at_bad_step(step, *examples)

    def _read_total(self) -> None:
        if not math.isfinite(self.total):
            self._record(GRADIENT)

    def _record(self, phase: int, value: str = "") -> None:
        examples = f"\nRank {self.replica.ctx.rank} had the training examples {self.indices.tolist()}."
        self.findings.append((self.step, phase, value, examples))
