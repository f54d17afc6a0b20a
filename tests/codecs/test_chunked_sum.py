"""The compressed all-reduce by chunks, on every link, against a plain implementation."""

import pytest
import torch
from tests.support.comm.chunked_sum import SHAPES, DotProduct, PlainChunkedSum, noise, rounded_to_int8
from tests.support.comm.links import TRANSPORTS, hierarchical, inproc, shm, tcp_in_threads

from weft import cost
from weft.codecs.base import CodecKeys
from weft.codecs.chunked_sum import ChunkedSum, ChunkStack
from weft.codecs.fused import codecs
from weft.codecs.quantize import Int8, Qsgd, Sign
from weft.comm.link import Link
from weft.engine.facts import OptimizerFacts, ParamFact
from weft.engine.gradients.compression_plan import CompressionPlan
from weft.engine.training.compressed_buffers import make_buffers

pytestmark = pytest.mark.ci
UNEVEN_HOSTS = [(3, 0), (1,), (2, 5, 4)]


class OwnLink(Link):
    """A user's link, which has only the required methods."""

    all_reduce = all_gather = broadcast = all_reduce_bytes = None

    def __init__(self, link):
        for name in ("rank", "world", "traffic", "all_reduce", "all_gather", "broadcast", "all_reduce_bytes"):
            setattr(self, name, getattr(link, name))


def buffers_on(link, codec):
    return make_buffers(dict(DotProduct().named_parameters()), link, codec, seed=0)


def summed(flat, term, step):
    flat.buffers[0].copy_(term)
    flat.all_reduce(flat.link, [], step)
    return flat.buffers[0].tolist()


def on_ranks(make, world, fn):
    return torch.tensor([outcome.get() for outcome in make(world)(fn)], dtype=torch.float64)


def assert_equals_plain(make, world, codec, wrap=lambda link: link):
    def fn(link):
        flat = buffers_on(wrap(link), codec)
        return [summed(flat, noise(step * world + link.rank), step) for step in range(3)]

    found = on_ranks(make, world, fn)
    assert (found == found[0]).all()
    plain = PlainChunkedSum(codec, SHAPES, world)
    for step, total in enumerate(found[0]):
        expected = plain([noise(step * world + rank) for rank in range(world)])
        torch.testing.assert_close(total, expected, rtol=0, atol=1e-12)


@pytest.mark.parametrize("codec", ["int8", "sign"])
@pytest.mark.parametrize(
    ("make", "world"),
    [
        pytest.param(inproc(), 3, id="inproc"),
        pytest.param(shm(), 5, id="shm"),
        pytest.param(tcp_in_threads(), 4, id="tcp"),
        pytest.param(hierarchical(UNEVEN_HOSTS), 6, id="hierarchical"),
        pytest.param(TRANSPORTS["gloo"], 3, id="gloo", marks=[pytest.mark.multiprocess, pytest.mark.full]),
    ],
)
def test_sums_equal_a_plain_implementation(make, world, codec):
    assert_equals_plain(make, world, codec)


def test_a_link_needs_no_all_to_all_of_its_own():
    assert_equals_plain(inproc(), 3, "int8", OwnLink)


@pytest.mark.full
@pytest.mark.parametrize("codec", ["int8", "sign"])
def test_small_chunks_of_a_large_tensor_use_the_fused_kernels(monkeypatch, codec):
    pytest.importorskip("numba")
    monkeypatch.setattr(codecs, "MIN_NUMEL", len(noise(0)))
    monkeypatch.setattr("weft.codecs.quantize.Blocks._decode", None)
    monkeypatch.setattr("weft.codecs.quantize.Sign._decode", None)
    assert_equals_plain(inproc(), 3, codec)


@pytest.mark.parametrize("codec", ["qsgd", "qsgd:7"])
def test_two_stochastic_roundings_have_no_bias(codec):
    def fn(link):
        flat = buffers_on(link, codec)
        return [summed(flat, noise(0), step) for step in range(25)]

    found = on_ranks(inproc(), 3, fn)
    assert (found == found[0]).all()
    errors = found[0] - 3 * noise(0)
    assert errors[0].norm() / errors.mean(0).norm() == pytest.approx(5, rel=0.1)


@pytest.mark.parametrize(("codec", "share"), [("int8", 0.26), ("qsgd:7", 0.13), ("sign", 0.08)])
@pytest.mark.parametrize("world", [4, 12])
def test_the_share_of_float32_bytes_does_not_grow_with_the_ranks(codec, share, world):
    def fn(link):
        summed(buffers_on(link, codec), noise(0), 0)
        return link.traffic.bytes_sent

    assert on_ranks(inproc(), world, fn).max() <= share * 2 * (world - 1) / world * 4 * len(noise(0))


