"""The options of a step need no "within." under ``localsgd``, wherever pattern options can be given."""

import pytest

import weft
from weft.driver.request import make_config
from weft.driver.resume_request import resumed_config
from weft.engine.step_options import STEP_OPTION_NAMES
from weft.job.fitted_settings import is_set_by_user
from weft.job.pattern_references import name_pattern
from weft.patterns import registry
from weft.scripts import request as script_request
from weft.scripts.spec import ScriptRequest
from weft.tools.comparison.entries import parse_entries
from weft.tools.tuning.definition import Definition, StudyRequest
from weft.tools.tuning.preflight import check_not_fixed
from weft.tools.tuning.request import options_for_patterns
from weft.tools.tuning.space import parse_dimension, with_owner

VALUES = {"accumulate": 2, "micro_tokens": 64, "autocast": "bf16", "recompute": True, "compile": True, "clip_norm": 1.0}
BOTH = ["allreduce", "localsgd"]


def config_of(pattern, options):
    return make_config("digits-mlp", pattern, "local", {}, options, None, 2, partition="shuffle")


def pattern_of(config):
    return registry.build(config.pattern, config.pattern_options)


@pytest.mark.parametrize("name", STEP_OPTION_NAMES)
def test_each_option_is_stored_with_the_prefix(name):
    config = config_of("localsgd", {name: VALUES[name], "every": 4})
    assert config.pattern_options == {"every": 4, "within": {name: VALUES[name]}}
    assert getattr(pattern_of(config).step_options, name) == VALUES[name]


@pytest.mark.parametrize(
    "within", ["sharded", {"kind": "sharded"}, {"kind": "sharded", "clip_norm": 1}, weft.Sharded()]
)
def test_the_island_keeps_its_pattern(within):
    stored = name_pattern("localsgd", {"island": 2, "within": within, "clip_norm": 1})
    assert registry.build(*stored).within == weft.Sharded(clip_norm=1)


@pytest.mark.parametrize("within", [{"clip_norm": 2}, weft.AllReduce(clip_norm=2)])
def test_a_conflict_is_rejected(within):
    with pytest.raises(weft.ConfigError, match="conflicts with within.clip_norm"):
        name_pattern("localsgd", {"clip_norm": 1, "within": within})


@pytest.mark.parametrize(
    ("saved", "pattern", "options", "within"),
    [
        ("localsgd", None, {"clip_norm": 2}, weft.AllReduce(clip_norm=2, accumulate=2)),
        ("localsgd", "localsgd", {"clip_norm": "none"}, weft.AllReduce(accumulate=2)),
        ("localsgd", None, {"within": "sharded", "island": 2}, weft.Sharded(clip_norm=1)),
        ("allreduce", "localsgd", {}, weft.AllReduce(clip_norm=1)),
        ("allreduce", "localsgd", {"clip_norm": 2}, weft.AllReduce(clip_norm=2)),
        ("allreduce", "localsgd", {"within": {"clip_norm": 2}}, weft.AllReduce(clip_norm=2)),
        ("allreduce", "localsgd", {"within": "sharded", "island": 2}, weft.Sharded(clip_norm=1)),
    ],
)
def test_a_resume_overrides_or_keeps_the_saved_value(saved, pattern, options, within):
    before = config_of(saved, {"clip_norm": 1, "accumulate": 2})
    config, _ = resumed_config(before, "local", None, pattern, options, {})
    assert pattern_of(config).within == within
    assert not config.pattern_options.keys() & VALUES


def test_a_resume_makes_a_default_the_users_choice():
    options = {"accumulate": 2, "within": {"clip_norm": 1}}
    config, _ = resumed_config(config_of(weft.LocalSGD(), {}), "local", None, None, options, {})
    assert is_set_by_user(config, "accumulate")
    assert not is_set_by_user(config, "recompute")


def test_a_comparison_takes_both_spellings_for_one_entry():
    with pytest.raises(weft.ConfigError, match="twice"):
        parse_entries("localsgd:clip_norm=1,localsgd:within.clip_norm=1", workers=2)


def test_a_script_is_told_to_clip_in_its_loop():
    with pytest.raises(weft.ConfigError, match="clip_grad_norm_"):
        script_request.make_config(ScriptRequest(pattern="localsgd", options={"clip_norm": "1"}), ["train.py"], 2)


@pytest.mark.parametrize("pattern", BOTH)
def test_fixed_and_searched_options_reach_the_trials_of_each_pattern(pattern):
    request = StudyRequest(task="digits-mlp", pattern_options=options_for_patterns({"accumulate": 2}, BOTH))
    space = [with_owner(parse_dimension(*each), {}, BOTH) for each in [("pattern", BOTH), ("clip_norm", (0.1, 1))]]
    params = {"pattern": pattern, "clip_norm": 0.5}
    options = pattern_of(Definition(request=request, space=space).arguments(params).config(None)).step_options
    assert space[1].applies_to(params)
    assert (options.accumulate, options.clip_norm) == (2, 0.5)


def test_a_study_continues_under_either_spelling():
    saved = StudyRequest(pattern_options=options_for_patterns({"clip_norm": 1}, ["localsgd"]))
    assert saved.pattern_options == {"within.clip_norm": "1"}
    StudyRequest(pattern_options={"clip_norm": "1"}).check_same(saved, "study")
    with pytest.raises(weft.ConfigError):
        StudyRequest(pattern_options={"clip_norm": "2"}).check_same(saved, "study")


@pytest.mark.parametrize(
    ("fixed", "searched"),
    [({"within.clip_norm": "1"}, ["clip_norm"]), ({}, ["clip_norm", "within.clip_norm"])],
)
def test_a_study_rejects_an_option_under_two_spellings(fixed, searched):
    space = [with_owner(parse_dimension(name, (0.1, 1)), {}, ["localsgd"]) for name in searched]
    with pytest.raises(weft.ConfigError, match="clip_norm"):
        check_not_fixed(StudyRequest(pattern_options=fixed), space)


def test_a_searched_name_still_means_the_option_of_the_task():
    assert with_owner(parse_dimension("clip_norm", (0.1, 1)), {"clip_norm": "float"}, ["localsgd"]).owner == "task"


def test_a_study_keeps_the_kind_of_an_island():
    options = options_for_patterns({"island": 2, "within": weft.Sharded(clip_norm=1.0)}, ["localsgd"])
    assert options == {"island": "2", "within": "sharded", "within.clip_norm": "1.0"}
