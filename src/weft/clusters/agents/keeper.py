"""The keeper, a small process of each host's agent that holds the snapshots of that host's workers.

Snapshots are anonymous files in memory, which workers open through /proc. They outlive the workers, and nothing is
left behind however the run ends. The launcher decides what a keeper holds (``driver/supervision/snapshots.py``).
"""

from __future__ import annotations

import contextlib
import errno
import math
import os
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Sequence
from io import FileIO
from pathlib import Path
from typing import Any

import msgspec

from weft.clusters.agents.routes import Address, Route, RoutedStore, serve_store
from weft.clusters.channel import Channel, Inbox
from weft.clusters.gateway import Call
from weft.clusters.message_pipe import Pipe
from weft.errors import BucketError, WeftError
from weft.machine.child_processes import STOP_SIGNALS
from weft.machine.descriptors import allow_open_files
from weft.machine.linux import descriptor_path, memory_file, unnamed_file
from weft.resilience.bucket_checkpoints import upload_part
from weft.resilience.checkpoint_copies import publish_copy
from weft.resilience.checkpoint_files import PartReader, Staging
from weft.resilience.checkpoint_folder import Manifest, Part
from weft.storage.bucket import BucketPath
from weft.storage.stores import FileStore

SNAPSHOT = Path("snapshot")  # how error messages name one
EXIT_S = 10.0
FROZEN_S = 30.0  # a keeper without heartbeats for this long is replaced

# msgspec analyzes a type on its first use, and crashes if another thread decodes that type in the meantime. The
# launcher and the keeper both decode these in many threads, and both import this module before they start any.
msgspec.json.Decoder(tuple[Manifest, Part, Route])


class KeeperProcess:
    """The agent's handle on its keeper, which starts with the first call and again if it has died."""

    def __init__(self, launcher: Call, address: str, key: str) -> None:
        self._launcher = launcher
        self._arguments = [address, key]
        self._running: tuple[subprocess.Popen[bytes], Channel] | None = None
        self._lock = threading.RLock()

    def __call__(self, method: str, args: dict[str, Any]) -> Any:
        """Call a method of ``Keeper``, or "start" or "stop" its process."""
        if method == "stop":
            return self.close()
        with self._lock:
            if self._running is None or self._running[1].lost:
                self.close()
                self._running = self._start()
            _, channel = self._running
        return None if method == "start" else channel.call(method, **args)

    def _start(self) -> tuple[subprocess.Popen[bytes], Channel]:
        ours, theirs = socket.socketpair()
        # Slurm signals every process of a job, but the keeper must stay until the last snapshot is on disk.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, {*STOP_SIGNALS, signal.SIGINT})
        try:
            command = [sys.executable, "-m", __name__, *self._arguments]
            process = subprocess.Popen(
                command, stdin=theirs.fileno(), stdout=subprocess.DEVNULL, start_new_session=True
            )
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
            theirs.close()
        return process, Channel(
            Pipe(ours), Inbox(), lambda _, op, args: self._launcher(op, client=-1, **args), FROZEN_S
        )

    def close(self) -> None:
        with self._lock:
            if self._running is None:
                return
            process, channel = self._running
            self._running = None
            channel.close()
            channel.inbox.close()
            process.kill()
            with contextlib.suppress(subprocess.TimeoutExpired):  # it may be stuck on a network disk
                process.wait(EXIT_S)


