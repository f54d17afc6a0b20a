"""`weft chaos`: its schedule and verdicts, tasks that must fail it, and every pattern under real signals."""

import contextlib
import itertools
import json
import math
import os
import time
from pathlib import Path

import psutil
import pytest
from tests.support.command_line import weft_command
from tests.support.reference import Regression
from tests.support.tasks import Stack

import weft
from weft.events import Event, read_events
from weft.patterns.registry import PATTERNS
from weft.resilience import checkpoint
from weft.storage.run_folder import RunFolder
from weft.tools.chaos import api
from weft.tools.chaos.injector import SPAN, Injector, make_schedule
from weft.tools.chaos.results import ChaosResult

OPTIONS = {"mesh": {"data": 2}, "localsgd": {"every": 4}}
CALLS = itertools.count()


class Slow(Regression):
    """Lasts long enough for snapshots, on any machine and without using its cores."""

    def loss(self, model, batch):
        time.sleep(0.02)
        return super().loss(model, batch)


class Blocks(Slow):
    """Every pattern can split this model."""

    def model(self):
        model = Stack()
        del model.blocks[2:]
        return model


class HiddenState(Slow):
    def loss(self, model, batch):
        return super().loss(model, batch) / (1 + 0.01 * next(CALLS))


class CrashesAfterFault(Slow):
    def __init__(self, events: str = ""):
        super().__init__()
        self.events = events

    def loss(self, model, batch):
        if os.path.exists(self.events) and '"restarted"' in Path(self.events).read_text():
            raise RuntimeError("the lock file is stale")
        return super().loss(model, batch)


def test_the_seed_determines_a_schedule_that_covers_the_run():
    schedule = make_schedule(["kill", "freeze"], 6, 1, 600)
    assert schedule == make_schedule(["kill", "freeze"], 6, 1, 600) != make_schedule(["kill", "freeze"], 6, 2, 600)
    assert [fault.step // (100 * SPAN) for fault in schedule] == list(range(6))
    assert sorted(fault.kind for fault in schedule) == ["freeze"] * 3 + ["kill"] * 3


@pytest.mark.parametrize(
    ("guarantee", "figures", "landed", "verdict"),
    [
        ("exact", {"difference": 0.0}, 1, "Passed"),
        ("exact", {"difference": 1e-300}, 1, "Guarantee broken"),
        ("exact", {"difference": 0.0}, 0, "Nothing was tested"),
        ("rounding", {"difference": 1e-10}, 1, "Passed"),
        ("rounding", {"difference": 1e-8}, 1, "Guarantee broken"),
        ("metric", {"difference": 5.0, "value": 0.895}, 1, "Passed"),
        ("metric", {"value": 0.89}, 1, "Guarantee broken"),
        ("metric", {"value": math.nan}, 1, "Guarantee broken"),
        ("exact", {"failure": "It hung."}, 1, "Guarantee broken"),
    ],
)
def test_verdict(guarantee, figures, landed, verdict):
    rest = {"faults": [], "warnings": [], "metric": "accuracy", "run_dir": "", "twin_dir": "", "report": ""}
    result = ChaosResult(guarantee=guarantee, landed=landed, twin_value=0.9, **figures, **rest)
    assert result.verdict.startswith(verdict)
    assert result.passed == (verdict == "Passed")


def test_only_options_that_depend_on_timing_or_noise_waive_equality():
    assert [name for name, kind in PATTERNS.items() if not kind().recovery.is_reproducible] == ["gossip"]
    for pattern in (
        weft.ParameterServer(staleness=2),
        weft.ParameterServer(backup_workers=1),
        weft.Federated(privacy=weft.Privacy("client")),
    ):
        assert not pattern.recovery.is_reproducible


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--faults=kil", "kill"),
        ("--count=0", "count=0"),
        ("--restarts=1", "--restarts"),
        ("--workers=0", "workers=0"),
        ("--env=PATH", "--hosts"),
        ("--faults=host", "--hosts"),
        ("--faults=reset --link=shm", "--link tcp"),
    ],
)
def test_invalid_arguments_are_rejected(arguments, message):
    done = weft_command("chaos", "digits", *arguments.split())
    assert done.returncode == 2
    assert message in done.stderr


@pytest.mark.parametrize(("kind", "pattern"), [("corrupt", "federated"), ("hang", "ps"), ("reset", "gossip")])
def test_an_unrecoverable_fault_is_rejected_before_the_reference_run(kind, pattern, tmp_path):
    with pytest.raises(weft.ConfigError, match=f"'{kind}' under {pattern}"):
        weft.chaos("digits", pattern, faults=["kill", kind], run_dir=tmp_path)
    assert not (tmp_path / "twin").exists()


def test_a_run_without_progress_counts_as_hung(tmp_path):
    injector = Injector([], None, tmp_path / "events.jsonl", 0.0, -1.0, lambda part: None)
    injector.on_event(Event(kind="ticks", step=4, values={"last": 4}))
    with pytest.raises(weft.MemberFailed, match="hung"):
        injector.on_idle()


def chaos_command(task, folder, *arguments):
    done = weft_command("chaos", f"{__name__}:{task}", "--faults=kill", f"--run-dir={folder}", "--json", *arguments)
    return done.returncode, json.loads(done.stdout), done.stderr


