"""Shard compression: both sides agree on the size, and small tensors and running buffers are sent uncompressed.

Error feedback sends the residual later.
"""

from __future__ import annotations

import numpy as np
import pytest
import torch
from tests.support.tiers import rest_full

from weft.codecs.spec import parse
from weft.engine.facts import BufferFact
from weft.patterns.parameter_server.compression import ShardCompressor
from weft.patterns.parameter_server.sharding import Piece
from weft.patterns.parameter_server.tensor_layout import ShardLayout

SHAPES = {"big": (64, 40), "bias": (40,), "half": (40, 30), "whole": (50, 50)}


def flat_of(dtype: torch.dtype = torch.float32) -> ShardLayout:
    pieces = [Piece("big", 100, 2560), Piece("bias", 0, 40), Piece("half", 0, 700), Piece("whole", 0, 2500)]
    return ShardLayout(pieces, dict.fromkeys(SHAPES, dtype), [BufferFact("mean", "float32", 28, True)])


@pytest.mark.parametrize(
    ("spec", "dtype"),
    [
        *(
            (spec, torch.float32)
            for spec in ("bf16", "fp16", "int8", "qsgd", "qsgd:7", "sign", "topk:0.1", "randomk:0.2", "blocks:0.3")
        ),
        *((spec, torch.float64) for spec in ("bf16", "int8", "topk:0.1")),
    ],
)
def test_pack_and_unpack_round_trip(spec: str, dtype: torch.dtype) -> None:
    layout = flat_of(dtype)
    sender, receiver = (ShardCompressor(layout, SHAPES, parse(spec), 100, 5) for _ in range(2))
    torch.manual_seed(0)
    for batch in (0, 1, 7, 50, 99):
        memory, found = layout.memory(), layout.memory()
        (numbers,) = layout.parameters(memory)
        numbers.copy_(torch.randn(len(numbers), dtype=dtype))
        kept = memory.copy()
        packed = sender.pack(memory, batch, 1, feedback=True)
        assert len(packed) == sender.packed_bytes(batch) == receiver.packed_bytes(batch)
        receiver.unpack(packed, found, batch, 1)
        assert np.array_equal(memory, kept)
        given, came = layout.views(memory)[0], layout.views(found)[0]
        assert torch.equal(given[1], came[1]), "a small tensor was compressed"
        if spec in ("bf16", "int8"):
            assert all((a - b).abs().max() < 0.05 for a, b in zip(given, came, strict=True))
    assert len(packed) < 0.6 * layout.nbytes


@pytest.mark.parametrize("spec", rest_full(["int8", "randomk:0.2", "sign", "topk:0.1", "blocks:0.3"], keep=2))
def test_error_feedback_conserves_the_sum_across_rollbacks(spec: str) -> None:
    layout = flat_of(torch.float64)
    sender, receiver = (ShardCompressor(layout, SHAPES, parse(spec), 100, 5) for _ in range(2))
    length = sum(piece.stop - piece.start for piece in layout.pieces)
    total, came = torch.zeros(2, length, dtype=torch.float64)
    torch.manual_seed(0)
    for batch in range(40):
        memory, found = layout.memory(), layout.memory()
        (numbers,) = layout.parameters(memory)
        numbers.copy_(torch.randn(len(numbers), dtype=torch.float64))
        if batch % 3 == 1:  # lost in transit and packed again
            sender.pack(memory, batch, 0, feedback=True)
            sender.rollback()
        receiver.unpack(sender.pack(memory, batch, 0, feedback=True), found, batch, 0)
        total += numbers
        came += layout.parameters(found)[0]
    held = torch.zeros_like(total)
    for k, residual in sender.residuals.items():
        begin = sender.spans[k].begin // 8
        held[begin : begin + len(residual)] = residual
    assert torch.allclose(came + held, total, atol=1e-6)
