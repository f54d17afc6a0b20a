"""The check that a task's writes to parameters have the effect that they would have in one process."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from weft.engine.model.parameter_writes import Write, WriteWatcher
from weft.errors import Incompatible
from weft.patterns.model_parallel.pipeline.shared_parameters import SharedParameters
from weft.patterns.model_parallel.pipeline.stage_runner import StagedModel


class StageWrites:
    """Watches the calls of one worker's stages.

    Attributes:
        written: The names of all parameters that the loss has written to in training.
    """

    def __init__(self, staged: StagedModel, shared: SharedParameters) -> None:
        self.staged = staged
        self.shared = shared
        self.written: set[str] = set()
        self._watcher = WriteWatcher()
        self._changed: set[str] = set()  # in this step

    def begin_step(self) -> None:
        self._changed.clear()

    @contextmanager
    def checking(self, piece: int | None = None, has_pending_backward: bool = False) -> Iterator[None]:
        """Wrap the call of a stage on micro-batch or time chunk ``piece``, which is None outside of training."""
        self.staged.rewritten.clear()
        self._watcher.begin(self.shared.present())
        try:
            yield
        finally:  # the call is repeated after a surprise, but its writes are not undone
            for write in self._watcher.end(hidden=self.staged.rewritten):
                if piece is not None:
                    self.written.add(write.name)
                if why := self._why_wrong(write, piece, has_pending_backward):
                    raise Incompatible(
                        f"{type(self.staged.task).__name__} {write.describe()}, but {why}. Move the write to the "
                        "task's after_update(model), or use --pattern sharded or allreduce."
                    )

    def _why_wrong(self, write: Write, piece: int | None, has_pending_backward: bool) -> str:
        name = write.name
        if write.raises_version and has_pending_backward:
            return "earlier micro-batches in the pipeline still need it for their backward passes"
        if not write.has_changed():
            return ""
        is_everywhere = name in self.staged.flow.opened or not (write.raises_version or write.access.has_written)
        if self.shared.is_copy(name) and not is_everywhere:
            return "the pipeline stage that runs this code has only a copy of it"
        if piece is None:
            return ""
        if piece > 0 or name in self._changed:
            return "a pipeline calls loss for each micro-batch, and a later call has changed the values again"
        if write.access.follows_use:
            return "it has already used the old values, which the other micro-batches of the pipeline would not get"
        self._changed.add(name)
        return ""
