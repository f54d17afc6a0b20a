"""Ranks that share a torch process group."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from weft.comm.link import Link
from weft.comm.process_group_backend import process_groups
from weft.comm.shm import Region, ShmLink
from weft.testing.conformance import Make, RankOutcome, in_processes


def shm() -> Make:
    return in_processes(
        connect=lambda rank, world, region, deadline_s: ShmLink(region, rank, deadline_s),
        prepare=lambda world: Region.create(world, 1 << 20),
        clean_up=lambda region: region.close(),
    )


def ranks(world: int, fn: Callable[[Link], Any], deadline_s: float = 20.0) -> list[RankOutcome]:
    def within(link: Link) -> Any:
        with process_groups(link):
            return fn(link)

    return shm()(world)(within, deadline_s)
