"""Checks a trainer's arguments, callbacks and overridden methods, and rejects those that Weft does not support."""
# ruff: noqa: SIM905  (the lists of names would take a line each)

from __future__ import annotations

import dataclasses
import inspect
from collections.abc import Iterator
from typing import Any

from weft.errors import Incompatible
from weft.internals.trainer import CALLED_METHODS, KNOWN_TRAINERS, SAVING_METHODS
from weft.report.trackers import NAMES as TRACKERS

#: The fields of ``TrainingArguments`` that ``settings.py`` turns into Weft's settings.
MAPPED = """
    output_dir run_name per_device_train_batch_size gradient_accumulation_steps accelerator_config num_train_epochs
    max_steps max_grad_norm bf16 fp16 activation_checkpointing gradient_checkpointing torch_compile seed use_cpu
    eval_strategy eval_steps per_device_eval_batch_size save_strategy save_steps save_total_limit load_best_model_at_end
    metric_for_best_model greater_is_better report_to
""".split()
#: The fields that the trainer's own methods or ``TrainerTask`` apply.
DELEGATED = """
    learning_rate lr_scheduler_type lr_scheduler_kwargs warmup_steps optim optim_args weight_decay adam_beta1 adam_beta2
    adam_epsilon optim_target_modules label_smoothing_factor neftune_noise_alpha tf32 full_determinism use_cache
    data_seed dataloader_drop_last remove_unused_columns label_names train_sampling_strategy length_column_name
    prediction_loss_only include_for_metrics log_level warmup_ratio
""".split()
#: The fields that have no effect under Weft, such as those for logging, data loader processes and DDP.
IRRELEVANT = """
    logging_strategy logging_steps logging_first_step log_on_each_node logging_nan_inf_filter log_level_replica
    include_num_input_tokens_seen disable_tqdm skip_memory_metrics average_tokens_across_devices auto_find_batch_size
    torch_empty_cache_steps eval_use_gather_object eval_accumulation_steps bf16_full_eval fp16_full_eval
    dataloader_num_workers dataloader_pin_memory dataloader_persistent_workers dataloader_prefetch_factor
    dataloader_multiprocessing_context dataloader_in_order ddp_find_unused_parameters ddp_bucket_cap_mb
    ddp_broadcast_buffers ddp_static_graph ddp_backend ddp_timeout local_rank save_only_model save_on_each_node
    enable_jit_checkpoint ignore_data_skip restore_callback_states_from_checkpoint do_train do_eval do_predict hub_token
    hub_private_repo hub_model_id hub_strategy hub_always_push hub_revision project trackio_space_id trackio_bucket_id
    trackio_static_space_id liger_kernel_config fsdp_config logging_dir
""".split()
OWN_SPLIT = "Weft splits the model itself. Remove it, and choose a pattern such as --pattern sharded"
OWN_RECOMPUTE = "Weft recomputes activations itself. Remove it, and use -o recompute=true or -o recompute=0.5"
OWN_COMPILE = "Weft compiles each block with torch's default backend and mode. Remove it, and keep torch_compile=True"
WHOLE_SET = "Weft calls compute_metrics once, with the predictions for the whole set. Remove it"
#: The reason and the remedy for each argument that must keep its default. The last two belong to TRL.
REJECTED = {
    "push_to_hub": "Weft uploads nothing. Remove it, and upload the folder from `weft export RUN --to huggingface`",
    "fsdp": OWN_SPLIT,
    "deepspeed": OWN_SPLIT,
    "parallelism_config": OWN_SPLIT,
    "use_liger_kernel": "Weft does not replace the model's layers. Remove it",
    "eval_on_start": "Weft does not evaluate before the first step. Remove it",
    "eval_delay": "Weft evaluates at regular intervals from the first step on. Remove it",
    "eval_do_concat_batches": WHOLE_SET,
    "batch_eval_metrics": WHOLE_SET,
    "resume_from_checkpoint": "Weft resumes only its own runs. Load the model from that folder, or use `weft resume`",
    "debug": "it needs the trainer's own loop. Remove it",
    "activation_offloading": OWN_RECOMPUTE,
    "precompute_ref_log_probs": (
        "every process would run the reference model over the whole dataset. Remove it, which trains the same model"
    ),
}
RECOMPUTE_OPTIONS = ("activation_checkpointing_kwargs", "gradient_checkpointing_kwargs")
COMPILE_OPTIONS = {"torch_compile_backend": "inductor", "torch_compile_mode": "default"}

