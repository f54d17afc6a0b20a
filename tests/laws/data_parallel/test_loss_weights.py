"""A mean over labels and a summed loss train as in one process, and any other difference stops the run."""

import re
import shlex

import pytest
import torch
import torch.nn.functional as F
from tests.support.preflight import facts_of
from tests.support.recipes import (
    BATCH,
    STEPS,
    WIDTH,
    Recipe,
    assert_bit_equal,
    layout,
    resume,
    run,
    train_plainly,
)
from tests.support.reference import distance
from tests.support.tiers import allow_warnings
from tests.support.upgrades import notices_in, store_as_format_1
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import default_collate

import weft
from weft.events import read_events
from weft.testing import kill

pytestmark = [pytest.mark.multiprocess, pytest.mark.usefixtures("strict_warnings", "split_finely")]

LENGTH = 5


class Tokens(Recipe):
    """Predicts each next token. Half of the texts have no label, including the first three of both sets."""

    def data(self):
        def text(row):
            number = row["id"] % 16
            x = torch.stack([row["x"].roll(k) * (k + 1) for k in range(LENGTH)])
            length = 0 if number < 3 or number % 3 == 0 else 2 + number % 4
            labels = (torch.arange(LENGTH) + number) % WIDTH
            return {"x": x, "labels": labels.masked_fill(torch.arange(LENGTH) >= length, -100), "id": row["id"]}

        return tuple([text(row) for row in rows] for rows in super().data())

    def loss(self, model, batch):
        loss = cross_entropy(model(batch["x"])[:, :-1].flatten(0, 1), batch["labels"][:, 1:].flatten())
        self.log("half", loss / 2)
        return loss


class Pixels(Tokens):
    """Computes its labels, with another ignore_index, and also a cross-entropy that it does not train on."""

    def loss(self, model, batch):
        logits = model(batch["x"]).mT[..., None]  # (batch, classes, height, width)
        labels = torch.where(batch["labels"] < 0, 255, batch["labels"])[..., None]
        F.cross_entropy(logits.detach(), labels.clamp(max=1))
        return 0.5 * nn.CrossEntropyLoss(ignore_index=255, label_smoothing=0.1)(logits, labels)


class ClassWeights(Tokens):
    """Its last class has no weight, and its loss has a penalty."""

    def loss(self, model, batch):
        weight = torch.tensor([1.0, 15.0, 0.5, 0.0, 0.0, 0.0], dtype=torch.float64, device=self.device)
        fit = F.nll_loss(model(batch["x"][:, 0]).log_softmax(1), (batch["id"] + 1) % 4, weight=weight)
        return fit + 0.01 * model[-1].down.bias.square().sum()


class Selected(Tokens):
    """Selects its labeled tokens, and guards against having none."""

    def loss(self, model, batch):
        is_labeled = (batch["labels"] >= 0) & (batch["id"][:, None] % 4 == 1)
        logits = model(batch["x"])
        return (
            F.cross_entropy(logits[is_labeled], batch["labels"][is_labeled]) if is_labeled.any() else 0 * logits.sum()
        )


class Summed(Recipe):
    def loss(self, model, batch):
        return 0.05 * F.mse_loss(model(batch["x"]), batch["y"], reduction="sum")


class Compiled(Tokens):
    """Its graph hides the cross-entropy."""

    def loss(self, model, batch):
        return torch.compile(F.cross_entropy, backend="aot_eager")(model(batch["x"]).mT, batch["labels"])


def forward_with_graph_breaks(model, x):
    for block in model:
        torch._dynamo.graph_break()
        x = block(x).tanh().square().neg()
    return x


class PartlyCompiled(Tokens):
    """Dynamo gives up on its loop, and compiles the functions that the loop calls instead."""

    def loss(self, model, batch):
        logits = torch.compile(forward_with_graph_breaks, backend="eager")(model, batch["x"])
        return F.cross_entropy(logits.mT, batch["labels"])


