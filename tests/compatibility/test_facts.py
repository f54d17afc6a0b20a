"""What users' patterns read from ``Facts``, and the pipeline choices that earlier releases stored."""

import json

import msgspec
import pytest
from tests.compatibility.stored import RELEASES
from tests.support.preflight import facts_of
from tests.support.reference import Regression

import weft
from weft.config import PipelineChoice, PipelineKey

#: The attributes of ``Facts`` in Weft 0.7.
ATTRIBUTES = """
    params buffers train_examples test_examples activation_bytes recomputed_bytes sums metric_goals gathered_in_half
    gather_dtype schedule_metric learning_rate notes device why_device gpus indexes samples validation_sets
    about_data warnings about_loss warns_of_loss couples_examples about_microbatches has_batch_norm is_divisible
    division about_validation unchecked config_changes sampling sampled owned least_examples few_examples probes
    casting record unpinned_options evaluates_with_state evaluates_with_gradients reduces_chunks spreads_tables
    between_hosts hosts worker_gpus first_loss loss_examples loss_rounding processor cores memory_left limits
    gpu_memory_left step_s optimizer_s loading_s step_cost pass_seconds speed link_speeds hooks initial_state
    global_batch grouping loading optimizer side_effects allreduce federated sharding tensor pipeline unsaved
    initial_values layers running memory_parts passes_per_step saves_task_state param_bytes gathered_params
    sliced_bytes trainable_bytes training_state_bytes running_bytes per_host crowding exposed_loading_s socket_s
    room_for local_groups gradient_bytes
""".split()  # noqa: SIM905


def test_facts_keep_their_released_attributes():
    facts = facts_of(Regression(), weft.Federated(clients=3), steps=2)
    assert [name for name in ATTRIBUTES if not hasattr(facts, name)] == []
    assert not hasattr(facts, "parameters")

    model = Regression().model()
    assert [p.name for p in facts.params] == [name for name, _ in model.named_parameters()]
    assert facts.train_examples == sum(facts.federated.client_examples) == len(Regression().data()[0])
    assert (facts.device, facts.speed, facts.pipeline, facts.sharding.block_bytes) == ("cpu", None, None, {})
    assert facts.activation_bytes > 0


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
