"""The codec benchmark runs a real exchange, the same number of times on every worker."""

from __future__ import annotations

import pytest
import torch

from weft.codecs import benchmark
from weft.codecs.factory import build_codec
from weft.codecs.momentum import Momentum
from weft.codecs.spec import parse

SEGMENTS = [("a", torch.Size((64, 32))), ("b", torch.Size((100, 30)))]
CPU = torch.device("cpu")


@pytest.mark.parametrize(
    "compress", ["bf16", "int8", "sign", "qsgd", "topk:0.01", "randomk:0.1", "blocks:0.1", "powersgd:2"]
)
def test_every_codec_is_timed(compress: str) -> None:
    agreed: list[float] = []

    def agree(seconds: float) -> float:
        agreed.append(seconds)
        return seconds + 1.0  # simulates a slower worker, so the benchmark ends as early as possible

    found = benchmark.measure(
        compress, SEGMENTS, 5, dtype=torch.float32, device=CPU, momentum=Momentum(0.9), budget_s=0.01, agree=agree
    )
    assert found.encode_s > 0
    assert found.decode_s > 0
    assert found.gathers == (not build_codec(parse(compress), SEGMENTS).linear)
    assert len(agreed) == 5, "once before each of four runs, and once to find that the time is over"


@pytest.mark.parametrize(
    ("shapes", "sample"),
    [
        ([(10, 10), (20, 10)], [(10, 10), (20, 10)]),
        ([(100, 300)] * 50, [(100, 300)] * 3),
        ([(100, 100)] * 40 + [(200, 200)] * 10, [(100, 100), (200, 200)]),
        ([(50_000, 100), (512, 512)], [(1000, 100)]),
    ],
)
def test_a_sample_has_a_few_typical_tensors(shapes, sample) -> None:
    named = [(str(k), shape) for k, shape in enumerate(shapes)]
    assert [shape for _, shape in benchmark.sample_segments(named, 100_000)] == sample


def test_the_timing_ignores_disturbed_runs_and_includes_the_warm_up(monkeypatch) -> None:
    seconds = iter([9.0, 5.0, 1.0, 7.0])
    ratios = set()
    run = benchmark._run

    def disturbed(feedback, *args):
        found = run(feedback, *args)
        ratios.add(feedback.codec.ratio)
        return found._replace(encode_s=next(seconds), decode_s=0.0)

    monkeypatch.setattr(benchmark, "_run", disturbed)
    found = benchmark.measure("topk:0.01", SEGMENTS, 2, dtype=torch.float32, device=CPU, steps=300, budget_s=0)
    assert found.encode_s == 1.0
    (ratio,) = ratios
    assert 0.015 < ratio < 0.03
