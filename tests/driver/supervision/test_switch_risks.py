"""``--pattern auto`` declines a switch after a write to a parameter, or if it would lose the state of the schedule."""

import itertools

import pytest
import torch
from tests.support.machines.measured_steps import forced_switch
from tests.support.machines.pretended_machines import EXAMPLE_S, pretended_machines
from tests.support.patterns.split import Stacked
from tests.support.reference import distance, train_reference
from tests.support.schedules import Following, Scheduled, approx_rate, plain_rates, trained_rates

import weft
from weft.events import read_events
from weft.finished_run.difference import final_parameters
from weft.testing import kill

pytestmark = pytest.mark.multiprocess

STEPS = 20
MACHINES = {"allreduce": {}, "pipeline": {"bytes_per_s": 100}, "sharded": {"optimizer_s": 50 * EXAMPLE_S}}


def refusal_of(path, task, layout="allreduce", **settings):
    """Run ``task`` with a proposal to switch after step 11. Return the advice, or "" if the run has switched."""
    is_wanted = (lambda option: option.kind == "batches") if layout == "allreduce" else lambda option: True
    with pretended_machines(**MACHINES[layout]), forced_switch(11, is_wanted, speeds=[1, 0.3]) as proposed:
        job = {"steps": STEPS, "workers": 2, "dtype": "float64", "batch": 24, "seed": 3}
        result = weft.run(task, "auto", run_dir=path, **job, **settings)
    assert proposed
    advice = [event.values["text"] for event in read_events(path / "events.jsonl") if event.kind == "advice"]
    refusals = [text for text in advice if "makes none, because" in text]
    assert len(refusals) + len(result.layout["switches"]) == 1
    assert not refusals or result.layout["name"].startswith(layout)
    return "".join(refusals)


@pytest.mark.parametrize(
    ("task", "kind", "switches"),
    [
        (Scheduled, "function", True),
        (Scheduled, "callable_object", True),
        (Scheduled, "function_per_epoch", True),
        (Scheduled, "task_attribute", True),
        (Scheduled, "closure", False),
        (Scheduled, "class_attribute", False),
        (Following, "following_iterator", False),
        (Following, "following_per_epoch", False),
        (Following, "following_global", False),
    ],
)
def test_the_schedule_continues(tmp_path, task, kind, switches):
    refusal = refusal_of(tmp_path, task(kind))
    assert not refusal if switches else f"LambdaLR of {task.__name__}.schedule" in refusal
    assert list(trained_rates(tmp_path).values()) == approx_rate(plain_rates(task(kind), STEPS))


class Writing(Stacked):
    """Prunes a parameter once, long after the preflight."""

    def __init__(self, how):
        super().__init__()
        self.how = how

    def model(self):
        model = super().model()
        list(model.blocks[-1].parameters())[-1].requires_grad_(self.how != "frozen")
        return model

    def loss(self, model, batch):
        if self.progress.step == 3 and self.how != "after_update":
            self.prune(model)
        return super().loss(model, batch)

    def after_update(self, model):
        if self.progress.step == 3 and self.how == "after_update":
            self.prune(model)

    @torch.no_grad()
    def prune(self, model):
        p = list(model.blocks[-1].parameters())[-1]
        if self.how == "read":
            p.data.abs()
        else:
            (p if self.how == "in place" else p.data).clamp_(-0.01, 0.01)


@pytest.mark.parametrize(
    ("layout", "how"),
    [*itertools.product(MACHINES, ["in place", "frozen", "after_update"]), ("allreduce", "read")],
)
def test_only_a_write_in_the_loss_prevents_a_switch(tmp_path, layout, how):
    refusal = refusal_of(tmp_path, Writing(how), layout)
    assert not refusal if how in ("read", "after_update") else "Writing.loss has written to parameter" in refusal


def test_a_write_prevents_a_switch_after_a_restart_too(tmp_path):
    assert "has written" in refusal_of(
        tmp_path, Writing("data"), save_every=5, faults=[kill(rank=1, step=7)], restarts=1
    )


class Cycling(Stacked):
    def data(self):
        self.weights = itertools.cycle([1.0])
        return super().data()


def test_state_that_the_preflight_knows_to_be_unsaved_is_named(tmp_path):
    assert "Cycling.weights" in refusal_of(tmp_path, Cycling())
    assert distance(final_parameters(tmp_path), train_reference(Cycling(), steps=STEPS, batch=24, run_seed=3)) <= 1e-9