class Gathers(Recipe):
    """Its labels are those of the global batch."""

    def loss(self, model, batch):
        return contrastive_loss(model(batch["x"]), batch["y"])


class TokensAndGathers(Tokens):
    def data(self):
        return tuple([row for row in rows if row["labels"][1] >= 0] for rows in super().data())

    def loss(self, model, batch):
        return super().loss(model, batch) + contrastive_loss(model(batch["x"][:, 0]), batch["x"][:, 1])


def contrastive_loss(anchors, positives):
    scores = weft.gather(anchors) @ weft.gather(positives).T
    return F.cross_entropy(scores, torch.arange(len(scores)))


class RunningMean(nn.Module):
    def __init__(self, width):
        super().__init__()
        self.register_buffer("mean", torch.zeros(width))

    def forward(self, x):
        if self.training:
            self.mean.lerp_(x.detach().flatten(0, -2).mean(0), 0.5)
        return x


class WithStatistics(Tokens):
    norm = RunningMean


def assert_trains_as_one_process(result, task):
    """Compare the weights, and the validation loss with that of the whole set at once."""
    weights, _ = train_plainly(task)
    assert distance(result.model().state_dict(), weights) < 1e-9
    model = task.model()
    model.load_state_dict(weights)
    validation = task.data()[1]
    expected = task.loss(model.eval(), default_collate(validation)).item()
    scale = BATCH / len(validation) if isinstance(task, Summed) else 1.0
    assert result.loss == pytest.approx(scale * expected, abs=1e-9)
    assert not result.verified["differed"]


def first_values(folder):
    """Return the training loss and the logged value of the first step."""
    events = list(read_events(folder / "events.jsonl"))
    losses = [loss for event in events if event.kind in ("ticks", "loss") for loss in event.values.get("loss") or ()]
    logged = next(event.values["series"] for event in events if event.kind == "logged")
    return losses[0], *(values[0][1] for values in logged.values())


MICROBATCHES = {"allreduce": {"accumulate": 2}, "sharded": {"accumulate": 2}, "pipeline": {"microbatches": 3}}


@pytest.mark.parametrize("pattern", MICROBATCHES)
@pytest.mark.parametrize("task", [Tokens, Pixels, ClassWeights, Summed])
def test_a_found_weight_equals_one_process_across_a_kill(task, pattern, tmp_path):
    settings = {"workers": 2, "pattern_options": MICROBATCHES[pattern], "save_every": 2, "eval_batch": 2, "restarts": 1}
    result, messages = run(task, pattern, tmp_path / "run", faults=[kill(rank=1, step=4)], **settings)
    assert "restarted" in messages.kinds
    assert_trains_as_one_process(result, task())
    note = {ClassWeights: "class weights", Summed: "adds up the gradients"}.get(task, "its number of labels")
    assert note in " ".join(messages.plan.notes)


@pytest.mark.parametrize(
    ("task", "name"),
    [
        (Tokens, "single"),
        (Summed, "single"),
        (Tokens, "tensor"),
        (Tokens, "data_tensor"),
        (Tokens, "data_pipeline"),
        (Tokens, "ps"),
        (Summed, "ps"),
        (Tokens, "localsgd"),
        (Summed, "gossip"),
        (Selected, "accumulate"),
        pytest.param(Compiled, "accumulate", marks=allow_warnings("The .grad attribute")),
        pytest.param(PartlyCompiled, "accumulate", marks=allow_warnings("The .grad attribute")),
        (WithStatistics, "allreduce"),
        (WithStatistics, "ps"),
    ],
)
def test_other_layouts_and_losses_equal_one_process(task, name, tmp_path):
    result, _ = run(task, name, tmp_path / "run", eval_batch=2)
    assert_trains_as_one_process(result, task())


