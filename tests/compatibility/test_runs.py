"""Runs that a release stopped open and continue. Without a notice, they reach the parameters that it reached."""

import json
import math
import os
import shutil

import pytest
from safetensors.torch import load_file
from tests.compatibility import cases, jobs
from tests.compatibility.stored import RELEASES, TOLERANCE, expected_file, expected_json, releases_with, restore
from tests.support.command_line import weft_command
from tests.support.machines.ssh_hosts import ssh_hosts
from tests.support.machines.ssh_runs import output_of
from tests.support.reference import distance
from tests.support.upgrades import notices_in

import weft
from weft.events import read_events

pytestmark = pytest.mark.multiprocess

#: One run per format and kind of checkpoint file: format 1, the slices and frozen weights of format 2, format 3,
#: a task's declared state, the folder of a joined peer, sliced embedding tables, settings fitted to the memory,
#: an automatic layout, experts that stay in place, and a switch of the layout.
ON_EVERY_COMMIT = {
    ("0.1.0-8b96ea8", "allreduce"): pytest.mark.smoke,
    ("0.1.0-24115124", "sharded"): pytest.mark.ci,
    ("0.1.0-24115124", "frozen"): pytest.mark.smoke,
    ("0.5.0-a6dd4a1d", "sharded"): pytest.mark.ci,
    ("0.5.0-672ec2a1", "stateful"): pytest.mark.smoke,
    ("0.5.0-672ec2a1", "peer"): pytest.mark.smoke,
    ("0.6.0-c8f07f8b", "tables"): pytest.mark.ci,
    ("0.6.0-c8f07f8b", "fitted"): pytest.mark.ci,
    ("0.7.0-5cc36fb0", "auto"): pytest.mark.ci,
    ("0.8.0-cd15b3f6", "routed"): pytest.mark.ci,
    ("0.8.0-cd15b3f6", "switched"): pytest.mark.ci,
}
OTHER_CASES = "frozen stateful peer tables fitted auto switched outermost experts routed coupled"
#: These train under autocast, which has covered their products since 0.8.0.
TOLERANCES = {("0.7.0-5cc36fb0", "experts"): 4e-3, ("0.8.0-cd15b3f6", "experts"): 1e-5}
#: The only runs that a resume tells of a change.
NOTICES = {("0.7.0-5cc36fb0", "auto"): "may now switch", ("0.7.0-5cc36fb0", "coupled"): "validated on whole batches"}
RUNS = [
    pytest.param(path.parent.name, case, marks=ON_EVERY_COMMIT.get((path.parent.name, case), ()))
    for case in (*cases.PATTERN_OPTIONS, *OTHER_CASES.split())
    for path in sorted(RELEASES.glob(f"*/{case}"))
]


def check_resumed(events_file, stored_run):
    """Check that the stored events were kept, and that training continued from the stored checkpoint."""
    stored_lines = (stored_run / "events.jsonl").read_text().splitlines()
    stored_kinds = [json.loads(line)["kind"] for line in stored_lines]
    events = list(read_events(events_file))
    assert [event.kind for event in events[: len(stored_kinds)]] == stored_kinds

    # A run that started over would reach the same parameters.
    stored_step = max(int(path.name.removeprefix("step-")) for path in stored_run.glob("checkpoints/step-*"))
    trained = [event.values["first"] for event in events[len(stored_kinds) :] if event.kind == "ticks"]
    assert min(trained) == stored_step + 1


def check_parameters(run, release, case, folder):
    weft_command("export", run, "--output", "final.safetensors", cwd=folder, check=True)
    expected = load_file(expected_file(release, f"{case}.safetensors"))
    assert distance(load_file(folder / "final.safetensors"), expected) <= TOLERANCES.get((release, case), TOLERANCE)


