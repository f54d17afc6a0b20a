"""Under ``allreduce``, an unmodified script gets the result of torch's own DistributedDataParallel."""

import pytest
from tests.support.ddp_scripts import source
from tests.support.reference import distance
from tests.support.script_workers import from_source, on_workers, warnings_in

from weft.errors import Incompatible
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
    "wrapped again": {"after": "if step == 2: model = DDP(net)"},
    "own reference to backward": {
        "backward": "torch.autograd.backward.__wrapped__(model(batch(step)).square().mean())"
    },
}


def both(tmp_path, pattern="allreduce", workers=3, **lines):
    """Return each rank's state under Weft and under torch alone."""
    alone = source(**lines).replace("init_process_group()", "this_process().patches.undo(); init_process_group()")
    expected = on_workers(from_source(alone.replace(".__wrapped__", "")), tmp_path / "torch", workers)
    return on_workers(from_source(source(**lines)), tmp_path, workers, pattern), expected


def sent(folder):
    return sum(e.values["bytes_sent"] for e in read_events(folder / "run" / "events.jsonl") if e.kind == "ticks")


@pytest.mark.parametrize("case", [pytest.param(name, marks=[pytest.mark.smoke] * ("unused" in name)) for name in CASES])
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
def test_an_obstacle_is_a_warning_by_default_and_an_error_with_settings(tmp_path, said):
    found, expected = both(tmp_path, workers=2, **OBSTACLES[said])
    assert distance(found[0], expected[0]) < 1e-12
    assert [said in text for text in warnings_in(tmp_path)] == [True]
    script = source(**OBSTACLES[said], after="raise AssertionError('the first step has passed')")
    with pytest.raises(Incompatible, match=f"{said}.*cannot apply localsgd every=2"):
        on_workers(from_source(script), tmp_path / "local", 2, "localsgd every=2")


def test_a_parameter_that_is_unfrozen_later_is_reported(tmp_path):
    lines = {"build": "net.c.requires_grad_(False)", "after": "net.c.requires_grad_(True)"}
    found, expected = both(tmp_path, workers=2, **lines)
    assert distance(found[1], expected[1]) < 1e-12
    assert "'c.weight' was unfrozen" in "".join(warnings_in(tmp_path))
