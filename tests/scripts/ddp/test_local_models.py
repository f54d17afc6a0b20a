"""Local SGD and gossip in unmodified scripts, compared with a plain loop over several copies of the model."""

import copy

import pytest
import torch
from tests.support.ddp_scripts import batch_of, source
from tests.support.reference import distance
from tests.support.script_workers import from_source, on_workers, warnings_in
from torch import nn

from weft.errors import Incompatible
from weft.events import read_events
from weft.report.html import write_report
from weft.report.measurement import read_trial

pytestmark = pytest.mark.multiprocess

WORKERS = 3


def local_sgd(rounds, skips=(), outer=None, halves=(), late=()):
    """Average after the steps in ``rounds``. ``skips`` holds (step, rank), and the weights are halved at ``halves``.

    The steps in ``late`` are overwritten by the result of the round before them.
    """
    torch.manual_seed(0)
    shapes = {"a": (3, 40), "b": (40, 2), "c": (3, 2)}
    shared = nn.ModuleDict({name: nn.Linear(*shape, dtype=torch.float64) for name, shape in shapes.items()})
    nets = [copy.deepcopy(shared) for _ in range(WORKERS)]
    optimizers = [torch.optim.SGD(net.parameters(), 0.05, momentum=0.5) for net in nets]
    server = torch.optim.SGD(shared.parameters(), **outer or {"lr": 1.0})
    for step in range(1, 8):
        for rank, (net, optimizer) in enumerate(zip(nets, optimizers)):
            optimizer.zero_grad()
            x = batch_of(step, rank)
            (net["b"](net["a"](x).tanh()) + net["c"](x)).square().mean().backward()
            if (step, rank) not in skips:
                optimizer.step()
        if step in rounds:
            for p, *copies in zip(shared.parameters(), *(net.parameters() for net in nets)):
                p.grad = (p - sum(copies) / WORKERS).detach()
            server.step()
        if step in (*rounds, *late) and step + 1 not in late:
            for net in nets:
                net.load_state_dict({name: x / (1 + (step in halves)) for name, x in shared.state_dict().items()})
            shared.load_state_dict(nets[0].state_dict())
    return shared.state_dict()


DILOCO = {"lr": 0.7, "momentum": 0.9, "nesterov": True}
ON_RANK_0 = "net.state_dict() if rank == 0 else None"
TWO = "SGD(net.a.parameters(), 0.05, momentum=0.5); other = SGD([*net.b.parameters(), *net.c.parameters()], 0.05, 0.5)"
#: The script's lines, and the arguments of the reference.
CASES = {
    "only rank 0 saves": ({"result": ON_RANK_0}, {"rounds": (3, 6, 7)}),
    "the others wait in a barrier": ({"result": f"({ON_RANK_0}, dist.barrier())[0]"}, {"rounds": (3, 6, 7)}),
    "the model is pickled": ({"result": "dict(copy.deepcopy(net).named_parameters())"}, {"rounds": (3, 6, 7)}),
    "rank 0 saves the parameters themselves": (
        {"result": "None if rank else torch.save(dict(net.named_parameters()), 'p') or torch.load('p')"},
        {"rounds": (3, 6, 7)},
    ),
    "a collective in every step": (
        {"after": "dist.all_reduce(loss.detach())", "result": ON_RANK_0},
        {"rounds": (3, 6, 7)},
    ),
    "rank 0 evaluates alone": (
        {"after": "if step == 2 and rank == 0:\n    with torch.inference_mode(): net.eval()(batch(0))\ndist.barrier()"},
        {"rounds": (2, 5, 7)},
    ),
    "one rank skips a step": (
        {"step": "if (step, rank) != (3, 1): optimizer.step()", "after": "dist.all_reduce(loss.detach())"},
        {"rounds": (3, 6, 7), "skips": [(3, 1)]},
    ),
    "two optimizers": (
        {"optimizer": TWO, "zero": "net.zero_grad()", "step": "optimizer.step(); dist.barrier(); other.step()"},
        {"rounds": (3, 6, 7)},
    ),
    "accumulation": (
        {"backward": "for _ in range(2): (model(batch(step)).square().mean() / 2).backward()"},
        {"rounds": (3, 6, 7)},
    ),
    "wrapped again": ({"after": "if step == 2: model = DDP(net)"}, {"rounds": (2, 5, 7)}),
    "rank 0 loads and broadcasts": (
        {
            "after": """
            if step == 4:
                rank or net.load_state_dict({n: x / 2 for n, x in net.state_dict().items()})
                for p in net.parameters(): dist.broadcast(p.data, 0)
            """
        },
        {"rounds": (3, 4, 7), "halves": [4]},
    ),
    "the model inside torch.compile is evaluated": (
        {"wrap": "DDP(torch.compile(net, backend='eager'))", "result": "dict(net.eval().named_parameters())"},
        {"rounds": (3, 6, 7)},
    ),
    "a delayed round": ({}, {"rounds": (3, 6), "late": (4, 7)}),
    "diloco": ({}, {"rounds": (3, 6, 7), "outer": DILOCO}),
    "diloco after a load": (
        {"after": "if step == 4: net.load_state_dict({n: x / 2 for n, x in net.state_dict().items()})"},
        {"rounds": (3, 4, 7), "outer": DILOCO, "halves": [4]},
    ),
}


