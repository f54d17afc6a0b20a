"""The undo log of a script's checkpoints."""

import shutil

import pytest

from weft.scripts.ddp.recovery.outputs import Outputs

pytestmark = pytest.mark.ci


def contents(folder):
    return {str(path.relative_to(folder)): path.read_text() for path in folder.rglob("*") if path.is_file()}


def test_only_logged_changes_are_undone(tmp_path):
    out = tmp_path / "out"
    (out / "checkpoint-1").mkdir(parents=True)
    (out / "checkpoint-1" / "weights").write_text("1")
    (out / "checkpoint-2").mkdir()
    (out / "best.ckpt").write_text("1")
    before = contents(out)

    for _ in range(2):  # the second start is interrupted too
        outputs = Outputs()
        outputs.open(tmp_path / "journal")
        outputs.before_change(out / "checkpoint-1")
        outputs.before_change(out / "checkpoint-2")
        shutil.rmtree(out / "checkpoint-1")
        for name in ("best.ckpt", "last.ckpt"):
            outputs.before_write(out / name)
            (out / "new").write_text("22")
            (out / "new").rename(out / name)
        outputs.before_write("s3://bucket/best.ckpt")
        (out / "checkpoint-2" / "notes.txt").write_text("mine")

        restarted = Outputs()
        restarted.open(tmp_path / "journal")
        assert restarted.undo() == ["s3://bucket/best.ckpt"]
        assert contents(out) == before | {"checkpoint-2/notes.txt": "mine"}
