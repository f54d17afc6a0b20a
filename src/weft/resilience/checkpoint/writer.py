"""Decides which files one process writes for a checkpoint or a snapshot, and writes them."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, Protocol

import msgspec
import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves

from weft.config import COMMON_PART
from weft.resilience.checkpoint.frozen_checksums import FrozenChecksums
from weft.resilience.checkpoint.parts import FileContent, slices_file, state_file
from weft.resilience.checkpoint.state import Slice, State, encode
from weft.resilience.checkpoint_folder import FROZEN, Part, Region, check_name
from weft.utils.digests import hex_digest

SLICES = "$slices"  # the entry of a process's parts that lists its slices of the common state
FILE_BYTES = 64 << 20  # replicas divide their slices into files of about this size or more
FILES_PER_WRITER = 4  # with more files than one host has replicas, more hosts can share a write to disk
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
    """Return ``state`` with tensors marked as slices, so that several ranks can divide the work of writing them.

    Args:
        names: The tensors to mark, along with those tied to them. Only dense, contiguous tensors qualify.
        prefix: The prefix of the slices' keys in the checkpoint.
        ranks: The ranks that hold identical copies of these tensors.
    """

    def identity(value: Any) -> object:
        if type(value) in (Tensor, torch.nn.Parameter) and value.layout is torch.strided and value.is_contiguous():
            return value.device, value.data_ptr(), value.dtype, value.shape
        return None

    slices = {}
    for name, value in state.items():
        if name in names and identity(value) is not None:
            slices[identity(value)] = Slice(f"{prefix}.{name}", value.shape, value, (0,) * value.dim(), ranks)
    return {name: slices.get(identity(value), value) for name, value in state.items()}


class PartWriter:
    """Writes the files of one process, and remembers which frozen tensors are stored already.

    Args:
        frozen: The names of the model's parameters that are not trained.

    Attributes:
        expected: The number of elements of each whole tensor that had a slice in the latest write.
        written: How many elements of each this process wrote then. Copies for further hosts do not count.
    """

    def __init__(self, frozen: Collection[str] = ()) -> None:
        self._frozen_names = set(frozen)
        self._checksums = FrozenChecksums()
        #: The latest file for each set of frozen tensors, and the checksums of those that have never changed since.
        self._stored: dict[str, tuple[Part, dict[str, list[int]]]] = {}
        self.expected: dict[str, int] = {}
        self.written: dict[str, int] = {}

    def write(
        self, parts: Mapping[str, State], destination: Destination, rank: int, hosts: Sequence[Sequence[int]] = ()
    ) -> list[Part]:
        """Write ``parts`` and this rank's share of the slices, and return their entries for the manifest.

        ``hosts`` lists the ranks that write to each store, if there are several. Each store gets one copy of a slice.
        """
        parts = dict(parts)
        slices = parts.pop(SLICES, [])
        self.expected = {each.key: math.prod(each.shape) for each in slices}
        self.written = {}
        if not slices and self._frozen_names and "model" in parts.get(COMMON_PART, ()):
            model = parts[COMMON_PART]["model"]
            # A quantized weight has entries such as weight.absmax.
            self._frozen_names |= {name for name in model if name.rpartition(".")[0] in self._frozen_names}
            model = as_slices(model, self._frozen_names, "model", [rank])
            parts[COMMON_PART] = {**parts[COMMON_PART], "model": model}
            slices = slices_in(model)

        entries = []
        for name, state in parts.items():
            check_name(name)
            entries.append(destination.add(*state_file(name, *encode(name, state))))

        # Replicas agree on the files without communication, and take turns in writing them.
        frozen_keys = {f"model.{name}" for name in self._frozen_names}
        for ranks, held in _by_replicas(slices, rank).items():
            writers, max_files = _choose_writers(ranks, rank, hosts)
            for is_frozen in (True, False):
                group = [each for each in held if (each.key in frozen_keys) == is_frozen]
                for file in _divide(group, max_files)[writers.index(rank) :: len(writers)]:
                    entries += self._write_slices(file, destination, is_frozen)
                    if ranks[0] in writers:
                        self.written |= {each.key: each.local.numel() for each in file}
        return entries

    def _write_slices(self, slices: list[Slice], destination: Destination, is_frozen: bool) -> Iterator[Part]:
        frozen = None
        if is_frozen and _nbytes(slices) >= MIN_FROZEN_BYTES:
            frozen, slices = self._write_frozen(slices, destination)
        name = ""
        if slices:
            name = f"slices-{slices[0].ranks[0]}-{_digest(_regions(slices))}"
            yield destination.add(*slices_file(name, slices))
        if frozen is not None:
            yield msgspec.structs.replace(frozen, patch=name)

    def _write_frozen(self, slices: list[Slice], destination: Destination) -> tuple[Part | None, list[Slice]]:
        """Store the unchanged ``slices`` in a file that is named after its content. Return it and the other slices."""
        group = _digest(_regions(slices))
        stored, stored_crc32 = self._stored.get(group, (None, {}))
        candidates = [each for each in slices if stored is None or each.key in stored_crc32]
        crc32 = self._checksums.of({each.key: each.local for each in candidates})
        changed = []
        if stored is not None:  # a frozen tensor may change, as an EMA teacher does
            crc32 = {key: value for key, value in crc32.items() if value == stored_crc32[key]}
            self._stored[group] = stored, crc32
            changed = [each for each in slices if each.key not in crc32]
            slices = [each for each in slices if each.key in crc32]
            if not slices:
                return None, changed
            if destination.has(stored):
                return stored, changed

        part, content = slices_file(FROZEN, slices, crc32)
        part = msgspec.structs.replace(part, name=f"{FROZEN}-{_digest(content.header)}")
        self._stored[group] = part, crc32
        if not destination.has(part):
            destination.add(part, content)
        return part, changed


def _choose_writers(ranks: Sequence[int], rank: int, hosts: Sequence[Sequence[int]]) -> tuple[Sequence[int], int]:
    """Return the replicas among ``ranks`` that share a store with ``rank``, and the limit on their number of files."""
    replicas = set(ranks)
    by_host = [[each for each in host if each in replicas] for host in hosts]
    writers = next((each for each in by_host if rank in each), ranks)
    max_writers = max(map(len, [writers, *by_host]))
    return writers, min(len(ranks), FILES_PER_WRITER * max_writers)


def _by_replicas(slices: Iterable[Slice], rank: int) -> dict[tuple[int, ...], list[Slice]]:
    """Group the slices that ``rank`` holds by all their holders, and sort each group by key."""
    groups: dict[tuple[int, ...], list[Slice]] = {}
    by_identity: dict[int, list[Slice]] = {}  # which avoids a pass over the ranks for each slice
    for each in sorted(slices, key=lambda each: each.key):
        if id(each.ranks) not in by_identity:
            by_identity[id(each.ranks)] = groups.setdefault(tuple(each.ranks), [])
        if each.local.numel():
            by_identity[id(each.ranks)].append(each)
    return {ranks: group for ranks, group in groups.items() if rank in ranks}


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


def _regions(slices: list[Slice]) -> dict[str, Region]:
    return {each.key: Region(each.key, each.offsets, tuple(each.local.shape)) for each in slices}


def _digest(value: object) -> str:
    return hex_digest(msgspec.json.encode(value), 16)
