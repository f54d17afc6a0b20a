"""`weft doctor` uses the GPUs that work, and reports where each pattern has computed."""

from __future__ import annotations

import json
import os

import pytest
from tests.support.command_line import weft_command
from tests.support.machines.doctor_faults import inject
from tests.support.machines.ssh_hosts import SshHost, ssh_hosts
from tests.support.machines.ssh_runs import assert_clean, output_of

from weft.patterns.registry import PATTERNS, build
from weft.tools.doctor.checks import WORK_ALONE

pytestmark = [pytest.mark.multiprocess, pytest.mark.warm]
ON_GPUS = [name for name in PATTERNS if build(name, {}).capabilities.supports_gpus]


def doctor(status):
    done = weft_command("doctor", "--json")
    assert done.returncode == status, done.stderr
    return {each["check"]: (each["status"], each["device"]) for each in json.loads(done.stdout)["checks"]}


@pytest.mark.parametrize(
    "gpus",
    [
        pytest.param(4, marks=[pytest.mark.gpus(4), pytest.mark.ci]),
        pytest.param(2, marks=[pytest.mark.gpus(2), pytest.mark.soak]),
        pytest.param(1, marks=[pytest.mark.gpus(1), pytest.mark.soak]),
    ],
)
def test_every_pattern_runs_on_the_gpus_that_it_can_use(gpus, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", ",".join(map(str, range(gpus))))
    found = doctor(status=0)
    assert found["NCCL"][0] == ("ok" if gpus > 1 else "skipped")
    for name in PATTERNS:
        used = gpus if name == "mesh" else min(gpus, 2)
        is_on_gpus = name in ON_GPUS and (gpus > 1 or name in WORK_ALONE)
        assert found[name] == ("ok", ", ".join(f"cuda:{k}" for k in range(used)) if is_on_gpus else "cpu"), name
    assert found["bfloat16"][0] in ("ok", "warning")
    for name, needed in {"autocast=fp16": 1, "sharded replicas": 4, "failing worker": 2, "stuck collective": 2}.items():
        assert found[name][0] == ("ok" if gpus >= needed else "skipped"), name
    for name, needed in {"setup memory": 2, "allreduce step": 1, "sharded step": 2}.items():
        assert found[name][0] in (("ok", "warning") if gpus >= needed else ("skipped",)), name


@pytest.mark.soak
@pytest.mark.gpus(3)
def test_faulty_gpu_and_broken_nccl_are_reported_and_not_used(monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0,1,2")
    inject(monkeypatch, ["allreduce", "gossip"], gpu="third_gpu_miscalculates", collectives="lost_all_reduce")
    monkeypatch.setenv("SIMULATED_GPU_CAPABILITY", "7.5")
    found = doctor(status=1)
    if "SIMULATED_GPUS" in os.environ:
        assert found["bfloat16"][0] == "warning"
    assert [found[f"GPU {k}"][0] for k in range(3)] == ["ok", "ok", "failed"]
    assert found["NCCL"] == ("failed", "cuda:0, cuda:1")
    assert (found["allreduce"], found["gossip"]) == (("ok", "cuda:0"), ("ok", "cpu"))


@pytest.mark.soak
@pytest.mark.hosts
@pytest.mark.gpus(1)
def test_insecure_flag_enables_the_multi_host_nccl_check(tmp_path, monkeypatch):
    simulator, boot = {name: value for name, value in os.environ.items() if name.startswith("SIMULATED_")}, SshHost.boot
    if not simulator:
        pytest.skip("the hosts would share the real GPUs")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0")
    monkeypatch.setattr(SshHost, "boot", lambda host: host.env.update(simulator) or boot(host))
    with ssh_hosts(tmp_path, 2) as (a, b):
        output = output_of(a.weft("doctor", "--hosts", "a,b", "--insecure", "--json"))
        found = {each["check"]: each for each in json.loads(output.splitlines()[-1])["checks"] if not each["host"]}
        assert found["NCCL"]["status"] == "ok"
        assert {found[name]["device"] for name in ON_GPUS} == {"cuda:0"}
        assert_clean(a, b)
