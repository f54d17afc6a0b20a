"""`weft runs`."""

import json
import subprocess

import pytest
from tests.support.command_line import weft_command
from tests.support.reports.recorded_runs import event, finished_run_events, make_folder, tick

from weft.tools import run_list

pytestmark = pytest.mark.full


def evaluation(step, loss, score=0.0):
    return event("eval", 5, 0, step, loss=loss, score=score)


def best(step, score):
    return event("best", 5, 0, step, metric="score", direction="max", step=step, metrics={"score": score})


PLAN = event("plan", 0, text="")
BEGUN = [PLAN, tick(1, 0, 1, [1.0] * 20), evaluation(10, 0.4, 7), evaluation(15, 0.2, 9), evaluation(20, None)]
RESTART = event("restarted", 6, attempt=1, from_step=10)
EXTENSION = [PLAN, event("resumed", 4, path="p", step=40), tick(5, 0, 41, [1.0] * 5), evaluation(45, 0.6)]
LOGGED = [event("log", 2, 0, step, loss=1.0, val_acc=value) for step, value in [(5, 0.9), (20, 0.8)]]
LOST = "ended unexpectedly"
CASES = {
    "finished": (finished_run_events(), ["finished", 40, "loss", 0.5]),
    "empty": ([], [LOST, 0, "loss", None]),
    "stopped": ([*BEGUN, event("stopped", 6, reason="")], ["interrupted", 20, "loss", 0.2]),
    "failed": ([*BEGUN, event("failed", 6, cause="")], ["failed", 20, "loss", 0.2]),
    "rolled back": ([*BEGUN, RESTART], [LOST, 10, "loss", 0.4]),
    "started over": ([*BEGUN, PLAN, tick(7, 0, 1, [1.0])], [LOST, 1, "loss", None]),
    "best": ([*BEGUN, best(15, 9)], [LOST, 20, "score", 9]),
    "best rolled back": ([*BEGUN, best(15, 9), RESTART], [LOST, 10, "score", 7]),
    "extended": ([*finished_run_events(), *EXTENSION], [LOST, 45, "loss", 0.5]),
    "script": ([*BEGUN[:2], *LOGGED], [LOST, 20, "val_acc", 0.9]),
}


def listed(path):
    return json.loads(weft_command("runs", str(path), "--json", check=True).stdout)["runs"]


@pytest.mark.parametrize(("events", "expected"), CASES.values(), ids=CASES)
def test_status_and_best_metric(tmp_path, events, expected):
    folder = make_folder(tmp_path / "run", events)
    folder.remove("result.json")
    with folder.events.open("a") as file:
        file.write('{"kind":"ticks","ti')  # its writer was killed
    (run,) = listed(tmp_path)
    assert [run[key] for key in ("status", "step", "metric", "best")] == expected
    with folder.locked():
        assert listed(folder.path)[0]["status"] == ("finished" if expected[0] == "finished" else "running")


@pytest.mark.ci
def test_damaged_runs_and_other_folders_do_not_break_the_listing(tmp_path):
    assert weft_command("runs", cwd=tmp_path, check=True).stdout == "no runs in runs\n"
    root = tmp_path / "runs"
    files = ["config.json", "events.jsonl", "plan.json", "result.json"]
    for name in ["good", "study/trial", *files]:
        make_folder(root / name, finished_run_events())
    for name in files:
        (root / name / name).write_text('{"kind":"eval",\n')
    (root / "model").mkdir()
    (root / "model/config.json").write_text("{}")
    (root / "notes.txt").touch()
    (root / "good/checkpoints/weights").write_bytes(bytes(3_000_000))

    done = weft_command("runs", cwd=tmp_path, check=True)
    lines = [" ".join(line.split()) for line in done.stdout.splitlines()]
    assert lines[1].startswith("runs/good finished made allreduce 40/40 loss 0.5000 3.01 MB 2023-11-1")
    assert [line.split()[1] for line in lines[2:-1]] == ["damaged"] * 4
    assert lines[-1].endswith("weft runs runs/study")
    assert done.stderr.count("warning: Cannot read") == 4
    sizes = subprocess.check_output(["find", root / "good", "-type", "f", "-printf", "%s "], timeout=30)
    assert listed(root)[0]["bytes"] == sum(map(int, sizes.split()))
    assert "There is no folder" in weft_command("runs", "missing", cwd=tmp_path).stderr


def test_frequent_events_are_not_decoded(tmp_path):
    folder = make_folder(tmp_path / "run", finished_run_events(steps=2000))
    assert [each.kind for each in run_list._skim(folder.events)] == ["plan", "ticks", "eval", "finished"]
