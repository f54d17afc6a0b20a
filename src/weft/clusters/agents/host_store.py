"""How a worker reads the state that it resumes from: directly if its host has a file, or else through its keeper."""

from __future__ import annotations

import zlib
from functools import cached_property
from pathlib import Path

import msgspec

from weft.clusters.gateway import Call, shared_client
from weft.errors import DamagedCheckpoint, PeerLost
from weft.resilience.checkpoint_files import PartReader
from weft.resilience.checkpoint_folder import Manifest, Part
from weft.resilience.checkpoint_header import without_checksums
from weft.storage.stores import FileStore, Store

READ_BYTES = 8 << 20


class Copy(msgspec.Struct, frozen=True):
    """A file on this host that should have the same tensors as the checkpoint's file ``part``."""

    path: str
    part: Part


class HostView(msgspec.Struct, frozen=True):
    """A keeper's description of a checkpoint or snapshot, which all workers of its host read from one file."""

    source: str
    manifest: Manifest
    paths: dict[str, str]  # of the files that this host can open
    gateway: str  # the keeper's socket, which serves the other files
    copies: dict[str, Copy]  # of some other files, which may be damaged or be deleted at any time


class HostStore(Store):
    """The files of the checkpoint or snapshot ``path``, for the process ``member``. A lost host raises PeerLost."""

    received_bytes = 0  # by this process, for which that counts as progress

    def __init__(self, launcher: Call, member: int, path: str) -> None:
        try:
            data = Path(launcher("locate", member=member, path=path)).read_bytes()
        except OSError as error:
            raise PeerLost(f"Cannot find the state to restart from: {error.strerror}.") from error
        self._view = msgspec.json.decode(data, type=HostView)
        self._local = FileStore(self._view.paths.__getitem__)
        self._remote = KeeperStore(self._view)
        self.manifest = self._view.manifest
        copies = self._view.copies
        self._copies = {
            part.file: CopyReader(copies[part.file], part, self._remote)
            for part in self.manifest.parts
            if part.file in copies
        }

    def is_local(self, name: str) -> bool:
        return name in self._view.paths

    def read_some(self, name: str, offset: int, buffer: memoryview) -> int:
        if self.is_local(name):
            return self._local.read_some(name, offset, buffer)
        if copy := self._copies.get(name):
            try:
                return copy.read_some(offset, buffer)
            except DamagedCheckpoint:
                self._copies.pop(name, None)
        return self._remote.read_some(name, offset, buffer)


class KeeperStore(Store):
    """The files that this host's keeper fetches from other hosts."""

    def __init__(self, view: HostView) -> None:
        self._view = view

    def read_some(self, name: str, offset: int, buffer: memoryview) -> int:
        count = min(len(buffer), READ_BYTES)
        try:
            keeper = shared_client(self._view.gateway)
            data = keeper("read", source=self._view.source, file=name, offset=offset, count=count)
        except ConnectionError as error:
            raise PeerLost(f"The process that fetches {name} for this host has ended.") from error
        buffer[: len(data)] = data
        HostStore.received_bytes += len(data)
        return len(data)


class CopyReader(PartReader):
    """Reads the file ``original`` from a copy, and verifies every piece. A difference raises DamagedCheckpoint.

    Either file may belong to a snapshot, whose headers lack the checksums.
    """

    def __init__(self, copy: Copy, original: Part, remote: Store) -> None:
        super().__init__(FileStore(lambda _: copy.path), copy.part, Path(copy.path))
        self._original = original
        self._remote = remote

    @cached_property
    def header(self) -> bytes:
        try:
            return PartReader(self.store, self.part, self.path).header
        except DamagedCheckpoint:
            return PartReader(self._remote, self.part, self.path).header

    def read_some(self, offset: int, buffer: memoryview) -> int:
        """Read like ``Store.read_some``, but not beyond the end of the header or of a tensor."""
        header = self.header
        if offset < len(header):
            if zlib.crc32(header) != self._original.header_crc32:
                header = without_checksums(header)
            data = header[offset : offset + len(buffer)]
            buffer[: len(data)] = data
            return len(data)
        start = offset - len(header)
        for name, entry in self.table.items():
            first, end = entry["data_offsets"]
            if first <= start < end:
                buffer = buffer[: end - start]
                self.read_into(name, start - first, buffer)
                return len(buffer)
        return 0
