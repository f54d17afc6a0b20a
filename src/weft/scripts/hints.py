"""Hints for errors that are common on several workers, and Weft's equivalents of Accelerate and Fabric calls."""

from __future__ import annotations

import contextlib
import re
import sys
import traceback
from collections.abc import Iterable
from pathlib import Path

from weft.utils.tracebacks import PACKAGE

LIBRARIES = (str(PACKAGE), str(Path(contextlib.__file__).parent) + "/", "<frozen ")
DECIDE_TOGETHER = (
    "All workers must take the same path through a script, except for printing and writing files. Use run.mean, "
    "run.save and prepared loaders outside `if run.is_main:`. If a branch depends on a loss or a clock, decide it "
    "together with `if run.any(condition): break`."
)
NOT_SHARDED = "Or use --pattern allreduce."
#: Keyed by a regular expression that matches the error.
HINTS = {
    r"^(EOFError|FileNotFoundError|UnpicklingError)|PytorchStreamReader": (
        "If worker 0 writes this file, call run.barrier() before the others read it."
    ),
    r"env:// rendezvous|default process group|^KeyError: '(LOCAL_RANK|RANK|WORLD_SIZE)'": (
        "Weft connects the workers itself. Remove init_process_group, DistributedDataParallel and "
        "DistributedSampler, and use run.rank, run.device and run.mean."
    ),
    r"FSDP does not support deepcopy|pickle.*FSDP": (
        "A sharded model cannot be copied or pickled. Use its state_dict(), or copy it before run.prepare. "
        f"{NOT_SHARDED}"
    ),
    r"mixed torch.Tensor and DTensor": (
        "Outside model(...), the parameters of a sharded model are shards. Read them with model.state_dict(), or "
        f"with p.full_tensor() in a loss. {NOT_SHARDED}"
    ),
    r"storage of size 0": (
        "A sharded model frees its parameters after one backward pass, so it does not support higher-order "
        "gradients. Use --pattern allreduce."
    ),
}


#: Attributes of Accelerate and Lightning Fabric, and what replaces them.
REPLACEMENTS = {
    "backward": "loss.backward(). If they accumulated k batches for you, write (loss / k).backward()",
    "accumulate": "(loss / k).backward() for each batch, and step the optimizer and the scheduler after every k-th",
    "autocast": "torch.autocast, and a torch.amp.GradScaler for float16",
    "clip_grad_norm_ clip_gradients": (
        "torch.nn.utils.clip_grad_norm_, after scaler.unscale_() if there is a GradScaler"
    ),
    "gather_for_metrics": "run.gather",
    "all_gather": "run.gather. It concatenates along dimension 0 instead of stacking, and passes no gradient",
    "reduce all_reduce": "run.sum or run.mean. Accelerate's default is the sum, and Fabric's the mean",
    "is_main_process is_global_zero": "run.is_main",
    "is_local_main_process": "run.is_main, which is true on one worker of the whole run and not on one per host",
    "num_processes world_size": (
        "run.workers, but remove it from batch sizes, learning rates and schedule lengths: Weft keeps the batch size "
        "global and steps a scheduler once per call"
    ),
    "process_index global_rank": "run.rank",
    "wait_for_everyone": "run.barrier",
    "main_process_first rank_zero_first": "run.main_first",
    "no_backward_sync": "run.no_sync(enabled), without the model",
    "unwrap_model get_state_dict": "the model itself, and its state_dict()",
    "save_state": "run.save(), without a path",
    "load_state": "run.load()",
    "log_dict": "run.log",
    "setup setup_dataloaders register_for_checkpointing": "run.prepare. A loader's batch_size is that of all workers",
    "launch init_trackers end_training": "nothing: Weft does not need this call",
}


def replacement_for(attribute: str) -> str:
    return next((here for names, here in REPLACEMENTS.items() if attribute in names.split()), "")


def hint_for(error: BaseException) -> str:
    """Return a remedy for ``error``, or "" if there is none."""
    detail = f"{type(error).__name__}: {error}"
    return next((hint for sign, hint in HINTS.items() if re.search(sign, detail, re.IGNORECASE)), "")


def is_script_file(filename: str) -> bool:
    torch_folder = tuple(getattr(sys.modules.get("torch"), "__path__", ()))
    return not filename.startswith(LIBRARIES) and "-packages/" not in filename and not filename.startswith(torch_folder)


def line_of_script(stack: Iterable[traceback.FrameSummary]) -> str:
    """Return the innermost script frame as "train.py:12", or "" if the stack has only library frames."""
    frames = [frame for frame in stack if is_script_file(frame.filename)]
    return f"{Path(frames[-1].filename).name}:{frames[-1].lineno}" if frames else ""
