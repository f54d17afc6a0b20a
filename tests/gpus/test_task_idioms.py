"""Common ways to write a task, under patterns whose preflight or servers are on the CPU while workers use GPUs."""

import pytest
import torch
import torch.nn.functional as F
from tests.support.patterns.gpu_runs import EQUAL, JOB, reference, rewind
from tests.support.reference import Regression, distance
from torch import nn
from torch.utils.data import TensorDataset

import weft
from weft import AllReduce, Pipeline, Sharded, Tensor
from weft.finished_run.difference import final_parameters

pytestmark = [pytest.mark.multiprocess, pytest.mark.gpus(2), pytest.mark.soak, pytest.mark.usefixtures("split_finely")]


def mlp(width=8):
    blocks = (nn.Sequential(nn.Linear(width, width), nn.Tanh(), nn.Linear(width, width)) for _ in range(2))
    return nn.Sequential(nn.Linear(6, width), *blocks, nn.Linear(width, 1))


class Plain(Regression):
    def model(self):
        return mlp()


class Distilled(Regression):
    """The teacher's weights are large enough for deferred initialization."""

    def model(self):
        self.teacher = mlp(160).double().requires_grad_(False)
        return mlp()

    def loss(self, model, batch):
        return F.mse_loss(model(batch[0]), self.teacher(batch[0]))


class Preloaded(Plain):
    def data(self):
        return [TensorDataset(*(t.to(self.device) for t in each.tensors)) for each in super().data()]


class LazyScale(nn.Module):
    scale = None

    def forward(self, x):
        self.scale = x.new_full((6,), 0.5) if self.scale is None else self.scale
        return x * self.scale

    def get_extra_state(self):
        return {"scale": self.scale}

    def set_extra_state(self, state):
        self.scale = state["scale"]


class WithExtraState(Regression):
    def model(self):
        return nn.Sequential(LazyScale(), *mlp())


class PassesLengths(nn.Linear):
    def forward(self, x, lengths):
        return super().forward(x).tanh(), lengths


class Packing(nn.Module):
    def __init__(self):
        super().__init__()
        self.blocks, self.out = nn.ModuleList(PassesLengths(6, 6) for _ in range(4)), nn.Linear(6, 1)

    def forward(self, x):
        lengths = torch.ones(len(x), dtype=torch.long)  # packing needs them on the CPU
        for block in self.blocks:
            x, lengths = block(x, lengths)
        return self.out(nn.utils.rnn.pack_padded_sequence(x[None], lengths).data)


class Packed(Regression):
    def model(self):
        return Packing()


class SplitOutput(Regression):
    def model(self):
        return nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 6))

    def tensor_plan(self, model):
        return {"2": "column"}

    def loss(self, model, batch):
        return (model(batch[0]) - batch[0]).square().mean()

    def evaluate(self, model, batch):
        out = model(batch[0])
        return {"sum": (out.cpu().sum(), len(out)), "size": (out.to("cpu").abs().sum(), len(out))}


def trained(tmp_path, task, pattern, device="cuda"):
    return weft.run(task, pattern, workers=2, run_dir=tmp_path / device, device=device, save_every=3, **JOB)


@pytest.mark.parametrize(
    ("task", "pattern", "device"),
    [
        pytest.param(Plain("adamw"), Pipeline(), "cuda", id="adamw-pipeline"),
        pytest.param(Plain("adamw"), Tensor(), "cuda", id="adamw-tensor"),
        pytest.param(Distilled(), Sharded(), "cuda", id="teacher"),
        pytest.param(Distilled(), Sharded(), "cpu", id="teacher-on-cpus"),
        pytest.param(Preloaded(), AllReduce(), "cuda", id="dataset-on-gpu"),
        pytest.param(Packed(), Pipeline(schedule="1f1b", microbatches=2), "cuda", id="cpu-tensor-between-stages"),
    ],
)
def test_equals_one_process(tmp_path, task, pattern, device):
    assert distance(final_parameters(trained(tmp_path, task, pattern, device).run_dir), reference(task)) <= EQUAL


def test_extra_state_resumes_on_the_gpu(tmp_path):
    first = trained(tmp_path, WithExtraState(), Sharded())
    rewind(tmp_path / "cuda")
    assert weft.resume(tmp_path / "cuda", task=WithExtraState()).loss == first.loss


def test_a_split_output_is_evaluated_as_on_cpus(tmp_path):
    on_gpus, on_cpus = (trained(tmp_path, SplitOutput(), Tensor(), device) for device in ("cuda", "cpu"))
    assert on_gpus.metrics == pytest.approx(on_cpus.metrics, rel=EQUAL)
    assert on_gpus.loss == pytest.approx(on_cpus.loss, rel=EQUAL)
