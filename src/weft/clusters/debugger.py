"""Lends the launcher's terminal to one process at a time, while it is stopped in pdb or a debugger derived from it.

Every forked process inherits the terminal as two spare descriptors. It asks the launcher for its turn, and then makes
them its standard streams. The debugger therefore has line editing and completion, as in a program of its own.
"""

from __future__ import annotations

import contextlib
import functools
import io
import os
import signal
import sys
import termios
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from types import FrameType, ModuleType
from typing import Any, cast

from weft.clusters.base import Exited, MemberSpec, Message, Session, SessionEvent
from weft.clusters.message_pipe import Pipe
from weft.comm.grace_period import EXTEND, TICK_S
from weft.errors import ConfigError, Interrupted, WeftError
from weft.utils.live_displays import hidden_displays

STEP_S = 1.0  # a longer step gives up the terminal, because it may be waiting for the next process in line
OUTPUT_S = 0.05  # how long to wait for the output that precedes a prompt
SKIP = "To skip breakpoint() calls, set PYTHONBREAKPOINT=0."

_terminal_lock = threading.Lock()  # concurrent runs share the terminal


# The process's side


class Debugger:
    """Connects the prompts of a forked process to the launcher's terminal.

    Args:
        send: Sends a message to the launcher.
        replies: The pipe on which the launcher answers.
        terminal: The descriptors of the launcher's input and output.
    """

    def __init__(
        self, spec: MemberSpec, send: Callable[[dict[str, Any]], None], replies: Pipe, terminal: Sequence[int]
    ) -> None:
        self._spec = spec
        self._send = send
        self._replies = replies
        self._terminal = terminal
        self._pid = os.getpid()
        self._lock = threading.RLock()
        self._is_at_prompt = False
        self._own_streams: list[int] = []  # while the terminal replaces them

    def install(self, pdb: ModuleType) -> None:
        original = pdb.Pdb.interaction

        @functools.wraps(original)
        def interaction(debugger: Any, frame: FrameType | None, *args: Any, **kwargs: Any) -> None:
            interact = functools.partial(original, debugger, frame, *args, **kwargs)
            if not debugger.use_rawinput:  # it has streams of its own, as a remote debugger does
                interact()
            elif os.getpid() != self._pid:
                self._prompt_in_child(debugger, interact)
            else:
                with self._lock:
                    self._prompt(debugger, interact, is_post_mortem=frame is None)

        pdb.Pdb.interaction = interaction

    def _prompt_in_child(self, debugger: Any, interact: Callable[[], None]) -> None:
        if self._spec.member == 0 and self._spec.streams is not None:  # the debugger may have opened /dev/stdin
            interact()
            if not debugger.quitting:
                return
        raise ConfigError(
            f"A child process of {name_of(self._spec)}, such as a data loader, stopped at a breakpoint and cannot "
            f"read commands. Load the data in the worker itself, with --loaders 0 or num_workers=0. {SKIP}"
        )

    def _prompt(self, debugger: Any, interact: Callable[[], None], is_post_mortem: bool) -> None:
        if self._is_at_prompt:  # pdb's `debug` command
            interact()
            return
        if not self._spec.can_prompt:
            raise ConfigError(
                f"A breakpoint in {name_of(self._spec)} cannot show a prompt, because trials and processes on other "
                f"hosts have no terminal. Debug a single run on one machine. {SKIP}"
            )

        # Wait for this process's turn. There is no timeout, because the user may be at another prompt.
        flush_output()
        self._send({"prompt": "wait"})
        while not (replies := self._replies.read()):
            pass
        self._borrow_terminal()
        os.write(1, replies[0].encode())

        # Keep the terminal during a step, so that the line's own output appears before the next prompt.
        outcome = "quit"  # newer versions of pdb quit by raising SystemExit
        self._is_at_prompt = True
        try:
            with interactive_input():
                interact()
            if is_post_mortem:
                outcome = "continue"
            elif not debugger.quitting:
                outcome = "continue" if debugger.stoplineno == -1 else "step"
        finally:
            self._is_at_prompt = False
            flush_output()
            if outcome != "step":
                self._return_terminal()
            self._send({"prompt": outcome})

    def _borrow_terminal(self) -> None:
        if not self._own_streams:
            self._own_streams = [os.dup(stream) for stream in range(3)]
            source, sink = self._terminal
            for stream, fd in enumerate((source, sink, sink)):
                os.dup2(fd, stream)

    def _return_terminal(self) -> None:
        for stream, fd in enumerate(self._own_streams):
            os.dup2(fd, stream)
            os.close(fd)
        self._own_streams = []


class LineReader(io.TextIOWrapper):
    """A text file that does not read ahead, because the next line may be meant for another process."""

    def readline(self, size: int = -1, /) -> str:  # type: ignore[override]
        return cast(io.FileIO, self.buffer).readline(size).decode(errors="replace")


@contextlib.contextmanager
def interactive_input() -> Iterator[None]:
    """Make ``input()`` read descriptor 0, and Ctrl-C raise KeyboardInterrupt."""
    with contextlib.ExitStack() as undo:
        undo.callback(setattr, sys, "stdin", sys.stdin)
        sys.stdin = LineReader(io.FileIO(0, closefd=False))
        undo.enter_context(handling(signal.SIGINT, signal.default_int_handler))
        yield


