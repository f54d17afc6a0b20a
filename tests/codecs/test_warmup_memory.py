"""A codec does not keep the large buffers of its warm-up."""

import pytest
import torch

from weft.codecs.base import CodecKeys, Gather
from weft.codecs.factory import build
from weft.codecs.spec import parse


@pytest.mark.parametrize("spec", ["topk:0.01", "randomk:0.01", "blocks:0.01", "powersgd:1"])
def test_the_payload_buffer_shrinks_with_the_payload(spec):
    gradient = torch.randn(200 * 200)
    feedback = build(parse(spec), [("weight", torch.Size([200, 200]))], gradient, warmup=4)
    allocated = []
    for step in range(5):
        request = next(feedback.exchange(gradient.clone(), CodecKeys(0, step, 0), 2))
        payload = request.payload if isinstance(request, Gather) else request.buffers[0]
        allocated.append(payload.untyped_storage().nbytes())
    assert allocated[0] >= gradient.nbytes
    assert allocated[-1] < gradient.nbytes / 50