@pytest.mark.parametrize(("task", "kind"), [(Gathers, "examples"), (TokensAndGathers, "labels")])
def test_a_loss_that_gathers_is_not_compared_with_its_local_parts(task, kind, tmp_path):
    assert facts_of(task(), batch=8).findings.weighting.kind == kind
    divided, _ = run(task, "allreduce", tmp_path / "divided", workers=2, batch=8)
    single, _ = run(task, "single", tmp_path / "single", batch=8)
    assert distance(divided.model().state_dict(), single.model().state_dict()) < 1e-9


@pytest.mark.parametrize("name", ["accumulate", "data_pipeline"])
def test_the_reported_loss_and_logged_values_are_those_of_the_global_batch(name, tmp_path):
    run(Tokens, "single", tmp_path / "single", steps=1)
    run(Tokens, name, tmp_path / "divided", steps=1)
    loss, half = first_values(tmp_path / "single")
    assert first_values(tmp_path / "divided") == pytest.approx((loss, half), rel=1e-5)


class Labeled(Tokens):
    """Every text has a label, so that no client's batch lacks them."""

    def data(self):
        return tuple([row for row in rows if row["labels"][1] >= 0] for rows in super().data())


class CountedByExamples(Labeled):
    def num_examples(self, batch):
        return len(batch["id"])


@allow_warnings("does not count what")
@pytest.mark.parametrize("task", [Labeled, Summed])
def test_a_found_weight_applies_only_within_a_client(task, tmp_path):
    options = layout("federated")["pattern_options"] | {"rounds": 3, "stack": "off"}
    settings = {"steps": None, "workers": 1, "cluster": "inprocess"}
    divided, _ = run(task, "federated", tmp_path / "divided", pattern_options=options | {"accumulate": 2}, **settings)

    # Without micro-batches, these two count each client by its examples.
    reference, extra = (CountedByExamples, {}) if task is Labeled else (Summed, {"reduction": "mean"})
    whole, _ = run(reference, "federated", tmp_path / "whole", pattern_options=options, **settings, **extra)
    assert distance(divided.model().state_dict(), whole.model().state_dict()) < 1e-9


# Differences that Weft cannot remove


class MaskedByHand(Labeled):
    def loss(self, model, batch):
        mask = batch["labels"] >= 0
        return (model(batch["x"]).square().mean(-1) * mask).sum() / mask.sum()


class TwoMeans(Labeled):
    def loss(self, model, batch):
        return super().loss(model, batch) + model(batch["x"]).square().mean()


class Padding(Labeled):
    def loss(self, model, batch):
        longest = int((batch["labels"] >= 0).sum(1).max())
        return model(batch["x"][:, :longest]).square().mean()


class Compares(Recipe):
    def loss(self, model, batch):
        return F.cross_entropy(model(batch["x"]) @ batch["y"].T, torch.arange(len(batch["y"])))


class Queue(nn.Module):
    def __init__(self, width):
        super().__init__()
        self.register_buffer("queue", torch.zeros(8, width))

    def forward(self, x):
        if self.training:
            self.queue.copy_(torch.cat([x.detach(), self.queue])[:8])
        return x


class WithQueue(Recipe):
    norm = Queue


REMEDIES = {
    MaskedByHand: r"def num_examples\(self, batch\)",
    TwoMeans: "adds several means",
    Padding: "depends on",
    Compares: "weft.gather",
    WithQueue: "buffer '0.norm.queue'",
}


@pytest.mark.parametrize("task", REMEDIES)
def test_another_difference_stops_before_training_unless_it_is_declared(task, tmp_path, monkeypatch):
    settings = {"workers": 2, "cluster": "inprocess", "steps": 2}
    with pytest.raises(weft.ConfigError, match=f"{REMEDIES[task]}.*depends_on_batch_division = True"):
        run(task, "allreduce", tmp_path / "stopped", **settings)
    assert not (tmp_path / "stopped" / "checkpoints").exists()

    assert run(task, "single", tmp_path / "single", **settings | {"workers": 1})[0].steps == 2
    monkeypatch.setattr(task, "depends_on_batch_division", True)
    assert run(task, "allreduce", tmp_path / "declared", **settings)[0].steps == 2


