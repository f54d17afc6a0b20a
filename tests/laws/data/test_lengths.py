"""Grouping by ``example_length`` keeps each step's gradient, or is rejected."""

import json
from itertools import chain, cycle, islice, repeat

import pytest
import torch
import torch.nn.functional as F
from tests.support.checks import is_in_check
from tests.support.data.lengths import (
    VOCABULARY,
    OftenRechecked,
    PerExample,
    Text,
    Uncounted,
    Ungrouped,
    initialized,
)
from tests.support.recipes import (
    BATCH,
    EXAMPLES,
    LAYOUTS,
    STEPS,
    WIDTH,
    assert_bit_equal,
    assert_equals_plain_loop,
    layout,
    replace_task,
    resume,
    run,
)
from tests.support.reference import distance
from tests.support.tiers import allow_warnings
from torch import nn
from torch.utils.data import IterableDataset

import weft
from weft.data.partition import parse
from weft.data.sampler import Sampler
from weft.engine.gradients.embedding_rows import adding_rows, large_tables
from weft.errors import Incompatible, MemberFailed
from weft.testing import kill

pytestmark = [pytest.mark.multiprocess, pytest.mark.usefixtures("split_finely", "strict_warnings")]

TOKENS = 10


def capped(name, tokens=TOKENS):
    """Return the settings that add ``micro_tokens`` to a layout."""
    pattern, options, _ = LAYOUTS[name]
    if pattern != "localsgd":
        return {"pattern_options": options | {"micro_tokens": tokens}}
    within = (weft.Sharded if "within" in options else weft.AllReduce)(micro_tokens=tokens)
    return {"pattern": weft.LocalSGD(**options | {"within": within}), "pattern_options": None}


def assert_trained_on(result, task, batches):
    model = task.model()
    optimizer = task.optimizer(model.parameters())
    rows = task.rows()
    for indices in islice(batches, STEPS):
        optimizer.zero_grad()
        task.loss(model, task.collate([rows[index] for index in indices])).backward()
        optimizer.step()
    assert distance(result.model().state_dict(), model.state_dict()) < 1e-9


@pytest.mark.parametrize(
    ("task", "name", "tokens"),
    [
        pytest.param(Text, "allreduce", TOKENS, marks=pytest.mark.smoke),
        (PerExample, "accumulate", None),
        (Text, "localsgd", TOKENS),
        pytest.param(Text, "sharded", TOKENS, marks=pytest.mark.ci),
        (Text, "tensor", TOKENS),
        (Text, "pipeline", None),
        (PerExample, "data_pipeline", TOKENS),
        (PerExample, "sharded_tensor", None),
    ],
)
def test_a_grouped_run_equals_a_plain_loop(tmp_path, task, name, tokens):
    result, messages = run(task, name, tmp_path, **capped(name, tokens))
    assert_equals_plain_loop(result, task())
    assert not messages.warnings
    assert "grouped_loss" in result.verified["checked"]


def test_a_pipeline_repeats_its_schedule_to_respect_micro_tokens(tmp_path):
    options = {"microbatches": 2, "micro_tokens": TOKENS}
    assert_equals_plain_loop(run(Text, "pipeline", tmp_path, pattern_options=options)[0], Text())


def test_islands_keep_their_own_examples(tmp_path):
    expected, _ = run(Ungrouped, "islands", tmp_path / "plain")
    result, _ = run(Text, "islands", tmp_path / "run", **capped("islands"))
    assert distance(result.model().state_dict(), expected.model().state_dict()) < 1e-9


class Recorded(PerExample):
    def __init__(self, file: str):
        self.file = file

    def loss(self, model, batch):
        if model.training and not is_in_check() and self.progress.step:
            with open(self.file, "a") as file:
                print(json.dumps((batch > 0).sum(1).tolist()), file=file)
        return super().loss(model, batch)


