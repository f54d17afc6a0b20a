"""Low-bit top-k sends the largest elements in few bits, and keeps the rest as its residual."""

import math

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from weft.codecs.base import CodecKeys
from weft.codecs.factory import build_codec
from weft.codecs.low_bit_topk import LowBitTopK
from weft.codecs.spec import parse

KEYS = CodecKeys(0, 0, 0)


def decoded(codec, payload, like):
    out = torch.empty_like(like)
    codec.decode(payload, out, KEYS)
    return out


@given(numel=st.integers(0, 5000), ratio=st.floats(1e-4, 1), bits=st.sampled_from([2, 4]))
def test_the_largest_elements_are_sent_and_nothing_is_lost(numel, ratio, bits):
    x = torch.randn(numel, dtype=torch.float64, generator=torch.Generator().manual_seed(numel))
    codec = LowBitTopK(ratio, bits)
    residual = torch.zeros_like(x)
    payload = codec.encode_with_feedback(x, residual, KEYS)
    sent = decoded(codec, payload, x)
    largest = x.abs().topk(math.ceil(ratio * numel)).indices.sort().values
    assert torch.equal(sent.nonzero()[:, 0], largest)
    torch.testing.assert_close(sent + residual, x, rtol=0, atol=1e-14)
    assert residual[largest].norm() <= (0.45 if bits == 2 else 0.2) * x[largest].norm()
    assert len(payload) == codec.nbytes(numel) <= 50 + len(largest) * (bits + 2 - math.log2(ratio)) / 8


@pytest.mark.parametrize("value", [math.nan, math.inf, 0.0, 1e38, 1e-38])
def test_extreme_values_are_not_hidden(value):
    x = torch.zeros(100)
    x[7] = value
    codec = LowBitTopK(0.1, 2)
    found = decoded(codec, codec.encode(x, KEYS), x)[7]
    assert found == x[7] if math.isfinite(value) else found.isnan()


@pytest.mark.parametrize("spoil", [lambda payload: payload[:-1], lambda payload: payload.fill_(255)])
def test_a_malformed_payload_is_rejected(spoil):
    codec = LowBitTopK(0.1, 2)
    x = torch.arange(100.0)
    with pytest.raises(ValueError, match="topk payload"):
        decoded(codec, spoil(codec.encode(x, KEYS)), x)


@pytest.mark.parametrize("spec", ["topk:0.5:int2", "topk:0.5", "sign", "qsgd", "int8", "randomk:0.5", "blocks:0.5"])
def test_bfloat16_is_compressed_like_float32(spec):
    x = torch.randn(2048, generator=torch.Generator().manual_seed(0)).bfloat16()
    codec = build_codec(parse(spec), [("weight", torch.Size([32, 64]))])
    expected = decoded(codec, codec.encode(x.float(), KEYS), x.float())
    found = decoded(codec, codec.encode_with_feedback(x, torch.zeros_like(x), KEYS), x)
    assert (found - expected).norm() < 0.1 * expected.norm()
