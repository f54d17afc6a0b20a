"""Saves and resumes the ``Trainer`` of Hugging Face Transformers, and its subclasses such as those of TRL."""

from __future__ import annotations

import contextlib
import copy
import inspect
import os
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import torch

from weft.errors import Incompatible
from weft.internals.ddp import TRAINER_RECOVERY
from weft.scripts.ddp.recovery.checkpoints import Recovery
from weft.scripts.patching import Patches

#: The arguments that keep a save complete, and away from the script's own checkpoints and repositories.
WHILE_SAVING = {
    "save_strategy": "no",
    "save_total_limit": None,
    "save_only_model": False,
    "save_on_each_node": False,
    "push_to_hub": False,
}


def train(recovery: Recovery, original: Callable[..., Any], trainer: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Run ``Trainer.train``, from Weft's latest checkpoint if there is one."""
    TRAINER_RECOVERY.require()
    if trainer.is_fsdp_enabled or trainer.is_deepspeed_enabled:
        raise Incompatible(
            "--recover supports Trainer only with DDP. Remove it, and use --restarts with FSDP or DeepSpeed."
        )
    call = inspect.signature(original).bind(trainer, *args, **kwargs)

    # A callback sees neither the batch nor the trainer, and can save only among the script's own checkpoints.
    def before_micro_batch(model: Any, inputs: Any, *args: Any, **kwargs: Any) -> None:
        recovery.before_step(trainer.state.global_step, inputs, partial(save, trainer, model))

    def load_safely(load: Callable[..., Any], f: Any, *args: Any, **kwargs: Any) -> Any:
        if isinstance(f, str | os.PathLike) and Path(f).is_relative_to(recovery.root):
            kwargs["weights_only"] = True
        return load(f, *args, **kwargs)

    with recovery.training() as checkpoint, contextlib.ExitStack() as at_end:
        patches = Patches()
        at_end.callback(patches.undo)
        patches.before(trainer, "training_step", before_micro_batch)
        if checkpoint is not None:
            patches.around(torch, "load", load_safely)
            call.arguments["resume_from_checkpoint"] = str(checkpoint)
            at_end.enter_context(restoring_callbacks(trainer.args))
        result = original(*call.args, **call.kwargs)
    recovery.after_training(trainer.model)
    return result


@contextlib.contextmanager
def restoring_callbacks(args: Any) -> Iterator[None]:
    """Make the trainer restore the state of its callbacks, such as the patience of early stopping."""
    before, args.restore_callback_states_from_checkpoint = args.restore_callback_states_from_checkpoint, True
    try:
        yield
    finally:
        args.restore_callback_states_from_checkpoint = before


def save(trainer: Any, model: Any, folder: Path) -> None:
    args = trainer.args
    trainer.args = copy.copy(args)
    vars(trainer.args).update(WHILE_SAVING, output_dir=str(folder))
    # The trainer writes into a subfolder of its own choice. A link makes that the folder itself.
    with contextlib.suppress(FileExistsError):
        (folder / f"checkpoint-{trainer.state.global_step}").symlink_to(".")
    try:
        trainer._save_checkpoint(model, None)
    finally:
        trainer.args = args
