"""Which recorded operations are replayed, and when two recordings count as the same."""

import pytest
import safetensors.torch
import torch

from weft.engine.model.deferred_init import DeferredInit

pytestmark = pytest.mark.ci


@pytest.mark.parametrize(
    ("change", "replayed"),
    [
        (lambda w: w.normal_(), 1),
        (lambda w: w.T.fill_(2), 1),
        (lambda w: w[1:].zero_(), 2),
        (lambda w: w[0].expand(200, 200).zero_(), 2),
        (lambda w: w.copy_(w + 1), 3),
    ],
)
def test_only_values_that_are_overwritten_in_full_are_skipped(monkeypatch, change, replayed):
    def build():
        torch.manual_seed(0)
        weight = torch.rand(200, 200)
        change(weight)
        return weight

    with DeferredInit() as deferred:
        weight = build()
    calls = []
    replay = deferred._replay
    monkeypatch.setattr(deferred, "_replay", lambda *args: calls.append(replay(*args)))
    assert deferred.values(weight).equal(build())
    assert len(calls) == replayed


def test_a_recipe_depends_on_seeds_arguments_views_and_files(tmp_path):
    def write(value):
        safetensors.torch.save_file({"w": torch.full((200, 200), value)}, tmp_path / "new")
        (tmp_path / "new").replace(tmp_path / "weights")

    def recipe(seed=0, std=1.0, bias=0.0, row=0):
        generator = torch.Generator().manual_seed(seed)
        with DeferredInit() as deferred:
            noise = torch.nn.init.trunc_normal_(torch.empty(200, 200), std=std, generator=generator)
            weight = safetensors.torch.load_file(tmp_path / "weights")["w"] + noise + torch.full((200,), bias)
        return deferred.recipe([weight[row]])

    write(1.0)
    first = recipe()
    assert first == recipe()
    assert first not in [recipe(seed=1), recipe(std=2.0), recipe(bias=1.0), recipe(row=1)]
    write(2.0)
    assert first != recipe()
