"""Optimizer state in its own dtype, in lists and in tensor subclasses survives a restart, or is rejected at once."""

from __future__ import annotations

import collections
import sys
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch
from tests.support.models.optimizer_states import Counting, Int8Tensor, Nested, Quantized, sgd_with_momentum_in
from tests.support.patterns.split import Compressible
from tests.support.preflight import prepare
from tests.support.reference import max_abs_difference
from tests.support.tiers import allow_warnings, rest_soak
from torch import nn

import weft
from weft.data.seeding import key_int
from weft.errors import Incompatible, MemberFailed, TaskError
from weft.finished_run.difference import final_parameters
from weft.testing import kill

STEPS = 6
OPTIMIZERS = {
    "bfloat16": partial(sgd_with_momentum_in, torch.bfloat16),
    "float32": partial(sgd_with_momentum_in, torch.float32),
    "adam": partial(torch.optim.AdamW, lr=0.01),
    "nested": Nested,
    "counting": Counting,
    "quantized": Quantized,
}


class WithState(Compressible):
    def __init__(self, kind: str):
        super().__init__()
        self.kind = kind

    def optimizer(self, params):
        return OPTIMIZERS[self.kind](params)


def plain_loop(task, dtype=torch.float64):
    torch.manual_seed(key_int(0, "data"))
    batch = [column.to(dtype) for column in task.data()[0].tensors]
    torch.manual_seed(key_int(0, "init"))
    model = task.model().to(dtype)
    optimizer = task.optimizer(list(model.parameters()))
    schedule = task.schedule(optimizer, STEPS)
    for _ in range(STEPS):
        model.zero_grad()
        task.loss(model, batch).backward()
        optimizer.step()
        schedule.step()
    return model.state_dict()


def assert_restored(result):
    assert "restored_optimizer" in result.verified["checked"]
    assert not result.verified["differed"]


@pytest.mark.multiprocess
@pytest.mark.parametrize(
    ("kind", "first", "second"),
    [
        ("bfloat16", "allreduce", "sharded"),
        ("nested", "sharded", "pipeline"),
        ("quantized", "pipeline", "allreduce"),
        *rest_soak(
            [
                ("counting", "allreduce", "ps"),
                ("bfloat16", "tensor", weft.ParameterServer(servers=2)),
                ("bfloat16", "pipeline", "allreduce"),
                ("nested", "pipeline", "tensor"),
                ("nested", "allreduce", "sharded"),
                ("quantized", "allreduce", "pipeline"),
                ("quantized", "allreduce", weft.ParameterServer(servers=2)),
            ]
        ),
    ],
)
def test_a_resume_under_another_pattern_equals_a_plain_loop(tmp_path, kind, first, second):
    settings = {"workers": 2, "batch": 211, "steps": STEPS, "dtype": "float64", "save_every": 2, "restarts": 0}
    with pytest.raises(MemberFailed):
        weft.run(WithState(kind), first, run_dir=tmp_path, faults=[kill(rank=1, step=4)], **settings)
    assert_restored(weft.resume(tmp_path, task=WithState(kind), pattern=second))
    assert max_abs_difference(final_parameters(tmp_path), plain_loop(WithState(kind))) < 1e-9


class Typed(weft.Task):
    def __init__(self, kind: str, dtype: str = "bfloat16"):
        self.kind = kind
        self.dtype = dtype

    def model(self):
        return nn.Sequential(nn.Linear(8, 32), nn.Tanh(), nn.Linear(32, 1)).to(getattr(torch, self.dtype))

    def data(self):
        return torch.randn(32, 8), None

    def loss(self, model, batch):
        return (model(batch.to(getattr(torch, self.dtype))).float() - batch[:, :1].sin()).square().mean()

    def optimizer(self, params):
        return OPTIMIZERS[self.kind](params)


@pytest.mark.multiprocess
@pytest.mark.parametrize(
    ("kind", "pattern"),
    rest_soak(
        [
            ("float32", weft.AllReduce()),  # the workers gather state that is wider than their shared buffer
            ("float32", weft.AllReduce(shared_step="off")),
            ("nested", weft.LocalSGD(every=2)),
            ("quantized", weft.LocalSGD(every=2)),
            ("quantized", weft.Gossip()),
            ("counting", weft.ParameterServer()),
        ]
    ),
)
@allow_warnings("pure bfloat16")
def test_a_resume_of_a_bfloat16_model_changes_no_bit(tmp_path, kind, pattern):
    settings = {"workers": 2, "batch": 8}
    weft.run(Typed(kind), pattern, steps=8, save_every=4, run_dir=tmp_path / "whole", **settings)
    weft.run(Typed(kind), pattern, steps=4, run_dir=tmp_path / "half", **settings)
    assert_restored(weft.resume(tmp_path / "half", task=Typed(kind), steps=8))
    assert max_abs_difference(final_parameters(tmp_path / "half"), final_parameters(tmp_path / "whole")) == 0


