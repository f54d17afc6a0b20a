"""The batch script of docs/cluster.md under a real Slurm, on two nodes with separate disks."""

from __future__ import annotations

import contextlib
import json
import os
import re
import shutil
import sys
import time
from pathlib import Path

import psutil
import pytest
from tests.support.machines.ssh_hosts import ssh_hosts
from tests.support.machines.torchrun import wait_for
from tests.support.models import held_task
from tests.support.reference import distance

import weft
from weft.comm.tls import make_key
from weft.finished_run.difference import final_parameters

PROGRAMS = ("munged", "slurmctld", "slurmd", "sbatch")
pytestmark = [
    pytest.mark.soak,
    pytest.mark.hosts,
    pytest.mark.multiprocess,
    pytest.mark.skipif(not all(map(shutil.which, PROGRAMS)), reason="needs Slurm and MUNGE"),
]

#: Each node has its own /run. Slurm's plugins are those that leave the machine's cgroups alone.
#: A requeued job waits for cred_expire.
CONFIG = """
ClusterName=test
SlurmctldHost=a
SlurmUser=root
AuthInfo=socket=/run/munge.socket,cred_expire=10
KillOnBadExit=1
SchedulerParameters=sched_interval=2
StateSaveLocation=/run/state
SlurmdSpoolDir=/run/spool
SlurmctldPidFile=/run/slurmctld.pid
SlurmdPidFile=/run/slurmd.pid
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
MpiDefault=none
MailProg=/bin/true
SlurmdParameters=config_overrides
NodeName=a,b CPUs=2
PartitionName=all Nodes=a,b Default=YES
"""
BOOT = """
hostname {name}
mount --bind {base}/hosts /etc/hosts
munged --force --key-file={base}/munge.key --socket=/run/munge.socket --pid-file=/run/munge.pid \
    --seed-file=/run/munge.seed --log-file=/run/munge.log
if [ {name} = a ]; then slurmctld -D & fi
exec slurmd -D
"""


@pytest.fixture
def nodes(tmp_path):
    """Start the daemons inside the hosts' namespaces, with their own configuration and key."""
    with ssh_hosts(tmp_path, 2) as nodes:
        names = "".join(f"{node.address} {node.name}\n" for node in nodes)
        (tmp_path / "hosts").write_text(f"127.0.0.1 localhost\n{names}")
        (tmp_path / "slurm.conf").write_text(CONFIG)
        (tmp_path / "cgroup.conf").write_text("CgroupPlugin=cgroup/v1\n")
        (tmp_path / "munge.key").write_bytes(os.urandom(128))
        for node in nodes:
            node.env["SLURM_CONF"] = str(tmp_path / "slurm.conf")
            with (tmp_path / f"{node.name}.log").open("w") as log:
                node.popen(["unshare", "--uts", "sh", "-ec", BOOT.format(name=node.name, base=tmp_path)], stdout=log)
        wait_for(lambda: nodes[0].popen(["sinfo", "-ho", "%D %t"]).communicate(timeout=60)[0] == "2 idle\n")
        yield nodes


def submit(node, *arguments):
    """Save the documented script as train.sh, and start sbatch."""
    (script,) = re.findall(r"```bash\n(.*?)```", (Path(__file__).parents[2] / "docs/cluster.md").read_text(), re.S)
    node.path("train.sh").write_text(script)
    make_key(node.base / "weft.key")
    env = {"HOME": str(node.base), "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    return node.popen(["sbatch", *arguments], env)


def scontrol(node, arguments):
    process = node.popen(["scontrol", *arguments.split()])
    output = process.communicate(timeout=60)[0]
    assert process.returncode == 0, output
    return output


@pytest.mark.parametrize("pattern", ["allreduce", "ps"])
def test_the_documented_batch_script(nodes, tmp_path, pattern):
    first_node = nodes[0]
    task = ["digits-mlp", "--pattern", pattern, "--steps", "20", "--dtype", "float64"]
    task += ["-o", "servers=2", "-o", "replicas=2"] * (pattern == "ps")
    job = submit(first_node, "--wait", "--cpus-per-task=2", "train.sh", *task)
    job.communicate(timeout=200)
    log = " ".join(first_node.path("slurm-1.out").read_text().split())
    assert job.returncode == 0, log
    assert "Traffic between hosts uses TLS." in log
    run_dir = first_node.path("runs/1")
    assert json.loads((run_dir / "result.json").read_text())["steps"] == 20
    if pattern == "ps":
        assert re.search(r"Host 10.213.0.2 runs workers 2-3 and server", log)
    else:
        local = weft.run("digits-mlp", workers=4, steps=20, dtype="float64", run_dir=tmp_path / "local")
        assert distance(final_parameters(run_dir), final_parameters(local.run_dir)) <= 1e-9


def wait_for_job(node, pattern):
    """Wait until the job's description matches ``pattern``, and return the match."""

    def match():
        time.sleep(0.5)
        return re.search(pattern, scontrol(node, "show job 1"))

    wait_for(match)
    return match()[0]


@pytest.mark.parametrize("event", ["time_limit", "failed_node", "failed_first_node"])
def test_the_job_continues_its_run(nodes, tmp_path, event):
    first = nodes[0]
    task = held_task.write(tmp_path)
    submit(first, "--cpus-per-task=1", "train.sh", *task, "--save-every", "10").communicate(timeout=60)
    wait_for((tmp_path / "is_held").exists)

    if event == "time_limit":
        scontrol(first, "update JobId=1 TimeLimit=5")  # the script asks for its signal five minutes before the limit
        wait_for_job(first, "Restarts=1")
    else:
        failed = first if event == "failed_first_node" else nodes[1]
        # Slurm's own processes die first, so that they cannot report the end of the others.
        for process in sorted(failed.processes(), key=lambda process: process.pid):
            with contextlib.suppress(psutil.NoSuchProcess):
                if process.name() not in ("munged", "slurmctld", "slurmd"):
                    process.kill()
        scontrol(first, f"update NodeName={failed.name} State=DOWN Reason=test")
        wait_for_job(first, "Restarts=1")
        scontrol(first, f"update NodeName={failed.name} State=RESUME")
    wait_for_job(first, "JobState=PENDING")
    scontrol(first, "update JobId=1 TimeLimit=60")
    (tmp_path / "hold").unlink()

    state = wait_for_job(first, "JobState=(COMPLETED|FAILED)")
    log = first.path("slurm-1.out").read_text()
    assert state == "JobState=COMPLETED", log
    assert log.count("uses TLS") == 2, "the log keeps the output of both starts"
    held_task.assert_continued(tmp_path, first.path("runs/1"))