@pytest.mark.parametrize(("release", "case"), RUNS)
def test_a_stored_run_opens_and_resumes(tmp_path, monkeypatch, release, case):
    monkeypatch.setattr("weft.driver.supervision.pace_meter.MIN_SAMPLE_S", math.inf)  # a busy machine causes no switch
    run = restore(release, case, tmp_path)
    for command in (["ckpt", "verify"], ["report"], ["resume"]):
        weft_command(*command, str(run), check=True)
    check_resumed(run / "events.jsonl", RELEASES / release / case)
    check_parameters(str(run), release, case, tmp_path)
    notice = NOTICES.get((release, case))
    assert [notice in text for text in notices_in(run)] == [True] * bool(notice)

    # The parameters do not show whole tables, a batch without micro-batches, another axis order or the validation.
    result = json.loads((run / "result.json").read_text())
    config = json.loads((run / "config.json").read_text())
    assert list(result["verified"]["differed"]) == ["divided_batch"] * (case == "coupled")
    if case == "tables":
        assert len(list(max(run.glob("checkpoints/step-*")).glob("slices-*"))) == 2
    if case == "fitted":
        assert result["fitted"] == {"pattern_options": {"accumulate": 2}}
    if case in ("auto", "switched"):
        assert config["pattern"] == config["auto"]["name"] == "pipeline"
    if case == "switched":
        assert [(each["step"], each["to"]) for each in result["layout"]["switches"]] == [(5, "pipeline")]
    if case == "routed":
        assert config["pattern_options"]["experts"] == 2
    if case == "outermost":
        assert config["pattern_options"]["outermost"] == "pipeline"
    if case == "coupled":  # every release has reached the same parameters
        assert result["loss"] == pytest.approx(expected_json("0.8.0-cd15b3f6", case)["loss"], rel=TOLERANCE)


@pytest.mark.parametrize("release", releases_with("bucket", {"0.1.0-24115124": "ci"}))
def test_repeating_weft_run_resumes_a_run_stored_in_s3(tmp_path, s3, release):
    bucket = restore(release, "bucket", tmp_path)
    for path in filter(os.path.isfile, bucket.rglob("*")):
        s3.put(path.relative_to(bucket).as_posix(), path.read_bytes())
    url = f"{s3.url}/run"
    weft.run(run_dir=url, **cases.DIGITS_RUN)
    (tmp_path / "events.jsonl").write_bytes(s3.get("run/events.jsonl"))
    check_resumed(tmp_path / "events.jsonl", bucket / "run")
    check_parameters(url, release, "bucket", tmp_path)


def stored_copy(release):
    (copy,) = (RELEASES / release / "job").glob("weft/copies/*")
    return copy


@pytest.mark.parametrize("release", releases_with("job"))
def test_the_stored_copy_of_a_job_opens_and_resumes(tmp_path, release):
    (copy,) = restore(release, "job", tmp_path).glob("weft/copies/*")
    for command in (["ckpt", "verify"], ["report"], ["resume"]):
        weft_command(*command, str(copy), check=True)
    check_resumed(copy / "events.jsonl", stored_copy(release))
    check_parameters(str(copy), release, "job", tmp_path)


@pytest.mark.hosts
@pytest.mark.warm
@pytest.mark.parametrize("release", releases_with("job", {"0.6.0-c8f07f8b": "ci"}))
def test_a_restarted_job_adopts_the_stored_copy_of_another_host(tmp_path, release):
    with ssh_hosts(tmp_path, 2) as hosts:
        # Each host mounts its own disk over this folder, and only the second one gets the copy.
        first, second = hosts
        restore(release, "job", second.disk)
        shutil.copytree(second.disk, second.path(), dirs_exist_ok=True)
        shutil.copy(second.disk / jobs.TASK_FILE, first.path())

        for process in jobs.start_job(hosts):
            output_of(process)
        run = shutil.copytree(first.path(jobs.RUN_DIR), tmp_path / "finished")
    check_resumed(run / "events.jsonl", stored_copy(release))
    check_parameters(str(run), release, "job", tmp_path)
