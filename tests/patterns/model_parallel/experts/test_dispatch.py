"""The dispatch of tokens among threads equals the full module, in its output and in all gradients."""

import copy

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from tests.support.comm.links import inproc
from tests.support.few_examples import few_examples
from tests.support.patterns.experts import WIDTH, Experts

from weft.patterns.model_parallel.experts import dispatch
from weft.patterns.model_parallel.experts.local_experts import Routing, add_rows, run_experts, take_rows
from weft.patterns.model_parallel.planning.facts import ExpertCall


def routing_of(tokens, experts, top_k):
    indices = torch.rand(tokens, experts).argsort(1)[:, :top_k]
    floats = (torch.randn(tokens, width, dtype=torch.float64, requires_grad=True) for width in (WIDTH, top_k))
    return Routing(next(floats), indices, next(floats))


@few_examples
@given(tokens=st.lists(st.integers(0, 5), min_size=2, max_size=3).filter(any), top_k=st.integers(1, 4))
def test_any_numbers_of_tokens_give_the_result_of_the_full_module(tokens, top_k):
    torch.manual_seed(0)
    world = len(tokens)
    full = Experts(5).double()
    routings = [routing_of(count, 5, top_k) for count in tokens]
    modules = [copy.deepcopy(full) for _ in tokens]
    size = -(-5 // world)

    def run_shards(module, forward, routing):  # without DTensors, which need a process for each rank
        first = size * modules.index(module)
        held = range(first, min(5, first + size))
        return run_experts(module, forward, routing, {id(p): p[first : held.stop] for p in module.parameters()}, held)

    def work(link):
        module, routing = modules[link.rank], routings[link.rank]
        output = dispatch.Dispatcher(0, module, module.forward, link, lambda: None).dispatch(routing)
        sources = [routing.tokens, routing.weights, *module.parameters()]
        return output, *torch.autograd.grad(output.square().sum(), sources)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(dispatch, "run_shards", run_shards)
        found = list(zip(*(outcome.get() for outcome in inproc()(world)(work)), strict=True))

    joined = Routing(*(torch.cat(parts).detach() for parts in zip(*routings, strict=True)))
    sources = [joined.tokens.requires_grad_(), joined.weights.requires_grad_(), *full.parameters()]
    output = full(*joined)
    expected = [output, *torch.autograd.grad(output.square().sum(), sources)]
    torch.testing.assert_close([*map(torch.cat, found[:3]), *map(sum, found[3:])], expected)


def test_taking_and_adding_rows_have_second_derivatives():
    rows = torch.tensor([2, 0, 2])
    x = torch.randn(3, 2, dtype=torch.float64, requires_grad=True)
    assert torch.autograd.gradgradcheck(lambda x: add_rows(take_rows(x, rows).square(), rows, 4), [x])


@pytest.mark.parametrize(("experts", "top_k", "workers"), [(64, 2, 4), (128, 8, 4), (4, 4, 2)])
def test_the_expected_receivers_equal_a_simulation(experts, top_k, workers):
    owners = routing_of(4000, experts, top_k).indices // (experts // workers)
    simulated = sum((owners == worker).any(1).double().mean() for worker in range(workers))
    sizes = {"tokens": 1, "token_bytes": 1, "round_trip_bytes": 1, "collectives": 1, "repeats": 1}
    call = ExpertCall(experts=experts, top_k=top_k, is_recomputation=False, **sizes)
    assert call.receivers(workers) == pytest.approx(float(simulated), rel=0.02)
