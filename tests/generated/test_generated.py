"""A fixed sample of the generated cases, and tests of the generator and the oracles."""

from __future__ import annotations

from itertools import combinations, islice, product

import pytest
import torch
from tests.generated import oracles, samples
from tests.generated.cases import (
    BY_NAME,
    LIST_OF,
    LISTS,
    Case,
    can_combine,
    compatible_pairs,
    complete,
    coverage,
    generate,
    has_limit,
)
from tests.generated.judge import judging

SAMPLE = [Case.parse(name) for name in samples.CI + samples.FULL]
ROUND = 1600  # CONTRIBUTING.md says that this many cases cover all pairs


@pytest.fixture(scope="module")
def judge(request, tmp_path_factory):
    """Return a judge that imports only what the selected cases need."""
    selected = [item for item in request.session.items if item.parent is request.node and "case" in item.fixturenames]
    with judging(tmp_path_factory.mktemp("generated"), [item.callspec.params["case"] for item in selected]) as judge:
        yield judge


def marked(number, case):
    marks = [pytest.mark.full] if number >= len(samples.CI) else []
    if case.gpus:
        marks.append(pytest.mark.gpus(case.gpus))
    return pytest.param(case, marks=marks)


@pytest.mark.ci
@pytest.mark.multiprocess
@pytest.mark.parametrize("case", [marked(*each) for each in enumerate(SAMPLE)], ids=str)
def test_a_generated_case_passes_its_oracles(case, judge):
    try:
        passed = judge.judge(case)
    except Exception as error:
        error.add_note(f"Repeat it with: {case.command}")
        raise
    assert passed != ["rejected"], "A rejected case does not test its entries."
    is_avoided = case["history"].name == "out_of_memory" and case["workers"].value == 1  # by another remedy
    is_avoided |= case["history"].name == "switch"  # which is declined
    assert (passed == ["flagged"]) == bool(case["model"].fault and not is_avoided)


def test_every_entry_is_in_the_ci_or_full_tier():
    missing = set(LIST_OF).difference(*(case.entries for case in SAMPLE))
    assert not missing, f"Add {missing} to a case in samples.py."


@pytest.mark.ci
def test_a_round_covers_all_compatible_pairs():
    cases = list(islice(generate(seed=1), ROUND))
    covered, compatible = coverage(cases)
    assert covered == compatible
    assert all(Case.parse(str(case)) == case for case in cases)
    assert list(islice(generate(seed=1), 20)) == cases[:20] != list(islice(generate(seed=2), 20))

    # Apart from the generator's search: a pair may be missing only if no entry of some list trains with both.
    tested = set().union(*(case.pairs() for case in cases))
    for pair in combinations(LIST_OF, 2):
        if can_combine(*pair) and frozenset(pair) not in tested:
            others = [entries for entries in LISTS.values() if set(entries).isdisjoint(pair)]
            assert any(not any(trains_with(entry, pair) for entry in entries) for entries in others), pair


def trains_with(entry, pair):
    return all(can_combine(entry, each) and not has_limit(entry, each) for each in pair)


@pytest.mark.ci
def test_models_sources_patterns_and_histories_are_independent():
    names = (("tied", "adapter"), ("shards", "hf.shuffle"), ("pipeline", "custom"), ("kill", "resize"))
    pairs = set(map(frozenset, compatible_pairs()))
    for first, second in combinations(names, 2):
        assert all(frozenset(map(BY_NAME.get, pair)) in pairs for pair in product(first, second))


def test_rules_name_entries_that_exist():
    assert len(BY_NAME) == len(LIST_OF)
    words = set().union(*(entry.words for entry in LIST_OF))
    for entry in LIST_OF:
        assert set(entry.only) <= set(LISTS)
        assert {*entry.never, *entry.rejected, *entry.flagged}.union(*entry.only.values()) <= words


def test_a_name_keeps_the_order_of_its_chain_and_gets_defaults():
    case = Case.parse("kill,hf.take,hf_table,hf.shuffle")
    assert str(case) == "plain,hf_table,hf.take,hf.shuffle,kill"
    assert case["pattern"].name == "allreduce"
    with pytest.raises(ValueError, match="cannot be in one case"):
        Case.parse("shards,hf.take")


def test_only_a_batch_that_is_too_small_for_its_micro_batches_is_left_out():
    for name in ("wide,int8,workers3,accumulate3,resize", "mesh_sharded,workers4,accumulate3"):
        with pytest.raises(ValueError, match="fewer examples"):
            Case.parse(name)
        Case.parse(f"{name},wds_ordered")
    Case.parse("mesh_tensor,accumulate3,resize")  # four workers, but two local batches

    given = list(map(BY_NAME.get, ("int8", "accumulate3", "resize")))
    assert Case.of(complete(given, lambda entries, chosen: entries))["source"].batch >= 12


@pytest.mark.parametrize(
    "batches",
    [
        pytest.param([[0, 1], [1, 2], [3]], id="repeated"),
        pytest.param([[0, 1], [2, 3], [0, 1]], id="lost"),
        pytest.param([[0, 1], [2, 9], [4]], id="foreign"),
        pytest.param([[0], [1, 2], [3, 4]], id="short"),
    ],
)
def test_the_tally_notices_a_wrong_epoch(batches):
    epochs = [[0, 1, 2, 3, 4]] * 2
    oracles.check_epochs([[1, 4], [0, 3], [2], [0, 1]], epochs, size=2, may_shrink=False)
    with pytest.raises(AssertionError):
        oracles.check_epochs(batches, epochs, size=2, may_shrink=False)


@pytest.mark.parametrize("wrong", [100.0, 100.007, float("nan")])
def test_the_error_bound_notices_a_wrong_change_of_one_tensor(wrong):
    def weights(large, small):
        return {"large": torch.tensor(large), "small": torch.tensor(small)}

    first = weights(0.0, 100.0)
    expected = weights(5.0, 100.01)
    oracles.check_close(weights(5.2, 100.0105), expected, first, tolerance=0.1)
    with pytest.raises(AssertionError, match="small"):
        oracles.check_close(weights(5.0, wrong), expected, first, tolerance=0.1)
