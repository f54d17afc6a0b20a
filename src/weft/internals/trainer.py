"""The private and undocumented names of Hugging Face's ``Trainer`` and of TRL, for ``weft.TrainerTask``."""
# ruff: noqa: SIM905  (the lists of names would take a line each)

from __future__ import annotations

import importlib
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from weft.internals.feature import Feature

TRAINER_TASK = Feature(
    "weft.TrainerTask",
    {
        "transformers:Trainer": (
            "_get_num_items_in_batch _prepare_inputs create_accelerator_and_postprocess "
            "current_gradient_accumulation_steps _n_gpu"
        ),
        "transformers:TrainingArguments": "_setup_devices mixed_precision should_save",
        "transformers.integrations.neftune": "activate_neftune",
        "transformers.trainer_utils": "align_special_tokens RemoveColumnsCollator",
    },
    library="transformers",
    since="5.3",
    alternative="run the script with `weft launch`",
)

ACCELERATOR_DEVICE = Feature(
    "weft.TrainerTask",
    {"accelerate.state:PartialState": "_shared_state", "accelerate.state:AcceleratorState": "_shared_state"},
    library="accelerate",
    alternative="run the script with `weft launch`",
)

#: The libraries' subclasses whose other overrides do not change training. Tests compare them with their own ``train``.
KNOWN_TRAINERS = ("Seq2SeqTrainer", "_BaseTrainer", "SFTTrainer", "DPOTrainer", "RewardTrainer")
#: The methods of ``Trainer`` that the task calls, directly or through one another.
CALLED_METHODS = """
    get_train_dataloader get_eval_dataloader _get_dataloader _get_train_sampler _get_eval_sampler
    _set_signature_columns_if_needed _remove_unused_columns _get_collator_with_removed_columns compute_loss
    compute_loss_context_manager autocast_smart_context_manager _get_num_items_in_batch _prepare_input _prepare_inputs
    create_optimizer get_optimizer_cls_and_kwargs get_decay_parameter_names create_scheduler prediction_step log
    call_model_init
""".split()
#: Those that only write or use a trained model, which Weft's export does instead.
SAVING_METHODS = """
    _save _save_checkpoint save_model create_model_card push_to_hub predict get_test_dataloader
""".split()
#: In newer versions, this function of transformers.trainer makes ``create_optimizer`` regroup DTensors by their mesh.
REGROUPING = "has_mixed_dtensor"


def patch_trl(patches: Any, prepare_dataset: Callable[..., Any]) -> None:
    """Wrap the preparation of datasets, and turn off the report of each new trainer. Neither name is required."""
    if "trl" not in sys.modules:
        return
    for name in ("SFTTrainer", "DPOTrainer", "RewardTrainer"):
        with suppress(AttributeError):
            trainer = getattr(sys.modules["trl"], name)
            patches.around(trainer, "_prepare_dataset", prepare_dataset)
            patches.replace(trainer, "_send_telemetry")


def count_items(trainer: Any, batch: Any) -> Any:
    """Return the ``num_items_in_batch`` of a step that has only ``batch``, or None if the trainer counts nothing."""
    device = getattr(batch.get("labels"), "device", None)
    return trainer._get_num_items_in_batch([batch], device)


def prepare_inputs(trainer: Any, batch: Any) -> Any:
    return trainer._prepare_inputs(batch)


def set_device(args: Any, device: Any) -> None:
    """Make ``args`` and accelerate describe a single process that computes on ``device``."""
    states = importlib.import_module("accelerate.state")
    vars(args)["_setup_devices"] = device
    args._n_gpu = int(device.type != "cpu")
    for state in (states.PartialState, states.AcceleratorState):
        if state._shared_state:
            state._shared_state["device"] = device


def reset_token_count(trainer: Any) -> None:
    """Reset TRL's running count, which would otherwise be state that differs between workers."""
    if hasattr(trainer, "_total_train_tokens"):
        trainer._total_train_tokens = 0
