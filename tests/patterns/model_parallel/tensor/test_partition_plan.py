"""Tensor-parallel plans, their communication, and the torch operations that they rely on.

The tests run as rank 0 of two workers. The other rank is simulated.
"""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.tensor import DTensor, Replicate, Shard

import weft
from weft.comm.process_group_backend import process_groups
from weft.engine.facts import Casting
from weft.engine.feed.batches import BatchLoader
from weft.engine.model.blocks import find_blocks
from weft.patterns.model_parallel.planning.facts import TensorFacts
from weft.patterns.model_parallel.simulated_peers import SimulatedPeers
from weft.patterns.model_parallel.tensor.parallelize import tensor_parallel_context
from weft.patterns.model_parallel.tensor.partition_plan import SequenceParallelRequest, learn
from weft.tasks.codelm import CodeLM

DEGREE = 2


@pytest.fixture
def mesh() -> Iterator[DeviceMesh]:
    with process_groups(SimulatedPeers(DEGREE)):
        yield init_device_mesh("cpu", (DEGREE,))


def part(whole: Tensor, mesh: DeviceMesh, dim: int) -> DTensor:
    return DTensor.from_local(whole.chunk(DEGREE, dim)[0].clone(), mesh, [Shard(dim)], run_check=False)


MASKS = {
    "none": None,
    "of positions": (5, 5),
    "the same for all": (1, 1, 5, 5),
    "by example": (2, 1, 5, 5),
    "by head": (1, 4, 5, 5),
    "by both": (2, 4, 5, 5),
}


@pytest.mark.parametrize(("mask", "dim"), [*((mask, 1) for mask in MASKS), ("by example", 0), ("by head", 0)])
def test_attention_shards_by_batch_and_by_head(mesh: DeviceMesh, mask: str, dim: int) -> None:
    torch.manual_seed(0)
    whole = [torch.randn(2, 4, 5, 3, dtype=torch.float64) for _ in range(3)]
    shape = MASKS[mask]
    told = torch.randn(shape, dtype=torch.float64) if shape else None
    truth = F.scaled_dot_product_attention(*whole, attn_mask=told, is_causal=told is None)
    with tensor_parallel_context(None):
        made = F.scaled_dot_product_attention(
            *(part(t, mesh, dim) for t in whole), attn_mask=told, is_causal=told is None
        )
    assert made.placements == (Shard(dim),)
    assert torch.equal(made.to_local(), truth.chunk(DEGREE, dim)[0])


@pytest.mark.parametrize("mask", ["none", "of positions", "by both"])
def test_attention_gradients_shard_by_head(mesh: DeviceMesh, mask: str) -> None:
    torch.manual_seed(1)
    whole = [torch.randn(2, 4, 5, 3, dtype=torch.float64, requires_grad=True) for _ in range(3)]
    local = [t.detach().chunk(DEGREE, 1)[0].clone().requires_grad_() for t in whole]
    shape = MASKS[mask]
    told = torch.randn(shape, dtype=torch.float64) if shape else None
    F.scaled_dot_product_attention(*whole, attn_mask=told).sin().sum().backward()
    with tensor_parallel_context(None):
        cut = [DTensor.from_local(t, mesh, [Shard(1)], run_check=False) for t in local]
        F.scaled_dot_product_attention(*cut, attn_mask=told).to_local().sin().sum().backward()
    for mine, all_of_it in zip(local, whole, strict=True):
        assert mine.grad is not None
        assert all_of_it.grad is not None
        torch.testing.assert_close(mine.grad, all_of_it.grad.chunk(DEGREE, 1)[0], rtol=1e-12, atol=1e-12)


def test_sharded_dropout_matches_one_process(mesh: DeviceMesh) -> None:
    whole = torch.ones(3, 8)
    torch.manual_seed(5)
    truth, after = F.dropout(whole, 0.5), torch.rand(1)
    torch.manual_seed(5)
    assert torch.equal(F.dropout(part(whole, mesh, 1), 0.5).to_local(), truth[:, :4])
    assert torch.equal(torch.rand(1), after)
    torch.manual_seed(5)
    everywhere = DTensor.from_local(whole, mesh, [Replicate()], run_check=False)
    assert torch.equal(F.dropout(everywhere, 0.5).to_local(), truth)


DRAWN = {
    "rand_like": torch.rand_like,
    "native_dropout": lambda t: torch.native_dropout(t, 0.5, True)[0],
    "randn_like": torch.randn_like,
    "randint_like": lambda t: torch.randint_like(t, 100),
    "exponential_": lambda t: torch.empty_like(t).exponential_(),
    "uniform_": lambda t: torch.empty_like(t).uniform_(),
    "log_normal_": lambda t: torch.empty_like(t).log_normal_(),
    "geometric_": lambda t: torch.empty_like(t).geometric_(0.3),
    "random_": lambda t: torch.empty_like(t).random_(100),
    "bernoulli of a number": lambda t: torch.bernoulli(t, 0.5),
    "bernoulli": lambda t: torch.bernoulli(0.5 * t),
    "poisson": lambda t: torch.poisson(3 * t),
}


