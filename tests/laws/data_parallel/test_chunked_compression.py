"""Runs in which each worker reduces one chunk of the compressed gradients: results, resumes and traffic."""

import json
import math
import resource
from unittest import mock

import pytest
import torch
from tests.support.comm.chunked_sum import (
    RUN,
    SHAPES,
    SIZES,
    DotProduct,
    KnownGradients,
    PlainChunkedSum,
    assert_applied,
    flattened,
    noise,
    rounded_to_int8,
    terms_of,
)
from tests.support.scripts.script_workers import on_workers, warnings_in
from tests.support.upgrades import store_as_format_1

import weft
from weft import AllReduce, LocalSGD, Mesh
from weft.errors import MemberFailed
from weft.testing import raise_error

INT8 = AllReduce(compress="int8")


def fail_after_step_3(folder):
    with pytest.raises(MemberFailed):
        weft.run(KnownGradients(), INT8, run_dir=folder, save_every=3, faults=[raise_error(rank=1, step=5)], **RUN)


@pytest.mark.full
@pytest.mark.parametrize(
    "pattern",
    [
        pytest.param(AllReduce(compress="sign"), id="allreduce", marks=pytest.mark.ci),
        pytest.param(LocalSGD(every=1, compress="int8"), id="localsgd"),
        pytest.param(Mesh(data=3, compress="int8"), id="mesh", marks=[pytest.mark.multiprocess, pytest.mark.warm]),
    ],
)
def test_training_equals_a_plain_implementation(tmp_path, pattern):
    cluster = "local" if isinstance(pattern, Mesh) else "inprocess"
    result = weft.run(KnownGradients(), pattern, run_dir=tmp_path / "run", **RUN | {"cluster": cluster})
    assert_applied(result, map(PlainChunkedSum(pattern.compress, SHAPES, 3), terms_of(3)))


@pytest.mark.full
@pytest.mark.parametrize("workers", [3, 5])
def test_a_resume_keeps_both_residuals(tmp_path, workers):
    fail_after_step_3(tmp_path / "run")
    plain = PlainChunkedSum("int8", SHAPES, 3)
    sums = [plain(terms) for terms in terms_of(3)[:3]]
    if workers != 3:
        plain.resize(workers)
    sums += [plain(terms) for terms in terms_of(workers)[3:]]
    assert_applied(weft.resume(tmp_path / "run", task=KnownGradients(), workers=workers), sums)


@pytest.mark.full
@pytest.mark.warns("compresses one chunk")
def test_an_older_run_continues_with_the_residuals_of_its_all_gather(tmp_path):
    with mock.patch("weft.engine.training.compressed_buffers.chunked_if_smaller", return_value=None):
        fail_after_step_3(tmp_path / "run")
    store_as_format_1(tmp_path / "run", "reduces_chunks")

    plain = PlainChunkedSum("int8", SHAPES, 3)
    sent = []
    for terms in terms_of(3)[:3]:
        for term, error in zip(terms, plain.worker_errors):
            sent.append(rounded_to_int8(term + error))
            error += term - sent[-1]
    sent += map(plain, terms_of(3)[3:])
    assert_applied(weft.resume(tmp_path / "run", task=KnownGradients()), sent)


@pytest.mark.multiprocess
@pytest.mark.parametrize("overlap", ["on", "off"])
def test_a_script_skips_an_overflow_without_a_trace(tmp_path, overlap):
    def script():
        run = weft.attach()
        model = DotProduct()
        with mock.patch("weft.patterns.allreduce.buckets.scale_for_codec", return_value=1):
            model, optimizer = run.prepare(model, torch.optim.SGD(model.parameters(), lr=1.0))
        for step in range(4):
            x = noise(3 * step + run.rank)
            if (step, run.rank) == (2, 1):
                x[0] = math.inf
            optimizer.zero_grad()
            run.weigh(1)
            model(x).backward()
            if model.b.grad.isfinite().all():
                optimizer.step()
        return flattened(model.parameters()).detach()

    buckets = [(SHAPES, slice(None))]
    if overlap == "on":
        buckets = [(SHAPES[:1], slice(SIZES[0])), (SHAPES[1:], slice(SIZES[0], None))]
    expected = []
    for shapes, part in buckets:
        plain = PlainChunkedSum("int8", shapes, 3)
        expected.append(sum(plain([noise(3 * step + rank)[part] for rank in range(3)]) for step in (0, 1, 3)))
    for found in on_workers(script, tmp_path, 3, f"allreduce compress=int8 overlap={overlap}"):
        torch.testing.assert_close(found, -flattened(expected) / 3, rtol=0, atol=1e-9)


@pytest.mark.multiprocess
def test_tasks_and_scripts_warn_of_more_traffic(tmp_path):
    def script():
        model = DotProduct()
        weft.attach().prepare(model, torch.optim.SGD(model.parameters(), lr=1.0))

    codec = "topk:0.9:full"
    on_workers(script, tmp_path / "script", 3, f"allreduce compress={codec}")
    weft.run(KnownGradients(), AllReduce(compress=codec), run_dir=tmp_path / "task" / "run", **RUN)
    for name in ("script", "task"):
        assert any(f"compress={codec} increases the traffic" in text for text in warnings_in(tmp_path / name))


@pytest.fixture
def few_open_files():
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (1024, hard))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


@pytest.mark.soak
@pytest.mark.multiprocess
@pytest.mark.timeout(900)
@pytest.mark.usefixtures("few_open_files")
def test_int8_on_16_workers_sends_a_third_at_the_same_accuracy(tmp_path):
    # No algorithm sends fewer uncompressed bytes than halving.
    settings = {"workers": 16, "link": "tcp", "collective": "halving", "steps": 100, "batch": 128, "save_every": 0}
    settings["task_options"] = {"hidden": 128}  # the last layer is then large enough to compress
    plain, int8 = (
        weft.run("digits-mlp", AllReduce(compress=codec), "local", run_dir=tmp_path / codec, **settings)
        for codec in ("none", "int8")
    )
    print(f"bytes: {int8.bytes_sent:,} of {plain.bytes_sent:,}; int8: {int8.metrics}; none: {plain.metrics}")
    assert plain.world == int8.world == 16
    assert int8.bytes_sent <= plain.bytes_sent / 3
    assert plain.metrics["accuracy"] > 0.9
    assert int8.metrics["accuracy"] == pytest.approx(plain.metrics["accuracy"], abs=0.01)
    (link,) = json.loads((tmp_path / "int8" / "plan.json").read_text())["links"]
    assert int8.bytes_sent / 16 / int8.steps == pytest.approx(link["bytes_per_step"], rel=0.02)
