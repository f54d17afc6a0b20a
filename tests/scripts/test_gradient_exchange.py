"""Compressed buckets in a script: when they are sent, their sums, overflows and checkpoints."""

import copy
import math
from unittest import mock

import pytest
import torch
from tests.support.reference import distance
from tests.support.scripts.script_workers import init_process_group, on_workers
from tests.support.state_equality import assert_same
from tests.support.tiers import rest_soak
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader

import weft
from weft.codecs.spec import parse
from weft.comm.link import SoloLink
from weft.engine.training.compressed_buffers import CompressedBuffers
from weft.patterns.allreduce.bucketed_overlap import BucketSender


def make_model():
    torch.manual_seed(0)
    return nn.Sequential(*(nn.Linear(64, 64, dtype=torch.float64) for _ in range(3)))


def batch(step):
    return torch.randn(16, 64, generator=torch.Generator().manual_seed(step), dtype=torch.float64)


def gradients(steps, overflow_at=None):
    """Return each step's averaged gradients, and how many buckets had left before the first layer's gradient."""
    run, model, found, sent = weft.attach(), make_model(), [], []
    with mock.patch("weft.patterns.allreduce.buckets.scale_for_codec", return_value=1):
        model, optimizer = run.prepare(model, torch.optim.SGD(model.parameters(), lr=0.0))

    def on_gradient(grad):
        sent.append(send.call_count)
        return grad * math.inf if step == overflow_at and run.rank == 1 else grad

    model[0].weight.register_hook(on_gradient)
    original = BucketSender._send_next_bucket
    for step in steps:
        with mock.patch.object(BucketSender, "_send_next_bucket", autospec=True, side_effect=original) as send:
            model.zero_grad()
            run.weigh(8)
            model(batch(step).chunk(2)[run.rank]).square().mean().backward()
        found.append([layer.weight.grad.clone() for layer in model])
        if step != overflow_at:
            optimizer.step()
    return found, sent


@pytest.mark.ci
@pytest.mark.multiprocess
def test_buckets_leave_during_backward_and_match_torch_topk(tmp_path):
    results = on_workers(lambda: gradients(range(3)), tmp_path, 2, "allreduce overlap=on compress=topk:0.25:full")
    assert [sent for _, sent in results] == [[0, 2, 2]] * 2
    models = [make_model(), make_model()]  # their gradients accumulate, and so hold the residual
    for step, found in enumerate(results[0][0]):
        expected = torch.zeros(3, 64 * 64, dtype=torch.float64)
        for rank, model in enumerate(models):
            model(batch(step).chunk(2)[rank]).square().mean().backward()
            for total, layer in zip(expected, model):
                residual = layer.weight.grad.view(-1)
                chosen = residual.abs().topk(1024).indices
                total[chosen] += residual[chosen] / 2
                residual[chosen] = 0
        torch.testing.assert_close(torch.stack(found).flatten(1), expected, rtol=0, atol=1e-12)


@pytest.mark.multiprocess
@pytest.mark.parametrize("compress", rest_soak(["powersgd:2", "int8", "sign", "topk:0.1"], keep=2))
def test_an_overflow_in_the_last_bucket_leaves_no_trace(tmp_path, compress):
    pattern = f"allreduce overlap=on compress={compress}"
    (expected, _), _ = on_workers(lambda: gradients([0, 2]), tmp_path / "clean", 2, pattern)
    for found, _ in on_workers(lambda: gradients([0, 1, 2], overflow_at=1), tmp_path, 2, pattern):
        assert all(grad.isnan().all() for grad in found.pop(1))
        assert_same(found, expected)


@pytest.mark.parametrize("compress", ["int8", "topk:0.1", "powersgd:2"])
def test_codec_state_loads_with_other_buckets(compress):
    params, link = dict(make_model().named_parameters()), SoloLink()
    buckets = [["2.weight"], ["0.weight", "1.weight", "0.bias", "1.bias", "2.bias"]]
    single, split = (
        CompressedBuffers(params, link, parse(compress), seed=0, momentum=None, steps=0, buckets=each)
        for each in ((), buckets)
    )
    single.buffers[0].normal_()
    single.all_reduce(link, [], 0)
    saved = copy.deepcopy([single.state(), single.own_state()])
    split.restore(*saved)
    torch.testing.assert_close([split.state(), split.own_state()], saved, rtol=0, atol=0)


