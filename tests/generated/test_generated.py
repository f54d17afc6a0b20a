"""A fixed sample of the generated cases, and tests of the generator and the oracles."""

from __future__ import annotations

from itertools import combinations, islice, product

import pytest
from tests.generated import oracles
from tests.generated.cases import (
    BY_NAME,
    LIST_OF,
    LISTS,
    Case,
    can_combine,
    compatible_pairs,
    coverage,
    generate,
    has_limit,
)
from tests.generated.judge import judging

SAMPLE = 10
ROUND = 500  # CONTRIBUTING.md says that this many cases cover all pairs


@pytest.fixture(scope="module")
def sample():
    """Return the first cases whose models need no slow imports, because one of the others can take a minute."""
    cases = (case for case in generate(seed=0) if not case["model"].imports)
    return list(islice(cases, SAMPLE))


@pytest.fixture(scope="module")
def judge(sample, tmp_path_factory):
    with judging(tmp_path_factory.mktemp("generated"), sample) as judge:
        yield judge


@pytest.mark.ci
@pytest.mark.multiprocess
@pytest.mark.parametrize("number", range(SAMPLE))
def test_a_generated_case_passes_its_oracles(number, sample, judge):
    case = sample[number]
    try:
        assert judge.judge(case), "No oracle can judge this case."
    except Exception as error:
        error.add_note(f"Repeat it with: {case.command}")
        raise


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
