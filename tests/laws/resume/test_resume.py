"""Resume: bit-exact with the same layout, and equal to one process after a change of pattern or world size."""

from __future__ import annotations

import json
import shutil
from collections.abc import Collection
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file, load_model
from tests.support.facts import limit_free_memory
from tests.support.patterns.parameter_server import WithAdafactor
from tests.support.patterns.split import Compressible, Split, SplitNet, WithDropout
from tests.support.reference import Augmented, Regression, distance, seed, train_local_sgd, train_reference
from tests.support.state_equality import assert_same
from tests.support.tasks import Deep
from tests.support.tiers import rest_full
from tests.support.training import table_row
from torch import Tensor, nn

import weft
from weft import (
    AllReduce,
    Federated,
    Gossip,
    LocalSGD,
    Mesh,
    Outer,
    ParameterServer,
    Personal,
    Pipeline,
    Server,
    Sharded,
)
from weft.data.sampler import Sampler
from weft.data.seeding import key_int
from weft.driver.request import make_config
from weft.driver.resume_request import with_pattern
from weft.engine.pattern import Pattern
from weft.errors import CheckpointError, ConfigError, Incompatible, MemberFailed, UnknownName
from weft.events import read_events
from weft.finished_run.difference import diff_runs, final_parameters
from weft.patterns import registry
from weft.patterns.model_parallel.base import SplitPattern
from weft.report.html import write_report
from weft.storage.run_folder import RunFolder
from weft.testing import kill, raise_error

pytestmark = pytest.mark.usefixtures("split_finely")

EQUAL = 1e-9
SLOWMO = Outer.presets["slowmo"]
STEPS, SAVED = 8, 4  # only full batches, which divide evenly among the workers
JOB: dict[str, Any] = {
    "dtype": "float64",
    "batch": 24,
    "steps": STEPS,
    "seed": 3,
    "save_every": SAVED,
    "eval_every": SAVED,
    "cluster": "local",
}


#: Patterns and world sizes that equal one process. Each resumes from a checkpoint of the one before it. One cycle is
#: enough, because every layout saves the state that a single process would have.
LAYOUTS: dict[str, tuple[Pattern, int]] = {
    "one": (AllReduce(), 1),
    "sharded x tensor": (Mesh(sharded=2, tensor=2), 4),
    "allreduce-3": (AllReduce(shared_step="off"), 3),
    "data x pipeline": (Mesh(data=2, pipeline=2), 4),
    "pipeline x data": (Mesh(data=2, pipeline=2, outermost="pipeline"), 4),
    "tensor-2": (weft.Tensor(), 2),
    "sharded-4": (Sharded(replicas=2), 4),
    "sharded-2": (Sharded(), 2),
    "ps-3": (ParameterServer(servers=2), 3),
    "pipeline-2": (Pipeline(), 2),
    "tensor x pipeline": (Mesh(tensor=2, pipeline=2), 4),
}
#: A second cycle, in threads. Local SGD and gossip equal one process only if the optimizer is linear in the gradients.
SGD_LAYOUTS: dict[str, tuple[Pattern, int]] = {
    "allreduce-2": (AllReduce(), 2),
    "ps-4": (ParameterServer(servers=3), 4),
    "localsgd-2": (LocalSGD(every=1), 2),
    "gossip-3": (Gossip(graph="complete"), 3),
    "islands-4": (LocalSGD(every=1, island=2), 4),
    "clipped-3": (AllReduce(clip_norm=1e6), 3),
}
ALL = LAYOUTS | SGD_LAYOUTS


def stop(run_dir: Path, pattern: Pattern, workers: int, task: weft.Task, at: int = SAVED + 2, **settings: Any) -> None:
    faults = [raise_error(rank, step=at) for rank in range(workers)]  # under ps, any survivor would continue
    with pytest.raises(MemberFailed, match="Raised by the injected"):
        weft.run(task, pattern, workers=workers, run_dir=run_dir, faults=faults, **JOB | settings)
    assert len(list((run_dir / "checkpoints").iterdir())) == 1


def notes_of(run_dir: Path) -> str:
    return "".join(f"{note}\n" for note in json.loads((run_dir / "plan.json").read_text())["notes"])


# -- the same layout

