"""The shared optimizer step is bitwise equal to an unshared one, with a fraction of the work and state per rank."""

from __future__ import annotations

import contextlib
import copy
import os
import signal
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import product
from pathlib import Path
from typing import Any

import pytest
import torch
from tests.support.reference import Odd, OddNet, Ragged, Regression, distance, train_reference
from tests.support.tasks import MaxNorm
from torch import Tensor, nn

import weft
from weft.comm.link import Link
from weft.comm.shm import Region, ShmLink, supported
from weft.config import COMMON_PART, Config, TaskRef
from weft.cost import all_reduce_bytes
from weft.engine.context import Context, Resume
from weft.engine.optimizers.elementwise_optimizers import ELEMENTWISE, PER_PARAMETER, is_per_element
from weft.engine.preflight.request import PreflightRequest
from weft.engine.preflight.trial import preflight
from weft.engine.training.loop import set_up, train
from weft.errors import ConfigError, Incompatible, TaskError
from weft.events import read_events
from weft.finished_run.difference import final_parameters
from weft.patterns.allreduce.facts import AllReduceFacts
from weft.patterns.allreduce.pattern import AllReduce
from weft.patterns.allreduce.shared_optimizer import SharedStepAllReduce, slice_state
from weft.storage.run_folder import RunFolder
from weft.testing.conformance import in_processes

multiprocess = pytest.mark.multiprocess
here = pytest.mark.skipif(supported() is not None, reason=f"{supported()}")
STEPS = 12

# -- elementwise optimizers

FLAGS: dict[str, list[dict[str, Any]]] = {
    "SGD": [{}, {"momentum": 0.9, "nesterov": True, "weight_decay": 0.1}, {"momentum": 0.9, "dampening": 0.1}],
    "Adam": [{"weight_decay": 0.1}, {"amsgrad": True}],
    "AdamW": [{"weight_decay": 0.1}, {"amsgrad": True}],
    "NAdam": [{"weight_decay": 0.1, "decoupled_weight_decay": True}],
    "RAdam": [{"weight_decay": 0.1, "decoupled_weight_decay": True}],
    "Adamax": [{"weight_decay": 0.1}],
    "RMSprop": [{"centered": True, "momentum": 0.9}],
    "Adagrad": [{"lr_decay": 0.1, "weight_decay": 0.1}],
    "Adadelta": [{"weight_decay": 0.1}],
    "ASGD": [{"t0": 3}],
    "Rprop": [{}],
}
FUSED = {"SGD", "Adam", "AdamW", "Adagrad"}


def variants() -> Iterator[Any]:
    """Yield each flag set with each implementation once. The other signs and dtypes go to the soak tier."""
    for kind in ELEMENTWISE:
        ways = [{"foreach": False}, {"foreach": True}, *([{"fused": True}] if kind.__name__ in FUSED else [])]
        for k, (flags, way) in enumerate(product(FLAGS[kind.__name__], ways)):
            for maximize, dtype in product((False, True), (torch.float32, torch.float64)):
                options = flags | way | {"maximize": maximize}
                regular = dtype is torch.float32 and maximize == bool(k % 2)
                marks = pytest.mark.soak if not regular else pytest.mark.full if k else ()
                yield pytest.param(kind, options, dtype, id=f"{kind.__name__}-{options}-{dtype}", marks=marks)


