"""Each worker has its own speed and memory, which the memory check and the local batches respect."""

import types

import pytest
from msgspec.structs import replace
from tests.support.facts import MB, facts_of

import weft
from weft.cost import LinkSpeed
from weft.data.load_balancing import Balancer
from weft.driver.planning.auto.balancing import with_automatic_balance
from weft.driver.planning.host_resources import relative_speed
from weft.driver.planning.memory import shortage_of
from weft.driver.request import make_config
from weft.engine.facts import StepProfile
from weft.engine.local_batches import plan_local_batches
from weft.engine.machines import HostMemory, WorkerResources, equalized
from weft.job.layouts import layouts_for

SESSION = types.SimpleNamespace(host_names=["a", "b"])


def facts_with(*workers, **changes):
    """Return the facts of two hosts with one worker each. Its state takes 320 MB, and 16 examples take 160 MB."""
    facts = facts_of(**changes)
    return replace(facts, machines=replace(facts.machines, workers=workers, hosts=[[0], [1]], between_hosts=True))


def config_of(pattern="allreduce", **settings):
    return make_config("digits", pattern, "local", {}, {}, 32, 2, partition="shuffle", **settings)


def test_speeds_within_a_quarter_count_as_equal():
    assert equalized([1.0, 0.9, 0.81, 0.33, 0.31]) == pytest.approx([0.9, 0.9, 0.9, 0.32, 0.32])


@pytest.mark.parametrize(("seconds", "expected"), [((0.1, 0.3), 1 / 3), ((0.001, 0.003), 1), ((0.1, 0.0), 1)])
def test_a_host_is_slower_only_if_its_pass_shows_that(seconds, expected):
    first, other = (StepProfile(first_pass_s=each) for each in seconds)
    assert relative_speed(first, other) == pytest.approx(expected)


@pytest.mark.parametrize(
    ("second", "device", "said"),
    [
        (WorkerResources(gpu_bytes=200 * MB), "cuda", "of worker 1 on b take at least"),
        (WorkerResources(host=HostMemory(200 * MB)), "cpu", "of the processes on b take at least"),
    ],
)
def test_the_memory_check_covers_the_other_hosts(second, device, said):
    first = WorkerResources(gpu_bytes=9000 * MB * (device == "cuda"))
    run = (config_of(), "tcp", SESSION)
    assert shortage_of(weft.AllReduce(), facts_with(first, first, device=device), *run) is None
    shortage = shortage_of(weft.AllReduce(), facts_with(first, second, device=device), *run)
    assert shortage.certain
    assert said in shortage.text


@pytest.mark.parametrize(
    ("speeds", "rooms_mb", "sizes"),
    [
        ((1, 1), (0, 0), (16, 16)),
        ((1, 1 / 3), (0, 0), (25, 7)),
        ((1, 1 / 3), (620, 9000), (20, 12)),  # 300 MB for activations, with headroom
        ((1, 1), (9000, 440), (24, 8)),
    ],
)
def test_the_first_local_batches_follow_speed_and_memory(speeds, rooms_mb, sizes):
    workers = [WorkerResources(speed=speed, gpu_bytes=mb * MB) for speed, mb in zip(speeds, rooms_mb)]
    facts = facts_with(*workers, device="cuda")
    assert plan_local_batches(weft.AllReduce().costs, facts, config_of(balance="auto")).sizes == sizes


def test_the_balancer_gives_a_fast_worker_no_more_than_fits():
    balancer = Balancer(32, 2, most=[20, 32])
    for _ in range(100):
        balancer.observe([0.01 * balancer.shares[0], 0.1 * balancer.shares[1]])
    assert balancer.shares == (20, 12)


@pytest.mark.parametrize(
    ("speed", "is_divisible", "settings", "expected"),
    [
        (0.5, True, {}, "auto"),
        (1.0, True, {}, "none"),
        (0.5, False, {}, "none"),
        (0.5, True, {"balance": "none"}, "none"),
    ],
)
def test_auto_balances_unequal_workers_if_it_may(speed, is_divisible, settings, expected):
    facts = facts_with(WorkerResources(), WorkerResources(speed=speed), is_divisible=is_divisible)
    assert with_automatic_balance(config_of("auto", **settings), facts).balance == expected


def test_the_workers_of_one_host_need_no_network():
    machines = facts_of(per_host=2, between_hosts=True, link=LinkSpeed(1e-3, 1e6)).machines
    assert machines.only([2, 3]).link is None
    assert machines.only([1, 2]).link == machines.link


def test_the_candidates_leave_out_the_slow_hosts():
    idle = {layout.name: layout.idle for layout in layouts_for([1, 1, 1, 1], speeds=[0.3, 1, 1, 1])}
    assert idle["allreduce"] == ()
    assert idle["allreduce on one host"] == (0, 2, 3)
    assert idle["pipeline on 3 of 4 hosts"] == (0,)
    assert {layout.idle for layout in layouts_for([1, 1, 1], idle=[2])} == {(2,), (1, 2)}
