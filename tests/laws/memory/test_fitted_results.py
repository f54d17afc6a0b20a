"""The settings that Weft chooses by itself keep the result, or the run says that they have not."""

import os
import resource

import pytest
import torch
import torch.nn.functional as F
from tests.support.command_line import target
from tests.support.recipes import WIDTH, Block, Messages, Recipe, layout
from tests.support.reference import distance
from torch import nn
from torch.utils.data import default_collate

import weft
from weft.engine.checks.division_recheck import due_steps, is_affordable
from weft.errors import MemberFailed
from weft.events import read_events
from weft.machine import resource_limits
from weft.storage.run_folder import RunFolder
from weft.testing import out_of_memory

pytestmark = [pytest.mark.full, pytest.mark.multiprocess]

SIZE = 24  # of the training set and of the batch, so that a plain loop needs no sampler
STEPS = 10
DIVIDED = {"pattern_options": {"accumulate": 2}}
RECOMPUTED = {"pattern_options": {"recompute": True}}


class FullBatch(Recipe):
    def data(self):
        x = torch.randn(2 * SIZE, WIDTH, generator=torch.Generator().manual_seed(1), dtype=torch.float64)
        rows = [{"x": row, "y": row.roll(1).sin()} for row in x]
        return rows[:SIZE], rows[SIZE:]

    def errors(self, model, batch):
        return (model(batch["x"]) - batch["y"]).square().mean(1)


def run(task_class, folder, fails_at=None, **settings):
    messages = Messages()
    faults = [out_of_memory(rank=0, step=fails_at)] if fails_at else []
    settings = {"steps": STEPS, "batch": SIZE, "device": "cpu", "save_every": 2, "faults": faults} | settings
    return weft.run(target(task_class), run_dir=folder, observer=messages, quiet=True, **settings), messages.warnings


def assert_equals_plain_loop(result, task):
    model = task.model()
    optimizer = task.optimizer(model.parameters())
    for _ in range(STEPS):
        optimizer.zero_grad()
        task.loss(model, default_collate(task.data()[0])).backward()
        optimizer.step()
        task.after_update(model)
    assert distance(result.model().state_dict(), model.state_dict()) < 1e-9


def count_restarts(folder):
    return [event.kind for event in read_events(folder / "events.jsonl")].count("restarted")


# -- the real size


class Hardest(FullBatch):
    def loss(self, model, batch):
        errors = self.errors(model, batch)
        return errors.topk(min(16, len(errors))).values.mean()


@pytest.mark.parametrize(
    ("settings", "fitted"),
    [({"fails_at": 5}, RECOMPUTED), (layout("pipeline"), {})],
    ids=["out of memory", "pipeline"],
)
def test_a_loss_that_couples_only_large_batches_is_not_divided(tmp_path, settings, fitted):
    result, _ = run(Hardest, tmp_path, **settings)
    assert result.fitted == fitted
    assert_equals_plain_loop(result, Hardest())


class Cramped(FullBatch):
    """Has room for ``forward`` examples in a forward pass, and for ``backward`` in a backward pass."""

    def __init__(self, forward: int = SIZE, backward: int = SIZE):
        self.forward = forward
        self.backward = backward

    def loss(self, model, batch):
        def allocate(room):
            if len(batch["x"]) > room:
                raise MemoryError

        allocate(self.forward)
        loss = super().loss(model, batch)
        if loss.requires_grad:
            loss.register_hook(lambda _: allocate(self.backward))
        return loss


@pytest.mark.parametrize(
    ("forward", "backward", "reason"),
    [(12, 6, "Only 12 of 24 examples fit"), (SIZE, 1, "gradients were not compared"), (2, 1, "Only 2 of 24")],
)
def test_what_fits_of_the_check_is_enough(tmp_path, forward, backward, reason):
    result, _ = run(Cramped, tmp_path, task_options={"forward": forward, "backward": backward}, eval_batch=1)
    assert list(result.fitted["pattern_options"]) == ["accumulate"]
    assert reason in result.verified["not_checked"]["divided_batch"]
    assert "divided_batch" not in result.verified["checked"]
    assert_equals_plain_loop(result, Cramped())


class Noisy(Cramped):
    def loss(self, model, batch):
        return super().loss(model, batch | {"y": batch["y"] + torch.randn_like(batch["y"])})


@pytest.mark.parametrize(("task_class", "room"), [(Cramped, 1), (Noisy, 12)])
def test_an_unverified_division_is_only_suggested(tmp_path, task_class, room):
    settings = {"task_options": {"forward": room}, "eval_batch": 1}
    with pytest.raises(weft.WeftError, match=r"not applied -o accumulate=\d+ automatically.*Set the option") as error:
        run(task_class, tmp_path / "auto", **settings)
    assert "tried -o accumulate" not in str(error.value)
    run(task_class, tmp_path / "own", pattern_options={"accumulate": SIZE}, **settings)


