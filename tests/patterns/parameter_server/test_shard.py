"""A server's shard store: reading one version while the next is computed, and aggregating pushed gradients."""

from __future__ import annotations

from itertools import pairwise
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from tests.support.few_examples import few_examples
from tests.support.reference import Regression
from torch import nn

from weft import ParameterServer
from weft.comm.endpoint import Sending
from weft.comm.inproc import inproc_endpoints
from weft.comm.send_buffers import SendBufferPool
from weft.patterns.parameter_server import shard as shard_module
from weft.patterns.parameter_server import tensor_layout
from weft.patterns.parameter_server.optimizer_attributes import OptimizerAttributes
from weft.patterns.parameter_server.pushed_gradient import PushedGradient
from weft.patterns.parameter_server.shard import ShardStore, compensate_delay
from weft.patterns.parameter_server.sharding import Piece
from weft.patterns.parameter_server.tensor_layout import ShardLayout, copy_all

SIZES = {"a": 3, "b": 700, "c": 1}


def held(pattern: ParameterServer, dtype: torch.dtype = torch.float32) -> ShardStore:
    """SGD of rate 1 on three parameters of zeros."""
    layout = ShardLayout([Piece(n, 0, k) for n, k in SIZES.items()], dict.fromkeys(SIZES, dtype), [])
    store = object.__new__(ShardStore)
    store.task = Regression()
    store.layout, store.pattern, store.version, store.schedule = layout, pattern, 0, None
    store.buffers = SendBufferPool(inproc_endpoints(1)[0], layout.nbytes)
    store.memory, store.versions, store.ahead = store.buffers.take(), {}, None
    store.values, store.running = layout.views(store.memory)
    store.set_gradient(layout.memory(), frozenset(), [])
    store.stepped = {n: nn.Parameter(v) for n, v in zip(SIZES, store.values, strict=True)}
    store.tables, store.step_draws = [], False
    store.optimizer = torch.optim.SGD(store.stepped.values(), lr=1.0)
    store.attributes = OptimizerAttributes(store.optimizer, None, store.stepped, shard="")
    store.full_model = SimpleNamespace(verifier=None)
    return store


def pushed(store: ShardStore, value: Any, version: int = 0) -> PushedGradient:
    memory = store.layout.memory()
    (whole,) = store.layout.parameters(memory)
    whole[:] = value
    return PushedGradient(memory, version, 1.0, 0)


def step(store: ShardStore, value: float) -> None:
    store.aggregate([pushed(store, value, store.version)], 1.0)
    store.step()
    store.forget([])
    assert all(left is not store.memory for left in store.buffers._left), "somebody may write to what is stepped"


def test_a_version_is_kept_only_while_it_is_being_read() -> None:
    store = held(ParameterServer())
    read, sending = store.read(), Sending(1)
    store.buffers.sent(read, sending)
    step(store, 1.0)
    assert not read.any(), "it was stepped while it was read"
    later = store.read()
    assert all(v.eq(-1).all() for v in store.layout.views(later)[0])
    step(store, 1.0)
    assert store.memory is later, "it was copied for nobody"
    assert all(p.eq(-2).all() for p in store.stepped.values())
    store.buffers.sent(store.read(), Sending(2))
    sending.done = True
    step(store, 1.0)
    assert store.memory is read, "what is not read any more was not used again"
    assert all(p.eq(-3).all() for p in store.stepped.values())


def test_delay_compensation_keeps_old_versions_while_needed() -> None:
    store = held(ParameterServer(staleness=2, correction="dc"))
    store.read()
    store.aggregate([pushed(store, 1.0)], 1.0)
    store.step()
    store.forget([0])
    assert not store.versions[0].any()
    store.aggregate([pushed(store, 1.0, version=0)], 1.0)
    now = store.summed[list(SIZES).index("b")]
    assert torch.allclose(now, torch.zeros_like(now))
    store.step()
    store.forget([])
    assert 0 not in store.versions


