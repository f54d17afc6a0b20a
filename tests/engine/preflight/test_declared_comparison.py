"""A task declares that its loss compares examples, and the messages about such a loss fit the run's pattern."""

import json

import pytest
import torch
from tests.support.models.losses import RareClass, Summed, Weighted
from tests.support.preflight import facts_of, finding_about
from tests.support.reference import Regression, train_reference
from tests.support.tiers import allow_warnings
from torch import nn

import weft
from weft.driver.planning.fitting.situation import why_coupled
from weft.errors import Incompatible, TaskError
from weft.finished_run.difference import final_parameters
from weft.patterns.model_parallel.planning.facts import PipelineFacts


class Cox(Regression):
    reduce = staticmethod(torch.mean)

    def model(self):
        return nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 1, bias=False))

    def loss(self, model, batch):
        x, days = batch
        risk = model(x)[days[:, 0].argsort(descending=True), 0]
        return self.reduce(risk.logcumsumexp(0) - risk)

    def client_of(self, index):
        return index % 4


class SummedCox(Cox):
    reduce = staticmethod(torch.sum)


class SumsItsNegatives(Cox):
    """A mean over examples that grows with the batch, as SigLIP's loss does."""

    def loss(self, model, batch):
        scores = model(batch[0]) @ batch[1].T
        signs = 2 * torch.eye(len(scores)) - 1
        return -nn.functional.logsigmoid(signs * scores).sum() / len(scores)


class SummedWithPenalty(Summed):
    def loss(self, model, batch):
        return super().loss(model, batch) + 0.01 * model(batch[0]).mean().square()


class RarelyCounted(Regression):
    """A part of a small batch often has no target."""

    def loss(self, model, batch):
        mask = batch[0][:, :1] > 0.7
        return (mask * (model(batch[0]) - batch[1]).square()).sum() / mask.sum().clamp(min=1)


class WeightedWithPenalty(Weighted):
    def loss(self, model, batch):
        return super().loss(model, batch) + 0.01 * model(batch[0]).mean().square()


class Unmasked(Regression):
    """Pads each batch to its longest example, and averages over the padding."""

    def data(self):
        rows = [torch.randn(1 + k % 7, 6) for k in range(60)]
        return rows[:48], rows[48:]

    def collate(self, examples):
        return nn.utils.rnn.pad_sequence(examples, batch_first=True)

    def loss(self, model, batch):
        return model(batch).square().mean()


def declared(task):
    task.loss_compares_examples = True
    return task


@pytest.mark.full
@pytest.mark.parametrize(
    ("pattern", "workers", "note"),
    [
        (weft.AllReduce(), 1, "the whole batch of 24."),
        (weft.AllReduce(), 2, "each local batch of 12, so the result depends on the number of workers."),
        (weft.AllReduce(accumulate=2), 1, "each micro-batch, so the result depends on the number of micro-batches."),
        (weft.Tensor(), 2, "the whole batch of 24."),
        (weft.Pipeline(), 2, "the whole batch of 24."),
        (weft.Mesh(pipeline=2, data=2), 4, "of 12, so the result depends on the number of local batches."),
        (weft.Federated(), 2, "one client's batch."),
    ],
)
def test_the_plan_has_a_note_instead_of_a_warning(pattern, workers, note):
    facts = facts_of(declared(Cox()), pattern, workers)
    assert not facts.findings.warnings
    assert not facts.findings.warns_of_loss
    assert [text for text in facts.findings.about_data if text.endswith(note)]
    assert "declares" in why_coupled(facts)


@pytest.mark.full
@pytest.mark.parametrize(
    ("task", "kind"), [(Summed, "sum"), (SummedCox, "sum"), (SummedWithPenalty, "sum"), (RareClass, "labels")]
)
def test_the_weights_of_a_declared_loss_are_found(task, kind):
    findings = facts_of(declared(task())).findings
    assert (findings.weighting.kind, findings.warnings) == (kind, [])