@pytest.mark.ci
def test_workers_get_equal_work_in_microbatches_below_the_limit(tmp_path):
    file = tmp_path / "lengths"
    settings = {"task_options": {"file": str(file)}, "workers": 2, "batch": EXAMPLES, "steps": 2}
    run(Recorded, "allreduce", tmp_path / "run", **settings, **capped("allreduce"))
    first = [[14], [8], [6], [5, 3], [3, 2, 1]]
    second = [[12], [9], [7], [4, 4], [2, 2, 1]]
    assert sorted(map(json.loads, file.read_text().splitlines())) == sorted(first + second)


class Lazy:
    def __init__(self, rows):
        self.rows = rows

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        return self.rows[index]


class Stream(IterableDataset):
    def __init__(self, rows):
        self.rows = rows

    def __iter__(self):
        return iter(self.rows)


class LazyText(Text):
    def data(self):
        return Lazy(self.rows()), None


class StreamedText(Text):
    def data(self):
        return Stream(self.rows()), None


SAMPLED = [[1, 1, 2, 4, 1, 7, 9, 9, 3], [5, 0], [10, 11, 12, 13, 14, 15, 2, 2, 6, 8]]


class SampledText(Text):
    def train_sampler(self, dataset):
        return SAMPLED


def shuffled(partition="shuffle"):
    samplers = [Sampler(EXAMPLES, BATCH, rank, 3, 0, parse(partition)) for rank in range(3)]
    return (list(chain(*(each.next().indices for each in samplers))) for _ in repeat(None))


@pytest.mark.parametrize(
    ("task", "batches", "settings", "trades"),
    [
        (Text, shuffled(), {"balance": "auto"}, True),
        (Text, shuffled("contiguous"), {"partition": "contiguous"}, False),
        (LazyText, shuffled(), {}, False),
        (SampledText, cycle(SAMPLED), {"batch": None}, True),
        (StreamedText, cycle([range(7), range(7, 14), range(14, 16)]), {}, True),
    ],
    ids=["list", "uneven_shards", "lazy", "sampler", "stream"],
)
def test_every_source_is_grouped_with_loaders(tmp_path, task, batches, settings, trades):
    result, messages = run(task, "allreduce", tmp_path, loaders=2, **settings, **capped("allreduce"))
    assert_trained_on(result, task(), batches)
    assert not messages.warnings
    assert ("grouped_examples" in result.verified["checked"]) == trades
    assert "loader_batches" in result.verified["checked"] or task is StreamedText


class BadStep(Text):
    def loss(self, model, batch):
        return super().loss(model, batch) * (torch.nan if self.progress.step == 3 else 1)


@allow_warnings("non-finite in its replay")
def test_a_bad_step_is_replayed_and_skipped(tmp_path):
    result, _ = run(BadStep, "allreduce", tmp_path, workers=2, skip_bad_steps=1, loaders=1, **capped("allreduce"))
    batches = list(islice(shuffled(), STEPS))
    assert_trained_on(result, Text(), batches[:3] + batches[4:])


class Bert(Text):
    def model(self):
        import transformers

        config = transformers.BertConfig(
            vocab_size=VOCABULARY,
            hidden_size=WIDTH,
            num_hidden_layers=2,
            num_attention_heads=2,
            intermediate_size=WIDTH,
            hidden_dropout_prob=0.0,
            attention_probs_dropout_prob=0.0,
        )
        return initialized(transformers.BertForMaskedLM(config))

    def logits(self, model, batch):
        return model(input_ids=batch, attention_mask=batch > 0).logits


def test_a_transformers_model_equals_a_plain_loop(tmp_path):
    result, _ = run(Bert, "accumulate", tmp_path, cluster="inprocess")
    assert_equals_plain_loop(result, Bert())


def test_a_resize_and_another_pattern_keep_the_gradients(tmp_path):
    run(Text, "accumulate", tmp_path, steps=4)
    result, messages = resume(tmp_path, **layout("sharded") | capped("sharded"))
    assert_equals_plain_loop(result, Text())
    assert not messages.warnings


class Dropout(Text):
    def norm(self, width):
        return nn.Dropout(0.2)


class RecheckedDropout(OftenRechecked, Dropout):
    pass


