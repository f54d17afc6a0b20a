"""`every=auto` chooses the mildest options that hide a round, and the run keeps them."""

import json

import pytest
from msgspec.structs import replace
from tests.support.facts import facts_of
from tests.support.reference import Regression, distance
from tests.support.training import train

import weft
from weft.config import Config, TaskRef
from weft.cost import LinkSpeed
from weft.engine.facts import OptimizerFacts
from weft.errors import Incompatible
from weft.finished_run.difference import final_parameters
from weft.job.pattern_references import name_pattern
from weft.patterns import registry
from weft.scripts.request import check_options
from weft.testing import raise_error


def choose(mbit, latency_s=0.001, steps=1000, optimizer="AdamW", pattern="localsgd", **given):
    """Return the options for a model of 84 MB whose step takes a second."""
    speed = LinkSpeed(latency_s, mbit * 1e6 / 8) if mbit else None
    facts = replace(facts_of(), step_s=1.0, speed=speed, optimizer=OptimizerFacts(name=optimizer))
    name, given = name_pattern(pattern, {"every": "auto"} | given if pattern == "localsgd" else {})
    config = Config(task=TaskRef(name="task"), pattern=name, pattern_options=given, workers=2, steps=steps)
    options, why = registry.build(name, given).resolver.options_for_speed(facts, config)
    found = registry.build(name, given | options)
    return found.every, found.fragments, found.delay_steps, found.compress, str(found.outer), "still wait" in why


@pytest.mark.parametrize(
    ("situation", "expected"),
    [
        ({"mbit": None}, (20, 1, 0, "none", "diloco", False)),
        ({"mbit": 1000}, (20, 2, 2, "none", "streaming", False)),
        ({"mbit": 20}, (20, 2, 3, "topk:0.5:int2", "streaming", False)),
        ({"mbit": 20, "latency_s": 0.8}, (20, 2, 5, "topk:0.5:int2", "streaming", False)),
        ({"mbit": 20, "latency_s": 10}, (20, 1, 6, "sign", "streaming", True)),
        ({"mbit": 2}, (20, 4, 5, "sign", "streaming", False)),
        ({"mbit": 1000, "optimizer": "SGD"}, (20, 2, 2, "none", "average", False)),
        ({"mbit": 1000, "steps": 240}, (6, 2, 1, "none", "average", False)),
        ({"mbit": 2, "steps": 400, "fragments": 4}, (20, 4, 5, "sign", "average", False)),
        ({"mbit": 20, "compress": "none", "outer": "average"}, (20, 4, 6, "none", "average", True)),
        (
            {"mbit": 20, "pattern": weft.LocalSGD("auto", delay_steps=3)},
            (20, 2, 3, "topk:0.5:int2", "streaming", False),
        ),
    ],
)
def test_the_choice_follows_the_link_and_keeps_given_options(situation, expected):
    assert choose(**situation) == expected


def test_a_script_cannot_be_measured():
    with pytest.raises(Incompatible, match="every=auto"):
        check_options(weft.LocalSGD(every="auto"))


@pytest.mark.multiprocess
def test_the_choice_is_recorded_and_a_resume_keeps_it(tmp_path):
    settings = {"cluster": "local", "link": "tcp", "save_every": 6, "restarts": 0}
    with pytest.raises(weft.MemberFailed):
        train(
            tmp_path, Regression(), 2, pattern=weft.LocalSGD("auto"), faults=[raise_error(rank=1, step=9)], **settings
        )
    folder = tmp_path / "run"
    assert "Mbit/s, a fragment takes" in json.loads((folder / "plan.json").read_text())["choices"]["every"]
    options = json.loads((folder / "config.json").read_text())["pattern_options"]
    assert options["delay_steps"] > 0
    weft.resume(folder, task=Regression())
    explicit = train(tmp_path / "explicit", Regression(), 2, pattern="localsgd", pattern_options=options)
    assert distance(final_parameters(folder), explicit) == 0
