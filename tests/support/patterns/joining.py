"""Tasks, observers and processes for tests of workers that join a run."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

from tests.support.reference import Regression
from torch import nn
from torch.utils.data import Dataset, TensorDataset

import weft
from weft.driver.join_client import Stay
from weft.events import Event, read_events
from weft.report.exporters import SilentObserver
from weft.storage.run_folder import RunFolder


class Watcher(SilentObserver):
    """Calls ``on[kind]`` with the first event of that kind."""

    def __init__(self, **on: Callable[[Event], object]) -> None:
        self.on = on

    def on_event(self, event: Event) -> None:
        if found := self.on.pop(event.kind, None):
            found(event)


def events_of(run_dir: Path, *kinds: str) -> list[Event]:
    return [e for e in read_events(RunFolder(run_dir).events) if e.kind in kinds]


class Joiners:
    """Workers that join a run at the address in its "open" event, each with its own task instance."""

    def __init__(self, pool: ThreadPoolExecutor, task: Callable[[], weft.Task | None], count: int = 1) -> None:
        self.pool, self.task, self.count = pool, task, count
        self.futures: list[Future[Stay]] = []

    def __call__(self, opened: Event) -> None:
        address = opened.values["address"]
        self.futures = [self.pool.submit(weft.join, address, task=self.task()) for _ in range(self.count)]

    def results(self) -> list[Stay]:
        return [stay.result(60) for stay in self.futures]


class OtherModel(Regression):
    """Has the name and the data of the run's task, but a different model."""

    def model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 1))


class OtherData(Regression):
    """Has the name and the model of the run's task, but different data."""

    def data(self) -> tuple[Dataset, Dataset]:
        train, held_out = super().data()
        return TensorDataset(*(-part for part in train.tensors)), held_out


OtherModel.__name__ = OtherData.__name__ = "Regression"
