"""Local SGD equals its reference implementation, and all-reduce in the limiting cases."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from tests.support.reference import Odd, Ragged, Regression, distance, train_local_sgd, train_reference
from tests.support.tiers import rest_full
from tests.support.training import EQUAL, OneTwoFive, train
from torch import Tensor, nn

import weft
from weft import LocalSGD, Outer
from weft.data import partition
from weft.data.sampler import Sampler
from weft.errors import ConfigError, Incompatible
from weft.events import read_events
from weft.finished_run.difference import final_parameters
from weft.patterns.local_sgd.periodic_averaging import PeriodicAveraging
from weft.report.exporters import SilentObserver
from weft.testing import raise_error

STEPS = 14  # not a multiple of the periods below, so the last period is partial
DILOCO = (0.7, 0.9, True)


def run_local_sgd(
    tmp_path: Path, task: weft.Task, workers: int, pattern: LocalSGD, **settings: Any
) -> dict[str, Tensor]:
    return train(tmp_path, task, workers, pattern=pattern, steps=STEPS, **settings)


# -- limiting cases


@pytest.mark.full
def test_post_local_sgd_can_start_at_the_last_step(tmp_path: Path) -> None:
    expected = train_local_sgd(Odd(), workers=3, every=1, steps=STEPS, batch=17, start=STEPS - 1, run_seed=3)
    got = run_local_sgd(tmp_path, Odd(), 3, LocalSGD(every=1, start=STEPS - 1), batch=17)
    assert distance(got, expected) <= EQUAL


# -- the algorithm


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("name", "workers", "outer"),
    rest_full(
        [("ragged", 3, DILOCO), ("adamw", 2, (1.0, 0.0, False)), ("odd", 4, DILOCO), ("adamw", 1, DILOCO)], keep=2
    ),
)
@pytest.mark.filterwarnings("ignore:Outer momentum")
def test_equals_the_reference(tmp_path: Path, name: str, workers: int, outer: tuple[float, float, bool]) -> None:
    make, batch = {
        "adamw": (lambda: Regression("adamw"), 24),
        "odd": (lambda: Odd(), 17),
        "ragged": (lambda: Ragged(), 10),
    }[name]
    expected = train_local_sgd(make(), workers=workers, every=4, steps=STEPS, batch=batch, outer=outer, run_seed=3)
    got = run_local_sgd(tmp_path, make(), workers, LocalSGD(every=4, outer=Outer(*outer)), batch=batch)
    assert distance(got, expected) <= EQUAL


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("workers", "island", "make"), rest_full([(4, 2, Ragged), (4, 2, lambda: Regression("adamw")), (3, 3, Odd)])
)
def test_each_island_trains_as_one_worker(tmp_path: Path, workers: int, island: int, make: Any) -> None:
    expected = train_local_sgd(make(), workers=workers, every=3, steps=STEPS, batch=16, island=island, run_seed=3)
    got = run_local_sgd(tmp_path, make(), workers, LocalSGD(every=3, island=island), batch=16)
    assert distance(got, expected) <= EQUAL


@pytest.mark.multiprocess
@pytest.mark.parametrize("link", ["shm", "gloo"])
def test_islands_over_every_transport(tmp_path: Path, link: str) -> None:
    expected = train_local_sgd(Odd(), workers=4, every=3, steps=STEPS, batch=16, island=2, run_seed=3)
    got = run_local_sgd(tmp_path, Odd(), 4, LocalSGD(every=3, island=2), batch=16, cluster="local", link=link)
    assert distance(got, expected) <= EQUAL


@pytest.mark.smoke
def test_unequal_shards_are_weighted_by_their_examples(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(partition.ALL, "one-two-five", OneTwoFive)
    make, batch = Ragged, 10

    def shares(rank: int) -> Iterable[np.ndarray]:
        torch.manual_seed(0)
        sampler = Sampler(len(make().data()[0]), batch, rank, 3, 3, partition.parse("one-two-five"))
        while True:
            yield sampler.next().indices

    expected = train_local_sgd(make(), workers=3, every=4, steps=STEPS, batch=batch, shares=shares, run_seed=3)
    got = run_local_sgd(tmp_path, make(), 3, LocalSGD(every=4), batch=batch, partition="one-two-five")
    assert distance(got, expected) <= EQUAL


# -- the averaging schedule


@pytest.mark.full
@pytest.mark.parametrize("every", [15, "epoch"])
def test_period_longer_than_the_run_averages_once_and_is_noted_in_the_plan(tmp_path: Path, every: Any) -> None:
    """This is one-shot averaging, which is also the default in a short run."""
    steps = STEPS if every != "epoch" else 5
    expected = train_local_sgd(Odd(), workers=3, every=steps, steps=steps, batch=17, run_seed=3)
    got = train(tmp_path, Odd(), 3, pattern=LocalSGD(every=every), steps=steps, batch=17)
    assert distance(got, expected) <= EQUAL
    assert "workers average only at the end" in (tmp_path / "run" / "plan.json").read_text()


@pytest.mark.parametrize("every", rest_full([5, 1, 14]))
def test_averaging_happens_exactly_once_per_period(tmp_path: Path, every: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Averaging is detected from the traffic, because nothing is sent in other steps."""
    monkeypatch.setattr("weft.runtime.reporter.TICK_S", 0.0)
    result = weft.run(
        Regression(),
        LocalSGD(every=every),
        "inprocess",
        workers=2,
        steps=STEPS,
        batch=24,
        save_every=0,
        run_dir=tmp_path / "run",
    )
    ticks = [e for e in read_events(Path(result.run_dir) / "events.jsonl") if e.kind == "ticks" and e.member == 0]
    sent = {e.values["last"]: e.values["bytes_sent"] for e in ticks}
    assert list(sent) == list(range(1, STEPS + 1))
    sync_steps = {*range(every, STEPS + 1, every), STEPS}
    assert {step for step, nbytes in sent.items() if nbytes} == sync_steps


