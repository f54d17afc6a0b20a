"""The checks during a run do no harm, allow for rounding, and say when they cannot tell."""

import inspect
import traceback

import pytest
import torch
from tests.support.data.lengths import OftenRechecked, PerExample
from tests.support.recipes import STEPS, Recipe, assert_equals_plain_loop, resume, run

import weft
from weft.events import read_events

pytestmark = [pytest.mark.multiprocess, pytest.mark.usefixtures("strict_warnings")]
TOKENS = 14


def is_called_from(path):
    return any(frame.f_code.co_filename.endswith(path) for frame, _ in traceback.walk_stack(inspect.currentframe()))


def is_restoring():
    return any(frame.f_code.co_name == "verify_witness" for frame, _ in traceback.walk_stack(inspect.currentframe()))


def kinds_of(folder):
    return [event.kind for event in read_events(folder / "events.jsonl")]


class Tight(OftenRechecked, PerExample):
    def loss(self, model, batch):
        if model.training and batch.numel() > TOKENS and not is_called_from("preflight/trial.py"):
            raise torch.OutOfMemoryError("no room")
        return super().loss(model, batch)


def test_checks_respect_micro_tokens(tmp_path):
    run(Tight, "sharded", tmp_path, steps=4, workers=2, batch=16, pattern_options={"micro_tokens": TOKENS})
    result, _ = resume(tmp_path)
    assert {"split_loss", "grouped_loss", "witness_loss"} <= set(result.verified["checked"])
    assert "no room" not in str(result.verified)


class Breaks(PerExample):
    """Runs out of memory in the check that the file ``path`` implements, on the last worker."""

    def __init__(self, path: str = ""):
        super().__init__()
        self.path = path

    def loss(self, model, batch):
        is_last = torch.distributed.is_initialized() and torch.distributed.get_rank() == 1
        if is_last and is_called_from(self.path):
            raise torch.OutOfMemoryError("no room")
        return super().loss(model, batch)


@pytest.mark.parametrize(
    ("check", "path", "device", "restarts"),
    [
        ("grouped_loss", "grouped_recheck.py", "cpu", 1),
        ("split_loss", "split_loss.py", "cpu", 1),
        ("witness_loss", "witness.py", "cpu", 0),
        pytest.param("witness_loss", "witness.py", "cuda", 0, marks=pytest.mark.gpus(2)),
    ],
)
def test_an_error_in_a_check_does_not_fail_the_run(tmp_path, check, path, device, restarts):
    settings = {"workers": 2, "restarts": 0, "device": device, "deadline_s": 20}
    result, _ = run(Breaks, "sharded", tmp_path, task_options={"path": path}, **settings)
    assert "OutOfMemoryError" in result.verified["not_checked"][check]
    assert "failed" not in kinds_of(tmp_path)
    assert kinds_of(tmp_path).count("restarted") == restarts
    assert_equals_plain_loop(result, PerExample())


class BreaksAfterRestore(Recipe):
    def loss(self, model, batch):
        if is_restoring():
            raise torch.OutOfMemoryError("no room")
        return super().loss(model, batch)


def test_an_error_in_the_witness_does_not_block_a_resume(tmp_path):
    run(BreaksAfterRestore, "sharded", tmp_path, steps=4, workers=2, restarts=0)
    result, _ = resume(tmp_path)
    assert result.steps == STEPS
    assert "OutOfMemoryError" in result.verified["not_checked"]["witness_loss"]


class Zero(PerExample):
    def loss(self, model, batch):
        return 0 * super().loss(model, batch)


def test_a_loss_of_zero_passes_no_check(tmp_path):
    run(Zero, "sharded", tmp_path, steps=4, workers=2)
    unchecked = resume(tmp_path)[0].verified["not_checked"]
    assert "grouped_loss" in unchecked
    assert "zero" in unchecked["split_loss"]
    assert "zero" in unchecked["witness_loss"]


class DependsOnPadding(PerExample):
    def loss(self, model, batch):
        return super().loss(model, batch) * (1 + (not is_called_from("preflight/trial.py")) * batch.shape[1])


@pytest.mark.parametrize("name", ["single", "tensor"])
def test_a_short_run_rechecks_the_grouped_loss(tmp_path, name):
    with pytest.raises(weft.WeftError, match=r"At step \d, .* [Rr]emove example_length"):
        run(DependsOnPadding, name, tmp_path)


def cancelled_sum(seed):
    """Return the difference of two float32 sums with the same terms, whose order depends on ``seed``."""
    terms = 1e3 * torch.rand(64, 512, generator=torch.Generator().manual_seed(0), dtype=torch.float32)
    order = torch.randperm(512, generator=torch.Generator().manual_seed(seed))
    ones = terms.new_ones(512, 1)
    return (terms @ ones - terms[:, order] @ ones).sum()


class Reordered(PerExample):
    """Has a kernel whose order of summation depends on the shape, and changes after a restore."""

    def loss(self, model, batch):
        seed = 0 if is_called_from("preflight/trial.py") else batch.numel() + is_restoring()
        return super().loss(model, batch) + cancelled_sum(seed)


def test_rounding_is_not_reported_as_a_difference(tmp_path):
    run(Reordered, "single", tmp_path, steps=4)
    verified = resume(tmp_path)[0].verified
    assert not verified["differed"]
    assert "rounding" in verified["not_checked"]["grouped_loss"]
    assert "Rounding" in verified["not_checked"]["witness_loss"]
