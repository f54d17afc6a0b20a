"""Turns a trainer's arguments into the settings of a run. What the user has set takes precedence."""

from __future__ import annotations

import math
from typing import Any

from msgspec.structs import replace

from weft.config import KEEP_ALL, Config, TaskSettings
from weft.patterns.registry import pattern_of
from weft.task import Defaults
from weft.trainer.inputs import Inputs
from weft.trainer.support import MAPPED, tracker_of
from weft.utils.run_record import plain_value

DEFAULT_OUTPUT_DIR = "trainer_output"
#: A resume does not compare these arguments, because they often contain a timestamp or a local path.
LABELS = ("output_dir", "run_name", "accelerator_config")


def batch_and_length(inputs: Inputs, config: Config) -> Defaults:
    """Return the global batch and the length that the script would have under torchrun."""
    args = inputs.args
    batch = config.batch or inputs.micro_batch * args.gradient_accumulation_steps
    is_per_worker = not (args.accelerator_config.split_batches or pattern_of(config).workload.forms_own_batches)
    if is_per_worker and not config.batch:
        batch *= config.available_workers
    if args.max_steps > 0:
        return Defaults(batch, steps=args.max_steps)
    if args.num_train_epochs % 1 and (epoch := inputs.steps_per_epoch(batch)):
        return Defaults(batch, steps=math.ceil(args.num_train_epochs * epoch))  # Weft would round it
    return Defaults(batch, epochs=args.num_train_epochs)


def with_settings(inputs: Inputs, config: Config) -> Config:
    """Fill in the settings that are still unset. ``config`` has its batch and its length."""
    args = inputs.args
    chosen = {name: value for name, value in run_settings(inputs, config).items() if name in config.unset}
    step_options = {
        "clip_norm": max(args.max_grad_norm or 0, 0),
        "autocast": args.mixed_precision.removeprefix("no"),
        "recompute": args.gradient_checkpointing,
        "compile": args.torch_compile,
    }
    settings = TaskSettings(
        chosen=list(chosen),
        step_options={name: value for name, value in step_options.items() if value},
        micro_batch=inputs.micro_batch,
        folder="" if args.output_dir == DEFAULT_OUTPUT_DIR else str(args.output_dir),
        run_name=args.run_name or "",
        ends_with_best=args.load_best_model_at_end,
    )
    return replace(config, task_settings=settings, **chosen)


def run_settings(inputs: Inputs, config: Config) -> dict[str, Any]:
    args = inputs.args
    settings: dict[str, Any] = {"seed": args.seed, "keep": max(args.save_total_limit or 0, 0) or KEEP_ALL}
    if args.use_cpu:
        settings["device"] = "cpu"
    if trackers := dict.fromkeys(filter(None, map(tracker_of, inputs.callbacks))):
        settings["track"] = ",".join(trackers)

    has_steps = not pattern_of(config).workload.has_rounds
    if has_steps:
        settings["save_every"] = interval(args.save_strategy, args.save_steps, inputs, config)
    if inputs.validation is None:
        return settings

    settings["eval_batch"] = args.per_device_eval_batch_size
    if has_steps and args.eval_strategy != "no":
        settings["eval_every"] = interval(args.eval_strategy, args.eval_steps, inputs, config)
    criterion = ":".join(monitored_metric(inputs))
    if args.metric_for_best_model and args.eval_strategy != "no":  # the trainer never deletes its best checkpoint
        settings["keep_best"] = criterion
    for callback in inputs.callbacks:
        if type(callback).__name__ == "EarlyStoppingCallback":
            threshold = callback.early_stopping_threshold or 0
            settings["stop_early"] = f"{criterion}:patience={callback.early_stopping_patience}:min_delta={threshold}"
    return settings


def interval(strategy: str, steps: float, inputs: Inputs, config: Config) -> int:
    """Return the steps between two evaluations or saves, or 0 for none before the end."""
    epoch = inputs.steps_per_epoch(config.batch) or 0
    if strategy != "steps":
        return epoch if strategy == "epoch" else 0
    total = config.steps or round((config.epochs or 0) * epoch)
    return math.ceil(steps * total if steps < 1 else steps)


def monitored_metric(inputs: Inputs) -> tuple[str, Any]:
    """Return Weft's name for ``metric_for_best_model``, and "min" or "max"."""
    args = inputs.args
    metric = (args.metric_for_best_model or "loss").removeprefix("eval_")
    names = inputs.validation if isinstance(inputs.validation, dict) else ()
    if name := max((name for name in names if metric.startswith(f"{name}_")), key=len, default=""):
        metric = f"{name}/{metric.removeprefix(f'{name}_')}"
    return metric, "max" if args.greater_is_better else "min"


def recorded_arguments(inputs: Inputs) -> dict[str, Any]:
    """Return the arguments that a resume compares with those of the run's start."""
    names = [name for name in MAPPED if name not in LABELS and hasattr(inputs.args, name)]
    values = {name: getattr(inputs.args, name) for name in names}
    return {name: plain_value(getattr(value, "value", value)) for name, value in values.items()}
