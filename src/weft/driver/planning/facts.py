"""The preflight: one trial step that collects facts about the task and the machine before the workers start."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

import msgspec
from msgspec.structs import replace

from weft.clusters.base import LinkSpec, Session
from weft.clusters.temporary_workers import call, call_all
from weft.config import Config
from weft.engine.facts import Facts
from weft.job.spec import Job
from weft.patterns import registry
from weft.report.exporters import Observer
from weft.utils.start_timeline import mark_start, record_phase
from weft.utils.status import show_status

logger = logging.getLogger(__name__)


class EarlyChoices(Exception):
    """Raised if the task chooses where its run is stored or tracked, so that the launcher must start again."""

    def __init__(self, folder: str, track: str) -> None:
        self.folder = folder
        self.track = track


def learn_facts(
    session: Session,
    observer: Observer,
    job: Job,
    entry: str = "weft.runtime.main:learn_facts",
    on_message: Callable[[dict[str, Any]], None] | None = None,
) -> tuple[Config, Facts]:
    """Run the preflight step. Return the config with the task's defaults filled in, and the collected ``Facts``.

    ``job`` is sent to the entry point ``entry``, whose messages also go to ``on_message``.

    An external launcher may show each process only its own GPU (torchrun --virtual-local-rank, srun --gpus-per-task).
    If the preflight then sees fewer GPUs than there are workers on its host, every worker is asked which GPU it would
    use.
    """
    hosts = [list(members) for members in session.hosts]
    config = job.config
    gpu = session.gpus[0] if session.gpus else 0
    job = replace(job, per_host=max(map(len, hosts)), shares_gpus=config.cluster != "torchrun")
    job = replace(job, gpu=gpu, host_gpus=list(session.gpus[: len(hosts[0])]))
    while True:
        mark_start("")
        record_phase("preflight", "importing torch")
        show_status("Importing torch and the task")
        payload = msgspec.to_builtins(job)
        del payload["gateway"]  # so that the process does not connect to it
        reply = call(session, observer, entry, payload, on_message=on_message)
        if "early_choices" in reply:
            raise EarlyChoices(**reply["early_choices"])
        mark_start("planning")
        session.setup_s = max(session.setup_s, reply.get("seconds", 0))
        completed = msgspec.convert(reply["config"], Config, strict=False)
        completed = replace(completed, task=config.task, key=config.key)  # not another host's paths
        facts = msgspec.convert(reply["facts"], Facts, strict=False)
        completed = registry.pattern_of(completed).resolver.completed(facts, completed)
        if completed.fixes_validation_batches is None:
            completed = replace(completed, fixes_validation_batches=facts.findings.needs_fixed_validation)
        machines = facts.machines.placed(hosts, session.spans_hosts or session.is_virtual_network, session.gpus)
        facts = replace(facts, machines=machines)
        for purpose, seconds in facts.profile.pass_seconds.items():
            logger.debug("The preflight's %d passes for %s took %.3f s", len(seconds), purpose, sum(seconds))
        is_unsure = machines.device == "cuda" and machines.gpus < machines.per_host and not job.shares_gpus
        if not is_unsure or have_own_gpus(session, observer, completed, hosts):
            return completed, facts
        job = replace(job, shares_gpus=True)  # the next preflight raises an error or falls back to the CPU


def have_own_gpus(session: Session, observer: Observer, config: Config, hosts: list[list[int]]) -> bool:
    """Return True if every worker would use a different GPU."""
    gpu_ids: list[str] = []
    call_all(
        session,
        observer,
        "weft.runtime.benchmark:report_gpus",
        {"config": msgspec.to_builtins(config), "hosts": hosts},
        [LinkSpec("tcp", config.workers, config.deadline_s)],
        lambda message: gpu_ids.extend(message["gpus"]),
        "while looking for its GPU",
    )
    return all(gpu_ids) and len(set(gpu_ids)) == config.workers
