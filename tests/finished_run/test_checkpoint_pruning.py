"""`weft ckpt prune`."""

import os
import resource
import shutil
from unittest.mock import Mock

import pytest
import torch
from tests.support.command_line import weft_command
from tests.support.reports.recorded_runs import make_folder

from weft.finished_run.checkpoint_pruning import prune_run
from weft.resilience import checkpoint

pytestmark = pytest.mark.full


@pytest.fixture
def folder(tmp_path):
    """Six checkpoints. The best is 2 until 5 replaces it. Steps 1, 2-3 and 4-6 each use one frozen file."""
    folder = make_folder(tmp_path / "run", [])
    for step, frozen in enumerate("abbccc", 1):
        parts = {"common": {"w": torch.ones(8)}, f"frozen-{frozen}": {"w": torch.ones(8)}}
        meta = {"scores": {"best": {"step": 5 if step >= 5 else min(step, 2)}}}
        checkpoint.save(folder.checkpoints, parts, step=step, world=1, meta=meta, keep=9)
    return folder


def prune(folder, *options):
    return weft_command("ckpt", "prune", str(folder.path), *options)


@pytest.mark.parametrize(
    ("keep", "damaged", "steps", "frozen"),
    [
        pytest.param(1, [], [5, 6], "c", marks=pytest.mark.ci),
        (4, [], [3, 4, 5, 6], "bc"),
        (1, [5, 6], [2, 4, 5, 6], "bc"),
        (1, [1], [5, 6], "c"),
        (1, [1, 2, 3, 4, 5, 6], [1, 2, 3, 4, 5, 6], "abc"),
    ],
)
def test_the_newest_intact_and_the_best_checkpoints_remain(folder, keep, damaged, steps, frozen):
    root = folder.checkpoints
    for step in damaged:  # only a checksum shows this damage
        file = root / f"step-{step:08d}" / "common.safetensors"
        file.write_bytes(file.read_bytes()[:-1] + b"x")
    shutil.copytree(root / "step-00000001", root / ".saving-00000007-99999999-00")

    before = set(folder.path.rglob("*"))
    preview = prune(folder, "--keep", str(keep), "--dry-run")
    assert set(folder.path.rglob("*")) == before
    done = prune(folder, "--keep", str(keep))
    assert done.stdout.startswith(preview.stdout.replace("would delete", "deleted") + "largest remaining: ")
    assert done.stderr.count("is damaged") == len(set(damaged) & set(steps))
    assert sorted(path.name for path in root.iterdir()) == ["frozen", *(f"step-{step:08d}" for step in steps)]
    assert sorted(path.stem[-1] for path in (root / "frozen").iterdir()) == list(frozen)
    for step in set(steps) - set(damaged):
        assert checkpoint.verify(root / f"step-{step:08d}") == []
    assert prune(folder, "--keep", str(keep)).stdout.startswith("nothing to delete\n")


def test_a_run_in_a_bucket_is_pruned_too(folder):
    (folder.checkpoints / "step-00000003" / "model.safetensors").write_text("mine")
    assert "step-00000004" in weft_command("ckpt", "prune", folder.path.as_uri(), check=True).stdout
    assert sorted(os.listdir(folder.checkpoints)) == ["frozen", "step-00000003", "step-00000005", "step-00000006"]
    assert os.listdir(folder.checkpoints / "step-00000003") == ["model.safetensors"]
    assert os.listdir(folder.checkpoints / "frozen") == ["frozen-c.safetensors"]


def test_rejections(folder, tmp_path):
    with folder.locked():
        assert "is still active" in prune(folder).stderr
    assert prune(folder, "--keep", "0").returncode == 2
    assert "run.save()" in prune(make_folder(tmp_path / "script", [], cluster="script")).stderr
    assert len(list(folder.checkpoints.glob("step-*"))) == 6


def test_pruning_needs_no_free_space(folder):
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (0, limits[1]))
    try:
        prune_run(str(folder.path), 1, False, pytest.fail)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert len(list(folder.checkpoints.glob("step-*"))) == 2


def test_a_linked_checkpoint_stays_intact(folder, tmp_path):
    link = folder.checkpoints / "step-00000001"
    link.symlink_to(link.rename(tmp_path / "archive"))
    assert "step-00000002" in prune(folder).stdout
    assert checkpoint.verify(link) == []


def test_a_failed_deletion_is_reported(folder, monkeypatch):
    warnings = []
    with monkeypatch.context() as read_only:
        read_only.setattr(os, "rmdir", Mock(side_effect=PermissionError))
        prune_run(str(folder.path), 5, False, warnings.append)
    (warning,) = warnings
    assert "step-00000001" in warning
