"""Saves and resumes the ``Trainer`` of Hugging Face Transformers, and its subclasses such as those of TRL."""

from __future__ import annotations

import contextlib
import dataclasses
import json
import os
import re
import sys
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from weft.errors import CheckpointError, Incompatible
from weft.internals.ddp import OLDEST_TESTED, TRAINER_RECOVERY
from weft.internals.versions import installed_version, is_older
from weft.resilience.checkpoint import materialize
from weft.scripts.ddp.recovery.checkpoints import Restored
from weft.scripts.ddp.recovery.framework import Framework, class_names, named_callbacks
from weft.scripts.ddp.recovery.recovery import Recovery
from weft.scripts.ddp.recovery.training_call import TrainingCall
from weft.user_code.patching import Patches
from weft.utils.name_lists import abbreviate_names
from weft.utils.python_versions import signature

STATE = "trainer_state.json"
#: The arguments that keep a save complete, and away from the script's own checkpoints and repositories.
WHILE_SAVING = {
    "save_strategy": "no",
    "save_total_limit": None,
    "save_only_model": False,
    "save_on_each_node": False,
    "push_to_hub": False,
}
WHILE_RESUMING = {"eval_on_start": False, "ignore_data_skip": False, "restore_callback_states_from_checkpoint": False}
#: The arguments that do not change what is trained.
INCIDENTAL = re.compile(
    r"_.*|(logging|log|hub|push_to|report|trackio|ddp)_.*|.*_dir|run_name|project|disable_tqdm|local_rank"
    r"|resume_from_checkpoint|dataloader_(num_workers|pin_memory|persistent_workers|prefetch_factor)"
)
#: The attributes of a trainer that are no state, or that are saved in another way.
NOT_STATE = re.compile(
    r"accelerator|callback_handler|model_wrapped|optimizer|state|processing_class|.*_datasets?|.*_dataloaders?|_trial"
    r"|neftune_hook_handle"
)
PROGRESS_BARS = ("ProgressCallback", "NotebookProgressCallback", "RichProgressCallback")
LOCAL = ("", "TensorBoardCallback")  # the results of ``_integration_of`` that are no remote tracker
#: A subclass that overrides one of these may save more than Weft finds.
LOADING_METHODS = ("_load_from_checkpoint", "_load_optimizer_and_scheduler", "_load_rng_state")


