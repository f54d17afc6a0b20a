"""`every=auto` chooses the mildest options whose rounds cost little, and the run keeps them."""

import json

import pytest
from tests.support.facts import facts_of
from tests.support.reference import Regression, distance
from tests.support.training import train

import weft
from weft.config import Config, TaskRef
from weft.cost import LinkSpeed
from weft.engine.facts import OptimizerFacts
from weft.engine.optimizers.outer_optimizer import momentum_warnings
from weft.errors import Incompatible
from weft.finished_run.difference import final_parameters
from weft.job.pattern_references import name_pattern
from weft.patterns import registry
from weft.patterns.local_sgd.auto import choose_outer
from weft.scripts.request import check_options
from weft.testing import raise_error


def choose(mbit, latency_s=0.001, steps=1000, optimizer="AdamW", pattern="localsgd", step_s=1.0, eval_every=0, **given):
    """Return the options for a model of 84 MB."""
    speed = LinkSpeed(latency_s, mbit * 1e6 / 8) if mbit else None
    facts = facts_of(step_s=step_s, link=speed, optimizer=OptimizerFacts(name=optimizer))
    name, given = name_pattern(pattern, {"every": "auto"} | given if pattern == "localsgd" else {})
    config = Config(
        task=TaskRef(name="task"), pattern=name, pattern_options=given, workers=2, steps=steps, eval_every=eval_every
    )
    options, why = registry.build(name, given).resolver.options_for_speed(facts, config)
    found = registry.build(name, given | options)
    return found.every, found.fragments, found.delay_steps, found.compress, found.outer.momentum, "still wait" in why


@pytest.mark.parametrize(
    ("situation", "expected"),
    [
        ({"mbit": None}, (20, 1, 0, "none", 0.9, False)),
        ({"mbit": None, "steps": 700}, (10, 1, 0, "none", 0.51, False)),
        ({"mbit": None, "steps": 30}, (5, 1, 0, "none", 0.43, False)),
        ({"mbit": None, "compress": "topk:0.01"}, (20, 1, 0, "topk:0.01", 0.0, False)),
        ({"mbit": None, "eval_every": 3}, (20, 1, 0, "none", 0.0, False)),
        ({"mbit": None, "steps": 700, "alpha": 0.0}, (10, 1, 1, "none", 0.51, False)),
        ({"mbit": 1000, "eval_every": 3}, (20, 2, 2, "none", 0.9, False)),
        ({"mbit": 1000}, (20, 1, 0, "none", 0.9, False)),
        ({"mbit": 1000, "alpha": 0.3}, (20, 2, 2, "none", 0.9, False)),
        ({"mbit": 200}, (20, 1, 0, "int8", 0.9, False)),
        ({"mbit": 50}, (20, 2, 4, "int8", 0.9, False)),
        ({"mbit": 2.5, "step_s": 4.0}, (20, 2, 5, "topk:0.5:int2", 0.9, False)),
        ({"mbit": 10}, (20, 2, 3, "sign", 0.9, False)),  # with shorter steps, top-k takes too long to encode
        ({"mbit": 20, "latency_s": 10}, (20, 1, 6, "sign", 0.9, True)),
        ({"mbit": 2, "steps": 400, "fragments": 4}, (20, 4, 5, "sign", 0.65, False)),
        ({"mbit": 20, "compress": "none", "outer": "average"}, (20, 4, 6, "none", 0.0, True)),
        ({"mbit": 50, "pattern": weft.LocalSGD("auto", delay_steps=3)}, (20, 1, 3, "int8", 0.9, False)),
    ],
)
def test_the_choice_follows_the_link_and_keeps_given_options(situation, expected):
    assert choose(**situation) == expected


@pytest.mark.parametrize(
    ("name", "has_momentum", "islands", "steps", "every", "is_delayed", "expected"),
    [
        ("AdamW", True, 1, 1000, 20, False, (1.0, 0.0)),
        ("AdamW", True, 4, 700, 10, False, (0.7, 0.65)),
        ("AdamW", True, 4, 700, 10, True, (1.0, 0.75)),
        ("AdamW", True, 64, 160, 10, False, (0.7, 0.65)),  # limited by the number of rounds
        ("AdamW", True, 64, 20, 5, False, (1.0, 0.0)),
        ("AdamW", True, 4, 1000, 20, False, (0.7, 0.9)),
        ("AdamW", True, 4, 1000, 20, True, (1.0, 0.9)),
        ("SGD", False, 64, 10_000, 10, False, (0.7, 0.86)),
        ("SGD", True, 8, 700, 10, False, (0.5, 0.7)),
        ("SGD", True, 8, 60, 6, False, (1.0, 0.0)),
        ("Lion", True, 8, 700, 10, False, (1.0, 0.0)),
    ],
)
def test_the_outer_optimizer_follows_the_run(name, has_momentum, islands, steps, every, is_delayed, expected):
    inner = OptimizerFacts(name=name, has_momentum=has_momentum)
    outer = choose_outer(inner, islands, steps, every, is_delayed)
    assert (outer.lr, outer.momentum) == expected
    assert not momentum_warnings(outer, inner, every)
    assert bool(momentum_warnings(outer, inner, every=2)) == (expected == (0.5, 0.7))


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
    assert "Mbit/s, a round takes" in json.loads((folder / "plan.json").read_text())["choices"]["every"]
    options = json.loads((folder / "config.json").read_text())["pattern_options"]
    assert isinstance(options["every"], int)
    weft.resume(folder, task=Regression())
    explicit = train(tmp_path / "explicit", Regression(), 2, pattern="localsgd", pattern_options=options)
    assert distance(final_parameters(folder), explicit) == 0


@pytest.mark.parametrize(
    ("nccl_mbit", "given", "compress", "rate"),
    [(100_000, {}, "none", "100000.0"), (100_000, {"delay_steps": 2}, "sign", "10.0")],
)
def test_overlapped_rounds_on_gpus_are_planned_with_the_speed_of_tcp(nccl_mbit, given, compress, rate):
    speeds = {"link": LinkSpeed(1e-5, nccl_mbit * 1e6 / 8), "named_links": {"rounds": LinkSpeed(1e-3, 10e6 / 8)}}
    facts = facts_of(device="cuda", step_s=2.0, **speeds)
    given = {"every": "auto"} | given
    config = Config(task=TaskRef(name="task"), pattern="localsgd", pattern_options=given, workers=2, steps=1000)
    options, why = registry.build("localsgd", given).resolver.options_for_speed(facts, config)
    assert options["compress"] == compress
    assert why.startswith(f"at {rate} Mbit/s")