@pytest.mark.parametrize("kind", DRAWN)
def test_sharded_random_ops_match_one_process(mesh: DeviceMesh, kind: str) -> None:
    torch.manual_seed(5)
    truth, after = DRAWN[kind](torch.ones(3, 9)), torch.rand(1)
    torch.manual_seed(5)
    uneven = DTensor.from_local(torch.ones(3, 5), mesh, [Shard(1)], run_check=False, shape=truth.shape, stride=(9, 1))
    assert torch.equal(DRAWN[kind](uneven).to_local(), truth[:, :5])
    assert torch.equal(torch.rand(1), after)


def test_an_op_that_samples_per_shard_is_rejected(mesh: DeviceMesh) -> None:
    with pytest.raises(RuntimeError, match="samples random numbers"):
        F.rrelu(part(torch.ones(3, 8), mesh, 1), training=True)


# -- automatic plans


def learned(task: weft.Task, examples: int = 4, by_sequence: bool = False) -> TensorFacts:
    model, (train, _) = task.model(), task.data()
    batch = BatchLoader(train, task, torch.device("cpu"), Casting())(np.arange(examples))
    blocks = list(find_blocks(task, model))
    asked = SequenceParallelRequest(blocks, blocks[-1:]) if by_sequence else None
    return learn(task, model, batch, DEGREE, asked, [batch])


@pytest.mark.full
def test_transformer_attention_and_mlp_are_sharded() -> None:
    facts = learned(CodeLM(size="small", layers=2, seq_len=16, test_windows=8))
    cut = {name: style for name, style in facts.styles.items() if name.startswith("blocks")}
    kinds = {"qkv": "column", "out": "row", "up": "column", "down": "row"}
    assert cut == {f"blocks.{k}.{name}": style for k in range(2) for name, style in kinds.items()}
    assert facts.degree == DEGREE


@pytest.mark.full
def test_sequence_parallelism_saves_memory_for_little_extra_traffic() -> None:
    task = CodeLM(size="small", layers=2, seq_len=32, test_windows=8)
    whole, parts = learned(task), learned(task, by_sequence=True)
    assert parts.styles == whole.styles
    assert parts.sequence_sharded_modules == [f"blocks.{k}.{name}" for k in range(2) for name in ("out", "down")]
    assert parts.sequence_gather_blocks == ["blocks.1"]
    norms = {f"blocks.{k}.norm{j}.{name}" for k in range(2) for j in (1, 2) for name in ("weight", "bias")}
    assert norms <= set(parts.within)
    once = 4 * 32 * 256 * 4  # batch x sequence length x width x bytes per float32
    # An all-reduce of n bytes is a reduce-scatter of n plus an all-gather of two halves. Gradients are also gathered
    # where sharding begins.
    travels = parts.all_reduce_bytes + parts.scattered / 2 + parts.gathered
    assert travels == pytest.approx(whole.all_reduce_bytes + once, rel=0.02)
    # The inputs of the four norms are sharded, except that of the first.
    assert whole.activation_bytes - parts.activation_bytes == pytest.approx(1.5 * once, rel=0.02)


class Masked(CodeLM):
    """Attention as most models write it: separate q, k and v projections, and an explicit mask."""

    def model(self) -> nn.Module:
        return MaskedNet()


class MaskedNet(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.embed, self.head = nn.Embedding(256, 32), nn.Linear(32, 256)
        self.q, self.k, self.v, self.o = (nn.Linear(32, 32) for _ in range(4))

    def forward(self, tokens: Tensor) -> Tensor:
        x = self.embed(tokens)
        b, t, _ = x.shape
        mask = torch.full((t, t), float("-inf")).triu(1)[None, None]
        q, k, v = (f(x).view(b, t, 4, 8).transpose(1, 2) for f in (self.q, self.k, self.v))
        y = F.scaled_dot_product_attention(q, k, v, attn_mask=mask)
        return self.head(self.o(y.transpose(1, 2).reshape(b, t, 32)))


def test_attention_with_a_mask_is_sharded() -> None:
    facts = learned(Masked(size="small", seq_len=16, test_windows=8))
    assert {n: s for n, s in facts.styles.items() if n in "qkvo"} == {
        "q": "column",
        "k": "column",
        "v": "column",
        "o": "row",
    }


class NormedHeads(Masked):
    """Normalizes each head's queries and keys, with weights replicated on all workers (Dehghani et al. 2023)."""

    def model(self) -> nn.Module:
        return NormedHeadsNet()


class NormedHeadsNet(MaskedNet):
    def __init__(self) -> None:
        super().__init__()
        self.norm = nn.LayerNorm(8)

    def forward(self, tokens: Tensor) -> Tensor:
        x = self.embed(tokens)
        b, t, _ = x.shape
        q, k, v = (f(x).view(b, t, 4, 8).transpose(1, 2) for f in (self.q, self.k, self.v))
        y = F.scaled_dot_product_attention(self.norm(q), self.norm(k), v, is_causal=True)
        return self.head(self.o(y.transpose(1, 2).reshape(b, t, 32)))


@pytest.mark.full
def test_a_replicated_qk_norm_does_not_prevent_sharding() -> None:
    facts = learned(NormedHeads(size="small", seq_len=16, test_windows=8))
    assert facts.styles["q"] == "column"
    assert facts.within == ["norm.weight", "norm.bias"]
