"""The state of one process of a script, and the hooks that report its errors and its exit."""

from __future__ import annotations

import atexit
import contextlib
import functools
import os
import re
import sys
import threading
import traceback
from collections.abc import Callable
from types import TracebackType
from typing import TYPE_CHECKING, Any, Protocol

from weft.errors import ConfigError, DeadlineExceeded, Mismatch, PeerLost, WeftError, to_wire
from weft.scripts.argument_files import ArgumentFiles
from weft.scripts.hints import DECIDE_TOGETHER, hint_for, line_of_script
from weft.scripts.spec import ScriptRequest, ScriptSpec, say
from weft.user_code.patching import Patches
from weft.utils.tracebacks import is_own

if TYPE_CHECKING:
    from weft.clusters.base import MemberSpec
    from weft.clusters.torchrun_env import TorchrunEnv
    from weft.comm.flight_recorder import LastCall

#: Errors of torch.distributed that are only the effect of another rank's failure.
SECONDARY = {
    PeerLost: r"gloo.*(Connection (closed|reset) by peer|Read error|Broken pipe)|ncclRemoteError",
    DeadlineExceeded: r"gloo.*Timed out waiting|wait timeout after|Timed out after \d+ seconds waiting for clients",
}


class Run(Protocol):
    def finish(self, error: BaseException | None = None) -> None: ...


class Handle(Protocol):
    spec: MemberSpec

    def send(self, message: dict[str, Any]) -> None: ...
    def record_call(self, call: LastCall) -> None: ...


class Process:
    """One process of a script.

    Attributes:
        handle: The connection to `weft launch`, or None if something else started this process.
        place: This process's place in the job, if `weft launch` has started it through torch's elastic agent.
        spec: The settings that `weft launch` has passed.
        run: The script's run, once it has one.
        asked: The settings that the script has passed to ``weft.attach`` or ``weft.patch_ddp``.
        patches: The wrappers through which Weft observes an unmodified script. ``weft.attach`` removes them.
        files: The files that the script's arguments name, under ``--recover``.
        on_log: Receives the metrics that the script logs or prints, once it has a run.
    """

    def __init__(self) -> None:
        self.handle: Handle | None = None
        self.place: TorchrunEnv | None = None
        self.spec: ScriptSpec | None = None
        self.run: Run | None = None
        self.patches = Patches()
        self.files = ArgumentFiles()
        self.on_log: Callable[[dict[str, float]], None] = lambda values: None
        self.is_attaching = self.is_intercepted = False
        self.asked = ScriptRequest()
        self.world = 1
        self.pid = os.getpid()
        self._replaced: dict[str, str | None] = {}
        self._sending = threading.RLock()
        self._print_error = sys.excepthook
        sys.excepthook = self.on_error

    @property
    def has_deadline(self) -> bool:
        """Whether the user has set a deadline, which replaces the timeout of the script's process group."""
        return bool(self.asked.deadline_s or (self.spec is not None and self.spec.request.deadline_s))

    @property
    def is_main_thread(self) -> bool:
        """False in other threads, and in forked processes such as a DataLoader's workers."""
        return threading.current_thread() is threading.main_thread() and os.getpid() == self.pid

    def set_variables(self, variables: dict[str, str]) -> None:
        self._replaced = {name: os.environ.get(name) for name in variables}
        os.environ.update(variables)

    def restore_variables(self) -> None:
        """Undo ``set_variables``, so that an attached script's libraries do not distribute it a second time."""
        for name, value in self._replaced.items():
            os.environ.pop(name, None) if value is None else os.environ.update({name: value})
        self._replaced = {}

    def log(self, values: dict[str, float]) -> None:
        if os.getpid() == self.pid:
            self.on_log(values)

    def send(self, message: dict[str, Any]) -> None:
        """Send a message to `weft launch`, if that has started this process."""
        if self.handle is not None:
            with self._sending:
                self.handle.send(message)

    def end_first(self) -> None:
        """Register the exit hook again, so that it runs before the ``atexit`` hooks of libraries imported so far."""
        atexit.unregister(self.on_exit)
        atexit.register(self.on_exit)

    def on_error(self, kind: type[BaseException], error: BaseException, stack: TracebackType | None) -> None:
        """Report an uncaught exception and end the run. This is installed as ``sys.excepthook``.

        Weft's own errors are shown without a traceback, and `weft launch` prints them once for all workers.
        """
        while self.handle is not None and stack is not None and is_launcher_frame(stack):
            stack = stack.tb_next
            error = error.with_traceback(stack)
        if os.getpid() != self.pid or hasattr(sys, "ps1"):  # a child process, or an interactive prompt
            self._print_error(kind, error, stack)
            return
        if self.handle is not None and kind.__name__ == "BdbQuit":
            error = ConfigError("The debugger has quit or run out of commands. A prompt needs a terminal as stdin.")
        if self.is_attaching and self.world > 1 and (hint := hint_for(error)):
            error.add_note(f"weft: {hint}")
        wire = to_wire(error, "".join(traceback.format_exception(error)))
        if isinstance(error, WeftError):
            wire["message"] = self._with_context(wire["message"], error, stack)
            if self.handle is None:
                say(f"error: {wire['message']}")
        elif self.handle is None:
            self._print_error(kind, error, stack)
        elif secondary := self._as_secondary(error):
            wire |= secondary
        elif not isinstance(error, KeyboardInterrupt):
            self._print_error(kind, error, stack)
        self.send({"error": wire})
        if self.run is not None:
            self.run.finish(error)

    def _with_context(self, message: str, error: WeftError, stack: TracebackType | None) -> str:
        """Add the script's line and any advice for scripts to the message of ``error``."""
        if isinstance(error, Mismatch) and error.ranks and self.is_attaching:  # a link gives no advice for scripts
            message = f"{message.removesuffix('.')}. {DECIDE_TOGETHER}"
        if line := line_of_script(traceback.extract_tb(stack)):
            message = f"{line}: {message}"
        return message

    def _as_secondary(self, error: BaseException) -> dict[str, Any]:
        """Translate an error of the script's own process group, so that the launcher looks for its cause elsewhere."""
        if self.handle is None or self.spec is None:
            return {}
        others = [rank for rank in range(self.spec.workers) if rank != self.handle.spec.member]
        kinds = (kind for kind, sign in SECONDARY.items() if re.search(sign, str(error)))
        kind = next(kinds, None) if isinstance(error, RuntimeError) and others else None
        return {"kind": kind.__name__, "ranks": others} if kind else {}

    def on_exit(self) -> None:
        if self.run is None or os.getpid() != self.pid:
            return
        # the other workers report the error, and this one keeps the script's exit status
        with contextlib.suppress(WeftError):
            self.run.finish(None if self.is_attaching else getattr(sys, "last_value", None))


def is_launcher_frame(stack: TracebackType) -> bool:
    file = stack.tb_frame.f_code.co_filename
    return stack.tb_next is not None and (is_own(file) or file == "<frozen runpy>")


@functools.cache
def this_process() -> Process:
    return Process()
