"""How a worker reads the state that it resumes from: directly if its host has a file, or else through its keeper."""

from __future__ import annotations

from pathlib import Path

import msgspec

from weft.clusters.gateway import Call, shared_client
from weft.errors import PeerLost
from weft.resilience.checkpoint_folder import Manifest
from weft.storage.stores import FileStore, Store

READ_BYTES = 8 << 20


class HostView(msgspec.Struct, frozen=True):
    """A keeper's description of a checkpoint or snapshot, which all workers of its host read from one file."""

    source: str
    manifest: Manifest
    paths: dict[str, str]  # of the files that this host can open
    gateway: str  # the keeper's socket, which serves the other files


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
        self.manifest = self._view.manifest

    def is_local(self, name: str) -> bool:
        return name in self._view.paths

    def read_some(self, name: str, offset: int, buffer: memoryview) -> int:
        if self.is_local(name):
            return self._local.read_some(name, offset, buffer)
        count = min(len(buffer), READ_BYTES)
        try:
            keeper = shared_client(self._view.gateway)
            data = keeper("read", source=self._view.source, file=name, offset=offset, count=count)
        except ConnectionError as error:
            raise PeerLost(f"The process that fetches {name} for this host has ended.") from error
        buffer[: len(data)] = data
        HostStore.received_bytes += len(data)
        return len(data)
