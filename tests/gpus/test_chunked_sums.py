"""Quantized sums by chunks over NCCL equal a plain implementation, and send the planned bytes."""

import json

import pytest
from tests.support.comm.chunked_sum import RUN, SHAPES, KnownGradients, PlainChunkedSum, assert_applied, terms_of

import weft
from weft import AllReduce, LocalSGD

pytestmark = [pytest.mark.gpus(4), pytest.mark.multiprocess, pytest.mark.warm]


@pytest.mark.parametrize(
    "pattern",
    [
        pytest.param(AllReduce(compress="sign"), id="sign"),
        pytest.param(AllReduce(compress="int8"), id="int8"),
        pytest.param(LocalSGD(every=1, compress="int8"), id="localsgd", marks=pytest.mark.soak),
    ],
)
def test_sums_and_bytes(tmp_path, pattern):
    settings = RUN | {"cluster": "local", "device": "cuda", "save_every": 0, "restarts": 0}
    result = weft.run(KnownGradients(), pattern, run_dir=tmp_path / "run", **settings)
    assert_applied(result, map(PlainChunkedSum(pattern.compress, SHAPES, 3), terms_of(3)))
    (link,) = json.loads((tmp_path / "run" / "plan.json").read_text())["links"]
    assert result.bytes_sent / 3 / result.steps == pytest.approx(link["bytes_per_step"], rel=0.02)
