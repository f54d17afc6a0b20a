"""Between hosts, FSDP's collectives overlap with computing on CPUs, and the result keeps its bits."""

import json

import pytest
import torch
from tests.support.machines.between_hosts import as_between_hosts
from tests.support.patterns.split import STACK_WIDTH, STEPS, Stack, Stacked, train
from tests.support.reference import distance, train_reference

import weft
from weft.errors import MemberFailed
from weft.events import read_events
from weft.testing import freeze, kill

pytestmark = [pytest.mark.multiprocess, pytest.mark.usefixtures("split_finely")]


class Reordered(Stacked):
    """Runs other blocks in each step, so prefetching often guesses wrong."""

    ORDERS = ((0, 1, 2, 3, 4), (0, 2, 4), (4, 3, 2, 1, 0), (0, 1, 1, 3), (0, 1, 2, 3, 4))

    def loss(self, model, batch):
        order = self.ORDERS[self.progress.step % len(self.ORDERS)]
        return (model(batch[0], order) - batch[1]).pow(2).mean()


class Diverging(Stacked):
    def loss(self, model, batch):
        if self.progress.step == 4 and torch.distributed.is_initialized() and torch.distributed.get_rank():
            model.blocks[0].requires_grad_(False)
        return super().loss(model, batch)


class Prefetching(Stacked):
    """Fails unless the second block is on its way while the first one computes."""

    def model(self):
        model = Stack()

        def check(block, inputs):
            if block.training and self.progress.step > 1 and torch.distributed.is_initialized():
                (group,) = model.blocks[1]._get_fsdp_state()._fsdp_param_groups
                assert group._all_gather_result is not None

        model.blocks[0].register_forward_hook(lambda block, inputs, output: check(block, inputs))
        return model


def overlapped(path, task, pattern, workers, **settings):
    with as_between_hosts():
        return train(path, task, pattern, workers, **settings)


@pytest.mark.parametrize(
    ("pattern", "workers", "fault"),
    [
        pytest.param(weft.Sharded(accumulate=2), 3, kill, id="accumulate"),
        pytest.param(weft.Sharded(reshard=False, recompute=True), 2, freeze, id="recompute"),
        pytest.param(weft.Sharded(replicas=2, accumulate=2), 4, kill, id="replicas"),
        pytest.param(weft.Mesh(sharded=2, tensor=2), 4, kill, id="tensor"),
    ],
)
def test_overlap_equals_a_plain_loop_and_keeps_the_bits_of_blocking_collectives(tmp_path, pattern, workers, fault):
    disturbed = {"save_every": 2, "restarts": 1, "deadline_s": 15, "faults": [fault(rank=1, step=4)]}
    got = overlapped(tmp_path / "overlapped", Stacked(), pattern, workers, **disturbed)
    assert any(event.kind == "restarted" for event in read_events(tmp_path / "overlapped/events.jsonl"))
    assert distance(got, train_reference(Stacked(), steps=STEPS, batch=24, run_seed=3)) <= 1e-9
    assert distance(got, train(tmp_path / "blocking", Stacked(), pattern, workers, link="gloo")) == 0


def test_blocks_may_change_from_step_to_step(tmp_path):
    got = overlapped(tmp_path / "overlapped", Reordered(), weft.Sharded(), 2)
    assert distance(got, train(tmp_path / "whole", Reordered(), weft.AllReduce(), 1)) <= 1e-9


def test_blocks_are_prefetched_and_the_bytes_are_those_of_the_plan(tmp_path):
    overlapped(tmp_path, Prefetching(), weft.Sharded(), 3, save_every=0)
    (planned,) = [
        link for link in json.loads((tmp_path / "plan.json").read_text())["links"] if link["group"] == "blocks"
    ]
    block_bytes = 5 * 8 * (STACK_WIDTH + 1) * STACK_WIDTH
    assert planned["bytes_per_step"] == pytest.approx(3 * 2 / 3 * block_bytes, rel=0.05)
    ticks = [e.values for e in read_events(tmp_path / "events.jsonl") if e.kind == "ticks" and e.member == 0]
    assert (ticks[0]["first"], ticks[0]["last"]) == (1, 1)
    assert ticks[0]["bytes_sent"] == pytest.approx(planned["bytes_per_step"], rel=0.03)


def test_workers_that_freeze_different_blocks_get_an_explanation(tmp_path):
    with pytest.raises(MemberFailed, match="only some workers leave a parameter frozen"):
        overlapped(tmp_path, Diverging(), weft.Sharded(), 2)
