"""Saves and resumes Lightning's ``Trainer``, from the package ``lightning`` or ``pytorch_lightning``."""

from __future__ import annotations

import copy
import csv
import os
import shutil
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from types import ModuleType
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils._pytree import tree_map_only

from weft.errors import Incompatible
from weft.internals.ddp import lightning_recovery
from weft.scripts.ddp.recovery import lightning_metrics
from weft.scripts.ddp.recovery.checkpoints import Restored
from weft.scripts.ddp.recovery.framework import Framework, class_names, named_callbacks
from weft.scripts.ddp.recovery.live_state import is_storable
from weft.scripts.ddp.recovery.recovery import Recovery
from weft.scripts.ddp.recovery.training_call import TrainingCall
from weft.user_code.patching import Patches
from weft.utils import python_versions

FILE = "lightning.ckpt"
TENSOR = "weft-tensor:"  # with an index, this stands in that file for a tensor that Weft stores
SHARDED_STRATEGIES = {"FSDPStrategy", "DeepSpeedStrategy", "ModelParallelStrategy"}
LOCAL_LOGGERS = {"CSVLogger", "TensorBoardLogger"}
#: The callbacks whose attributes are times or belong to one process.
STATELESS = ("ProgressBar", "Timer", "ThroughputMonitor", "SaveConfigCallback", "LearningRateFinder", "WeftRecovery")
#: The attributes of other callbacks that are a time, or that their hooks build again.
NOT_STATE = ("_last_time_checked", "momenta")
#: The options of a trainer that decide what it trains.
SETTINGS = (
    *("max_epochs", "min_epochs", "max_steps", "min_steps", "accumulate_grad_batches", "gradient_clip_val"),
    *("limit_train_batches", "val_check_interval", "check_val_every_n_epoch", "precision"),
)


def train(recovery: Recovery, original: Callable[..., Any], trainer: Any, /, *args: Any, **kwargs: Any) -> None:
    """Run ``Trainer.fit``, from Weft's latest checkpoint if there is one."""
    if SHARDED_STRATEGIES & class_names(trainer.strategy):
        raise Incompatible(
            "--recover supports Lightning only with DDP. Remove it, and use --restarts with this strategy."
        )
    signature = python_versions.signature(original)
    if "weights_only" not in signature.parameters:
        raise Incompatible("--recover needs Lightning 2.6 or later, which can load checkpoints safely. Upgrade it.")
    bound = signature.bind(trainer, *args, **kwargs)
    package = sys.modules[original.__module__.partition(".trainer")[0]]
    lightning_recovery(package.__name__).require()

    with TrainingCall(recovery, Lightning(trainer, bound.arguments, package)) as call:
        if call.is_repeated:
            reuse_folders(trainer, call.call.choices["versions"])
        if call.resumed is None:
            bound.arguments["ckpt_path"] = call.own_checkpoint(bound.arguments.get("ckpt_path"))
        else:
            bound.arguments["ckpt_path"] = call.resumed.files / FILE
            prepare_resume(trainer, call, call.resumed)
        callback = observe(trainer, call, package)
        trainer.callbacks.insert(0, callback)  # first, because the others run again for the saved batch
        try:
            original(*bound.args, **bound.kwargs)
        finally:
            trainer.callbacks = [each for each in trainer.callbacks if each is not callback]


def observe(trainer: Any, call: TrainingCall, package: ModuleType) -> Any:
    """Wrap the trainer's methods, and return a callback for the rest."""

    class WeftRecovery(package.Callback):  # type: ignore[name-defined, misc]
        def on_train_batch_start(self, trainer: Any, module: Any, batch: Any, batch_idx: int) -> None:
            call.draws.end()
            if batch_idx % trainer.accumulate_grad_batches == 0:
                call.before_step(trainer.global_step, batch)

        def on_before_backward(self, trainer: Any, module: Any, loss: Tensor) -> None:
            call.on_loss(loss)

    def run(original: Callable[[], None]) -> None:
        if not trainer.training:  # a hook validates
            return original()
        if call.resumed is None or not call.resumed.is_finished:
            original()
        call.finish(trainer.global_step)

    def after_setup(*args: Any, **kwargs: Any) -> None:
        once.undo()
        call.live.reset_baseline()  # setup() runs at every start, and may load data or choose this rank's shard

    def before_save(checkpoint: Any, filepath: Any, *args: Any, **kwargs: Any) -> None:
        call.outputs.before_write(filepath)

    def before_link(trainer: Any, filepath: str, linkpath: str) -> None:
        call.outputs.before_write(linkpath)

    patches = call.patches
    once = Patches()
    call.until_restored.callback(once.undo)
    once.before(trainer._checkpoint_connector, "_restore_modules_and_callbacks", after_setup)
    patches.around(trainer, "_run_stage", run)
    patches.before(trainer.fit_loop.epoch_loop, "advance", lambda fetcher: call.draws.begin())
    if call.is_lead:
        patches.before(trainer.strategy, "save_checkpoint", before_save)
        patches.before(trainer.strategy, "remove_checkpoint", call.outputs.before_change)
        for each in trainer.checkpoint_callbacks:
            if hasattr(each, "_link_checkpoint"):
                patches.before(each, "_link_checkpoint", before_link)
    return WeftRecovery()


