"""A script on several workers matches the plain script or the pattern's rule, and resumes bit for bit."""

from __future__ import annotations

import copy
import itertools
import pickle
import random
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from tests.support.models.optimizer_states import Quantized, sgd_with_momentum_in
from tests.support.reference import distance
from tests.support.scripts.attached_scripts import (
    SKIPS,
    Net,
    Plain,
    check_equal,
    examples,
    make_loader,
    own_checkpoints,
    step,
    train,
)
from tests.support.scripts.script_workers import on_workers
from tests.support.tiers import rest_full
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

import weft
from weft.events import read_events
from weft.finished_run.difference import final_parameters

pytestmark = pytest.mark.multiprocess


LOOPS = ("plain", "accumulates", "no_sync", "tokens", "sum", "overflow", "zeros", "thawed", "sparse", "reentrant")
LOADERS = ("weighted", "endless", "generator", "processes", "persistent", "stream", "fetched ahead")


@pytest.mark.parametrize(
    ("pattern", "kinds"),
    [
        pytest.param("allreduce", (*LOOPS, *SKIPS, "fails in backward"), id="allreduce", marks=pytest.mark.smoke),
        pytest.param("allreduce", LOADERS, id="loaders", marks=pytest.mark.ci),
        pytest.param("allreduce overlap=on", ("accumulates", "skips", "reentrant"), id="overlap", marks=pytest.mark.ci),
        pytest.param("sharded", ("tokens", "accumulates"), id="sharded", marks=pytest.mark.smoke),
        pytest.param("sharded", ("sum", "overflow", "thawed", "reentrant", *SKIPS), id="sharded edge cases"),
        pytest.param("sharded reshard=false", ("skips",), id="no reshard"),
        pytest.param("gossip graph=complete", ("sgd",), id="gossip", marks=pytest.mark.smoke),
    ],
)
def test_equal_to_the_script_without_weft(tmp_path: Path, pattern: str, kinds: tuple[str, ...]) -> None:
    check_equal({kind: partial(train, kind=kind) for kind in kinds}, tmp_path, 3, pattern)


def test_single_worker_uses_the_same_random_numbers(tmp_path: Path) -> None:
    def script(attach: Any) -> Any:
        run, model = attach(), Net("noisy")
        loader = DataLoader(examples(), batch_size=8, shuffle=True)
        model, optimizer, loader = run.prepare(model, torch.optim.SGD(model.parameters(), 0.1), loader)
        for x, y in itertools.chain(loader, loader):
            step(model, optimizer, x, y)
        return model.state_dict()

    assert distance(*(on_workers(partial(script, attach), tmp_path, 1)[0] for attach in (Plain, weft.attach))) == 0


def two_models(attach: Any) -> Any:
    run = attach()
    maker, critic = nn.Sequential(nn.Linear(4, 4), nn.Tanh()), nn.Sequential(nn.Linear(4, 1), nn.Tanh())
    first, second = (torch.optim.Adam(each.parameters(), 0.05) for each in (critic, maker))
    *_, loader = run.prepare(maker, critic, first, second, make_loader("", examples()))
    for x, _ in loader:
        made = maker(x.flip(1))
        first.zero_grad()
        (1 - critic(x)).square().mean().backward()
        critic(made.detach()).square().mean().backward()
        first.step()
        second.zero_grad()
        (1 - critic(made)).square().mean().backward()
        second.step()
    return nn.ModuleList([maker, critic]).state_dict()


def line_search(attach: Any) -> Any:
    run, model = attach(), nn.Linear(4, 3)
    optimizer = torch.optim.LBFGS(model.parameters(), max_iter=3, line_search_fn="strong_wolfe")
    for x, y in run.prepare(model, optimizer, DataLoader(examples(), batch_size=31))[2]:

        def closure(x: Tensor = x, y: Tensor = y) -> Tensor:
            optimizer.zero_grad()
            (loss := F.cross_entropy(model(x), y)).backward()
            return loss

        optimizer.step(closure)
    return model.state_dict()