def clips_in_hooks(model, call, x, step):
    def clip(p):
        p.grad.clamp_(-1e-4, 1e-4)

    if step == 0:
        model[2].weight.register_post_accumulate_grad_hook(clip)
    call(x).square().mean().backward()


def retries_after_an_error(model, call, x, step):
    with model[0].weight.register_hook(mock.Mock(side_effect=MemoryError)), pytest.raises(MemoryError):
        call(x).square().mean().backward()
    model.zero_grad()
    call(x).square().mean().backward()


def ends_in_a_reentrant_checkpoint(model, call, x, step):
    x = checkpoint(model[2], x.requires_grad_(), use_reentrant=True)
    checkpoint(model[0], model[2](model[1](x)), use_reentrant=True).square().mean().backward()


def communicates_during_backward(model, call, x, step):
    with model[1].weight.register_hook(lambda grad: grad / weft.attach().mean(grad.norm())):
        call(x).square().mean().backward()


@pytest.mark.multiprocess
@pytest.mark.parametrize(
    ("backward", "is_attached"),
    [
        (clips_in_hooks, False),
        (retries_after_an_error, False),
        (ends_in_a_reentrant_checkpoint, True),
        (communicates_during_backward, True),
    ],
)
def test_overlap_does_not_change_the_result(tmp_path, backward, is_attached):
    """The layers consist of whole int8 blocks, so the buckets do not affect rounding."""

    def script():
        model = make_model()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with mock.patch("weft.patterns.allreduce.buckets.scale_for_codec", return_value=1):
            if is_attached:
                rank, (call, optimizer) = weft.attach().rank, weft.attach().prepare(model, optimizer)
            else:
                init_process_group()
                rank, call = torch.distributed.get_rank(), nn.parallel.DistributedDataParallel(model)
        for step in range(4):
            if is_attached:
                weft.attach().weigh(8)
            optimizer.zero_grad()
            backward(model, call, batch(step).chunk(2)[rank], step)
            optimizer.step()
        return model.state_dict()

    on, off = (on_workers(script, tmp_path / x, 2, f"allreduce compress=int8 overlap={x}") for x in ("on", "off"))
    assert_same(on, off)


@pytest.mark.multiprocess
@pytest.mark.parametrize(
    ("pattern", "failing_ranks"),
    [
        ("allreduce compress=int8 overlap=on", (0, 1)),
        ("localsgd", (1,)),
    ],
)
def test_retried_backward_matches_a_run_without_errors(tmp_path, pattern, failing_ranks):
    """The errors occur before and after DDP rebuilds its buckets."""

    def script(failing_steps):
        init_process_group()
        rank = torch.distributed.get_rank()
        model = make_model()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with mock.patch("weft.patterns.allreduce.buckets.scale_for_codec", return_value=1):
            ddp = nn.parallel.DistributedDataParallel(model, bucket_cap_mb=0.01)
        for step in range(6):
            optimizer.zero_grad()
            x = batch(step).chunk(2)[rank]
            if rank in failing_ranks and step in failing_steps:
                retries_after_an_error(model, ddp, x, step)
            else:
                ddp(x).square().mean().backward()
            optimizer.step()
        return model.state_dict()

    retried = on_workers(lambda: script((0, 2)), tmp_path / "retried", 2, pattern)
    assert_same(retried, on_workers(lambda: script(()), tmp_path / "plain", 2, pattern))


def accumulated(skipping_rank):
    """Accumulate three batches, of which the last one is skipped, and return the gradients."""
    run, model = weft.attach(), make_model()
    loader = DataLoader(torch.cat([batch(step) for step in range(3)]), batch_size=16)
    model, optimizer, loader = run.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1), loader)
    for k, x in enumerate(loader):
        if k == 2 and run.rank == skipping_rank:
            continue
        model(x).square().mean().backward()
    optimizer.step()
    return {name: p.grad.clone() for name, p in model.named_parameters()}


@pytest.mark.multiprocess
def test_a_skipped_batch_keeps_gradients_that_are_in_shared_memory(tmp_path):
    model = make_model()
    for step in range(2):
        model(batch(step)).square().mean().backward()
    expected = {name: p.grad for name, p in model.named_parameters()}
    for found in on_workers(lambda: accumulated(skipping_rank=1), tmp_path):
        assert distance(found, expected) < 1e-12
