"""Under ``allreduce``, an unmodified script gets the result of torch's own DistributedDataParallel."""

import pytest
from tests.support.reference import distance
from tests.support.scripts.ddp_scripts import both, source
from tests.support.scripts.script_workers import from_source, on_workers, warnings_in
from torch.nn.parallel import DistributedDataParallel

from weft.errors import DeadlineExceeded, Incompatible
from weft.events import read_events

pytestmark = pytest.mark.multiprocess

ACCUMULATES = """
with model.no_sync():
    model(batch(-step)).square().mean().backward()
model(batch(step)).square().mean().backward()
"""
CASES = {
    "plain": {},
    "no_sync": {"backward": ACCUMULATES},
    "accumulation without no_sync": {"backward": "for k in (1, 2): model(k * batch(step)).square().mean().backward()"},
    "unused on some ranks and on all": {
        "forward": "self.b(self.a(x).tanh()) + (self.c(x) if (step + rank) % 3 == 0 and step < 4 else 0)",
        "wrap": "DDP(net, find_unused_parameters=True)",
        "backward": ACCUMULATES,
        "optimizer": "torch.optim.AdamW(net.parameters(), 0.05)",
    },
    "static graph": {"wrap": "DDP(net, static_graph=True)"},
    "static graph with two dtypes": {
        "build": "net.z = nn.Parameter(torch.ones(2) + 1j)",
        "forward": "self.b(self.a(x).tanh()) + (self.c(x) * self.z).abs()",
        "wrap": "DDP(net, static_graph=True)",
        "result": "{name: p.abs() for name, p in net.state_dict().items()}",
    },
    "compiled wrapper": {"wrap": "torch.compile(DDP(net), backend='eager')"},
    "bucket views": {"wrap": "DDP(net, gradient_as_bucket_view=True)", "zero": "optimizer.zero_grad(False)"},
    "reentrant checkpoint": {
        "forward": "checkpoint(lambda h: self.b(h) + self.c(x), self.a(x), use_reentrant=True)",
    },
    "batch norm": {"build": "net.a = nn.Sequential(net.a, nn.BatchNorm1d(40))"},
    "sparse": {
        "build": "net.c = nn.Embedding(9, 2, sparse=True)",
        "forward": "self.b(self.a(x)) + 2 * self.c((x[:, 0] * 9).long() % 9)",  # torch divides a shared gradient in place
    },
    "kept gradients": {
        "backward": """
        model(batch(-step)).sum().backward()
        first = [p.grad for p in net.parameters()]
        optimizer.zero_grad()
        model(batch(step)).square().mean().backward()
        for p, other in zip(net.parameters(), first):
            p.grad += 0.01 * other
        """
    },
    "two wrappers": {
        "build": "critic = DDP(nn.Linear(2, 1)); second = torch.optim.SGD(critic.parameters(), 0.1)",
        "backward": """
        fake = model(batch(step))
        second.zero_grad()
        critic(fake.detach()).square().mean().backward()
        second.step()
        (critic(fake) - 1).square().mean().backward()
        """,
    },
    "two backward passes": {
        "forward": "self.b(self.a(x).tanh()), self.c(x)",
        "backward": "for output in model(batch(step)): output.square().mean().backward()",
    },
    "ignored parameter": {
        "build": "DDP._set_params_and_buffers_to_ignore_for_model(net, ['c.weight'])",
    },
    "transposed and complex parameters": {
        "build": "net.a.weight.data = net.a.weight.data.T.contiguous().T; net.z = nn.Parameter(torch.ones(2) + 1j)",
        "forward": "self.b(self.a(x).tanh()) + (self.c(x) * self.z).abs()",
        "result": "{name: p.abs() for name, p in net.state_dict().items()}",
    },
    "wrapped again": {"after": "if step == 2: model = DDP(net)"},
    "own reference to backward": {
        "backward": "torch.autograd.backward.__wrapped__(model(batch(step)).square().mean())"
    },
}
TIERS = {"unused on some ranks and on all": pytest.mark.smoke, "compiled wrapper": pytest.mark.ci}


def sent(folder):
    return sum(e.values["bytes_sent"] for e in read_events(folder / "run" / "events.jsonl") if e.kind == "ticks")


