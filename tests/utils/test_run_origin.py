"""A run's origin: a resume restores the first launch's environment, and a restarted launch is recognized."""

from __future__ import annotations

import json
import os
import signal
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from tests.support.data.origin import TASK, two_folders

import weft
from weft.driver.request import make_config
from weft.driver.restarted_jobs import RepeatedCommand, command_changes
from weft.driver.run_finder import RunFinder
from weft.engine.inspection.fingerprints import sample_of
from weft.engine.preflight.data_samples import samples_of
from weft.errors import RunFolderError
from weft.events import read_events
from weft.finished_run.difference import final_parameters
from weft.storage.run_folder import RunFolder
from weft.testing import kill, raise_error
from weft.utils.run_origin import HASH_SEED, Launch, Origin, Sample, differing, hash_seed_for

SETTINGS = {"partition": "shuffle", "steps": 5}


# -- which launch started the run

RESTARTED = Launch(agents=("here 7 123",), rendezvous="job")


@pytest.mark.parametrize(
    ("before", "now", "unfinished", "finished"),
    [
        (Launch(), Launch(), False, False),
        (RESTARTED, Launch(agents=("here 7 123", "there 8 5")), True, True),  # one of two hosts remains, or has joined
        (RESTARTED, Launch(agents=("here 9 456",), rendezvous="job"), True, False),  # by hand, or by Kubernetes
        (Launch(agents=("here 7 123",)), Launch(agents=("here 9 456",)), False, False),
        (Launch(batch_job="17"), Launch(batch_job="17", requeued=1), True, True),
        (Launch(batch_job="17", requeued=1), Launch(batch_job="17", requeued=1), False, False),  # twice in one script
        (Launch(batch_job="17"), Launch(batch_job="18", requeued=1), False, False),
        (
            Launch(batch_job="17"),
            Launch(batch_job="17", requeued=1, number=2),
            False,
            False,
        ),  # the program's second run
    ],
)
def test_restarted_launch_is_recognized(before: Launch, now: Launch, unfinished: bool, finished: bool) -> None:
    assert now.is_restart_of(before, finished=False) == unfinished
    assert now.is_restart_of(before, finished=True) == finished


def test_only_the_original_command_resumes_a_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    config = make_config("digits-mlp", "allreduce", "local", {}, {}, None, 1, **SETTINGS)
    first, again = Launch(batch_job="17"), Launch(batch_job="17", requeued=1)
    command = {"seed": "1"}
    old = Path("runs/digits-mlp-allreduce-then")
    folder = RunFolder.create(old)
    folder.write_config(config)
    folder.write("origin.json", Origin(begun_by=first, command=command))

    def find(run_dir: Path | None, now: Launch, command: dict[str, str]) -> tuple[Path, bool]:
        job = RepeatedCommand(config, run_dir, old.name, now, command)
        path = RunFinder(job, SimpleNamespace(runs_trials=True), observer=None).open_folder().path
        return path, RunFolder.holds_run(path)

    assert find(None, again, command) == (old, True)
    assert find(None, first, command) == (old.with_name(f"{old.name}-2"), False), "the same command a second time"
    assert find(None, again, {"seed": "2"}) == (old.with_name(f"{old.name}-2"), False)
    assert find(old, again, command) == (old, True)
    with pytest.raises(
        RunFolderError, match=r"already contains a run, started by another command .*\(seed 1, here 2\)"
    ):
        find(old, again, {"seed": "2"})
    with pytest.raises(RunFolderError, match=r"already contains a run\. Choose"):
        find(old, Launch(batch_job="18"), command)
    assert find(old, first, command) == (old, True), "a loop in the job's script"
    with folder.locked():
        assert find(None, again, command)[1] is False, "another of the job's processes is at it"


# -- the environment of its processes


def test_hash_seed_comes_from_the_user_or_defaults_to_zero() -> None:
    assert hash_seed_for({}) == hash_seed_for({HASH_SEED: ""}) == 0
    assert hash_seed_for({HASH_SEED: "12"}) == 12
    assert len({hash_seed_for({HASH_SEED: "random"}) for _ in range(9)}) > 1