def train(recovery: Recovery, original: Callable[..., Any], trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Run ``Trainer.train``, from Weft's latest checkpoint if there is one."""
    for library, oldest in OLDEST_TESTED.items():
        if library in sys.modules and is_older(library, oldest):
            recovery.recorder.warn(
                f"--recover is tested with {library} {oldest} and later, but {installed_version(library)} is "
                f"installed. A resumed run may differ from an uninterrupted one. Upgrade {library}.",
                page="script_recovery",
            )
    TRAINER_RECOVERY.require()
    if trainer.is_fsdp_enabled or trainer.is_deepspeed_enabled:
        raise Incompatible(
            "--recover supports Trainer only with DDP. Remove it, and use --restarts with FSDP or DeepSpeed."
        )
    bound = signature(original).bind(trainer, *args, **kwargs)
    framework = HuggingFace(trainer, bound.arguments)
    with TrainingCall(recovery, framework) as call:
        observe(trainer, call, framework.running_loss)
        resumed = call.resumed
        if resumed is None:
            chosen = bound.arguments.get("resume_from_checkpoint")
            bound.arguments["resume_from_checkpoint"] = call.own_checkpoint(chosen)
        else:
            bound.arguments["resume_from_checkpoint"] = None if resumed.is_finished else str(resumed.files)
            prepare_resume(trainer, call, resumed)
        result = original(*bound.args, **bound.kwargs)
        framework.result = list(result)
        call.finish(trainer.state.global_step)
        return type(result)(*framework.result)


class RunningLoss:
    """The sum of the losses since the last log entry, which transformers 4 keeps in a local variable.

    Attributes:
        current: That variable after the latest step. It is None if the sum is an attribute, which is saved anyway.
        restored: The saved sum, until it has been added to the first loss after a resume.
    """

    def __init__(self, trainer: Any) -> None:
        self.trainer = trainer
        self.current: Tensor | None = None
        self.restored: Tensor | None = None

    def observe(self, tr_loss: Tensor, *args: Any, **kwargs: Any) -> None:
        is_attribute = any(each is tr_loss for each in vars(self.trainer).values())
        self.current = None if is_attribute else tr_loss  # logging resets it in place

    def carry_over(self, loss: Tensor) -> Tensor:
        """Return what the trainer must add to its variable for a batch with this ``loss``."""
        if self.restored is None:
            return loss
        trainer = self.trainer
        total = self.restored.to(loss.device)
        self.restored = None
        if trainer.args.logging_nan_inf_filter and not loss.isfinite():  # the trainer substitutes the mean
            steps = trainer.state.global_step - trainer._globalstep_last_logged
            loss = total / (steps + 1)
        return total + loss


def observe(trainer: Any, call: TrainingCall, running_loss: RunningLoss) -> None:
    """Wrap the trainer's methods, because a callback sees neither the batch nor the loss."""

    def load_batches(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        call.draws.begin(prefetched=1)
        batches = original(*args, **kwargs)
        call.draws.end()
        return batches

    def train_on_batch(original: Callable[..., Any], /, model: Any, inputs: Any, *args: Any, **kwargs: Any) -> Any:
        call.before_step(trainer.state.global_step, inputs)
        loss = original(model, inputs, *args, **kwargs)
        call.on_loss(loss)
        return running_loss.carry_over(loss)

    def before_checkpoint(model: Any, trial: Any, *args: Any, **kwargs: Any) -> None:
        folder = Path(trainer._get_output_dir(trial))
        if call.is_lead and not folder.is_relative_to(call.folder):
            call.outputs.before_write(folder / f"checkpoint-{trainer.state.global_step}")
            if trainer.args.save_total_limit:
                for older in folder.glob("checkpoint-*"):
                    call.outputs.before_change(older)
        call.recovery.agree(0)  # any worker may create the folder

    call.patches.around(trainer, "get_batch_samples", load_batches)
    call.patches.around(trainer, "training_step", train_on_batch)
    call.patches.before(trainer, "_save_checkpoint", before_checkpoint)
    call.patches.before(trainer, "_maybe_log_save_evaluate", running_loss.observe)


def prepare_resume(trainer: Any, call: TrainingCall, resumed: Restored) -> None:
    """Make the trainer go to the saved batch, or through none of its epochs if the call had finished."""
    patches = Patches()
    call.until_restored.callback(patches.undo)
    call.until_restored.enter_context(overridden(trainer.args, WHILE_RESUMING))

    def load_safely(load: Callable[..., Any], f: Any, *args: Any, **kwargs: Any) -> Any:
        if isinstance(f, str | os.PathLike) and Path(f).is_relative_to(resumed.files):
            kwargs["weights_only"] = True
        return load(f, *args, **kwargs)

    def plan_loading(*args: Any, **kwargs: Any) -> None:
        """This runs after ``model_init``, and before the model is wrapped."""
        call.live.load_weights(resumed.own)
        if not resumed.is_finished and resumed.workers == trainer.args.world_size:
            call.draws.planned_starts.extend(resumed.own["draws"]["starts"])
            call.draws.planned_batches.extend(resumed.own["draws"]["batches"])

    def skip_within_epoch(skip: Callable[..., Any], dataloader: Any, *args: Any, **kwargs: Any) -> Any:
        """Keep the loader for the rest of the epoch from shuffling as in the first epoch."""
        rest = skip(dataloader, *args, **kwargs)
        if hasattr(dataloader, "iteration") and "base_dataloader" in vars(rest):
            rest.iteration = dataloader.iteration  # older versions of Accelerate reset it
            # Skipping wraps the sampler, which hides it from set_epoch(). The base loader still skips.
            vars(rest)["batch_sampler"] = dataloader.batch_sampler
        return rest

    patches.around(torch, "load", load_safely)
    patches.around(sys.modules["transformers.trainer"], "skip_first_batches", skip_within_epoch)
    if resumed.is_first_format:
        patches.replace(trainer, "_issue_warnings_after_load", lambda keys: convert_names(trainer, keys, resumed.files))
        return
    patches.before(trainer, "get_train_dataloader", plan_loading)
    if not resumed.lead["framework"]["has_own_files"]:
        patches.replace(trainer, "_load_from_checkpoint")
    if resumed.is_finished:
        patches.around(trainer, "set_initial_training_values", lambda values, *args: (0, *values(*args)[1:]))
        patches.replace(trainer.callback_handler, "call_event", lambda event, args, state, control, **_: control)
        patches.replace(trainer, "log")


def convert_names(trainer: Any, keys: Any, folder: Path) -> None:
    """Load weights that were saved under an older architecture's names, which only ``from_pretrained`` converts."""
    model = trainer.model
    if not keys.unexpected_keys:
        return
    if hasattr(model, "from_pretrained"):
        saved, report = type(model).from_pretrained(folder, dtype=model.dtype, output_loading_info=True)
        if not report["missing_keys"] and not report["unexpected_keys"]:
            model.load_state_dict(saved.state_dict())
            return
    raise CheckpointError(
        f"The model has no place for {abbreviate_names(keys.unexpected_keys)} of {folder}, so training would not "
        "continue from the saved model. Use the version of the script that saved it, or choose another --run-dir."
    )


@contextlib.contextmanager
def overridden(args: Any, values: Mapping[str, Any]) -> Iterator[None]:
    before = {name: getattr(args, name) for name in values}
    vars(args).update(values)
    try:
        yield
    finally:
        vars(args).update(before)


class HuggingFace(Framework):
    """A call of ``Trainer.train``, with the ``arguments`` that the script has passed.

    Attributes:
        result: The fields of what the call returns, once it has ended.
    """

    LENGTH = frozenset({"max_steps", "num_train_epochs"})

    def __init__(self, trainer: Any, arguments: Mapping[str, Any]) -> None:
        self.trainer = trainer
        self.arguments = dict(arguments)
        self.result: list[Any] = []
        self.running_loss = RunningLoss(trainer)

    @property
    def model(self) -> nn.Module:
        model: nn.Module | None = self.trainer.model
        return nn.Module() if model is None else model  # a search creates it for each trial

    @property
    def wrapper(self) -> nn.Module | None:
        wrapper: nn.Module | None = self.trainer.model_wrapped
        if wrapper is None or wrapper is self.model:
            return None
        return wrapper if self.model in wrapper.modules() else None  # the script may have replaced the model

    @property
    def optimizers(self) -> list[Optimizer]:
        optimizer = self.trainer.optimizer
        while "AcceleratedOptimizer" in class_names(optimizer):
            optimizer = optimizer.optimizer
        return [] if optimizer is None else [optimizer]

    @property
    def data(self) -> Any:
        return self.trainer.train_dataset

    def settings(self) -> dict[str, Any]:
        args = self.trainer.args
        names = [field.name for field in dataclasses.fields(args) if not INCIDENTAL.fullmatch(field.name)]
        trial = self.arguments.get("trial")
        settings = {name: getattr(args, name, None) for name in names}
        return settings | {"class": type(self.trainer).__name__, "trial": getattr(trial, "params", trial)}

    def first_choices(self) -> dict[str, Any]:
        checkpoint = self.arguments.get("resume_from_checkpoint")
        return {"checkpoint": os.fspath(checkpoint) if isinstance(checkpoint, os.PathLike) else checkpoint}

    def roots(self) -> dict[str, Any]:
        trainer = self.trainer
        callbacks = [each for each in trainer.callback_handler.callbacks if _integration_of(each) in LOCAL]
        return {
            "trainer": trainer,
            "args": trainer.args,
            "control": trainer.control,
            "optimizer": next(iter(self.optimizers), None),
            "scheduler": trainer.lr_scheduler,
            "scaler": trainer.accelerator.scaler,
            "compute_metrics": trainer.compute_metrics,
            "compute_loss_func": trainer.compute_loss_func,
            **named_callbacks(callbacks, PROGRESS_BARS),
        }

    def parts(self, value: Any) -> Mapping[Any, Any] | None:
        if "TensorBoardCallback" in class_names(value):
            return {"logging_dir": value.logging_dir} if "logging_dir" in vars(value) else {}
        if value is not self.trainer:
            return None
        return {name: part for name, part in vars(value).items() if not NOT_STATE.fullmatch(name)}

    def output_folders(self) -> list[str]:
        return [os.fspath(self.trainer.args.output_dir)]

    def tensorboard_writers(self) -> list[Any]:
        writers = [getattr(each, "tb_writer", None) for each in self.trainer.callback_handler.callbacks]
        return [each for each in writers if each is not None]

    def remote_loggers(self) -> list[str]:
        names = map(_integration_of, self.trainer.callback_handler.callbacks)
        return [name for name in names if name not in LOCAL]

    def save(self, folder: Path, is_finished: bool, has_all_tensors: bool) -> dict[str, Any]:
        trainer = self.trainer
        base = sys.modules["transformers.trainer"].Trainer
        is_extended = any(getattr(type(trainer), name) is not getattr(base, name) for name in LOADING_METHODS)
        has_own_files = (is_extended or not has_all_tensors) and not is_finished
        if has_own_files:
            self._save_own_files(folder)
        if trainer.args.process_index == 0:
            trainer.state.save_to_json(folder / STATE)
        summary = json.dumps(trainer.state.log_history[-1:] if is_finished else [])  # it has this rank's mean loss
        return {
            "has_own_files": has_own_files,
            "result": self.result,
            "summary": summary,
            "running_loss": self.running_loss.current,
        }

    def _save_own_files(self, folder: Path) -> None:
        trainer = self.trainer
        # The trainer writes into a subfolder of its own choice. A link makes that the folder itself.
        with contextlib.suppress(FileExistsError):
            (folder / f"checkpoint-{trainer.state.global_step}").symlink_to(".")
        with contextlib.ExitStack() as at_end:
            at_end.enter_context(overridden(trainer.args, WHILE_SAVING | {"output_dir": str(folder)}))
            at_end.enter_context(overridden(trainer.state, dataclasses.asdict(trainer.state)))
            at_end.enter_context(overridden(trainer, {"current_flos": trainer.current_flos}))
            trainer._save_checkpoint(trainer.model_wrapped, None)

    def restore(self, restored: Restored, rename: Callable[[str], str] = str) -> None:
        state = self.trainer.state
        saved = type(state).load_from_json(restored.files / STATE)
        if restored.is_first_format:
            for callback in self.trainer.callback_handler.callbacks:
                exported = saved.stateful_callbacks.get(type(callback).__name__)
                if isinstance(exported, dict):
                    vars(callback).update(exported.get("attributes", {}))
            return

        # Hooks may have changed the state since the trainer loaded it.
        kept = {"is_local_process_zero", "is_world_process_zero"}
        if not restored.is_finished:
            kept |= {"max_steps", "num_train_epochs"}
        vars(state).update({name: value for name, value in vars(saved).items() if name not in kept})
        state.best_model_checkpoint = state.best_model_checkpoint and rename(state.best_model_checkpoint)
        if restored.is_finished:
            state.log_history[-1:] = json.loads(restored.own["framework"]["summary"])
        self.result = restored.own["framework"]["result"]
        self.running_loss.restored = materialize(restored.own["framework"].get("running_loss"))


def _integration_of(callback: Any) -> str:
    """Return the name of the experiment tracker's callback that ``callback`` is an instance of, or ""."""
    kinds = (kind for kind in type(callback).__mro__ if kind.__module__.startswith("transformers.integrations"))
    return next((kind.__name__ for kind in kinds), "")