@pytest.mark.parametrize("name", [pytest.param("allreduce", marks=pytest.mark.ci), "sharded", "tensor", "pipeline"])
def test_a_kill_loaders_and_rechecks_leave_no_trace_with_dropout(tmp_path, name):
    settings = capped(name) | {"workers": 2, "save_every": 4}
    expected, _ = run(Dropout, name, tmp_path / "twin", **settings)
    faults = [kill(rank=1, step=6)]
    result, messages = run(RecheckedDropout, name, tmp_path / "run", faults=faults, restarts=1, loaders=1, **settings)
    assert "failed" in messages.kinds
    assert_bit_equal(result, expected)
    assert not result.verified["differed"]


class RecheckedBert(OftenRechecked, Bert):
    pass


def test_rechecks_pass_on_a_sharded_transformers_model(tmp_path):
    result, messages = run(RecheckedBert, "sharded", tmp_path, workers=2, **capped("sharded"))
    assert_equals_plain_loop(result, Bert())
    assert not messages.warnings


class PerExampleDropout(Dropout, PerExample):
    pass


@pytest.mark.parametrize(("name", "options"), [("allreduce", {}), ("pipeline", {"microbatches": 2})])
def test_check_equivalence_follows_the_groups(tmp_path, name, options):
    options = options | {"micro_tokens": TOKENS}
    run(PerExampleDropout, name, tmp_path, workers=2, steps=3, check_equivalence=3, pattern_options=options)


class Unmasked(Dropout):
    def logits(self, model, batch):
        logits = model(batch)
        return logits + logits.mean(1, keepdim=True)


class CoupledInTraining(Text):
    def logits(self, model, batch):
        logits = model(batch)
        return logits - model.training * logits[:, 0].mean(0)


class SlightlyUnmaskedInBfloat16(Text):
    def model(self):
        return super().model().bfloat16()

    def loss(self, model, batch):
        return super().loss(model, batch) + 0.005 * batch.shape[1]


class Gathering(Text):
    def logits(self, model, batch):
        return weft.gather(model(batch))


class TokenNorm(nn.BatchNorm1d):
    def forward(self, x):
        return super().forward(x.mT).mT


class Normalized(Text):
    norm = TokenNorm


class Fractional(Text):
    def example_length(self, example):
        return len(example) / 2


class FixedPadding(Text):
    def collate(self, rows):
        return torch.stack([F.pad(row, (0, 16 - len(row))) for row in rows])


class OwnUse(Text):
    def train_sampler(self, dataset):
        return sorted(range(len(dataset)), key=lambda index: self.example_length(dataset[index]))


class Noisy(Text):
    def logits(self, model, batch):
        return F.dropout(model(batch), 0.3, training=True)


QUICK = {"cluster": "inprocess", "steps": 1}


@pytest.mark.ci
@pytest.mark.parametrize(
    ("task", "message"),
    [
        (Unmasked, "depends on the padding"),
        (Uncounted, "def num_examples"),
        (CoupledInTraining, "which examples are together"),
        (SlightlyUnmaskedInBfloat16, "depends on the padding"),
        (Gathering, "weft.gather needs"),
        (Normalized, "BatchNorm"),
        (Fractional, "returned 1.5"),
        (FixedPadding, "micro_tokens=10 cannot be applied"),
        (Ungrouped, "micro_tokens=10 needs the hook"),
    ],
)
def test_the_preflight_rejects(tmp_path, task, message):
    with pytest.raises((Incompatible, weft.TaskError), match=message):
        run(task, "single", tmp_path, **QUICK, **capped("single"))


@pytest.mark.ci
@pytest.mark.parametrize(
    ("task", "name", "why"),
    [(FixedPadding, "single", "to the same size"), (Text, "gossip", "'gossip'")],
)
@allow_warnings("is not used as a hook")
def test_a_run_that_cannot_group_says_why(tmp_path, task, name, why):
    result, messages = run(task, name, tmp_path, **QUICK)
    assert any("example_length is not used" in text and why in text for text in messages.warnings)
    assert "grouped_loss" not in result.verified["checked"]


