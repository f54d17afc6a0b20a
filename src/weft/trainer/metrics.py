"""The values that a trainer logs, and the predictions for its ``compute_metrics``."""

from __future__ import annotations

import importlib
from collections.abc import Mapping
from numbers import Real
from typing import Any

from torch import Tensor
from torch.nn.utils.rnn import pad_sequence

from weft.engine.model.label_means import IGNORE_INDEX
from weft.internals.trainer import reset_token_count
from weft.task import PerExample
from weft.task_support.logged_values import RESERVED

COLLECTED = "predictions"
#: Weft reports the position and the tokens itself. Minima and maxima cannot be averaged over micro-batches.
NOT_REPORTED = {*RESERVED, "step", "epoch", "num_tokens", "num_input_tokens_seen", "min_reward", "max_reward"}


def take_logged(trainer: Any, loss: Tensor, prefix: str = "") -> dict[str, float]:
    """Return the metrics that the trainer has logged for the current batch, and clear its log."""
    if type(trainer).log is not importlib.import_module("transformers").Trainer.log:
        trainer.log({f"{prefix}loss": loss.item()})  # a subclass adds its averages, and clears its lists
    reset_token_count(trainer)
    history = trainer.state.log_history
    entries = (item for entry in history for item in entry.items())
    values = {name.removeprefix(prefix): value for name, value in entries if name.startswith(prefix)}
    history.clear()
    if prefix:  # the routers' loss belongs to one batch, so a validation set has none
        values.pop("aux_loss", None)
    return {name: value for name, value in numbers_in(values).items() if name not in NOT_REPORTED}


def relative_weights(logged: Mapping[str, float], batch: Any) -> dict[str, float]:
    """Return each value's weight, relative to that of the loss. Some of DPO's are means over tokens, not pairs."""
    weights = dict.fromkeys(logged, 1.0)
    if "logits/chosen" in logged and "completion_mask" in batch:
        chosen, rejected = (half.sum().item() / len(half) for half in batch["completion_mask"][:, 1:].chunk(2))
        weights |= {"logits/chosen": chosen, "mean_token_accuracy": chosen, "logits/rejected": rejected}
        weights["entropy"] = chosen + rejected
    return weights


def numbers_in(values: Mapping[str, Any]) -> dict[str, float]:
    plain = importlib.import_module("transformers.trainer_utils").denumpify_detensorize(dict(values))
    return {name: float(value) for name, value in plain.items() if isinstance(value, Real)}


def generation_options(args: Any) -> dict[str, int]:
    """Return the keywords that ``Seq2SeqTrainer.evaluate`` passes to ``generate``."""
    options = {name: getattr(args, f"generation_{name}", None) for name in ("max_length", "num_beams")}
    return {name: value for name, value in options.items() if value is not None}


def collect(trainer: Any, batch: Any, loss: Tensor | None, logits: Any, labels: Any) -> dict[str, PerExample]:
    """Return the fields of an ``EvalPrediction`` for one batch, if the trainer would compute metrics from them."""
    if logits is None or labels is None:
        return {}
    if trainer.preprocess_logits_for_metrics is not None:
        logits = trainer.preprocess_logits_for_metrics(logits, labels)
    fields = {"predictions": logits, "label_ids": labels}
    inputs = batch.get(getattr(trainer.model, "main_input_name", "input_ids"))
    if "inputs" in trainer.args.include_for_metrics:
        fields["inputs"] = inputs
    if "loss" in trainer.args.include_for_metrics and loss is not None:
        fields["losses"] = loss.repeat(len(inputs))
    return {COLLECTED: PerExample({name: as_columns(value) for name, value in fields.items()})}


def as_columns(value: Any) -> Any:
    """Turn tuples into dicts, because ``PerExample`` would take their items for examples."""
    if isinstance(value, tuple | list):
        return {index: as_columns(item) for index, item in enumerate(value)}
    return value


def as_arrays(value: Any) -> Any:
    """Undo ``as_columns`` for the whole set, and pad its examples to one length."""
    if isinstance(value, dict):
        arrays = {key: as_arrays(column) for key, column in value.items()}
        return tuple(arrays.values()) if 0 in arrays else arrays
    if isinstance(value, list):
        value = pad_sequence(value, batch_first=True, padding_value=IGNORE_INDEX)  # as ``Trainer.evaluation_loop`` does
    return value.numpy()


def compute_metrics(trainer: Any, collected: Any) -> dict[str, float]:
    prediction = importlib.import_module("transformers").EvalPrediction(**as_arrays(collected))
    metrics = numbers_in(trainer.compute_metrics(prediction))
    return {name.removeprefix("eval_"): value for name, value in metrics.items()}
