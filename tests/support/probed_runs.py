"""Runs whose model records what the workers do with it, so that tests need not trust the plan."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import psutil
import torch
from tests.support.checks import is_in_check
from tests.support.reference import Regression
from torch import Tensor, nn

import weft
from weft.errors import WeftError
from weft.events import Event
from weft.finished_run.difference import final_parameters
from weft.report.exporters import SilentObserver

BLOCKS = 4


def record(log: str, **values: Any) -> None:
    if log and not is_in_check():
        with open(log, "a") as file:
            file.write(json.dumps(values | {"pid": os.getpid()}) + "\n")


class Block(nn.Module):
    """A residual MLP that records its forward and backward passes. By default, it is just large enough to compress."""

    def __init__(self, log: str, index: int, width: int) -> None:
        super().__init__()
        self.log = log
        self.index = index
        self.up = nn.Linear(32, width)
        self.down = nn.Linear(width, 32)

    def forward(self, x: Tensor) -> Tensor:
        record(self.log, kind="call", is_compiled=torch.compiler.is_compiling())
        hidden = self.up(x)
        output = x + self.down(torch.tanh(hidden))
        if self.training and output.requires_grad:
            record(
                self.log,
                kind="forward",
                block=self.index,
                examples=len(x),
                dtype=str(hidden.dtype),
                device=x.device.type,
                threads=torch.get_num_threads(),
            )
            output.register_hook(lambda _: record(self.log, kind="backward", block=self.index))
        return output


class Net(nn.Module):
    def __init__(self, log: str, width: int) -> None:
        super().__init__()
        self.log = log
        self.start = nn.Linear(6, 32)
        self.blocks = nn.ModuleList(Block(log, index, width) for index in range(BLOCKS))
        self.end = nn.Linear(32, 1)

    def forward(self, x: Tensor) -> Tensor:
        if self.training:
            record(self.log, kind="model", last_weight=type(self.blocks[-1].up.weight).__name__)
        x = self.start(x)
        for block in self.blocks:
            x = block(x)
        return self.end(x)


class Probed(Regression):
    """A task whose model appends its records to the file ``log``. Every pattern can split it."""

    def __init__(self, width: int = 128) -> None:
        super().__init__()
        self.width = width
        self.log = ""

    def model(self) -> nn.Module:
        torch.compiler.set_default_backend("eager")  # Inductor is slow
        return Net(self.log, self.width)

    def optimizer(self, params: Any) -> torch.optim.Optimizer:
        return torch.optim.SGD(params, lr=0.01)

    def tensor_plan(self, model: nn.Module) -> dict[str, str]:
        return {"blocks.*.up": "column", "blocks.*.down": "row"}


class ProbedProcess(Probed):
    """Also records each worker's TCP ports and its amount of shared memory."""

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        for connection in psutil.Process().net_connections("tcp"):
            record(self.log, kind="socket", port=connection.laddr.port)
        record(self.log, kind="shared memory", nbytes=sum(map(len, shared_mappings())))
        return super().loss(model, batch)


class ProbedWeights(Probed):
    """Also records whether the parameters are in shared memory."""

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        address = model.end.weight.data_ptr()
        record(self.log, kind="weights", is_shared=any(address in mapping for mapping in shared_mappings()))
        return super().loss(model, batch)


def shared_mappings() -> Iterator[range]:
    """Yield the addresses of this process's writable shared memory."""
    for line in Path("/proc/self/maps").read_text().splitlines():
        addresses, permissions = line.split()[:2]
        if permissions == "rw-s":
            yield range(*(int(address, 16) for address in addresses.split("-")))


@dataclass
class Run(SilentObserver):
    """What a run did. It deliberately keeps neither the plan nor the config.

    Attributes:
        before_plan: The model's records from the preflight and from trials.
        records: The model's records from training.
    """

    folder: Path
    events: list[Event] = field(default_factory=list)
    before_plan: list[dict[str, Any]] = field(default_factory=list)
    records: list[dict[str, Any]] = field(default_factory=list)
    parameters: dict[str, Tensor] = field(default_factory=dict)
    result: weft.RunResult | None = None
    error: WeftError | None = None

    @property
    def run_dir(self) -> Path:
        return self.folder / "run"

    @property
    def log(self) -> Path:
        return self.folder / "records.jsonl"

    def on_plan(self, plan: Any) -> None:
        self.before_plan += self.take_records()

    def on_event(self, event: Event) -> None:
        self.events.append(event)

    def take_records(self) -> list[dict[str, Any]]:
        lines = self.log.read_text().splitlines()
        self.log.write_text("")
        return [json.loads(line) for line in lines]

    def values(self, kind: str) -> list[dict[str, Any]]:
        return [event.values for event in self.events if event.kind == kind]

    def recorded(self, kind: str, key: str) -> set[Any]:
        """Return the distinct values of ``key`` in the training records of ``kind``."""
        return {each[key] for each in self.records if each["kind"] == kind}


def probed_run(folder: Path, task: weft.Task, **settings: Any) -> Run:
    """Train ``task`` in the new directory ``folder``. A ``WeftError`` is stored in the returned run, not raised."""
    run = Run(folder)
    folder.mkdir()
    run.log.touch()
    if isinstance(task, Probed):
        task.log = str(run.log)
    try:
        run.result = weft.run(task, observer=run, run_dir=run.run_dir, **settings)
    except WeftError as error:
        run.error = error
    else:
        run.parameters = {name: tensor.clone() for name, tensor in final_parameters(run.run_dir).items()}
    run.records = run.take_records()
    return run