@pytest.mark.parametrize(("kind", "options", "dtype"), list(variants()))
def test_sliced_elementwise_step_equals_the_full_step(kind: Any, options: Any, dtype: torch.dtype) -> None:
    """Bitwise equal over 30 steps, with the state sliced after step 10. The sizes leave every kernel a remainder."""
    generator = torch.Generator().manual_seed(1)
    shapes = [(37, 11), (5,), (), (128, 64)]
    whole = [nn.Parameter(torch.randn(s, generator=generator, dtype=dtype)) for s in shapes]
    optimizer = kind(whole, lr=0.01, **options)

    def step(k: int, pieces: list[tuple[torch.optim.Optimizer, list[tuple[nn.Parameter, int, slice]]]]) -> None:
        grads = [torch.randn(s, generator=torch.Generator().manual_seed(k), dtype=dtype) for s in shapes]
        for one, params in pieces:
            for p, number, part in params:
                p.grad = grads[number].reshape(-1)[part].view(p.shape)
            one.step()

    everything = [(optimizer, [(p, number, slice(None)) for number, p in enumerate(whole)])]
    for k in range(10):
        step(k, everything)
    pieces = []
    for first, last in ((0, 192), (192, 1 << 20), (0, 0)):  # the third has nothing to do
        mine = [(number, slice(first, min(last, p.numel()))) for number, p in enumerate(whole)]
        params = [(nn.Parameter(whole[n].detach().reshape(-1)[part].clone()), n, part) for n, part in mine]
        params = [one for one in params if one[0].numel()]
        own = kind([{"params": [p for p, _, _ in params]}, {"params": []}], lr=0.01, **options)
        own.state.clear()
        for p, number, part in params:
            own.state[p] = copy.deepcopy(slice_state(optimizer.state[whole[number]], part))
        pieces.append((own, params))
    for k in range(10, 30):
        step(k, [*everything, *pieces])
    for own, params in pieces:
        for p, number, part in params:
            assert torch.equal(p, whole[number].detach().reshape(-1)[part])
            state = optimizer.state[whole[number]]
            for key, value in own.state[p].items():
                want = state[key].reshape(-1)[part] if is_per_element(key, value) else state[key]
                assert torch.equal(torch.as_tensor(value), torch.as_tensor(want)), key
                assert key in PER_PARAMETER or value is None or state[key].shape == whole[number].shape


# -- ranks with shared memory

HEAP = 4 << 20


class Uneven(Odd):
    """Odd without the sparse table: tied, frozen, sometimes unused and never used weights, two groups and a schedule."""

    def __init__(self, optimizer: str = "adamw") -> None:
        self.kind = optimizer

    def model(self) -> nn.Module:
        model = OddNet()
        model.table = nn.Embedding(12, 4)
        model.scale = nn.Parameter(torch.ones(()))
        return model

    def optimizer(self, params: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
        params = list(params)
        groups = [{"params": params[::2]}, {"params": params[1::2], "weight_decay": 0.1, "lr": 0.005}]
        if self.kind == "sgd":
            return torch.optim.SGD(groups, lr=0.02, momentum=0.9, fused=True)
        return torch.optim.AdamW(groups, lr=0.01, weight_decay=0.0, amsgrad=True)

    def schedule(self, optimizer: torch.optim.Optimizer, total_steps: int) -> Any:
        return torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, total_steps)


class Normed(Regression):
    def model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.Linear(8, 1))


TASKS: dict[str, tuple[Callable[[], weft.Task], int]] = {
    "uneven-adamw": (lambda: Uneven(), 17),
    "uneven-sgd": (lambda: Uneven("sgd"), 17),
    "normed": (lambda: Normed(), 24),
}


def in_ranks(
    task: weft.Task,
    world: int,
    batch: int,
    pattern: AllReduce,
    *,
    steps: int = STEPS,
    until: int = STEPS,
    resume: Resume | None = None,
    dtype: str = "float64",
    slow_rank: int | None = None,
) -> list[Any]:
    """Return per rank: (what rank 0 saves after ``until`` steps, meta, bytes sent, bytes planned)."""
    config = Config(
        task=TaskRef("none"), pattern="allreduce", workers=world, batch=batch, steps=steps, dtype=dtype, seed=3
    )
    facts = preflight(PreflightRequest(task, pattern, config))
    planned = pattern.costs.traffic(facts, config, lambda n, w: all_reduce_bytes("shm", n, w), "shm")
    group = pattern.groups(facts, world)[0]

    def fn(link: Link) -> Any:
        if link.rank == slow_rank:
            step = torch.optim.AdamW.step
            torch.optim.AdamW.step = lambda self: (time.sleep(0.02), step(self))[1]  # in this process alone
        ctx = Context(
            task=task,
            pattern=pattern,
            config=config,
            facts=facts,
            rank=link.rank,
            world=world,
            total_steps=steps,
            device=torch.device("cpu"),
            link=link,
            stop_requested=lambda: False,
            resume=resume,
        )
        sent = 0
        for point in train(ctx):
            sent += point.report.bytes_sent
            if slow_rank is None:  # an evaluation would also act as a barrier
                point.evaluate()  # at any safe point, and it changes nothing
            if point.version == until:
                return copy.deepcopy(point.parts()), point.meta() | {"step": until}, sent
        raise AssertionError

    run = in_processes(
        connect=lambda rank, w, region, deadline_s: ShmLink(region, rank, deadline_s),
        prepare=lambda w: Region.create(w, group.nbytes + HEAP),
        clean_up=lambda region: region.close(),
    )
    got = [outcome.get() for outcome in run(world)(fn)]
    return [(*one, planned[0].bytes_per_step if planned else 0) for one in got]


