"""Every accepted setting changes the plan or the result, or is refused. A setting that is swallowed trains another model."""

from __future__ import annotations

import dataclasses
from pathlib import Path
from typing import Any

import msgspec
import pytest
import torch
from tests.support.reference import Regression

import weft
from weft.config import Config, RunFolder
from weft.driver import explain, make_config
from weft.driver.request import open_cluster
from weft.errors import WeftError
from weft.events import read_events
from weft.finished_run.difference import final_parameters
from weft.patterns.registry import PATTERNS
from weft.plan import Plan
from weft.report.exporters import Silent
from weft.testing import kill

pytestmark = pytest.mark.full

BASE: dict[str, Any] = {"workers": 2, "cluster": "inprocess", "steps": 6, "batch": 24, "save_every": 0}

#: For each field of Config: a value that differs from BASE and the default.
CHANGES: dict[str, Any] = {
    "workers": 3,
    "steps": 7,
    "epochs": 0.5,
    "batch": 30,
    "seed": 1,
    "dtype": "float64",
    "device": "cuda",
    "partition": "contiguous",
    "balance": "auto",
    "link": "inproc",
    "port": 4711,
    "collective": "ring",
    "threads": 2,
    "deadline_s": 7.0,
    "save_every": 2,
    "eval_every": 2,
    "keep": 1,
    "checkpoint_copy": "/dev/null/copy",
    "hosts": "localhost",
    "keep_best": "loss",
    "stop_early": "loss:patience=1",
    "track": "tensorboard",
    "restarts": 1,
    "min_workers": 2,
    "max_workers": 4,
    "join_at": "127.0.0.1",
    "key": "swarm.key",
    "attack": "nan",
    "attackers": 1,
    "trace": True,
    "tensorboard": True,
    "metrics_port": 0,
    "insecure": True,
    "check_equivalence": 2,
    "tolerance": 0.1,
    "cluster": "local",
    "faults": [kill(rank=1, step=3)],
}
#: Fields that are an argument by another name.
NOT_SETTINGS = {"task", "pattern", "pattern_options", "measured", "grain_bytes"}

SPLIT = {"accumulate": 2, "clip_norm": 0.01, "autocast": "bf16"}
PIPELINED = {"schedule": "gpipe", "microbatches": 3, "stages_per_worker": 2, "chunks": 2, "trial": "always"}

PATTERN_CHANGES = {
    "allreduce": {
        "accumulate": 2,
        "clip_norm": 0.01,
        "autocast": "bf16",
        "compress": "int8",
        "combine": "median",
        "shared_step": "on",
        "overlap": "on",
    },
    "localsgd": {
        "every": 2,
        "outer": "diloco",
        "start": 3,
        "island": 2,
        "compress": "int8",
        "within": {"clip_norm": "0.01"},
    },
    "sharded": {"replicas": 2, "reshard": "false", "compress": "int8", **SPLIT},
    "tensor": {"degree": 3, "sequence": "true", **SPLIT},
    "pipeline": {"stages": 3, **PIPELINED, **SPLIT, "accumulate": 2},
    "mesh": {
        "data": 2,
        "sharded": 4,
        "tensor": 2,
        "pipeline": 2,
        "sequence": "true",
        "reshard": "false",
        "compress": "int8",
        **PIPELINED,
        **SPLIT,
    },
}
PATTERN_CHANGES["ps"] = {
    "servers": 2,
    "staleness": 1,
    "start": 1,
    "num_shares": 3,
    "ahead": 1.0,
    "patience": 1.0,
    "backup_workers": 1,
    "correction": "rate",
    "dc_lambda": 0.1,
    "clip_norm": 0.01,
    "accumulate": 2,
    "autocast": "bf16",
    "replicas": 2,
    "detect_s": 5.0,
    "compress": "int8",
    "compress_values": "bf16",
}
PATTERN_CHANGES["federated"] = {
    "clients": 7,
    "sample": 3,
    "rounds": 5,
    "local_epochs": 2,
    "local_steps": 3,
    "weights": "uniform",
    "prox": 0.1,
    "control": "true",
    "dynamic": 0.1,
    "normalise": "true",
    "stack": "on",
    "server": "adam",
    "combine": "median",
    "compress": "int8",
    "compress_values": "bf16",
    "buffer": 2,
    "stragglers": 0.5,
    "partial": "true",
    "devices": "phones",
    "personal": "tune",
    "privacy": "client",
    "secure": "true",
}
PATTERN_CHANGES["gossip"] = {
    "combine": "median",
    "graph": "complete",
    "rule": "dpsgd",
    "every": 2,
    "outer": "diloco",
    "compress": "int8",
    "pull": 0.5,
    "drop": 0.5,
    "delay": 0.1,
    "accumulate": 2,
    "clip_norm": 0.01,
    "autocast": "bf16",
}
#: What a pattern needs so that it can run for BASE's few steps.
PATTERN_BASE: dict[str, dict[str, Any]] = {
    "allreduce": {},
    "localsgd": {"every": 4},
    "sharded": {},
    "tensor": {},
    "pipeline": {"schedule": "1f1b"},
    "mesh": {"sharded": 2},
    "ps": {},
    "federated": {"clients": 6},
    "gossip": {},
}


class Plans:
    def __init__(self) -> None:
        self.plan: Any = None

    def on_plan(self, plan: Any) -> None:
        self.plan = plan

    def on_event(self, event: Any) -> None: ...
    def on_output(self, member: int, text: str) -> None: ...
    def on_idle(self) -> None: ...


