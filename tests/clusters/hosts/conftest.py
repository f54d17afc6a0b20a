"""The fixture of the tests of ``--hosts``."""

import shutil

import pytest
from tests.support.machines.ssh_hosts import ssh_hosts
from tests.support.machines.ssh_runs import TASK


@pytest.fixture
def hosts(tmp_path):
    """Three hosts with sshd, of which only the first has the task file."""
    with ssh_hosts(tmp_path, 3) as made:
        shutil.copy(TASK, made[0].path("task.py"))
        yield made
