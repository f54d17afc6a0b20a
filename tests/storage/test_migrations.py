"""The stored forms of earlier releases become today's."""

import json

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.compatibility.stored import RELEASES

from weft.config import GRAIN_BYTES, Config, PipelineKey, TaskRef
from weft.storage.migrations import Traits, notices, read_config, read_origin

CONFIGS = sorted(RELEASES.rglob("config.json"))
OLDEST = {"task": {"name": "t"}, "pattern": "allreduce"}
EVERY_TRAIT = Traits(["after_update"], *[True] * (len(Traits._fields) - 1))


def upgraded(**stored):
    return read_config(json.dumps(OLDEST | stored).encode())


def test_every_stored_config_keeps_its_settings_and_is_upgraded_once():
    runs = [path for path in CONFIGS if "task" in json.loads(path.read_text())]  # Trainer also saves such a file
    assert len({path.relative_to(RELEASES).parts[0] for path in runs}) == len(list(RELEASES.glob("0.*")))
    for path in runs:
        stored = json.loads(path.read_text())
        config = read_config(path.read_bytes())
        today = msgspec.to_builtins(config)
        changed = {name for name in stored.keys() & today.keys() if stored[name] != today[name]}
        assert changed <= {"task", "measured", "auto", "grain_bytes", "gradient_order", "fixes_validation_batches"}
        assert config.task.options == stored["task"]["options"]
        assert read_config(msgspec.json.encode(config)) == config


def test_a_new_config_is_read_as_it_is():
    config = Config(task=TaskRef("t"), pattern="allreduce", fixes_validation_batches=False, grain_bytes=0)
    assert read_config(msgspec.json.encode(config)) == config


@pytest.mark.parametrize("stored", [{"format": 3}, {"format": 2, "task_hooks": True}, {"unknown": 1}])
def test_a_later_format_or_an_unknown_field_is_rejected(stored):
    with pytest.raises(msgspec.ValidationError):
        upgraded(**stored)


KEYS = st.sampled_from(["pipeline", "of", "key", "hosts", "idle", "workers", "microbatches"])
VALUES = st.recursive(
    st.none() | st.integers(0, 3) | st.text(max_size=1), lambda x: st.dictionaries(KEYS, x) | st.lists(x), max_leaves=6
)


@given(st.dictionaries(st.sampled_from(["measured", "auto", "pattern_options", "grain_bytes"]), VALUES, min_size=1))
def test_a_damaged_old_config_raises_only_a_decoding_error(damage):
    try:
        config = upgraded(**damage)
    except msgspec.MsgspecError:
        return
    assert config.grain_bytes > 0


def with_pipeline(sentence, **stored):
    choice = {"of": sentence, "schedule": "1f1b", "stages_per_worker": 1, "items": [2, 3], "why": ""}
    return upgraded(measured={"world": 2, "carrier": "shm", "pipeline": choice}, **stored)


PLAIN = "pipeline=2, 5 parts, 4 micro-batches, schedule=1f1b, stages_per_worker=0, chunks=1"


@pytest.mark.parametrize(
    ("sentence", "expected"),
    [
        (PLAIN, ("pipeline=2", 5, 4, False, False, "1f1b", 0, 1)),
        (
            "pipeline=4 x data=2, 13 parts, 16 micro-batches by size, whole backward passes, schedule=auto, "
            "stages_per_worker=2, chunks=3",
            ("pipeline=4 x data=2", 13, 16, True, True, "auto", 2, 3),
        ),
        ("another form", None),
    ],
)
def test_the_sentence_of_a_pipeline_becomes_a_key(sentence, expected):
    key = with_pipeline(sentence, grain_bytes=GRAIN_BYTES).pipeline_choice.key
    assert (key and msgspec.structs.astuple(key)) == expected


@pytest.mark.parametrize(("options", "is_kept"), [({}, True), ({"microbatches": 4}, False)])
def test_a_pipeline_without_a_grain_keeps_the_number_that_weft_chose(options, is_kept):
    config = with_pipeline(PLAIN, pattern_options=options)
    assert (config.grain_bytes, config.pipeline_choice.key.is_by_size) == (GRAIN_BYTES, is_kept)


@pytest.mark.parametrize("path", sorted(RELEASES.glob("*/pipeline/config.json")), ids=lambda path: path.parts[-3])
def test_the_pipeline_choice_of_each_release_is_read(path):
    choice = read_config(path.read_bytes()).pipeline_choice
    assert isinstance(choice.key, PipelineKey)
    assert choice.key.num_items == sum(choice.items)


@pytest.mark.parametrize(("workers", "idle"), [(2, (1, 2)), (6, ())])
def test_auto_used_the_first_host(workers, idle):
    assert upgraded(workers=workers, auto={"options": {}, "workers": 6, "hosts": [2, 2, 2]}).idle_hosts == idle


def test_the_flags_leave_a_stored_command():
    stored = (RELEASES / "0.8.0-cd15b3f6" / "allreduce" / "origin.json").read_bytes()
    before = json.loads(stored)["command"]
    command = read_origin(stored).command
    assert "keys_examples" in before.keys() - command.keys()
    assert command["seed"] == before["seed"]


@pytest.mark.parametrize(
    ("stored", "expected"),
    [
        ({"workers": 2}, []),
        ({"workers": 2, "pattern_options": {"compress": "int8"}}, []),
        ({"workers": 3, "pattern_options": {"compress": "topk:0.1"}}, []),
        ({"workers": 3, "pattern_options": {"compress": "qsgd:7"}}, ["chunks"]),
        ({"workers": 3, "pattern_options": {"compress": "int8"}, "reduces_chunks": True}, []),
        ({"workers": 3, "pattern_options": {"compress": "int8"}, "pattern": "gossip"}, []),
        ({"workers": 6, "pattern_options": {"within": {"compress": "sign"}}, "pattern": "localsgd"}, ["chunks"]),
        ({"workers": 3, "measured": {"world": 3, "carrier": "tcp", "compress": "int8"}}, ["chunks"]),
        ({"workers": 2, "auto": {"options": {}, "workers": 2}}, ["switching"]),
        ({"workers": 2, "auto": {"options": {}, "workers": 2}, "restarts": 0}, []),
        ({"workers": 2, "auto": {"options": {}, "workers": 2, "may_switch": True}}, []),
    ],
)
def test_only_changes_that_affect_the_settings_are_reported(stored, expected):
    assert list(notices(upgraded(**stored), Traits())) == expected


@pytest.mark.parametrize(
    ("release", "expected"),
    [
        ("0.1.0-8b96ea8", "hooks weights epochs loading order dtypes scores"),  # it has no codec
        ("0.1.0-24115124", "hooks weights epochs order dtypes buckets scores"),
        ("0.6.0-c8f07f8b", "hooks weights buckets scores"),
        ("0.8.0-cd15b3f6", "hooks weights scores"),
    ],
)
def test_a_run_is_told_only_what_is_newer_than_its_release(release, expected):
    config = read_config((RELEASES / release / "allreduce" / "config.json").read_bytes())
    assert list(notices(config, EVERY_TRAIT)) == expected.split()
    assert notices(config, Traits()) == {}
