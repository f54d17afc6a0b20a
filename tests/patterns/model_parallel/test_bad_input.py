"""A model that cannot be split is rejected with a remedy, in the preflight or in planning, before any worker starts."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch
from tests.support.patterns.pipeline import MaskedNet
from tests.support.preflight import prepare
from tests.support.reference import Merging, Regression
from tests.support.tasks import MaxNorm
from tests.support.tiers import rest_full
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

import weft
from weft import Mesh, Pipeline, Sharded
from weft.engine.pattern import Pattern
from weft.errors import ConfigError, Incompatible, TaskError, WeftError

pytestmark = pytest.mark.usefixtures("split_finely")


class Of(Regression):
    def __init__(self, net: Callable[[], nn.Module]) -> None:
        super().__init__()
        self.net = net

    def model(self) -> nn.Module:
        return self.net()


class Block(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.linear = nn.Linear(6, 6)

    def forward(self, x: Tensor) -> Any:
        return torch.tanh(self.linear(x))


class Row(nn.Module):
    """A sequence of blocks. Subclasses change the code around them."""

    def __init__(self, block: Callable[[], nn.Module] = Block, num: int = 4) -> None:
        super().__init__()
        self.first, self.blocks = nn.Linear(6, 6), nn.ModuleList(block() for _ in range(num))
        self.end = nn.Linear(6, 1)

    def forward(self, x: Tensor) -> Tensor:
        x = self.first(x)
        for block in self.blocks:
            x = block(x)
        return self.end(x)


# -- how blocks are called


class Reentrant(Row):
    """Each pair of Linear layers runs and communicates again during the backward pass."""

    def __init__(self) -> None:
        super().__init__(lambda: nn.Sequential(nn.Linear(6, 16), nn.Tanh(), nn.Linear(16, 6)))

    def forward(self, x: Tensor) -> Tensor:
        x = self.first(x)
        for block in self.blocks:
            x = x + checkpoint(block, x, use_reentrant=True)
        return self.end(x)


class Twice(Row):
    def forward(self, x: Tensor) -> Tensor:
        for block in [*self.blocks, *self.blocks]:
            x = block(x)
        return self.end(x)


# -- in place


class AddsInPlace(Row):
    def forward(self, x: Tensor) -> Tensor:
        early = x
        for block in self.blocks:
            x = block(x)
            x += early
        return self.end(x)


class Rectified(Block):
    """Modifies only its own intermediate result in place."""

    def forward(self, x: Tensor) -> Tensor:
        return nn.functional.relu(self.linear(x), inplace=True)


class Fades(Block):
    def forward(self, x: Tensor, scale: Tensor) -> Tensor:
        scale[:, 0] *= 0.5
        return self.linear(x + scale)


class FadesShared(Row):
    """Blocks modify a shared tensor in place. Autograd does not need it, so torch allows that."""

    def __init__(self) -> None:
        super().__init__(Fades)

    def forward(self, x: Tensor) -> Tensor:
        scale = torch.ones_like(x)
        for block in self.blocks:
            x = block(x, scale)
        return self.end(x)


class ScalesBatch(Row):
    def forward(self, x: Tensor) -> Tensor:
        return super().forward(x.clamp_(-1, 1))


class KeepsMean(Row):
    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("seen", torch.zeros(6))

    def forward(self, x: Tensor) -> Tensor:
        for block in self.blocks:
            x = block(x)
            self.seen += x.detach().mean(0)
        return self.end(x)


# -- what blocks return


class Returns(Row):
    """``make`` converts a tensor to a block's return value, and ``take`` converts it back."""

    def __init__(self, make: Callable[[Tensor, bool], Any], take: Callable[[Any], Tensor]) -> None:
        class Made(Block):
            def forward(self, x: Any) -> Any:
                return make(super().forward(x if isinstance(x, Tensor) else take(x)), self.training)

        super().__init__(Made)
        self.take = take

    def forward(self, x: Tensor) -> Tensor:
        for block in self.blocks:
            x = block(x)
        return self.end(x if isinstance(x, Tensor) else self.take(x))


# -- tensor


class Mlp(nn.Module):
    def __init__(self, hidden: int, *between: nn.Module) -> None:
        super().__init__()
        self.up, self.between, self.down = nn.Linear(6, hidden), nn.Sequential(*between), nn.Linear(hidden, 1)

    def forward(self, x: Tensor) -> Tensor:
        return self.down(self.between(torch.tanh(self.up(x))))


class Centred(nn.Module):
    """Needs the full sequence between its pairs of Linear layers."""

    def __init__(self) -> None:
        super().__init__()
        self.blocks, self.end = nn.ModuleList(Pairwise() for _ in range(2)), nn.Linear(3, 1)

    def forward(self, x: Tensor) -> Tensor:
        x = x.view(len(x), 2, 3)
        for block in self.blocks:
            x = block(x)
        return self.end(x.mean(1))


