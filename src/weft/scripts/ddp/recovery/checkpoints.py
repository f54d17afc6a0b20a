"""Decides when a framework saves, publishes its checkpoints atomically, and checks that a resume is exact.

A checkpoint is taken when the first batch of a step has been loaded. The previous step's evaluation and logging are
then complete, and that batch shows whether the resumed loader continues at the right place. Next to the framework's
files, each rank stores its random state and a checksum of the batch.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import signal
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import msgspec
import torch
from safetensors.torch import load_file, save_file
from torch import Tensor, nn

from weft.engine.training.rng_state import host_rng_state, set_host_rng_state
from weft.errors import CheckpointError, ConfigError, Incompatible
from weft.machine.child_processes import handle_stop_signals, shield_children
from weft.resilience.checkpoint_folder import free_name, list_checkpoints
from weft.resilience.deletion import Incomplete, delete_checkpoint
from weft.resilience.intervals import SaveTimer
from weft.resilience.inventory import FRAMEWORK_MANIFEST, FrameworkFiles, leftovers
from weft.resilience.publishing import prune
from weft.scripts.checksums import are_close, checksum
from weft.scripts.process import Process
from weft.scripts.recorder import Recorder, describe_pattern
from weft.scripts.request import has_settings
from weft.scripts.spec import say
from weft.storage.atomic import fsync_directory
from weft.storage.bounded_json import decode_json
from weft.storage.run_folder import RECOVERY


class Manifest(FrameworkFiles, frozen=True):
    step: int
    workers: int
    command: list[str]
    version: int = 1


class Recovery:
    """One worker's part in saving and resuming. All workers must call its methods together.

    Args:
        agree: Returns the maximum of each of its arguments over all workers.
    """

    def __init__(self, process: Process, recorder: Recorder, agree: Callable[..., list[float]]) -> None:
        assert process.spec is not None
        self.process = process
        self.spec = process.spec
        self.recorder = recorder
        self.agree = agree
        self.root = recorder.folder.path / RECOVERY
        self._command = [os.path.basename(self.spec.command[0]), *self.spec.command[1:]]
        self._calls = itertools.count(1)
        self._timer = SaveTimer(0, in_memory=False)
        self._handlers: dict[int, Any] = {}  # the script's, while Weft catches the stop signals
        self._signal = 0
        shield_children()
        process.send({"recovers": True})

    @contextlib.contextmanager
    def training(self) -> Iterator[Path | None]:
        """Wrap a call of the framework's training method. Yield the checkpoint that it should resume from, if any."""
        self._folder = self.root / f"call-{next(self._calls)}"
        self._resumed = next(iter(self._checkpoints()), None)
        self._step = -1  # the latest one that has begun
        step = self._read(self._resumed).step if self._resumed else 0
        highest, lowest = self.agree(step, -step)
        if highest != -lowest:
            raise self._not_shared()
        if self.recorder.from_step is None:
            self.recorder.from_step = step
        if self._resumed and self.recorder.rank == 0:
            say(f"Resuming from step {step}.")
        try:
            yield self._resumed
        finally:
            self._release_signals()

    def before_step(self, step: int, batch: Any, save: Callable[[Path], None]) -> None:
        """Call this with each step's first batch. ``save`` makes the framework write a checkpoint into a folder."""
        if step == self._step:
            return
        is_first, self._step = self._step < 0, step
        if not self._handlers:
            self._handlers = handle_stop_signals(self._on_signal)
        if is_first:
            if self._resumed is not None:
                self._restore(self._resumed, batch)
            return
        is_due = step % self.spec.save_every == 0 if self.spec.save_every else self._timer.is_due()
        is_due_anywhere, is_stopping = self.agree(is_due, self._signal)
        if is_due_anywhere or is_stopping:
            began_s = time.monotonic()
            self._save(step, batch, save)
            self._timer.record(time.monotonic() - began_s)
        if is_stopping:
            self._release_signals()

    def after_training(self, model: nn.Module) -> None:
        if self.spec.parameters_file:
            state = {name: x.contiguous().clone() for name, x in model.state_dict().items() if isinstance(x, Tensor)}
            if self.recorder.rank == 0:
                save_file(state, self.spec.parameters_file)

    # -- signals

    def _on_signal(self, number: int, frame: object) -> None:
        self._signal = number

    def _release_signals(self) -> None:
        """Give the script its handlers back, and deliver the signal that was held back."""
        for number, handler in self._handlers.items():
            if signal.getsignal(number) == self._on_signal:  # the framework may have reset it
                signal.signal(number, handler)
        self._handlers = {}
        number, self._signal = self._signal, 0
        if number:
            self.recorder.flush()
            signal.raise_signal(number)

    # -- files

    def _checkpoints(self) -> list[Path]:
        """Return the complete checkpoints, newest first."""
        return list_checkpoints(self._folder)[::-1]

    def _save(self, step: int, batch: Any, save: Callable[[Path], None]) -> None:
        staging = self._folder / f"partial-{step}"
        staging.mkdir(parents=True, exist_ok=True)
        state = random_state()
        save(staging)
        set_random_state(state)
        own = staging / f"weft-{self.recorder.rank}.safetensors"
        save_file(state | {"batch": torch.tensor(checksum(batch), dtype=torch.float64, device="cpu")}, own)
        self.agree(0)
        if self.recorder.rank == 0:
            self._publish(staging, step)
        self.agree(0)  # a worker's exit could end worker 0 before it is done
        self.process.send({"saved": step})

    def _publish(self, staging: Path, step: int) -> None:
        if not all((staging / f"weft-{rank}.safetensors").exists() for rank in range(self.spec.workers)):
            raise self._not_shared()
        for link in filter(Path.is_symlink, list(staging.iterdir())):  # they only guided the framework's writes
            link.unlink()
        files = {str(path.relative_to(staging)): path.stat().st_size for path in staging.rglob("*") if path.is_file()}
        manifest = Manifest(step, self.spec.workers, self._command, files=files)
        (staging / FRAMEWORK_MANIFEST).write_bytes(msgspec.json.encode(manifest))
        for path in staging.rglob("*"):
            descriptor = os.open(path, os.O_RDONLY)
            os.fsync(descriptor)
            os.close(descriptor)
        fsync_directory(staging)
        published = staging.rename(free_name(self._folder, step, digits=12))
        fsync_directory(self._folder)
        for kept in filter(None, prune(published, self.recorder.config.keep, spare=())):
            self.recorder.warn(kept, about="deletions")
        for leftover in [*self._folder.glob("partial-*"), *leftovers(self._folder)]:
            delete_checkpoint(leftover, Incomplete())

    def _read(self, checkpoint: Path) -> Manifest:
        try:
            manifest = decode_json((checkpoint / FRAMEWORK_MANIFEST).read_bytes(), Manifest)
        except (OSError, msgspec.MsgspecError) as error:
            raise CheckpointError(
                f"Cannot read {checkpoint / FRAMEWORK_MANIFEST}: {error}. Delete its folder to resume from an earlier "
                "checkpoint."
            ) from None
        if manifest.command != self._command:
            raise ConfigError(
                f"The run folder holds checkpoints of another command: {' '.join(manifest.command)}. Repeat that "
                "command to continue it, or choose another --run-dir."
            )
        return manifest

    def _restore(self, checkpoint: Path, batch: Any) -> None:
        """Restore this rank's random state, and warn of everything that differs from an uninterrupted run."""
        workers = self._read(checkpoint).workers
        if workers != self.spec.workers:
            self.warn(f"it was saved by {workers} workers, so the batches and random numbers differ")
            return
        state = load_file(checkpoint / f"weft-{self.recorder.rank}.safetensors")
        if not are_close([state["batch"].item(), checksum(batch)]):
            self.warn(
                "the data loader returns another batch. Its order or its augmentation depends on random state that "
                "the framework does not save"
            )
        set_random_state(state)
        if has_settings(self.recorder.config):
            pattern = describe_pattern(self.recorder.config)
            self.warn(f"the framework saves neither the state of {pattern} nor each worker's own optimizer")

    def warn(self, why: str) -> None:
        self.recorder.warn(f"The resumed run differs from an uninterrupted one, because {why}.", on_any_rank=True)

    def _not_shared(self) -> Incompatible:
        return Incompatible(
            f"The workers see different files in {self.root}. --recover needs a --run-dir on a file system that all "
            "hosts share."
        )


def random_state() -> dict[str, Tensor]:
    state = {"host": host_rng_state(), "torch": torch.get_rng_state()}
    return state | ({"cuda": torch.cuda.get_rng_state()} if torch.cuda.is_initialized() else {})


def set_random_state(state: dict[str, Tensor]) -> None:
    set_host_rng_state(state["host"])
    torch.set_rng_state(state["torch"])
    if "cuda" in state and torch.cuda.is_initialized():
        torch.cuda.set_rng_state(state["cuda"])