def saved(outcomes: list[Any]) -> Mapping[str, Any]:
    return outcomes[0][0][COMMON_PART]


def parameters(outcomes: list[Any]) -> dict[str, Tensor]:
    return {n: t for n, t in saved(outcomes)["model"].items() if t.is_floating_point()}


def assert_equal(a: Any, b: Any, path: str = "") -> None:
    """Bit for bit, names and order of groups included."""
    assert type(a) is type(b), path
    if isinstance(a, Mapping):
        assert set(a) == set(b), (path, set(a) ^ set(b))
        for key in a:
            assert_equal(a[key], b[key], f"{path}.{key}")
    elif isinstance(a, list | tuple):
        assert len(a) == len(b), path
        for k, (x, y) in enumerate(zip(a, b, strict=True)):
            assert_equal(x, y, f"{path}[{k}]")
    elif isinstance(a, Tensor):
        assert (a.dtype, a.shape) == (b.dtype, b.shape), path
        assert torch.equal(a, b), (path, (a - b).abs().max())
    else:
        assert a == b, path


@here
@multiprocess
@pytest.mark.parametrize(
    ("name", "world", "dtype"), [("uneven-adamw", 3, "float32"), ("uneven-sgd", 4, "float64"), ("normed", 2, "float32")]
)
def test_shared_step_is_bitwise_equal_to_unshared(name: str, world: int, dtype: str) -> None:
    """Parameters, buffers, optimizer state and schedule, as rank 0 saves them."""
    make, batch = TASKS[name]
    shared = in_ranks(make(), world, batch, AllReduce(), dtype=dtype)
    alone = in_ranks(make(), world, batch, AllReduce(shared_step="off"), dtype=dtype)
    for part in ("model", "optimizer", "schedule"):
        assert_equal(saved(shared)[part], saved(alone)[part], part)


@pytest.mark.smoke
@here
@multiprocess
def test_equals_one_process_on_the_global_batch() -> None:
    """Cover uneven token counts, gradient accumulation, and clipping by the norm over all ranks' slices."""
    truth, unclipped = (
        train_reference(Ragged("adamw"), steps=STEPS, batch=10, run_seed=3, clip=clip) for clip in (0.05, None)
    )
    assert distance(truth, unclipped) > 1e-6
    shared = in_ranks(Ragged("adamw"), 3, 10, AllReduce(shared_step="on", clip_norm=0.05, accumulate=3))
    assert distance(parameters(shared), truth) <= 1e-9


@here
@multiprocess
def test_no_rank_continues_before_all_have_stepped() -> None:
    truth = in_ranks(Ragged("adamw"), 3, 10, AllReduce(shared_step="off"))
    slowed = in_ranks(Ragged("adamw"), 3, 10, AllReduce(), slow_rank=2)
    assert_equal(saved(slowed)["model"], saved(truth)["model"])


@here
@multiprocess
def test_counted_bytes_are_the_planned_ones() -> None:
    """Sums over all ranks. Evaluations are excluded, because their bytes count toward the next step."""
    outcomes = in_ranks(Regression(), 3, 24, AllReduce(clip_norm=0.05), until=1)
    assert sum(o[2] for o in outcomes) == pytest.approx(
        3 * outcomes[0][3], rel=0.1
    )  # slices are aligned to cache lines