def closure_over_a_loader(attach: Any) -> Any:
    run, model = attach(), nn.Linear(4, 3)
    optimizer = torch.optim.LBFGS(model.parameters(), max_iter=3)
    loader = run.prepare(model, optimizer, DataLoader(examples(12), batch_size=4))[2]

    def closure() -> Tensor:
        optimizer.zero_grad()
        (loss := sum(F.cross_entropy(model(x), y) for x, y in loader)).backward()
        return loss

    optimizer.step(closure)
    return model.state_dict()


def one_after_the_other(attach: Any) -> Any:
    run, dataset, found = attach(), examples(), {}
    for fold in "ab":
        model = Net()
        for x, y in run.prepare(model, optimizer := torch.optim.Adam(model.parameters()), make_loader("", dataset))[2]:
            step(model, optimizer, x, y)
        found |= model.state_dict(prefix=f"{fold}.")
    return found


def time_first_with_a_penalty(attach: Any) -> Any:
    run, model = attach(), nn.RNN(2, 3)
    model, optimizer = run.prepare(model, torch.optim.SGD(model.parameters(), 0.1))
    for _ in range(3):
        optimizer.zero_grad()
        loss = model(run.split(torch.randn(6, 5, 2), dim=1))[0].square().mean()
        (loss + sum(getattr(p, "full_tensor", p.clone)().abs().sum() for p in model.parameters()) / 10).backward()
        optimizer.step()
    return model.state_dict()


def evaluation(attach: Any) -> Any:
    run, model = attach(), Net()
    model, loader = run.prepare(model, DataLoader(examples(), batch_size=10))
    with torch.no_grad():
        losses = [F.cross_entropy(model(x), y, reduction="none") for x, y in loader]
        mean, count = run.mean(torch.cat(losses).mean()), run.sum({"n": sum(map(len, losses))})["n"]
        assert type(count) is int
        return {"mean": mean, "count": torch.tensor(count * 1.0), "all": torch.cat([run.gather(x) for x, _ in loader])}


@pytest.mark.ci
@pytest.mark.parametrize("pattern", rest_full(["allreduce", "sharded"]))
def test_other_loops_are_equal_too(tmp_path: Path, pattern: str) -> None:
    scripts = [two_models, one_after_the_other, own_checkpoints, time_first_with_a_penalty, evaluation]
    if pattern == "allreduce":
        scripts += [line_search, closure_over_a_loader]
    check_equal({script.__name__: script for script in scripts}, tmp_path, 2, pattern)


@pytest.mark.parametrize(
    ("pattern", "skipped", "last"),
    [
        pytest.param("localsgd every=3", 2, 5, marks=pytest.mark.smoke),
        ("localsgd every=3", 3, 7),
        ("localsgd every=3", 7, 7),
        ("localsgd every=3 delay_steps=1 alpha=0", 3, 7),
        ("localsgd every=3 delay_steps=1 alpha=0", 4, 5),
        ("gossip every=3 graph=complete", 3, 5),
    ],
)
def test_local_steps_match_a_manual_loop(tmp_path: Path, pattern: str, skipped: int, last: int) -> None:
    """Worker 1 skips step ``skipped``. The loop exits after step ``last`` of 7, and only worker 0 reads the model."""

    def by_hand() -> Any:
        models = [model := Net(), copy.deepcopy(model)]
        means = {}
        optimizers = [torch.optim.AdamW(each.parameters(), 0.02) for each in models]
        for number, (x, y) in enumerate(itertools.islice(DataLoader(examples(28), batch_size=4), last), 1):
            for rank in range(1 if number == skipped else 2):
                step(models[rank], optimizers[rank], x.chunk(2)[rank], y.chunk(2)[rank])
            for p, q in zip(*(each.parameters() for each in models)):
                if number in (3, 6):
                    means[p] = (p + q) / 2
                if number - ("delay_steps" in pattern) in (3, 6):
                    p.data.copy_(q.data.copy_(means[p].data))
                if number == last:
                    p.data.copy_(q.data.lerp_(p.data, 0.5))
        return model.state_dict()

    def script() -> Any:
        run, model = weft.attach(), Net()
        optimizer = torch.optim.AdamW(model.parameters(), 0.02)
        for number, (x, y) in enumerate(run.prepare(model, optimizer, DataLoader(examples(28), batch_size=4))[2], 1):
            if (run.rank, number) != (1, skipped):
                step(model, optimizer, x, y)
            run.mean(1.0)
            if number == last < 7:
                break
        return model.state_dict() if run.is_main else None

    assert distance(on_workers(script, tmp_path, 2, pattern)[0], on_workers(by_hand, tmp_path / "plain", 1)[0]) < 1e-9


