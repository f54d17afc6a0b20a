"""Whatever a model passes around its blocks, its stages compute the loss and the gradients of plain PyTorch."""

import copy
from types import SimpleNamespace
from typing import NamedTuple

import pytest
import torch
from msgspec.structs import replace
from tests.support.patterns.pipeline import STEPS, train
from tests.support.reference import Regression, distance, train_reference
from torch import nn
from torch.utils.checkpoint import checkpoint

import weft
from weft.data.seeding import key_int
from weft.engine.optimizers.parameter_replacement import replace_parameters
from weft.engine.preflight.abridgement import Abridgement
from weft.errors import TaskError
from weft.patterns.model_parallel.pipeline import stage_profiler
from weft.patterns.model_parallel.pipeline.backward import full_backward, input_gradient, needing_gradients
from weft.patterns.model_parallel.pipeline.preflight import learn
from weft.patterns.model_parallel.pipeline.stage_dry_run import meta_parameters
from weft.patterns.model_parallel.pipeline.stage_runner import StagedModel
from weft.patterns.model_parallel.pipeline.surprises import Surprise
from weft.patterns.model_parallel.pipeline.tape import Boundary

pytestmark = pytest.mark.usefixtures("split_finely")


class Pair(NamedTuple):
    first: torch.Tensor
    second: torch.Tensor


class ReverseGradient(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x):
        return x.clone()

    @staticmethod
    def backward(ctx, grad):
        return -grad


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.linear = nn.Linear(6, 6)

    def forward(self, x, *others, body=None):
        return body(self, x, *others) if body else self.linear(x).sin()


def skips(net, x):
    a, b, c = net.blocks
    first = a(x)
    return c(b(first) + first) * x


def side_input(net, x):
    a, b, c = net.blocks
    return b(a(x)) + c(net.side.weight).mean(0)


def attributes(net, x):
    def body(block, x):
        block.penalty = block.linear(x).square()
        block.rows = len(x)
        return x.cos()

    for block in net.blocks:
        x = block(x, body=body)
    return x + sum(block.penalty * block.rows / len(x) for block in net.blocks)


def hooks(net, x):
    seen = []
    handles = [block.register_forward_hook(lambda _, args, out: seen.extend([*args, out])) for block in net.blocks]
    try:
        return net.blocks(x) + seen[0] + seen[3]
    finally:
        for handle in handles:
            handle.remove()


def stack(net, x):
    left = [x, x.cos(), x.sin()]
    for block in net.blocks:
        x = block(x, left, body=lambda block, x, left: block.linear(x) * left.pop())
    return x


def structures(net, x):
    a, b, c = net.blocks
    one = a(x, body=lambda block, x: {"x": [block.linear(x), None], "same": x, "scale": 0.5})
    two = b(one["x"][0], body=lambda block, x: Pair(block.linear(x), x.cos()))
    three = c(two.first, body=lambda block, x: SimpleNamespace(x=block.linear(x)))
    return three.x + one["scale"] * one["same"] * two.second


def in_place(net, x):
    total = torch.zeros_like(x)
    columns = torch.zeros_like(x)
    for k, block in enumerate(net.blocks):
        x = block(x, body=lambda block, x: block.linear(x.relu_()))
        x += 0.5
        total += x
        columns[:, k].copy_(x[:, 0])
    return total + columns


def values(net, x):
    for block in net.blocks:
        assert x.isfinite().all()
        rows = (x[:, 0] > 0).nonzero()[:, 0]
        x = x.index_add(0, rows, block(x[rows])) * x.topk(1).values
    return x


def detached(net, x):
    unused = net.side(x)
    return net.blocks(x) + unused.detach()


def checkpoints(net, x):
    for block in net.blocks:
        x = checkpoint(block, x, use_reentrant=False)
    return x


def segment(net, x):
    return net.blocks[2](checkpoint(net.blocks[:2], x, use_reentrant=False))


def repeated(net, x):
    return net.blocks[0](net.blocks(x))


def custom_function(net, x):
    a, b, c = net.blocks
    return c(b(a(x)) + ReverseGradient.apply(x))


def spanning_function(net, x):
    a, b, c = net.blocks
    return c(b(ReverseGradient.apply(net.side(x)) + a(x)))


def through_numpy(net, x):
    a, b, c = net.blocks
    x = b(a(x))
    return c(x + torch.from_numpy(x.detach().numpy()))


def by_size(net, x):
    early = net.side(x)
    x = net.blocks(x)
    return x + early if len(x) == 7 else x


def optional_mask(net, x):
    if len(x) == 7:
        x = x.masked_fill(x > 1, 0)
    return net.blocks(x) + x


