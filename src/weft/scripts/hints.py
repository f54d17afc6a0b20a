"""What to do about errors of torch or Python that a script meets only among several workers."""

from __future__ import annotations

import re

NOT_SHARDED = "Or use --pattern allreduce."
#: By what the error says.
HINTS = {
    r"^(EOFError|FileNotFoundError|UnpicklingError)|PytorchStreamReader": "If worker 0 writes this file, call run.barrier() before the others read it.",
    r"env:// rendezvous|default process group|^KeyError: '(LOCAL_RANK|RANK|WORLD_SIZE)'": (
        "Weft joins the workers itself: leave out init_process_group, DistributedDataParallel and DistributedSampler, and write run.rank, run.device and run.mean."
    ),
    r"FSDP does not support deepcopy|pickle.*FSDP": f"A sharded model cannot be copied or pickled: take its state_dict(), or copy it before run.prepare. {NOT_SHARDED}",
    r"mixed torch.Tensor and DTensor": (
        f"Outside of model(...) the parameters of a sharded model are in parts: read them by model.state_dict(), or in a loss by p.full_tensor(). {NOT_SHARDED}"
    ),
    r"storage of size 0": "A sharded model frees its parameters after one backward, so it has no gradients of gradients: use --pattern allreduce.",
}


def hint_for(error: BaseException) -> str:
    """Empty if there is none."""
    said = f"{type(error).__name__}: {error}"
    return next((hint for sign, hint in HINTS.items() if re.search(sign, said, re.IGNORECASE)), "")
