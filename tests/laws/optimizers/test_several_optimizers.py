"""A task with several optimizers trains as in a plain loop that steps each of them, also after a resume."""

from __future__ import annotations

import pytest
import torch
from tests.support.patterns.split import Compressible
from tests.support.preflight import prepare
from tests.support.reference import Regression, max_abs_difference
from tests.support.tiers import rest_soak
from torch.optim import SGD, Adagrad, AdamW

import weft
from weft.data.seeding import key_int
from weft.errors import MemberFailed, TaskError
from weft.finished_run.difference import final_parameters
from weft.testing import kill

STEPS = 4


class Several(Compressible):
    def optimizer(self, params):
        # Adagrad creates its state at once, and AdamW in its first step.
        matrices = Adagrad([p for p in params if p.ndim == 2], initial_accumulator_value=0.1)
        return matrices, AdamW([p for p in params if p.ndim != 2])


def plain_loop(task):
    torch.manual_seed(key_int(0, "data"))
    batch = [column.double() for column in task.data()[0].tensors]
    torch.manual_seed(key_int(0, "init"))
    model = task.model().double()
    optimizers = task.optimizer(list(model.parameters()))
    schedules = [task.schedule(optimizer, STEPS) for optimizer in optimizers]
    for _ in range(STEPS):
        model.zero_grad()
        task.loss(model, batch).backward()
        for each in (*optimizers, *schedules):
            each.step()
    return model.state_dict()


@pytest.mark.multiprocess
@pytest.mark.filterwarnings("error:Training changes")
@pytest.mark.parametrize(
    ("first", "second"),
    rest_soak(
        [
            ("sharded", "pipeline"),
            ("pipeline", "tensor"),
            ("tensor", "allreduce"),
            ("allreduce", "ps"),
            (weft.Mesh(sharded=2), "sharded"),
        ]
    ),
)
def test_several_optimizers_equal_a_plain_loop(tmp_path, first, second):
    run_dir = tmp_path / "run"
    settings = {"workers": 2, "batch": 211, "steps": STEPS, "dtype": "float64", "save_every": 2, "restarts": 0}
    with pytest.raises(MemberFailed):
        weft.run(Several(), first, run_dir=run_dir, faults=[kill(rank=1, step=4)], **settings)
    weft.resume(run_dir, task=Several(), pattern=second)
    assert max_abs_difference(final_parameters(run_dir), plain_loop(Several())) < 1e-9


def test_muon_accepts_a_matrix_with_fewer_rows_than_workers():
    class WithMuon(Regression):
        def optimizer(self, params):
            return torch.optim.Muon(params[::2]), AdamW(params[1::2])

    prepare(WithMuon(), weft.Sharded(), 2)


def test_one_cycle_lr_accepts_several_optimizers_that_all_have_betas():
    class OneCycle(Regression):
        def optimizer(self, params):
            return torch.optim.Adam(params[::2]), AdamW(params[1::2])

        def schedule(self, optimizer, total_steps):
            return torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.01, total_steps)

    prepare(OneCycle(), weft.AllReduce(), 2)


class OwnState(SGD):
    def load_state_dict(self, state):
        self.steps = state["steps"]


class Nesting(SGD):
    def __init__(self, params):
        super().__init__(params)
        self.inner = AdamW(params)


def hooked(optimizer):
    optimizer.register_step_post_hook(lambda *_: None)
    return optimizer


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda params: [], "returned list"),
        (lambda params: [SGD(params), None], "returned list"),
        (lambda params: [SGD(params), SGD(params[:1])], "only one of them"),
        (lambda params: [SGD(params[1:]), hooked(SGD(params[:1]))], "step hooks"),
        (lambda params: [SGD(params[1:]), OwnState(params[:1])], "own load_state_dict"),
        (lambda params: [SGD(params[1:]), Nesting(params[:1])], "nested optimizer"),
    ],
)
def test_invalid_combinations_are_rejected(monkeypatch, make, message):
    monkeypatch.setattr(Several, "optimizer", staticmethod(make))
    with pytest.raises(TaskError, match=message):
        prepare(Several(), weft.AllReduce(), 2)
