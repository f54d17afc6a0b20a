"""Keeps a copy of the run on another host, from which it can be resumed if this one is lost."""

from __future__ import annotations

import contextlib
import threading
import time
from collections import deque
from collections.abc import Iterator, Sequence
from pathlib import Path

import msgspec

from weft.clusters.agents.remote_storage import WHOLE_FILES, RemoteSlot, send_file
from weft.clusters.agents.session import AgentSession, Node
from weft.driver.planning.prepare import Prepared
from weft.errors import DamagedCheckpoint, WeftError
from weft.resilience.checkpoint_copies import copy_snapshot, stage_checkpoint
from weft.resilience.checkpoint_folder import list_checkpoints, step_of
from weft.resilience.snapshots import Snapshot, open_slots
from weft.storage.run_folder import CONFIG, EVENTS, RunFolder
from weft.utils.shell_commands import weft_command

POLL_S, RETRY_S, LAST_UPDATE_S = 0.25, 5.0, 20.0
NETWORK_SHARE = 0.05  # of the time during which copies compete with training for the network


class HostCopy:
    """A thread that sends the run's settings, events, checkpoints and newest snapshot to one agent.

    Attributes:
        pending_events: Events for the run's log, as pairs of a kind and values.
    """

    def __init__(self, session: AgentSession, prepared: Prepared, folder: RunFolder, slots: Sequence[str]) -> None:
        self.session, self.prepared, self.folder, self.slots = session, prepared, folder, slots
        self.pending_events = deque[tuple[str, dict[str, str]]]()
        self._identity = {"original": str(folder.path.absolute()), "run_id": folder.origin().id}
        self._holder: Node | None = None
        self._path = ""  # of the copy, or "" if the holder shares the run folder
        self._sent: dict[str, int] = {}  # by name: a file's modification time or length, or a checkpoint's step
        self._step = self._sequence = 0
        self._closing, self._is_abandoned = threading.Event(), False
        self._thread = threading.Thread(target=self._run, name="host-copy", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Bring the copy up to date, or delete it if the run has finished."""
        self._is_abandoned = self.folder.result() is not None  # a transfer in progress would only delay the end
        self._closing.set()
        self._thread.join(LAST_UPDATE_S)
        self._is_abandoned = True  # the agents may go on to serve another run

    def _run(self) -> None:
        pause_s, has_warned = 0.0, False
        while self._pause(pause_s):
            try:
                self._choose_holder()
                begun = time.monotonic()
                self._update()
                pause_s, has_warned = max(POLL_S, (time.monotonic() - begun) / NETWORK_SHARE), False
            except ConnectionError:  # the run reports the lost host, and the next update chooses another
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
                with contextlib.suppress(DamagedCheckpoint, FileNotFoundError), self._next_slot() as target:  # pruned
                    stage_checkpoint(path, target, self._sequence, spare=[*map(step_of, paths)])
                    target.publish(self.prepared.config.keep)
                    self._step = step_of(path)
                self._sent[path.name] = step_of(path)
        with open_slots(self.slots) as (_, newest):
            if newest.lock(exclusive=False) and (snapshot := newest.record()) and self._is_useful(snapshot):
                with self._next_slot() as target:
                    copy_snapshot(newest, snapshot, target, self._sequence)
                self._step = snapshot.step
        self._send_files()

    def _is_useful(self, snapshot: Snapshot) -> bool:
        """Return True if the snapshot is new, and the copy already has the checkpoint that it names as the best."""
        needed = [path for path in list_checkpoints(self.folder.checkpoints) if step_of(path) in snapshot.spare]
        return snapshot.step > self._step and all(path.name in self._sent for path in needed)

    def _choose_holder(self) -> None:
        if self._holder in self.session.nodes:
            return
        self._holder, self._path, self._sent, self._step = self.session.copy_holder(), "", {}, 0
        if (holder := self._holder) is None:
            return
        try:
            self._path = str(self._call("keep", **self._identity, in_memory=self.prepared.saving.in_memory))
        except BaseException:
            self._holder = None
            raise
        command = weft_command("resume", Path(self._path or self._identity["original"]))
        self.session.announce({"do": "advice", "text": f"To continue, run this on {holder.name}: {command}"})
        if self._path:
            self._send_files()
            self.pending_events.append(("copied", {"host": holder.name, "command": command}))

    @contextlib.contextmanager
    def _next_slot(self) -> Iterator[RemoteSlot]:
        """Send the settings and events, and yield the holder's older slot."""
        self._send_files()
        self._sequence += 1
        try:
            with contextlib.closing(RemoteSlot(self._call, self._sequence % 2)) as slot:
                slot.clear()
                yield slot
        except BaseException:
            self._sequence -= 1
            raise

    def _send_files(self) -> None:
        for name in (*WHOLE_FILES, CONFIG):
            if (path := self.folder.path / name).exists() and self._sent.get(name) != (now := path.stat().st_mtime_ns):
                if name == CONFIG:
                    config, origin = self.folder.config(), msgspec.to_builtins(self.folder.origin())
                    source = self.session.source_of(config.task.target)
                    self._call("settings", config=msgspec.to_builtins(config), origin=origin, source=source)
                else:
                    send_file(self._call, self.folder.path, name)
                self._sent[name] = now
        self._sent[EVENTS] = send_file(self._call, self.folder.path, EVENTS, self._sent.get(EVENTS, 0))
