"""Runs whose folder is in a bucket."""

import contextlib
import shutil
import subprocess
import sys

import psutil
import pytest
from tests.support.reference import Regression, distance, train_reference

import weft
from weft.errors import MemberFailed
from weft.finished_run.difference import final_parameters
from weft.testing import raise_error

JOB = {"steps": 12, "batch": 24, "seed": 3, "dtype": "float64", "workers": 2, "save_every": 4, "deadline_s": 5}


def train(url, task=None, **settings):
    return weft.run(task or Regression(), **{"run_dir": url, "cluster": "inprocess"} | JOB | settings)


def fail(url, step=10, **settings):
    with pytest.raises(MemberFailed):
        train(url, faults=[raise_error(rank=1, step=step)], **settings)


def lose_disk(s3):
    shutil.rmtree(s3.cache / "weft", ignore_errors=True)


def assert_trained(url, steps=12):
    assert distance(final_parameters(url), train_reference(Regression(), steps=steps, batch=24, run_seed=3)) < 1e-9


def manifests(s3):
    return [key for key in s3.objects() if key.endswith("manifest.json")]


@contextlib.contextmanager
def launched(command):
    """Start `weft`, and kill all its processes on exit."""
    output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    with psutil.Popen([sys.executable, "-m", "weft", *command], **output) as process:
        try:
            yield process
        finally:
            for each in [process, *process.children(recursive=True)] if process.poll() is None else []:
                with contextlib.suppress(psutil.NoSuchProcess):
                    each.kill()