def reuse_folders(trainer: Any, versions: list[Any]) -> None:
    """Continue in the log folders of the first start, instead of creating the next version."""
    for logger, version in zip(_local_loggers(trainer), versions, strict=False):
        if logger._version is None:
            logger._version = version
    for callback in trainer.callbacks:
        if "SaveConfigCallback" in class_names(callback):
            callback.overwrite = True


def prepare_resume(trainer: Any, call: TrainingCall, resumed: Restored) -> None:
    """Make the trainer load Weft's checkpoint, and go to the saved batch."""
    patches = Patches()
    call.until_restored.callback(patches.undo)

    def read_tensor(text: str) -> Any:
        if not text.startswith(TENSOR):
            return text
        return resumed.lead["framework"]["tensors"][int(text.removeprefix(TENSOR))].read()

    def load(original: Callable[..., Any], path: Any, *args: Any, **kwargs: Any) -> Any:
        if Path(path) != resumed.files / FILE:
            return original(path, *args, **kwargs)
        checkpoint = torch.load(path, "cpu", weights_only=True)
        return checkpoint if resumed.is_first_format else tree_map_only(str, read_tensor, checkpoint)

    def load_weights(original: Callable[..., None], checkpoint: Any, **kwargs: Any) -> None:
        original(checkpoint, strict=False)  # Weft checks the names, after it has added the masks of pruning

    patches.around(trainer.strategy, "load_checkpoint", load)
    if not resumed.is_first_format:
        patches.around(trainer.strategy, "load_model_state_dict", load_weights)
    for logger in trainer.loggers:  # hooks that run again have logged before
        patches.replace(logger, "log_metrics")
    for callback in trainer.callbacks:
        if "LearningRateFinder" in class_names(callback):  # the checkpoint has its result
            patches.replace(callback, "on_fit_start")
    if not resumed.is_finished:
        resume_epoch(trainer, call, resumed)


def resume_epoch(trainer: Any, call: TrainingCall, resumed: Restored) -> None:
    """Make the resumed epoch an ordinary one. Lightning would skip its start hooks and its plateau schedulers."""
    loop = trainer.fit_loop
    module = sys.modules[type(loop).__module__]
    once = Patches()
    call.until_restored.callback(once.undo)
    is_exact = not resumed.is_first_format and resumed.workers == trainer.world_size
    draws = resumed.own["draws"] if is_exact else {"starts": [], "batches": []}

    def start(original: Callable[[Any], None], fetcher: Any) -> None:
        once.undo()
        module.call._call_callback_hooks(trainer, "on_train_epoch_start")
        module.call._call_lightning_module_hook(trainer, "on_train_epoch_start")

        # Move the loader to the middle of the epoch. Lightning would start it over, and cut off its end.
        for loader in loop._combined_loader.flattened:
            module._set_sampler_epoch(loader, loop.epoch_progress.current.processed)
        call.draws.planned_starts.extend(draws["starts"])
        trained = loop.epoch_loop.batch_progress.current.completed
        iter(fetcher)
        for _ in range(trained):
            next(fetcher)
        fetcher.fetched -= trained  # Lightning adds them itself
        call.draws.planned_batches.extend(draws["batches"])

        original(fetcher)
        loop._restarting = loop.epoch_loop._restarting = False

    once.around(loop.epoch_loop, "on_run_start", start)


