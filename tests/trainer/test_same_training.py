"""A ``TrainerTask`` against the trainer's own ``train()`` and ``evaluate()`` in one process."""

from __future__ import annotations

import pytest
from tests.support.patterns.joining import events_of
from tests.support.tiers import allow_warnings
from tests.support.trainers import KINDS, Script, train_alone, trainer_libraries, update_error  # noqa: F401

import weft
from weft.finished_run.difference import final_parameters
from weft.testing import kill

pytestmark = [pytest.mark.multiprocess, pytest.mark.usefixtures("strict_warnings")]

ROUNDING = 1e-4  # of the update, in float32
CASES = [
    *((kind, pattern) for kind in KINDS for pattern in ("allreduce", "sharded")),
    *((kind, pattern) for kind in ("sft", "sft_lora") for pattern in ("tensor", "pipeline")),
]


def reported(values):
    """Leave out the trainer's position and speed, and the extremes that Weft does not report."""
    omitted = ["step", "epoch", "grad_norm", "learning_rate", "num_tokens", "runtime", "min_reward", "max_reward"]
    return {name: value for name, value in values.items() if name not in omitted and "_per_" not in name}


@allow_warnings("Splitting saves almost no memory")  # timings decide where the stages of so small a model end
@pytest.mark.parametrize(("kind", "pattern"), CASES)
def test_weights_and_metrics_equal_the_trainers_across_a_kill(kind, pattern, tmp_path, split_finely):
    task = Script(kind, save_steps=2)
    result = weft.run(task, pattern, workers=2, run_dir=tmp_path, faults=[kill(rank=1, step=4)], restarts=1)
    trainer = train_alone(task)

    assert events_of(tmp_path, "restarted")
    assert update_error(final_parameters(tmp_path), trainer) < ROUNDING
    logged = [reported(row) for row in trainer.state.log_history if "loss" in row]
    for row, expected in zip(result.history(), logged, strict=True):
        assert {name: row[f"train_{name}"] for name in expected} == pytest.approx(expected, rel=1e-3, abs=1e-4)

    # With one batch, the trainer's mean of batch means is the mean over the set.
    trainer.args.per_device_eval_batch_size = 100
    expected = {name.removeprefix("eval_"): value for name, value in trainer.evaluate().items()}
    assert {"loss": result.loss, **result.metrics} == pytest.approx(reported(expected), rel=1e-3, abs=1e-5)
