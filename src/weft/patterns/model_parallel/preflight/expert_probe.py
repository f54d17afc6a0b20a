"""Tests which modules of experts give the same result when each worker runs only some of their experts."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.utils.parametrize import is_parametrized

from weft.engine.evaluation.metrics import evaluating
from weft.engine.facts import Facts
from weft.engine.inspection.rng_state import random_state
from weft.engine.model.experts import count_experts
from weft.engine.preflight.abridgement import Abridgement
from weft.machine.out_of_memory import is_out_of_memory
from weft.patterns.model_parallel.experts.local_experts import Routing, arguments_of, run_experts
from weft.patterns.model_parallel.planning.facts import fills_all_workers
from weft.patterns.model_parallel.preflight.block_usage import trace_usage
from weft.patterns.model_parallel.preflight.split_trial import SplitTrial
from weft.utils.arithmetic import ceil_div
from weft.utils.tracebacks import one_line

#: The tolerance covers 16-bit rounding. The run's ``split_blocks`` check makes the precise comparison.
TOLERANCE = 2**-5
LEAST_CROWD = 256  # the number of tokens that one expert must accept, even if a micro-batch has fewer
NOT_CALLED = "the trial step did not call it"
HAS_ADAPTER = "an adapter or a parametrization changes the weights of all its experts in each forward pass"


@dataclass
class ExpertFindings:
    """The outcome for the modules of the full model.

    Attributes:
        obstacles: Why the experts of a module cannot be divided, for each module where that is so.
        random: The modules that draw random numbers.
    """

    obstacles: dict[str, str] = field(default_factory=dict)
    random: set[str] = field(default_factory=set)


def probe_experts(trial: SplitTrial, facts: Facts, workers: int) -> ExpertFindings:
    """Run one forward pass, and compare each module of experts with the sum of its parts on ``workers`` workers."""
    if not facts.model.experts:
        return ExpertFindings()
    model = trial.tried.model
    abridgement = Abridgement.of(model)
    modules = {name: model.get_submodule(name) for name in facts.model.experts if abridgement.count(name)}
    growth = ceil_div(trial.tried.microbatch, trial.few)
    found = trial.probe_loss(partial(trace_experts, model, modules, workers, growth), trial.few)
    obstacles = {name: found.obstacles[abridgement.source(name)] for name in abridgement.extend(found.obstacles)}
    return ExpertFindings(obstacles, set(abridgement.extend(found.random)))


def trace_experts(
    model: nn.Module, modules: Mapping[str, nn.Module], workers: int, growth: int, loss: Callable[[], Tensor]
) -> ExpertFindings:
    """Test the first call of each module in ``loss``. A real micro-batch has ``growth`` times as many tokens."""
    reasons: dict[str, str] = {}  # empty if a module has passed
    random: set[str] = set()
    before: dict[str, tuple[dict[str, Any], Any]] = {}

    def enter(name: str, module: nn.Module, args: Any) -> None:
        before[name] = (dict(vars(module)), random_state(module.parameters()))

    def leave(name: str, module: nn.Module, args: Any, kwargs: Any, output: Any) -> None:
        attributes, generators = before[name]
        if generators != random_state(module.parameters()):
            random.add(name)
        if written := [key for key, value in vars(module).items() if attributes.get(key) is not value]:
            reasons[name] = f"it writes to its attribute {written[0]!r}, which would cover only some experts"
        elif name not in reasons:
            arguments = arguments_of(module.forward, args, kwargs)
            with evaluating(module) if name in random else torch.no_grad():
                reasons[name] = why_not_divisible(module, arguments, output, workers, growth)

    with ExitStack() as hooks:
        for name, module in modules.items():
            hooks.enter_context(module.register_forward_pre_hook(partial(enter, name)))
            hooks.enter_context(module.register_forward_hook(partial(leave, name), with_kwargs=True, prepend=True))
        usage = trace_usage(model, modules, loss, reshards=True)

    outside = {model.get_parameter(name): name for name in sorted(usage.used_outside | usage.exposed)}
    for name, module in modules.items():
        if not reasons.setdefault(name, NOT_CALLED) and not outside.keys().isdisjoint(module.parameters()):
            reasons[name] = "the loss uses its parameters outside its forward pass, for example in a penalty"
    return ExpertFindings({name: why for name, why in reasons.items() if why}, random)


def why_not_divisible(module: nn.Module, arguments: tuple[Any, ...], output: Any, workers: int, growth: int) -> str:
    """Return how one call of ``module`` departs from the convention, or ""."""
    if any(map(is_parametrized, module.modules())):
        return HAS_ADAPTER
    if not is_routing(arguments, output):
        return "it does not take tokens, the indices of their experts and the weights of those, with one row per token"
    count = count_experts(module)
    if not fills_all_workers(count, workers):
        return f"its {count} expert(s) cannot be divided among {workers} workers"
    if buffers := [name for name, _ in module.named_buffers()]:
        return f"it has the buffer {buffers[0]!r}, which is not divided by expert"

    routing = Routing(*arguments)
    try:
        expected = module.forward(*routing)
        total = sum(run_part(module, routing, held).double() for held in parts_of(count, workers))
        crowded = run_crowded(module, routing, max(LEAST_CROWD, growth * len(routing.tokens)))
    except Exception as error:
        if is_out_of_memory(error):
            raise
        return f"it fails with only some of its experts ({type(error).__name__}: {one_line(error)})"
    if differs(total, expected):
        return "its output is not the sum of what each expert gives for each token on its own"
    if differs(crowded.amin(0), crowded.amax(0)):
        return "it drops tokens if many choose the same expert, as with a capacity limit"
    return ""


def differs(found: Any, expected: Tensor) -> bool:
    return bool((found - expected.double()).norm() > TOLERANCE * expected.double().norm())


def run_crowded(module: nn.Module, routing: Routing, copies: int) -> Tensor:
    """Send many copies of one token to a single expert. An untrained router is too even to reach a capacity limit."""
    row = int(routing.tokens.norm(dim=1).argmax())  # not padding
    tokens = routing.tokens[row].repeat(copies, 1)
    output: Tensor = module.forward(tokens, routing.indices.new_zeros(copies, 1), routing.weights.new_ones(copies, 1))
    return output


def is_routing(arguments: tuple[Any, ...], output: Any) -> bool:
    if len(arguments) != 3 or not all(isinstance(each, Tensor) and each.dim() == 2 for each in (*arguments, output)):
        return False
    tokens, indices, weights = arguments
    has_dtypes = (
        indices.dtype in (torch.int32, torch.int64) and tokens.is_floating_point() and weights.is_floating_point()
    )
    return bool(has_dtypes and indices.shape == weights.shape and len(tokens) == len(indices) == len(output))


def parts_of(count: int, workers: int) -> list[range]:
    size = ceil_div(count, workers)
    return [range(first, min(first + size, count)) for first in range(0, count, size)]


def run_part(module: nn.Module, routing: Routing, held: range) -> Tensor:
    shards = {id(p): p[held.start : held.stop] for p in module.parameters()}
    return run_experts(module, module.forward, routing, shards, held)
