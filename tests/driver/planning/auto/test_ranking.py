"""The candidates of ``--pattern auto``, their forecasts and their order."""

import pytest
from msgspec.structs import replace
from tests.support.facts import MB, changed, facts_of

import weft
from weft import AllReduce, cost
from weft.config import Config, TaskRef
from weft.driver.planning.auto.forecast import job_seconds
from weft.driver.planning.auto.ranking import Forecast, ranked, why_batches_matter, why_worse
from weft.driver.request import make_config
from weft.driver.resume_request import resized_config, resumed_config
from weft.engine.facts import BufferFact, LoadingFacts
from weft.errors import ConfigError, Incompatible
from weft.job.layouts import in_layout, layout_flags, layouts_for
from weft.scripts.request import make_config as make_script_config
from weft.scripts.spec import ScriptRequest


def known(job_s, **more):
    return Forecast(step_s=job_s / 100, job_s=job_s, memory_bytes=MB, **more)


@pytest.mark.parametrize(
    ("forecasts", "best"),
    [
        ({"allreduce": known(100), "pipeline": known(96)}, "allreduce"),
        ({"allreduce": known(100), "pipeline": known(94)}, "pipeline"),
        ({"allreduce": known(100), "allreduce on one host": known(99)}, "allreduce on one host"),
        ({"allreduce": known(100), "pipeline": known(81), "sharded": known(80)}, "sharded"),
        ({"allreduce": known(100, fits=False), "sharded": known(900)}, "sharded"),
        ({"allreduce": known(100, fits=False), "sharded": known(900, fits=False)}, "allreduce"),
    ],
)
def test_another_layout_must_fit_better_or_win_by_a_margin(forecasts, best):
    assert ranked(forecasts)[0] == best


@pytest.mark.parametrize(
    ("hosts", "count", "absent"),
    [([4], 4, "one host"), ([1, 1], 5, "mesh"), ([2, 1], 5, "mesh"), ([2, 2, 2], 8, "tensor")],
)
def test_the_candidates_depend_on_the_hosts(hosts, count, absent):
    names = [layout.name for layout in layouts_for(hosts)]
    assert (names[0], len(names)) == ("allreduce", count)
    assert not any(absent in name for name in names)


def auto_config(workers=4, **options):
    return make_config("digits", "auto", "local", {}, options, None, workers, partition="shuffle")


def layout_named(name, hosts):
    return next(layout for layout in layouts_for(hosts) if layout.name == name)


def test_a_layout_keeps_the_users_options_or_is_rejected():
    mesh = in_layout(auto_config(clip_norm=2.0), layout_named("mesh", [2, 2]), [2, 2])
    assert mesh.pattern_options["clip_norm"] == 2.0
    assert layout_flags(mesh) == "--pattern mesh -o pipeline=2 -o data=2 -o outermost=pipeline"
    with pytest.raises(ConfigError, match="You have set reshard"):
        in_layout(auto_config(reshard=True), layout_named("sharded, reshard=false", [4]), [4])
    with pytest.raises(ConfigError, match="microbatches"):
        in_layout(auto_config(microbatches=2), layout_named("allreduce", [4]), [4])


@pytest.mark.parametrize(
    ("options", "words"), [({"compress": "int8"}, "depend on the layout"), ({"every": 3}, "every")]
)
def test_options_that_no_exact_layout_has_are_rejected(options, words):
    with pytest.raises(ConfigError, match=words):
        auto_config(**options)


def test_scripts_and_tools_that_need_one_pattern_reject_auto():
    with pytest.raises(Incompatible, match="weft compare"):
        make_script_config(ScriptRequest(pattern="auto"), ["train.py"], 2)
    with pytest.raises(Incompatible, match="Name a pattern"):
        weft.chaos("digits", pattern="auto", workers=2)


def test_one_host_is_dropped_for_too_few_workers_but_not_for_a_link():
    one_host = layout_named("allreduce on one host", [1, 1])
    assert in_layout(replace(auto_config(workers=2), link="tcp"), one_host, [1, 1]).workers == 1
    with pytest.raises(ConfigError, match="--min-workers 2"):
        in_layout(replace(auto_config(workers=2), min_workers=2), one_host, [1, 1])


