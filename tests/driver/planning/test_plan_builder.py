"""A plan's description of a pattern holds whichever options are selected for it."""

from __future__ import annotations

import pytest
from tests.support.reference import Regression

from weft import AllReduce, LocalSGD
from weft.config import Config, TaskRef
from weft.cost import COLLECTIVES
from weft.engine.pattern import Pattern
from weft.engine.preflight.request import PreflightRequest
from weft.engine.preflight.trial import preflight


@pytest.mark.parametrize(
    "pattern", [AllReduce(), AllReduce(shared_step="off"), LocalSGD(), LocalSGD(island=2), LocalSGD(start=3)], ids=repr
)
def test_no_collective_is_named_before_one_is_picked(pattern: Pattern) -> None:
    config = Config(task=TaskRef("none"), pattern=pattern.name, workers=4, batch=24, steps=20)
    facts = preflight(PreflightRequest(Regression(), pattern, config))
    links = [
        link for transport in ("shm", "tcp") for link in pattern.costs.traffic(facts, config, lambda n, w: n, transport)
    ]
    words = " ".join([*pattern.answers.values(), *(link.members for link in links)]).split()
    assert links
    assert not set(words) & set(COLLECTIVES)


def test_preflight_module_without_learn_raises(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the plan would silently lack the facts that the pattern needs."""
    monkeypatch.delattr(f"{AllReduce.preflight}.learn")
    config = Config(task=TaskRef("none"), pattern="allreduce", workers=2, batch=24, steps=20)
    with pytest.raises(AttributeError, match="allreduce.preflight' has no attribute 'learn'"):
        preflight(PreflightRequest(Regression(), AllReduce(), config))
