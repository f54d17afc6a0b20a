"""Backward passes that torch's reducer rejects train under Weft as they do in one process."""

import contextlib
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from tests.support.scripts.script_workers import init_process_group, on_workers, this_process, warnings_in
from torch import nn
from torch.nn.parallel import DistributedDataParallel as DDP
from torch.utils.checkpoint import checkpoint

from weft.errors import Incompatible

pytestmark = pytest.mark.multiprocess

WORKERS = 2
STEPS = 7
WIDTH = 64  # large enough for a codec to compress the weights
FIND_UNUSED = {"find_unused_parameters": True}

ADAMW = partial(torch.optim.AdamW, lr=0.01, weight_decay=0.1)  # changes a parameter even if its gradient is zero
SGD = partial(torch.optim.SGD, lr=0.1)


def reentrant(layer, x):
    return checkpoint(layer, x, use_reentrant=True).tanh()


def regular(net, x, step, rank):
    return net.c(net.b(net.a(x).tanh()).tanh())


def never_uses_b(net, x, step, rank):
    return net.c(net.a(x).tanh())


def checkpoints_b(net, x, step, rank):
    return net.c(reentrant(net.b, net.a(x)))


def checkpoints_b_twice(net, x, step, rank):
    return net.c(reentrant(net.b, reentrant(net.b, net.a(x))))


def checkpoints_everything_twice(net, x, step, rank):
    """The first nested pass already gives every parameter a gradient."""
    layers = nn.Sequential(net.a, net.b, net.c)
    return reentrant(layers, reentrant(layers, x.requires_grad_()))


def reuses_c_late(net, x, step, rank):
    """From step 4 on, rank 1 adds to a gradient after the reducer's last bucket, and after overlap has sent it."""
    if rank == 1 and step >= 4:
        x = reentrant(net.c, x.requires_grad_())
    return regular(net, x, step, rank)


def varies(net, x, step, rank):
    """Rank 0 has a regular graph until the last step. Rank 1 has another graph in every step."""
    graphs = [regular, regular, never_uses_b, checkpoints_b_twice, regular, checkpoints_b, never_uses_b]
    graph = graphs[step] if rank == 1 or step == STEPS - 1 else regular
    return graph(net, x, step, rank)


def looks_up_sometimes(net, x, step, rank):
    output = varies(net, x, step, rank)
    if step != 3 and (step + rank) % 3:
        output = output + net.table(x[:, :5].argmax(1))
    return output


def looks_up_a_plain_parameter(net, x, step, rank):
    return net.c(net.a(x).tanh()) + nn.functional.embedding(x.argmax(1), net.b.weight, sparse=True) + net.b.bias


def has_two_heads(net, x, step, rank):
    x = net.a(x).tanh()
    return net.b(x), net.c(x)


def has_three_towers(net, x, step, rank):
    return net.a(x), net.b(x), net.c(x)


def checkpoints_three_towers(net, x, step, rank):
    return [reentrant(layer, x.clone().requires_grad_()) for layer in (net.a, net.b, net.c)]


def one_pass(model, batch, no_sync):
    model(*batch).square().mean().backward()


def accumulates(model, batch, no_sync):
    x, step, rank = batch
    with no_sync():
        one_pass(model, (-x, step, rank), no_sync)
    one_pass(model, batch, no_sync)


def ignores_the_second_output(model, batch, no_sync):
    model(*batch)[0].square().mean().backward()


def one_pass_per_output(model, batch, no_sync):
    for output in model(*batch):
        output.square().mean().backward(retain_graph=True)


def divides_the_pass_unevenly(model, batch, no_sync):
    """Each rank makes between one and three calls, and never as many as the other rank."""
    _, step, rank = batch
    losses = [output.square().mean() for output in model(*batch)]
    separate = (step + rank) % 3
    for loss in [*losses[:separate], sum(losses[separate:])]:
        loss.backward()
        torch.ones((), requires_grad=True).backward()  # a pass of another model


def keeps_its_gradients(model, batch, no_sync):
    """Changes the gradients through references from the first step."""
    one_pass(model, batch, no_sync)
    net = getattr(model, "module", model)
    if batch[1] == 0:
        net.kept = [p.grad for p in net.parameters()]
    elif model is not net:
        torch._foreach_mul_(net.kept, 0.5)
    elif batch[2] == WORKERS - 1:  # the reference has now added up all ranks' gradients
        torch._foreach_mul_([p.grad for p in net.parameters()], 0.5)


def divides_the_pass_by_inputs(model, batch, no_sync):
    net = getattr(model, "module", model)
    loss = model(*batch).square().mean()
    for part in [net.c, net.b, net.a] if batch[2] else [net]:
        loss.backward(inputs=part.parameters(), retain_graph=True)