@pytest.mark.smoke
@pytest.mark.multiprocess
def test_the_command_reports_each_fault(tmp_path):
    status, result, table = chaos_command("Slow", tmp_path, "--steps=40", "--count=1")
    assert (status, result["passed"], result["landed"], result["difference"]) == (0, True, 1, 0)
    (fault,) = result["faults"]
    assert None not in fault.values()
    assert f"worker {fault['member']}" in table
    assert 'class="mark fault"' in Path(result["report"]).read_text()


@pytest.mark.multiprocess
@pytest.mark.parametrize("task", [pytest.param("HiddenState", marks=pytest.mark.ci), "CrashesAfterFault"])
def test_a_task_that_cannot_recover_fails(task, tmp_path):
    events = ["-t", f"events={tmp_path}/disturbed/events.jsonl"]
    options, cause = ([], "--accept-lost-state") if task == "HiddenState" else (events, "stale")
    status, result, _ = chaos_command(task, tmp_path, "--steps=40", "--count=2", "--save-every=2", *options)
    assert (status, result["passed"]) == (3, False)
    assert cause in result["failure"]


@pytest.mark.multiprocess
def test_accepted_lost_state_shows_as_a_difference(tmp_path):
    options = ["--steps=40", "--count=2", "--save-every=2", "--accept-lost-state"]
    status, result, _ = chaos_command("HiddenState", tmp_path, *options)
    assert (status, result["passed"]) == (3, False)
    assert result["difference"] > 0


@pytest.mark.multiprocess
@pytest.mark.parametrize(("kind", "pattern"), [("hang", "pipeline"), ("reset", "allreduce"), ("corrupt", "sharded")])
def test_a_fault_inside_a_worker_leaves_no_trace(kind, pattern, tmp_path):
    options = {"microbatches": 2} if pattern == "pipeline" else None
    result = weft.chaos(
        Blocks("plain"),
        pattern,
        pattern_options=options,
        faults=kind,
        count=1,
        steps=40,
        deadline_s=5,
        run_dir=tmp_path,
    )
    assert (result.failure, result.landed, result.difference) == ("", 1, 0), result


@pytest.mark.multiprocess
def test_a_run_without_a_fault_does_not_pass(tmp_path):
    status, result, _ = chaos_command("Slow", tmp_path, "--steps=1")
    assert (status, result["passed"], result["landed"]) == (1, False, 0)
    assert "Only 0 of 3 faults landed" in result["warnings"][-1]


@pytest.mark.multiprocess
def test_a_resized_run_stays_within_rounding(tmp_path, monkeypatch):
    def crash_loop(*arguments):
        return [fault._replace(pick=0.0, in_restart=True) for fault in make_schedule(*arguments)]

    monkeypatch.setattr(api, "make_schedule", crash_loop)
    result = weft.chaos(Slow(), faults="kill", count=5, steps=50, save_every=0, dtype="float64", run_dir=tmp_path)
    assert result.passed, result
    assert result.guarantee == "rounding", result


@pytest.mark.multiprocess
@pytest.mark.parametrize(
    "pattern", [name for name in PATTERNS if name not in ("allreduce", "sharded", "tensor", "pipeline")]
)
def test_digits_keeps_its_guarantee(pattern, tmp_path):
    """``test_a_fault_inside_a_worker_leaves_no_trace`` covers the others, except tensor, which recovers like mesh."""
    length = {} if pattern == "gossip" else {"epochs": 10}  # its accuracy has to converge
    result = weft.chaos("digits", pattern, pattern_options=OPTIONS.get(pattern), count=2, run_dir=tmp_path, **length)
    assert result.passed, result
    assert result.landed == 2, result
    assert result.guarantee == ("metric" if pattern == "gossip" else "exact")


def shared_memory():
    """Return the anonymous shared memory that this process and its descendants have open or mapped."""
    found = []
    for process in (psutil.Process(), *psutil.Process().children(recursive=True)):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            found += Path(f"/proc/{process.pid}/maps").read_text().splitlines()
            found += [os.path.realpath(fd) for fd in Path(f"/proc/{process.pid}/fd").iterdir()]
    return sorted(line for line in found if "/memfd:" in line or "/dev/shm/" in line)


@pytest.mark.soak
@pytest.mark.multiprocess  # this also checks for orphan processes
@pytest.mark.parametrize(("seed", "pattern"), list(zip(range(50), itertools.cycle(PATTERNS))))
def test_a_random_schedule_ends_cleanly(seed, pattern, tmp_path):
    before = shared_memory()
    result = weft.chaos(
        Blocks("plain"),
        pattern,
        pattern_options=OPTIONS.get(pattern),
        faults=["kill", "kill", "freeze"],
        seed=seed,
        steps=24,
        dtype="float64",
        save_every=2 if seed % 2 else None,
        deadline_s=20,
        run_dir=tmp_path,
    )
    assert result.landed, result
    assert not result.failure, result
    assert result.passed or result.guarantee == "metric", result  # the loss of so short a run varies by more than 1 %
    assert set(shared_memory()) <= set(before)
    folder = RunFolder.open(result.run_dir)
    assert [event.kind for event in read_events(folder.events)].count("finished") == 1
    last = checkpoint.list_checkpoints(folder.checkpoints)[-1]
    assert not checkpoint.verify(last)
    assert checkpoint.load(last, only=()).step == folder.result()["steps"]
    assert list(folder.checkpoints.glob(f"*{last.name}*")) == [last]