@pytest.mark.multiprocess
@pytest.mark.parametrize("pattern", rest_soak(["sharded", "allreduce", "ps"]))
@allow_warnings("pure bfloat16", "The loss of a fixed batch")
def test_adam_follows_a_model_whose_dtype_has_changed(tmp_path, pattern):
    weft.run(Typed("adam", "float32"), pattern, workers=2, batch=8, steps=4, run_dir=tmp_path)
    result = weft.resume(tmp_path, task=Typed("adam", "bfloat16"), steps=8)
    assert "restored_optimizer" in result.verified["checked"]
    assert {p.dtype for p in final_parameters(tmp_path).values()} == {torch.bfloat16}


class EightBit(weft.Task):
    """Torchao quantizes the state of the first weight, which has 4096 elements. It compiles a step for each shape."""

    def model(self):
        return nn.Sequential(nn.Linear(64, 64, bias=False), nn.Tanh())

    def data(self):
        return torch.utils.data.TensorDataset(torch.randn(16, 64)), None

    def loss(self, model, batch):
        return (model(batch[0]) - batch[0].sin()).square().mean()

    def optimizer(self, params):
        from torchao.optim import AdamW8bit

        return AdamW8bit(params, lr=0.01)

    def schedule(self, optimizer, total_steps):
        return torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)


@pytest.mark.multiprocess
def test_the_8_bit_adamw_of_torchao_resumes_exactly(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(Path(sys.prefix, "torchao"))  # see the Makefile
    pytest.importorskip("torchao")
    settings = {"workers": 2, "batch": 16}
    weft.run(EightBit(), steps=STEPS, run_dir=tmp_path / "whole", **settings)
    faults = [kill(rank=1, step=3)]
    weft.run(EightBit(), steps=4, save_every=2, faults=faults, restarts=1, run_dir=tmp_path / "half", **settings)
    assert_restored(weft.resume(tmp_path / "half", task=EightBit(), steps=STEPS))
    resumed = final_parameters(tmp_path / "half")
    assert max_abs_difference(resumed, final_parameters(tmp_path / "whole")) == 0
    # The gradients differ by rounding, which can change a code. AdamW without quantization differs by over 1e-3.
    assert max_abs_difference(resumed, plain_loop(EightBit(), torch.float32)) < 1e-4


class Opaque(torch.Tensor):
    pass


def defined_late():
    kind = type("Late", (Int8Tensor,), {})
    return kind(torch.zeros(2, dtype=torch.int8), torch.tensor(1.0))


class Noting(torch.optim.SGD):
    make = None

    def step(self, closure=None):
        self.state[self.param_groups[0]["params"][0]]["notes"] = [type(self).make()]
        super().step()


@pytest.mark.parametrize(
    ("make", "pattern", "message"),
    [
        (collections.deque, weft.AllReduce(), r"save the state of Noting: state.start.weight.notes.0 is a deque"),
        (partial(np.zeros, 2), weft.ParameterServer(), "save the state of Noting: .* is a ndarray"),
        (lambda: torch.zeros(2).as_subclass(Opaque), weft.Sharded(), "save the state of Noting: .* is a Opaque"),
        (defined_late, weft.AllReduce(), "restore the state of Noting, which contains tensors of the class Late"),
    ],
)
def test_state_that_cannot_be_saved_is_rejected_in_the_preflight(monkeypatch, make, pattern, message):
    monkeypatch.setattr(Noting, "make", make)
    monkeypatch.setitem(OPTIMIZERS, "noting", Noting)
    with pytest.raises(TaskError, match=message):
        prepare(WithState("noting"), pattern, 2)


def test_a_hyperparameter_that_cannot_be_saved_is_rejected_in_the_preflight(monkeypatch):
    monkeypatch.setitem(OPTIMIZERS, "rule", lambda params: torch.optim.SGD([{"params": params, "rule": abs}]))
    with pytest.raises(TaskError, match=r"save the state of SGD: param_groups.0.rule is a builtin"):
        prepare(WithState("rule"), weft.AllReduce(), 2)


def test_state_that_is_no_dict_is_rejected_in_the_preflight(monkeypatch):
    class Bare(torch.optim.SGD):
        def step(self, closure=None):
            self.state.update({p: p.grad for p in self.param_groups[0]["params"]})

    monkeypatch.setitem(OPTIMIZERS, "bare", Bare)
    with pytest.raises(TaskError, match="Bare stores a Tensor as the state of a parameter"):
        prepare(WithState("bare"), weft.AllReduce(), 2)


def test_federated_clients_may_keep_any_state(tmp_path, monkeypatch):
    monkeypatch.setattr(Noting, "make", collections.deque)
    monkeypatch.setitem(OPTIMIZERS, "noting", Noting)
    pattern = weft.Federated(clients=2, rounds=2)
    result = weft.run(WithState("noting"), pattern, workers=1, cluster="inprocess", run_dir=tmp_path)
    assert result.steps == 2


@pytest.mark.parametrize(
    ("kind", "message"),
    [
        ("quantized", "Quantized keeps its state in tensors of the class Int8Tensor"),
        ("counting", "Counting stores 'k'"),
    ],
)
def test_state_that_cannot_be_sharded_is_rejected_in_the_preflight(kind, message):
    with pytest.raises(Incompatible, match=message):
        prepare(WithState(kind), weft.Sharded(), 2)
