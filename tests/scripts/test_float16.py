"""A script's float16 gradients have the range that they have under torch's DDP."""

import pytest
import torch
import torch.distributed as dist
from tests.support.scripts.script_workers import init_process_group, on_workers
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
from torch.nn.parallel import DistributedDataParallel

import weft

pytestmark = pytest.mark.multiprocess

GRADIENTS = torch.tensor([40_000.0, -65_504.0, 1.0, 2.0**-23, 3 * 2.0**-24, 2.0**-14, 0.1, 0.0])


def ddp_gradients(dtype, hook):
    """Return the gradients of the third step. Weft leaves a wrapper that has a ``hook`` to torch."""
    init_process_group()
    model = DistributedDataParallel(nn.Sequential(*(nn.Linear(4096, 1, bias=False, dtype=dtype) for _ in range(3))))
    model.module.forward = lambda x: sum(layer(x).float().sum() for layer in model.module)
    if hook is not None:
        model.register_comm_hook(None, hook)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
    for _ in range(3):
        optimizer.zero_grad()
        model(GRADIENTS.repeat(1, 512).to(dtype) / (1 + dist.get_rank() / 4)).backward()
        optimizer.step()
    return [p.grad for p in model.parameters()]


@pytest.mark.parametrize(
    ("pattern", "dtype", "hook"),
    [
        pytest.param("allreduce", torch.float16, default_hooks.allreduce_hook, marks=pytest.mark.ci),
        ("allreduce overlap=on", torch.float16, default_hooks.allreduce_hook),
        ("allreduce compress=fp16", torch.float32, default_hooks.fp16_compress_hook),
        ("allreduce compress=fp16 overlap=on", torch.float32, default_hooks.fp16_compress_hook),
    ],
)
def test_gradients_equal_those_of_torch(tmp_path, pattern, dtype, hook):
    expected, _ = on_workers(lambda: ddp_gradients(dtype, hook), tmp_path / "torch")
    assert all(each.isfinite().all() for each in expected)
    for found in on_workers(lambda: ddp_gradients(dtype, None), tmp_path, 2, pattern):
        # torch's hook rounds to float16 both before and after it divides.
        torch.testing.assert_close(found, expected, rtol=0, atol=0 if dtype == torch.float16 else 2.0**-24)


def sparse_gradient():
    init_process_group()
    model = DistributedDataParallel(nn.Embedding(3, 1, sparse=True, dtype=torch.float16))
    rows = torch.tensor([[0, 1, 1], [0, 2, 2]][dist.get_rank()])
    (model(rows).float().sum() * 40_000).backward()
    return model.module.weight.grad.to_dense().flatten().tolist()


def test_sparse_rows_are_divided_before_they_are_added(tmp_path):
    assert on_workers(sparse_gradient, tmp_path) == [[40_000.0] * 3] * 2


def weighted_gradient():
    """Accumulate two batches, of which rank 0 has seven eighths and then one eighth."""
    run = weft.attach()
    model = nn.Linear(1, 1, bias=False, dtype=torch.float16)
    model, _ = run.prepare(model, torch.optim.SGD(model.parameters(), lr=0.0))
    for counts, gradients in (((7, 1), (48_000, 16_000)), ((1, 7), (-8_000, 16_000))):
        run.weigh(counts[run.rank])
        model(torch.full((1, 1), gradients[run.rank], dtype=torch.float16)).sum().backward()
    return model.weight.grad.item()


@pytest.mark.parametrize("overlap", ["off", "on"])
def test_weighting_by_counts_does_not_overflow(tmp_path, overlap):
    found = on_workers(weighted_gradient, tmp_path, 2, f"allreduce overlap={overlap}")
    assert found == [pytest.approx(44_000 + 13_000, rel=2e-3)] * 2
