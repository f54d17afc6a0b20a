"""`weft doctor` passes on a healthy machine, and each kind of check can fail without stopping the others."""

from __future__ import annotations

import contextlib
import json
import shutil
import signal
import subprocess
import tempfile

import pytest
from tests.support.command_line import weft_command
from tests.support.machines.doctor_faults import inject
from tests.support.machines.ssh_hosts import ssh_hosts
from tests.support.machines.ssh_runs import assert_clean, output_of

from weft.patterns.registry import PATTERNS
from weft.tools.doctor.checks import Examiner, layout_on_one_host
from weft.tools.doctor.findings import Driver, judge_driver, judge_shared_memory

WITH_GPUS = {"cuda": (12, 4), "gpus": 2}
STUBS = {
    "libcuda.so.1": "int cuDriverGetVersion(int *v) { *v = 12040; return 0; } int cuInit(unsigned f) { return 0; }",
    "libnvidia-ml.so.1": "int nvmlInit_v2(void) { return 0; } int nvmlDeviceGetCount_v2(int *n) { *n = 2; return 0; }",
}


def doctor(*arguments, status, cwd=None):
    done = weft_command("doctor", "--json", *arguments, cwd=cwd)
    assert done.returncode == status, done.stderr
    report = json.loads(done.stdout)
    assert report["passed"] == (status == 0)
    return {each["check"]: each for each in report["checks"]}, done.stderr


@pytest.mark.parametrize(
    ("facts", "status", "said"),
    [
        ({}, "skipped", "no NVIDIA driver"),
        ({"other": "xpu"}, "warning", "xpu"),
        ({"torch_gpus": 1}, "ok", "torch sees 1 GPU"),  # ROCm
        ({"cuda": (12, 4)}, "warning", "--gpus all"),
        (WITH_GPUS | {"torch_cuda": "12.8", "torch_gpus": 2}, "ok", "CUDA 12.4"),
        (WITH_GPUS | {"is_hidden": True}, "warning", "hidden by CUDA_VISIBLE_DEVICES"),
        (WITH_GPUS, "failed", "built without CUDA"),
        (WITH_GPUS | {"torch_cuda": "13.0"}, "failed", "too old"),
        (WITH_GPUS | {"torch_cuda": "12.8", "error": "Error 804"}, "failed", "Error 804"),
        (WITH_GPUS | {"torch_cuda": "12.8", "error": "Error 802: system not yet initialized"}, "failed", "Fabric"),
    ],
)
def test_the_driver_is_judged_by_what_it_and_torch_report(facts, status, said):
    found = judge_driver(Driver(**facts))
    assert found.status == status
    assert said in found.detail + found.remedy
    assert bool(found.remedy) == (status in ("warning", "failed"))


def test_a_small_dev_shm_matters_only_for_nccl():
    cases = (64 << 20, 1), (64 << 20, 2), (2 << 30, 2)
    assert [judge_shared_memory(*case).status for case in cases] == ["ok", "warning", "ok"]


def test_no_layout_asks_for_more_gpus_than_there_are():
    for pattern in PATTERNS:
        for gpus in range(9):
            workers, device = layout_on_one_host(pattern, gpus)
            assert workers <= gpus if device == "auto" else gpus < 2 <= workers


@pytest.mark.parametrize("arguments", ["--deadline 0", "--deadline nan", "--insecure", "--hosts a,a"])
def test_invalid_options_are_rejected(arguments):
    assert weft_command("doctor", *arguments.split()).returncode == 2


