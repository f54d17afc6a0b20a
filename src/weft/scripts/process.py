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
from collections.abc import Callable, Iterator
from types import TracebackType
from typing import TYPE_CHECKING, Any, Protocol

from weft.errors import CommError, ConfigError, DeadlineExceeded, Mismatch, PeerLost, WeftError, to_wire
from weft.machine.library_errors import classify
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
HANDLER_S = 30.0  # how long a script may take to exit after a fault has ended its training call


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
        self._fault: BaseException | None = None  # the infrastructure fault for which this process fails
        self._has_reported = False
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
            error = error.with_traceback(stack)
        if self.is_attaching and self.world > 1 and (hint := hint_for(error)):
            error.add_note(f"weft: {hint}")
        if not isinstance(error, WeftError):
            is_explained_by_launcher = isinstance(error, KeyboardInterrupt) or self._as_secondary(error)
            if self.handle is None or not is_explained_by_launcher:
                self._print_error(kind, error, stack)
        elif self.handle is None:
            say(f"error: {self._with_context(error)}")
        self._report(error)
        if self.run is not None:
            self.run.finish(error)

    @contextlib.contextmanager
    def running_script(self) -> Iterator[None]:
        """Report an infrastructure fault even if the script catches its exception and exits, as Hydra does."""
        Patches().around(os, "_exit", self._exit_at_once)
        try:
            yield
        except BaseException as error:
            is_success = isinstance(error, SystemExit) and error.code in (None, 0)
            if not is_success:
                if not self._report_fault(error):
                    self._announce(error)
                raise
        if self._report_fault(None):
            sys.exit(1)

    @contextlib.contextmanager
    def training_call(self) -> Iterator[None]:
        """Follow a call that ``--recover`` can resume. After a fault in it, the process fails whatever it does next."""
        try:
            yield
        except BaseException as error:
            if fault := self._find_fault(error):
                self._fault = self._fault or fault
                timer = threading.Timer(HANDLER_S, os._exit, [1])
                timer.daemon = True
                timer.start()
            elif isinstance(error, Exception):
                self._announce(error)
            raise

    def _exit_at_once(self, exit_process: Callable[[int], None], status: int) -> None:
        try:
            if self._report_fault(sys.exception() if status else None):
                status = status or 1
        finally:
            exit_process(status)

    def _find_fault(self, error: BaseException | None) -> BaseException | None:
        """Return the timeout, lost peer or device fault that ``error`` is or results from, if any."""
        chain = [] if error is None else [error]
        for each in chain:
            if classify(each) == "setup":  # whatever it results from, a restart would not help
                return None
            if isinstance(each, PeerLost | DeadlineExceeded) or self._as_secondary(each):
                return each
            if isinstance(each, RuntimeError) and classify(each) in ("faulty device", "lost peer"):
                return each
            earlier = (each.__cause__, each.__context__)  # `raise ... from None` keeps the context
            chain += [other for other in earlier if other is not None and other not in chain]
        return None

    def _report_fault(self, error: BaseException | None) -> bool:
        """Report the fault that has ended a training call or has led to ``error``. Return whether there is one."""
        if os.getpid() != self.pid:
            return False
        self._fault = self._fault or self._find_fault(error)
        if self._fault is not None:
            self._report(self._fault)
        return self._fault is not None

    def _report(self, error: BaseException) -> None:
        """Tell the launcher that this process has failed. It ends all workers a few seconds later."""
        if not self._has_reported:
            self._has_reported = True
            self.send({"error": self._describe(error)})

    def _announce(self, error: BaseException) -> None:
        """Tell the launcher of an exception that need not be a failure, but explains why others wait for this rank."""
        if os.getpid() == self.pid and not isinstance(error, CommError):
            with contextlib.suppress(Exception):  # the script must get its own exception
                self.send({"own_error": self._describe(error)})

    def _describe(self, error: BaseException) -> dict[str, Any]:
        wire = to_wire(error, "".join(traceback.format_exception(error)))
        if isinstance(error, WeftError):
            wire["message"] = self._with_context(error)
        return wire | self._as_secondary(error)

    def _with_context(self, error: WeftError) -> str:
        """Add the script's line and any advice for scripts to the message of ``error``."""
        message = error.message
        if isinstance(error, Mismatch) and error.ranks and self.is_attaching:  # a link gives no advice for scripts
            message = f"{message.removesuffix('.')}. {DECIDE_TOGETHER}"
        if line := line_of_script(traceback.extract_tb(error.__traceback__)):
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
            uncaught = None if self.is_attaching else getattr(sys, "last_value", None)
            self.run.finish(self._fault or uncaught)


def is_launcher_frame(stack: TracebackType) -> bool:
    file = stack.tb_frame.f_code.co_filename
    return stack.tb_next is not None and (is_own(file) or file == "<frozen runpy>")


@functools.cache
def this_process() -> Process:
    return Process()