def test_read_ahead_extrapolates_without_changing_the_parameters() -> None:
    """With steps of 1, 2, 3, ..., the versions lie on a parabola, and so does their extrapolation."""
    store = held(ParameterServer(staleness=2, ahead=1.5))
    where = [-n * (n + 1) / 2 for n in range(5)]
    assert store.read_ahead() is store.memory
    for n in range(4):
        step(store, n + 1.0)
        read = store.read_ahead()
        assert (read is store.memory) == (n == 0), "three versions say where they lead"
        expected = -(n + 2.5) * (n + 3.5) / 2 if n else where[1]
        assert all(v.eq(expected).all() for v in store.layout.views(read)[0])
        assert store.read_ahead() is read, "it was made twice"
        assert all(v.eq(where[n + 1]).all() for v in store.layout.views(store.read())[0])
    sending = Sending(1)
    store.buffers.sent(read, sending)
    step(store, 5.0)
    assert store.read_ahead() is not read, "it was written to while somebody read it"
    assert all(v.eq(expected).all() for v in store.layout.views(read)[0])
    assert sorted(store.versions) == [3, 4], "older ones are kept for nobody"


def test_before_start_and_after_a_copy_nothing_is_read_ahead() -> None:
    store = held(ParameterServer(staleness=2, ahead=1.0, start=4))
    for n in range(5):
        assert (store.read_ahead() is store.memory) == (n < 4)
        step(store, 1.0)
    store.load_state(store.state(), store.version)
    assert store.read_ahead() is store.memory


def test_a_single_gradient_is_applied_without_a_copy() -> None:
    store, share = held(ParameterServer()), None
    share = pushed(store, 1.0)
    store.aggregate([share], 1.0)
    grad = store.summed[list(SIZES).index("b")]
    address = share.memory.ctypes.data
    assert address <= grad.data_ptr() < address + share.memory.nbytes
    store.step()
    assert all(p.grad is None for p in store.stepped.values()), "it still holds the worker's memory"
    for other, factor in ((ParameterServer(clip_norm=1.0), 1.0), (ParameterServer(), 0.5)):
        store = held(other)
        share = pushed(store, 2.0)
        store.aggregate([share], factor)
        store.step(0.25)
        assert share.memory.any()
        assert all(v.eq(2.0).all() for v in store.layout.views(share.memory)[0]), "a worker's memory was written to"
        assert store.stepped["a"].eq(-2.0 * factor * 0.25).all()


@settings(max_examples=40, deadline=None)
@given(
    shares=st.integers(1, 4),
    block=st.sampled_from([1, 7, 1000]),
    factor=st.sampled_from([1.0, 0.3]),
    correction=st.sampled_from(["none", "rate", "dc"]),
    data=st.data(),
)
def test_blockwise_aggregation_is_bit_exact(shares: int, block: int, factor: float, correction: Any, data: Any) -> None:
    pattern = ParameterServer(staleness=4, correction=correction)
    store = held(pattern)
    dice = np.random.default_rng(shares)
    total = sum(SIZES.values())
    read, now = dice.standard_normal((2, total)).astype(np.float32)
    store.memory.view(np.float32)[:] = now
    store.versions = {k: read.copy().view(np.uint8) for k in range(3)}
    store.version = 2
    each = [(dice.standard_normal(total).astype(np.float32), data.draw(st.integers(0, 2))) for _ in range(shares)]
    given = [pushed(store, torch.from_numpy(g), version) for g, version in each]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(shard_module, "BLOCK", block)
        store.aggregate(given, factor)
    truth: Any = None
    for g, version in ((torch.from_numpy(g), v) for g, v in each):
        if correction == "dc" and version < 2:
            g = compensate_delay(g, torch.from_numpy(now) - torch.from_numpy(read), pattern.dc_lambda)
        scale = 1.0 / (2 - version + 1) if correction == "rate" else 1.0
        truth = g * scale if truth is None else truth.add(g, alpha=scale)
    found = torch.cat(store.summed)
    assert torch.equal(found, truth * factor)


@few_examples
@given(st.lists(st.integers(0, 50), max_size=8), st.sampled_from([torch.float32, torch.bfloat16, torch.float64]))
def test_copy_all_handles_large_and_small_tensors(sizes: list[int], dtype: torch.dtype) -> None:
    bounds = np.cumsum([0, *sizes]).tolist()
    source = torch.arange(bounds[-1], dtype=torch.float32).to(dtype)
    target = torch.zeros_like(source)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(tensor_layout, "LARGE", 20 * dtype.itemsize)
        copy_all([target[a:b] for a, b in pairwise(bounds)], [source[a:b] for a, b in pairwise(bounds)])
    assert torch.equal(target, source)
