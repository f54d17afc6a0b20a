"""Kernels that read tensors by address, and custom operators, under tensor parallelism."""

import copy
import ctypes
from dataclasses import dataclass
from functools import cache

import pytest
import torch
from tests.support.gpus import torch_folder
from tests.support.reference import distance
from tests.support.training import EQUAL
from torch import nn
from torch.distributed.tensor import Shard
from torch.distributed.tensor.experimental import local_map

import weft
from weft.comm.process_group_backend import process_groups
from weft.errors import Incompatible, WeftError
from weft.patterns.model_parallel.simulated_peers import SimulatedPeers
from weft.patterns.model_parallel.tensor.dry_run import TensorParallelTrial
from weft.patterns.model_parallel.tensor.partition_plan import SequenceParallelRequest, learn

pytestmark = pytest.mark.ci

WIDTH = 32
ROWS = torch.randn(8, 4, WIDTH, dtype=torch.float64, generator=torch.Generator().manual_seed(0))


def launch(x):
    """Copy ``x`` by its address, into a tensor that no torch operation connects with it."""
    x = x.contiguous()
    result = torch.empty(x.shape, dtype=x.dtype)
    if not x.data_ptr():
        pytest.fail(f"The kernel got address 0 from a {type(x).__name__}.")  # the planner cannot catch this
    ctypes.memmove(result.data_ptr(), x.data_ptr(), x.nbytes)
    return result


class Kernel(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x, in_forward=True):
        return launch(x) if in_forward else x.clone()

    @staticmethod
    def backward(ctx, grad):
        return launch(grad), None


@cache
def custom_operator():
    operator = torch.library.custom_op("kernels::copy", launch, mutates_args=(), schema="(Tensor x) -> Tensor")
    operator.register_fake(lambda x: torch.empty_like(x))
    operator.register_autograd(lambda ctx, grad: grad)
    return operator


def through_dlpack(x):
    torch.utils.dlpack.to_dlpack(x.detach())
    return x


BETWEEN = {
    "forward": lambda block, x: Kernel.apply(x),
    "backward": lambda block, x: Kernel.apply(x, False),
    "gradient of a plain tensor": lambda block, x: x * Kernel.apply(block.gain),
    "evaluation": lambda block, x: x if block.training else launch(x),
    "operator": lambda block, x: custom_operator()(x),
    "dlpack": lambda block, x: through_dlpack(x),
    "weight": lambda block, x: x + launch(block.up.weight.detach()).mean(),
    "local_map": lambda block, x: local_map(Kernel.apply, out_placements=[Shard(2)])(x),
    "late": lambda block, x: Kernel.apply(x, False) if block.is_late else x,
    "outside": lambda block, x: x,
}


class Block(nn.Module):
    is_late = False

    def __init__(self, where):
        super().__init__()
        self.where = where
        self.up = nn.Linear(WIDTH, 2 * WIDTH)
        self.down = nn.Linear(2 * WIDTH, WIDTH)
        self.gain = nn.Parameter(torch.ones(2 * WIDTH))

    def forward(self, x):
        hidden = BETWEEN[self.where](self, self.up(Kernel.apply(x)))
        return x + Kernel.apply(self.down(hidden.tanh()))


@dataclass
class WithKernels(weft.Task):
    where: str
    styles: dict | None = None

    def model(self):
        torch.manual_seed(0)
        return nn.Sequential(Block(self.where), Block(self.where)).double()

    def data(self):
        return list(ROWS), list(ROWS)

    def loss(self, model, batch):
        return model(batch).square().mean()

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=0.1)

    def tensor_plan(self, model):
        return self.styles


def plan(task, by_sequence=None):
    return learn(task, task.model(), ROWS, 2, by_sequence, held_out=[ROWS])


@pytest.mark.parametrize("where", list(BETWEEN)[:6])
def test_the_layers_around_a_kernel_are_unpaired_with_a_reason_and_a_remedy(where):
    facts = plan(WithKernels(where))
    names = {"operator": "the operator kernels.copy.", "dlpack": "the kernel in through_dlpack"}
    assert facts.styles["0.up"] == facts.styles["1.down"] == "unpaired"
    assert names.get(where, "the kernel in launch (test_external_kernels.py)") in facts.describe()[-1]
    assert "local_map" in facts.describe()[-1]


@pytest.mark.parametrize("where", ["outside", "local_map"])
def test_kernels_that_get_plain_tensors_leave_the_pairs_intact(where):
    facts = plan(WithKernels(where))
    assert list(facts.styles.values()) == ["column", "row"] * 2
    assert not facts.kernels


def test_a_weight_that_a_kernel_reads_is_replicated():
    facts = plan(WithKernels("weight"))
    assert "0.up" not in facts.styles
    assert "the kernel in launch" in facts.unsharded_reasons["0.up.weight"]


def test_a_requested_split_is_rejected_with_the_name_of_the_kernel():
    with pytest.raises(Incompatible, match=r"kernel in launch.*'unpaired'"):
        plan(WithKernels("backward", {"*.up": "column", "*.down": "row"}))
    with pytest.raises(Incompatible, match=r"kernel in launch.*Remove sequence=true"):
        plan(WithKernels("outside"), SequenceParallelRequest(["0", "1"], ["1"]))


def test_a_cpp_extension_gets_an_error_but_torch_can_copy_a_dtensor():
    def status(tensor):
        get_address = ctypes.CDLL(next((torch_folder() / "lib").glob("libtorch_cpu.*"))).aoti_torch_get_data_ptr
        return get_address(ctypes.byref(ctypes.c_void_p(tensor._cdata)), ctypes.byref(ctypes.c_void_p()))

    task = WithKernels("outside")
    facts = plan(task)
    with process_groups(SimulatedPeers(2)):
        weight = TensorParallelTrial(task, task.model(), facts).model[0].up.weight
        assert status(weight.to_local()) == 0
        assert all(map(status, [weight, weight.T, weight * 2, weight * 2, copy.deepcopy(weight.detach())]))


class LateKernel(WithKernels):
    def loss(self, model, batch):
        model[0].is_late = self.progress.step >= 2
        return super().loss(model, batch)


def assert_equals_plain_loop(result, task):
    model = task.model()
    optimizer = task.optimizer(model.parameters())
    for _ in range(3):
        optimizer.zero_grad()
        model(ROWS).square().mean().backward()
        optimizer.step()
    assert distance(result.model(task=task).state_dict(), model.state_dict()) < EQUAL


@pytest.mark.full
@pytest.mark.multiprocess
@pytest.mark.parametrize("where", ["forward", "local_map"])
def test_training_equals_a_plain_loop(tmp_path, where):
    task = WithKernels(where)
    assert_equals_plain_loop(weft.run(task, "tensor", workers=2, steps=3, batch=8, run_dir=tmp_path / "run"), task)


@pytest.mark.full
@pytest.mark.multiprocess
def test_a_kernel_that_first_runs_in_a_later_backward_pass_stops_the_run_with_a_remedy(tmp_path):
    run = tmp_path / "run"
    with pytest.raises(WeftError, match=r"DTensor to the kernel in launch.*tensor_plan"):
        weft.run(LateKernel("late"), "tensor", workers=2, steps=3, batch=8, save_every=1, restarts=0, run_dir=run)
    task = LateKernel("late", {"*.up": "unpaired", "*.down": "unpaired"})
    assert_equals_plain_loop(weft.resume(run, task=task), task)
