"""What the sweep's fork server imports once for all runs."""

import gc
from importlib.util import find_spec

import peft
import torch.distributed.fsdp
import torch.distributed.pipelining  # noqa: F401
import transformers.models.llama.modeling_llama  # noqa: F401
from tests.architectures import task  # noqa: F401

import weft.patterns.model_parallel.preflight.learn
import weft.patterns.model_parallel.worker
import weft.runtime.equivalence.comparison
import weft.runtime.equivalence.recorded_steps  # noqa: F401

# peft imports this for its first adapter if bitsandbytes is installed, which takes seconds.
if find_spec("bitsandbytes"):
    import peft.tuners.lora.bnb  # noqa: F401

gc.freeze()  # otherwise a full collection costs each forked process most of a second
