"""A job with an identity on two virtual hosts. Stored copies depend on its command and its ID."""

from __future__ import annotations

import subprocess
from collections.abc import Sequence

from tests.support.machines.ssh_hosts import SshHost

JOB_ID = "stored-job"
TASK_FILE = "stateful_task.py"
RUN_DIR = "run"
#: The XDG_STATE_HOME of each host, on its disk. The stored case of this name is that of the second host.
STATE_HOME = "job"
COMMAND = ("run", TASK_FILE, "--steps", "30", "--dtype", "float64", "--insecure", "--run-dir", RUN_DIR)


def start_job(hosts: Sequence[SshHost], **variables: str) -> list[subprocess.Popen[str]]:
    """Start the job's command on each host, as a job scheduler does."""
    env = {"WEFT_JOB_ID": JOB_ID, "WORLD_SIZE": str(len(hosts)), "MASTER_ADDR": hosts[0].address, **variables}
    env["XDG_STATE_HOME"] = str(hosts[0].disk / STATE_HOME)  # all hosts have their disks at the same path
    return [host.weft(*COMMAND, env=env | {"RANK": str(rank)}) for rank, host in enumerate(hosts)]