DILOCO = Outer.presets["diloco"]
NOISY, DROPOUT, LARGE = Augmented("adamw"), WithDropout("adamw"), Compressible("adamw")
#: Five steps follow the checkpoint, and an epoch ends among them.
EXACT: dict[str, Any] = {"dtype": "float32", "batch": 24, "steps": 11, "seed": 3, "save_every": 6}


def row(name: str, tier: str, task: weft.Task, pattern: Pattern, workers: int, how: str = "rewind") -> Any:
    """Return a row of the exact-resume table. ``how`` selects the interruption.

    "rewind" deletes the last checkpoint of a finished run, which saves one run. "kill" kills a worker and calls
    ``weft.resume``. "restart" kills a worker and lets the run restart itself.
    """
    in_threads = how == "rewind" and not isinstance(pattern, SplitPattern)
    cluster = "inprocess" if in_threads else "local"
    settings: dict[str, Any] = {"workers": workers, "cluster": cluster}
    if isinstance(pattern, Federated):
        settings["steps"] = None  # its rounds set the length of the run
    return table_row(name, tier, task, pattern, settings, how, cluster=cluster)


def federated(**options: Any) -> Federated:
    return Federated(clients=7, rounds=EXACT["steps"], sample=4, stack="off", **options)


# fmt: off
SAME_LAYOUT = [
    row("allreduce", "smoke", NOISY, AllReduce(), 2),
    row("allreduce-topk", "smoke", NOISY, AllReduce(compress="topk:0.1"), 2),
    row("allreduce-powersgd", "full", NOISY, AllReduce(compress="powersgd:1"), 2),
    row("allreduce-topk-restart", "full", Compressible(), AllReduce(compress="topk:0.01"), 2, "restart"),
    row("localsgd-diloco-sign", "smoke", NOISY, LocalSGD(every=4, outer=DILOCO, compress="sign"), 2),
    row("localsgd-post-local", "full", NOISY, LocalSGD(every=3, start=7), 2),
    row("localsgd-islands-restart", "full", NOISY, LocalSGD(every=3, island=2, outer=DILOCO), 4, "restart"),
    row("gossip-tracking", "smoke", NOISY, Gossip(graph="one-peer", rule="tracking"), 3),
    row("gossip-int8-diloco", "smoke", NOISY, Gossip(graph="ring", compress="int8", every=2, outer=DILOCO), 4),
    *(row(f"gossip-{rule}", "full", NOISY, Gossip(graph="ring", rule=rule), 4) for rule in ("atc", "dpsgd", "push-sum")),
    row("federated-scaffold-adam", "smoke", Regression("plain"), federated(control=True, server=Server.presets["adam"]), 2),
    row("federated-topk-ditto", "smoke", Regression("plain"), federated(compress="topk:0.1", personal=Personal("ditto")), 1),
    row("federated-restart", "full", Regression("plain"), federated(control=True, server=Server.presets["yogi"]), 2, "restart"),
    row("ps", "smoke", NOISY, ParameterServer(servers=2), 2),
    row("ps-adafactor", "full", WithAdafactor(), ParameterServer(servers=2), 2),
    row("sharded", "smoke", Deep("adamw"), Sharded(), 2),
    row("sharded-replicas-topk-kill", "full", LARGE, Sharded(replicas=2, compress="topk:0.05"), 4, "kill"),
    row("tensor", "smoke", DROPOUT, weft.Tensor(), 2),
    row("pipeline", "smoke", DROPOUT, Pipeline(schedule="1f1b", microbatches=2), 2),
    row("mesh-data-sign", "smoke", LARGE, Mesh(data=2, compress="sign"), 2),
    row("mesh-data-tensor-powersgd", "full", LARGE, Mesh(data=2, tensor=2, compress="powersgd:2"), 4),
    row("mesh-data-pipeline-sign", "full", LARGE, Mesh(data=2, pipeline=2, schedule="1f1b", compress="sign"), 4),
    row("mesh-pipeline-data-topk-kill", "full", LARGE, Mesh(data=2, pipeline=2, outermost="pipeline", schedule="1f1b", compress="topk:0.05"), 4, "kill"),
    # The schedule is fixed, because separate runs could choose different ones and so sum in a different order.
    row("mesh-tensor-pipeline-kill", "full", DROPOUT, Mesh(tensor=2, pipeline=2, schedule="1f1b"), 4, "kill"),
]
# fmt: on


