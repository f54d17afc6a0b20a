"""A gossip peer's model, which holds either its local values or the mean of all peers."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from weft.comm.complex_values import is_continuous
from weft.data.partition import Indices
from weft.engine.context import Context
from weft.engine.evaluation.pictures import emit_picture, has_picture
from weft.engine.evaluation.validation import Validation
from weft.engine.step.exchange import WorkerModel
from weft.engine.step.forward_backward import ForwardBackward, LocalLoss, Precision
from weft.engine.step.training_data import TrainingData
from weft.engine.training.replica import Replica
from weft.engine.update import Update

#: Extra validation metrics: the peers' RMS distance from the mean model relative to its norm, the fraction of skipped
#: local batches, and the simulated time.
DISTANCE = "distance"
SKIPPED = "skipped"
SIMULATED = "simulated_s"


class PeerModel(WorkerModel):
    """A peer's model, together with the state that gossip training needs.

    During evaluation and checkpointing, the model temporarily holds the mean of all peers, and the peer's local values
    are kept in ``local_model``. At all other times, ``local_model`` is None.
    """

    local_model: Mapping[str, Tensor] | None = None
    #: The metrics from the last global average.
    global_metrics: Mapping[str, float] = {}
    #: The run-wide process number of each rank, if the membership can change.
    members: Sequence[int] = ()
    #: The rank that reports and saves for this peer's machine.
    lead_rank = 0
    #: Until this step, the peer skips its batches to catch up with the others.
    skip_until = 0
    skipped_steps = 0.0
    #: The simulated time spent computing and waiting for messages.
    clock_s = 0.0

    @property
    def is_skipping(self) -> bool:
        return self.step < self.skip_until

    def mixed(self) -> dict[str, Tensor]:
        """Return the tensors that peers mix: trainable parameters and floating-point running buffers."""
        params = {name: p.detach() for name, p in self.params.items()}
        return params | {name: b for name, b in self.running.items() if is_continuous(b.dtype)}

    def integers(self) -> dict[str, Tensor]:
        """Return the non-floating-point running buffers.

        Evaluation and checkpoints use their maximum over all peers.
        """
        return {name: b for name, b in self.running.items() if not is_continuous(b.dtype)}

    @torch.no_grad()
    def restore_local_model(self) -> None:
        if self.local_model is not None:
            tensors = self.mixed() | self.integers()
            for name, tensor in tensors.items():
                tensor.copy_(self.local_model.get(name, tensor))  # older checkpoints have no integers
            self.local_model = None


class PeerPasses(ForwardBackward):
    worker: PeerModel

    def run(self, data: TrainingData, indices: Indices) -> LocalLoss:
        if self.worker.is_skipping:
            return LocalLoss(0.0, 0.0)
        return super().run(data, indices)


class PeerValidation(Validation):
    worker: PeerModel

    def run(self) -> dict[str, float]:
        return {**super().run(), **self.worker.global_metrics}

    def draw(self) -> None:
        """Emit the task's picture for the report, rendered with this peer's local model instead of the mean model."""
        peer = self.worker
        if not has_picture(self.ctx.task):
            return
        tensors = list(peer.mixed().values())
        mean = [tensor.clone() for tensor in tensors]
        if peer.local_model is not None:
            torch._foreach_copy_(tensors, [peer.local_model[name] for name in peer.mixed()])
        emit_picture(self.ctx, self.ctx.task, peer.model)
        torch._foreach_copy_(tensors, mean)


class Peer(PeerModel, Replica):
    """A gossip peer that trains a ``Task`` in Weft's own loop."""

    why_buffers_fixed = "the buffers that peers mix were determined before training"
    has_folder = True

    def __init__(self, ctx: Context, **settings: Any) -> None:
        super().__init__(ctx, averaged_over=1, **settings)
        #: Recorded now, because training may replace modules.
        self.module_classes = {name: type(module).__name__ for name, module in self.model.named_modules()}
        if ctx.resume is not None:
            self.skipped_steps, self.clock_s = ctx.resume.meta.get("peers", (0.0, 0.0))

    def _make_passes(self, precision: Precision) -> ForwardBackward:
        return PeerPasses(self, precision)

    def _make_validation(self, dataset: Any, precision: Precision) -> Validation:
        return PeerValidation(self, dataset, precision, self.data.num_microbatches)

    @property
    def saves_common_state(self) -> bool:
        return self.has_folder and self.ctx.rank == self.lead_rank

    def gradients(self) -> Update:
        self.restore_local_model()
        return super().gradients()

    def step_optimizer(self) -> None:
        self.clock_s += self.seconds
        if self.is_skipping:
            self.skipped_steps += 1
        else:
            super().step_optimizer()

    def meta(self) -> dict[str, Any]:
        simulated_s = self.global_metrics.get(SIMULATED, 0.0)
        return super().meta() | {"peers": [self.skipped_steps, simulated_s]}
