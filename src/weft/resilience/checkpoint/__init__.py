"""Checkpoints, stored as safetensors files with CRC32 checksums, and a JSON manifest that lists them.

Each checkpoint is a folder such as ``RUN/checkpoints/step-00000300``. docs/resume.md describes its files. ``writer``
divides the tensors between the processes, and ``stored_tensor`` reads any region of them back.

A checkpoint is written under a temporary name, fsynced and renamed (Pillai et al. 2014), so a crash at any moment
leaves the previous checkpoint intact. Loading verifies the checksums and names any corrupted tensor. Nothing is
unpickled.
"""

from weft.resilience.checkpoint.parameter_distance import Difference, largest_difference
from weft.resilience.checkpoint.same_model import check_same_model, describe_differences
from weft.resilience.checkpoint.state import Json, Slice, State, materialize
from weft.resilience.checkpoint.store import (
    LARGE_STATE,
    Checkpoint,
    commit,
    load,
    load_from,
    newest_good,
    read_manifest,
    save,
    verify,
    write_part,
)
from weft.resilience.checkpoint.stored_tensor import StoredTensor
from weft.resilience.checkpoint_folder import Manifest, Part, Saved, list_checkpoints, step_of
from weft.resilience.disk import check_writable, writing
from weft.resilience.publishing import begin

__all__ = [
    "LARGE_STATE",
    "Checkpoint",
    "Difference",
    "Json",
    "Manifest",
    "Part",
    "Saved",
    "Slice",
    "State",
    "StoredTensor",
    "begin",
    "check_same_model",
    "check_writable",
    "commit",
    "describe_differences",
    "largest_difference",
    "list_checkpoints",
    "load",
    "load_from",
    "materialize",
    "newest_good",
    "read_manifest",
    "save",
    "step_of",
    "verify",
    "write_part",
    "writing",
]