def outcome(run_dir: Path, **settings: Any) -> Any:
    """What a user could see of a run: its plan, parameters, events by kind, checkpoints; or the refusal."""
    plans = Plans()
    settings = {**BASE, **settings}
    if settings.get("epochs"):
        settings["steps"] = None
    try:
        weft.run(Regression(), observer=plans, run_dir=run_dir, **settings)
    except WeftError as error:
        return type(error), str(error)
    plan = steady(plans.plan)
    parameters = {n: t.tolist() for n, t in final_parameters(run_dir).items()}
    kinds = [
        (e.kind, e.member, e.step) for e in read_events(RunFolder(run_dir).events) if e.kind not in ("ticks", "usage")
    ]
    files = sorted(p.name for p in run_dir.iterdir())
    return plan, parameters, sorted(kinds), files, len(list((run_dir / "checkpoints").iterdir()))


def steady(plan: Plan) -> dict[str, Any]:
    """What two plans of the same run have alike: without the config, since repeating a setting is not applying it, and without measured times."""
    kept: dict[str, Any] = msgspec.to_builtins(plan)
    del kept["config"], kept["advice"]
    if plan.step is not None:
        kept["step"] = plan.step.tried_s > 0
        kept["choices"] = {name: choice.partition(" (")[0] for name, choice in plan.choices.items()}
    return kept


def plan_of(pattern: str, options: dict[str, Any]) -> dict[str, Any] | str:
    """Of a split model, without training it; or the refusal."""
    settings = {name: value for name, value in BASE.items() if name != "cluster"}
    try:
        config = make_config(Regression(), pattern, "local", {}, options, partition="shuffle", **settings)
        with open_cluster(config) as session:
            return steady(explain(config, session, Silent()))
    except WeftError as error:
        return str(error)


@pytest.fixture(scope="module")
def base(tmp_path_factory: pytest.TempPathFactory) -> Any:
    return outcome(tmp_path_factory.mktemp("base") / "run")


@pytest.mark.unit
def test_the_table_knows_every_setting() -> None:
    assert CHANGES.keys() == set(Config.__struct_fields__) - NOT_SETTINGS
    for name, pattern in PATTERNS.items():
        assert PATTERN_CHANGES[name].keys() == {f.name for f in dataclasses.fields(pattern)}


@pytest.mark.parametrize(
    "name", sorted(CHANGES.keys() - {"cluster", "faults", "restarts", "threads", "deadline_s", "keep"})
)
def test_setting_is_seen(tmp_path: Path, base: Any, name: str) -> None:
    assert outcome(tmp_path / "run", **{name: CHANGES[name]}) != base


def options_of(splits: bool) -> list[tuple[str, str]]:
    return [
        (p, o)
        for p, options in PATTERN_CHANGES.items()
        for o in options
        if PATTERNS[p].capabilities.splits_model == splits
    ]


@pytest.fixture(scope="module")
def as_they_were() -> dict[str, Any]:
    """By pattern, what comes of its first options."""
    return {}


@pytest.mark.parametrize(("pattern", "option"), options_of(splits=False))
def test_pattern_option_is_seen(tmp_path: Path, as_they_were: dict[str, Any], pattern: str, option: str) -> None:
    options = PATTERN_BASE[pattern]
    if pattern not in as_they_were:
        as_they_were[pattern] = outcome(tmp_path / "base", pattern=pattern, pattern_options=options)
    changed = outcome(
        tmp_path / "run", pattern=pattern, pattern_options=options | {option: PATTERN_CHANGES[pattern][option]}
    )
    assert not isinstance(as_they_were[pattern][0], type), "refused"
    assert changed != as_they_were[pattern]


@pytest.mark.multiprocess
@pytest.mark.parametrize("pattern", [name for name, pattern in PATTERNS.items() if pattern.capabilities.splits_model])
def test_every_option_of_a_split_model_is_seen(tmp_path: Path, pattern: str) -> None:
    """In the plan; where that stays the same, in what is trained."""
    options, changes = PATTERN_BASE[pattern], PATTERN_CHANGES[pattern]
    plans = [plan_of(pattern, options) for _ in range(5)]  # where a pipeline is cut is measured, and may differ
    assert not isinstance(plans[0], str), plans[0]
    assert any(plan in plans[:k] for k, plan in enumerate(plans)), "what differs each time hides what is not seen"
    unseen = [name for name, value in changes.items() if plan_of(pattern, options | {name: value}) in plans]
    trained = {
        name: outcome(tmp_path / name, pattern=pattern, pattern_options=options | changed, cluster="local")[1]
        for name, changed in {"base": {}, **{name: {name: changes[name]} for name in unseen}}.items()
    }
    assert [name for name in unseen if trained[name] == trained["base"]] == []


@pytest.mark.ci
def test_keep_is_seen(tmp_path: Path) -> None:
    for keep in (1, 3):
        outcome(tmp_path / str(keep), save_every=1, keep=keep)
        assert len(list((tmp_path / str(keep) / "checkpoints").iterdir())) == keep


@pytest.mark.multiprocess
def test_threads_are_seen(tmp_path: Path) -> None:
    class Threads(Regression):
        def loss(self, model: Any, batch: Any) -> torch.Tensor:
            print("threads:", torch.get_num_threads())
            return super().loss(model, batch)

    weft.run(Threads(), workers=1, steps=1, threads=3, run_dir=tmp_path / "run")
    assert "threads: 3" in (tmp_path / "run" / "logs" / "worker-0.log").read_text()


# The deadline, faults, restarts and the local cluster are seen in tests/driver/supervision/test_recovery.py.
