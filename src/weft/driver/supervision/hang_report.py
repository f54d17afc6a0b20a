"""The report on a hung run: which rank missed which collective, where it is stuck, and what the others did last.

The report is built from the stack traces and errors of the processes.
"""

from __future__ import annotations

import itertools
import linecache
import re
import sysconfig
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path

from weft.clusters import stack_dumps
from weft.clusters.base import ProcessSnapshot
from weft.comm.flight_recorder import LastCall
from weft.report.formatting import count_members
from weft.resilience.failure_policy import Failure
from weft.utils.tracebacks import PACKAGE

MAX_FRAMES = 12
MANY = 3  # this many processes in the same place are listed once
IN_NCCL = "unfinished in NCCL"
STATES = {
    "R": "running",
    "S": "sleeping or waiting",
    "D": "blocked on a disk or a network file system",
    "T": "stopped",
    "t": "stopped by a debugger",
    "X": "terminated",
    "Z": "terminated",
}
_FRAME = re.compile(r'^\s*File "(?P<file>[^"]+)", line (?P<line>\d+),? in (?P<name>.+)$')
_OWN = (str(PACKAGE / "runtime" / "main.py"), str(PACKAGE / "scripts" / "worker.py"))  # the entry points
_COMM = f"{PACKAGE}/comm/"
_LIBRARIES = ("<frozen", "site-packages/", "dist-packages/", sysconfig.get_path("stdlib") + "/")


@dataclass(frozen=True)
class Frame:
    file: str
    line: int
    name: str

    @property
    def is_users(self) -> bool:
        """Whether this frame is in user code rather than in the standard library, an installed package or Weft.

        Weft's built-in tasks count as user code.
        """
        if Path(self.file).is_relative_to(PACKAGE):
            return Path(self.file).is_relative_to(PACKAGE / "tasks")
        return not any(part in self.file for part in _LIBRARIES)

    @property
    def source(self) -> str:
        """The source line, or "" if the file is not on this machine."""
        return linecache.getline(self.file, self.line).strip()

    def __str__(self) -> str:
        return f"{self.file}:{self.line} in {self.name}"


def frames_in(text: str, innermost_first: bool = True) -> list[Frame]:
    """Return the stack frames of a process's training thread, innermost first.

    ``text`` is the output of faulthandler or traceback.
    """
    threads: list[list[Frame]] = [[]]
    for line in text.splitlines():
        match = _FRAME.match(line)
        if match and match["file"] != stack_dumps.__file__:
            threads[-1].append(Frame(match["file"], int(match["line"]), match["name"]))
        elif line.startswith(("Thread ", "Current thread ", "Stack ")):
            threads.append([])
    frames = next((t for t in threads if any(f.file in _OWN for f in t)), threads[-1])
    if not innermost_first:
        frames = frames[::-1]
    elif frames and "/torch/autograd/" in frames[0].file:
        # A GPU's backward pass continues on a native thread.
        native = (t for t in threads if t and t is not frames and not t[-1].file.endswith("/threading.py"))
        frames = next(native, []) + frames
    ends = [k for k, f in enumerate(frames) if f.file in _OWN]  # frames outside the entry point are not informative
    return frames[: ends[-1] + 1] if ends else frames