@pytest.mark.parametrize(
    "pattern",
    [
        "localsgd every=2 outer=diloco",
        "gossip every=2 outer=diloco",
        "localsgd every=2 compress=sign",
        "localsgd every=2 delay_steps=1",
    ],
)
def test_weights_loaded_after_prepare_train_like_weights_loaded_before(tmp_path: Path, pattern: str) -> None:
    def script(loads_late: bool) -> Any:
        run, model, pretrained = weft.attach(), Net(), Net().layers.state_dict()
        if not loads_late:
            model.layers.load_state_dict(pretrained)
        model, optimizer, loader = run.prepare(
            model, torch.optim.SGD(model.parameters(), 0.1), make_loader("", examples())
        )
        model.layers.load_state_dict(pretrained)
        for x, y in loader:
            step(model, optimizer, x, y)
        return model.state_dict()

    early, late = (on_workers(partial(script, late), tmp_path / str(late), 2, pattern)[0] for late in (False, True))
    assert distance(late, early) < 1e-9


class Augmented(TensorDataset):
    def __getitem__(self, index: int) -> Any:
        x, y = super().__getitem__(index)
        return x + 0.1 * torch.randn(4) + 0.1 * random.random(), y


def saving(kind: str, crashes_at: int = 0, noisy: bool = True) -> Any:
    random.seed(0)
    run, model = weft.attach(), Net("noisy" * noisy)
    dataset = Augmented(*examples(33).tensors) if noisy else examples(33)
    optimizer = torch.optim.AdamW(model.parameters(), 0.02)
    scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.05, total_steps=12)
    scaler = torch.amp.GradScaler("cpu", growth_interval=5)
    model, optimizer, loader = run.prepare(model, optimizer, make_loader(kind, dataset))
    for epoch in range(run.load().get("epoch", 0), 3):
        for x, y in loader:
            optimizer.zero_grad()
            scaler.scale(F.cross_entropy(model(x), y)).backward()
            scaler.step(optimizer)
            scaler.update()
            scheduler.step()
            if run.step == crashes_at:
                raise ZeroDivisionError
            if run.step in (5, 8):  # within an epoch, and at its last batch
                run.save(epoch=epoch)
    run.save(epoch=3)
    return model.state_dict() | {"scale": torch.tensor(scaler.get_scale() / 65536)}


@pytest.mark.parametrize(
    ("pattern", "kind"),
    [
        pytest.param("allreduce compress=topk:0.1", "generator", marks=pytest.mark.smoke),
        ("allreduce", "processes"),
        ("allreduce", "stream"),
        ("sharded", ""),
        pytest.param("localsgd every=3 outer=diloco compress=int8", "", marks=pytest.mark.ci),
        ("localsgd every=3 fragments=2 delay_steps=2 outer=diloco compress=int8", ""),
        ("gossip every=3 compress=int8", ""),
        ("gossip rule=tracking", ""),
    ],
)
def test_resume_is_bit_exact(tmp_path: Path, pattern: str, kind: str) -> None:
    whole = on_workers(partial(saving, kind), tmp_path / "whole", 2, pattern)
    for crashes_at in (7, 9):
        with pytest.raises(ZeroDivisionError):
            on_workers(partial(saving, kind, crashes_at), tmp_path, 2, pattern)
    resumed = on_workers(partial(saving, kind), tmp_path, 2, pattern)
    assert [e.step for e in read_events(tmp_path / "run" / "events.jsonl") if e.kind == "resumed"] == [5, 8]
    assert distance(resumed[0], whole[0]) == distance(resumed[1], whole[0]) == 0


