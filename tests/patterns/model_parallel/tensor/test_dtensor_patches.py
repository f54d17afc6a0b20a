"""An operation on a sharded DTensor gives the same values and gradients as on the full tensor, or raises.

Two workers hold half each, sharded along the operation's dim and along another dim. Unpatched torch 2.13 is silently
wrong for some of these operations, and ``dtensor_patches`` corrects them. Add any operation that user code is likely to
call between two layers or in a loss.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from tests.support.comm.process_groups import ranks
from torch import Tensor
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor, Shard, distribute_tensor
from torch.distributed.tensor.experimental import implicit_replication

from weft.comm.link import Link
from weft.comm.shm import supported
from weft.patterns.model_parallel.tensor.dtensor_patches import ForbidWritesToCopies

pytestmark = [pytest.mark.multiprocess, pytest.mark.skipif(supported() is not None, reason=f"{supported()}")]

SHAPE = (2, 4, 4)
Op = Callable[[Tensor], Tensor]

#: Operations along a dim, which is given as a positive and as a negative index.
ALONG: dict[str, Callable[[Tensor, int], Any]] = {
    name: lambda x, d, name=name: getattr(x, name)(dim=d)
    for name in (
        *("cumsum", "cumprod", "logcumsumexp", "cummax", "cummin", "softmax", "log_softmax", "logsumexp"),
        *("sum", "mean", "prod", "var", "std", "norm", "amax", "amin", "max", "min", "argmax", "argmin", "any", "all"),
        *("sort", "argsort", "median", "mode", "count_nonzero"),
    )
} | {
    "topk": lambda x, d: x.topk(2, dim=d),
    "flip": lambda x, d: x.flip(d),
    "roll": lambda x, d: x.roll(1, d),
    "diff": lambda x, d: x.diff(dim=d),
    "normalize": lambda x, d: F.normalize(x, dim=d),
    "glu": lambda x, d: F.glu(x, d),
    "chunk": lambda x, d: x.chunk(2, d)[0],
    "narrow": lambda x, d: x.narrow(d, 1, 2),
    "select": lambda x, d: x.select(d, 1),
    "index_select": lambda x, d: x.index_select(d, torch.tensor([1, 0])),
    "gather": lambda x, d: x.gather(d, torch.zeros(2, 2, 2, dtype=torch.long)),
    "cat": lambda x, d: torch.cat([x, 2 * x], d),
    "cat to nothing": lambda x, d: torch.cat([torch.tensor([]), x], d),
    "stack": lambda x, d: torch.stack([x, 2 * x], d),
    "cosine_similarity": lambda x, d: F.cosine_similarity(x, x * x + 1, dim=d),
    "repeat_interleave": lambda x, d: x.repeat_interleave(2, d),
}


def ones(*shape: int) -> Tensor:
    return torch.ones(shape, dtype=torch.float64)


def written(x: Tensor, *at: Any) -> Tensor:
    x = x.clone()
    x[at] = 5.0
    return x


OPS: dict[str, Op] = {
    "layer_norm": lambda x: F.layer_norm(x, (4,)),
    "group_norm": lambda x: F.group_norm(x, 2),
    "batch_norm": lambda x: F.batch_norm(x, None, None, training=True),
    "conv1d": lambda x: F.conv1d(x, ones(2, 4, 2)),
    "conv1d by channel": lambda x: F.conv1d(x, ones(4, 1, 3), groups=4, padding=1),
    "conv1d over the middle": lambda x: F.conv1d(x.transpose(1, 2), ones(4, 1, 3), groups=4, padding=1),
    "max_pool1d": lambda x: F.max_pool1d(x, 2),
    "interpolate": lambda x: F.interpolate(x, 8),
    "pad": lambda x: F.pad(x, (1, 0)),
    "tril": lambda x: x.tril(),
    "matmul": lambda x: x @ x.mT,
    "einsum": lambda x: torch.einsum("bij,bkj->bik", x, x),
    "masked_fill": lambda x: x.masked_fill(torch.eye(4).bool(), 0),
    "every second": lambda x: x[..., ::2],
    "some": lambda x: x[:, torch.tensor([0, 2])],
    "write to one": lambda x: written(x, 0, 0),
    "write to the last dim": lambda x: written(x, ..., 0),
    "write to a piece": lambda x: written(x, slice(None), slice(1, 3)),
    "std of all": lambda x: x.std(),
    # operations on partial sums that are not yet reduced
    "a sum, plus one": lambda x: x.sum(-1) + 1,
    "one minus a sum": lambda x: 1 - x.sum(-1),
    "a sum, plus numbers": lambda x: x.sum(-1) + ones(2, 4),
    "a sum, squared": lambda x: x.sum(-1) ** 2,
    "a sum of sums": lambda x: x.sum(-1).sum(),
    "filled like a sum": lambda x: torch.empty_like(x.sum(-1)).fill_(1) + x.sum(-1),
    "any, as numbers": lambda x: (x > 0).any(-1).double(),
    "all, as numbers": lambda x: (x > 0).all(-1).double(),
    "a linear layer of sums": lambda x: F.linear(x.sum(-1), ones(3, 4), ones(3)),
    # losses
    "mse_loss": lambda x: F.mse_loss(x, 2 * x),
    "mse_loss to numbers": lambda x: F.mse_loss(x, ones(*SHAPE)),
    "mse_loss, summed": lambda x: F.mse_loss(x, 2 * x, reduction="sum"),
    "l1_loss": lambda x: F.l1_loss(x, 3 * x),
    "huber_loss": lambda x: F.huber_loss(x, 3 * x),
    "smooth_l1_loss": lambda x: F.smooth_l1_loss(x, 3 * x),
    "soft_margin_loss": lambda x: F.soft_margin_loss(x, (x > 0).double() * 2 - 1),
    "binary_cross_entropy": lambda x: F.binary_cross_entropy(x.sigmoid(), (x > 0).double()),
    "binary_cross_entropy, weighted": lambda x: F.binary_cross_entropy(x.sigmoid(), (x > 0).double(), ones(*SHAPE) * 3),
    "binary_cross_entropy_with_logits": lambda x: F.binary_cross_entropy_with_logits(x, (x > 0).double()),
    "gaussian_nll_loss": lambda x: F.gaussian_nll_loss(x, 2 * x, x * x + 1),
    "poisson_nll_loss": lambda x: F.poisson_nll_loss(x, x * x),
    "kl_div": lambda x: F.kl_div(x.log_softmax(-1), (2 * x).softmax(-1), reduction="batchmean"),
    "cosine_embedding_loss": lambda x: F.cosine_embedding_loss(x[0], x[1], torch.ones(4)),
    "cross_entropy": lambda x: F.cross_entropy(x.flatten(0, 1), torch.ones(8, dtype=torch.long)),
    "cross_entropy, smoothed": lambda x: F.cross_entropy(
        x.flatten(0, 1), torch.ones(8, dtype=torch.long), label_smoothing=0.1
    ),
}
OPS |= {f"{name} along {d}": lambda x, op=op, d=d: op(x, d) for name, op in ALONG.items() for d in (1, 2, -1, -2)}

#: Operations that must not raise, because torch or the patches compute them correctly.
COMPUTED = [
    *(f"{name} along {d}" for name in ("cumsum", "softmax", "sum", "any", "index_select", "cat", "cat to nothing") for d in (1, 2, -1, -2)),
    *("conv1d", "conv1d over the middle", "mse_loss", "huber_loss", "binary_cross_entropy", "cosine_embedding_loss"),
    *("any, as numbers", "filled like a sum", "layer_norm", "matmul"),
]  # fmt: skip


def one_tensor(made: Any) -> Tensor:
    tensor = made if isinstance(made, Tensor) else made[0]
    return tensor.full_tensor() if isinstance(tensor, DTensor) else tensor


def computed(op: Op, x: Tensor) -> tuple[Tensor, Tensor | None]:
    """Return the output, and the gradient of a weighted sum of it."""
    made = op(x)
    made = made if isinstance(made, Tensor) else made[0]
    if not made.requires_grad:
        return one_tensor(made), None
    weights = torch.linspace(-1, 2, made.numel(), dtype=torch.float64).view(made.shape)
    (grad,) = torch.autograd.grad((made * weights).sum(), x)
    return one_tensor(made.detach()), one_tensor(grad)


def wrong_ones(link: Link) -> dict[str, str]:
    """Return the failures by operation and sharded dim: "wrong", or the error that torch raised."""
    mesh = init_device_mesh("cpu", (link.world,))
    x = torch.randn(SHAPE, dtype=torch.float64, generator=torch.Generator().manual_seed(3))
    found = {}
    for dim in (1, 2):
        for name, op in OPS.items():
            truth = computed(op, x.clone().requires_grad_())
            parts = distribute_tensor(x, mesh, [Shard(dim)], src_data_rank=None).requires_grad_()
            try:
                with implicit_replication(), ForbidWritesToCopies():
                    got = computed(op, parts)
            except Exception as error:
                found[f"{name}, parts of {dim}"] = f"{type(error).__name__}: {error}"[:200]
                continue
            for mine, right in zip(got, truth, strict=True):
                if (mine is None) != (right is None) or (
                    mine is not None
                    and not (mine.shape == right.shape and torch.allclose(mine.double(), right.double(), atol=1e-9))
                ):
                    found[f"{name}, parts of {dim}"] = "wrong"
    return found


def test_sharded_ops_match_the_full_tensor_or_raise() -> None:
    for outcome in ranks(2, wrong_ones, deadline_s=120.0):
        found = outcome.get()
        assert [name for name, how in found.items() if how == "wrong"] == []
        assert {name: how for name, how in found.items() if name.rpartition(", parts")[0] in COMPUTED} == {}