def test_the_task_may_call_the_hook_too(tmp_path):
    _, messages = run(OwnUse, "single", tmp_path, **QUICK)
    assert messages.plan.choices["hooks"] == "train_sampler, example_length"


def test_a_resume_may_add_the_hook(tmp_path):
    run(Ungrouped, "single", tmp_path, steps=1)
    replace_task(tmp_path, Ungrouped, Text)
    result, messages = resume(tmp_path)
    assert messages.plan.choices["hooks"] == "example_length"
    assert_equals_plain_loop(result, Text())


@pytest.mark.ci
def test_a_random_loss_is_not_rejected(tmp_path):
    result, _ = run(Noisy, "single", tmp_path, **QUICK)
    assert "random" in result.verified["not_checked"]["grouped_loss"]


class Masked(Text):
    def collate(self, rows):
        batch = super().collate(rows)
        return batch * (torch.rand(batch.shape) < 0.7)


class MaskedUncounted(Masked):
    num_examples = weft.Task.num_examples


@pytest.mark.parametrize("seed", range(3))
def test_a_random_collate_is_rejected_only_with_wrong_weights(tmp_path, seed):
    assert not run(Masked, "allreduce", tmp_path / "right", seed=seed, **QUICK)[1].warnings
    with pytest.raises(Incompatible, match="def num_examples"):
        run(MaskedUncounted, "single", tmp_path / "wrong", seed=seed, **QUICK)


class OptedOut(Unmasked):
    example_length = weft.Task.example_length


def test_a_subclass_can_restore_the_default(tmp_path):
    assert "hooks" not in run(OptedOut, "single", tmp_path, **QUICK)[1].plan.choices


class ReadsGradients(PerExample):
    def loss(self, model, batch):
        loss = super().loss(model, batch)
        if model.training:
            assert not torch.autograd.grad(loss, model[0].weight, retain_graph=True)[0].is_sparse
        return loss


def test_a_loss_that_computes_gradients_gets_dense_ones(tmp_path, monkeypatch):
    monkeypatch.setattr("weft.engine.gradients.embedding_rows.MIN_ELEMENTS", 0)
    result, _ = run(ReadsGradients, "single", tmp_path, cluster="inprocess", **capped("single"))
    assert_equals_plain_loop(result, PerExample())


@pytest.mark.ci
def test_the_plan_suggests_the_method(tmp_path):
    _, messages = run(Ungrouped, "single", tmp_path, **QUICK)
    assert any("Define example_length" in note for note in messages.plan.notes)


class UnmaskedLater(OftenRechecked, PerExampleDropout):
    def loss(self, model, batch):
        is_unmasked = self.progress.step == 1  # a step that the preflight does not try
        return super().loss(model, batch) * (1 + is_unmasked * batch.shape[1])


@pytest.mark.parametrize("name", ["single", "sharded", "pipeline"])
def test_a_recheck_finds_a_later_dependence(tmp_path, name):
    with pytest.raises(MemberFailed, match=r"At step 2, .* depends on the padding"):
        run(UnmaskedLater, name, tmp_path)


class RandomLengths(Text):
    def example_length(self, example):
        return int(torch.randint(50, 99, ()))


def test_workers_that_disagree_on_lengths_stop(tmp_path):
    with pytest.raises(MemberFailed, match="disagree on the lengths"):
        run(RandomLengths, "allreduce", tmp_path)


@pytest.mark.ci
@pytest.mark.parametrize("is_tied", [False, True])
def test_adding_rows_gives_the_dense_gradient(is_tied):
    table = nn.Embedding(1 << 14, 64, padding_idx=0, dtype=torch.float64)
    assert large_tables(table) == [table]

    def gradient(tables):
        table.zero_grad()
        with adding_rows(tables):
            for tokens in torch.tensor([[0, 1, 1], [1, 2, 0], [5, 5, 2]]):
                rows = table(tokens)
                (rows @ table.weight[:9].T if is_tied else rows).sin().sum().backward()
        assert rows.grad_fn._saved_sparse == bool(tables)
        return table.weight.grad

    torch.testing.assert_close(gradient([table]), gradient([]), rtol=0, atol=1e-12)
