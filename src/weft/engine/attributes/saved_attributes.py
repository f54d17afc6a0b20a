"""Saving and loading of a worker's changed attributes, with warnings about those that cannot be saved."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from weft.config import COMMON_PART, part_of
from weft.engine.attributes.attribute_state import FROZEN, AttributeState
from weft.engine.attributes.digests import enclosing_paths
from weft.engine.attributes.lost_state import why_not_compared
from weft.engine.attributes.state_warnings import (
    overridden_state_warning,
    reset_state_warning,
    unsavable_state_warning,
)
from weft.engine.context import Context, Resume
from weft.engine.model.config_changes import outside_configs
from weft.utils.manual_pages import with_page
from weft.utils.run_record import OPTION

ATTRIBUTES = "attributes"  # the checkpoint key


class SavedAttributes:
    def __init__(self, ctx: Context, attributes: AttributeState) -> None:
        self.ctx = ctx
        self.attributes = attributes
        self.warned = set[str]()  # unsavable attributes that were already reported
        self.was_reset = False  # the checkpoint being resumed has no attributes
        self.covered = set[str]()  # the paths that are restored or checked even then

    def load(self, resume: Resume, settings: Collection[str]) -> None:
        """Load this worker's attributes if it saved its own, and otherwise those of rank 0.

        Args:
            settings: The paths that ``Settings`` restores.
        """
        self.covered = {FROZEN if path.endswith(".requires_grad") else path for path in settings}
        if not why_not_compared(resume):
            self.covered |= {"self", "model", FROZEN}
        worker_part = resume.parts.get(part_of(self.ctx.pattern.recovery.writer_for(self.ctx.rank)), {})
        saved = worker_part.get(ATTRIBUTES, resume.parts[COMMON_PART].get(ATTRIBUTES))
        self.was_reset = saved is None
        saved = dict(saved or {})
        if "self" in saved:  # an option that training modifies starts again if the user has changed it
            saved["self"] = [
                (name, change) for name, change in saved["self"] if f"{OPTION}{name}" not in resume.changed
            ]
        if resume.is_task_changed:
            restarted = {f"self.{name.removeprefix(OPTION)}" for name in resume.changed if name.startswith(OPTION)}
            paths = self.attributes.overridden(saved)
            paths = [path for path in paths if ".".join(path.split(".")[:2]) not in restarted]
            if paths:
                self.ctx.emit("warning", text=with_page(overridden_state_warning(paths), "resume"), once=True)
        self.attributes.load(saved)

    def state(self) -> dict[str, Any]:
        state, lost = self.attributes.state()
        if self.ctx.rank == 0 and self.was_reset and state:
            changed = outside_configs(self.attributes.places())
            if reset := [path for path in changed if self.covered.isdisjoint(enclosing_paths(path))]:
                self.ctx.emit("warning", text=with_page(reset_state_warning(reset), "resume"))
        self.was_reset = False
        new = sorted({*lost} - self.warned)
        if self.ctx.rank == 0 and new:
            self.warned.update(new)
            self.ctx.emit("warning", text=with_page(unsavable_state_warning(new), "resume"))
        return state