def test_a_check_cannot_take_more_than_the_free_memory(monkeypatch):
    monkeypatch.setattr(resource_limits, "memory_left", lambda: 1 << 30)
    before = resource.getrlimit(resource.RLIMIT_DATA)
    with resource_limits.limiting_memory(0.5):
        torch.empty(1 << 28, dtype=torch.uint8)
        with pytest.raises(RuntimeError, match="can't allocate memory"):
            torch.empty(1 << 30, dtype=torch.uint8)
    assert resource.getrlimit(resource.RLIMIT_DATA) == before


class Mixup(FullBatch):
    def collate(self, examples):
        batch = default_collate(examples)
        partners = torch.randperm(len(examples))
        return {name: 0.7 * rows + 0.3 * rows[partners] for name, rows in batch.items()}


@pytest.mark.parametrize("name", ["single", "sharded", "ps"])
def test_a_random_collate_gives_the_batches_of_an_undisturbed_run(tmp_path, name):
    expected, _ = run(Mixup, tmp_path / "twin", **layout(name))
    result, _ = run(Mixup, tmp_path / "run", fails_at=5, **layout(name))
    assert result.fitted == DIVIDED
    assert distance(result.model().state_dict(), expected.model().state_dict()) < 1e-9


def test_separately_collated_micro_batches_do_not_count_as_checked(tmp_path):
    result, _ = run(Mixup, tmp_path, **layout("pipeline"))
    assert "samples random numbers" in result.verified["not_checked"]["divided_batch"]


class CrampedLater(Cramped):
    def loss(self, model, batch):
        return super().loss(model, batch) if self.progress.step >= 4 else FullBatch.loss(self, model, batch)


@pytest.mark.parametrize(("task_class", "name"), [(CrampedLater, "single"), (Cramped, "pipeline"), (Cramped, "tensor")])
def test_a_preflight_with_little_room_finds_a_division(tmp_path, task_class, name):
    result, _ = run(task_class, tmp_path, task_options={"forward": 3}, eval_batch=1, **layout(name))
    assert "recompute" not in result.fitted["pattern_options"]
    assert_equals_plain_loop(result, FullBatch())


# -- the current weights


class CoupledLater(FullBatch):
    """Its hook turns on a term that compares examples, after four updates."""

    updates = 0

    def loss(self, model, batch):
        errors = self.errors(model, batch)
        return errors.mean() + (self.updates >= 4) * errors.max()

    def after_update(self, model):
        self.updates += 1

    def state_dict(self):
        return {"updates": self.updates}

    def load_state_dict(self, state):
        self.updates = state["updates"]


class AttentionBlock(Block):
    """Has a random layer that is no ``nn.Dropout``."""

    def forward(self, x):
        return super().forward(F.dropout(x, 0.1, self.training))


class CoupledLaterWithDropout(CoupledLater):
    def model(self):
        return nn.Sequential(*(AttentionBlock(nn.Identity) for _ in range(3))).double()


class Unfrozen(CoupledLater):
    norm = nn.BatchNorm1d
    loss = FullBatch.loss

    def model(self):
        return nn.Sequential(super().model().eval(), nn.Identity())

    def after_update(self, model):
        super().after_update(model)
        model[0].train(self.updates >= 4)


@pytest.mark.parametrize("task_class", [CoupledLater, Unfrozen])
@pytest.mark.parametrize("save_every", [0, 2])
def test_a_refit_judges_the_task_at_the_failed_step(tmp_path, task_class, save_every):
    result, _ = run(task_class, tmp_path, fails_at=6, save_every=save_every, restarts=1)
    assert result.fitted == RECOMPUTED
    assert not result.verified["differed"]
    assert_equals_plain_loop(result, task_class())


@pytest.mark.parametrize("name", ["sharded", "tensor", "localsgd", "gossip", "ps", "federated"])
def test_every_pattern_judges_the_failed_step(tmp_path, name):
    settings = layout(name) | {"workers": 2}
    result, _ = run(CoupledLaterWithDropout, tmp_path, fails_at=7, **settings)
    assert "recompute" in str(result.fitted)
    assert "accumulate" not in str(result.fitted)


@pytest.mark.parametrize(
    ("settings", "restarts"), [({"fails_at": 2}, 2), (layout("pipeline"), 1)], ids=["fitted", "pipeline"]
)
@pytest.mark.usefixtures("split_finely")
def test_a_later_mismatch_undoes_the_division(tmp_path, settings, restarts):
    result, warnings = run(CoupledLaterWithDropout, tmp_path, steps=20, **settings)
    (warning,) = [text for text in warnings if "continues without the micro-batches" in text]
    assert warning.startswith("At step 16, CoupledLaterWithDropout.loss is ")
    assert (result.steps, result.fitted, result.verified["differed"]) == (20, {}, {})
    assert count_restarts(tmp_path) == restarts


def test_the_workers_checks_can_load_from_shards(tmp_path):
    (tmp_path / "text.txt").write_text("The quick brown fox jumps over the lazy dog. " * 500)
    settings = {"task_options": {"data": str(tmp_path / "text.txt"), "size": "tiny"}, "batch": 4, "steps": 3}
    weft.run(
        "text", run_dir=tmp_path / "run", faults=[out_of_memory(0, 2)], observer=Messages(), quiet=True, **settings
    )
    verified = weft.resume(tmp_path / "run", steps=4, quiet=True).verified
    assert {"divided_batch", "witness_loss"} <= set(verified["checked"]) - set(verified["not_checked"])


