"""Runs the first steps on the workers, and records each step's gradients and updated parameters.

Rank 0 saves a set of tensors as consecutive .npy arrays in one file, and then their names in a JSON file. Tensors are
streamed, so only one of them is in memory at a time.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator
from itertools import islice
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import torch
from torch import Tensor, nn

from weft.clusters.base import ProcessHandle
from weft.engine.model.precision import full_precision, use_full_precision
from weft.engine.step.exchange import Exchange
from weft.engine.training.replica import Replica
from weft.engine.update import Dense, Update
from weft.job.equivalence_plan import GRADIENTS, PARAMETERS, EquivalenceRequest
from weft.runtime.first_steps import first_steps, groups_of_rank, open_links
from weft.task import Task


class Record(msgspec.Struct, frozen=True):
    """The gradients or parameters of one step on disk. ``names`` lists the parameters in the order of their arrays."""

    path: str
    names: list[str]
    loss: float
    loss_scale: float = 1.0
    has_overflow: bool = False

    def tensors(self) -> Iterator[tuple[str, Tensor]]:
        with open(self.path, "rb") as file:
            for name in self.names:
                yield name, torch.from_numpy(np.load(file))


def in_full_precision(task: Task) -> Task:
    """Make the loss turn reduced precision off again, in case the task's module or ``model()`` has turned it on."""
    loss_of = task.loss

    def loss(model: nn.Module, batch: Any) -> Tensor:
        use_full_precision()
        return loss_of(model, batch)

    task.loss = loss  # type: ignore[method-assign]
    return task


@full_precision()
def take_steps(handle: ProcessHandle) -> None:
    """Run and record the first steps of the distributed run."""
    request = msgspec.convert(handle.spec.payload, EquivalenceRequest, strict=False)
    rank = handle.spec.member
    recorder = StepRecorder(Path(request.folder), rank)
    names = [group.name for group in groups_of_rank(request.config, request.facts, rank)]
    with (
        open_links(handle, request.config, names) as links,
        first_steps(
            handle,
            links,
            request.config,
            request.facts,
            request.total_steps,
            recorder.save_gradients,
            in_full_precision,
        ) as points,
    ):
        for _ in islice(points, request.steps):
            recorder.save_parameters()


class StepRecorder:
    """Saves a worker's full tensors before and after each update. All ranks must call its methods together."""

    def __init__(self, folder: Path, rank: int) -> None:
        self.folder = folder
        self.rank = rank

    def save_gradients(self, replica: Replica, exchange: Exchange, update: Update) -> None:
        self.replica = replica
        self.exchange = exchange
        self._save(GRADIENTS, replica.step + 1, exchange.whole(update))

    def save_parameters(self) -> None:
        params: Iterable[tuple[str, Tensor]] = self.replica.params.items()
        if self.replica.ctx.pattern.capabilities.splits_model:  # parameters are split in the same way as gradients
            params = self.exchange.whole(Update({name: Dense(p.detach()) for name, p in params}))
        self._save(PARAMETERS, self.replica.step, params)

    def _save(self, kind: str, step: int, tensors: Iterable[tuple[str, Tensor]]) -> None:
        if self.rank != 0:
            deque(tensors, maxlen=0)  # take part in the gathers
            return
        path = self.folder / f"{kind}-{step}.npy"
        names = []
        with path.open("wb") as file:
            for name, tensor in tensors:
                names.append(name)
                np.save(file, (tensor.float() if tensor.dtype is torch.bfloat16 else tensor).numpy(force=True))
        report = self.replica.report
        scaler = self.replica.scaler
        record = Record(str(path), names, sum(report.losses) / sum(report.weights), scaler.scale, scaler.has_overflow)
        path.with_suffix(".json").write_bytes(msgspec.json.encode(record))


def load_record(folder: Path, kind: str, step: int) -> Record:
    """Return a step's record. Raises FileNotFoundError if the workers failed before they had written it."""
    return msgspec.json.decode((folder / f"{kind}-{step}.json").read_bytes(), type=Record)
