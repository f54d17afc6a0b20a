"""Saves one call of a framework's training method, resumes it, and verifies that the resume is exact."""

from __future__ import annotations

import contextlib
import math
import os
import re
import time
from pathlib import Path
from typing import Any, Self

import torch
from safetensors.torch import save_file
from torch import Tensor

from weft.engine.inspection.fingerprints import short_digest
from weft.engine.tolerances import compare_repeated_loss, describe_unclear_loss
from weft.errors import CheckpointError
from weft.resilience.deletion import Incomplete, delete_checkpoint, report_deletions
from weft.scripts.checksums import are_close, checksum
from weft.scripts.ddp.recovery.calls import MODEL, Call, code_checksums, current_place, data_digest
from weft.scripts.ddp.recovery.checkpoints import Checkpoints, Restored
from weft.scripts.ddp.recovery.framework import Framework
from weft.scripts.ddp.recovery.inspection import Inspection
from weft.scripts.ddp.recovery.live_state import LiveState, is_storable
from weft.scripts.ddp.recovery.outputs import Outputs, flush_events
from weft.scripts.ddp.recovery.random_state import LoaderDraws, random_state, set_random_state
from weft.scripts.ddp.recovery.recovery import Recovery, write_call
from weft.scripts.recorder import describe_pattern
from weft.scripts.request import has_settings
from weft.scripts.spec import say
from weft.user_code.patching import Patches
from weft.utils.dtype_names import dtype_name
from weft.utils.manual_pages import with_page
from weft.utils.name_lists import abbreviate_names
from weft.verification import Check, Verifier, is_due

SEEDS = ("seed", "data_seed")
LOSSES = "losses"  # the file of some losses since the latest checkpoint


