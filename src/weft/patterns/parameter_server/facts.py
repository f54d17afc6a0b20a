"""What the preflight has found out about a model's sparse tables."""

from __future__ import annotations

from weft.engine.facts import FamilyFacts


class TableFacts(FamilyFacts, frozen=True, kw_only=True):
    """How the servers hold the tables. ``BuildFacts.sliced_tables`` lists those that no process holds as a whole."""

    spread_tables: list[str] = []  # those of which every server holds a part
    read_tables: dict[str, str] = {}  # the sliced ones that the task reads as a whole, with the line that does
    max_table_bytes: int = 0  # the largest of them that a process may hold as a whole, or 0 for no limit
    why_not_sliced: str = ""  # why large tables must be built as a whole, if they must
