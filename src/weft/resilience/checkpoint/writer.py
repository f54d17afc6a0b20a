"""Decides which files one process writes for a checkpoint or a snapshot, and writes them."""

from __future__ import annotations

import hashlib
import math
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, Protocol

import msgspec
import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves

from weft.config import COMMON_PART
from weft.errors import CheckpointError
from weft.resilience.checkpoint.frozen_checksums import FrozenChecksums
from weft.resilience.checkpoint.parts import FileContent, describe_file
from weft.resilience.checkpoint.state import Slice, State, encode
from weft.resilience.checkpoint_folder import FROZEN, Part, Region, check_name

SLICES = "$slices"  # the entry of a process's parts that lists its slices of the common state
FILE_BYTES = 64 << 20  # replicas divide their slices into files of about this size or more
MIN_FROZEN_BYTES = 64 << 10  # less than this is not worth a file of its own


class Destination(Protocol):
    """A checkpoint or snapshot that is being written."""

    def has(self, part: Part) -> bool:
        """Return True if an earlier save has stored this file of frozen tensors."""

    def add(self, part: Part, content: FileContent, /) -> Part:
        """Write a file, and return its entry for the manifest."""


def slices_in(state: State) -> list[Slice]:
    return list({each.key: each for each in tree_leaves(state) if isinstance(each, Slice)}.values())


def as_slices(state: Mapping[str, Any], names: Collection[str], prefix: str, ranks: Sequence[int]) -> dict[str, Any]:
    """Return ``state`` with the dense tensors ``names``, and those tied to them, as slices that ``ranks`` all hold."""

    def identity(value: Any) -> object:
        if type(value) in (Tensor, torch.nn.Parameter) and value.layout is torch.strided and value.is_contiguous():
            return value.device, value.data_ptr(), value.dtype, value.shape
        return None

    slices = {}
    for name, value in state.items():
        if name in names and identity(value) is not None:
            slices[identity(value)] = Slice(f"{prefix}.{name}", value.shape, value, (0,) * value.dim(), tuple(ranks))
    return {name: slices.get(identity(value), value) for name, value in state.items()}


class PartWriter:
    """Writes the files of one process, and remembers which frozen tensors are stored already.

    Args:
        frozen: The names of the model's parameters that are not trained.
    """

    def __init__(self, frozen: Collection[str] = ()) -> None:
        self._frozen_names = set(frozen)
        self._checksums = FrozenChecksums()
        self._stored: dict[str, Part] = {}  # the latest file for each set of frozen tensors

    def write(
        self, parts: Mapping[str, State], destination: Destination, rank: int, neighbors: Collection[int] = ()
    ) -> list[Part]:
        """Write ``parts`` and this rank's share of the slices, and return their entries for the manifest.

        ``neighbors`` are the ranks that write to the same store, if not all do. Each store gets one copy of a slice.
        """
        parts = dict(parts)
        slices = parts.pop(SLICES, [])
        if not slices and self._frozen_names and "model" in parts.get(COMMON_PART, ()):
            model = parts[COMMON_PART]["model"]
            # A quantized weight has entries such as weight.absmax.
            self._frozen_names |= {name for name in model if name.rpartition(".")[0] in self._frozen_names}
            model = as_slices(model, self._frozen_names, "model", [rank])
            parts[COMMON_PART] = {**parts[COMMON_PART], "model": model}
            slices = slices_in(model)

        written = []
        for name, state in parts.items():
            check_name(name)
            written.append(destination.add(*describe_file(name, *encode(name, state))))

        # Replicas agree on the files without communication, and take turns in writing them.
        frozen_keys = {f"model.{name}" for name in self._frozen_names}
        groups: dict[tuple[tuple[int, ...], bool], list[Slice]] = {}
        for each in sorted(slices, key=lambda each: each.key):
            if rank in each.ranks and each.local.numel():
                groups.setdefault((each.ranks, each.key in frozen_keys), []).append(each)
        for (ranks, is_frozen), group in groups.items():
            writers = [each for each in ranks if not neighbors or each in neighbors]
            for file in _divide(group, len(ranks))[writers.index(rank) :: len(writers)]:
                written += self._write_slices(file, destination, is_frozen)
        return written

    def _write_slices(self, slices: list[Slice], destination: Destination, is_frozen: bool) -> Iterator[Part]:
        if is_frozen and _nbytes(slices) >= MIN_FROZEN_BYTES:
            frozen = self._write_frozen(slices, destination)
            if frozen is not None:
                yield frozen
                slices = [each for each in slices if each.key not in frozen.slices]
        if slices:
            regions = _regions(slices)
            name = f"slices-{slices[0].ranks[0]}-{_digest(regions)}"
            yield destination.add(*describe_file(name, None, _tensors(slices), slices=regions))

    def _write_frozen(self, slices: list[Slice], destination: Destination) -> Part | None:
        """Store those of ``slices`` that have not changed in a file that is named after its content."""
        crc32 = self._checksums.of(_tensors(slices))
        group = _digest(_regions(slices))
        stored = self._stored.get(group)
        if stored is not None:  # a frozen tensor may change, as an EMA teacher does
            slices = [each for each in slices if crc32[each.key] == stored.crc32.get(each.key)]
            if not slices:
                return None
            if destination.has(stored):
                return msgspec.structs.replace(stored, slices=_regions(slices))

        crc32 = {each.key: crc32[each.key] for each in slices}
        part, content = describe_file(FROZEN, None, _tensors(slices), slices=_regions(slices), crc32=crc32)
        part = self._stored[group] = msgspec.structs.replace(part, name=f"{FROZEN}-{_digest(part)}")
        return part if destination.has(part) else destination.add(part, content)


def merge_parts(written: Iterable[Part], slices: Iterable[Slice]) -> list[Part]:
    """Return the entries of all processes without the copies on other hosts, and check that ``slices`` are covered."""
    parts = list({part.name: part for part in written}.values())
    stored = Counter[str]()
    for region in {region for part in parts for region in part.slices.values()}:
        stored[region.key] += math.prod(region.sizes)
    for each in slices:
        if stored[each.key] != math.prod(each.shape):
            raise CheckpointError(
                f"Cannot save {each.key}, because the workers wrote {stored[each.key]} of its {math.prod(each.shape)} "
                "elements. Make sure that the model and the optimizer have the same tensors on every worker."
            )
    return parts


def _divide(slices: list[Slice], most: int) -> list[list[Slice]]:
    """Divide ``slices`` into up to ``most`` files of similar size."""
    total = _nbytes(slices)
    count = min(most, math.ceil(total / FILE_BYTES))
    files: dict[int, list[Slice]] = {}
    position = 0
    for each in slices:
        files.setdefault(position * count // total, []).append(each)
        position += each.local.nbytes
    return list(files.values())


def _nbytes(slices: list[Slice]) -> int:
    return sum(each.local.nbytes for each in slices)


def _tensors(slices: list[Slice]) -> dict[str, Tensor]:
    return {each.key: each.local for each in slices}


def _regions(slices: list[Slice]) -> dict[str, Region]:
    return {each.key: Region(each.key, each.offsets, tuple(each.local.shape)) for each in slices}


def _digest(value: object) -> str:
    return hashlib.sha256(msgspec.json.encode(value)).hexdigest()[:16]