def avoids_the_patched_backward(model, batch, no_sync):
    backward = getattr(torch.autograd.backward, "__wrapped__", torch.autograd.backward)
    backward(model(*batch).square().mean())


def runs_in_a_thread(model, batch, no_sync):
    with ThreadPoolExecutor(1) as pool:
        pool.submit(model(*batch).square().mean().backward).result()


def creates_a_graph(model, batch, no_sync):
    model(*batch).square().mean().backward(create_graph=True)


def regularizes_separately(model, batch, no_sync):
    one_pass(model, batch, no_sync)
    torch.ones((), requires_grad=True).backward()  # a pass of another model
    next(model.parameters()).square().mean().backward()


def discards_a_local_pass(model, batch, no_sync):
    """The discarded pass uses a parameter that the synchronized pass leaves out."""
    net = getattr(model, "module", model)
    net.b(batch[0]).sum().backward()
    net.b.zero_grad()
    one_pass(model, batch, no_sync)


def casts_and_casts_back(model, batch, no_sync):
    """As a script does that evaluates in lower precision."""
    net = getattr(model, "module", model)
    if batch[1] in (2, 4) and net.b.weight.grad is None:
        weight = net.b.weight.detach().clone()
        bias = net.b.bias.detach().clone()
        net.b.float().double()
        net.b.weight.data.copy_(weight)  # undoes the rounding, which would differ between local models
        net.b.bias.data.copy_(bias)
    one_pass(model, batch, no_sync)


@dataclass
class Case:
    graph: Callable
    options: dict = field(default_factory=dict)
    backward: Callable = one_pass
    set_to_none: bool = True


class Net(nn.Module):
    def __init__(self, graph):
        super().__init__()
        torch.manual_seed(0)
        self.graph = graph
        self.a, self.b, self.c = (nn.Linear(WIDTH, WIDTH, dtype=torch.float64) for _ in range(3))
        if graph is looks_up_sometimes:
            self.table = nn.Embedding(5, WIDTH, sparse=True, dtype=torch.float64)

    def forward(self, x, step, rank):
        return self.graph(self, x, step, rank)


def batch_of(step, rank):
    generator = torch.Generator().manual_seed(10 * step + rank)
    return torch.randn(6, WIDTH, dtype=torch.float64, generator=generator), step, rank


def train_on_workers(folder, pattern, cases, make_optimizer):
    """Train all cases in one launch. Return each rank's final parameters by case."""

    def train(case):
        net = Net(case.graph)
        with mock.patch("weft.patterns.allreduce.buckets.scale_for_codec", return_value=1):  # one bucket per weight
            model = DDP(net, **case.options)
        optimizer = make_optimizer(net.parameters())
        for step in range(STEPS):
            optimizer.zero_grad(case.set_to_none)
            case.backward(model, batch_of(step, dist.get_rank()), model.no_sync)
            optimizer.step()
        return net.state_dict()

    def script():
        init_process_group()
        return {name: train(case) for name, case in cases.items()}

    return on_workers(script, folder, WORKERS, pattern)