def test_a_recheck_does_not_take_an_injected_fault(tmp_path):
    result, _ = run(FullBatch, tmp_path, fails_at=STEPS - 1, **layout("pipeline"))
    assert "microbatches" in result.fitted["pattern_options"]
    assert_equals_plain_loop(result, FullBatch())


def test_rechecks_have_growing_intervals_and_a_budget():
    assert due_steps(12) == [11]
    assert due_steps(2000) == [16, 64, 256, 1024, 1999]
    for step_s in (0.01, 0.5, 2.0, 5.0, 30.0):
        steps = round(600 / step_s)
        count = max(n for n in range(len(due_steps(steps)) + 1) if is_affordable(n, step_s, steps, stages=1))
        assert count * step_s <= 6
        assert count or step_s > 6


# -- the other remedies


class Distilled(FullBatch):
    """Hooks collect the statistics of features. A recomputed block would add to those of the next step."""

    def model(self):
        model = super().model()
        self.scales = []
        for block in model:
            block.up.register_forward_hook(lambda *args: self.scales.append(args[-1].detach().abs().mean()))
        return model

    def loss(self, model, batch):
        loss = super().loss(model, batch) * sum(self.scales)
        self.scales.clear()
        return loss


def test_recomputing_is_ruled_out_if_it_changes_the_next_loss(tmp_path):
    with pytest.raises(MemberFailed, match="not applied -o recompute=true automatically. After a backward pass"):
        run(Distilled, tmp_path, fails_at=5)
    assert_equals_plain_loop(weft.resume(tmp_path, quiet=True), Distilled())


class NeedsWholeBatch(FullBatch):
    """Raises an error for a part of a batch in one step."""

    def __init__(self, step: int = -1):
        self.step = step

    def loss(self, model, batch):
        if self.step == self.progress.step and model.training and len(batch["x"]) < SIZE:
            raise ValueError("wrong shape")
        return super().loss(model, batch)


def test_a_remedy_that_fails_at_once_is_replaced(tmp_path):
    result, _ = run(NeedsWholeBatch, tmp_path, fails_at=4, task_options={"step": 3})
    assert result.fitted == RECOMPUTED
    assert_equals_plain_loop(result, FullBatch())


@pytest.mark.parametrize(("step", "options"), [(3, {"recompute": False}), (7, {})], ids=["at once", "later"])
def test_a_remedy_is_undone_if_the_run_fails_with_it(tmp_path, step, options):
    with pytest.raises(MemberFailed, match=r"wrong shape\nWeft had chosen -o accumulate=2 .* has undone that"):
        run(NeedsWholeBatch, tmp_path, fails_at=3, task_options={"step": step}, pattern_options=options)
    assert RunFolder.open(tmp_path).config().pattern_options == options
    assert_equals_plain_loop(weft.resume(tmp_path, quiet=True), FullBatch())


class Flaky(FullBatch):
    def __init__(self, marker: str = ""):
        self.marker = marker

    def loss(self, model, batch):
        if self.progress.step == 4 and len(batch["x"]) < SIZE and not os.path.exists(self.marker):
            os.mkdir(self.marker)
            raise OSError("Stale file handle")
        return super().loss(model, batch)


def test_an_error_that_does_not_recur_is_not_blamed_on_the_remedy(tmp_path):
    result, _ = run(Flaky, tmp_path / "run", fails_at=4, task_options={"marker": str(tmp_path / "failed")})
    assert (result.fitted, count_restarts(tmp_path / "run")) == (DIVIDED, 2)


class Ranked(FullBatch):
    """The metric ``spread`` depends on the validation batches, which have too little room from step 4 on."""

    metric_goals = {"spread": "min"}

    def __init__(self, room: int = 8, schedule_metric: str = ""):
        self.room = room
        self.schedule_metric = schedule_metric

    def evaluate(self, model, batch):
        size = len(batch["x"])
        if self.progress.step >= 4 and size > self.room:
            raise MemoryError
        return {"spread": (self.errors(model, batch).max() * size, size)}

    def schedule(self, optimizer, total_steps):
        return torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer) if self.schedule_metric else None


@pytest.mark.parametrize(
    ("settings", "reader"),
    [
        ({"keep_best": "spread"}, "--keep-best"),
        ({"stop_early": "spread"}, "--stop-early"),
        ({"task_options": {"schedule_metric": "spread"}}, "the scheduler"),
        ({"keep_best": "spread", "task_options": {"room": SIZE}, "batch": 4, "fails_at": 3}, "--keep-best"),
        ({"keep_best": "loss"}, None),
        ({}, None),
    ],
)
def test_smaller_validation_batches_are_reported_if_they_change_a_decision(tmp_path, settings, reader):
    result, warnings = run(Ranked, tmp_path, eval_every=2, **settings)
    assert result.fitted
    findings = [text for text in warnings if "its spread depends on their size" in text]
    assert list(result.verified["differed"].values()) == findings
    assert [reader in text for text in findings] == ([True] if reader else [])
