"""The fused kernels against the plain torch codecs, and the codec invariants within and across the two."""

import copy
import importlib
import math
import os
import subprocess
import sys
from contextlib import contextmanager
from unittest import mock

import pytest
import torch
from tests.support.comm.codec_exchange import exchange_all
from tests.support.tiers import rest_full, rest_soak

from weft.codecs.base import CodecKeys
from weft.codecs.factory import build, build_codec
from weft.codecs.fused import codecs, compiler
from weft.codecs.momentum import Momentum
from weft.codecs.spec import parse
from weft.errors import ConfigError

KEYS = CodecKeys(1, 2, 3)
#: Several chunks, rows that end within a byte, every layout of sign's scales, and an odd number of elements.
SHAPES = [(300, 257), (5, 1001), (2500, 31), (3, 7), (0, 4), (33, 4, 9), (1001,)]
SEGMENTS = [(f"p{k}", torch.Size(shape)) for k, shape in enumerate(SHAPES)]
NUMEL = sum(map(math.prod, SHAPES))
EXACT = ["int8", "topk:0.01", "topk:0.4:full"]  # the others add up their scales in a different order
SPECS = [*EXACT, "sign", "qsgd", "qsgd:7"]
DTYPES = rest_full([torch.float32, torch.float64])


@contextmanager
def implementation(fused):
    with mock.patch.dict(os.environ, {codecs.SWITCH: str(int(fused))}), mock.patch.object(codecs, "MIN_NUMEL", 1):
        assert bool(codecs.kernels_for(torch.zeros(1))) == fused
        yield


def using(fused, exchanging):
    """Run one rank's exchange with the given implementation."""
    with implementation(fused):
        request = next(exchanging)
    answer = yield request
    with implementation(fused), pytest.raises(StopIteration):
        exchanging.send(answer)


def gradient(seed, dtype=torch.float32):
    x = torch.randn(NUMEL, generator=torch.Generator().manual_seed(seed), dtype=dtype) ** 3
    x[2000:6000] = 0.0
    return x


def inputs(dtype):
    x = gradient(0, dtype)
    aliased = x.clone()
    aliased[::5] = 0.0  # the sample of topk:0.01 sees only zeros, so far too many candidates pass
    return [x, x * 1e-9, x * 1e9, x.round(), x * (x.abs() > 50), torch.zeros_like(x), aliased, x - aliased]


@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize("spec", SPECS)
def test_kernels_match_plain_codecs(spec, dtype):
    codec = build_codec(parse(spec), SEGMENTS)
    for x in inputs(dtype):
        payloads, sums, scaled, sent = [], [], [], []
        for fused in (False, True):
            with implementation(fused):
                payloads.append(codec.encode(x, KEYS).clone())
        for fused in (False, True):
            with implementation(fused):
                for results in (sums, scaled, sent):
                    results.append(x.clone())
                codec.decode_sum([*payloads, payloads[0]], sums[-1], KEYS)
                codec.add_to(scaled[-1], payloads[0], KEYS, alpha=0.3)
                codec.decode(payloads[fused], sent[-1], KEYS)
        assert torch.equal(*sums)
        torch.testing.assert_close(*scaled, rtol=0, atol=torch.finfo(dtype).eps * float(scaled[0].abs().max()))
        if spec in EXACT:
            assert torch.equal(*sent)
        else:  # a value near a rounding boundary may fall on the other side
            assert torch.isclose(*sent, rtol=1e-5, atol=0).float().mean() > 0.995


@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize("spec", [*EXACT, "sign"])
def test_mixed_workers_agree_and_lose_nothing(spec, dtype):
    workers = [build(parse(spec), SEGMENTS, gradient(0, dtype), warmup=3) for _ in range(3)]
    missing = torch.zeros(NUMEL, dtype=torch.float64)
    for step in range(5):
        xs = [gradient(3 * step + rank, dtype) for rank in range(3)]
        missing += sum(xs)
        exchange_all([using(r > 0, workers[r].exchange(xs[r], CodecKeys(0, step, r), 3)) for r in range(3)])
        assert all(torch.equal(x, xs[0]) for x in xs)
        missing -= xs[0]
    residual = sum(worker.residual for worker in workers).double()
    torch.testing.assert_close(residual, missing, rtol=0, atol=1000 * torch.finfo(dtype).eps)


