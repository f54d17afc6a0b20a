"""A killed script under --recover returns and writes what the same script does without the option."""

import importlib
import random
from functools import partial

import pytest
from tests.support.architectures import ARCHS, Zoo
from tests.support.recovered_scripts import AFTER_TRAINING, compare_with_twin

pytestmark = pytest.mark.multiprocess

FAMILIES = [*list(ARCHS)[: list(ARCHS).index("vit") + 1]]  # the others are not from transformers
CASES = 32  # of each framework


def script_of(framework):
    pytest.importorskip({"trainer": "transformers"}.get(framework, framework))
    return importlib.import_module(f"tests.scripts.ddp.recovery.{framework}_script")


@pytest.mark.parametrize(
    ("framework", "features", "kills"),
    [
        pytest.param("trainer", "load_best history teacher masking accumulate", [8], marks=pytest.mark.ci),
        pytest.param("lightning", "best plateau val_interval noise", [6, 10], marks=pytest.mark.ci),
        ("trainer", "early_stopping average eval_on_start tensorboard by_length", [2, 6, AFTER_TRAINING]),
        ("trainer", "subclass twice plateau", [17]),
        ("lightning", "swa top_two tensorboard batch_norm", [14]),
        ("lightning", "finetuning ema every_3", [8, 6]),
        ("lightning", "pruning twice", [9, 17, AFTER_TRAINING]),
        ("lightning", "tensorboard twice spectral_norm keyed", [8, 15]),
        ("lightning", "zero", [8]),
    ],
)
def test_features(tmp_path, framework, features, kills):
    script = partial(script_of(framework).train, features.split())
    assert compare_with_twin(tmp_path, script, kills, save_every=3 if framework == "lightning" else 5) == ([], [])


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(CASES))
@pytest.mark.parametrize("framework", ["trainer", "lightning"])
def test_random_features(tmp_path, framework, seed):
    module = script_of(framework)
    generator = random.Random(f"{framework} {seed}")
    features = generator.sample(module.FEATURES, 5)
    while any(conflict <= set(features) for conflict in getattr(module, "CONFLICTS", ())):
        features = generator.sample(module.FEATURES, 5)
    kills = [generator.randint(2, 16) for _ in range(generator.choice([1, 1, 2]))]
    save_every = generator.randint(2, 7)
    print(f"CASE {features}, kills after {kills} steps, a checkpoint every {save_every}")

    differing, warnings = compare_with_twin(tmp_path, partial(module.train, features), kills, save_every)
    if {"masking", "loader_workers"} <= set(features) and differing:  # Trainer does not load the skipped batches
        assert any("returns another batch" in text for text in warnings)
        return
    if "twice" in features:  # the second call may replace the first call's files
        warnings = [text for text in warnings if "changed or disappeared" not in text]
    if "swa" in features and any("scheduler 0 could not" in text for text in warnings):  # the call had finished
        differing = [path for path in differing if "scheduler_state" not in path]
        warnings = [text for text in warnings if "scheduler 0 could not" not in text]
    assert (differing, warnings) == ([], [])


@pytest.mark.soak
@pytest.mark.parametrize("family", FAMILIES)
def test_transformers_families(tmp_path, family):
    module = script_of("trainer")
    task = Zoo(family)
    task.model()  # imports the family once

    def script():
        module.hf.set_seed(0)
        train, validation = task.data()
        args = module.arguments(max_steps=8, save_strategy="steps", save_steps=3, remove_unused_columns=False)
        trainer = module.hf.Trainer(task.model(), args, task.collate, train, validation)
        return list(trainer.train()), trainer.evaluate(), trainer.model.state_dict(), trainer.state.log_history

    assert compare_with_twin(tmp_path, script, [7], save_every=4) == ([], [])
