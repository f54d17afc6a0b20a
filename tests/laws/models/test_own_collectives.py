"""A layer that calls torch.distributed itself gives the result of one process, or a warning with a remedy that works."""

import pytest
import torch
import torch.distributed as dist
from tests.support.preflight import facts_of
from tests.support.recipes import WIDTH, Recipe, assert_equals_plain_loop, run
from torch import nn

import weft
from weft.errors import Incompatible

pytestmark = [pytest.mark.full, pytest.mark.usefixtures("strict_warnings")]


class Counter(nn.Module):
    def __init__(self, width):
        super().__init__()
        self.register_buffer("usage", torch.zeros(width))

    def forward(self, x):
        if self.training:
            counts = (x > 0).sum(0).to(x.dtype)
            if dist.is_initialized():
                dist.all_reduce(counts)
            self.usage.lerp_(counts, 0.5)
        return x


class Counting(Recipe):
    def model(self):
        model = super().model()
        model.insert(1, Counter(WIDTH).double())
        return model


@pytest.mark.parametrize(
    ("pattern", "said"),
    [
        (weft.AllReduce, "finds none under this pattern"),
        (weft.LocalSGD, "finds none under this pattern"),
        (weft.Gossip, "finds none under this pattern"),
        (weft.ParameterServer, "finds none under this pattern"),
        (weft.Tensor, "share each batch"),
        (weft.Pipeline, "share each batch"),
    ],
)
def test_the_message_names_the_cause(pattern, said):
    try:
        texts = facts_of(Counting(), pattern(), batch=8).findings.warnings
    except Incompatible as error:
        texts = [str(error)]
    (message,) = (text for text in texts if "torch.distributed" in text)
    assert said in message
    assert ("depends_on_batch_division" in message) == ("finds none" in said), "only a confirmed difference stops"
    assert "--pattern" not in message


@pytest.mark.multiprocess
def test_sharded_provides_the_group(tmp_path):
    result, messages = run(Counting, "sharded", tmp_path, workers=2)
    assert_equals_plain_loop(result, Counting())
    assert not messages.warnings


class Quantizer(nn.Module):
    def __init__(self, **options):
        from vector_quantize_pytorch import VectorQuantize

        super().__init__()
        torch.manual_seed(0)
        self.quantize = VectorQuantize(dim=WIDTH, codebook_size=4, **options)

    def forward(self, x):
        return self.quantize(x.float())[0].to(x.dtype)


class Quantized(Recipe):
    def __init__(self, syncs: bool | None = None):
        self.syncs = syncs

    def model(self):
        model = super().model()
        model.insert(1, Quantizer(sync_codebook=self.syncs))
        return model


@pytest.mark.multiprocess
def test_a_real_quantizer_needs_whole_batches(tmp_path):
    with pytest.raises(Incompatible, match="finds none while the model is built"):
        run(Quantized, "sharded", tmp_path / "sharded", workers=2)
    result, messages = run(Quantized, "tensor", tmp_path / "tensor", workers=2)
    assert_equals_plain_loop(result, Quantized())
    assert not messages.warnings


def test_an_unconditional_collective_is_explained():
    with pytest.raises(Incompatible, match=r"calls torch\.distributed itself"):
        facts_of(Quantized(syncs=True), batch=8)
