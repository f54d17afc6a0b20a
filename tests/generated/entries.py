"""What the entries of all lists have in common: a name, and the rules for combining them."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import KW_ONLY, dataclass, field


@dataclass(frozen=True, eq=False)
class Entry:
    """One entry of a list. Rules refer to other entries by their names or tags.

    Args:
        name: Unique among all lists. Commands that repeat a case contain it, so do not rename an entry.
        tags: Further names, which several entries may share.
        only: For the name of another list, the entries with which this one has a meaning.
        never: The entries with which this one has no meaning, or for which Weft promises no particular result.
        rejected: For another entry, a regular expression for the error with which Weft may reject the pair. Declare
            only limits that the docs state. An entry may name itself.
        flagged: The same for a warning, or for a difference in ``result.verified``. The oracles still apply.
    """

    name: str
    _: KW_ONLY
    tags: tuple[str, ...] = ()
    only: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    never: tuple[str, ...] = ()
    rejected: Mapping[str, str] = field(default_factory=dict)
    flagged: Mapping[str, str] = field(default_factory=dict)

    @property
    def words(self) -> set[str]:
        """The names by which rules can refer to this entry."""
        return {self.name, *self.tags}

    def __repr__(self) -> str:
        return self.name


@dataclass(frozen=True, eq=False, repr=False)
class Setting(Entry):
    """An entry that is only a value."""

    value: object
