"""Saves and resumes Lightning's ``Trainer``, from the package ``lightning`` or ``pytorch_lightning``."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch.utils._pytree import tree_map_only

from weft.errors import Incompatible
from weft.internals.ddp import lightning_recovery
from weft.scripts.ddp.recovery.checkpoints import Recovery
from weft.scripts.patching import Patches

FILE = "lightning.ckpt"
SHARDED_STRATEGIES = {"FSDPStrategy", "DeepSpeedStrategy", "ModelParallelStrategy"}


def train(recovery: Recovery, original: Callable[..., Any], trainer: Any, /, *args: Any, **kwargs: Any) -> None:
    """Run ``Trainer.fit``, from Weft's latest checkpoint if there is one."""
    if SHARDED_STRATEGIES & {kind.__name__ for kind in type(trainer.strategy).__mro__}:
        raise Incompatible(
            "--recover supports Lightning only with DDP. Remove it, and use --restarts with this strategy."
        )
    signature = inspect.signature(original)
    if "weights_only" not in signature.parameters:
        raise Incompatible("--recover needs Lightning 2.6 or later, which can load checkpoints safely. Upgrade it.")
    call = signature.bind(trainer, *args, **kwargs)
    package = sys.modules[original.__module__.partition(".trainer")[0]]
    lightning_recovery(package.__name__).require()

    with recovery.training() as checkpoint:

        class WeftRecovery(package.Callback):  # type: ignore[name-defined, misc]
            def on_train_start(self, trainer: Any, module: Any) -> None:
                if checkpoint is not None:
                    resume_epoch(trainer)

            def on_load_checkpoint(self, trainer: Any, module: Any, saved: dict[str, Any]) -> None:
                if checkpoint is not None and any(forgets_best(each, saved) for each in trainer.checkpoint_callbacks):
                    recovery.warn("ModelCheckpoint has a new folder, and forgets its best model. Set its dirpath")

            def on_train_batch_start(self, trainer: Any, module: Any, batch: Any, batch_idx: int) -> None:
                if batch_idx % trainer.accumulate_grad_batches == 0:
                    recovery.before_step(trainer.global_step, batch, partial(save, trainer))

        if checkpoint is not None:
            call.arguments.update(ckpt_path=checkpoint / FILE, weights_only=True)
        trainer.callbacks.insert(0, WeftRecovery())  # first, because the others run again for this batch after a resume
        try:
            original(*call.args, **call.kwargs)
        finally:
            trainer.callbacks = [each for each in trainer.callbacks if not isinstance(each, WeftRecovery)]
    recovery.after_training(trainer.lightning_module)


def save(trainer: Any, folder: Path) -> None:
    """Save the state from before the current batch was loaded. The script's own checkpoint plugins are bypassed."""
    checkpoint = trainer._checkpoint_connector.dump_checkpoint()
    if not trainer.is_global_zero:
        return
    loop = checkpoint["loops"]["fit_loop"]
    progress = loop["epoch_loop.batch_progress"]
    progress["total"]["ready"] -= 1
    progress["current"]["ready"] -= 1
    progress["is_last_batch"] = False
    loop["state_dict"].pop("combined_loader", None)  # a stateful loader has already passed the batch
    for name in ("hyper_parameters", "datamodule_hyper_parameters"):  # arbitrary objects, which the script passes again
        checkpoint.pop(name, None)
    for name in {"optimizer_states", "lr_schedulers"} & checkpoint.keys():  # a schedule may compute with NumPy
        checkpoint[name] = tree_map_only(np.generic, lambda number: number.item(), checkpoint[name])
    torch.save(checkpoint, folder / FILE)
    if unsafe := torch.serialization.get_unsafe_globals_in_checkpoint(folder / FILE):
        raise Incompatible(
            f"The script's checkpoints contain {', '.join(sorted(unsafe))}, but --recover loads them only with "
            "weights_only=True. Save plain data instead, or allow these with torch.serialization.add_safe_globals()."
        )


def forgets_best(callback: Any, saved: dict[str, Any]) -> bool:
    state = saved.get("callbacks", {}).get(callback.state_key, {})
    return bool(state.get("monitor") and state.get("best_model_path")) and state.get("dirpath") != callback.dirpath


def resume_epoch(trainer: Any) -> None:
    """Make the resumed epoch an ordinary one. Lightning would skip its start hooks and its plateau schedulers."""
    loop = trainer.fit_loop
    hooks = sys.modules[type(loop).__module__].call
    once = Patches()

    def start(original: Callable[[Any], None], fetcher: Any) -> None:
        once.undo()
        hooks._call_callback_hooks(trainer, "on_train_epoch_start")
        hooks._call_lightning_module_hook(trainer, "on_train_epoch_start")
        skip_trained_batches(trainer)
        original(fetcher)
        loop._restarting = loop.epoch_loop._restarting = False

    once.around(loop.epoch_loop, "on_run_start", start)


def skip_trained_batches(trainer: Any) -> None:
    """Move the loader to the middle of the resumed epoch. Lightning would start it over, and cut off its end."""
    loop = trainer.fit_loop
    for loader in loop._combined_loader.flattened:
        sys.modules[type(loop).__module__]._set_sampler_epoch(loader, loop.epoch_progress.current.processed)
    fetcher = iter(loop._data_fetcher)
    trained = loop.epoch_loop.batch_progress.current.completed
    for _ in range(trained):
        next(fetcher)
    fetcher.fetched -= trained  # Lightning adds them itself