@pytest.mark.smoke
@pytest.mark.parametrize("asked", rest_full(["eval_every", "save_every"]))
def test_partial_period_is_averaged_before_evaluating_or_saving(tmp_path: Path, asked: str) -> None:
    expected = train_local_sgd(
        Regression(), workers=3, every=5, steps=STEPS, batch=24, sync_at=(3, 6, 9, 12), run_seed=3
    )
    got = run_local_sgd(tmp_path, Regression(), 3, LocalSGD(every=5), batch=24, **{asked: 3})
    assert distance(got, expected) <= EQUAL


@pytest.mark.full
def test_automatic_checkpoints_align_with_averaging_rounds(tmp_path: Path) -> None:
    result = weft.run(
        Regression(), LocalSGD(every=20), "inprocess", workers=2, steps=90, batch=24, run_dir=tmp_path / "run"
    )
    saved = [e.step for e in read_events(Path(result.run_dir) / "events.jsonl") if e.kind == "saved"]
    assert saved == [40, 80, 90]


@pytest.mark.smoke
@pytest.mark.parametrize("start", rest_full([5, 1]))
def test_post_local_sgd_starts_at_the_given_step(tmp_path: Path, start: int) -> None:
    expected = train_local_sgd(Regression("adamw"), workers=3, every=4, steps=STEPS, batch=24, start=start, run_seed=3)
    got = run_local_sgd(tmp_path, Regression("adamw"), 3, LocalSGD(every=4, start=start), batch=24)
    assert distance(got, expected) <= EQUAL


class StepDecay(Regression):
    def schedule(self, optimizer: torch.optim.Optimizer, total_steps: int) -> Any:
        return torch.optim.lr_scheduler.MultiStepLR(optimizer, [6])


@pytest.mark.full
def test_post_local_sgd_starts_when_the_learning_rate_drops(tmp_path: Path) -> None:
    expected = train_local_sgd(StepDecay(), workers=2, every=4, steps=STEPS, batch=24, start=6, run_seed=3)
    got = run_local_sgd(tmp_path, StepDecay(), 2, LocalSGD(every=4, start="lr_drop"), batch=24)
    assert distance(got, expected) <= EQUAL


class Smooth(Regression):
    def schedule(self, optimizer: torch.optim.Optimizer, total_steps: int) -> Any:
        """Warm up to 1 over 3 steps, then decay linearly to 0 at step 13."""
        return torch.optim.lr_scheduler.LambdaLR(optimizer, lambda s: (s + 1) / 3 if s < 3 else max(0.0, (13 - s) / 10))


@pytest.mark.smoke
def test_lr_drop_of_a_smooth_schedule_is_at_half_its_peak(tmp_path: Path) -> None:
    """The factor is 1 at steps 2 and 3, and 0.5 at step 8."""
    expected = train_local_sgd(Smooth(), workers=2, every=4, steps=STEPS, batch=24, start=8, run_seed=3)
    got = run_local_sgd(tmp_path, Smooth(), 2, LocalSGD(every=4, start="lr_drop"), batch=24)
    assert distance(got, expected) <= EQUAL


class Constant(Regression):
    def schedule(self, optimizer: torch.optim.Optimizer, total_steps: int) -> Any:
        return None


