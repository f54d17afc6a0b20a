"""The function that deletes checks its reason, spares users' files, and is the only one that deletes results."""

import ast
import json
import os
import shutil
from pathlib import Path

import pytest
import torch
from tests.support.reports.recorded_runs import make_folder

import weft
from weft.clusters.agents.kept_copy import KeptCopy, discard_copy, path_of_copy
from weft.resilience import checkpoint
from weft.resilience.deletion import Duplicate, Incomplete, Repeated, Requested, Superseded, Unused, delete_checkpoint
from weft.resilience.publishing import prune
from weft.tools.comparison.folder import is_done

pytestmark = pytest.mark.full


def save(root, *steps, keep=9, best=0, value=0.0):
    for step in steps:
        parts = {"worker-0": {"w": torch.full((4,), step + value)}, "frozen-a": {"w": torch.ones(4)}}
        meta = {"scores": {"best": {"step": best}}}
        saved = checkpoint.save(root, parts, step=step, world=1, meta=meta, keep=keep, spare=[best])
        assert not any(saved.deletions)
    return saved.path


def at(root, step):
    return root / f"step-{step:08d}"


def steps_in(root):
    return [checkpoint.step_of(path) for path in checkpoint.list_checkpoints(root)]


def flip(path):
    file = path / "worker-0.safetensors"
    file.write_bytes(file.read_bytes()[:-1] + b"x")


@pytest.fixture
def root(tmp_path):
    return make_folder(tmp_path / "run", []).checkpoints


def finish(root):
    (root.parent / "finished-steps.json").write_text("[1]")


#: For the checkpoint of step 1 of 3: the reason, what makes it false, and the explanation.
REASONS = {
    "a newer one is missing": (lambda root: Superseded(root, 2), lambda root: shutil.rmtree(at(root, 2)), "1 of 2"),
    "a newer one is changed": (lambda root: Superseded(root, 2), lambda root: flip(at(root, 3)), "1 of 2"),
    "a newer one was skipped": (
        lambda root: Superseded(root, 2),
        lambda root: (at(root, 3) / ".abandoned").touch(),
        "1 of 2",
    ),
    "it is the best": (lambda root: Superseded(root, 2), lambda root: save(root, 4, best=1), "--keep-best"),
    "it is finished": (lambda root: Superseded(root, 2), finish, "finished model"),
    "the record is damaged": (
        lambda root: Superseded(root, 2),
        lambda root: (root.parent / "finished-steps.json").write_text("["),
        "cannot be read",
    ),
    "the copy is changed": (
        lambda root: Superseded(root.parent / "copy", 3),
        lambda root: flip(at(root.parent / "copy", 1)),
        "no copy",
    ),
    "the copy is another model": (
        lambda root: Superseded(root.parent / "copy", 3),
        lambda root: save(root.parent / "copy", 1, value=0.5),
        "no copy",
    ),
    "nothing would remain": (lambda _: Requested(), lambda root: [flip(at(root, step)) for step in (2, 3)], "no newer"),
    "the trial has finished": (lambda _: Repeated(), finish, "has finished"),
}


@pytest.mark.parametrize("case", REASONS)
@pytest.mark.parametrize("holds", [True, False])
def test_a_checkpoint_is_deleted_only_if_the_reason_holds(root, case, holds):
    reason, falsify, why = REASONS[case]
    save(root, 1, 2, 3)
    shutil.copytree(root, root.parent / "copy")
    if holds:
        assert delete_checkpoint(at(root, 1), reason(root)) == ""
        assert steps_in(root) == [2, 3]
    else:
        falsify(root)
        assert why in delete_checkpoint(at(root, 1), reason(root))
        assert checkpoint.verify(at(root, 1)) == []


def test_other_false_reasons_delete_nothing(root):
    path = save(root, 5)
    assert "committed" in delete_checkpoint(path, Incomplete())
    assert "original" in delete_checkpoint(path, Duplicate(stored_step=4))
    assert "uses it" in delete_checkpoint(root / "frozen/frozen-a.safetensors", Unused(root))
    assert checkpoint.verify(path) == []


def test_later_steps_do_not_count_toward_keep(root):
    save(root, 10, 20, 30, 11, 12, keep=3)
    assert steps_in(root) == [10, 11, 12, 20, 30]


def test_a_finished_model_is_not_replaced_by_another_of_its_step(root):
    save(root, 1)
    finish(root)
    save(root, 1, 2, 3, keep=1, value=0.5)
    assert checkpoint.load(at(root, 1)).parts["worker-0"]["w"].tolist() == [1] * 4


@pytest.mark.parametrize("is_damaged", [False, True])
@pytest.mark.parametrize("later", [(2, 3), (1, 3)], ids=["pruned", "replaced"])
def test_users_files_stay_and_litter_goes(root, later, is_damaged):
    first = save(root, 1)
    mine = [
        first / "model.safetensors",
        first / "plots/a.png",
        root / "frozen/frozen-notes.txt",
        at(root, 0) / "manifest.json",
        at(root, 0) / "model.pt",
    ]
    for file in mine:
        file.parent.mkdir(exist_ok=True)
        file.write_text("mine")
    assert checkpoint.verify(first) == []
    if is_damaged:
        (first / "manifest.json").write_text("x")
    for step in later:
        (save(root, step, keep=1) / ".DS_Store").touch()
    assert [file.read_text() for file in mine] == ["mine"] * len(mine)
    assert not (first / "worker-0.safetensors").exists()
    assert steps_in(root) == [0, 3]
    assert sorted(os.listdir(root)) == ["frozen", "step-00000000", "step-00000001", "step-00000003"]

    mine[0].unlink()
    shutil.rmtree(mine[1].parent)
    at(root, 2).mkdir()
    (at(root, 2) / ".DS_Store").touch()  # a file manager that still shows the folder
    assert steps_in(root) == [0, 3]
    save(root, 4, keep=1)
    assert sorted(os.listdir(root)) == ["frozen", "step-00000000", "step-00000004"]