def independent_output(net, x):
    a, b, c = net.blocks
    x, bias = b(a(x), body=lambda block, x: (x.sin(), 2 * block.linear.bias))
    return c(x + bias)


def stop_gradient(net, x):
    return net.blocks[1:](net.blocks[0](x).detach())


def memory_format(net, x):
    for block in net.blocks:
        x = block(x, body=lambda block, x: block.linear(x).view(-1, 2, 3).permute(1, 2, 0))
        assert not x.is_contiguous()
        x = x.permute(2, 0, 1).view(-1).view(-1, 6)
    return x


def reshaped_in_place(net, x):
    rows, _, columns = x.unsqueeze_(1).shape
    return net.blocks(x.view(rows, columns))


def mapped_mask(net, x):
    return net.blocks(x) * torch.vmap(lambda column: column > 1)(torch.arange(6))


def cached(net, x):
    if not hasattr(net, "scale"):
        net.scale = x.new(6).fill_(2)
    return net.blocks(x) * net.scale


#: Each forward pass, with the blocks after which no stage can end.
INVALID = {
    **dict.fromkeys([skips, side_input, attributes, hooks, stack, structures, in_place, values, detached], ()),
    **dict.fromkeys([optional_mask, independent_output, stop_gradient, memory_format, reshaped_in_place, cached], ()),
    mapped_mask: (),
    checkpoints: (),
    custom_function: (),
    segment: ("blocks.0",),
    repeated: ("blocks.0",),
    spanning_function: ("blocks.0",),
    through_numpy: ("blocks.2",),
}


class Net(nn.Module):
    def __init__(self, middle):
        super().__init__()
        self.middle = middle
        self.first = nn.Linear(6, 6)
        self.side = nn.Linear(6, 6)
        self.blocks = nn.Sequential(Block(), Block(), Block())
        self.end = nn.Linear(6, 1)

    def forward(self, x):
        return self.end(self.middle(self, self.first(x)))


class Wired(Regression):
    def __init__(self, middle):
        super().__init__()
        self.middle = middle

    def model(self):
        return Net(self.middle)


@pytest.fixture(autouse=True)
def few_passes(monkeypatch):
    monkeypatch.setattr(stage_profiler, "MAX_PASSES", 2)
    torch.manual_seed(0)


def run_stages_separately(task, model, facts, stages, batch):
    """Run each stage on a model of its own, as workers do. Return the loss and the summed gradients."""
    passes = []
    received = None
    for items in stages:
        part = copy.deepcopy(model)
        replace_parameters(part, meta_parameters(part, [n for n, at in facts.uses.items() if not {*at} & {*items}]))
        staged = StagedModel(task, part, [item.name for item in facts.items[:-1]], facts.flow)
        result = staged.run(lambda part=part: task.loss(part, batch), items, received)
        passes.append((part, needing_gradients(received), needing_gradients(result)))
        if isinstance(result, Boundary):
            received = Boundary.from_message([t.contiguous().clone() for t in result.to_message()], staged.device)
    grads = [torch.ones(())]
    gradients = {}
    for part, inputs, outputs in reversed(passes):
        if facts.unsplit or facts.flow.has_side_gradients:
            grads = full_backward(outputs, grads, inputs)
        else:
            grads, later = input_gradient(outputs, grads, inputs, list(part.parameters()))
            later()
        gradients |= {n: gradients.get(n, 0) + p.grad for n, p in part.named_parameters() if p.grad is not None}
    return result, gradients


@pytest.mark.ci
@pytest.mark.parametrize("middle", INVALID)
def test_every_valid_split_equals_plain_pytorch(middle):
    task = Wired(middle)
    data = task.data()[0]
    facts = learn(task, task.model(), data[:12], data[:2])
    assert tuple(facts.invalid) == INVALID[middle]
    assert not facts.why_not_staged

    model = task.model()
    plain = copy.deepcopy(model)
    loss = task.loss(plain, data[20:27])
    loss.backward()
    expected = (loss, {name: p.grad for name, p in plain.named_parameters() if p.grad is not None})
    end = len(facts.items)
    for stages in [[range(k, k + 1) for k in range(end)], *([range(k), range(k, end)] for k in range(1, end))]:
        torch.testing.assert_close(run_stages_separately(task, model, facts, stages, data[20:27]), expected)


@pytest.mark.ci
def test_the_facts_of_an_abridged_model_hold_for_the_full_model():
    def u_shape(net, x):
        left = [x * k for k in range(5)]
        for block in net.blocks:
            x = block(x, left, body=lambda block, x, left: block.linear(x) + left.pop())
        return x

    task = Wired(u_shape)
    batch = task.data()[0][:5]
    model = task.model()
    model.blocks.extend([Block(), Block()])
    abridged = copy.deepcopy(model)
    Abridgement(abridged, {"blocks.2": "blocks.1", "blocks.3": "blocks.1"}).apply()
    facts = learn(task, abridged, batch, batch)
    loss, _ = run_stages_separately(task, model, facts, [range(k, k + 1) for k in range(6)], batch)
    torch.testing.assert_close(loss, task.loss(model, batch))