@pytest.mark.multiprocess
def test_resume_restores_the_directory_and_hash_seed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A resume from another directory and with another hash seed is bit-equal to an uninterrupted run."""
    first, other = two_folders(tmp_path)
    monkeypatch.chdir(first)
    monkeypatch.setenv(HASH_SEED, "7")
    settings = {"workers": 2, "save_every": 4}
    whole = weft.run("task.py:Words", **settings, run_dir="whole")
    with pytest.raises(weft.MemberFailed):
        weft.run("task.py:Words", **settings, run_dir="broken", faults=[kill(rank=1, step=6)])
    monkeypatch.chdir(other)
    monkeypatch.delenv(HASH_SEED)
    assert weft.resume("../first/broken").steps == whole.steps
    there, here = final_parameters(first / "whole"), final_parameters(first / "broken")
    assert all(torch.equal(there[name], here[name]) for name in there)
    assert not list(other.iterdir()), "nothing of the run is written where it was resumed"


@pytest.mark.full
def test_old_run_without_an_origin_file_resumes(tmp_path: Path) -> None:
    with pytest.raises(weft.MemberFailed):
        weft.run(
            "digits-mlp",
            cluster="inprocess",
            steps=8,
            save_every=2,
            run_dir=tmp_path / "run",
            faults=[raise_error(rank=0, step=5)],
        )
    (tmp_path / "run" / "origin.json").unlink()
    assert weft.resume(tmp_path / "run").steps == 8


def test_a_damaged_origin_is_named(tmp_path: Path) -> None:
    (tmp_path / "origin.json").write_text("{")
    with pytest.raises(RunFolderError, match=r"origin\.json.*Remove it"):
        RunFolder(tmp_path).origin()


# -- whether its data is the same


def test_samples_detect_changed_examples_but_ignore_rounding() -> None:
    x = torch.randn(100, 7)
    pairs = [(row, k % 3, f"name {k}") for k, row in enumerate(x)]
    then = samples_of(pairs)
    assert len(then) == 16
    assert differing(then, samples_of([(row + 1e-8, k, name) for row, k, name in pairs])) == (0, 16), "rounding"
    assert differing(then, samples_of([(row, (k + 1) % 3, name) for row, k, name in pairs])) == (16, 16)
    assert differing(then, samples_of([(row.flip(0), k, name) for row, k, name in pairs])) == (16, 16)
    assert differing(then, samples_of(pairs[:50]))[0] > 0


def test_random_examples_are_not_compared() -> None:
    class Noisy:
        def __len__(self) -> int:
            return 30

        def __getitem__(self, k: int) -> tuple[np.ndarray, int]:
            return np.random.randn(4), k

    assert differing(samples_of(Noisy()), samples_of(Noisy())) == (0, 0)


def test_sample_of_handles_any_type() -> None:
    class Own:
        def __init__(self, value: object) -> None:
            self.value = value

    examples = [1, 1.5, "a", b"a", None, {"a": 1, "b": {2, 3}}, [Own(3)], np.array(["x", None], dtype=object), 1 + 2j]
    assert len({sample_of(e) for e in examples}) == len(examples)
    assert sample_of({"a": 1, "b": 2}) == sample_of({"b": 2, "a": 1})
    itself: list[object] = []
    itself.append(itself)
    assert isinstance(sample_of(itself), Sample)


@pytest.mark.smoke
@pytest.mark.warns("returns different examples")
def test_resume_warns_if_the_data_changed(tmp_path: Path) -> None:
    """The hash seed cannot be set for workers that are threads of this process."""
    data = tmp_path / "words.txt"
    data.write_text(" ".join(f"{'ab'[k % 2]}{k}" for k in range(60)))
    task = tmp_path / "task.py"
    task.write_text(TASK.replace('"words.txt"', repr(str(data))).replace("set(words)", "sorted(set(words))"))
    run = tmp_path / "run"
    with pytest.raises(weft.Interrupted):
        weft.run(f"{task}:Words", cluster="inprocess", run_dir=run, observer=StopAt(4))
    origin = json.loads((run / "origin.json").read_text())
    known = os.environ.get(HASH_SEED, "")
    assert origin["surroundings"]["hash_seed"] == (int(known) if known.isdecimal() else None)
    task.write_text(task.read_text().replace("sorted(set(words))", "reversed(sorted(set(words)))"))
    weft.resume(run)
    told = [e.values["text"] for e in read_events(run / "events.jsonl") if e.kind == "warning"]
    assert any("data() returns different examples than when the run started (16 of 16" in text for text in told), told
    assert any("PYTHONHASHSEED=0" in text for text in told)


class StopAt:
    """Ctrl-C once a step has been made."""

    def __init__(self, step: int) -> None:
        self.step = step

    def on_plan(self, plan: object) -> None: ...

    def on_event(self, event: weft.events.Event) -> None:
        if event.kind == "ticks" and event.values["last"] >= 1 and self.step:
            self.step = 0
            signal.raise_signal(signal.SIGINT)

    def on_output(self, member: int, text: str) -> None: ...

    def on_idle(self) -> None: ...


@pytest.mark.parametrize(("recompute", "is_same"), [(False, True), (True, False)])
def test_a_pattern_instance_may_have_gained_options_since_the_job_began(recompute, is_same):
    before = {"pattern": "'ps'", "pattern_options": repr({"servers": 2})}
    now = before | {"pattern_options": repr({"servers": 2, "recompute": recompute})}
    assert (not command_changes(Origin(command=before), now)) == is_same