@pytest.fixture(autouse=True)
def float64():
    torch.set_default_dtype(torch.float64)
    yield
    torch.set_default_dtype(torch.float32)


@pytest.mark.parametrize("case", [pytest.param(name, marks=[pytest.mark.smoke] * ("alone" in name)) for name in CASES])
def test_local_sgd_equals_the_plain_loop(tmp_path, case):
    lines, reference = CASES[case]
    pattern = "localsgd every=3" + " outer=diloco" * ("outer" in reference)
    if "late" in reference:
        pattern += " delay_steps=1 alpha=0"
    found = on_workers(from_source(source(**lines)), tmp_path, WORKERS, pattern)
    assert max(distance(each, local_sgd(**reference)) for each in found if each is not None) < 1e-12
    assert warnings_in(tmp_path) == []


def test_rounds_before_an_evaluation_and_at_the_end_count_as_training(tmp_path):
    build = "net.a, net.b = nn.Linear(3, 4000), nn.Linear(4000, 2)"
    script = source(build=build, optimizer="SGD(net.parameters(), 1e-5)", after="step % 3 or net.eval()", result="None")
    on_workers(from_source(script), tmp_path, 2, "localsgd every=20")
    measured = read_trial(read_events(tmp_path / "run" / "events.jsonl"), "")
    assert (measured.steps, measured.bytes_per_worker) == (7, pytest.approx(3 * 8 * 24_010, rel=0.01))
    assert "Completed all 7 steps" in write_report(tmp_path / "run").read_text()


def test_gossip_on_the_complete_graph_averages_in_every_step(tmp_path):
    found = on_workers(from_source(source(result=ON_RANK_0)), tmp_path, WORKERS, "gossip graph=complete")
    assert distance(found[0], local_sgd(rounds=range(8))) < 1e-12


@pytest.mark.parametrize("pattern", ["gossip graph=ring every=2", "localsgd every=5", "gossip compress=int8"])
def test_all_ranks_end_with_one_model_and_its_buffers(tmp_path, pattern):
    build = "net.a, net.b = nn.Sequential(nn.Linear(3, 3000), nn.BatchNorm1d(3000)), nn.Linear(3000, 2)"
    script = source(build=build, optimizer="SGD(net.parameters(), 1e-4)")
    first, *others = on_workers(from_source(script), tmp_path, 4, pattern)
    assert first["a.1.running_mean"].abs().sum() > 0
    assert [distance(each, first) for each in others] == [0, 0, 0]


def test_saving_a_local_model_is_reported(tmp_path):
    on_workers(from_source(source(result="(model(batch(0)), net.state_dict())[1]")), tmp_path, 2, "localsgd every=3")
    assert ["one worker's local model" in text for text in warnings_in(tmp_path)] == [True]


SIGNALED = """
import os, signal, time
signal.signal(signal.SIGALRM, lambda *_: torch.save(net.state_dict(), 'saved'))
if step == 2 and rank == 0: signal.setitimer(signal.ITIMER_REAL, 0.2)
while step == 2 and rank and not os.path.exists('saved'): time.sleep(0.01)
"""


def test_a_signal_handler_can_save_while_its_worker_waits_for_the_others(tmp_path):
    found = on_workers(from_source(source(after=SIGNALED)), tmp_path, WORKERS, "localsgd every=3")
    assert distance(found[0], local_sgd(rounds=(3, 6, 7))) < 1e-12
    assert ["one worker's local model" in text for text in warnings_in(tmp_path)] == [True]


def test_the_model_can_be_saved_after_another_worker_has_died(tmp_path):
    script = source(result="(torch.save(None, 'returned-1'), __import__('os')._exit(0)) if rank else net.state_dict()")
    assert "a.weight" in on_workers(from_source(script), tmp_path, 2, "localsgd every=3")[0]
    assert "Another worker has exited" in warnings_in(tmp_path)[0]


def test_averaging_in_every_step_is_reported(tmp_path):
    script = source(after="net.state_dict()").replace("range(1, 8)", "range(1, 13)")
    on_workers(from_source(script), tmp_path, 2, "localsgd every=5")
    assert ["saves no communication" in text for text in warnings_in(tmp_path)] == [True]


ZERO = "__import__('torch.distributed.optim').distributed.optim.ZeroRedundancyOptimizer(net.parameters(), SGD, lr=0.1)"


@pytest.mark.parametrize(
    ("pattern", "lines", "said"),
    [
        ("localsgd every=epoch", {}, "every=epoch is not supported"),
        ("gossip rule=tracking", {}, "rule=tracking is not supported"),
        ("localsgd", {"step": "for p in net.parameters(): p.data -= 0.05 * p.grad"}, "by hand"),
        ("sharded", {}, "weft.attach"),
        ("localsgd", {"optimizer": ZERO}, "ZeroRedundancyOptimizer"),
    ],
)
def test_is_rejected(tmp_path, pattern, lines, said):
    with pytest.raises(Incompatible, match=said):
        on_workers(from_source(source(**lines)), tmp_path, 2, pattern)