class PairOutside(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.up, self.down, self.end = nn.Linear(6, 16), nn.Linear(16, 6), nn.Linear(6, 1)
        self.blocks = nn.ModuleList(nn.LayerNorm(6) for _ in range(2))

    def forward(self, x: Tensor) -> Tensor:
        x = self.down(torch.tanh(self.up(x)))
        for block in self.blocks:
            x = block(x)
        return self.end(x)


class Pairwise(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.up, self.down = nn.Linear(3, 8), nn.Linear(8, 3)

    def forward(self, x: Tensor) -> Tensor:
        x = x + self.down(torch.tanh(self.up(x)))
        return x - x.mean(1, keepdim=True)


class Planned(Of):
    def __init__(self, net: Callable[[], nn.Module], **styles: str) -> None:
        super().__init__(net)
        self.styles = styles

    def tensor_plan(self, model: nn.Module) -> dict[str, str]:
        return self.styles


T2, P2 = weft.Tensor(), Pipeline()


class TiedToBlock(Row):
    def __init__(self) -> None:
        super().__init__()
        self.blocks[1].linear.weight = self.first.weight


class SplitsByThree(nn.Module):
    """A fused QKV projection that is split in three before the heads, so it cannot be sharded by head.

    The MLP can still be sharded.
    """

    def __init__(self) -> None:
        super().__init__()
        self.qkv, self.out, self.norm = nn.Linear(6, 18), nn.Linear(6, 6), nn.LayerNorm(6)
        self.up, self.down = nn.Linear(6, 24), nn.Linear(24, 6)

    def forward(self, x: Tensor) -> Tensor:
        q, k, v = (part.view(-1, 2, 3) for part in self.qkv(x).split(6, dim=-1))
        x = x + self.out((torch.softmax(q @ k.transpose(1, 2), -1) @ v).reshape(-1, 6))
        return x + self.down(torch.tanh(self.up(self.norm(x))))


class Penalised(Of):
    def __init__(self, net: Callable[[], nn.Module], first: bool = False) -> None:
        super().__init__(net)
        self.first = first

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        def penalty() -> Any:
            return 1e-2 * sum(p.pow(2).sum() for p in model.parameters())

        return penalty() + super().loss(model, batch) if self.first else super().loss(model, batch) + penalty()


class Stepped(Of):
    def __init__(self, net: Callable[[], nn.Module], kind: Callable[[Any], torch.optim.Optimizer]) -> None:
        super().__init__(net)
        self.kind_of_step = kind

    def optimizer(self, params: Any) -> torch.optim.Optimizer:
        return self.kind_of_step(params)


class Bounded(torch.optim.SGD):
    """Bounds the norm of all gradients together in its step."""

    def step(self, closure: Any = None) -> Any:
        nn.utils.clip_grad_norm_([p for group in self.param_groups for p in group["params"]], 1.0)
        return super().step(closure)


class FollowsGradients(torch.optim.Optimizer):
    """Its rate grows as long as gradients point one way, in the manner of D-Adaptation."""

    def __init__(self, params: Any) -> None:
        super().__init__(params, {"lr": 1.0, "rate": 1e-3})

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:
        gone = size = 0.0
        params = [p for group in self.param_groups for p in group["params"] if p.grad is not None]
        for p in params:
            first = self.state[p].setdefault("first", p.clone())
            gone, size = gone + float((p.grad * (first - p)).sum()), size + float(p.grad.abs().sum())
        for group in self.param_groups:
            group["rate"] = max(group["rate"], gone / size)
        for p in params:
            p.add_(p.grad, alpha=-self.param_groups[0]["rate"])


class Hooked(Row):
    def __init__(self) -> None:
        super().__init__()
        self.first.weight.register_hook(lambda grad: grad.clamp(-0.1, 0.1))


class Centre(nn.Module):
    def forward(self, x: Tensor) -> Tensor:
        return x - x.quantile(0.5, dim=-1, keepdim=True)


class Normalised(nn.Module):
    """Has a softmax between its Linear layers, which needs the unsharded activation."""

    def __init__(self) -> None:
        super().__init__()
        self.up, self.down = nn.Linear(6, 12), nn.Linear(12, 6)

    def forward(self, x: Tensor) -> Tensor:
        return x + self.down(torch.softmax(self.up(x), -1))


def hooked(params: Any) -> torch.optim.Optimizer:
    optimizer = torch.optim.SGD(params, lr=0.1)
    optimizer.register_step_pre_hook(lambda *_: None)
    return optimizer


class Smooth(Of):
    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        x = batch[0].clone().requires_grad_()
        loss = super().loss(model, [x, batch[1]])
        (slope,) = torch.autograd.grad(loss, x, create_graph=True)
        return loss + slope.square().sum()

    def evaluate(self, model: nn.Module, batch: Any) -> dict[str, Any]:
        return {"loss": (super().loss(model, batch), 1)}


BAD: dict[str, tuple[weft.Task, Pattern, int, type[WeftError], str]] = {
    # degrees
    "degree": (Of(Row), weft.Tensor(degree=3), 2, ConfigError, "degree=3 needs 3 workers, but the run has 2. Use --workers 3"),
    "smaller degree": (Of(Row), weft.Tensor(degree=2), 4, ConfigError, "leaves 2 of 4 workers unused. Use --workers 2. .* --pattern mesh -o tensor=2"),
    "stages": (Of(Row), Pipeline(stages=3), 2, ConfigError, "stages=3 needs 3 workers, but the run has 2. Use --workers 3"),
    "replicas": (Of(Row), Sharded(replicas=3), 4, ConfigError, "replicas=3 does not divide the number of workers .4.. Use one of 1, 2, 4"),
    "mesh": (Of(Row), Mesh(data=3, pipeline=2), 4, ConfigError, ".data=3 x pipeline=2. needs 6 workers, but the run has 4. Use --workers 6"),
    "blocks": (Of(MaskedNet), P2, 8, ConfigError, "5 parts .* cannot fill 8 stages. Use at most 5 ranks, or more and smaller blocks"),
    "blocks of zbv": (Of(lambda: Row(num=2)), Pipeline(schedule="zbv"), 2, ConfigError, "3 parts .* cannot fill 4 stages .* at most 1 rank"),
    "micro-batches": (Of(Row), Pipeline(microbatches=25), 2, ConfigError, "microbatches=25 is more than the 24 examples in a local batch. Use at most 24"),
    "micro-batches of a share": (Of(Row), Mesh(data=2, pipeline=2, microbatches=13), 4, ConfigError, "more than the 12 examples in a local batch"),
    "pieces": (Of(Row), Sharded(accumulate=13), 2, ConfigError, "accumulate=13 is larger than the local batch size of 12 "),
    # sizes
    "planned": (Planned(lambda: Mlp(15), up="column", down="row"), T2, 2, Incompatible, "tensor=2 cannot split up: its 15 outputs are not divisible by 2. Use another"),
    "no pair": (Of(lambda: nn.utils.parametrizations.weight_norm(nn.Linear(6, 1))), T2, 2, Incompatible, "no weight that can be split.*by weight_norm.*. Use --pattern sharded"),
    "norm in a plan": (Planned(lambda: Mlp(8, nn.BatchNorm1d(8)), up="column", down="row"), T2, 2, Incompatible, "buffer between.0.running_mean would not be updated.*remove them from the plan"),
    # the sequence
    "no pair in a block": (Of(PairOutside), weft.Tensor(sequence=True), 2, Incompatible, "sequence=true has no effect, because no pair of Linear layers within the blocks"),
    "no parts between": (Of(Centred), weft.Tensor(sequence=True), 2, Incompatible, "Of's model calls aten.mean.dim on activations that are sharded.*Remove sequence=true"),
    "one worker": (Of(Centred), weft.Tensor(sequence=True), 1, Incompatible, "sequence=true needs more than one worker. Use --workers 2"),
    # blocks
    "no blocks": (Of(lambda: nn.Linear(6, 1)), P2, 2, Incompatible, "has no blocks that run in sequence.* Define blocks"),
    "twice": (Of(Twice), P2, 2, TaskError, "after block 'blocks.3', because the block runs 2 times.*blocks.model."),
    # in place
    "the batch": (Of(ScalesBatch), P2, 2, TaskError, r"modifies its batch in place \(clamp_\)"),
    "a buffer": (Of(KeepsMean), P2, 3, TaskError, "into 3 stages.*buffer 'seen' changes in training and is used on both sides"),
    # what cannot be sharded
    "a penalty, in tensors": (Penalised(lambda: Mlp(16)), T2, 2, Incompatible, "in a weight penalty. Use --pattern sharded"),
    "an optimizer": (Stepped(Row, torch.optim.Adafactor), Sharded(), 2, Incompatible, "Adafactor needs full parameters.*an elementwise optimizer"),
    "an optimizer, in tensors": (Stepped(lambda: Mlp(16), torch.optim.Adafactor), T2, 2, Incompatible, "Adafactor needs full parameters"),
    "a norm of all gradients": (Stepped(Row, lambda params: Bounded(params, lr=0.1)), P2, 2, Incompatible, "Bounded uses the gradients of all parameters together.*-o clip_norm="),
    "a rate made of all gradients": (Stepped(Row, FollowsGradients), P2, 2, Incompatible, "FollowsGradients uses the gradients of all parameters together"),
    "a script": (Of(lambda: torch.jit.script(Mlp(8))), Sharded(), 2, Incompatible, "Of.model returns a model compiled by torch.jit.*Return the model without"),
    "a script, in stages": (Of(lambda: nn.Sequential(torch.jit.script(nn.Linear(6, 6)), nn.Linear(6, 1))), P2, 2, Incompatible, "compiled by torch.jit .'0'."),
    "a weight that eval changes": (Of(lambda: Row(lambda: Merging(6, 6))), Sharded(), 2, Incompatible, "of Merging write to parameter 'blocks.0.weight' of Of's model.*Disable merging"),
    "a hook on a gradient": (Of(Hooked), Sharded(), 2, Incompatible, "'first.weight' of Of's model has a gradient hook.*Clip with -o clip_norm="),
    "hooks round a step": (Stepped(Row, hooked), P2, 2, Incompatible, "Stepped's SGD has step hooks.*Clip with -o clip_norm="),
    "a gradient within": (Smooth(Row), T2, 2, Incompatible, "Smooth.loss computes gradients itself.*Use --pattern allreduce"),
    "a lookup that writes": (MaxNorm(), Sharded(), 2, Incompatible, r"MaxNorm.loss writes to parameter 0.weight \(by its max_norm\), but here each worker holds only a shard"),
    "a lookup that writes, in stages": (MaxNorm(), P2, 2, Incompatible, "MaxNorm.loss writes to parameter 0.weight"),
    "reshard": (Of(Row), Mesh(data=2, reshard=False), 2, Incompatible, "reshard=false .* data=2 does not shard any. Remove the option"),
    "a plan that torch cannot": (Planned(lambda: Mlp(16, Centre()), up="column", down="row"), T2, 2, Incompatible, "Planned.tensor_plan cannot be applied"),
}  # fmt: skip


#: One or two rows per kind of check. The other rows run in the full tier.
UNIT_TIER = {
    "degree",
    "smaller degree",
    "stages",
    "replicas",
    "mesh",
    "blocks of zbv",
    "micro-batches",
    "pieces",
    "no pair",
    "one worker",
    "no blocks",
    "twice",
    "a buffer",
    "a single number",
    "a penalty",
    "a tie",
    "an optimizer",
    "a norm of all gradients",
    "a hook on a gradient",
    "a lookup that writes",
    "reshard",
}


@pytest.mark.parametrize("bad", [pytest.param(bad, marks=() if bad in UNIT_TIER else pytest.mark.full) for bad in BAD])
def test_unsupported_splits_are_rejected_with_a_remedy(bad: str) -> None:
    task, pattern, workers, kind, says = BAD[bad]
    with pytest.raises(kind, match=says):
        prepare(task, pattern, workers)


@pytest.mark.parametrize(
    ("task", "pattern", "batch"),
    rest_full(
        [
            (Of(Row), Mesh(data=2, pipeline=2, microbatches=2), 4),
            (Of(TiedToBlock), Sharded(), 24),
            (Of(lambda: Row(SplitsByThree)), T2, 24),
            (Of(Reentrant), T2, 24),
            (Of(lambda: Mlp(15)), T2, 24),
            (Of(lambda: Mlp(8, nn.BatchNorm1d(8))), T2, 24),
            (Of(lambda: Row(Normalised)), T2, 24),
            (Of(Row), Mesh(data=2, pipeline=2, microbatches=5), 23),
            (Of(Row), Pipeline(microbatches=1), 24),
            (Of(lambda: Row(Rectified)), P2, 24),
            (Of(lambda: Returns(lambda x, _: (x, x), lambda d: d[0])), P2, 24),
            (Of(lambda: Returns(lambda x, _: (x, None), lambda d: d[0])), P2, 24),
            (Of(lambda: Returns(lambda x, trains: (x, x) if trains else x, lambda d: d[0])), P2, 24),
            (Of(lambda: AddsInPlace(lambda: nn.Linear(6, 6))), P2, 24),
            (Of(FadesShared), P2, 24),
        ],
        keep=2,
    ),
    ids=[
        "batch of one each",
        "a tie that was found",
        "a pair beside one that cannot be",
        "pairs under a checkpoint",
        "an odd hidden size",
        "BatchNorm in a pair",
        "a norm in a pair of a block",
        "uneven",
        "one micro-batch",
        "in place within a block",
        "tuple",
        "tuple with None",
        "another structure in validation",
        "write to an output",
        "write to a shared tensor",
    ],
)
def test_supported_splits_are_accepted(task: weft.Task, pattern: Pattern, batch: int) -> None:
    prepare(task, pattern, 4 if isinstance(pattern, Mesh) else 2, batch)
