"""The checkpoints of one call of a framework's training method.

They are ordinary checkpoints with one part per worker, and with the framework's files inside worker 0's part. Format 1,
which is only read, is a folder of the framework's files, with each worker's random state next to them.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgspec
import torch
from safetensors.torch import load_file
from torch import Tensor, nn

from weft.comm.link import Link, all_gather_object
from weft.engine.inspection.fingerprints import fingerprint, sampled, short_digest
from weft.errors import CheckpointError
from weft.resilience import checkpoint
from weft.resilience.checkpoint.state import Slice, decode_with, encode
from weft.resilience.checkpoint.store import save_jointly
from weft.resilience.checkpoint.writer import SLICES, PartWriter
from weft.resilience.deletion import Incomplete, delete_checkpoint
from weft.resilience.inventory import FRAMEWORK_MANIFEST
from weft.storage.bounded_json import decode_json

SCRATCH = "partial-files"  # the folder in which the framework writes and reads its files
LAZY = ("model", "optimizers", "attributes", "framework", "files")  # the keys of a part that may be large


class FirstFormat(msgspec.Struct, frozen=True):
    step: int
    workers: int
    command: list[str]


@dataclass(frozen=True)
class Restored:
    """A checkpoint that a call resumes from.

    Attributes:
        files: The folder that holds the framework's files.
        own: This worker's state, or that of worker 0 if the number of workers has changed.
        lead: Worker 0's state.
    """

    step: int
    workers: int
    files: Path
    own: dict[str, Any]
    lead: dict[str, Any] = field(default_factory=dict)
    meta: dict[str, Any] = field(default_factory=dict)

    @property
    def is_finished(self) -> bool:
        return bool(self.meta.get("is_finished"))

    @property
    def is_first_format(self) -> bool:
        return not self.meta


class Checkpoints:
    """The checkpoints in ``folder``. All workers call ``save`` and ``load`` together."""

    def __init__(self, folder: Path, link: Link, keep: int) -> None:
        self.folder = folder
        self.link = link
        self.keep = keep
        self.scratch = folder / SCRATCH
        self.latest = ""  # on worker 0, the name of the checkpoint that was saved last
        self._writer: PartWriter | None = None

    def save(self, step: int, state: dict[str, Any], meta: dict[str, Any], frozen: Collection[str]) -> list[str]:
        """Save ``state`` and the files in ``scratch``. Return the outcomes of deleting older checkpoints.

        The entries ``frozen`` of ``state["model"]`` are stored only once while they do not change.
        """
        self._writer = self._writer or PartWriter(frozen)
        self._wait()
        if self.link.rank == 0:
            files = {str(path.relative_to(self.scratch)): path for path in self.scratch.rglob("*") if path.is_file()}
            state = state | {"files": {name: _mapped(path) for name, path in files.items()}}
        name = f"worker-{self.link.rank}"
        tree, tensors = encode(name, state)
        slices = self._common_slices(tensors)
        own_part = decode_with(tree, lambda node: slices.get(node["$tensor"], tensors[node["$tensor"]]))
        known = {"step": step, "world": self.link.world, "meta": meta, "keep": self.keep}
        parts = {name: own_part, SLICES: list(slices.values())}
        saved = save_jointly(self.folder, parts, self.link, known, self._writer, share_outcome=True)
        if saved is None:
            return []
        self.latest = saved.path.name
        return list(saved.deletions)

    def _common_slices(self, tensors: dict[str, Tensor]) -> dict[str, Slice]:
        """Return the tensors that are equal on all workers, which are stored once."""
        candidates = {name: each for name, each in tensors.items() if each.numel() and each.is_contiguous()}
        digests = {name: _digest(each) if self.link.world > 1 else "" for name, each in candidates.items()}
        first = all_gather_object(self.link, None if self.link.rank else digests)[0]
        differs = torch.tensor([0, *(digests.get(name) != first[name] for name in first)], device="cpu")
        self.link.all_reduce([differs], op="max")
        ranks = tuple(range(self.link.world))
        common = {name: tensors[name].detach() for name, flag in zip(first, differs[1:], strict=True) if not flag}
        return {name: Slice(name, each.shape, each, (0,) * each.dim(), ranks) for name, each in common.items()}

    def newest(self, is_usable: Callable[[dict[str, Any]], bool], on_damage: Callable[[str], None]) -> str:
        """Return the name of the newest intact checkpoint whose metadata ``is_usable`` accepts, or ""."""
        for path in reversed(checkpoint.list_checkpoints(self.folder)):
            if (path / FRAMEWORK_MANIFEST).exists():
                return path.name
            if problems := checkpoint.verify(path):
                on_damage(problems[0])
            elif is_usable(checkpoint.read_manifest(path).meta):
                return path.name
        return ""

    def load(self, name: str) -> Restored:
        path = self.folder / name
        rank = self.link.rank
        if (path / FRAMEWORK_MANIFEST).exists():
            manifest = read_first_format(path)
            random = load_file(path / f"weft-{rank if manifest.workers == self.link.world else 0}.safetensors")
            return Restored(manifest.step, manifest.workers, path, {"random": random, "batch": random["batch"].item()})

        part_name = f"worker-{rank if checkpoint.read_manifest(path).world == self.link.world else 0}"
        loaded = checkpoint.load(path, only={part_name, "worker-0"}, lazy=LAZY)
        lead = loaded.parts["worker-0"]
        self.clear_scratch()
        if rank == 0:
            for relative, content in lead["files"].items():
                file = self.scratch / relative
                if not file.resolve().is_relative_to(self.scratch.resolve()):
                    raise CheckpointError(
                        f"{path} names a file outside its folder: {relative!r}. Delete the checkpoint."
                    )
                file.parent.mkdir(parents=True, exist_ok=True)
                content.read().numpy().tofile(file)
        self._wait()
        return Restored(loaded.step, loaded.world, self.scratch, loaded.parts[part_name], lead, loaded.meta)

    def clear_scratch(self) -> None:
        self._wait()  # another worker may still be reading it
        if self.link.rank == 0:
            delete_checkpoint(self.scratch, Incomplete())
            self.scratch.mkdir(exist_ok=True)
        self._wait()

    def _wait(self) -> None:
        all_gather_object(self.link, None)


def holds_result(folder: Path, settings: dict[str, str]) -> bool:
    """Return True if ``folder`` has the final checkpoint of a call with these settings."""
    for path in checkpoint.list_checkpoints(folder):
        with contextlib.suppress(CheckpointError):  # it is damaged, or in format 1
            meta = checkpoint.read_manifest(path).meta
            if meta.get("is_finished") and meta.get("settings") == short_digest(settings):
                return True
    return False


def read_first_format(path: Path) -> FirstFormat:
    try:
        return decode_json((path / FRAMEWORK_MANIFEST).read_bytes(), FirstFormat)
    except (OSError, msgspec.MsgspecError) as error:
        raise CheckpointError(
            f"Cannot read {path / FRAMEWORK_MANIFEST}: {error}. Delete its folder to resume from an earlier checkpoint."
        ) from None


def _digest(tensor: Tensor) -> str:
    """Return a fingerprint, of only a sample for a frozen parameter. These may be far larger than what is trained."""
    is_frozen = isinstance(tensor, nn.Parameter) and not tensor.requires_grad
    return fingerprint(sampled(tensor) if is_frozen else tensor)


def _mapped(file: Path) -> Tensor:
    size = file.stat().st_size
    if not size:
        return torch.empty(0, dtype=torch.uint8, device="cpu")
    return torch.from_file(str(file), shared=False, size=size, dtype=torch.uint8, device="cpu")
