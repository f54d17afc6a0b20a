"""The sweep over other libraries' models: a seeded sample of it, its judgments, and its page."""

import random

import pytest
import torch
from tests.architectures import results
from tests.architectures.page import PAGE, outcomes_of, page
from tests.architectures.results import MODES, Outcome, Results, store

import weft
from weft.errors import MemberFailed, NotEquivalent

STORED = Results.load()


def sample():
    """Yield two models per mode. The draw depends only on the names, so new outcomes do not change it."""
    for mode in MODES:
        names = outcomes_of(STORED, mode)
        for name in sorted(names, key=lambda name: random.Random(f"{mode} {name}").random())[:2]:
            yield name, mode


@pytest.fixture(scope="module")
def judge():
    for library in ("transformers", "peft", "diffusers"):
        pytest.importorskip(library)
    from tests.architectures import judge

    with weft.warm(judge.PRELOAD):
        yield judge


@pytest.mark.multiprocess
@pytest.mark.parametrize(("name", "mode"), list(sample()))
def test_a_sample_has_the_published_outcome(judge, name, mode):
    from tests.architectures import plain

    outcome = judge.judge(plain.bounded(plain.find_recipe, name), mode)
    assert outcome.kind not in results.FORBIDDEN, outcome
    assert outcome.kind in (results.EQUAL, STORED.runs[name].get(mode, outcome).kind), outcome


@pytest.mark.full
@pytest.mark.parametrize(
    ("error", "kind"),
    [
        (weft.ConfigError("Use blocks."), results.REJECTED),
        (weft.TaskError('It failed:\n  File "/usr/lib/weft/axis.py", line 3'), results.CRASHED),
        (MemberFailed("Rank 0 failed.", cause="KeyError: 3"), results.CRASHED),
        (MemberFailed("Rank 0 failed.", cause="Incompatible: Use blocks."), results.REJECTED),
        (MemberFailed("Rank 0 is silent.", page="Rank 1 waits."), results.HUNG),
        (NotEquivalent("Not equal."), results.DIFFERS),
        (KeyError(3), results.CRASHED),
    ],
)
def test_errors_are_classified(judge, error, kind):
    outcome = judge.failure_of(error)
    assert outcome.kind == kind
    assert "/usr" not in outcome.reason


@pytest.mark.full
@pytest.mark.parametrize(
    ("small", "loss"), [(torch.zeros(2), 1.0), (torch.tensor([1e-3, torch.nan]), 1.0), (None, 1.0), (1e-3, 1.01)]
)
def test_a_difference_in_one_small_tensor_or_in_the_loss_is_found(judge, small, loss):
    from tests.architectures.plain import Trained

    last = {"large": torch.ones(1000), "small": torch.full((2,), 1e-3)}
    expected = Trained({name: torch.zeros_like(value) for name, value in last.items()}, last, 1.0)
    found = {"large": last["large"]} | ({} if small is None else {"small": small * torch.ones(2)})
    assert not judge.difference_from(expected, last, 1.0)
    assert judge.difference_from(expected, found, loss)


def test_results_accumulate_until_a_library_changes(tmp_path):
    path = tmp_path / "results.json"
    equal = Outcome(results.EQUAL, held=50)
    for mode in ("tensor", "lora"):
        store(Results({"torch": "1"}, runs={"llama": {mode: equal}}), path)
    assert Results.load(path).runs == {"llama": {"tensor": equal, "lora": equal}}

    store(Results({"torch": "2"}, not_shrunk={"opt": "It is large."}), path)
    assert Results.load(path) == Results({"torch": "2"}, not_shrunk={"opt": "It is large."})


def test_the_page_shows_the_stored_results():
    assert PAGE.read_text() == page(STORED), "Run: python -m tests.architectures --page"