class TopK:
    """Top-k compression with error feedback, which selects a quarter of the elements of some weights."""

    def __init__(self, weights):
        self.weights = weights
        self.residuals = torch.zeros(WORKERS, len(weights), WIDTH, WIDTH, dtype=torch.float64)

    def take_gradients(self, rank):
        for weight, residual in zip(self.weights, self.residuals[rank]):
            if weight.grad is not None:
                residual += weight.grad
                weight.grad.zero_()

    def sum_largest(self):
        residuals = self.residuals.flatten(1)
        chosen = residuals.abs().topk(residuals.size(1) // 4).indices
        sent = torch.zeros_like(residuals).scatter_(1, chosen, residuals.gather(1, chosen))
        residuals -= sent
        for weight, total in zip(self.weights, sent.sum(0).view(-1, WIDTH, WIDTH)):
            if weight.grad is not None:
                weight.grad = total


def train_in_one_process(case, make_optimizer, compressed_buckets):
    net = Net(case.graph)
    optimizer = make_optimizer(net.parameters())
    codecs = [TopK([net.get_submodule(name).weight for name in bucket]) for bucket in compressed_buckets]
    for step in range(STEPS):
        optimizer.zero_grad(case.set_to_none)
        for rank in range(WORKERS):
            case.backward(net, batch_of(step, rank), contextlib.nullcontext)
            for codec in codecs:
                codec.take_gradients(rank)
        for codec in codecs:
            codec.sum_largest()
        for p in net.parameters():
            if p.grad is not None:
                p.grad = p.grad / WORKERS
        optimizer.step()
    return net.state_dict()


def assert_matches_one_process(folder, pattern, cases, make_optimizer, compressed_buckets=()):
    expected = {name: train_in_one_process(case, make_optimizer, compressed_buckets) for name, case in cases.items()}
    found = train_on_workers(folder, pattern, cases, make_optimizer)
    torch.testing.assert_close(found, [expected] * WORKERS, rtol=0, atol=1e-12)


BASIC = {
    "reentrant checkpoint with find_unused_parameters": Case(checkpoints_b, FIND_UNUSED),
    "one layer in two reentrant checkpoints": Case(checkpoints_b_twice),
    "unused parameters without find_unused_parameters": Case(never_uses_b),
}
CHANGING = {
    "all layers in two checkpoints": Case(checkpoints_everything_twice),
    "late reuse": Case(reuses_c_late),
    "late reuse with small buckets": Case(reuses_c_late, {"bucket_cap_mb": 0.01}),
    "late reuse with bucket views": Case(reuses_c_late, {"gradient_as_bucket_view": True}),
    "varying": Case(varies),
    "varying with small buckets": Case(varies, {"bucket_cap_mb": 0.01}),
    "varying with find_unused_parameters": Case(varies, FIND_UNUSED),
    "varying with static_graph": Case(varies, {"static_graph": True}),
    "varying with bucket views": Case(varies, {"gradient_as_bucket_view": True}, set_to_none=False),
    "varying with no_sync": Case(varies, backward=accumulates),
    "varying with no_sync and find_unused_parameters": Case(varies, FIND_UNUSED, accumulates),
    "unused with no_sync": Case(never_uses_b, backward=accumulates),
    "uneven calls for disjoint parameters": Case(has_three_towers, backward=divides_the_pass_unevenly),
    "uneven calls with small buckets": Case(has_three_towers, {"bucket_cap_mb": 0.01}, divides_the_pass_unevenly),
    "uneven calls with inputs": Case(regular, backward=divides_the_pass_by_inputs),
    "uneven calls with checkpoints": Case(checkpoints_three_towers, backward=divides_the_pass_unevenly),
    "unused tower": Case(has_three_towers, backward=ignores_the_second_output),
    "unused output": Case(has_two_heads, backward=ignores_the_second_output),
    "own reference to backward": Case(checkpoints_b_twice, backward=avoids_the_patched_backward),
    "unused with own reference to backward": Case(never_uses_b, backward=avoids_the_patched_backward),
    "unused in a thread": Case(never_uses_b, backward=runs_in_a_thread),
    "unused after a discarded pass": Case(never_uses_b, FIND_UNUSED, discards_a_local_pass),
    "sparse gradient of a plain parameter": Case(looks_up_a_plain_parameter),
}
UNCOMPRESSED = {
    "one pass per output": Case(has_two_heads, backward=one_pass_per_output),
    "varying with a separate regularizer": Case(varies, backward=regularizes_separately),
    "kept gradients": Case(varies, backward=keeps_its_gradients, set_to_none=False),
    "cast and cast back": Case(regular, backward=casts_and_casts_back),
    "create_graph": Case(regular, backward=creates_a_graph),
    "sparse": Case(looks_up_sometimes),
    "sparse with find_unused_parameters": Case(looks_up_sometimes, FIND_UNUSED),
}


@pytest.mark.smoke
def test_reentrant_checkpoints_and_unused_parameters_match_one_process(tmp_path):
    assert_matches_one_process(tmp_path, "allreduce", BASIC, ADAMW)
    assert warnings_in(tmp_path) == []


@pytest.mark.parametrize("overlap", [pytest.param("off", marks=pytest.mark.ci), "on"])
@pytest.mark.filterwarnings("ignore:Using backward")
def test_graphs_may_differ_between_ranks_and_steps(tmp_path, overlap):
    cases = BASIC | CHANGING | UNCOMPRESSED
    assert_matches_one_process(tmp_path, f"allreduce overlap={overlap}", cases, partial(SGD, momentum=0.5))


@pytest.mark.parametrize("overlap", ["off", pytest.param("on", marks=pytest.mark.ci)])
def test_codec_matches_topk_with_error_feedback(tmp_path, overlap):
    pattern = f"allreduce overlap={overlap} compress=topk:0.25:full"
    buckets = [["a"], ["b"], ["c"]] if overlap == "on" else [["a", "b", "c"]]
    assert_matches_one_process(tmp_path, pattern, BASIC | CHANGING, SGD, buckets)


@pytest.mark.parametrize(
    "pattern", [pytest.param("localsgd every=1 outer=average", marks=pytest.mark.ci), "gossip graph=complete"]
)
def test_averaging_models_in_every_step_matches_one_process(tmp_path, pattern):
    assert_matches_one_process(tmp_path, pattern, BASIC | CHANGING | UNCOMPRESSED, SGD)


def test_only_ranks_with_irregular_graphs_bypass_the_reducer(tmp_path):
    def script():
        init_process_group()
        model = DDP(Net(reuses_c_late))
        bypasses = []
        for step in range(5):
            accumulates(model, batch_of(step, dist.get_rank()), model.no_sync)
            bypasses.append(this_process().run.hooks[0].watcher.is_bypassing)
        return bypasses

    assert on_workers(script, tmp_path, WORKERS) == [[False] * 5, [False] * 4 + [True]]


def test_a_pass_of_one_rank_after_the_step_stays_local(tmp_path):
    """After an incomplete pass, Weft waits for the missing gradients only until the optimizer steps."""

    def script():
        init_process_group()
        net = Net(never_uses_b)
        model = DDP(net)
        batch = batch_of(0, dist.get_rank())
        one_pass(model, batch, None)
        SGD(net.parameters()).step()
        net.zero_grad()
        if dist.get_rank() == 0:
            one_pass(net, batch, None)
        return net.a.weight.grad is not None

    assert on_workers(script, tmp_path, WORKERS) == [True, False]


@pytest.mark.parametrize("action", ["read", "collective", "evaluate", "flat buffer", "exit"])
def test_an_incomplete_pass_is_averaged_before_the_script_continues(tmp_path, action):
    """Rank 0 has all gradients, so it waits in backward() for rank 1, which could still make another call."""

    def graph(net, x, step, rank):
        return (never_uses_b if rank else regular)(net, x, step, rank)

    def script():
        init_process_group()
        net = Net(graph)
        net.register_buffer("broadcast", torch.zeros(1))
        model = DDP(net)
        batch = batch_of(0, dist.get_rank())
        if action == "flat buffer":
            flat = torch.zeros(2, WIDTH, dtype=torch.float64)
            net.b.bias.grad = flat[0]
        one_pass(model, batch, None)
        if action == "collective":
            dist.barrier()
        elif action == "evaluate":
            with torch.inference_mode():
                model(*batch)
        elif action == "flat buffer":
            return flat[0].clone()
        elif action == "exit" and dist.get_rank() == 1:
            return None
        return net.b.bias.grad.mul_(1)  # fails for a tensor that was created in inference mode

    reference = Net(regular)
    one_pass(reference, batch_of(0, 0), None)
    mean = reference.b.bias.grad / WORKERS
    expected = [mean, None if action == "exit" else mean]
    torch.testing.assert_close(on_workers(script, tmp_path, WORKERS), expected, rtol=0, atol=1e-12)


def test_different_numbers_of_calls_for_shared_parameters_are_an_error(tmp_path):
    def script():
        init_process_group()
        model = DDP(Net(has_two_heads))
        for step in range(2):
            losses = [output.sum() for output in model(*batch_of(step, dist.get_rank()))]
            for loss in losses if dist.get_rank() == 0 else [sum(losses)]:
                loss.backward(retain_graph=True)

    with pytest.raises(Incompatible, match="different numbers of backward"):
        on_workers(script, tmp_path, WORKERS)


def test_the_reducer_of_ddp_lets_one_rank_read_a_gradient_between_its_calls(tmp_path):
    def script():
        init_process_group()
        net = Net(has_three_towers)
        model = DDP(net)
        for step in range(2):
            net.zero_grad()
            losses = [output.sum() for output in model(*batch_of(step, dist.get_rank()))]
            for loss in losses if dist.get_rank() == 0 else [sum(losses)]:
                loss.backward()
                net.a.weight.grad.norm()
        return [p.grad for p in net.parameters()]

    with pytest.raises(Incompatible, match="--ddp-reducer"):
        on_workers(script, tmp_path / "hook", WORKERS)
    with pytest.raises(Incompatible, match="cannot apply a pattern"):
        on_workers(script, tmp_path / "local", WORKERS, "localsgd", keeps_ddp_reducer=True)

    reference = Net(has_three_towers)
    for rank in range(WORKERS):
        sum(output.sum() for output in reference(*batch_of(1, rank))).backward()
    expected = [p.grad / WORKERS for p in reference.parameters()]
    torch.testing.assert_close(on_workers(script, tmp_path, WORKERS, keeps_ddp_reducer=True), [expected] * WORKERS)


def test_a_second_output_that_would_stay_local_is_still_an_error(tmp_path):
    """With ``find_unused_parameters``, DDP synchronizes only the first pass."""
    cases = {"one pass per output": Case(has_two_heads, FIND_UNUSED, one_pass_per_output)}
    with pytest.raises(RuntimeError, match="gradient which is undefined"):
        train_on_workers(tmp_path, "allreduce", cases, SGD)