class Lightning(Framework):
    """A call of ``Trainer.fit``, with the ``arguments`` that the script has passed."""

    LENGTH = frozenset({"max_epochs", "min_epochs", "max_steps", "min_steps"})

    def __init__(self, trainer: Any, arguments: Mapping[str, Any], package: ModuleType) -> None:
        self.trainer = trainer
        self.arguments = dict(arguments)
        self.package = package

    @property
    def model(self) -> nn.Module:
        model: nn.Module = self.arguments["model"]
        return getattr(model, "_orig_mod", model)

    @property
    def optimizers(self) -> list[Optimizer]:
        return list(self.trainer.optimizers)

    @property
    def data(self) -> Any:
        return self.arguments.get("datamodule") or self.arguments.get("train_dataloaders")

    def settings(self) -> dict[str, Any]:
        settings = {name: getattr(self.trainer, name) for name in SETTINGS}
        for owner in (self.data, self.model):
            settings |= getattr(owner, "hparams_initial", {})
        return settings | {"class": type(self.model).__name__}

    def first_choices(self) -> dict[str, Any]:
        checkpoint = self.arguments.get("ckpt_path")
        versions = [copy.copy(logger).version for logger in _local_loggers(self.trainer)]  # reading it would fix it
        return {"checkpoint": checkpoint and os.fspath(checkpoint), "versions": versions}

    def roots(self) -> dict[str, Any]:
        trainer = self.trainer
        is_datamodule = isinstance(self.data, self.package.LightningDataModule)
        return {
            "trainer": trainer,
            "fit loop": trainer.fit_loop,
            "metrics": trainer._logger_connector,
            "logged": trainer.fit_loop.epoch_loop._results,
            "datamodule": self.data if is_datamodule else None,
            **{f"optimizer {number}": each for number, each in enumerate(self.optimizers)},
            **{f"scheduler {number}": each.scheduler for number, each in enumerate(trainer.lr_scheduler_configs)},
            **named_callbacks(trainer.callbacks, STATELESS),
        }

    def parts(self, value: Any) -> Mapping[Any, Any] | None:
        trainer = self.trainer
        if value is trainer:
            return {name: vars(value)[name] for name in ("should_stop", "accumulate_grad_batches")}
        if value is trainer.fit_loop:
            return {"_last_train_dl_reload_epoch": value._last_train_dl_reload_epoch}
        if isinstance(value, self.package.Callback | self.package.LightningDataModule):
            return {name: part for name, part in vars(value).items() if name not in NOT_STATE}
        return lightning_metrics.state_parts(value)

    def output_folders(self) -> list[str]:
        return [os.fspath(getattr(each, "dirpath", None) or "") for each in self.trainer.checkpoint_callbacks]

    def tensorboard_writers(self) -> list[Any]:
        return [each.experiment for each in self.trainer.loggers if "TensorBoardLogger" in class_names(each)]

    def remote_loggers(self) -> list[str]:
        ignored = {*LOCAL_LOGGERS, "DummyLogger"}
        return [type(each).__name__ for each in self.trainer.loggers if ignored.isdisjoint(class_names(each))]

    def _csv_writers(self) -> list[Any]:
        loggers = self.trainer.loggers if self.trainer.is_global_zero else []
        return [each.experiment for each in loggers if "CSVLogger" in class_names(each)]

    def save(self, folder: Path, is_finished: bool, has_all_tensors: bool) -> dict[str, Any]:
        """Save the state from before the current batch was loaded. The script's own checkpoint plugins are bypassed."""
        trainer = self.trainer
        checkpoint = trainer._checkpoint_connector.dump_checkpoint(weights_only=False)
        state = {"logged": lightning_metrics.describe(trainer)}
        if not trainer.is_global_zero:
            return state
        loop = checkpoint["loops"]["fit_loop"]
        if not is_finished:
            progress = loop["epoch_loop.batch_progress"]
            progress["total"]["ready"] -= 1
            progress["current"]["ready"] -= 1
            progress["is_last_batch"] = False
        loop["state_dict"].pop("combined_loader", None)  # a stateful loader has already passed the batch
        for name in list(checkpoint):
            if name.endswith(("hyper_parameters", "hparams_type")):  # arbitrary objects, which the script passes again
                del checkpoint[name]
        for number, writer in enumerate(self._csv_writers()):
            writer.save()
            if os.path.isfile(writer.metrics_file_path):
                shutil.copyfile(writer.metrics_file_path, folder / f"metrics-{number}.csv")
        return state | {"tensors": write_without_tensors(checkpoint, folder / FILE)}

    def restore(self, restored: Restored, rename: Callable[[str], str] = str) -> None:
        if restored.is_first_format:
            return
        lightning_metrics.recreate(self.trainer, self.package, restored.own["framework"]["logged"])
        for number, writer in enumerate(self._csv_writers()):
            saved = restored.files / f"metrics-{number}.csv"
            if saved.exists():
                shutil.copyfile(saved, writer.metrics_file_path)
                with saved.open(newline="") as file:
                    writer.metrics_keys = next(csv.reader(file))
        if restored.is_finished:  # another fit() of this trainer is no resume
            loop = self.trainer.fit_loop
            for each in (loop, loop.epoch_loop, loop.epoch_loop.val_loop):
                each.on_iteration_done()


def write_without_tensors(checkpoint: dict[str, Any], file: Path) -> list[Tensor]:
    """Write a checkpoint of Lightning, and return its tensors instead. Weft stores most of them anyway."""
    tensors = []

    def extract(value: Any) -> Any:
        if isinstance(value, np.generic):  # a schedule may compute with NumPy
            return value.item()
        if not is_storable(value):
            return value
        tensors.append(value)
        return f"{TENSOR}{len(tensors) - 1}"

    torch.save(tree_map_only((Tensor, np.generic), extract, checkpoint), file)
    if unsafe := torch.serialization.get_unsafe_globals_in_checkpoint(file):
        raise Incompatible(
            f"The script's checkpoints contain {', '.join(sorted(unsafe))}, but --recover loads them only with "
            "weights_only=True. Save plain data instead, or allow these with torch.serialization.add_safe_globals()."
        )
    return tensors


def _local_loggers(trainer: Any) -> list[Any]:
    return [each for each in trainer.loggers if LOCAL_LOGGERS & class_names(each)]
