"""The batch script of docs/cluster.md under a real Slurm, on two nodes with separate disks."""

from __future__ import annotations

import json
import os
import re
import shutil
import sys
from pathlib import Path

import pytest
from tests.support.reference import distance
from tests.support.ssh_hosts import ssh_hosts
from tests.support.torchrun import wait_for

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
CONFIG = """
ClusterName=test
SlurmctldHost=a
SlurmUser=root
AuthInfo=socket=/run/munge.socket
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
def first_node(tmp_path):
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
        yield nodes[0]


@pytest.mark.parametrize("pattern", ["allreduce", "ps"])
def test_the_documented_batch_script(first_node, tmp_path, pattern):
    (script,) = re.findall(r"```bash\n(.*?)```", (Path(__file__).parents[2] / "docs/cluster.md").read_text(), re.S)
    first_node.path("train.sh").write_text(script)
    make_key(tmp_path / "weft.key")
    env = {"HOME": str(tmp_path), "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    task = ["digits-mlp", "--pattern", pattern, "--steps", "20", "--dtype", "float64"]
    task += ["-o", "servers=2", "-o", "replicas=2"] * (pattern == "ps")
    job = first_node.popen(["sbatch", "--wait", "--cpus-per-task=2", "train.sh", *task], env)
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