@pytest.mark.parametrize("name", ["localsgd", "gossip", "federated"])
def test_separate_models_may_compare_their_examples(name, tmp_path):
    result, messages = run(Compares, name, tmp_path / "run", steps=None, epochs=None)
    assert not result.verified["differed"]
    assert "depends on which examples are together" in " ".join(messages.plan.notes)


@pytest.mark.parametrize("task", [MaskedByHand, WithQueue])
def test_a_pipeline_does_not_choose_micro_batches_that_change_the_result(task, tmp_path):
    with pytest.warns(UserWarning, match="does not divide batches into micro-batches"):
        result, _ = run(task, "pipeline", tmp_path / "divided", workers=2)
    single, _ = run(task, "single", tmp_path / "single")
    assert distance(result.model().state_dict(), single.model().state_dict()) < 1e-9


class TwoMeansLater(Labeled):
    """Its hook turns on a second mean, which the preflight cannot see."""

    factor = 0.0

    def loss(self, model, batch):
        logits = model(batch["x"])
        return F.cross_entropy(logits.mT, batch["labels"]) + self.factor * logits.square().mean()

    def after_update(self, model):
        self.factor = float(self.progress.step >= 3)


def test_a_found_weight_is_checked_again_during_the_run(tmp_path):
    with pytest.raises(weft.WeftError, match=f"At step {STEPS - 1},.*depends_on_batch_division"):
        run(TwoMeansLater, "allreduce", tmp_path / "run", workers=2, batch=8, save_every=0)
    assert list((tmp_path / "run").glob("checkpoints/step-*"))


def test_a_pipeline_undoes_its_micro_batches_during_the_run(tmp_path):
    with pytest.warns(UserWarning, match="continues without the micro-batches"):
        result, _ = run(TwoMeansLater, "pipeline", tmp_path / "run", workers=2, batch=8, save_every=0)
    single, _ = run(TwoMeansLater, "single", tmp_path / "single", batch=8)
    assert distance(result.model().state_dict(), single.model().state_dict()) < 1e-9


# Runs of earlier releases


def test_an_earlier_run_gets_the_weight_with_a_notice(tmp_path):
    run(Tokens, "accumulate", tmp_path / "run", steps=3)
    store_as_format_1(tmp_path / "run")
    with pytest.warns(UserWarning, match="earlier version"):
        result, _ = resume(tmp_path / "run")
    assert_trains_as_one_process(result, Tokens())
    assert [text.split()[:3] for text in notices_in(tmp_path / "run")] == [
        ["The", "parts", "of"],
        ["Its", "validation", "loss"],
    ]


def test_an_earlier_run_counts_as_declared(tmp_path):
    run(MaskedByHand, "single", tmp_path / "run", steps=3)
    with pytest.raises(weft.ConfigError, match="num_examples"):
        resume(tmp_path / "run", workers=2)
    store_as_format_1(tmp_path / "run")
    assert resume(tmp_path / "run", workers=2, steps=5)[0].steps == 5
    assert resume(tmp_path / "run")[0].steps == STEPS


@pytest.mark.filterwarnings("ignore:This run last trained")
def test_an_earlier_run_with_a_sum_prints_the_command_that_continues_it(tmp_path):
    averaged, _ = run(Summed, "accumulate", tmp_path / "averaged", reduction="mean")
    assert distance(averaged.model().state_dict(), train_plainly(Summed())[0]) > 1e-3
    run(Summed, "accumulate", tmp_path / "run", reduction="mean", steps=3)
    store_as_format_1(tmp_path / "run", "reduction")

    for _ in range(2):  # the error changes nothing
        with pytest.raises(weft.ConfigError, match="is a sum") as caught:
            resume(tmp_path / "run")
    _, _, folder, flag, value = shlex.split(re.search("same gradients: (.*)", str(caught.value))[1])
    assert_bit_equal(resume(tmp_path / folder, **{flag.removeprefix("--"): value})[0], averaged)
