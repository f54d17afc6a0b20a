"""The state at the start of a step, for the steps whose batches take an unexpected path."""

from __future__ import annotations

import torch

from weft.engine.step.exchange import WorkerModel
from weft.errors import TaskError
from weft.patterns.model_parallel.layout import PIPELINE
from weft.patterns.model_parallel.mesh_position import MeshPosition
from weft.patterns.model_parallel.pipeline.surprises import USE_BLOCKS


class StepStart:
    """A copy of the running buffers, and the number of logged values, before the passes of a step."""

    def __init__(self, worker: WorkerModel) -> None:
        self.worker = worker
        self.num_logged = len(worker.report.logged.entries)
        self.buffers = [(each, each.tensor.detach().clone()) for each in worker.buffers.running]

    def restore(self) -> None:
        """Discard the gradients, buffer updates and logged values of the passes."""
        self.worker.model.zero_grad()
        del self.worker.report.logged.entries[self.num_logged :]
        for (_, places, tensor), values in self.buffers:
            tensor.detach().copy_(values)
            for holder, key in places:
                holder[key] = tensor

    def return_buffers(self, position: MeshPosition) -> None:
        """Send the buffer updates of borrowed modules to their holders. All workers of a pipeline call this."""
        if not self.buffers:
            return
        link = position.link_on(PIPELINE)
        current = {each.name: self.worker.model.get_buffer(each.name).detach() for each, _ in self.buffers}
        has_changed = torch.zeros(len(current), link.world, device="cpu")
        for row, (each, before) in zip(has_changed, self.buffers, strict=True):
            row[link.rank] = not torch.allclose(current[each.name], before, rtol=0, atol=0, equal_nan=True)
        link.all_reduce([has_changed])
        for row, (name, buffer) in zip(has_changed, current.items(), strict=True):
            writers = row.nonzero().flatten().tolist()
            if len(writers) > 1:
                raise TaskError(
                    f"The task's code took an unexpected path, where several stages update buffer {name!r}. Only one "
                    f"of those updates could be kept. {USE_BLOCKS}."
                )
            if writers and writers[0] != position.holders(name)[0]:
                link.broadcast([buffer], root=writers[0])
