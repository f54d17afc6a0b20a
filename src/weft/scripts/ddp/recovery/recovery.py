"""Assigns a checkpoint folder to each training call of a script, and defers stop signals until a save.

Each call has a folder ``RUN/recovery/call-N``, with its description in ``call.json`` and ordinary checkpoints.
A file ``RUN/recovery/output-DIGEST`` marks each argument whose file the script writes. If the script also reads that
file, the marker holds its digest at the last exit.
"""

from __future__ import annotations

import contextlib
import os
import signal
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import msgspec

from weft.comm.link import Link, all_gather_object
from weft.errors import CheckpointError, ConfigError, Incompatible, WeftError, from_wire, to_wire
from weft.machine.child_processes import handle_stop_signals, shield_children
from weft.resilience.checkpoint_folder import list_checkpoints
from weft.resilience.intervals import SaveTimer
from weft.resilience.inventory import FRAMEWORK_MANIFEST
from weft.scripts.ddp.recovery.calls import Call, match
from weft.scripts.ddp.recovery.checkpoints import holds_result, read_first_format
from weft.scripts.process import Process
from weft.scripts.recorder import Recorder
from weft.scripts.spec import say
from weft.storage.atomic import write_atomically
from weft.storage.bounded_json import decode_json
from weft.storage.run_folder import RECOVERY
from weft.utils.name_lists import abbreviate_names
from weft.utils.redaction import Redaction, without_secrets

CALL = "call.json"


