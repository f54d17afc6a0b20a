"""The orders that the coordinator sends to workers."""

from __future__ import annotations

from pathlib import Path

import pytest
from tests.support.patterns.parameter_server import EQUAL, STEPS, LargeTensors, train
from tests.support.reference import Regression, distance, train_reference

from weft import ParameterServer, Task
from weft.patterns.parameter_server import messages as m
from weft.patterns.parameter_server.serving.outbox import Outbox


@pytest.mark.full
@pytest.mark.parametrize(
    ("task", "servers", "has_parameters"),
    [(LargeTensors, 1, True), (LargeTensors, 2, False), (Regression, 2, True)],
)
def test_orders_carry_parameters_unless_that_delays_other_shards(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, task: type[Task], servers: int, has_parameters: bool
) -> None:
    seen = set()
    send = Outbox.send

    def record(outbox, peer, message, payload=()):
        if isinstance(message, m.TrainOrder):
            seen.add(message.included_version >= 0)
        return send(outbox, peer, message, payload)

    monkeypatch.setattr(Outbox, "send", record)
    trained = train(tmp_path, task(), 2, ParameterServer(servers=servers), batch=24, cluster="inprocess")
    assert seen == {has_parameters}
    assert distance(trained, train_reference(task(), steps=STEPS, batch=24, run_seed=3)) <= EQUAL
