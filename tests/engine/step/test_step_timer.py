"""The division of a step's time into loading and compute."""

import time

import pytest
from torch.utils.data import IterableDataset

import weft
from weft.events import read_events
from weft.tasks.digits import DigitsMLP

READ_S = 0.02


class SlowStream(IterableDataset):
    def __init__(self, examples):
        self.examples = examples

    def __iter__(self):
        for example in self.examples:
            time.sleep(READ_S)
            yield example


class Streamed(DigitsMLP):
    def data(self):
        train, validation = super().data()
        return SlowStream([train[k] for k in range(8)]), validation


@pytest.mark.full
@pytest.mark.parametrize("pattern", ["allreduce", "ps"])
def test_reading_a_stream_counts_as_loading(pattern, tmp_path):
    """A slow machine cannot fail this test, because a sleep never ends early."""
    weft.run(Streamed(), pattern, workers=1, batch=4, steps=6, cluster="inprocess", run_dir=tmp_path)
    ticks = [event.values for event in read_events(tmp_path / "events.jsonl") if event.kind == "ticks"]
    assert sum(values.get("data_s", 0) for values in ticks) >= 20 * READ_S