def test_a_resume_keeps_the_layout_only_for_as_many_workers():
    chosen = in_layout(auto_config(), layout_named("allreduce on one host", [2, 2]), [2, 2])

    def resumed(pattern=None, options=None, **settings):
        return resumed_config(chosen, "local", None, pattern, options or {}, settings)[0]

    assert resumed() == resized_config(chosen, 4) == chosen
    assert resumed("auto").auto.hosts == []
    clipped = resumed(options={"clip_norm": 1.0})
    assert (clipped.workers, clipped.pattern_options, clipped.auto.hosts) == (2, {"clip_norm": 1.0}, [2, 2])
    assert (resized_config(clipped, 3).auto.hosts, resized_config(clipped, 3).workers) == ([], 3)
    assert resized_config(clipped, 3).pattern_options == {"clip_norm": 1.0}
    assert resumed(options={"microbatches": 2}).auto.hosts == []
    assert resumed("sharded", workers=4).auto is None


CONFIG = Config(task=TaskRef(name="t"), pattern="allreduce", workers=2, batch=32, steps=100)


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({}, ""),
        ({"has_batch_norm": True}, "BatchNorm"),
        ({"buffers": [BufferFact(name="mean", dtype="float32", nbytes=4, running=True)]}, "buffer mean"),
        ({"about_loss": "The loss couples its examples. Use fewer parts."}, "couples its examples."),
        ({"is_divisible": False}, "could not decide"),
        ({"unchecked": {"divided_batch": "The loss is random."}}, "the loss is random"),
        ({"loading": LoadingFacts(is_stream=True)}, "read the data"),
    ],
)
def test_some_tasks_keep_the_local_batches_of_allreduce(changes, words):
    why = why_batches_matter(changed(facts_of(is_divisible=True), **changes), CONFIG)
    assert words in why
    assert bool(why) == bool(words)


def test_a_layout_may_lose_no_state_and_add_no_warning():
    plain = facts_of(warnings=["Known."])
    assert not why_worse(AllReduce(), plain, plain)
    assert "lose state" in why_worse(AllReduce(), changed(plain, unsaved="self.calls is not saved."), plain)
    assert why_worse(AllReduce(), changed(plain, warnings=["Known.", "New. Do this."]), plain) == "New."


def two_hosts(bytes_per_s, **changes):
    speed = cost.LinkSpeed(0.0, bytes_per_s)
    return changed(facts_of(), hosts=[[0], [1]], between_hosts=True, link=speed, cores=8, **changes)


def test_a_job_includes_validations_and_the_saves_of_a_split_model():
    facts = two_hosts(10 * MB, test_examples=96)
    config = replace(CONFIG, eval_every=25, save_every=50)
    assert job_seconds(facts, config, 100, 2.0, 1.5) == pytest.approx(100 * 2 + 4 * 3 * 0.5)
    remote_s = (80 + 160) / 2 / 10  # half of the weights and of AdamW's moments
    split_s = job_seconds(facts, replace(config, pattern="sharded"), 100, 2.0, 1.5)
    assert split_s == pytest.approx(102 * 2 + 4 * 3 * 0.5 + 2 * remote_s)


@pytest.mark.parametrize(("mb_per_s", "exposed_s"), [(10, 8 - 1.6 * 2 / 3 * 7 / 8), (800, 0.1 / 8)])
def test_the_backward_pass_hides_a_part_of_the_all_reduce(mb_per_s, exposed_s):
    facts = two_hosts(mb_per_s * MB)
    seconds = weft.AllReduce().costs.step_time(facts, CONFIG, cost.ring_all_reduce_bytes, "tcp").seconds
    assert seconds["computing"] == pytest.approx(1.6, rel=0.01)
    assert seconds["exchanging"] == pytest.approx(exposed_s, abs=0.015)
