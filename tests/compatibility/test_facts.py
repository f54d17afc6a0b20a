"""The pipeline choices that earlier releases stored."""

import json

import msgspec
import pytest
from tests.compatibility.stored import RELEASES

from weft.config import PipelineChoice, PipelineKey


@pytest.mark.parametrize(
    ("sentence", "expected"),
    [
        (
            "pipeline=2, 5 parts, 4 micro-batches, schedule=1f1b, stages_per_worker=0, chunks=1",
            ("pipeline=2", 5, 4, False, False, "1f1b", 0, 1),
        ),
        (
            "pipeline=4 x data=2, 13 parts, 16 micro-batches by size, whole backward passes, schedule=auto, "
            "stages_per_worker=2, chunks=3",
            ("pipeline=4 x data=2", 13, 16, True, True, "auto", 2, 3),
        ),
        ("another form", None),
    ],
)
def test_the_sentence_of_an_older_run_becomes_a_key(sentence, expected):
    stored = {"of": sentence, "schedule": "1f1b", "stages_per_worker": 1, "items": [2, 3], "why": ""}
    choice = msgspec.convert(stored, PipelineChoice)
    assert (choice.key and msgspec.structs.astuple(choice.key)) == expected
    written = msgspec.to_builtins(choice)
    assert "of" not in written
    assert msgspec.convert(written, PipelineChoice) == choice


@pytest.mark.parametrize("path", sorted(RELEASES.glob("*/pipeline/config.json")), ids=lambda path: path.parts[-3])
def test_the_pipeline_choice_of_each_release_is_read(path):
    stored = json.loads(path.read_text())["measured"]["pipeline"]
    key = msgspec.convert(stored, PipelineChoice).key
    assert isinstance(key, PipelineKey)
    assert key.num_items == sum(stored["items"])