@pytest.mark.parametrize("case", [pytest.param(name, marks=TIERS.get(name, ())) for name in CASES])
def test_every_rank_ends_as_under_torch(tmp_path, case):
    found, expected = both(tmp_path, **CASES[case])
    assert max(distance(*pair) for pair in zip(found, expected)) < 1e-12
    assert sent(tmp_path) > 0, "Weft did not carry the gradients"
    assert warnings_in(tmp_path) == []


def test_overlap_gives_the_same_result(tmp_path):
    found, expected = both(tmp_path, "allreduce overlap=on", **CASES["unused on some ranks and on all"])
    assert distance(found[0], expected[0]) < 1e-12


def test_a_sparsifier_at_full_rate_changes_nothing(tmp_path):
    build = "net.a, net.b = nn.Linear(3, 4000), nn.Linear(4000, 2)"
    found, expected = both(
        tmp_path, "allreduce compress=topk:1.0", build=build, optimizer="SGD(net.parameters(), 1e-4)"
    )
    assert distance(found[0], expected[0]) < 1e-7  # the codec sends float32


LARGE = "net.a, net.b = nn.Linear(3, 4000), nn.Linear(4000, 2)"
UPDATES = {
    "optimizer": "optimizer.step()",
    "by hand": "for p in net.parameters(): p.data -= 1e-4 * p.grad",
}


@pytest.mark.parametrize(
    ("options", "update", "set_to_none"),
    [("", "optimizer", True), ("overlap=on", "optimizer", False), ("", "by hand", True)],
)
def test_discarded_gradients_leave_no_trace_in_the_codec(tmp_path, options, update, set_to_none):
    def train(name, **lines):
        same = {"build": LARGE, "optimizer": "SGD(net.parameters(), 1e-4)", "step": UPDATES[update]}
        script = from_source(source(**same | lines))
        return on_workers(script, tmp_path / name, 2, f"allreduce compress=topk:0.05 {options}")[0]

    expected = train("plain")
    discards = f"model(batch(-step)).sum().backward(); optimizer.zero_grad({set_to_none})"
    assert distance(train("discards", zero=discards), expected) == 0
    assert warnings_in(tmp_path / "discards") == []
    if update == "by hand":  # the error feedback is kept, as it is with an optimizer
        assert distance(train("optimizer", step=UPDATES["optimizer"]), expected) < 1e-12
    else:
        assert "no warm-up" in (tmp_path / "plain" / "run" / "plan.json").read_text()


def test_gradients_that_the_script_copies_stay_in_the_error_feedback(tmp_path):
    lines = {
        "build": "net.w = nn.Parameter(torch.zeros(2, 100, 100)); c = 1 + torch.rand(100, 100)",
        "forward": "1 * self.w",
        "wrap": "DDP(net, find_unused_parameters=True)",
        "optimizer": "SGD([net.w], 1.0)",
        "backward": """
        for _ in range(20):
            total = 0
            for task in (0, 1):
                optimizer.zero_grad()
                (model(0)[task] * c).sum().backward()
                total = total + net.w.grad
            net.w.grad = total
            optimizer.step()
        """,
        "step": "",
        "result": "net.w.mean((1, 2)) / (-140 * c.mean())",
    }
    relative_to_dense = on_workers(from_source(source(**lines)), tmp_path, 2, "allreduce compress=topk:0.1")[0]
    assert relative_to_dense.tolist() == pytest.approx([1, 1], abs=0.1)
    assert ["keeps them all" in text for text in warnings_in(tmp_path)] == [True]


def test_under_local_sgd_a_parameter_that_only_another_rank_uses_has_no_gradient(tmp_path):
    script = source(
        forward="self.b(self.a(x)) + (self.c(x) if rank else 0)",
        wrap="DDP(net, find_unused_parameters=True)",
        result="net.c.weight.grad is None",
    )
    assert on_workers(from_source(script), tmp_path, 2, "localsgd every=2") == [True, False]