@pytest.mark.parametrize(("before", "after"), [(True, True), (True, False), (False, True)])
@pytest.mark.parametrize(
    ("spec", "momentum"),
    [("int8", None), ("sign", None), ("topk:0.01", Momentum(0.9, True)), ("topk:0.1:full", Momentum(0.9))],
)
def test_resume_with_either_implementation(spec, momentum, before, after):
    def step(worker, fused, number):
        exchange_all([using(fused, worker.exchange(x := gradient(number), CodecKeys(0, number, 0), 1))])
        return x

    first, resumed = (build(parse(spec), SEGMENTS, gradient(0), momentum=momentum, warmup=4) for _ in range(2))
    for number in range(3):
        step(first, before, number)
    resumed.load_state_dict(*copy.deepcopy((first.state_dict(), first.own_state_dict())))
    for number in range(3, 6):
        expected, actual = step(first, before, number), step(resumed, after, number)
        assert (expected - actual).norm() <= (0.02 * expected.norm() if spec == "sign" and before != after else 0)


@pytest.mark.parametrize("spec", SPECS)
def test_non_finite_values_are_not_hidden(spec):
    codec = build_codec(parse(spec), SEGMENTS)
    for value in (math.nan, math.inf, -math.inf):
        for index in (0, 100_000, NUMEL - 1):
            x = gradient(0)
            x[index] = value
            with implementation(True):
                codec.decode(codec.encode(x, KEYS), x, KEYS)
            assert not x[index].isfinite()


@pytest.mark.parametrize("fused", [False, True])
def test_damaged_topk_payloads_are_rejected(fused):
    codec, out = build_codec(parse("topk:0.01"), SEGMENTS), torch.zeros(NUMEL)
    with implementation(fused):
        payload = codec.encode(gradient(0), KEYS)
        _, counts, _, offsets = codec._parts(payload, out)
        offsets[-5] = -1
        with pytest.raises(ValueError, match="out of range"):
            codec.add_to(out, payload, KEYS)
        counts[:2] += torch.tensor([10**6, -(10**6)])
        with pytest.raises(ValueError, match="declares a block with -"):
            codec.add_to(out, payload, KEYS)
    assert not out.any()


@pytest.mark.parametrize(("spec", "momentum"), [*((spec, None) for spec in SPECS), ("topk:0.01", Momentum(0.9))])
def test_kernels_are_loaded_before_the_first_exchange(spec, momentum):
    importlib.reload(codecs.load_kernels())  # forgets the loaded kernels
    with implementation(True):
        worker = build(parse(spec), SEGMENTS, x := gradient(0), momentum=momentum)
        with mock.patch.object(compiler, "_compile", wraps=compiler._compile) as compile_kernel:
            exchange_all([worker.exchange(x, KEYS, 1)])
    compile_kernel.assert_not_called()


def test_unsuitable_tensors_use_torch(monkeypatch):
    x = torch.zeros(2 * codecs.MIN_NUMEL)
    assert codecs.kernels_for(x, x, None)
    for tensors in ([x[::2]], [x[:10]], [x.bfloat16()], [x.to("meta")], [x, x[1:]], [x, x.double()]):
        assert codecs.kernels_for(*tensors) is None
    monkeypatch.setenv(codecs.SWITCH, "off")
    with pytest.raises(ConfigError, match="WEFT_FUSED_CODECS='off' is invalid"):
        codecs.kernels_for(x)


def test_any_error_in_importing_numba_falls_back_to_torch():
    with mock.patch("importlib.import_module", side_effect=AttributeError), pytest.warns(match="Cannot load"):
        assert codecs.load_kernels.__wrapped__() is None


def test_a_missing_numba_is_silent_and_a_broken_one_warns(monkeypatch, recwarn):
    monkeypatch.setitem(sys.modules, "weft.codecs.fused.kernels", None)
    with pytest.warns(UserWarning, match="Cannot load the fused codec kernels"):
        assert codecs.load_kernels.__wrapped__() is None
    monkeypatch.setitem(sys.modules, "numba", None)
    assert codecs.load_kernels.__wrapped__() is None
    assert not recwarn


@pytest.mark.multiprocess
@pytest.mark.parametrize("damaged", rest_soak([False, True]))
def test_a_second_process_uses_the_cache(tmp_path, damaged):
    def run():
        code = (
            "import numpy as np; from weft.codecs.fused.kernels import pack_signs; "
            "pack_signs(np.arange(-2.0, 6.0), out := np.zeros(1, np.uint8)); assert out[0] == 0b11000000"
        )
        env = os.environ | {"NUMBA_CACHE_DIR": str(tmp_path), "NUMBA_DEBUG_CACHE": "1"}
        return subprocess.check_output([sys.executable, "-c", code], env=env, text=True, timeout=120)

    assert "data saved" in run()
    if damaged:
        next(tmp_path.rglob("*.nbc")).write_bytes(b"")
    assert ("data loaded" in run()) != damaged