@pytest.mark.usefixtures("everything_is_large")
@pytest.mark.parametrize(("task", "pattern", "settings", "how"), SAME_LAYOUT)
def test_resume_is_bit_exact(
    tmp_path: Path, task: weft.Task, pattern: Pattern, settings: dict[str, Any], how: str
) -> None:
    run_dir, settings = tmp_path / "run", EXACT | settings
    expected = weft.run(task, pattern, run_dir=tmp_path / "uninterrupted", **settings)
    faults = [kill(rank=1, step=10)]
    if how == "restart":
        result = weft.run(task, pattern, run_dir=run_dir, faults=faults, restarts=1, **settings)
    else:
        if how == "kill":
            with pytest.raises(MemberFailed, match=r"Worker 1 failed after step \d+: killed by SIGKILL"):
                weft.run(task, pattern, run_dir=run_dir, faults=faults, **settings)
        else:
            shutil.copytree(expected.run_dir, run_dir)
            shutil.rmtree(max(RunFolder(run_dir).checkpoints.iterdir()))
            (run_dir / "result.json").unlink()
        result = weft.resume(run_dir, task=task)

    events = list(read_events(run_dir / "events.jsonl"))
    kind, key = ("restarted", "from_step") if how == "restart" else ("resumed", "step")
    assert [e.values[key] for e in events if e.kind == kind] == [EXACT["save_every"]]
    assert_same(final_parameters(run_dir), final_parameters(expected.run_dir))
    assert (result.steps, result.loss, result.metrics) == (EXACT["steps"], expected.loss, expected.metrics)
    assert "dropped" not in notes_of(run_dir)


def test_every_pattern_has_an_exact_resume_in_the_smoke_tier() -> None:
    covered = {case.values[1].name for case in SAME_LAYOUT if pytest.mark.smoke in case.marks}
    assert covered == set(registry.PATTERNS)


# -- another layout


def cycle(layouts: Collection[str], optimizer: str, cluster: str, smoke: Collection[str]) -> list[Any]:
    """Return a row from each layout to the next. Rows that start from a layout in ``smoke`` are in that tier."""
    return [
        table_row(f"{a} to {b}", "smoke" if a in smoke else "full", a, b, optimizer, cluster, cluster=cluster)
        for a, b in pairwise([*layouts, next(iter(layouts))])
    ]


@pytest.mark.parametrize(
    ("before", "after", "optimizer", "cluster"),
    [
        *cycle(LAYOUTS, "adamw", "local", smoke=["sharded-2"]),
        *cycle(SGD_LAYOUTS, "sgd", "inprocess", smoke=["localsgd-2"]),
    ],
)
def test_resume_with_another_layout_equals_one_process(
    tmp_path: Path, before: str, after: str, optimizer: str, cluster: str
) -> None:
    run_dir, task = tmp_path / "run", Split(optimizer)
    stop(run_dir, *ALL[before], task, cluster=cluster)
    assert_export_loads_in_plain_torch(run_dir)
    pattern, workers = ALL[after]
    result = weft.resume(run_dir, task=task, pattern=pattern, workers=workers)
    assert (result.steps, result.world) == (STEPS, workers)
    assert distance(final_parameters(run_dir), train_reference(task, steps=STEPS, batch=24, run_seed=3)) <= EQUAL
    assert RunFolder(run_dir).config().pattern == pattern.name


def assert_export_loads_in_plain_torch(run_dir: Path) -> None:
    """Check that both export formats reproduce the validation loss that the stopped run reported."""
    (reported,) = [e.values["loss"] for e in read_events(run_dir / "events.jsonl") if e.kind == "eval"]
    done = weft.export(run_dir)
    assert (done.path, done.step) == (run_dir / "model.safetensors", SAVED)
    assert "last.weight" not in load_file(done.path), "stored once"
    task, model, same = Split(), SplitNet().double(), SplitNet().double()
    load_model(model, done.path)
    same.load_state_dict(torch.load(weft.export(run_dir, "torch").path))
    seed(key_int(JOB["seed"], "data"))
    _, held_out = task.data()
    batch = [torch.stack(each).double() for each in zip(*held_out, strict=True)]
    for each in (model, same):
        assert each.last.weight is each.first.weight
        assert task.loss(each, batch).item() == pytest.approx(reported, rel=1e-12)


