"""Blocks that are skipped at random train as under allreduce, or are rejected before training."""

import random

import pytest
import torch
from tests.support.preflight import prepare
from tests.support.reference import Regression
from torch import nn

import weft
from weft.errors import Incompatible
from weft.finished_run.difference import final_parameters

pytestmark = pytest.mark.usefixtures("split_finely")


class Net(nn.Module):
    def __init__(self, draw):
        super().__init__()
        self.draw = draw
        self.first = nn.Linear(6, 8)
        self.layers = nn.ModuleList(nn.Sequential(nn.Linear(8, 8), nn.Tanh()) for _ in range(4))
        self.out = nn.Linear(8, 1)

    def forward(self, x):
        x = self.first(x)
        for layer in self.layers:
            if not self.training or self.draw() > 0.5:
                x = x + layer(x)
        return self.out(x)


class Dropping(Regression):
    def __init__(self, draw="torch", frozen=()):
        super().__init__()
        self.draw = draw
        self.frozen = frozen

    def model(self):
        model = Net(random.random if self.draw == "python" else lambda: torch.rand([]))
        for name in self.frozen:
            model.get_submodule(name).requires_grad_(False)
        return model

    def optimizer(self, params):
        return torch.optim.AdamW(params, lr=0.01)  # it would move a parameter that gets zeros instead of no gradient


class Speech(weft.Task):
    def __init__(self, layerdrop):
        self.layerdrop = layerdrop

    def model(self):
        import transformers

        sizes = {"hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 2, "num_hidden_layers": 3}
        convolutions = {"conv_dim": (8,), "conv_stride": (5,), "conv_kernel": (10,), "num_conv_pos_embeddings": 4}
        config = transformers.HubertConfig(
            **sizes, **convolutions, layerdrop=self.layerdrop, mask_time_prob=0.0, ctc_loss_reduction="mean"
        )
        return transformers.HubertForCTC(config).train()

    def data(self):
        clips = [{"input_values": torch.randn(100), "labels": torch.tensor([1 + k, 9])} for k in range(20)]
        return clips[:16], clips[16:]

    def loss(self, model, batch):
        return model(**batch).loss

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=0.01)


@pytest.mark.multiprocess
@pytest.mark.parametrize(
    ("task", "options"),
    [
        pytest.param(Speech(0.5), {}, marks=pytest.mark.ci, id="hubert"),
        pytest.param(Dropping("python"), {"accumulate": 2}, id="accumulate"),
        pytest.param(Dropping(frozen=("first", "layers.0", "layers.2")), {"recompute": True}, id="frozen"),
    ],
)
def test_sharded_equals_allreduce(tmp_path, task, options):
    if isinstance(task, Speech):
        pytest.importorskip("transformers")
    for pattern in (weft.AllReduce(**options), weft.Sharded(**options)):
        weft.run(task, pattern, workers=2, steps=12, batch=4, dtype="float64", run_dir=tmp_path / pattern.name)
    torch.testing.assert_close(final_parameters(tmp_path / "sharded"), final_parameters(tmp_path / "allreduce"))


@pytest.mark.full
@pytest.mark.parametrize(
    ("task", "cause"),
    [(Speech(0.001), "layerdrop=0.001"), (Dropping(), "stochastic depth"), (Dropping("python"), "stochastic depth")],
)
def test_a_pipeline_names_the_setting_before_training(task, cause):
    if isinstance(task, Speech):
        pytest.importorskip("transformers")
    with pytest.raises(Incompatible, match=rf"at random \({cause}\)"):
        prepare(task, weft.Pipeline(), workers=2, batch=4)
