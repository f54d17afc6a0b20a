"""The choice of the peers that continue together. All peers of a rendezvous derive the same choice from its calls."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any

import msgspec

NO_MODEL = -1  # in place of a step
FIRST_MACHINE = 0  # stands for all peers that the run's launcher has started, because they share its folder


class Standing(msgspec.Struct, frozen=True, array_like=True):
    """The status that a peer reports in a rendezvous.

    Attributes:
        previous: The members of its previous group.
        unreachable: The peers that it has lost, and that may be training behind a partition.
        has_last_model: Whether it holds the model with which the run ends or stops.
        is_done: Whether it has also saved and evaluated that model, and stays only to pass it on.
        served: The machines that are known to have done so.
        join_at: The address at which its `weft join` admits peers, or "".
    """

    step: int
    previous: tuple[int, ...] = ()
    unreachable: frozenset[int] = frozenset()
    wants_stop: bool = False
    has_last_model: bool = False
    is_done: bool = False
    served: frozenset[int] = frozenset()
    join_at: str = ""


@dataclass(frozen=True)
class Grouping:
    """The outcome of a rendezvous.

    Attributes:
        workers: The number of peers that the run's launcher has started. Those with higher IDs have joined.
        members: The group in rank order. All of its peers reach each other.
        present: The members, and the peers that step aside because they reach only some of them.
        step: The step of the most advanced peer that is present.
        source: The peer from which the group takes the run's last model, or None if the group trains.
        served: The machines that already have that model.
        is_primary: Whether the group may save into the first machine's folder. Only one side of a partition does.
        is_takeover: Whether the group has just lost the first machine.
    """

    number: int
    workers: int
    members: tuple[int, ...]
    present: frozenset[int]
    step: int = 0
    source: int | None = None
    served: frozenset[int] = frozenset()
    is_primary: bool = True
    is_takeover: bool = False

    def machine_of(self, member: int) -> int:
        return FIRST_MACHINE if member < self.workers else member

    def lead_rank(self, member: int) -> int:
        """Return the first rank on the machine of ``member``."""
        return 0 if member < self.workers else self.members.index(member)

    def leads(self, member: int) -> bool:
        """Return True if ``member`` reports the group's progress to its launcher, and saves for its machine."""
        if self.machine_of(member) in self.served:
            return False
        return member >= self.workers or (self.is_primary and member == self.members[0])

    @property
    def saves_jointly(self) -> bool:
        """Whether each peer adds its own state to a checkpoint, for which all must share one folder."""
        return self.is_primary and self.source is None and max(self.members) < self.workers


def choose_grouping(
    number: int, workers: int, standings: Mapping[int, Standing], links: Mapping[int, frozenset[int]]
) -> Grouping:
    """Choose a large group that has a model and no broken link. It is empty if there is none.

    Args:
        links: For each peer, those that it is connected to.
    """
    step = max(standing.step for standing in standings.values())
    # A last model does not count if the other side of a partition has trained further.
    sources = {member for member, each in standings.items() if each.has_last_model and each.step == step}
    group, source = _grow_group(standings, sources, links)
    ranked = rank_order({member: standings[member].previous for member in group})
    members = tuple(sorted(ranked, key=lambda member: member >= workers))

    # The first machine's missing peers may still be training behind a partition. Decide which side saves.
    unreachable = {peer for standing in standings.values() for peer in standing.unreachable} - standings.keys()
    is_larger = partition_priority(standings.keys()) >= partition_priority(unreachable)
    had_first = any(peer < workers for member in members for peer in standings[member].previous)
    return Grouping(
        number=number,
        workers=workers,
        members=members,
        present=frozenset(standings),
        step=step,
        source=source,
        served=frozenset(machine for member in sources for machine in standings[member].served),
        is_primary=is_larger or min(unreachable) >= workers,
        is_takeover=had_first and min(members) >= workers,
    )


def _grow_group(
    standings: Mapping[int, Standing], sources: set[int], links: Mapping[int, frozenset[int]]
) -> tuple[set[int], int | None]:
    """Return the peers of the next group, and the one of ``sources`` that gives them the run's last model, if any."""
    waiting = {member for member, standing in standings.items() if not standing.is_done}
    trained = {member for member in waiting if standings[member].step != NO_MODEL}

    # Grow a group around each peer that has the right model. A model that is already saved takes priority.
    group: set[int] = set()
    source = None
    for seed in sorted(sources or trained, key=lambda each: (each in waiting, -standings[each].step, each)):
        candidates = waiting & {seed, *links[seed]}
        if len(candidates) <= len(group):
            continue
        grown = grow_clique(seed, candidates, links)
        if len(grown) > len(group):
            group = grown
        if sources:
            source = seed
            break
    return group, source


def grow_clique(seed: int, candidates: set[int], links: Mapping[int, frozenset[int]]) -> set[int]:
    """Return ``seed`` and some candidates that all reach each other, trying the best connected ones first."""
    clique = {seed}
    for member in sorted(candidates, key=lambda each: (-len(links[each] & candidates), each)):
        if clique <= links[member]:
            clique.add(member)
    return clique


def rank_order(heard: Mapping[int, tuple[int, ...]]) -> tuple[int, ...]:
    """Return the process IDs of the new group in rank order, given each process's previous group in ``heard``.

    Members of the largest previous group come first and keep their order. New processes come last.
    """
    # Groups that differ only in lost processes count as one, so that rank 0 keeps its rank.
    heard = {member: tuple(each for each in last if each in heard) for member, last in heard.items()}
    group_sizes = Counter(heard.values())

    def place(member: int) -> tuple[Any, ...]:
        last = heard[member]
        return not last, -group_sizes[last], last, last.index(member) if member in last else member

    return tuple(sorted(heard, key=place))


def partition_priority(members: Collection[int]) -> tuple[int, int]:
    """Return a sort key that decides which side of a network partition takes priority.

    The side with more peers has the greater key. Ties go to the side that contains the lowest rank.
    """
    return len(members), -min(members, default=0)
