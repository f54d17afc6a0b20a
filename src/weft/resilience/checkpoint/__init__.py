"""Checkpoints: one safetensors file per process, and a JSON manifest with CRC32 checksums of everything written.

    RUN/checkpoints/step-00000300/manifest.json            step, world, meta, the state's tree, all checksums
                                  worker-0.safetensors     the tensors, which any safetensors reader can open

A checkpoint is written under a temporary name, fsynced and renamed (Pillai et al. 2014), so a kill at any moment leaves
the previous one intact. Unlike torch.load and safetensors, loading detects a flipped byte and names its tensor. This
costs one CRC32 pass (about 4 GB/s). Contiguous CPU tensors are not copied, and nothing is unpickled.
"""

from weft.resilience.checkpoint.disk import check_writable, writing
from weft.resilience.checkpoint.parameter_distance import Difference, largest_difference
from weft.resilience.checkpoint.parts import Part
from weft.resilience.checkpoint.same_model import check_same_model, describe_differences
from weft.resilience.checkpoint.state import Json, State
from weft.resilience.checkpoint.store import (
    Checkpoint,
    Manifest,
    Saved,
    begin,
    commit,
    list_checkpoints,
    load,
    newest_good,
    read_manifest,
    save,
    step_of,
    verify,
    write_part,
)

__all__ = [
    "Checkpoint",
    "Difference",
    "Json",
    "Manifest",
    "Part",
    "Saved",
    "State",
    "begin",
    "check_same_model",
    "check_writable",
    "commit",
    "describe_differences",
    "largest_difference",
    "list_checkpoints",
    "load",
    "newest_good",
    "read_manifest",
    "save",
    "step_of",
    "verify",
    "write_part",
    "writing",
]