#: The callbacks whose work Weft does itself, besides those of trackers.
KNOWN_CALLBACKS = """
    DefaultFlowCallback EarlyStoppingCallback JITCheckpointCallback NotebookProgressCallback PrinterCallback
    ProgressCallback RichProgressCallback
""".split()
LAUNCH = "run the script unchanged with `weft launch` (see docs/scripts.md)"


def check_arguments(args: Any, defaults: Any) -> None:
    """Raise Incompatible for the arguments that Weft cannot apply. ``defaults`` is a plain ``TrainingArguments``."""
    found = unsupported_arguments(args, defaults)
    if lines := [f"The trainer's argument {name} is not supported, because {why}." for name, why in found]:
        raise Incompatible("\n".join(lines))


def unsupported_arguments(args: Any, defaults: Any) -> Iterator[tuple[str, str]]:
    """Yield the name of each such argument, with the reason and the remedy."""
    known = {*MAPPED, *DELEGATED, *IRRELEVANT, *RECOMPUTE_OPTIONS, *COMPILE_OPTIONS}
    base_fields = {field.name for field in dataclasses.fields(defaults)}
    for field in dataclasses.fields(args):
        name = field.name
        is_checked = name in REJECTED or (name in base_fields and name not in known)
        if is_checked and getattr(args, name) not in (field.default, getattr(defaults, name, field.default)):
            yield name, REJECTED.get(name, "this version of Weft does not know it. Remove it")

    for name in RECOMPUTE_OPTIONS:
        options = getattr(args, name, None)
        if isinstance(options, dict) and options.keys() - {"use_reentrant"}:
            yield name, OWN_RECOMPUTE
    for name, default in COMPILE_OPTIONS.items():
        if getattr(args, name) not in (None, default):
            yield name, OWN_COMPILE
    if args.optim.endswith(("layerwise", "lomo")):
        yield "optim", "that optimizer updates the weights during the backward pass. Choose another one"
    if args.lr_scheduler_type == "greedy":
        yield "lr_scheduler_type", "GreedyLR is not a torch scheduler. Use reduce_lr_on_plateau"


def check_trainer(trainer: Any) -> None:
    """Raise Incompatible if ``trainer.train()`` would run code that Weft does not call."""
    import transformers

    subclasses = [cls for cls in type(trainer).__mro__ if cls not in transformers.Trainer.__mro__]
    owners = {cls.__name__: vars(cls) for cls in subclasses if not is_from_library(cls, KNOWN_TRAINERS)}
    for owner, members in (owners | {"trainer": vars(trainer)}).items():
        for name in members.keys() - {"__init__", *CALLED_METHODS, *SAVING_METHODS}:
            if inspect.isfunction(vars(transformers.Trainer).get(name)):
                raise Incompatible(
                    f"{owner}.{name} is not supported, because Weft runs its own training loop. It calls only the "
                    f"trainer's methods for the data, loss, optimizer, schedule and metrics. Instead, {LAUNCH}."
                )

    for callback in trainer.callback_handler.callbacks:
        if not (is_from_library(type(callback), KNOWN_CALLBACKS) or tracker_of(callback)):
            raise Incompatible(
                f"The trainer's callback {type(callback).__name__} is not supported, because Weft runs its own "
                "training loop. Remove it, and do its work in the task's after_update or in a weft.Observer, or "
                f"{LAUNCH}."
            )
    if trainer.optimizer is not None or trainer.lr_scheduler is not None:
        raise Incompatible(
            "The trainer's argument optimizers is not supported, because Weft must create the optimizer after it has "
            "placed the model. Pass optimizer_cls_and_kwargs, or define optimizer and schedule in the task."
        )


def is_from_library(cls: type, names: Any) -> bool:
    return cls.__name__ in names and cls.__module__.startswith(("transformers.", "trl."))


def tracker_of(callback: Any) -> str:
    """Return Weft's name for the tracker to which a callback of transformers reports, or ""."""
    name = type(callback).__name__.removesuffix("Callback").lower()
    return name if name in TRACKERS and type(callback).__module__.startswith("transformers.") else ""