def resume_from(outcomes: list[Any]) -> Resume:
    parts, meta, *_ = outcomes[0]
    return Resume(meta["step"], len(outcomes), parts, meta)


@pytest.mark.smoke
@here
@multiprocess
def test_resume_is_bit_exact_when_sharing_is_switched_off_and_on() -> None:
    shared, unshared = AllReduce(shared_step="on"), AllReduce(shared_step="off")
    first = in_ranks(Uneven(), 2, 17, shared, until=5)
    second = in_ranks(Uneven(), 2, 17, unshared, until=8, resume=resume_from(first))
    third = in_ranks(Uneven(), 2, 17, shared, resume=resume_from(second))
    uninterrupted = in_ranks(Uneven(), 2, 17, unshared)
    for part in ("model", "optimizer", "schedule"):
        assert_equal(saved(third)[part], saved(uninterrupted)[part], part)


@here
@multiprocess
def test_resume_with_another_world_size_equals_one_process() -> None:
    first = in_ranks(Uneven(), 3, 17, AllReduce(), until=5)
    second = in_ranks(Uneven(), 2, 17, AllReduce(), resume=resume_from(first))
    assert distance(parameters(second), train_reference(Uneven(), steps=STEPS, batch=17, run_seed=3)) <= 1e-9


@pytest.mark.smoke
@here
@multiprocess
def test_each_rank_keeps_its_part_of_the_state_and_no_parameters() -> None:
    def fn(link: Link) -> Any:
        params = sum(p.numel() for p in exchange_of(link).replica.params.values())
        state = exchange_of(link).replica.optimizer.state
        return params, sum(t.numel() for s in state.values() for k, t in s.items() if is_per_element(k, t))

    def exchange_of(link: Link) -> SharedStepAllReduce:
        if not made:
            ctx = Context(
                task, pattern, config, facts, link.rank, 2, 5, torch.device("cpu"), link, stop_requested=lambda: False
            )
            _, exchange = set_up(ctx)
            assert isinstance(exchange, SharedStepAllReduce)
            exchange.replica.apply(exchange.gradients(exchange.replica.gradients()))
            exchange.after_step(1)
            starts = {p.data_ptr() for p in exchange.replica.params.values()}
            assert all(
                exchange.flat.shared.data_ptr() <= at < exchange.flat.shared.data_ptr() + 10_000 for at in starts
            )
            made.append(exchange)
        return made[0]

    made: list[SharedStepAllReduce] = []
    task, pattern = Regression("adamw"), AllReduce()
    config = Config(task=TaskRef("none"), pattern="allreduce", workers=2, batch=24, steps=5)
    facts = preflight(PreflightRequest(task, pattern, config))
    run = in_processes(
        connect=lambda rank, w, region, deadline_s: ShmLink(region, rank, deadline_s),
        prepare=lambda w: Region.create(w, HEAP),
        clean_up=lambda region: region.close(),
    )
    got = [outcome.get() for outcome in run(2)(fn)]
    assert sum(state for _, state in got) == 2 * got[0][0]  # two moments per element
    assert all(abs(state - got[0][0]) <= 32 for _, state in got)
    assert pattern.costs.worker_memory(facts, 2, "shm")["optimizer"] == facts.optimizer.state_bytes // 2


class Diverges(Regression):
    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        self.calls = getattr(self, "calls", 0) + 1
        return super().loss(model, batch) * (float("nan") if self.calls > 4 else 1.0)


@here
@multiprocess
def test_a_nan_loss_updates_nothing() -> None:
    with pytest.raises(TaskError, match="no update was made"):
        in_ranks(Diverges(), 2, 24, AllReduce())


# -- unsupported configurations


class Clamps(Regression):
    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        next(iter(model.parameters())).data.clamp_(-0.1, 0.1)
        return super().loss(model, batch)