def saving_with(make_optimizer: Any, steps: int) -> Any:
    run = weft.attach()
    model = Net("")
    model, optimizer = run.prepare(model, make_optimizer(list(model.parameters())))
    run.load()
    for _ in range(run.step, steps):
        x, y = run.split(*examples(8).tensors)
        optimizer.zero_grad()
        F.cross_entropy(model(x), y).backward()
        optimizer.step()
    run.save()
    return model.state_dict()


@pytest.mark.parametrize(
    ("pattern", "make_optimizer"),
    [("sharded", partial(sgd_with_momentum_in, torch.bfloat16)), ("allreduce", Quantized)],
    ids=["own dtype", "subclass"],
)
def test_optimizer_state_is_resumed_as_it_is(tmp_path: Path, pattern: str, make_optimizer: Any) -> None:
    whole = on_workers(partial(saving_with, make_optimizer, 6), tmp_path / "whole", 2, pattern)
    on_workers(partial(saving_with, make_optimizer, 3), tmp_path, 2, pattern)
    resumed = on_workers(partial(saving_with, make_optimizer, 6), tmp_path, 2, pattern)
    assert [e.step for e in read_events(tmp_path / "run" / "events.jsonl") if e.kind == "resumed"] == [3]
    assert distance(resumed[0], whole[0]) == 0


def test_resume_under_another_pattern(tmp_path: Path) -> None:
    on_workers(partial(saving, "", noisy=False), tmp_path / "whole", 1)
    for crashes_at, workers, pattern in ((7, 2, "allreduce"), (9, 3, "sharded")):
        with pytest.raises(ZeroDivisionError):
            on_workers(partial(saving, "", crashes_at, noisy=False), tmp_path, workers, pattern)
    for workers, pattern in ((1, "allreduce"), (2, "gossip"), (3, "localsgd compress=int8"), (2, "sharded")):
        on_workers(partial(saving, "", noisy=False), tmp_path, workers, pattern)
        assert distance(final_parameters(tmp_path / "run"), final_parameters(tmp_path / "whole" / "run")) < 1e-9


def test_overflow_does_not_corrupt_the_codec_state(tmp_path: Path) -> None:
    first, second = on_workers(partial(train, weft.attach, "overflow"), tmp_path, 2, "allreduce compress=topk:0.1")
    assert distance(first, second) == 0
    assert first["told"] == 0.25  # two steps were skipped, and no more


def test_dropout_differs_between_workers_and_copies_have_no_hooks(tmp_path: Path) -> None:
    def script() -> Any:
        run = weft.attach()
        model, loader = run.prepare(nn.Sequential(nn.Linear(4, 50), nn.Dropout()), make_loader("", examples()))
        assert b"weft" not in pickle.dumps(model)
        assert not copy.deepcopy(model)._forward_pre_hooks
        return copy.deepcopy(model)(next(iter(loader))[0]) == 0

    assert not torch.equal(*on_workers(script, tmp_path, 2, "localsgd"))


def test_local_sgd_averages_after_each_epoch_of_a_script(tmp_path: Path) -> None:
    def script() -> Any:
        run = weft.attach()
        model = nn.Linear(4, 1)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        model, optimizer, loader = run.prepare(model, optimizer, make_loader("", examples()))
        weights = []
        for _ in range(2):
            for inputs, _ in loader:
                optimizer.zero_grad()
                model(inputs).square().mean().backward()
                optimizer.step()
                weights.append(model.weight.detach().clone())
            weights.append(model.weight.detach().clone())
        return weights

    first, second = on_workers(script, tmp_path, 2, "localsgd every=epoch")
    assert [torch.equal(*each) for each in zip(first, second)] == 2 * [False, False, False, False, True]