@pytest.mark.parametrize("pattern", ["localsgd every=2", "allreduce compress=int8"])
def test_a_pattern_without_effect_is_an_error(tmp_path, pattern):
    script = source(backward="net(batch(step)).square().mean().backward()")
    with pytest.raises(Incompatible, match="without calling the DistributedDataParallel wrapper"):
        on_workers(from_source(script), tmp_path, 2, pattern)


@pytest.mark.parametrize(
    "lines",
    [
        {"wrap": "DDP(net, broadcast_buffers=False)"},
        {"wrap": "DDP._set_params_and_buffers_to_ignore_for_model(net, ['own', 'c.bias']) or DDP(net)"},
    ],
    ids=["broadcast_buffers", "ignored"],
)
def test_local_sgd_keeps_what_the_script_excludes_from_ddp(tmp_path, lines):
    script = source(**lines, build="net.register_buffer('own', torch.zeros(1))", after="net.own += rank")
    first, second = on_workers(from_source(script), tmp_path, 2, "localsgd every=2")
    assert (first["own"].item(), second["own"].item()) == (0, 7)
    assert first["a.weight"].equal(second["a.weight"])
    assert first["c.bias"].equal(second["c.bias"]) == ("broadcast_buffers" in lines["wrap"])


def test_an_error_of_the_exchange_keeps_its_type_and_follows_the_timeout_of_the_group(tmp_path):
    script = source(
        wrap="DDP(net, process_group=dist.new_group(timeout=__import__('datetime').timedelta(seconds=5)))",
        build="this_process().spec = __import__('msgspec').structs.replace(this_process().spec, request=this_process().asked)",
        after="if (rank, step) == (1, 3): dist.barrier(); break",
        backward="""
        try:
            model(batch(step)).sum().backward()
        except Exception:
            dist.barrier()
            raise
        """,
    )
    with pytest.raises(DeadlineExceeded, match="5 s"):
        on_workers(from_source(script), tmp_path, 2)


OBSTACLES = {
    "own communication hook": {"wrap": "DDP(net); model.register_comm_hook(None, default_hooks.fp16_compress_hook)"},
    "join": {"wrap": "DDP(net); contextlib.ExitStack().enter_context(model.join())"},
    "only some of its ranks": {"wrap": "DDP(net, process_group=[dist.new_group([k]) for k in range(2)][rank])"},
    "FSDP": {
        "wrap": "fully_shard(net, mesh=init_device_mesh('cpu', (2,)))",
        "result": "{'a': net.a.weight.full_tensor()}",
    },
    "without having wrapped": {"wrap": "net"},
    "DeepSpeed": {
        "wrap": "net; exec('def step(o): o.step()', engine := {'__name__': 'deepspeed.runtime.engine'})",
        "step": "engine['step'](optimizer)",
    },
}


@pytest.mark.parametrize("said", OBSTACLES)
def test_unsupported_setup_warns_by_default_and_raises_with_a_pattern(tmp_path, said):
    found, expected = both(tmp_path, workers=2, **OBSTACLES[said])
    assert distance(found[0], expected[0]) < 1e-12
    assert [said in text for text in warnings_in(tmp_path)] == [True]
    script = source(**OBSTACLES[said], after="raise AssertionError('the first step has passed')")
    with pytest.raises(Incompatible, match=f"{said}.*cannot apply localsgd every=2"):
        on_workers(from_source(script), tmp_path / "local", 2, "localsgd every=2")


def test_manual_finalization_is_left_to_torch(tmp_path):
    if not hasattr(DistributedDataParallel, "finalize_backward"):
        pytest.skip("needs a newer torch")
    wrap = "DDP(net); model.require_manual_backward_finalization = True"
    found, expected = both(tmp_path, workers=2, wrap=wrap, step="model.finalize_backward(); optimizer.step()")
    assert distance(found[0], expected[0]) < 1e-12
    assert ["backward pass manually" in text for text in warnings_in(tmp_path)] == [True]


def test_a_parameter_that_is_unfrozen_later_is_reported(tmp_path):
    lines = {"build": "net.c.requires_grad_(False)", "after": "net.c.requires_grad_(True)"}
    found, expected = both(tmp_path, workers=2, **lines)
    assert distance(found[1], expected[1]) < 1e-12
    assert "'c.weight' was unfrozen" in "".join(warnings_in(tmp_path))