class Keeper:
    """The methods that the launcher calls. Manifests travel as JSON, because MessagePack lacks 128-bit integers."""

    def __init__(self, launcher: Call, host: str, key: str) -> None:
        self._launcher = launcher
        self._host = host
        self._key = key
        self._files: dict[str, FileIO] = {}
        self._store = FileStore(self._path)
        self._address: Address | None = None

    def create(self, name: str, folder: str) -> str:
        """Return the path of a file for a worker to write. With a ``folder``, it is on a disk instead of in memory."""
        if name not in self._files:
            self._files[name] = _new_file(folder)
        return self._path(name)

    def retain(self, names: list[str], renames: dict[str, str]) -> list[str]:
        """Delete all files except ``names`` and those to rename, and return the remaining ones."""
        for name in self._files.keys() - names:
            file = self._files.pop(name)
            if name in renames:
                self._files[renames[name]] = file
            else:
                file.close()
        return list(self._files)

    def paths(self) -> dict[str, str]:
        return {name: descriptor_path(file.fileno()) for name, file in list(self._files.items()) if not file.closed}

    def address(self) -> Address:
        self._address = self._address or serve_store(self._store, self._host, self._key)
        return self._address

    def read(self, name: str, offset: int, count: int) -> memoryview:
        return self._store.get(name, offset, count)

    def mirror(self, part: bytes, routes: Any) -> None:
        """Copy a file from another host."""
        entry = msgspec.json.decode(part, type=Part)
        file = _new_file("")
        with self._source(routes) as source:
            pieces = (piece for _, piece in PartReader(source, entry, SNAPSHOT).pieces())
            FileStore(str).put(descriptor_path(file.fileno()), pieces)
        self._files.setdefault(routes[entry.file]["name"], file)

    def write(self, name: str, part: bytes, staging: str) -> bytes | None:
        """Add a file to a checkpoint, and return its new entry. Return None if this host cannot see that folder."""
        if not os.path.isdir(staging):  # its name is random, so it exists only on a shared file system
            return None
        source = FileStore(lambda _: self._path(name))
        return msgspec.json.encode(Staging(Path(staging)).copy(msgspec.json.decode(part, type=Part), source, SNAPSHOT))

    def check_bucket(self, url: str) -> None:
        try:
            if not BucketPath(url).entries():
                raise BucketError(f"{url} does not exist.")
        except WeftError as error:
            raise BucketError(f"On host {self._host}: {error} Every host needs access (see --env).") from None

    def upload(self, name: str, part: bytes, url: str) -> bytes:
        """Add a file to a checkpoint in a bucket, and return its new entry."""
        source = FileStore(lambda _: self._path(name))
        return msgspec.json.encode(upload_part(source, msgspec.json.decode(part, type=Part), BucketPath(url)))

    def publish(self, manifest: bytes, routes: Any, root: str, keep: int, spare: list[int]) -> Sequence[str]:
        """Copy a whole checkpoint or snapshot to this host's disk, and return ``Saved.deletions``."""
        index = msgspec.json.decode(manifest, type=Manifest)
        with self._source(routes) as source:

            def copy_files(staging: Staging) -> list[Part]:
                return [staging.copy(part, source, SNAPSHOT) for part in index.parts]

            return publish_copy(index, copy_files, Path(root), keep, spare).deletions

    def _source(self, routes: Any) -> contextlib.closing[RoutedStore]:
        return contextlib.closing(RoutedStore(msgspec.convert(routes, dict[str, Route]), self._launcher, self._key))

    def _path(self, name: str) -> str:
        if name not in self._files:
            raise OSError(errno.ENOENT, "the snapshot is gone")
        return descriptor_path(self._files[name].fileno())


def _new_file(folder: str) -> FileIO:
    if folder:
        return FileIO(unnamed_file(folder if os.path.isdir(folder) else None))
    return FileIO(memory_file("weft-snapshot"))


def main() -> None:
    allow_open_files(1 << 16)
    parent = os.getppid()
    keeper = Keeper(lambda op, **args: channel.call(op, **args), *sys.argv[1:])
    pipe = Pipe(socket.socket(fileno=0))
    channel: Channel = Channel(pipe, Inbox(), lambda _, op, args: getattr(keeper, op)(**args), silence_s=math.inf)
    while not channel.lost and os.getppid() == parent:  # a fork of the agent may keep the connection open
        channel.wait_until_lost(1.0)
    os._exit(0)


if __name__ == "__main__":
    main()
