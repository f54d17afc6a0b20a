"""What one trial step tells about a task and the machine, before any worker starts."""

from __future__ import annotations

from typing import Any

import msgspec

from weft.clusters.base import LinkSpec, Session
from weft.config import Config
from weft.driver.temporary_workers import call, call_all
from weft.patterns.facts import Facts
from weft.report.exporters import Observer


def learn_facts(
    session: Session, observer: Observer, config: Config, entry: str = "weft.runtime.main:learn_facts", **job: Any
) -> tuple[Config, Facts]:
    """With the config as the task completes it. ``job``: what else the entry is told.

    Under a launcher each process may see a GPU of its own (torchrun --virtual-local-rank, srun --gpus-per-task), or all the same few. So where the one that
    is asked sees fewer than there are workers beside it, all of them tell which they would take.
    """
    hosts = [list(members) for members in session.hosts] or [list(range(config.workers))]
    shares_gpus = config.cluster != "torchrun"
    while True:
        job |= {"config": msgspec.to_builtins(config), "per_host": max(map(len, hosts)), "shares_gpus": shares_gpus}
        reply = call(session, observer, entry, job)
        completed = msgspec.convert(reply["config"], Config, strict=False)
        facts = msgspec.convert(reply["facts"], Facts, strict=False)
        facts = msgspec.structs.replace(facts, between_hosts=len(hosts) > 1 or session.apart, hosts=hosts)
        is_unsure = facts.device == "cuda" and facts.gpus < facts.per_host and not shares_gpus
        if not is_unsure or have_own_gpus(session, observer, completed, hosts):
            return completed, facts
        shares_gpus = True  # it is refused, or computes on the CPU


def have_own_gpus(session: Session, observer: Observer, config: Config, hosts: list[list[int]]) -> bool:
    """Whether no two workers would take the same."""
    found: list[str] = []
    call_all(
        session,
        observer,
        "weft.runtime.benchmark:tell_gpus",
        {"config": msgspec.to_builtins(config), "hosts": hosts},
        [LinkSpec("gloo", config.workers, config.deadline_s)],
        lambda told: found.extend(told["gpus"]),
        "while it looked for its GPU",
    )
    return all(found) and len(set(found)) == config.workers