@dataclass(frozen=True)
class Hang:
    """A report on a hung run, built from the state of all its processes.

    Attributes:
        missing: The failure of the process that the others were waiting for.
        steps: The last step that each process reported.
        silent_s: The seconds since each process's last event.
        roles: The role of each process.
        in_nccl: The oldest unfinished NCCL operation of each process that has one.
    """

    missing: Failure
    failures: Sequence[Failure]
    snapshots: Mapping[int, ProcessSnapshot]
    deadline_s: float
    steps: Mapping[int, int]
    silent_s: Mapping[int, float]
    roles: Mapping[int, str] = field(default_factory=dict)
    in_nccl: Mapping[int, str] = field(default_factory=dict)

    def _name(self, member: int) -> str:
        return f"{self.roles.get(member, self.missing.role)} {member}"

    @property
    def call(self) -> LastCall | None:
        """The collective call that the other processes were waiting in."""
        for member, snapshot in sorted(self.snapshots.items()):
            if snapshot.call and not snapshot.call.ended and member != self.missing.member:
                return snapshot.call
        return None

    @property
    def _is_stuck_in_nccl(self) -> bool:
        return self.missing.is_shared and self.missing.member in self.in_nccl

    def _failed(self, member: int) -> Failure | None:
        return self._first_failures.get(member)

    @cached_property
    def _first_failures(self) -> dict[int, Failure]:
        return {failure.member: failure for failure in reversed(self.failures)}

    @cached_property
    def _groups(self) -> list[list[int]]:
        """The other processes, grouped by where they are. Small groups come first, because they explain the most."""
        groups: dict[object, list[int]] = {}
        for member in sorted({*self.snapshots, *self.steps} - {self.missing.member}):
            groups.setdefault(self._position(member), []).append(member)
        return sorted(groups.values(), key=len)

    def _position(self, member: int) -> object:
        snapshot = self.snapshots.get(member)
        failure = self._failed(member)
        call = snapshot and snapshot.call
        return (
            self.roles.get(member),
            failure and (failure.kind or failure.cause),
            snapshot and snapshot.state.replace("R", "S"),  # a waiting process alternates between the two
            call and (call.number, call.what, call.step, not call.ended),
            self.in_nccl.get(member),
            tuple(self._callers(member)),
        )

    def _callers(self, member: int) -> list[Frame]:
        """Return the frames outside the link's call, outermost first."""
        return list(itertools.takewhile(lambda frame: not frame.file.startswith(_COMM), reversed(self._frames(member))))

    def _count(self, members: Sequence[int]) -> str:
        return count_members(self.roles.get(members[0], self.missing.role), members)

    def _frames(self, member: int) -> list[Frame]:
        if failure := self._failed(member):
            return frames_in(failure.traceback, innermost_first=False)
        snapshot = self.snapshots.get(member)
        return frames_in(snapshot.stack) if snapshot is not None else []

    def line(self) -> str:
        """Return a one-line summary of where the awaited process is, and where most of the others are."""
        most = self._groups[-1] if self._groups else []
        callers = self._callers(most[0]) if len(most) >= MANY else []
        if not callers or self.missing.is_shared:
            return self._describe_missing()
        return f"{self._count(most)} wait at {callers[-1]}. {self._describe_missing()}"

    def _describe_missing(self) -> str:
        m = self.missing.member
        snapshot = self.snapshots.get(self.missing.member)
        name = self._name(m).capitalize()
        if self._failed(m) is not None:
            return f"{name} reported the error first, in {_call(snapshot)}"
        if snapshot is None:
            return f"{name} did not respond, because its host or its supervising process cannot be reached"
        if snapshot.is_stopped:
            return f"{name} (process {snapshot.pid}) is {STATES[snapshot.state]}{_last(snapshot)}"
        if snapshot.state in ("X", "Z"):
            return f"{name} had already exited{_last(snapshot)}"
        if self._is_stuck_in_nccl:
            return f"All workers are waiting, because NCCL's {self.in_nccl[m]} does not finish on {self._name(m)}"
        frames = self._frames(m)
        users = next((f for f in frames if f.is_users), None)
        if snapshot.ended_s is None and snapshot.call is not None and users is None:
            return f"{name} has been in {_call(snapshot)} for {snapshot.began_s:.1f} s"
        if (at := users or next(iter(frames), None)) is None:
            doing = STATES.get(snapshot.state, "alive")
            return f"{name} (process {snapshot.pid}) did not respond; it is {doing}{_last(snapshot)}"
        source = f": {at.source}" if at.source else ""
        return f"{name} is at {at}{source}"

    def page(self, full_stacks: bool = True) -> str:
        """Return the report. Without ``full_stacks``, it has only the task's frames."""
        call = self.call
        m = self.missing.member
        title = f"{self.missing.role} {m}: {self.missing.cause}" if self.missing.cause else ""
        if (
            self.missing.kind == "DeadlineExceeded"
            and call is not None
            and not (self._failed(m) or self.missing.is_shared)
        ):
            title = (
                f"{self.missing.role.capitalize()} {m} did not reach call {call.number} of group {call.group!r}, "
                f"{call.what} (step {call.step}), within {self.deadline_s:g} s"
            )
        parts = [title, self.line() + ".", self._member(m, full_stacks)]
        for members in self._groups:
            if len(members) < MANY:
                parts += [self._member(member, full_stacks) for member in members]
            else:
                heading = f"{self._count(members)} are in the same place. The first is"
                parts.append(f"{heading}\n{self._member(members[0], full_stacks)}")
        parts.append("What to do: " + self.advice())
        return "\n\n".join(parts) + "\n"

    def _member(self, member: int, full_stack: bool) -> str:
        snapshot = self.snapshots.get(member)
        failure = self._failed(member)
        last_seen = f"last seen {self.silent_s[member]:.1f} s ago" if member in self.silent_s else "never seen"
        if snapshot is None or snapshot.call is None:
            last_seen += f", after step {self.steps.get(member, 0)}"
        state = "did not respond"
        if failure is not None:
            state = f"failed with {failure.kind}" if failure.kind else failure.cause
        elif snapshot is not None:
            state = STATES.get(snapshot.state, "alive")
        pid = f" (process {snapshot.pid})" if snapshot is not None else ""
        lines = [f"{self._name(member)}{pid}: {state}; {last_seen}"]
        if snapshot is not None and snapshot.call is not None:
            lines.append(f"  last call: {_call(snapshot)}{_since(snapshot)}")
        if member in self.in_nccl:
            lines.append(f"  {IN_NCCL}: {self.in_nccl[member]}")
        return "\n".join(lines + self._stack_lines(member, failure, full_stack))

    def _stack_lines(self, member: int, failure: Failure | None, full_stack: bool) -> list[str]:
        lines = []
        frames = self._frames(member)
        was_waiting = bool(failure.blames) if failure else member != self.missing.member
        if was_waiting:  # hide the link's internals
            frames = [f for f in frames if not f.file.startswith(_COMM)]
        if users := _users(frames):
            lines.append("  task frames, innermost first:")
            for frame in users[:MAX_FRAMES]:
                lines.append(f"    {frame}")
                if frame.source:
                    lines.append(f"        {frame.source}")
        if full_stack and (rest := [f for f in frames if f not in users]):
            lines.append("  full stack, innermost first:" if users else "  stack, innermost first:")
            shown = frames if users else rest
            lines += [f"    {f}" for f in shown[:MAX_FRAMES]]
            if len(shown) > MAX_FRAMES:
                lines.append(f"    ... {len(shown) - MAX_FRAMES} more")
        return lines

    def _out_of_step(self) -> tuple[tuple[int, LastCall], tuple[int, LastCall]] | None:
        """Look for two ranks whose collective calls are out of sync. Return both with their last calls, or None.

        In a correct run, all ranks make a group's k-th call in the same training step, and a later call never belongs
        to an earlier step.
        """
        distinct: dict[object, tuple[int, LastCall]] = {}
        for member, snapshot in sorted(self.snapshots.items()):
            call = snapshot.call
            if call is not None:
                distinct.setdefault((call.group, call.number, call.step), (member, call))
        for (k, one), (other_k, other) in itertools.combinations(distinct.values(), 2):
            calls = one.number - other.number
            steps = one.step - other.step
            if one.group == other.group and ((calls == 0 and steps != 0) or calls * steps < 0):
                return (k, one), (other_k, other)
        return None

    def advice(self) -> str:
        m = self.missing.member
        snapshot = self.snapshots.get(self.missing.member)
        call = self.call
        if pair := self._out_of_step():
            one, other = (f"{self._name(k)} made its call {c.number} in step {c.step}" for k, c in pair)
            return (
                f"{one}, but {other}. A rank skipped a call or made an extra one. Look for code that only some ranks "
                "run."
            )
        if self.missing.kind == "Mismatch":
            return (
                "all ranks must make the same calls, in the same order, with the same shapes and dtypes. Look for "
                "anything that depends on the rank, such as a model or batch of a different shape, or code that only "
                "some ranks run."
            )
        if snapshot is None:
            return "check that the host is up and reachable, and read its log."
        if snapshot.is_stopped:
            return (
                f"find out what stopped process {snapshot.pid}, such as Ctrl-Z, a debugger, a paused container or a "
                "suspended machine. To tolerate such pauses, use a longer --deadline."
            )
        if snapshot.state in ("X", "Z"):
            return f"find out why {self.missing.role} {m} exited before the others. It may have had less work to do."
        if self._is_stuck_in_nccl:
            return (
                "compare the workers' unfinished operations. If they differ, look for blocks or collectives that only "
                "some ranks run. Otherwise a GPU or a connection is stuck or slow, so run `weft doctor` with "
                "NCCL_DEBUG=WARN, or use a longer --deadline."
            )
        if snapshot.call is not None and snapshot.ended_s is None and call is not None:
            if not _users(self._frames(m)) and _same(snapshot.call, call):
                return (
                    "all ranks are in the same call, so the connection between them is slow or broken. Check the "
                    "network, or use a longer --deadline."
                )
        return (
            "check what that line is waiting for, such as a lock, a file, a queue, another process, or a collective "
            "that the other ranks do not call. If it is only slow (a large evaluation or a download), use a longer "
            "--deadline."
        )


def _users(frames: Sequence[Frame]) -> list[Frame]:
    return [f for f in frames if f.is_users]


def _call(snapshot: ProcessSnapshot | None) -> str:
    if snapshot is None or snapshot.call is None:
        return "none"
    c = snapshot.call
    return f"call {c.number} of group {c.group!r}, {c.what} (step {c.step})"


def _last(snapshot: ProcessSnapshot) -> str:
    return "" if snapshot.call is None else f"; its last call was {_call(snapshot)}"


def _since(snapshot: ProcessSnapshot) -> str:
    if snapshot.call is None:
        return ""
    if snapshot.ended_s is None:
        return f", started {snapshot.began_s:.1f} s ago and not finished"
    return f", finished {snapshot.ended_s:.1f} s ago"


def _same(one: LastCall, other: LastCall) -> bool:
    return (one.group, one.number, one.what) == (other.group, other.number, other.what)