@pytest.mark.ci
def test_later_stages_update_a_counter_that_the_next_call_reads():
    def count(block, x):
        block.calls = getattr(block, "calls", 0) + 1
        return block.linear(x)

    def warm_up(net, x):
        is_warm = getattr(net.blocks[0], "calls", 0) > 1000
        return net.blocks[1:](net.blocks[0](x, body=count)) + is_warm

    task = Wired(warm_up)
    batch = task.data()[0][:5]
    assert learn(task, task.model(), batch, batch).flow.opened == {".blocks.*"}


@pytest.mark.parametrize("clamp", [lambda p: p.data.clamp_(max=9), lambda p: setattr(p, "data", p.data.clamp(max=9))])
def test_a_write_to_a_parameter_reaches_all_stages_or_is_rejected(clamp):
    def early(net, x):
        clamp(net.end.bias)
        return net.blocks(x)

    def late(net, x):
        x = net.blocks(x)
        clamp(net.first.bias)
        return x

    task = Wired(early)
    batch = task.data()[0][:5]
    facts = learn(task, task.model(), batch, batch)
    model = task.model()
    model.end.bias.data.fill_(20)
    loss, _ = run_stages_separately(task, model, facts, [range(2), range(2, 4)], batch)
    torch.testing.assert_close(loss, task.loss(model, batch))
    with pytest.raises(TaskError, match=r"writes to parameter 'first\.bias'"):
        learn(Wired(late), Net(late), batch, batch)


def test_code_that_runs_once_after_validation_is_rejected_with_a_remedy():
    def rescales_for_inference(net, x):  # as RWKV does
        if getattr(net, "is_rescaled", False) == net.training:
            with torch.no_grad():
                weight = net.blocks[0].linear.weight
                weight.copy_(weight * (2 if net.training else 0.5))
            net.is_rescaled = not net.training
        return net.blocks(x)

    task = Wired(rescales_for_inference)
    batch = task.data()[0][:5]
    with pytest.raises(TaskError, match=r"called again with the same batch.*None as the validation set"):
        learn(task, task.model(), batch, batch)
    assert not learn(task, task.model(), batch).invalid


def test_only_live_tensors_are_sent():
    task = Wired(skips)
    batch = task.data()[0][:5]
    facts = learn(task, task.model(), batch, batch)
    assert [item.output_bytes / batch[0].nbytes for item in facts.items] == [2, 3, 2, 0]


def test_a_stage_reports_what_it_lacks_on_a_path_that_the_trace_missed():
    task = Wired(by_size)
    data = task.data()[0]
    facts = learn(task, task.model(), data[:5], data[:2])
    model = task.model()
    stages = [range(2), range(2, 4)]
    with pytest.raises(Surprise, match="add needs a tensor that this stage does not have") as caught:
        run_stages_separately(task, model, facts, stages, data[:7])
    facts = replace(facts, flow=caught.value.needs.added_to(facts.flow))
    loss, _ = run_stages_separately(task, model, facts, stages, data[:7])
    torch.testing.assert_close(loss, task.loss(model, data[:7]))


@pytest.mark.multiprocess
@pytest.mark.parametrize(
    ("middle", "schedule", "workers"),
    [(skips, "1f1b", 4), (side_input, "zbv", 2), (attributes, "interleaved-1f1b", 2), (in_place, "zbv", 2)],
)
def test_training_equals_one_process(tmp_path, middle, schedule, workers):
    found = train(tmp_path, Wired(middle), weft.Pipeline(schedule=schedule, microbatches=4), workers)
    assert distance(found, train_reference(Wired(middle), steps=STEPS, batch=24, run_seed=3)) < 1e-9


class Rollout(Wired):
    def evaluate(self, model, batch):
        x, _ = batch
        for _ in range(3):
            x = torch.cat([x[:, 1:], model(x)], 1)
        return {"size": (x.abs().sum(), len(x))}


@pytest.mark.multiprocess
def test_evaluation_may_call_the_model_repeatedly(tmp_path):
    task = Rollout(skips)
    result = weft.run(task, "pipeline", "local", workers=2, steps=2, batch=24, run_dir=tmp_path)
    model = task.model()
    model.load_state_dict(torch.load(weft.export(tmp_path, to="torch").path))
    torch.manual_seed(key_int(0, "data"))
    total, count = task.evaluate(model, task.data()[1][:])["size"]
    assert result.metrics["size"] == pytest.approx(total.item() / count, rel=1e-5)
