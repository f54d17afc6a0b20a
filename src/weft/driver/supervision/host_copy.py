"""Keeps a copy of the run on another host, from which it can be resumed if this one is lost."""

from __future__ import annotations

import contextlib
import threading
import time
from collections import deque
from pathlib import Path

import msgspec

from weft.clusters.agents.remote_storage import WHOLE_FILES, send_file
from weft.clusters.agents.session import AgentSession, Node
from weft.driver.planning.prepare import Prepared
from weft.driver.supervision.snapshots import NETWORK_SHARE, Snapshot, Snapshots
from weft.errors import CheckpointError, DamagedCheckpoint, PeerLost, WeftError
from weft.resilience.checkpoint_folder import list_checkpoints, step_of
from weft.storage.run_folder import CHECKPOINTS, CONFIG, EVENTS, RunFolder
from weft.utils.shell_commands import weft_command

POLL_S, RETRY_S, LAST_UPDATE_S = 0.25, 5.0, 20.0
MAX_LAG = 0.05  # the share of the run so far by which the copy may lag before a snapshot is sent


class HostCopy:
    """A thread that sends the run's settings, events, checkpoints and newest snapshot to one agent.

    Attributes:
        pending_events: Events for the run's log, as pairs of a kind and values.
    """

    def __init__(self, session: AgentSession, prepared: Prepared, folder: RunFolder, snapshots: Snapshots) -> None:
        self.session, self.prepared, self.folder, self.snapshots = session, prepared, folder, snapshots
        self.pending_events = deque[tuple[str, dict[str, str]]]()
        self._identity = {"original": str(folder.path.absolute()), "run_id": folder.origin().id}
        self._holder: Node | None = None
        self._path = ""  # of the copy, or "" if the holder shares the run folder
        self._sent: dict[str, int] = {}  # by name: a file's modification time or length, or a checkpoint's step
        self._step = 0
        self._begun = self._copied_at = time.monotonic()
        self._closing, self._is_abandoned = threading.Event(), False
        self._thread = threading.Thread(target=self._run, name="host-copy", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Bring the copy up to date, or delete it if the run has finished."""
        self._is_abandoned = self.folder.result() is not None  # a transfer in progress would only delay the end
        self._closing.set()
        if self._is_abandoned:
            self.snapshots.close()
        self._thread.join(LAST_UPDATE_S)
        self._is_abandoned = True  # the agents may go on to serve another run

    def _run(self) -> None:
        pause_s, has_warned = 0.0, False
        while self._pause(pause_s):
            try:
                self._choose_holder()
                begun = time.monotonic()
                if not self.snapshots.is_restarting:
                    self._update()
                pause_s, has_warned = max(POLL_S, (time.monotonic() - begun) / NETWORK_SHARE), False
            except (ConnectionError, PeerLost):  # the run reports the lost host, and the next update chooses another
                pause_s = POLL_S
            except (OSError, WeftError) as error:
                if not has_warned:
                    self.pending_events.append(("warning", {"text": f"Cannot copy the run to another host: {error}"}))
                pause_s, has_warned = RETRY_S, True
        if self.folder.result() is None:
            with contextlib.suppress(OSError, WeftError):
                self._choose_holder()
                self._update()
                if self._path:
                    self._call("release")
            return
        for node in {node.host: node for node in reversed(self.session.nodes)}.values():  # also earlier holders
            with contextlib.suppress(OSError, WeftError):
                if node.channel is not None:
                    node.channel.call("discard", **self._identity)

    def _pause(self, seconds: float) -> bool:
        """Wait for ``seconds``, which may be minutes, or until the holder is lost. Return False on closing."""
        until = time.monotonic() + seconds
        while not self._closing.wait(min(POLL_S, seconds)):
            if time.monotonic() >= until or self._holder not in (None, *self.session.nodes):
                return True
        return False

    def _call(self, op: str, **args: object) -> object:
        if self._is_abandoned:
            raise ConnectionError(0, "the run has ended")
        assert self._holder is not None
        assert self._holder.channel is not None
        return self._holder.channel.call(op, **args)

    def _update(self) -> None:
        if not self._path:
            return
        paths = list_checkpoints(self.folder.checkpoints)
        for path in paths:
            if path.name not in self._sent:
                try:
                    self._copy(path, step_of(path), spare=[*map(step_of, paths)])
                except CheckpointError as error:
                    if path.exists() and not isinstance(error, DamagedCheckpoint):  # it was not pruned
                        raise
                self._sent[path.name] = step_of(path)

        # Early in a run, snapshots shorten what the copy lacks. Later, the checkpoints do, with less wear on the disk.
        now = time.monotonic()
        if now - self._copied_at > MAX_LAG * (now - self._begun) or self._closing.is_set():
            with self.snapshots.reading() as snapshot:
                if snapshot is not None and self._is_useful(snapshot):
                    self._copy(snapshot, snapshot.manifest.step, snapshot.spare)
        self._send_files()

    def _copy(self, source: Snapshot | Path, step: int, spare: list[int]) -> None:
        """Have the holder's keeper fetch a snapshot or checkpoint, after the events that lead up to it."""
        assert self._holder is not None
        self._send_files()
        host = self._holder.host
        root = str(Path(self._path, CHECKPOINTS))
        files = self.snapshots.locate(source, host)
        self.snapshots.call(host, "publish", **files, root=root, keep=self.prepared.config.keep, spare=spare)
        self._step = max(self._step, step)
        self._copied_at = time.monotonic()

    def _is_useful(self, snapshot: Snapshot) -> bool:
        """Return True if the snapshot is new, and the copy already has the checkpoint that it names as the best."""
        needed = [path for path in list_checkpoints(self.folder.checkpoints) if step_of(path) in snapshot.spare]
        return snapshot.manifest.step > self._step and all(path.name in self._sent for path in needed)

    def _choose_holder(self) -> None:
        if self._holder in self.session.nodes:
            return
        self._holder, self._path, self._sent, self._step = self.session.copy_holder(), "", {}, 0
        if (holder := self._holder) is None:
            return
        try:
            self._path = str(self._call("keep", **self._identity))
        except BaseException:
            self._holder = None
            raise
        command = weft_command("resume", Path(self._path or self._identity["original"]))
        self.session.announce({"do": "advice", "text": f"To continue, run this on {holder.name}: {command}"})
        if self._path:
            self._send_files()
            self.pending_events.append(("copied", {"host": holder.name, "command": command}))

    def _send_files(self) -> None:
        for name in (*WHOLE_FILES, CONFIG):
            if (path := self.folder.path / name).exists() and self._sent.get(name) != (now := path.stat().st_mtime_ns):
                if name == CONFIG:
                    config, origin = self.folder.config(), msgspec.to_builtins(self.folder.origin())
                    sources = self.session.sources
                    self._call("settings", config=msgspec.to_builtins(config), origin=origin, sources=sources)
                else:
                    send_file(self._call, self.folder.path, name)
                self._sent[name] = now
        self._sent[EVENTS] = send_file(self._call, self.folder.path, EVENTS, self._sent.get(EVENTS, 0))