class WritesLate(Regression):
    """A task whose ``method`` writes to a parameter in every call, from the third call in a process onward."""

    def __init__(self, method: str) -> None:
        super().__init__()
        self.method, self.calls = method, 0

    def scaled(self, method: str, model: nn.Module) -> None:
        self.calls += method == self.method
        if method != self.method or self.calls < 3:
            return
        next(model.parameters()).detach().mul_(2).div_(2)

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        if model.training:
            self.scaled("loss", model)
        return super().loss(model, batch)

    def evaluate(self, model: nn.Module, batch: Any) -> dict[str, Any]:
        self.scaled("evaluate", model)
        return super().evaluate(model, batch)


class Swaps(Regression):
    """Evaluates with other parameters, as weight averaging does, and then restores the trained ones."""

    def evaluate(self, model: nn.Module, batch: Any) -> dict[str, Any]:
        kept = copy.deepcopy(model.state_dict())
        model.load_state_dict({n: t / 2 for n, t in kept.items()})
        result = super().evaluate(model, batch)
        model.load_state_dict(kept)
        return result


class Hooked(Regression):
    def optimizer(self, params: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
        optimizer = super().optimizer(params)
        optimizer.register_step_post_hook(lambda *_: None)
        return optimizer


class MySGD(torch.optim.SGD):
    pass


class Subclassed(Regression):
    def optimizer(self, params: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
        return MySGD(params, lr=0.1)


class HalvingAtTheEnd(torch.optim.lr_scheduler.LambdaLR):
    def step(self, epoch: int | None = None) -> None:
        super().step(epoch)
        if self.last_epoch == 5:
            for p in self.optimizer.param_groups[0]["params"]:
                p.data.div_(2)


class Scheduled(Regression):
    """Has a schedule that writes to parameters, like one that swaps in averaged weights at the end."""

    def schedule(self, optimizer: torch.optim.Optimizer, steps: int) -> Any:
        return HalvingAtTheEnd(optimizer, lambda step: 1.0)


class Overlapping(Regression):
    def model(self) -> nn.Module:
        model = nn.Sequential(nn.Linear(6, 16), nn.Tanh(), nn.Linear(16, 1))
        model[2].bias.data = model[0].weight.data.view(-1)[:1]
        return model


@pytest.mark.parametrize(
    ("task", "why"),
    [
        (Clamps(), "Clamps.loss writes to parameter 0.weight"),
        (MaxNorm(), "MaxNorm.loss writes to parameter 0.weight"),
        (Swaps(), "Swaps.evaluate writes to parameter 0.weight"),
        (Hooked(), "SGD has hooks"),
        (Subclassed(), "MySGD is not known to be elementwise, unlike PyTorch's SGD, Adam, "),
        (Odd(), "some gradients are sparse"),
        (Scheduled(), "HalvingAtTheEnd has a custom step"),
        (Overlapping(), "parameter 2.bias is a view of a larger tensor"),
    ],
    ids=lambda value: type(value).__name__ if isinstance(value, weft.Task) else "",
)
def test_an_incompatible_task_disables_the_shared_step(task: weft.Task, why: str) -> None:
    config = Config(task=TaskRef("none"), pattern="allreduce", workers=2, batch=16, steps=5)
    facts = preflight(PreflightRequest(task, AllReduce(), config))
    assert AllReduceFacts.of(facts).why_not_shared_step.startswith(why)
    assert why in AllReduce().resolver.choices(facts, config, "shm")["shared_step"]
    with pytest.raises(Incompatible, match=f"shared_step=on is not supported here: {why}"):
        AllReduce(shared_step="on").resolver.choices(facts, config, "shm")


@pytest.mark.parametrize(
    ("transport", "cluster", "compress", "end"),
    [
        ("tcp", "local", "none", "no shared memory. Use --link shm, or leave it at auto"),
        ("inproc", "inprocess", "none", "no shared memory. Use --cluster local, or leave it at auto"),
        ("gloo", "torchrun", "none", "no shared memory. Leave it at auto"),
        ("nccl", "local", "none", "no shared memory. Leave it at auto"),
        ("shm", "local", "int8", "averages the gradients itself. Leave it at auto"),
    ],
)
def test_unsupported_link_or_compression_is_rejected(transport: str, cluster: str, compress: str, end: str) -> None:
    """The error suggests a remedy that fits the configuration."""
    config = Config(task=TaskRef("none"), pattern="allreduce", workers=2, batch=16, steps=5, cluster=cluster)
    facts = preflight(PreflightRequest(Regression(), AllReduce(), config))
    assert AllReduce(compress=compress).why_not_shared(facts, 2, transport)
    with pytest.raises(Incompatible, match=f"shared_step=on is not supported here: .*{end}"):
        AllReduce(compress=compress, shared_step="on").resolver.choices(facts, config, transport)


def test_shared_step_with_one_worker_gives_a_note() -> None:
    config = Config(task=TaskRef("none"), pattern="allreduce", workers=1, batch=16, steps=5)
    pattern = AllReduce(shared_step="on")
    facts = preflight(PreflightRequest(Regression(), pattern, config))
    assert pattern.resolver.choices(facts, config, "none") == {}
    assert pattern.notes(facts, config) == ["shared_step=on has no effect with one worker."]


@here
@multiprocess
def test_embedding_with_max_norm_equals_one_process() -> None:
    truth = train_reference(MaxNorm(), steps=STEPS, batch=64, run_seed=3)
    assert truth["0.weight"].norm(dim=1).max() > 0.3, "some are cut"
    assert distance(parameters(in_ranks(MaxNorm(), 3, 64, AllReduce())), truth) <= 1e-9


@here
@multiprocess
@pytest.mark.parametrize("method", ["loss", "evaluate"])
def test_a_late_write_to_shared_parameters_raises(method: str) -> None:
    task = WritesLate(method)
    told = f"WritesLate.{method} wrote to parameter '0.weight' .*Use -o shared_step=off"
    with pytest.raises(TaskError, match=told):
        in_ranks(task, 2, 24, AllReduce())
    task.calls = 0
    in_ranks(task, 2, 24, AllReduce(shared_step="off"))


def test_local_sgd_and_invalid_values_reject_shared_step() -> None:
    with pytest.raises(Incompatible, match="Remove the option"):
        weft.LocalSGD(within=AllReduce(shared_step="on"))
    with pytest.raises(ConfigError, match="shared_step"):
        weft.run(Regression(), pattern="allreduce", pattern_options={"shared_step": "perhaps"}, cluster="inprocess")


# -- end-to-end runs


class KilledInTheStep(Uneven):
    """Kills one worker, once, after its part of step 8 and before all ranks have stepped."""

    def __init__(self, mark: Path) -> None:
        super().__init__()
        self.mark = mark

    def schedule(self, optimizer: torch.optim.Optimizer, total_steps: int) -> Any:
        def scale(step: int) -> float:
            if step == 8:
                with contextlib.suppress(FileExistsError):
                    self.mark.touch(exist_ok=False)
                    os.kill(os.getpid(), signal.SIGKILL)
            return 1 - step / total_steps

        return torch.optim.lr_scheduler.LambdaLR(optimizer, scale)


class Undisturbed(KilledInTheStep):
    def __init__(self) -> None:
        super().__init__(Path("/"))  # where no file can be made


@here
@multiprocess
def test_a_worker_killed_within_the_step_is_restarted(tmp_path: Path) -> None:
    """No rank continues with half-updated parameters. All restart from the checkpoint and match an undisturbed run."""
    settings = {
        "workers": 2,
        "steps": STEPS,
        "batch": 17,
        "dtype": "float64",
        "seed": 3,
        "save_every": 5,
        "restarts": 1,
    }
    weft.run(KilledInTheStep(tmp_path / "mark"), run_dir=tmp_path / "run", **settings)
    assert (tmp_path / "mark").exists()
    assert "parameters are in shared memory" in (tmp_path / "run" / "plan.json").read_text()
    assert [e.kind for e in read_events(RunFolder(tmp_path / "run").events) if e.kind == "restarted"]
    truth = in_ranks(Undisturbed(), 2, 17, AllReduce(shared_step="off"))
    assert_equal(final_parameters(tmp_path / "run"), parameters(truth))
