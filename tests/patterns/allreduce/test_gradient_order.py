"""Buckets follow the order in which gradients become ready, and several are in flight at once."""

import json
from unittest import mock

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace
from tests.support.comm.links import TRANSPORTS
from tests.support.facts import facts_of
from tests.support.reference import Regression, distance, train_reference
from tests.support.training import EQUAL, STEPS, train
from torch import nn

import weft
from weft import AllReduce
from weft.comm.async_all_reduce import AsyncAllReduce
from weft.config import Config, TaskRef
from weft.engine.facts import ParamFact
from weft.errors import MemberFailed
from weft.finished_run.difference import final_parameters
from weft.patterns.allreduce.bucketed_overlap import BucketSender
from weft.patterns.allreduce.buckets import encode_order, in_ready_order
from weft.testing import freeze, kill, raise_error

MB = 1 << 20


def facts_with(sizes):
    return facts_of(params=[ParamFact(f"p{k}", (n // 4,), "float32", n, True, False) for k, n in enumerate(sizes)])


def buckets_of(sizes, order):
    config = Config(task=TaskRef(name="t"), pattern="allreduce", workers=4, gradient_order=order)
    return [[int(name[1:]) for name in names] for names in AllReduce().buckets(facts_with(sizes), config)]


@given(st.permutations(range(12)), st.integers(0, 12))
def test_a_recorded_order_is_restored_and_the_other_parameters_follow(indices, used):
    facts = facts_with([4] * 12)
    names = [p.name for p in facts.model.params]
    ready = [names[k] for k in indices[:used]]
    unused = [name for name in reversed(names) if name not in ready]
    assert in_ready_order(names, facts.model, encode_order(ready, facts.model)) == ready + unused


def test_buckets_grow_and_shrink_in_the_recorded_order():
    sizes = [MB // 4] * 33
    buckets = buckets_of(sizes, "31-1 0")
    assert [len(bucket) for bucket in buckets] == [1, 1, 2, 4, 8, 8, 5, 2, 1, 1]
    assert buckets[0] == [31]
    assert buckets[-1] == [32]


def test_a_run_without_a_recorded_order_keeps_equal_buckets_with_the_last_layers_first():
    assert buckets_of([MB] * 5, "") == [[3, 4], [1, 2], [0]]


def sum_in_flight(link):
    """Return the sums of tensors whose lengths do not divide by the number of ranks."""
    flats = [terms(length, link.rank) for length in (0, 1, 2, 4099, 1_100_001, 7, 64)]
    background = AsyncAllReduce(link, is_pipelined=True)
    for flat in flats:
        background.all_reduce([flat])
    background.join()
    link.barrier()
    return [flat.tolist() for flat in flats]


def terms(length, rank):
    return torch.randint(-1000, 1000, (length,), generator=torch.Generator().manual_seed(rank)).double()


@pytest.mark.multiprocess
@pytest.mark.parametrize("transport", ["tcp", "gloo", "hierarchical"])
def test_all_reduces_in_flight_give_the_sums(transport):
    for outcome in TRANSPORTS[transport](3)(sum_in_flight):
        for flat in outcome.get():
            assert flat == sum(terms(len(flat), rank) for rank in range(3)).tolist()


class Disordered(Regression):
    """Registers its first layer last, and then a layer that it never uses, like BERT's pooler."""

    def model(self):
        body = nn.Sequential(*(nn.Sequential(nn.Linear(200, 200), nn.Tanh()) for _ in range(6)), nn.Linear(200, 1))
        return nn.ModuleDict({"body": body, "first": nn.Linear(6, 200), "pooler": nn.Linear(200, 200)})

    def loss(self, model, batch):
        return (model["body"](model["first"](batch[0])) - batch[1]).pow(2).mean()

    def evaluate(self, model, batch):
        return {"loss": (self.loss(model, batch) * len(batch[0]), len(batch[0]))}

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=1e-2, momentum=0.9, weight_decay=0.1)


class CountsEarlyBytes(Disordered):
    """Logs the share of the gradients that has been sent when the backward pass ends."""

    def __init__(self, log=""):
        super().__init__()
        self.log_path = log

    def model(self):
        finish = BucketSender.finish

        def counting(sender, beside):
            sent = [name for names in sender.flat.buckets[: sender.num_sent] for name in names]
            with open(self.log_path, "a") as file:
                print(sum(sender.flat.views[name].numel() for name in sent), file=file)
            finish(sender, beside)

        BucketSender.finish = counting
        return super().model()


def overlapped(link, **settings):
    return {"cluster": "local", "link": link, "pattern": AllReduce(overlap="on"), "batch": 24} | settings


@pytest.mark.multiprocess
def test_an_unused_last_layer_does_not_hold_back_the_other_gradients(tmp_path):
    log = tmp_path / "sent"
    train(tmp_path, CountsEarlyBytes(str(log)), 2, **overlapped("tcp", steps=3))
    assert int(log.read_text().split()[-1]) >= 5 * 200 * 200


@pytest.mark.multiprocess
@pytest.mark.parametrize(("link", "fault"), [("tcp", kill), ("gloo", kill), ("gloo", freeze)])
def test_three_workers_equal_a_plain_loop_and_recover_exactly(tmp_path, link, fault):
    expected = train(tmp_path / "once", Disordered(), 3, **overlapped(link))
    assert distance(expected, train_reference(Disordered(), steps=STEPS, batch=24, run_seed=3)) <= EQUAL
    plan, result = (json.loads((tmp_path / "once/run" / name).read_text()) for name in ("plan.json", "result.json"))
    assert result["bytes_sent"] == pytest.approx(3 * STEPS * plan["links"][0]["bytes_per_step"], rel=0.01)

    disturbed = overlapped(link, save_every=4, restarts=1, deadline_s=20, faults=[fault(rank=1, step=7)])
    assert distance(train(tmp_path, Disordered(), 3, **disturbed), expected) == 0


@pytest.mark.multiprocess
def test_a_resumed_run_keeps_its_buckets(tmp_path):
    order = "0 1 2 3"
    with mock.patch("weft.driver.request.Config", lambda **fields: replace(Config(**fields), gradient_order=order)):
        expected = train(tmp_path / "once", Disordered(), 3, **overlapped("gloo"))
        with pytest.raises(MemberFailed):
            train(tmp_path, Disordered(), 3, **overlapped("gloo", save_every=4, faults=[raise_error(rank=1, step=7)]))
    weft.resume(tmp_path / "run", task=Disordered())
    assert distance(final_parameters(tmp_path / "run"), expected) == 0
    assert json.loads((tmp_path / "run/config.json").read_text())["gradient_order"] == order