class TrainingCall:
    """One worker's part in a call. All workers must enter it, and call ``before_step`` and ``finish``, together.

    Attributes:
        resumed: The checkpoint to resume from, if any.
        is_repeated: Whether an earlier start of the script has begun this call.
        patches: The wrappers that last until the call ends.
        until_restored: What to undo when the framework has reached the saved batch.
    """

    def __init__(self, recovery: Recovery, framework: Framework) -> None:
        self.recovery = recovery
        self.framework = framework
        self.recorder = recovery.recorder
        self.is_lead = self.recorder.rank == 0
        self.verifier = Verifier(self.recorder.emit)
        self.outputs = Outputs()
        self.patches = Patches()
        self.until_restored = contextlib.ExitStack()
        self.resumed: Restored | None = None
        self._first_step: int | None = None  # at the call's first start
        self._step: int | None = None  # the latest one that has begun
        self._losses: dict[int, float] = {}  # from earlier starts, by the number of steps since the checkpoint
        self._is_exact = True
        self._inputs = Inspection(self.verifier, Check.NEXT_EXAMPLES)

    def __enter__(self) -> Self:
        self.live = LiveState(self.framework, self.verifier)
        self.folder, self.call, self.is_repeated = self.recovery.claim(self._describe, self.framework.LENGTH)
        self.checkpoints = Checkpoints(self.folder, self.recovery.link, self.recorder.config.keep)
        if name := self.recovery.on_lead(self._roll_back):
            self.resumed = self.checkpoints.load(name)
            self._first_step = self.resumed.meta.get("first_step", 0)
            if self.is_lead and self.resumed.is_finished:
                say(f"This call has already finished, at step {self.resumed.step}. Loading its result.")
                if unknown := list(self._inputs.failures):
                    self.recorder.warn(
                        f"Weft could not inspect {abbreviate_names(unknown)}, so the stored result in {self.folder} "
                        "may belong to other inputs. To train the call again, delete that folder.",
                        page="script_recovery",
                    )
            elif self.is_lead:
                say(f"Resuming from step {self.resumed.step}.")
        trained = self.resumed.step - (self._first_step or 0) if self.resumed else 0
        self.recorder.from_step = (self.recorder.from_step or 0) + trained
        self.draws = LoaderDraws(self.patches)
        return self

    def __exit__(self, kind: type[BaseException] | None, *exc: object) -> None:
        self.until_restored.close()
        self.patches.undo()
        self.recovery.release_signals()
        file = self.recovery.spec.parameters_file
        if file and kind is None:
            state = self.framework.model.state_dict()  # on all workers, because it may average their models
            if self.is_lead:
                save_file({name: x.contiguous().clone() for name, x in state.items() if isinstance(x, Tensor)}, file)

    def _describe(self) -> Call:
        place = current_place()
        settings = self.framework.settings()
        paths = [settings.pop(name) for name, value in list(settings.items()) if _is_label(name, value)]
        hints = {
            "line": place.line,
            "seed": short_digest([settings.pop(name, None) for name in SEEDS]),
            "random state": short_digest(torch.get_rng_state()),
            "folders": short_digest([paths, self.framework.output_folders()]),
            "data": data_digest(self.framework.data),
        }
        with self._inputs.of("the initial model"):
            hints |= self.live.hints()
        settings[MODEL] = self._shapes()
        digests = dict.fromkeys(settings, "")
        for name, value in settings.items():
            with self._inputs.of(f"the setting {name}"):
                digests[name] = short_digest(value)
        return Call(
            command=self.recovery.command,
            workers=self.recovery.spec.workers,
            code=code_checksums(),
            loops=place.loops,
            may_repeat=place.may_repeat,
            settings=digests,
            hints=hints,
            choices=self.framework.first_choices(),
        )

    def _shapes(self) -> str:
        """Return a digest of the parameters' names and shapes, which pruning does not change."""
        parameters = [(name, p) for name, p in self.framework.model.named_parameters() if is_storable(p)]
        return short_digest(sorted((name.removesuffix("_orig"), tuple(p.shape)) for name, p in parameters))

    def _roll_back(self) -> str:
        """Choose the checkpoint, and undo the script's outputs since then. Return its name, or ""."""

        def is_usable(meta: dict[str, Any]) -> bool:
            return not meta["is_finished"] or meta["settings"] == short_digest(self.call.settings)

        def on_damage(problem: str) -> None:
            self._differs(
                Check.OUTPUT_FILES, f"a checkpoint is damaged ({problem.rstrip('.')}), and later files remain"
            )

        name = self.checkpoints.newest(is_usable, on_damage)
        self._open_journal(name)
        if urls := self.outputs.undo():
            self._differs(Check.OUTPUT_FILES, f"{abbreviate_names(urls)} cannot be rolled back")
        for line in (self._journal / LOSSES).read_text().splitlines():
            with contextlib.suppress(ValueError):  # a crash interrupted it
                count, loss, _ = line.split(" ")
                self._losses[int(count)] = float(loss)
        return name

    def _flush_events(self) -> list[Path]:
        return flush_events(self.framework.tensorboard_writers(), self.recovery.created_at)

    def _open_journal(self, checkpoint: str) -> None:
        self._journal = self.folder / f"partial-after-{checkpoint or 'start'}"
        self.outputs.open(self._journal)
        (self._journal / LOSSES).touch()

    def own_checkpoint(self, chosen: Any) -> Any:
        """Return ``chosen``, or the first attempt's checkpoint path if the rollback may have removed ``chosen``."""

        def choose() -> bool:
            exists = isinstance(chosen, str | os.PathLike) and os.path.exists(chosen)
            return self.outputs.has_new_files and not exists

        return self.call.choices["checkpoint"] if self.recovery.on_lead(choose) else chosen

    # -- training

    def before_step(self, step: int, batch: Any) -> None:
        """Call this with each step's first batch. Further calls for the same step do nothing."""
        if step == self._step:
            return
        is_first = self._step is None
        self._step = step
        self._has_loss = False
        recovery = self.recovery
        recovery.hold_signals()
        if is_first:
            self._begin(step, batch)
            return
        every = recovery.spec.save_every
        is_due_anywhere, is_stopping = recovery.agree(
            step % every == 0 if every else recovery.timer.is_due(), recovery.signal
        )
        if is_due_anywhere or is_stopping:
            began_s = time.monotonic()
            self._save(step, batch, is_finished=False)
            recovery.timer.record(time.monotonic() - began_s)
        if is_stopping:
            recovery.release_signals()

    def _begin(self, step: int, batch: Any) -> None:
        self._first_shapes = self._shapes()
        self._count = 0
        if self.resumed is None:
            self._first_step = step
        else:
            self._restore(self.resumed, step, batch)
        if self.is_lead:
            self._events = self._flush_events()
            for file in self._events:  # a restart logs again what this start has logged so far
                self.outputs.before_append(file, file.stat().st_size if file in self.recovery.finished_events else 0)
            if self.is_repeated and (names := self.framework.remote_loggers()):
                self._differs(Check.OUTPUT_FILES, f"{abbreviate_names(names)} may start a new run or log steps twice")

    def on_loss(self, loss: Any) -> None:
        """Log the first loss of steps 1, 2, 4, ... after a checkpoint, or compare it with that of an earlier start."""
        if not self.is_lead or self._step is None or self._has_loss or not isinstance(loss, Tensor):
            return
        self._has_loss = True
        self._count += 1
        if not is_due(self._count):
            return
        inspection = Inspection(self.verifier, Check.REPEATED_LOSSES)
        with inspection.of("the loss"):
            value = loss.detach().mean().item()
        if inspection.failures:
            return
        if self._count not in self._losses:
            with (self._journal / LOSSES).open("a") as file:
                file.write(f"\n{self._count} {value!r} .")
            return

        # Other processors and parallel kernels round differently, and training soon amplifies the difference.
        is_exact = loss.is_cpu and torch.get_num_threads() == 1 and len(self.recovery.spec.hosts) < 2
        if self.resumed is None or not self._is_exact or not (is_exact or self._count <= 2):
            return
        before = self._losses[self._count]
        dtype = dtype_name(loss.dtype) if loss.is_cpu else "bfloat16"  # a script may use autocast
        outcome = compare_repeated_loss(value, before, is_exact, dtype)
        if outcome == "unclear":
            self.verifier.skipped(Check.REPEATED_LOSSES, describe_unclear_loss(self._step + 1, value, before))
        elif outcome == "different":
            self._differs(
                Check.REPEATED_LOSSES,
                f"step {self._step + 1} was repeated with a loss of {value:.10g} instead of {before:.10g}. The loss "
                "may depend on state that Weft does not find, such as that of a dataset, an iterator or a file",
            )
        else:
            self.verifier.passed(Check.REPEATED_LOSSES)

    def finish(self, step: int) -> None:
        """Call this when training has ended, or in place of training if the call had finished before."""
        self.patches.undo()  # a restart repeats what follows, such as Lightning's teardown hooks
        if self.resumed is not None and self.resumed.is_finished:
            self._restore(self.resumed, self.resumed.step, None)
            self.recovery.agree(0)
            self.checkpoints.clear_scratch()
        elif self._step is not None:
            # A restart could not load a model that has changed its structure, so it repeats the last steps instead.
            if not self.recovery.agree(self._shapes() != self._first_shapes)[0]:
                self._save(step, None, is_finished=True)
        elif self.resumed is not None:
            raise CheckpointError(
                f"The trainer has ended without reaching the saved step {self.resumed.step}, so the call has less "
                "data or fewer steps than before. Restore them, or choose another --run-dir."
            )

    # -- saving and restoring

    def _save(self, step: int, batch: Any, is_finished: bool) -> None:
        random = random_state()
        if has_settings(self.recorder.config):
            self.framework.model.state_dict()  # averages the workers' models
        state = self.live.state()
        if self.resumed and (holders := self.resumed.own.get("wrappers")) and not state["wrappers"]:
            why = f"the script has not assigned the wrapped model to {abbreviate_names(holders)} again"
            self._differs(Check.RESTORED_ATTRIBUTES, why)
        (lacks_tensors,) = self.recovery.agree(not state["has_all_tensors"])  # the framework's save is a collective
        self.checkpoints.clear_scratch()
        state["framework"] = self.framework.save(self.checkpoints.scratch, is_finished, not lacks_tensors)
        state |= {"random": random, "draws": self.draws.state(), "batch": self._checksum(batch)}
        set_random_state(random)
        meta: dict[str, Any] = {"is_finished": is_finished, "first_step": self._first_step}
        if self.is_lead:
            state |= {"outputs": self.outputs.state(), "folders": self.framework.output_folders(), "cwd": os.getcwd()}
            meta["settings"] = short_digest(self.call.settings)
            self._events = self._flush_events() or self._events
        self.recovery.agree(0)
        frozen = state["model"].keys() - set(state["trained"])
        report_deletions(self.verifier, self.checkpoints.save(step, state, meta, frozen))
        self._count = 0
        self._losses.clear()
        if self.is_lead:
            self._after_save(is_finished)
        self.recovery.process.send({"saved": step})

    def _checksum(self, batch: Any) -> float:
        result = math.nan
        with self._inputs.of("a batch"):
            result = checksum(batch)
        return result

    def _after_save(self, is_finished: bool) -> None:
        for leftover in list(self.folder.glob("partial-*")):
            delete_checkpoint(leftover, Incomplete())
        if is_finished:
            self.recovery.finished_events.update(self._events)
            self.call.is_finished = True
            write_call(self.folder, self.call)
        else:
            self._open_journal(self.checkpoints.latest)
            for file in self._events:
                self.outputs.before_append(file, file.stat().st_size)

    def _restore(self, resumed: Restored, step: int, batch: Any) -> None:
        self.until_restored.close()
        if step != resumed.step:
            raise CheckpointError(
                f"The trainer has resumed at step {step}, but the checkpoint is of step {resumed.step}. Remove the "
                "callback or the override that changes its progress, or use --restarts instead of --recover."
            )
        if resumed.is_first_format:
            self.verifier.skipped(Check.RESTORED_ATTRIBUTES, "An earlier version of Weft wrote the checkpoint.")
            self.framework.restore(resumed)
        else:
            self._restore_objects(resumed)
        if resumed.workers != self.recovery.spec.workers:
            why = f"it was saved by {resumed.workers} workers, so the batches and random numbers differ"
            self._differs(Check.NEXT_EXAMPLES, why)
            return
        set_random_state(resumed.own["random"])
        if resumed.is_finished:
            return
        checksums = [resumed.own["batch"], self._checksum(batch)]
        if any(map(math.isnan, checksums)):
            self.verifier.skipped(Check.NEXT_EXAMPLES, "Weft could not inspect the batch.")
        elif are_close(checksums):
            self.verifier.passed(Check.NEXT_EXAMPLES)
        else:
            self._differs(
                Check.NEXT_EXAMPLES,
                "the data loader returns another batch. Its order or its augmentation depends on state that is not "
                "saved, such as a stream's epoch or the random state of loader processes",
            )
        if has_settings(self.recorder.config):
            self._differs(
                Check.RESTORED_OPTIMIZER, f"the state of {describe_pattern(self.recorder.config)} is not saved"
            )

    def _restore_objects(self, resumed: Restored) -> None:
        folders = list(zip(resumed.lead["folders"], self.framework.output_folders(), strict=False))
        moved = {old: new for old, new in folders if old != new}

        def rename(text: str) -> str:
            """Move a path to its new folder. It may also be a key within the path of an attribute."""
            for old, new in moved.items():
                text = re.sub(rf"(?<![^.]){re.escape(old)}(?=/|$)", lambda _, new=new: new, text)  # type: ignore[misc]
            return text

        self.framework.restore(resumed, rename)
        if differing := self.live.load(resumed.own, rename):
            self._differs(Check.RESTORED_ATTRIBUTES, f"{abbreviate_names(differing)} could not be restored")
        elif unknown := list(self.live.inspection.failures):
            if self.is_lead:
                say(f"Weft could not inspect {abbreviate_names(unknown)}, so any state there may not be restored.")
        else:
            self.verifier.passed(Check.RESTORED_ATTRIBUTES)
        if not self.is_lead:
            return
        # A relative folder also moves if each start has its own working directory, as under Hydra.
        places = {os.path.join(resumed.lead["cwd"], old): new for old, new in folders if old}
        if changed := self.outputs.restore(resumed.lead["outputs"], places):
            why = f"{abbreviate_names(changed)} changed or disappeared after step {resumed.step}"
            self._differs(Check.OUTPUT_FILES, why)
        else:
            self.verifier.passed(Check.OUTPUT_FILES)

    def _differs(self, check: Check, why: str) -> None:
        text = f"The resumed run may differ from an uninterrupted one, because {why}."
        text = with_page(text, "script_recovery")
        self._is_exact &= check is Check.OUTPUT_FILES
        self.verifier.mismatch(check, text)
        self.recorder.warn(text, on_any_rank=True)  # a result keeps only the first text of each check


def _is_label(name: str, value: Any) -> bool:
    """Return True for a path or a run's name, which may contain the time."""
    if not isinstance(value, str):
        return isinstance(value, Path)
    return name in ("run_name", "run_id") or bool(re.search(r"/|\d{4}", value))