def test_two_ranks_keep_the_all_gather():
    def fn(link):
        return summed(buffers_on(link, "int8"), noise(link.rank), 0)

    expected = sum(rounded_to_int8(noise(rank)) for rank in range(2))
    torch.testing.assert_close(on_ranks(inproc(), 2, fn)[0], expected, rtol=0, atol=1e-12)


@pytest.mark.parametrize("world", [16, 1024])
def test_scales_of_wide_matrices_cost_less_than_half_a_bit(world):
    codec = Sign([("", torch.Size([4096, 11008])), ("", torch.Size([8, 4096]))])
    assert 8 * world * ChunkedSum(codec, codec.numel, world).row_bytes < 1.5 * codec.numel


@pytest.mark.parametrize("dtype", [torch.float64, torch.bfloat16])
@pytest.mark.parametrize("codec", ["int8", "sign"])
def test_the_sum_and_the_residuals_add_up_to_the_inputs_for_odd_shapes(codec, dtype):
    shapes = [(1, 1031), (1033, 1), (3, 999), (37, 5, 3, 3), (401, 7), (70, 99)]
    params = {str(shape): torch.zeros(shape, dtype=dtype) for shape in shapes}

    def fn(link):
        flat = make_buffers(params, link, codec, seed=0)
        (part,) = flat.parts
        assert part.feedback.chunked
        term = noise(link.rank)[: len(flat.buffers[0])]
        return summed(flat, term, 0), (term - part.feedback.residual).tolist()

    totals, sent = on_ranks(inproc(), 7, fn).unbind(1)
    assert (totals[0] - sent.sum(0)).norm() < 4 * torch.finfo(dtype).eps * totals[0].norm()


def test_bytes_through_uneven_hosts_are_as_predicted():
    def fn(link):
        summed(buffers_on(link, "sign"), noise(0), 0)
        return link.traffic.bytes_sent

    sent = on_ranks(hierarchical(UNEVEN_HOSTS), 6, fn).mean()
    params = [ParamFact(f"{m}", (m, n), "float64", 8 * m * n, trainable=True, sparse=False) for m, n in SHAPES]
    plan = CompressionPlan("sign", params, OptimizerFacts(), UNEVEN_HOSTS)
    assert float(sent) == pytest.approx(plan.bytes_sent(0, 6, cost.ring_all_reduce_bytes, "hierarchical"), abs=1)


def stacked_sums(codec, terms, residuals, number):
    """Run the exchange of GPUs on CPU tensors, and return each rank's result."""
    world = len(terms)
    chunked = ChunkedSum(codec, len(terms[0]), world)
    stack = ChunkStack(codec, [sum(chunk.sizes) for chunk in chunked.chunks], chunked.row_bytes)
    sums = [term.clone() for term in terms]
    exchanges = [stack.exchange(sums[rank], CodecKeys(0, number, rank), residuals[rank]) for rank in range(world)]
    sent = torch.stack([next(each).rows for each in exchanges])
    assert sent.shape == (world, world, chunked.row_bytes)
    gathered = [each.send(sent[:, rank].unbind()).payload for rank, each in enumerate(exchanges)]
    for each in exchanges:
        with pytest.raises(StopIteration):
            each.send(gathered)
    assert all(torch.equal(each, sums[0]) for each in sums)
    return sums[0]


@pytest.mark.full
def test_the_stacked_exchange_of_gpus_equals_the_plain_one():
    plain = PlainChunkedSum("int8", SHAPES, 5)
    residuals = torch.zeros(5, len(noise(0)), dtype=torch.float64)
    for step in range(3):
        terms = [noise(5 * step + rank) for rank in range(5)]
        torch.testing.assert_close(stacked_sums(Int8(), terms, residuals, step), plain(terms), rtol=0, atol=1e-9)


@pytest.mark.full
def test_the_padding_of_four_bit_codes_does_not_inflate_a_scale():
    terms = [torch.ones(3 * 1025 + 1, dtype=torch.float64)] * 3  # each chunk ends with a block of one or two elements
    last_blocks = torch.stack([stacked_sums(Qsgd(7), terms, [None] * 3, step)[1024] for step in range(5)])
    torch.testing.assert_close(last_blocks, torch.full_like(last_blocks, 3.0), rtol=1e-6, atol=0)