@pytest.mark.multiprocess
def test_a_healthy_machine_passes_and_keeps_no_files(tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    found, shown = doctor(status=0, cwd=tmp_path)
    assert [(found[name]["status"], found[name]["device"]) for name in PATTERNS] == [("ok", "cpu")] * 9
    assert found["masked attention"]["status"] == found["channels_last"]["status"] == "ok"
    assert found["NCCL"]["status"] == "skipped"
    assert "Checking gossip" in shown
    assert not list(tmp_path.iterdir())


@pytest.mark.multiprocess
def test_failed_checks_say_what_to_do_and_the_others_still_run(monkeypatch):
    inject(monkeypatch, ["sharded", "ps"], {"sharded": "SlightlyWrong"}, driver="crash", collectives="lost_all_reduce")
    found, shown = doctor(status=1)
    failures = {
        "driver": "Last output: cannot load",
        "shared memory": "Wrong result of all-reduce",
        "sharded": "differs",
    }
    assert {name for name, each in found.items() if each["status"] == "failed"} == failures.keys()
    for name, said in failures.items():
        assert said in found[name]["detail"]
        assert f"{name}: {found[name]['remedy']}" in " ".join(shown.split())
    assert found["ps"]["status"] == "ok"


@pytest.mark.multiprocess
def test_without_torch_nothing_else_is_tried_and_the_error_hides_secrets(monkeypatch):
    inject(monkeypatch, PATTERNS, versions="leak")
    found, _ = doctor(status=1)
    assert [each["status"] for each in found.values()] == ["failed", "skipped"]
    assert found["versions"]["detail"] == "OSError: cannot read ~/x from https://me:***@example.org"


@pytest.mark.multiprocess
@pytest.mark.parametrize("what", ["pattern", pytest.param("probe", marks=pytest.mark.soak)])
def test_a_check_that_hangs_fails_and_the_next_one_passes(what, tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    inject(monkeypatch, tasks={"ps": "Hangs"}, driver="hang")
    with contextlib.closing(Examiner({}, found := [], False, 2, lambda _: None)) as examiner:
        hangs = {"pattern": lambda: examiner.train("ps", 2, "cpu"), "probe": lambda: examiner.probe("driver")}
        examiner.check("first", hangs[what], "")
        examiner.timeout_s = 120
        examiner.check("next", lambda: examiner.train("allreduce", 2, "cpu"), "")
    assert [each.status for each in found] == ["failed", "ok"]
    assert found[0].detail == "No result within 2 s."
    assert not list(tmp_path.iterdir())


@pytest.mark.multiprocess
@pytest.mark.parametrize("kind", ["eval", pytest.param("started", marks=pytest.mark.soak)])
def test_a_signal_ends_the_command_even_at_the_end_of_a_run(kind, tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setattr(
        Examiner, "on_event", lambda _, event: event.kind == kind and signal.raise_signal(signal.SIGTERM)
    )
    done = weft_command("doctor")
    assert done.returncode == 130
    assert "Stopped before all checks had run" in done.stderr
    assert "Checking localsgd" not in done.stderr
    assert not list(tmp_path.iterdir())


@pytest.mark.multiprocess
@pytest.mark.skipif(not shutil.which("cc"), reason="needs a C compiler")
def test_a_driver_that_is_too_old_fails_and_the_patterns_run_on_cpus(tmp_path, monkeypatch):
    for name, code in STUBS.items():
        command = ["cc", "-shared", "-fPIC", f"-Wl,-soname,{name}", "-xc", "-", "-o", tmp_path / name]
        subprocess.run(command, input=code, text=True, check=True, timeout=60)
    inject(monkeypatch, ["allreduce"], folder=tmp_path, driver="old_driver")
    found, _ = doctor(status=1)
    assert "(CUDA 12.4) is too old for this torch, which was built for CUDA 13.0" in found["driver"]["detail"]
    assert (found["allreduce"]["status"], found["allreduce"]["device"]) == ("ok", "cpu")


@pytest.mark.soak
@pytest.mark.hosts
@pytest.mark.multiprocess
def test_hosts_are_checked_alone_and_together_without_the_one_that_is_down(tmp_path):
    with ssh_hosts(tmp_path, 3) as (a, b, c):
        c.connect(False)
        output = output_of(a.weft("doctor", "--hosts", "a,b:2,c", "--json"), status=1)
        found = {(each["host"], each["check"]): each for each in json.loads(output.splitlines()[-1])["checks"]}
        assert [key for key, each in found.items() if each["status"] == "failed"] == [("c", "ssh")], output
        assert found["b", "shared memory"]["status"] == found["", "network"]["status"] == "ok"
        assert all(found["", name]["detail"].startswith("3 workers: same") for name in PATTERNS)
        assert_clean(a, b)