# -- pattern-specific state (in threads, so without model parallelism)


#: Sends all elements of small tensors and leaves no residual, but still applies momentum before compression.
FULL_RATE = AllReduce(compress="topk:0.999999:full")
INPROCESS: dict[str, Any] = {"cluster": "inprocess"}


def train_with_momentum_before(taken: Collection[int]) -> dict[str, Tensor]:
    """Train with AdamW in one process, and apply the momentum before the optimizer in the steps ``taken``.

    In those steps, the second moment is computed from the averaged gradient.
    """
    task = Regression("adamw")
    seed(key_int(JOB["seed"], "data"))
    train, _ = task.data()
    seed(key_int(JOB["seed"], "init"))
    model = task.model().double()
    params = list(model.parameters())
    optimizer = task.optimizer(params)
    schedule = task.schedule(optimizer, STEPS)
    sampler = Sampler(len(train), JOB["batch"], 0, 1, JOB["seed"])
    means = [torch.zeros_like(p) for p in params]
    for step in range(1, STEPS + 1):
        batch = [
            torch.stack(each).double() for each in zip(*(train[int(i)] for i in sampler.next().indices), strict=True)
        ]
        optimizer.zero_grad()
        task.loss(model, batch).backward()
        for p, mean in zip(params, means, strict=True):
            mean.lerp_(p.grad, 0.1)
            if step in taken:
                p.grad.copy_(mean / (1 - 0.9**step))
            elif step - 1 in taken:
                optimizer.state[p]["exp_avg"].copy_((mean - 0.1 * p.grad) / 0.9)
        optimizer.param_groups[0]["betas"] = (0.0 if step in taken else 0.9, 0.999)
        optimizer.step()
        schedule.step()
    return {n: t.detach() for n, t in model.state_dict().items()}


def reference_for(optimizer: str, taken: Collection[int]) -> dict[str, Tensor]:
    """Return the reference parameters. For SGD, it does not matter where the momentum is applied."""
    if optimizer == "adamw":
        return train_with_momentum_before(taken)
    return train_reference(Regression(optimizer), steps=STEPS, batch=24, run_seed=3)


@pytest.mark.smoke
@pytest.mark.usefixtures("everything_is_large")
@pytest.mark.parametrize(
    ("optimizer", "before", "after"),
    rest_full(
        [
            ("sgd", (FULL_RATE, 2), (FULL_RATE, 3)),
            ("adamw", (FULL_RATE, 2), (AllReduce(), 2)),
            ("sgd", (AllReduce(), 2), (FULL_RATE, 2)),
            ("sgd", (FULL_RATE, 3), (AllReduce(clip_norm=1e6, compress="topk:1:full"), 2)),
            ("adamw", (FULL_RATE, 3), (FULL_RATE, 1)),
            ("adamw", (FULL_RATE, 2), (AllReduce(compress="randomk:0.999999"), 3)),
            ("adamw", (FULL_RATE, 1), (FULL_RATE, 3)),
        ],
        keep=2,
    ),
)
@pytest.mark.filterwarnings("error:After loading the checkpoint")
@pytest.mark.filterwarnings("ignore:compress=.* increases the traffic")
def test_resume_moves_momentum_between_codec_and_optimizer(
    tmp_path: Path, optimizer: str, before: tuple[Pattern, int], after: tuple[Pattern, int]
) -> None:
    stop(tmp_path / "run", *before, Regression(optimizer), **INPROCESS)
    weft.resume(tmp_path / "run", task=Regression(optimizer), pattern=after[0], workers=after[1])
    halves = [range(1, SAVED + 1), range(SAVED + 1, STEPS + 1)]
    taken = [step for (pattern, workers), half in zip((before, after), halves, strict=True) for step in half
             if workers > 1 and "0.999999" in pattern.compress]  # fmt: skip
    assert distance(final_parameters(tmp_path / "run"), reference_for(optimizer, taken)) <= EQUAL