@contextlib.contextmanager
def handling(number: int, handler: Any) -> Iterator[None]:
    """Replace a signal's handler during the block, if this is the main thread."""
    with contextlib.ExitStack() as undo:
        if threading.current_thread() is threading.main_thread():
            undo.callback(signal.signal, number, signal.signal(number, handler))
        yield


def flush_output() -> None:
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(AttributeError, OSError, ValueError):  # a script may have closed or replaced it
            stream.flush()


def name_of(spec: MemberSpec) -> str:
    return "the preflight" if spec.member < 0 else f"{spec.role} {spec.member}"


# The launcher's side


@contextlib.contextmanager
def terminal_descriptors(output: int) -> Iterator[list[int]]:
    """Yield copies of stdin and of the descriptor for prompts, which is ``output`` unless stdin is a terminal."""
    with open(os.devnull, "r+b") as null, contextlib.ExitStack() as undo:
        source = null.fileno() if sys.__stdin__ is None else 0
        sink = null.fileno() if None in (sys.__stdout__, sys.__stderr__) else output
        if os.isatty(source):
            with contextlib.suppress(OSError):  # it may be read-only
                os.write(source, b"")
                sink = source
        copies = [os.dup(source), os.dup(sink)]
        for fd in copies:
            undo.callback(os.close, fd)
        yield copies


class Prompts:
    """The queue of the processes that have stopped in a debugger.

    Attributes:
        waiting: The processes that have asked for the terminal, in the order in which they get it.
        quitter: The process whose debugger has quit, if any.
    """

    def __init__(self, session: Session, members: Sequence[MemberSpec]) -> None:
        self.session = session
        self.names = {spec.member: name_of(spec) for spec in members}
        self.waiting: list[int] = []
        self.quitter: int | None = None
        self._holder: int | None = None
        self._release_at: float | None = None  # during a step of the holder
        self._is_interrupted = False  # by a Ctrl-C that the holder has not received yet

    def serve(self, should_stop: Callable[[], bool]) -> list[SessionEvent]:
        """Give each waiting process its turn, and return the other events that have arrived in the meantime.

        The caller is blocked until then, so it neither draws nor kills anything.
        """
        events: list[SessionEvent] = []
        with self._lending_terminal():
            while (self.waiting or self._holder is not None) and self.quitter is None and not should_stop():
                if self._release_at is not None and time.monotonic() > self._release_at:
                    self._holder = self._release_at = None
                if self._holder is None and self.waiting:
                    self._holder = member = self.waiting.pop(0)
                    self.session.tell(member, f"\nweft: {self.names[member]} has stopped in the debugger.\n")
                if self._is_interrupted and self._holder is not None and self._release_at is None:
                    self.session.signal(signal.SIGINT, self._holder)
                self._is_interrupted = False

                # Pause the other processes' timeouts. The holder's debugger would step into the signal's handler.
                for member in self.names.keys() - {self._holder}:
                    self.session.signal(EXTEND, member)
                events += [event for event in self.session.poll(TICK_S) if not self.consume(event)]
        self.waiting.clear()
        self._holder = self._release_at = None
        self._is_interrupted = False
        return events

    def consume(self, event: object) -> bool:
        """Update the queue, and return True if ``event`` concerns only a debugger."""
        match event:
            case Message(member, {"prompt": "wait"}) if member == self._holder:
                self._release_at = None
                self.session.tell(member, "")
            case Message(member, {"prompt": "wait"}) if member in self.names:
                self.waiting.append(member)
            case Message(_, {"prompt": "step"}):
                self._release_at = time.monotonic() + STEP_S
            case Message(member, {"prompt": outcome}):
                self._remove(member)
                if outcome == "quit":
                    self.quitter = member
            case Exited(member):
                self._remove(member)
                return False
            case _:
                return False
        return True

    def _remove(self, member: int) -> None:
        self.waiting = [each for each in self.waiting if each != member]
        if member == self._holder:
            self._holder = self._release_at = None

    @contextlib.contextmanager
    def _lending_terminal(self) -> Iterator[None]:
        with _terminal_lock, hidden_displays(), contextlib.ExitStack() as undo:
            if os.isatty(0):
                mode = termios.tcgetattr(0)
                set_mode(mode)  # suspends a background job until it is in the foreground
                undo.callback(set_mode, mode)  # a process that is killed at its prompt leaves the echo off
                undo.enter_context(handling(signal.SIGINT, self._on_interrupt))
                undo.enter_context(handling(signal.SIGTSTP, signal.SIG_IGN))  # the prompt would steal the shell's input
            yield

    def _on_interrupt(self, *_: object) -> None:
        self._is_interrupted = True

    def quit_error(self) -> WeftError:
        assert self.quitter is not None
        name = self.names[self.quitter]
        if os.isatty(0):
            return Interrupted(f"Stopped, because the debugger of {name} has quit.")
        return ConfigError(
            f"The debugger of {name} has quit or run out of commands, and standard input is not a terminal. Start the "
            f"run in a terminal to get a prompt. {SKIP}"
        )


def set_mode(mode: list[Any]) -> None:
    with contextlib.suppress(termios.error):  # the terminal may have been closed
        termios.tcsetattr(0, termios.TCSANOW, mode)
