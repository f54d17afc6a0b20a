"""Overlapped rounds equal a plain implementation of Streaming DiLoCo, whatever the timing and the interruptions."""

import copy
import os
import signal
import threading
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from tests.support.reference import Odd, Ragged, Regression, cast, distance, seed
from tests.support.training import EQUAL, train

import weft
from weft import LocalSGD, Outer
from weft.data.sampler import Sampler
from weft.data.seeding import key_int
from weft.errors import ConfigError
from weft.events import read_events
from weft.finished_run.difference import final_parameters
from weft.patterns.local_sgd.fragment import Fragment
from weft.testing import raise_error

STEPS, BATCH = 23, 17
STREAMING = LocalSGD(every=6, fragments=2, delay_steps=4, outer=Outer.presets["diloco"])


def streaming_diloco(task, workers, period, fragments, tau, alpha):
    """Run Algorithm 2 of Douillard et al. 2025 in one process, and average all fragments at the end."""
    seed(key_int(3, "data"))
    data, _ = task.data()
    seed(key_int(3, "init"))
    outer = task.model().double()
    models = [copy.deepcopy(outer) for _ in range(workers)]
    anchor, *thetas = [[p for p in model.parameters() if p.requires_grad] for model in (outer, *models)]
    optimizers = [task.optimizer(theta) for theta in thetas]
    schedules = [task.schedule(optimizer, STEPS) for optimizer in optimizers]
    samplers = [Sampler(len(data), BATCH, m, workers, 3) for m in range(workers)]
    parts = [[] for _ in range(fragments)]
    for k in sorted(range(len(anchor)), key=lambda k: -anchor[k].numel()):
        min(parts, key=lambda part: sum(anchor[j].numel() for j in part)).append(k)
    momentum = [0] * len(anchor)
    weights = torch.zeros(fragments, workers, dtype=torch.float64)
    sent = {}

    @torch.no_grad()
    def send(p):
        sent[p] = weights[p] / weights[p].sum(), copy.deepcopy(thetas)
        weights[p] = 0

    @torch.no_grad()
    def receive(p, alpha):
        shares, then = sent.pop(p)
        for k in parts[p]:
            delta = sum(share * (anchor[k] - theta[k]) for share, theta in zip(shares, then))
            momentum[k] = 0.9 * momentum[k] + delta
            anchor[k] -= 0.7 * (delta + 0.9 * momentum[k])
            for theta in thetas:
                theta[k].copy_(alpha * theta[k] + (1 - alpha) * anchor[k])

    for t in range(1, STEPS + 1):
        for m, model in enumerate(models):
            examples = [data[int(k)] for k in samplers[m].next().indices]
            optimizers[m].zero_grad()
            if examples:
                batch = cast((task.collate or torch.utils.data.default_collate)(examples), torch.float64)
                task.loss(model, batch).backward()
                weights[:, m] += task.num_examples(batch)
            optimizers[m].step()
            if schedules[m]:
                schedules[m].step()
        for p in range(fragments):
            t_p = (p + 1) * period // fragments
            if p in sent and ((t - t_p - tau) % period == 0 or t == STEPS):
                receive(p, alpha)
            if (t - t_p) % period == 0 or t == STEPS:
                send(p)
                if tau == 0 or t == STEPS:
                    receive(p, 0)
    return {name: t for name, t in outer.state_dict().items() if t.is_floating_point()}


def run(folder, task, pattern=STREAMING, workers=2, **settings):
    return train(folder, task, workers, pattern=pattern, steps=STEPS, batch=BATCH, **settings)


@pytest.mark.full
@pytest.mark.parametrize(
    ("make", "workers", "period", "fragments", "tau", "alpha"),
    [
        pytest.param(lambda: Regression("adamw"), 2, 6, 3, 1, 0.5, marks=pytest.mark.ci),
        (Ragged, 3, 7, 2, 6, 0.25),
        (Odd, 3, 5, 3, 0, 0.5),
        (Odd, 2, 4, 1, 3, 0.0),
        (Regression, 1, 4, 2, 1, 0.5),
    ],
)
def test_equals_the_papers_algorithm(tmp_path, make, workers, period, fragments, tau, alpha):
    pattern = replace(STREAMING, every=period, fragments=fragments, delay_steps=tau, alpha=alpha)
    found = run(tmp_path, make(), pattern, workers, eval_every=5, save_every=4)
    assert distance(found, streaming_diloco(make(), workers, period, fragments, tau, alpha)) <= EQUAL