class Recovery:
    """The state that all training calls of a script share. All workers must call its methods together.

    Args:
        agree: Returns the maximum of each of its arguments over all workers. It must precede any other use of ``link``.
    """

    def __init__(self, process: Process, recorder: Recorder, link: Link, agree: Callable[..., list[float]]) -> None:
        assert process.spec is not None
        self.process = process
        self.spec = process.spec
        self.recorder = recorder
        self.link = link
        self.agree = agree
        self.root = recorder.folder.path / RECOVERY
        self.command = without_secrets([os.path.basename(self.spec.command[0]), *self.spec.command[1:]])
        self.timer = SaveTimer(0, in_memory=False)
        self.signal = 0  # the one that is held back
        self.created_at = int(time.time())
        self.finished_events: set[Path] = set()  # the TensorBoard files of the calls that have finished
        self._claimed: list[str] = []
        self._handlers: dict[int, Any] = {}  # the script's, while Weft catches the stop signals
        self.files = process.files
        self.files.begin_training(self.root)
        shield_children()
        process.send({"recovers": True})

    def on_lead(self, work: Callable[[], Any]) -> Any:
        """Run ``work`` on worker 0. Return its result as JSON data, or raise its error, on all workers."""
        self.agree(0)
        try:
            reply = {"result": work() if self.link.rank == 0 else None}
        except WeftError as error:
            reply = {"error": to_wire(error, "")}
        reply = all_gather_object(self.link, reply)[0]
        if "error" in reply:
            raise from_wire(reply["error"])
        return reply["result"]

    # -- folders

    def claim(self, describe: Callable[[], Call], length: frozenset[str]) -> tuple[Path, Call, bool]:
        """Return the folder of a call, its description, and whether an earlier start of the script has made it too."""
        name, call, is_repeated = self.on_lead(lambda: self._claim(describe(), length))
        self._claimed.append(name)
        if self.agree(not (self.root / name / CALL).exists())[0]:
            raise Incompatible(
                f"The workers see different files in {self.root}. --recover needs a --run-dir on a file system that "
                "all hosts share."
            )
        return self.root / name, msgspec.convert(call, Call), is_repeated

    def _claim(self, call: Call, length: frozenset[str]) -> tuple[str, Call, bool]:
        if Redaction(self.command).found:  # the frameworks store a script's arguments in their checkpoints
            self.root.mkdir(exist_ok=True)
            with contextlib.suppress(OSError):  # some file systems have no modes
                self.root.chmod(0o700)
        earlier = self._earlier_calls()
        call.files = self.files.digests()
        call.launch_id = self.spec.launch_id
        try:
            matched = match(call, earlier, length)
        except Incompatible as error:
            raise Incompatible(self._describe_changes(call, earlier.values()) + error.message) from None
        in_order = self.root / f"call-{len(self._claimed) + 1}"
        if matched.folder is not None:
            folder = Path(matched.folder)
            before = earlier[matched.folder]
            if before.has_checkpoint:
                self._check_files(call, before, folder)
            call.choices = before.choices
            call.is_finished = before.is_finished and not matched.changed
            if call.is_finished and call.is_edited_since(before):
                call.code = before.code
                call.hints = before.hints
                self.recorder.warn(
                    f"The script has been edited since the call in {folder} finished, but that call returns its stored "
                    "result. To train it again, delete the folder.",
                    page="script_recovery",
                )
            if matched.changed:
                self.recorder.warn(
                    f"The script's {abbreviate_names(sorted(matched.changed))} changed since its checkpoint. The "
                    "optimizer and the scheduler continue from their saved state, including the learning rate.",
                    page="script_recovery",
                )
        elif not (in_order / CALL).exists() and in_order.name not in self._claimed:
            folder = in_order  # format 1 has only this number
            for path in list_checkpoints(folder):
                if (path / FRAMEWORK_MANIFEST).exists():
                    self._check_command(without_secrets(read_first_format(path).command))
        else:
            folder = self.root / f"call-{max(map(_number_of, self._folders())) + 1}"
            if any(each.has_checkpoint for each in earlier.values()):
                say(
                    f"{self._describe_changes(call, earlier.values())}This call differs from all saved ones in its "
                    "settings or data, so it starts from the beginning."
                )
        folder.mkdir(parents=True, exist_ok=True)
        write_call(folder, call)
        return folder.name, call, matched.folder is not None

    def _folders(self) -> list[Path]:
        return sorted(filter(_number_of, self.root.glob("call-*")), key=_number_of)

    def _earlier_calls(self) -> dict[str, Call]:
        calls = {}
        for folder in self._folders():
            if folder.name in self._claimed or not (folder / CALL).exists():
                continue
            try:
                call = decode_json((folder / CALL).read_bytes(), Call)
            except (OSError, msgspec.MsgspecError) as error:
                raise CheckpointError(
                    f"Cannot read {folder / CALL}: {error}. Delete its folder to repeat that call from the start."
                ) from None
            call.command = without_secrets(call.command)  # an earlier release has stored them
            call.has_checkpoint = bool(list_checkpoints(folder))
            if call.has_checkpoint:
                self._check_command(call.command)
            if call.command == self.command:
                calls[str(folder)] = call
        return calls

    def _check_command(self, command: list[str]) -> None:
        if command != self.command:
            raise ConfigError(
                f"The run folder holds checkpoints of another command: {' '.join(command)}. Repeat that command to "
                "continue it, or choose another --run-dir."
            )

    # -- the files that the arguments name

    def _check_files(self, call: Call, before: Call, folder: Path) -> None:
        """Stop or warn if an input has changed since ``before``, and choose the digests that ``call`` stores."""
        is_finished = holds_result(folder, call.settings)
        if before.files is None:
            if is_finished and call.files:
                say(f"An earlier release saved {folder}, so {abbreviate_names(sorted(call.files))} cannot be compared.")
                call.files = None
            return

        # A new file that the script has not read is probably the output of a subprocess or of native code.
        known = before.files.keys() | self.files.read
        call.files = {name: digests for name, digests in (call.files or {}).items() if name in known}
        is_restart = bool(call.launch_id) and before.launch_id.startswith(call.launch_id)
        for name in self.files.differing(call.files, before.files):
            if name in self.files.read and self.files.is_output(name) and not is_restart:
                say(f"{name} has changed, but the script writes it too, so it does not count as an input.")
        changes = self._describe_changes(call, [before])
        if not changes:
            return

        start_over = "To train from the start, delete that folder or choose another --run-dir."
        if is_finished and not (is_restart or self.spec.ignores_changed_files):
            raise Incompatible(
                f"{changes}The finished result in {folder} may belong to other inputs. {start_over} To use that "
                "result anyway, add --ignore-changed-files before the script's name."
            )
        action = "returns the finished result" if is_finished else "resumes from the checkpoint"
        self.recorder.warn(f"{changes}This call still {action} in {folder}. {start_over}", page="script_recovery")
        if is_finished or is_restart:  # the user has not chosen to train with the new files
            call.files = before.files

    def _describe_changes(self, call: Call, earlier: Iterable[Call]) -> str:
        """Return a sentence and a space that name the inputs that differ from those of ``earlier`` calls, or ""."""
        names: set[str] = set()
        for before in earlier:
            if before.has_checkpoint and before.files is not None:
                names.update(self.files.differing(call.files or {}, before.files))
        inputs = sorted(name for name in names if not self.files.is_output(name))
        return f"{abbreviate_names(inputs)} changed since an earlier start of the script. " if inputs else ""

    # -- signals

    def hold_signals(self) -> None:
        if not self._handlers:
            self._handlers = handle_stop_signals(self._on_signal)

    def _on_signal(self, number: int, frame: object) -> None:
        self.signal = number

    def release_signals(self) -> None:
        """Give the script its handlers back, and deliver the signal that was held back."""
        for number, handler in self._handlers.items():
            if signal.getsignal(number) == self._on_signal:  # the framework may have reset it
                signal.signal(number, handler)
        self._handlers = {}
        number = self.signal
        self.signal = 0
        if number:
            self.recorder.flush()
            signal.raise_signal(number)


def write_call(folder: Path, call: Call) -> None:
    write_atomically(folder / CALL, msgspec.json.encode(call))


def _number_of(folder: Path) -> int:
    number = folder.name.removeprefix("call-")
    return int(number) if number.isdecimal() else 0