def test_a_link_to_an_archived_checkpoint_is_not_followed(root, tmp_path):
    link = save(root, 1)
    link.symlink_to(link.rename(tmp_path / "archive"))
    save(root, 2, 3, keep=1)
    assert checkpoint.verify(link) == []


@pytest.mark.parametrize("lists_files", [True, False], ids=["now", "released"])
def test_a_frameworks_checkpoints_keep_users_files(tmp_path, lists_files):
    for step in (1, 2):
        (at(tmp_path, step) / "shards").mkdir(parents=True)
        (at(tmp_path, step) / "shards/0.bin").write_text("abc")
        (at(tmp_path, step) / "weft.json").write_text(json.dumps({"files": {"shards/0.bin": 3}} if lists_files else {}))
    mine = at(tmp_path, 1) / "scores.json"
    mine.touch()
    os.utime(mine, (2**32, 2**32))
    assert prune(at(tmp_path, 2), keep=1, spare=()) == [""]
    assert sorted(os.listdir(mine.parent)) == [".pruned", "scores.json"]
    assert steps_in(tmp_path) == [2]


def test_an_unfinished_trial_is_cleared_but_an_extended_one_is_moved(root):
    save(root, 1)
    (root.parent / "notes.txt").touch()
    assert not is_done(root.parent)
    assert os.listdir(root.parent) == ["notes.txt"]

    save(make_folder(root.parent, []).checkpoints, 1)
    finish(root)
    assert not is_done(root.parent)
    (moved,) = root.parent.parent.glob("run.kept-*")
    assert checkpoint.verify(at(moved / "checkpoints", 1)) == []
    assert not root.exists()


def test_another_hosts_copy_stays_until_the_original_is_as_new(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    with KeptCopy(path_of_copy("run", "id")) as copy:
        save(copy.folder.checkpoints, 4, 8)
    discard_copy("run", "id", stored_step=4)
    assert steps_in(copy.folder.checkpoints) == [8]
    discard_copy("run", "id", stored_step=8)
    assert not os.listdir(tmp_path)


DESTRUCTIVE = {
    "rmtree",
    "unlink",
    "rename",
    "renames",
    "removedirs",
    "rm",
    "rm_file",
    "delete_object",
    "delete_objects",
}
#: The number of calls in each other file that delete or rename, and why they cannot lose a result.
HARMLESS = {
    "clusters/agents/agent.py": (1, "spans that were sent"),
    "comm/trace_spans.py": (1, "rotated spans"),
    "driver/equivalence_check.py": (2, "its scratch folder"),
    "driver/finished_runs.py": (3, "result.json, once its models are protected"),
    "clusters/port_token.py": (1, "the token of a closed port"),
    "clusters/agents/stored_runs.py": (1, "moves a copy to a new name"),
    "driver/job_state.py": (1, "replaces logs with those of the same run's newer state"),
    "finished_run/huggingface_export.py": (2, "an export, under --force"),
    "finished_run/model_export.py": (2, "an export, under --force"),
    "machine/linux.py": (3, "its own links"),
    "report/trace.py": (3, "the trace"),
    "resilience/inventory.py": (1, "its own mark"),
    "resilience/publishing.py": (2, "commits to a free name, and files that are named after their content"),
    "runtime/equivalence/comparison.py": (1, "its scratch files"),
    "scripts/attached/equivalence/replay.py": (2, "its scratch files"),
    "scripts/ddp/recovery/outputs.py": (1, "sets aside the files of steps that are repeated"),
    "scripts/file_guard.py": (3, "what the script has written during a check"),
    "scripts/isolation.py": (4, "a trial's private outputs"),
    "scripts/node_handle.py": (1, "a stack dump"),
    "scripts/script_log.py": (1, "result.json, once its model is protected"),
    "sites/site.py": (1, "an atomic write"),
    "storage/atomic.py": (3, "an atomic write"),
    "storage/secrets_file.py": (1, "secrets that the run no longer has"),
    "storage/bucket.py": (1, "the definition of unlink"),
    "storage/bucket_claim.py": (2, "the previous claim, and a probe"),
    "storage/run_folder.py": (5, "downloads, a move to a new folder, and entries other than checkpoints"),
    "tools/comparison/task_trials.py": (2, "runs that only measure the speed"),
}


def is_destructive(node):
    match node:
        case ast.Attribute(value=ast.Name(id="os" | "shutil"), attr="remove" | "replace" | "move"):
            return True
        case ast.Call(func=ast.Attribute(attr="replace"), args=[_], keywords=[]):  # Path.replace
            return ast.unparse(node.func.value) not in ("dataclasses", "msgspec.structs")
        case ast.Attribute(attr=name) | ast.alias(name=name) | ast.Call(args=[ast.Constant(value=str(name)), *_]):
            return name in DESTRUCTIVE
    return False


@pytest.mark.ci
def test_no_other_code_deletes_results():
    """If this fails, use ``delete_checkpoint``, or say above why the new call is harmless."""
    source = Path(weft.__file__).parent
    found = {}
    for path in source.rglob("*.py"):
        if count := sum(map(is_destructive, ast.walk(ast.parse(path.read_bytes())))):
            found[str(path.relative_to(source))] = count
    del found["resilience/deletion.py"]
    assert found == {name: count for name, (count, _) in HARMLESS.items()}