@pytest.mark.full
@pytest.mark.usefixtures("everything_is_large")
def test_momentum_survives_two_changes_and_another_resume(tmp_path: Path) -> None:
    """Adam's bias correction must include the steps before the codec took over the momentum."""
    run_dir, task = tmp_path / "run", Regression("adamw")
    stop(run_dir, AllReduce(), 2, task, **INPROCESS | {"save_every": 2}, at=4)
    for pattern, at in [(FULL_RATE, 6), (None, 7), (AllReduce(), 8)]:
        with pytest.raises(MemberFailed, match="Raised by the injected"):
            weft.resume(run_dir, task=task, pattern=pattern, save_every=1, faults=[raise_error(rank=0, step=at)])
    weft.resume(run_dir, task=task)
    assert [e.values["step"] for e in read_events(run_dir / "events.jsonl") if e.kind == "resumed"] == [2, 4, 5, 6]
    assert distance(final_parameters(run_dir), reference_for("adamw", [3, 4, 5])) <= EQUAL


@pytest.mark.smoke
@pytest.mark.parametrize("workers", [2])
def test_resuming_allreduce_as_local_sgd_equals_post_local_sgd(tmp_path: Path, workers: int) -> None:
    """As with ``start``, each worker continues from the shared optimizer state."""
    stop(tmp_path / "run", AllReduce(), 3, Regression("adamw"), **INPROCESS)
    pattern = LocalSGD(every=2, outer=Outer.presets["diloco"])
    weft.resume(tmp_path / "run", task=Regression("adamw"), pattern=pattern, workers=workers)
    expected = train_local_sgd(
        Regression("adamw"),
        workers=workers,
        every=2,
        steps=STEPS,
        batch=24,
        start=SAVED,
        outer=(0.7, 0.9, True),
        run_seed=3,
    )
    assert distance(final_parameters(tmp_path / "run"), expected) <= EQUAL


@pytest.mark.full
@pytest.mark.usefixtures("everything_is_large")
@pytest.mark.parametrize(
    ("before", "after"),
    [
        ((LocalSGD(every=2, island=2, outer=SLOWMO, compress="topk:1:full"), 4), {"pattern_options": {"compress": "none"}}),
        ((LocalSGD(every=2, island=2, outer=SLOWMO), 4), {"pattern_options": {"compress": "topk:1:full"}}),
        ((LocalSGD(every=2, island=1, outer=SLOWMO, compress="topk:1:full"), 2), {"pattern_options": {"island": "2"}, "workers": 4}),
        ((LocalSGD(every=2, outer=SLOWMO, compress="topk:1:full"), 2), {}),
    ],
)  # fmt: skip
def test_outer_momentum_survives_a_change_of_codec_or_islands(
    tmp_path: Path, before: tuple[Pattern, int], after: dict[str, Any]
) -> None:
    """With equal local batches, an island of n workers equals one worker with n times the batch size."""
    task = Regression("plain")  # has no per-island optimizer state
    expected = train_local_sgd(task, workers=2, every=2, steps=STEPS, batch=24, outer=(1.0, 0.6, False), run_seed=3)
    stop(tmp_path / "run", *before, task, **INPROCESS)
    weft.resume(tmp_path / "run", task=task, **after)
    assert distance(final_parameters(tmp_path / "run"), expected) <= EQUAL


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("before", "after", "message"),
    rest_full([
        (
            (AllReduce(compress="topk:0.05"), 2),
            (AllReduce(compress="int8"), 2),
            ["Resuming from step 4 of allreduce with 2 workers; the topk error-feedback residual of gradients is dropped"],
        ),
        (
            (LocalSGD(every=2, outer=SLOWMO, compress="int8"), 3),
            (AllReduce(), 3),
            [
                "the optimizers of the 3 workers are merged: all resume with the mean of their states",
                "the momentum of the outer optimizer is dropped",
                "the int8 error-feedback residual of parameter deltas is dropped",
            ],
        ),
        ((AllReduce(), 1), (LocalSGD(every=2), 2), ["Resuming from step 4 of allreduce with 1 worker.\n"]),
        ((AllReduce(compress="topk:0.05"), 2), (AllReduce(compress="topk:0.05"), 1), ["residual of gradients is dropped"]),
        ((AllReduce(compress="topk:0.05"), 2), (LocalSGD(every=2, compress="topk:0.05"), 2), ["is dropped"]),
    ], keep=2),
)  # fmt: skip
@pytest.mark.filterwarnings("ignore:Outer momentum")
def test_plan_lists_dropped_state(
    tmp_path: Path, before: tuple[Pattern, int], after: tuple[Pattern, int], message: list[str]
) -> None:
    stop(tmp_path / "run", *before, Regression(), **INPROCESS)
    assert weft.resume(tmp_path / "run", task=Regression(), pattern=after[0], workers=after[1]).steps == STEPS
    notes = notes_of(tmp_path / "run")
    assert all(text in notes for text in message), notes


