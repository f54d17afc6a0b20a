"""Local SGD and gossip in unmodified scripts, compared with a plain loop over several copies of the model."""

import copy
import os
import signal
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import pytest
import torch
import torch.distributed as dist
from tests.support.reference import distance
from tests.support.scripts.ddp_scripts import batch_of
from tests.support.scripts.script_workers import init_process_group, on_workers, warnings_in
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import SGD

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


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.a = nn.Linear(3, 40)
        self.b = nn.Linear(40, 2)
        self.c = nn.Linear(3, 2)

    def forward(self, x):
        return self.b(self.a(x).tanh()) + self.c(x)


def plain_sgd(net, lr, momentum=0.0):
    return [SGD(net.parameters(), lr, momentum)]


@dataclass
class Script:
    """A DistributedDataParallel script for ``on_workers``, whose parts can be replaced.

    ``build``, ``wrap`` and ``make_optimizers`` receive the unwrapped model. The other functions receive the script.
    """

    build: Callable = lambda net: None
    wrap: Callable = DistributedDataParallel
    make_optimizers: Callable = lambda net: plain_sgd(net, lr=0.05, momentum=0.5)
    update: Callable = lambda script: script.optimizers[0].step()
    after: Callable = lambda script: None
    result: Callable = lambda script: script.net.state_dict()
    steps: int = 7
    micro_batches: int = 1

    def __call__(self):
        init_process_group()
        self.rank = dist.get_rank()
        torch.manual_seed(0)
        self.net = Net()
        self.build(self.net)
        self.model = self.wrap(self.net)
        self.optimizers = self.make_optimizers(self.net)
        for step in range(1, self.steps + 1):
            self.step = step
            self.model.train()
            for optimizer in self.optimizers:
                optimizer.zero_grad()
            for _ in range(self.micro_batches):
                self.loss = self.model(batch_of(step, self.rank)).square().mean() / self.micro_batches
                self.loss.backward()
            self.update(self)
            self.after(self)
        return self.result(self)


def state_on_rank_0(script):
    return script.net.state_dict() if script.rank == 0 else None


def state_before_a_barrier(script):
    state = state_on_rank_0(script)
    dist.barrier()
    return state


def copied_parameters(script):
    return dict(copy.deepcopy(script.net).named_parameters())


def saved_parameters(script):
    if script.rank != 0:
        return None
    torch.save(dict(script.net.named_parameters()), "p")
    return torch.load("p")


def evaluated_parameters(script):
    return dict(script.net.eval().named_parameters())


def reduce_loss(script):
    dist.all_reduce(script.loss.detach())


def evaluate_on_rank_0(script):
    if script.step == 2 and script.rank == 0:
        with torch.inference_mode():
            script.net.eval()(batch_of(0, script.rank))
    dist.barrier()


def skip_one_update(script):
    if (script.step, script.rank) != (3, 1):
        script.optimizers[0].step()


def two_optimizers(net):
    groups = [net.a.parameters(), [*net.b.parameters(), *net.c.parameters()]]
    return [SGD(params, 0.05, momentum=0.5) for params in groups]


def update_around_a_barrier(script):
    first, second = script.optimizers
    first.step()
    dist.barrier()
    second.step()


def wrap_again(script):
    if script.step == 2:
        script.model = DistributedDataParallel(script.net)


def wrap_compiled(net):
    return DistributedDataParallel(torch.compile(net, backend="eager"))


def load_halved(script):
    if script.step == 4:
        script.net.load_state_dict({name: x / 2 for name, x in script.net.state_dict().items()})


def load_halved_and_broadcast(script):
    if script.rank == 0:
        load_halved(script)
    if script.step == 4:
        for p in script.net.parameters():
            dist.broadcast(p.data, 0)


DILOCO = {"lr": 0.7, "momentum": 0.9, "nesterov": True}
#: The script, and the arguments of the reference.
CASES = {
    "only rank 0 saves": (Script(result=state_on_rank_0), {"rounds": (3, 6, 7)}),
    "the others wait in a barrier": (Script(result=state_before_a_barrier), {"rounds": (3, 6, 7)}),
    "the model is pickled": (Script(result=copied_parameters), {"rounds": (3, 6, 7)}),
    "rank 0 saves the parameters themselves": (Script(result=saved_parameters), {"rounds": (3, 6, 7)}),
    "a collective in every step": (Script(after=reduce_loss, result=state_on_rank_0), {"rounds": (3, 6, 7)}),
    "rank 0 evaluates alone": (Script(after=evaluate_on_rank_0), {"rounds": (2, 5, 7)}),
    "one rank skips a step": (
        Script(update=skip_one_update, after=reduce_loss),
        {"rounds": (3, 6, 7), "skips": [(3, 1)]},
    ),
    "two optimizers": (Script(make_optimizers=two_optimizers, update=update_around_a_barrier), {"rounds": (3, 6, 7)}),
    "accumulation": (Script(micro_batches=2), {"rounds": (3, 6, 7)}),
    "wrapped again": (Script(after=wrap_again), {"rounds": (2, 5, 7)}),
    "rank 0 loads and broadcasts": (Script(after=load_halved_and_broadcast), {"rounds": (3, 4, 7), "halves": [4]}),
    "the model inside torch.compile is evaluated": (
        Script(wrap=wrap_compiled, result=evaluated_parameters),
        {"rounds": (3, 6, 7)},
    ),
    "a delayed round": (Script(), {"rounds": (3, 6), "late": (4, 7)}),
    "diloco": (Script(), {"rounds": (3, 6, 7), "outer": DILOCO}),
    "diloco after a load": (Script(after=load_halved), {"rounds": (3, 4, 7), "outer": DILOCO, "halves": [4]}),
}


