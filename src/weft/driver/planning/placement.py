"""Assigns a run's processes to hosts, and describes the result for the plan."""

from __future__ import annotations

from weft.clusters.base import Session
from weft.config import Config
from weft.engine.pattern import enumerate_processes
from weft.errors import Incompatible
from weft.patterns import registry
from weft.report.formatting import format_members
from weft.utils.manual_pages import with_page

MAX_HOST_NOTES = 8


def place_processes(config: Config, session: Session) -> tuple[list[str], list[str]]:
    """Tell ``session`` which processes the run has. Return notes and warnings for the plan."""
    pattern = registry.pattern_of(config)
    workers, *others = roles = pattern.roles(config.workers)
    servers = sum(role.count for role in others)
    names, warnings = session.place(workers.count, servers, max(r.replicas for r in roles), config.idle_hosts)
    session.host_names = names
    needs_folder = "--check-equivalence" if config.check_equivalence else "Differential privacy"
    if (config.check_equivalence or pattern.common_options.privacy) and not session.is_first_worker_here:
        raise Incompatible(
            f"{needs_folder} needs the first worker to use the run folder, but that worker would run on {names[0]}. "
            "Start the command on that host."
        )
    on_host: dict[str, dict[str, list[int]]] = {}
    for (member, role), name in zip(enumerate_processes(roles), names):
        on_host.setdefault(name, {}).setdefault(role.name, []).append(member)
    notes = [
        f"Host {name} runs {' and '.join(format_members(*each) for each in by_role.items())}."
        for name, by_role in on_host.items()
    ]
    if len(notes) > MAX_HOST_NOTES:
        notes[2:-1] = [f"{len(notes) - 3} more hosts run the workers in between."]
    if session.is_local and config.key and not config.max_workers:
        notes.append("The key is not needed, because all processes are on this host.")
    if session.spans_hosts:
        is_encrypted = bool(config.key or config.hosts)
        safety = (
            "uses TLS" + ", except that of Gloo and NCCL" * config.insecure
            if is_encrypted
            else "is neither encrypted nor authenticated (--insecure)"
        )
        notes.append(f"Traffic between hosts {safety}.")
    return notes, [with_page(text, "cluster") for text in warnings]