@pytest.mark.full
@pytest.mark.usefixtures("everything_is_large")
@pytest.mark.parametrize(("compress", "options"), [("topk:0.05", {"accumulate": "2"}), ("bf16", {"compress": "int8"})])
def test_plan_does_not_mention_preserved_state(tmp_path: Path, compress: str, options: dict[str, str]) -> None:
    stop(tmp_path / "run", AllReduce(compress=compress), 2, Regression(), **INPROCESS)
    weft.resume(tmp_path / "run", task=Regression(), pattern_options=options)
    notes = notes_of(tmp_path / "run")
    assert "Resuming" not in notes
    assert "dropped" not in notes


# -- settings


@pytest.mark.full
def test_resume_keeps_unspecified_options_and_the_latest_pattern(tmp_path: Path) -> None:
    run_dir = tmp_path / "run"
    pattern = LocalSGD(every=2, outer=SLOWMO, within=AllReduce(accumulate=2))
    stop(run_dir, pattern, 2, Regression(), **INPROCESS | {"save_every": 2}, at=4)
    options = {"outer": {"lr": "0.5"}, "within": {"clip_norm": "3"}}
    with pytest.raises(MemberFailed, match="Raised by the injected"):
        weft.resume(run_dir, task=Regression(), pattern_options=options, faults=[raise_error(rank=0, step=6)])
    config = RunFolder(run_dir).config()
    assert registry.build(config.pattern, config.pattern_options) == LocalSGD(
        every=2, outer=Outer(lr=0.5, momentum=0.6), within=AllReduce(accumulate=2, clip_norm=3.0)
    )
    with pytest.raises(MemberFailed, match="Raised by the injected"):
        weft.resume(run_dir, task=Regression(), pattern="allreduce", faults=[raise_error(rank=0, step=5)])
    weft.resume(run_dir, task=Regression())
    config, plan = RunFolder(run_dir).config(), json.loads((run_dir / "plan.json").read_text())
    assert registry.build(config.pattern, config.pattern_options) == AllReduce(clip_norm=3.0), "as it was trained"
    assert plan["pattern"] == "allreduce"
    assert "Resuming from step 4 of localsgd" in notes_of(run_dir)  # nothing was saved in between