def test_lr_drop_is_rejected_with_a_constant_learning_rate(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="does not halve the learning rate"):
        run_local_sgd(tmp_path, Constant(), 2, LocalSGD(every=4, start="lr_drop"), batch=24)


@pytest.mark.full
@pytest.mark.parametrize(
    ("pattern", "settings"),
    [
        (LocalSGD(every=4), {}),
        (LocalSGD(every=4), {"eval_every": 3}),
        (LocalSGD(every=5), {"eval_every": 7, "save_every": 2}),
        (LocalSGD(every=3, start=5), {"save_every": 4}),
        (LocalSGD(every="epoch"), {"eval_every": 5}),
        (LocalSGD(every=1), {"eval_every": 5, "save_every": 3}),
    ],
)
def test_plan_predicts_the_number_of_averaging_rounds(
    tmp_path: Path, pattern: LocalSGD, settings: dict[str, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    synced: list[int] = []
    sync = PeriodicAveraging.sync

    def counted(self: PeriodicAveraging) -> None:
        synced.append(self.link.rank)
        sync(self)

    monkeypatch.setattr(PeriodicAveraging, "sync", counted)
    plans: list[Any] = []

    class Plans(SilentObserver):
        def on_plan(self, plan: Any) -> None:
            plans.append(plan)

    settings = {"save_every": 0} | settings
    weft.run(
        Regression(),
        pattern,
        "inprocess",
        workers=2,
        steps=STEPS,
        batch=36,
        observer=Plans(),
        run_dir=tmp_path / "run",
        **settings,
    )
    assert f"in each of {synced.count(0)} averaging rounds" in plans[0].links[-1].what


@pytest.mark.smoke
def test_averaging_once_per_epoch(tmp_path: Path) -> None:
    """211 examples in batches of 36: six steps, the last of 31."""
    expected = train_local_sgd(Regression(), workers=2, every=6, steps=STEPS, batch=36, run_seed=3)
    got = run_local_sgd(tmp_path, Regression(), 2, LocalSGD(every="epoch"), batch=36)
    assert distance(got, expected) <= EQUAL


# -- state


class Slow(Regression):
    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        time.sleep(0.1)
        return super().loss(model, batch)


class StopAfterTheFirstSave:
    def on_plan(self, plan: Any) -> None: ...
    def on_output(self, member: int, text: str) -> None: ...
    def on_idle(self) -> None: ...
    def on_event(self, event: Any) -> None:
        if event.kind == "saved" and event.step == 14:
            os.kill(os.getpid(), signal.SIGINT)


@pytest.mark.multiprocess
def test_stop_waits_for_the_next_averaging_round_and_resumes_exactly(tmp_path: Path) -> None:
    settings: dict[str, Any] = {"workers": 2, "steps": 70, "batch": 24, "save_every": 14}
    undisturbed = weft.run(Regression(), LocalSGD(every=7), run_dir=tmp_path / "calm", **settings)
    with pytest.raises(weft.Interrupted, match="weft resume"):
        weft.run(Slow(), LocalSGD(every=7), run_dir=tmp_path / "run", observer=StopAfterTheFirstSave(), **settings)
    stopped = [e.step for e in read_events(tmp_path / "run" / "events.jsonl") if e.kind == "stopped"]
    assert len(stopped) == 1
    assert stopped[0] < 70
    assert stopped[0] % 7 == 0
    assert weft.resume(tmp_path / "run", task=Regression()).steps == 70
    a, b = final_parameters(undisturbed.run_dir), final_parameters(tmp_path / "run")
    assert all(torch.equal(a[n], b[n]) for n in a)


@pytest.mark.full
@pytest.mark.parametrize("world", [3, 1])
def test_resize_resumes_from_the_mean_of_the_inner_optimizer_states(tmp_path: Path, world: int) -> None:
    """Momentum SGD is linear in its state, so with every=1 and equal local batches this equals all-reduce."""
    task, settings = (
        Regression(),
        {"steps": 8, "batch": 24, "dtype": "float64", "seed": 3, "run_dir": tmp_path / "run"},
    )
    expected = train_reference(Regression(), steps=8, batch=24, run_seed=3)
    with pytest.raises(weft.MemberFailed):
        weft.run(
            task, LocalSGD(every=1), "inprocess", workers=4, save_every=3, faults=[raise_error(1, step=5)], **settings
        )
    weft.resume(tmp_path / "run", workers=world, task=task)
    assert distance(final_parameters(tmp_path / "run"), expected) <= EQUAL


class Normed(Regression):
    def model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.Tanh(), nn.Linear(8, 1))


def test_running_statistics_are_averaged_with_the_parameters(tmp_path: Path) -> None:
    """After one step, the statistics are the mean of both workers', weighted by their local batch sizes."""
    got = train(tmp_path, Normed(), 2, pattern=LocalSGD(every=1), steps=1, batch=25)
    alone = []
    for rank, share in ((0, slice(0, 12)), (1, slice(12, 25))):
        from tests.support.reference import seed

        from weft.data.seeding import key_int

        seed(key_int(3, "data"))
        data, _ = Normed().data()
        seed(key_int(3, "init"))
        model = Normed().model().double()
        indices = Sampler(211, 25, 0, 1, 3).next().indices[share]
        model(torch.stack([data[int(i)][0] for i in indices]).double())
        alone.append((len(indices), model.state_dict()))
        del rank
    for name in ("1.running_mean", "1.running_var"):
        expected = sum(n * state[name] for n, state in alone) / 25
        assert torch.allclose(got[name], expected, rtol=0, atol=1e-12)


# -- reporting


@pytest.mark.full
def test_reported_loss_covers_all_workers(tmp_path: Path) -> None:
    """At step 1 all models are equal, so the loss equals all-reduce's. The curve has every step once."""
    for name, pattern in (("together", weft.AllReduce()), ("apart", LocalSGD(every=5))):
        weft.run(Ragged(), pattern, "inprocess", workers=3, steps=11, batch=10, seed=3, run_dir=tmp_path / name)
    together, local = (losses(tmp_path / name) for name in ("together", "apart"))
    assert list(local) == list(range(1, 12))
    assert local[1] == pytest.approx(together[1], rel=1e-6)
    assert local[5] != pytest.approx(together[5], rel=1e-6)


def losses(run_dir: Path) -> dict[int, float]:
    found: dict[int, float] = {}
    for event in read_events(run_dir / "events.jsonl"):
        if event.kind == "loss" or (event.kind == "ticks" and event.member == 0 and "loss" in event.values):
            found.update(zip(range(event.values["first"], event.values["last"] + 1), event.values["loss"], strict=True))
    return found


@pytest.mark.full
def test_traffic_is_inversely_proportional_to_the_period(tmp_path: Path) -> None:
    settings: dict[str, Any] = {"workers": 2, "steps": 200, "batch": 24, "save_every": 0}
    sent = [
        weft.run(Regression(), p, "inprocess", run_dir=tmp_path / p.name, **settings).bytes_sent
        for p in (weft.AllReduce(), LocalSGD(every=20))
    ]
    assert sent[1] * 19 < sent[0]


# -- bad input


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"every": "0"}, "every=0 is invalid. Use an integer of 1 or more"),
        ({"every": "never"}, "every='never' of pattern 'localsgd' is invalid. Use int|epoch"),
        ({"every": "2.5"}, "every='2.5' of pattern 'localsgd' is invalid. Use int|epoch"),
        ({"every": "2", "start": "14"}, "start=14 is not before the end of the run (14 steps)"),
        ({"every": "2", "start": "-1"}, "start=-1 is invalid"),
        ({"every": "2", "island": "2"}, "island=2 does not divide the number of workers (3)"),
        ({"every": "2", "island": "0"}, "island=0 is invalid"),
        ({"every": "2", "outer": "dilco"}, "Did you mean 'diloco'"),
        ({"every": "2", "outer": {"lr": "0"}}, "outer.lr=0.0 is invalid"),
        ({"every": "2", "outer": {"momentum": "1"}}, "outer.momentum=1.0 is invalid"),
        ({"every": "2", "outer": {"nesterov": "true"}}, "outer.momentum is 0"),
        ({"every": "2", "outer": {"kind": "diloco", "rate": "1"}}, "rate"),
        ({"every": "2", "within": "rumour"}, "Unknown pattern 'rumour'"),
        ({"every": "2", "within": {"clip_norm": "-1"}}, "clip_norm=-1.0 is invalid"),
        ({"every": "2", "within": {"accumulate": "99"}}, "accumulate=99 is larger than the local batch"),
    ],
)
def test_invalid_options_are_rejected_before_any_worker_starts(
    tmp_path: Path, options: dict[str, Any], message: str
) -> None:
    with pytest.raises(ConfigError) as caught:
        weft.run(
            Regression(),
            "localsgd",
            "inprocess",
            pattern_options=options,
            workers=3,
            steps=STEPS,
            batch=24,
            run_dir=tmp_path / "run",
        )
    assert message in str(caught.value)
    assert not (tmp_path / "run").exists()


def test_nested_local_sgd_is_rejected() -> None:
    with pytest.raises(Incompatible, match="within=localsgd is not supported in pattern 'localsgd'"):
        weft.run(Regression(), LocalSGD(within=LocalSGD()), "inprocess", workers=2)
