"""Short runs on GPUs, and their reference."""

from __future__ import annotations

import shutil

from tests.support.reference import train_reference

from weft.storage.run_folder import RunFolder

EQUAL = 1e-9
JOB = {"dtype": "float64", "batch": 23, "steps": 6, "seed": 3, "cluster": "local"}


def reference(task, steps=JOB["steps"]):
    return train_reference(task, steps=steps, batch=JOB["batch"], run_seed=JOB["seed"])


def rewind(run_dir, checkpoints=1):
    """Delete the last checkpoints of a finished run, so that it can be resumed."""
    for path in sorted(RunFolder(run_dir).checkpoints.iterdir())[-checkpoints:]:
        shutil.rmtree(path)
    (run_dir / "result.json").unlink()
