"""The server's model and its preflight, neither of which needs any data."""

from __future__ import annotations

import inspect
from pathlib import Path

import torch
from torch import nn

from weft.comm.identity import Identity, read_roster
from weft.config import Config
from weft.engine.facts import BufferFact, Casting, Facts, ModelFacts, ParamFact, TaskFacts
from weft.engine.inspection.fingerprints import GOLDEN, sampled
from weft.engine.machines import Machines
from weft.engine.metric_goals import KNOWN_GOALS, goals_of
from weft.engine.model.batch_placement import enter_training, place_model
from weft.engine.optimizers.combined_optimizer import build_optimizer
from weft.engine.optimizers.epoch_schedule import scheduler_of
from weft.engine.optimizers.hyperparameters import record_hyperparameters
from weft.engine.optimizers.schedule_steps import ROUNDS
from weft.engine.preflight.learning_rates import RunLength, forecast_rates, largest_rate
from weft.engine.preflight.model import check_lazy, check_real, trainable
from weft.engine.preflight.optimizer import check_optimizer, check_schedule, monitored_metric
from weft.engine.preflight.schedule_state import find_schedule_state
from weft.engine.task_setup import seed_model
from weft.errors import ConfigError, TaskError
from weft.job.task_digest import MAIN
from weft.job.validation import join_address
from weft.patterns.federated.deployed import DeployedFederated, quorum_of
from weft.patterns.federated.facts import FederatedFacts, NoisePlan
from weft.resilience.scoreboard import KEEP_BEST, STOP_EARLY, parse_criterion
from weft.sites.messages import TensorInfo
from weft.task import Parameters, Task
from weft.task_support.progress import set_progress
from weft.tasks.identity import identity_of
from weft.utils.digests import hex_digest
from weft.utils.dtype_names import dtype_name
from weft.utils.manual_pages import with_page


def make_model(task: Task, seed: int, dtype: str) -> nn.Module:
    """Build the task's model on the CPU with the same initial values as a simulation, but without calling ``data``."""
    seed_model(seed)
    name = type(task).__name__
    try:
        model = task.model()
    except AttributeError as error:
        raise TaskError(
            f"{name}.model failed on the server: {error}. The server has no data and never calls data(), so model() "
            "must not depend on it. Make values such as the number of features options of the task."
        ) from error
    if not isinstance(model, nn.Module):
        raise TaskError(f"{name}.model returned {type(model).__name__}. Return a torch.nn.Module.")
    check_lazy(model, name)
    check_real(model, name, "weft serve", "Train it with weft run")
    if dtype != "auto":
        return place_model(model, None, Casting(dtype=dtype))
    enter_training(model)
    return model


def describe_task(task: Task) -> str:
    """Return a built-in task's identity, or else the class name and a digest of its file without trailing spaces."""
    identity = identity_of(task)
    if identity:
        return identity
    try:
        text = Path(inspect.getfile(type(task))).read_text("utf-8-sig", "replace")
    except (OSError, TypeError):
        raise ConfigError("Sites compare the source of their task, so the task must be defined in a file.") from None
    lines = [line.rstrip() for line in MAIN.sub("", text).strip().splitlines()]
    return f"{type(task).__name__} {hex_digest(chr(10).join(lines), 32)}"


def describe_model(model: nn.Module) -> dict[str, TensorInfo]:
    return {name: _describe_tensor(t) for name, t in (*model.named_parameters(), *model.named_buffers())}


def _describe_tensor(tensor: torch.Tensor) -> TensorInfo:
    values = sampled(tensor.detach()).cpu().flatten().real.double().nan_to_num(posinf=1e9, neginf=-1e9)
    values = values * (1 + torch.arange(len(values), dtype=torch.float64) * GOLDEN % 1)  # so that order matters
    sums = float(values.sum()), float(values.abs().sum())
    return TensorInfo(tuple(tensor.shape), dtype_name(tensor.dtype), tensor.requires_grad, *sums)


def describe_layers(model: nn.Module, optimizer: torch.optim.Optimizer) -> str:
    """Return a digest of what task options commonly change besides tensors, such as dropout or the optimizer."""
    layers = [(type(m).__name__, m.extra_repr() * type(m).__module__.startswith("torch.")) for m in model.modules()]
    return hex_digest(repr([layers, type(optimizer).__name__, len(optimizer.param_groups)]))


def expected_goals(task: Task, config: Config) -> dict[str, str]:
    """Return the goals of the declared metrics. The server knows only the validation sets that the run monitors."""
    criteria = [parse_criterion(KEEP_BEST, config.keep_best), parse_criterion(STOP_EARLY, config.stop_early)]
    monitored = [task.schedule_metric, *(criterion.metric for criterion in criteria if criterion)]
    sets = {metric: metric.partition("/")[0] for metric in monitored if "/" in metric}
    return goals_of(task, [*task.metric_goals, *KNOWN_GOALS, *sets], sets.values())


def facts_without_data(task: Task, pattern: DeployedFederated, config: Config) -> Facts:
    """Check the server's keys and the task's model, optimizer and scheduler. Each site checks the rest on its data."""
    join_address(pattern.sites.listen)
    sites = list(read_roster(Path(pattern.sites.roster), Identity.read(Path(pattern.sites.key)).party))
    quorum_of(pattern, len(sites), pattern.sites.quorum)
    name = type(task).__name__
    set_progress(task, total_steps=pattern.rounds, total_epochs=pattern.rounds)
    model = make_model(task, config.seed, config.dtype)
    params = trainable(model, name)
    optimizer = build_optimizer(task, Parameters(params))
    check_optimizer(optimizer, params, name)
    check_schedule(schedule := task.schedule(optimizer, pattern.rounds), name)
    goals = expected_goals(task, config)
    mode = schedule.mode if isinstance(schedule, torch.optim.lr_scheduler.ReduceLROnPlateau) else ""
    noise = []
    if pattern.privacy.level == "client":
        mechanism = pattern.privacy.budget.calibrate(pattern.client_rate(len(sites)), pattern.rounds)
        noise = [NoisePlan(*mechanism, pattern.rounds)]
    length = RunLength(pattern.rounds, ROUNDS)
    schedule_state = find_schedule_state(task, Parameters(params), length, scheduler_of(schedule))
    rates, warning = forecast_rates(task, Parameters(params), length, scheduler_of(schedule), largest_rate(optimizer))
    facts = Facts(
        model=ModelFacts(
            params=[
                ParamFact(n, tuple(p.shape), dtype_name(p.dtype), p.nbytes, n in params, False)
                for n, p in model.named_parameters()
            ],
            buffers=[BufferFact(n, dtype_name(b.dtype), b.nbytes, False) for n, b in model.named_buffers()],
            casting=Casting(dtype=dtype_name(next(iter(params.values())).dtype)),
        ),
        machines=Machines(why_device="the server only aggregates"),
        task=TaskFacts(
            metric_goals=goals,
            schedule_metric=monitored_metric(task, mode, goals),
            learning_rate=rates,
            schedule_state=schedule_state,
            record=record_hyperparameters(optimizer, schedule),
        ),
    )
    if warning:
        facts = facts.with_warnings(with_page(warning, "recipes"))
    return facts.with_family(FederatedFacts(sites=sites, noise=noise))