@pytest.mark.parametrize(
    ("before", "name", "options", "after"),
    [
        (AllReduce(clip_norm=0.5, accumulate=2), "sharded", {}, Sharded(clip_norm=0.5)),
        (Pipeline(autocast="bf16"), "ps", {}, ParameterServer(autocast="bf16")),
        (AllReduce(clip_norm=0.5), "tensor", {"clip_norm": "2"}, weft.Tensor(clip_norm=2.0)),
        (Sharded(clip_norm=0.5), "localsgd", {"every": 4}, LocalSGD(every=4, within=AllReduce(clip_norm=0.5))),
        (LocalSGD(within=AllReduce(clip_norm=0.5)), "mesh", {"data": 2}, Mesh(data=2, clip_norm=0.5)),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_training_options_carry_over_to_another_pattern(
    before: Pattern, name: str, options: dict[str, Any], after: Pattern
) -> None:
    config = make_config(Regression(), before, "local", {}, {}, 24, 2, partition="shuffle")
    config, notes = with_pattern(config, name, options)
    assert registry.build(config.pattern, config.pattern_options) == after
    assert not notes


def test_options_that_the_new_pattern_lacks_are_noted() -> None:
    config = make_config(Regression(), AllReduce(clip_norm=0.5), "local", {}, {}, 24, 2, partition="shuffle")
    assert with_pattern(config, "federated", {})[1] == [
        "clip_norm=0.5 no longer applies, because federated has no such option."
    ]


@pytest.mark.full
def test_report_diff_and_events_handle_a_pattern_change(tmp_path: Path) -> None:
    stop(tmp_path / "run", LocalSGD(every=2), 2, Regression(), **INPROCESS)
    weft.resume(tmp_path / "run", task=Regression(), pattern="allreduce", workers=3)
    page = write_report(tmp_path / "run").read_text()
    assert "with allreduce" in page
    assert "saved by localsgd with 2 workers" in page
    assert diff_runs(tmp_path / "run", tmp_path / "run").max_abs == 0.0
    (resumed,) = [e for e in read_events(tmp_path / "run" / "events.jsonl") if e.kind == "resumed"]
    assert (resumed.values["pattern"], resumed.values["world"], resumed.values["step"]) == ("localsgd", 2, SAVED)


@pytest.mark.full
def test_automatic_choices_are_reset_on_a_pattern_change(tmp_path: Path) -> None:
    stop(tmp_path / "run", AllReduce(compress="auto"), 2, Regression(), **INPROCESS | {"balance": "auto"})
    assert weft.resume(tmp_path / "run", task=Regression(), pattern="localsgd").steps == STEPS
    config = RunFolder(tmp_path / "run").config()
    assert (config.balance, config.measured) == ("none", None)
    assert "balance: local batches are equal from now on" in notes_of(tmp_path / "run")


@pytest.mark.full
@pytest.mark.parametrize(
    ("settings", "kind", "message"),
    [
        ({"pattern": "sharted"}, UnknownName, "Did you mean 'sharded'"),
        ({"pattern_options": {"evry": "2"}}, UnknownName, "evry"),
        (
            {"pattern": AllReduce(), "pattern_options": {"accumulate": 2}},
            ConfigError,
            "Pass the options to the pattern's constructor",
        ),
        ({"pattern": "localsgd", "pattern_options": {"start": "99"}}, ConfigError, "start=99 is not before the end"),
        ({"pattern": "sharded"}, Incompatible, "Use --cluster local"),
        ({"pattern": "localsgd", "balance": "auto"}, Incompatible, "Remove --balance"),
    ],
)
def test_invalid_resume_is_rejected_and_keeps_the_config(
    tmp_path: Path, settings: dict[str, Any], kind: type[Exception], message: str
) -> None:
    stop(tmp_path / "run", AllReduce(), 2, Regression(), **INPROCESS)
    before = (tmp_path / "run" / "config.json").read_bytes()
    with pytest.raises(kind, match=message):
        weft.resume(tmp_path / "run", task=Regression(), **settings)
    assert (tmp_path / "run" / "config.json").read_bytes() == before


# -- another model


class Wider(Split):
    def model(self) -> nn.Module:
        model = super().model()
        model.layers = nn.ModuleList([model.layers[0], nn.Linear(8, 10), nn.Linear(10, 9), nn.Linear(9, 6)])
        model.more = nn.Linear(2, 2)
        return model


MODEL_MISMATCH = (
    r"for a different model: more\.bias \(only in the task's model\), more\.weight \(only in the task's model\), layers\.1\.weight has "
    r"shape \(5, 8\) in the checkpoint and \(10, 8\) in the task's model, layers\.1\.bias .*, layers\.2\.weight .* and 2 more\. Use"
)


@pytest.mark.parametrize(
    ("after", "cluster"),
    [
        table_row(after, tier, after, cluster, cluster=cluster)
        for after, tier, cluster in [("allreduce-2", "smoke", "inprocess"), ("sharded-2", "full", "local")]
    ],
)
def test_different_model_is_rejected_with_the_differences(tmp_path: Path, after: str, cluster: str) -> None:
    run_dir = tmp_path / "run"
    stop(run_dir, AllReduce(), 2, Split(), cluster=cluster)
    pattern, workers = ALL[after]
    before = (run_dir / "config.json").read_bytes()
    with pytest.raises(CheckpointError, match=MODEL_MISMATCH):
        weft.resume(run_dir, task=Wider(), pattern=pattern, workers=workers)
    assert (run_dir / "config.json").read_bytes() == before


@pytest.mark.full
def test_insufficient_memory_is_rejected_and_the_run_stays_resumable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run_dir = tmp_path / "run"
    stop(run_dir, AllReduce(), 2, Regression(), **INPROCESS)
    before = (run_dir / "config.json").read_bytes()
    with monkeypatch.context() as patch:
        limit_free_memory(patch, 99)
        with pytest.raises(ConfigError, match="99 B of memory is free. Use --pattern sharded .* or a smaller model"):
            weft.resume(run_dir, task=Regression(), workers=3)
    assert (run_dir / "config.json").read_bytes() == before
    assert weft.resume(run_dir, task=Regression()).steps == STEPS