@pytest.mark.full
@pytest.mark.parametrize(
    ("task", "error"),
    [
        (Weighted, "is a mean, but not over examples"),
        (WeightedWithPenalty, "is a mean, but not over examples"),
        (Unmasked, "depends on the padding"),
    ],
)
def test_other_mistakes_need_the_broader_declaration(task, error):
    task = declared(task())
    with pytest.raises(Incompatible, match=error) as caught:
        facts_of(task)
    assert "weft.gather" not in str(caught.value)
    task.depends_on_batch_division = True
    findings = facts_of(task).findings
    assert not findings.warnings
    assert error in " ".join(findings.about_data)


@pytest.mark.full
@pytest.mark.parametrize("seed", range(4))
def test_growth_and_empty_parts_are_not_misread(seed):
    assert not facts_of(declared(SumsItsNegatives()), seed=seed).findings.warnings
    assert "loss_compares_examples" not in finding_about(RarelyCounted(), seed=seed)


@pytest.mark.full
@pytest.mark.parametrize(
    ("pattern", "workers", "said", "unsaid"),
    [
        (weft.AllReduce(), 2, "number of workers. If it compares examples on purpose, set", "several"),
        (weft.Tensor(accumulate=2), 2, "depends on the number of micro-batches", "workers"),
    ],
)
def test_without_the_declaration_the_error_names_what_divides_the_batch(pattern, workers, said, unsaid):
    with pytest.raises(Incompatible, match=said) as caught:
        facts_of(Cox(), pattern, workers)
    assert unsaid not in str(caught.value)


@pytest.mark.full
@pytest.mark.parametrize(
    ("task", "pattern", "num_warnings"),
    [
        (Cox, weft.Federated(), 0),
        (Cox, weft.Federated(accumulate=2), 0),
        (Cox, weft.Pipeline(), 1),  # about its idle stages
        (SummedCox, weft.Pipeline(microbatches=1), 0),
    ],
)
def test_a_division_that_does_not_happen_has_not_differed(task, pattern, num_warnings):
    findings = facts_of(task(), pattern).findings
    assert len(findings.warnings) == num_warnings
    assert not findings.warns_of_loss


class Undetectable(Cox):
    """Its coupled term starts later, which no check of the preflight can see."""

    loss_compares_examples = True
    loss = Regression.loss


@pytest.mark.full
@pytest.mark.usefixtures("split_finely")
def test_the_declaration_outranks_a_check_that_passes():
    facts = facts_of(Undetectable(), weft.Pipeline())
    assert PipelineFacts.of(facts).microbatches == 1
    assert not facts.findings.is_divisible
    assert facts.findings.needs_fixed_validation


@pytest.mark.full
def test_settings_that_must_divide_the_batch_are_rejected():
    class Grouped(Undetectable):
        def example_length(self, example):
            return 1

    with pytest.raises(Incompatible, match=r"would change the result\. Grouped.loss compares the examples"):
        facts_of(Grouped())
    with pytest.raises(Incompatible, match="mixes the examples"):
        facts_of(Undetectable(), weft.Federated(privacy="example"))


def test_the_declaration_must_be_a_bool(tmp_path):
    task = Cox()
    task.loss_compares_examples = "no"
    with pytest.raises(TaskError, match="must be True or False"):
        weft.run(task, cluster="inprocess", steps=1, run_dir=tmp_path)


@pytest.mark.multiprocess
@allow_warnings("Splitting saves almost no memory")
def test_a_declared_pipeline_equals_one_process_without_a_warning(tmp_path, strict_warnings):
    result = weft.run(declared(Cox()), "pipeline", workers=2, steps=3, batch=24, dtype="float64", run_dir=tmp_path)
    torch.testing.assert_close(final_parameters(tmp_path), train_reference(Cox(), steps=3, batch=24))
    assert not result.verified["differed"]
    assert any("its stages wait" in note for note in json.loads((tmp_path / "plan.json").read_text())["notes"])
