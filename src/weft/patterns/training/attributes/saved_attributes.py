"""Saving and loading of a worker's changed attributes, with warnings about those that cannot be saved."""

from __future__ import annotations

from typing import Any

from weft.config import FIRST_PART, part_of
from weft.patterns.context import Context, Resume
from weft.patterns.training.attributes.attribute_state import AttributeState, about_begun_anew, about_lost

ATTRIBUTES = "attributes"  # the checkpoint key


class SavedAttributes:
    def __init__(self, ctx: Context, attributes: AttributeState) -> None:
        self.ctx, self.attributes = ctx, attributes
        self.told = set[str]()  # unsavable attributes that were already reported
        self.begins_anew = False  # the checkpoint being resumed has no attributes

    def load(self, resume: Resume) -> None:
        """Load this worker's attributes if it saved its own, and otherwise those of rank 0."""
        own = resume.parts.get(part_of(self.ctx.pattern.recovery.writer_for(self.ctx.rank)), {})
        saved = own.get(ATTRIBUTES, resume.parts[FIRST_PART].get(ATTRIBUTES))
        self.begins_anew = saved is None
        self.attributes.load(saved or {})

    def state(self) -> dict[str, Any]:
        state, lost = self.attributes.state()
        if self.ctx.rank == 0 and self.begins_anew and state:
            self.ctx.tell("warning", text=about_begun_anew(self.attributes.changed()))
        self.begins_anew = False
        if self.ctx.rank == 0 and (new := sorted({*lost} - self.told)):
            self.told.update(new)
            self.ctx.tell("warning", text=about_lost(new))
        return state