class Normalized(weft.Task):
    """A task with running buffers, and with matrices that are large enough to be compressed."""

    def model(self):
        nn = torch.nn
        return nn.Sequential(nn.Linear(40, 40), nn.BatchNorm1d(40), nn.Tanh(), nn.Linear(40, 40))

    def data(self):
        return list(torch.randn(10 * BATCH, 40)), list(torch.randn(8, 40))

    def loss(self, model, batch):
        return (model(batch) - batch).square().mean()

    def optimizer(self, params):
        return torch.optim.AdamW(params, lr=0.01)


def interrupt(folder, pattern, workers=2):
    with pytest.raises(weft.WeftError):
        run(folder, Normalized(), pattern, workers, save_every=9, restarts=0, faults=[raise_error(rank=1, step=12)])
    return folder / "run"


@pytest.mark.full
@pytest.mark.parametrize(
    ("options", "workers"),
    [
        ({"compress": "topk:0.2:int2"}, 2),
        ({"compress": "sign"}, 4),
        ({"compress": "powersgd:2", "island": 2, "start": 2}, 4),
    ],
)
def test_a_resume_with_rounds_in_flight_is_bit_exact(tmp_path, options, workers):
    pattern = replace(STREAMING, **options)
    result = weft.resume(interrupt(tmp_path / "cut", pattern, workers), task=Normalized())
    assert result.resumed_at == 9
    assert distance(final_parameters(result.run_dir), run(tmp_path, Normalized(), pattern, workers)) == 0


@pytest.mark.full
@pytest.mark.parametrize("change", [{"workers": 3}, {"pattern": "allreduce"}, {"pattern_options": {"fragments": 3}}])
def test_resume_with_another_layout_notes_the_dropped_state(tmp_path, change):
    folder = interrupt(tmp_path, replace(STREAMING, compress="sign"))
    assert weft.resume(folder, task=Normalized(), **change).steps == STEPS
    assert "since each fragment's last round" in (folder / "plan.json").read_text()


class Killed(Normalized):
    """Holds back the round of step 15, and kills a worker that has trained on meanwhile. This happens once."""

    def __init__(self, marker: str, kill_at: int):
        self.marker = marker
        self.kill_at = kill_at

    def optimizer(self, params):
        all_reduce = Fragment.all_reduce
        optimizer = super().optimizer(params)

        def hold_back(fragment, step):
            if step == 15 and fragment.link.rank == 1 and not os.path.exists(self.marker):
                for _ in range(6000):
                    if optimizer.state[params[0]]["step"] >= self.kill_at:
                        Path(self.marker).touch()
                        os.kill(os.getpid(), signal.SIGKILL)
                    threading.Event().wait(0.01)
            return all_reduce(fragment, step)

        Fragment.all_reduce = hold_back
        return optimizer


@pytest.mark.multiprocess
@pytest.mark.parametrize(("link", "save_every"), [pytest.param("auto", 7, marks=pytest.mark.ci), ("gloo", None)])
def test_recovery_from_a_kill_during_a_round_is_bit_exact(tmp_path, link, save_every):
    pattern = replace(STREAMING, compress="topk:0.5:int2")
    marker = tmp_path / "killed"
    kill_at = 17 if save_every else 15  # a snapshot may come at any step, and would wait for the held-back round
    found = run(tmp_path, Killed(str(marker), kill_at), pattern, cluster="local", link=link, save_every=save_every)
    assert marker.exists()
    assert any(event.kind == "restarted" for event in read_events(tmp_path / "run" / "events.jsonl"))
    assert distance(found, run(tmp_path / "whole", Normalized(), pattern)) == 0


@pytest.mark.parametrize(
    "options",
    [{"fragments": 0}, {"fragments": 21}, {"delay_steps": 20}, {"every": "epoch", "fragments": 2}, {"alpha": 0.2}],
)
def test_invalid_schedules_are_rejected(options):
    with pytest.raises(ConfigError, match=next(iter(options))):
        LocalSGD(**options)


@pytest.mark.full
def test_early_stopping_rejects_repeated_evaluation_of_the_same_averages(tmp_path):
    with pytest.raises(ConfigError, match="plateau"):
        run(tmp_path, Regression(), eval_every=2, stop_early="loss")