@pytest.fixture(autouse=True)
def float64():
    torch.set_default_dtype(torch.float64)
    yield
    torch.set_default_dtype(torch.float32)


@pytest.mark.parametrize("case", [pytest.param(name, marks=[pytest.mark.smoke] * ("alone" in name)) for name in CASES])
def test_local_sgd_equals_the_plain_loop(tmp_path, case):
    script, reference = CASES[case]
    pattern = "localsgd every=3"
    if "outer" in reference:
        pattern += " outer=diloco"
    if "late" in reference:
        pattern += " delay_steps=1 alpha=0"
    found = on_workers(script, tmp_path, WORKERS, pattern)
    assert max(distance(each, local_sgd(**reference)) for each in found if each is not None) < 1e-12
    assert warnings_in(tmp_path) == []


def test_rounds_before_an_evaluation_and_at_the_end_count_as_training(tmp_path):
    def build(net):
        net.a = nn.Linear(3, 4000)
        net.b = nn.Linear(4000, 2)

    def evaluate(script):
        if script.step % 3 == 0:
            script.net.eval()

    script = Script(build=build, make_optimizers=partial(plain_sgd, lr=1e-5), after=evaluate, result=lambda _: None)
    on_workers(script, tmp_path, 2, "localsgd every=20")
    measured = read_trial(read_events(tmp_path / "run" / "events.jsonl"), "")
    assert (measured.steps, measured.bytes_per_worker) == (7, pytest.approx(3 * 8 * 24_010, rel=0.01))
    assert "Completed all 7 steps" in write_report(tmp_path / "run").read_text()


def test_gossip_on_the_complete_graph_averages_in_every_step(tmp_path):
    found = on_workers(Script(result=state_on_rank_0), tmp_path, WORKERS, "gossip graph=complete")
    assert distance(found[0], local_sgd(rounds=range(8))) < 1e-12


@pytest.mark.parametrize("pattern", ["gossip graph=ring every=2", "localsgd every=5", "gossip compress=int8"])
def test_all_ranks_end_with_one_model_and_its_buffers(tmp_path, pattern):
    def build(net):
        net.a = nn.Sequential(nn.Linear(3, 3000), nn.BatchNorm1d(3000))
        net.b = nn.Linear(3000, 2)

    script = Script(build=build, make_optimizers=partial(plain_sgd, lr=1e-4))
    first, *others = on_workers(script, tmp_path, 4, pattern)
    assert first["a.1.running_mean"].abs().sum() > 0
    assert [distance(each, first) for each in others] == [0, 0, 0]


def test_saving_a_local_model_is_reported(tmp_path):
    def state_after_forward(script):
        script.model(batch_of(0, script.rank))
        return script.net.state_dict()

    on_workers(Script(result=state_after_forward), tmp_path, 2, "localsgd every=3")
    assert ["one worker's local model" in text for text in warnings_in(tmp_path)] == [True]


def save_on_a_signal(script):
    signal.signal(signal.SIGALRM, lambda *_: torch.save(script.net.state_dict(), "saved"))
    if script.step != 2:
        return
    if script.rank == 0:
        signal.setitimer(signal.ITIMER_REAL, 0.2)
    else:
        while not os.path.exists("saved"):
            time.sleep(0.01)


def test_a_signal_handler_can_save_while_its_worker_waits_for_the_others(tmp_path):
    found = on_workers(Script(after=save_on_a_signal), tmp_path, WORKERS, "localsgd every=3")
    assert distance(found[0], local_sgd(rounds=(3, 6, 7))) < 1e-12
    assert ["one worker's local model" in text for text in warnings_in(tmp_path)] == [True]


def test_the_model_can_be_saved_after_another_worker_has_died(tmp_path):
    def exit_or_save(script):
        if script.rank == 1:
            torch.save(None, "returned-1")
            os._exit(0)
        return script.net.state_dict()

    script = Script(result=exit_or_save)
    assert "a.weight" in on_workers(script, tmp_path, 2, "localsgd every=3")[0]
    assert "Another worker has exited" in warnings_in(tmp_path)[0]


def test_averaging_in_every_step_is_reported(tmp_path):
    script = Script(after=lambda script: script.net.state_dict(), steps=12)
    on_workers(script, tmp_path, 2, "localsgd every=5")
    assert ["saves no communication" in text for text in warnings_in(tmp_path)] == [True]


def update_by_hand(script):
    for p in script.net.parameters():
        p.data -= 0.05 * p.grad


def zero_redundancy(net):
    from torch.distributed.optim import ZeroRedundancyOptimizer

    return [ZeroRedundancyOptimizer(net.parameters(), SGD, lr=0.1)]


@pytest.mark.parametrize(
    ("pattern", "lines", "said"),
    [
        ("localsgd every=epoch", {}, "every=epoch is not supported"),
        ("gossip rule=tracking", {}, "rule=tracking is not supported"),
        ("localsgd", {"update": update_by_hand}, "by hand"),
        ("sharded", {}, "weft.attach"),
        ("localsgd", {"make_optimizers": zero_redundancy}, "ZeroRedundancyOptimizer"),
    ],
)
def test_is_rejected(tmp_path, pattern, lines, said):
    with pytest.raises(Incompatible, match=said):
        on_workers(Script(**lines), tmp_path, 2, pattern)
