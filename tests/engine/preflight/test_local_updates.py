"""Layers and hooks that would act on one worker's part of a batch are rejected, unless they commute with a sum."""

from __future__ import annotations

import pytest
import torch
from tests.support.preflight import facts_of
from tests.support.reference import Regression, distance, train_reference
from torch import nn

import weft
from weft.engine.preflight.probes.local_updates import hook_differences
from weft.errors import Incompatible
from weft.finished_run.difference import final_parameters


def clamp_in_place(p):
    p.grad.clamp_(-1, 1)


@pytest.mark.parametrize(
    ("register", "confirmed"),
    [
        (lambda layer: layer.weight.register_hook(lambda grad: grad.clamp(-5, 5)), [True]),
        (lambda layer: layer.weight.register_hook(lambda grad: grad / grad.norm()), [True]),
        (lambda layer: layer.weight.register_hook(lambda grad: grad + 0.01 * layer.weight), [True]),
        (lambda layer: layer.weight.register_post_accumulate_grad_hook(clamp_in_place), [True]),
        (lambda layer: layer.weight.register_hook(lambda grad: grad + torch.randn_like(grad)), [False]),
        (lambda layer: layer.weight.register_hook(lambda grad: 1 / 0), [False]),
        (lambda layer: layer.register_full_backward_hook(lambda *_: None), [False]),
        (lambda layer: layer.weight.register_hook(lambda grad: grad.tril()), []),
        (lambda layer: layer.weight.register_hook(lambda grad: grad.bfloat16().float()), []),
        (lambda layer: layer.weight.register_hook(lambda grad: None), []),
    ],
)
def test_only_a_hook_that_is_not_linear_is_a_confirmed_difference(register, confirmed):
    model = nn.Sequential(nn.Linear(8, 8))
    register(model[0])
    assert [is_confirmed for _, is_confirmed in hook_differences(model, "Task")] == confirmed


class Clipping(Regression):
    def model(self):
        model = nn.Linear(6, 1)
        model.weight.register_hook(lambda grad: grad.clamp(-0.1, 0.1))
        return model


class MaxNorm(Regression):
    is_frozen = False

    def model(self):
        table = nn.Embedding.from_pretrained(torch.randn(500, 2), freeze=self.is_frozen, max_norm=0.5)
        return nn.Sequential(table, nn.Linear(2, 1))

    def loss(self, model, batch):
        x, y = batch
        return (model((100 * x[:, 0].abs()).long() % 500) - y).square().mean()


@pytest.mark.full
@pytest.mark.parametrize(("kind", "words"), [(Clipping, "clip_norm"), (MaxNorm, "remove max_norm")])
def test_is_rejected_only_if_the_run_promises_the_result_of_one_process(kind, words, monkeypatch):
    def warnings(pattern, workers):
        return [text for text in facts_of(kind(), pattern, workers=workers).findings.warnings if words in text]

    with pytest.raises(Incompatible, match=f"{words}.*depends_on_batch_division = True"):
        warnings(weft.AllReduce(), 2)
    assert not warnings(weft.AllReduce(), 1)
    assert warnings(weft.LocalSGD(), 2)
    monkeypatch.setattr(kind, "depends_on_batch_division", True)
    assert not warnings(weft.AllReduce(), 2)


@pytest.mark.full
def test_a_frozen_embedding_with_max_norm_trains_as_in_one_process(tmp_path):
    task = MaxNorm()
    task.is_frozen = True
    weft.run(task, cluster="inprocess", workers=2, dtype="float64", steps=5, batch=24, seed=3, run_dir=tmp_path)
    trained = final_parameters(tmp_path)
    expected = train_reference(task, steps=5, batch=24, run_seed=3)
    assert distance(*({"weight": each["1.weight"]} for each in (trained, expected))) < 1e-6
