"""A short preflight that only finds the content of a task, and trains nothing."""

from __future__ import annotations

from msgspec.structs import replace

from weft.clusters.base import Session
from weft.config import Config
from weft.driver.planning.facts import learn_facts
from weft.driver.planning.placement import place_processes
from weft.driver.run_content import content_of
from weft.errors import ConfigError, DataError, MemberFailed, TaskError
from weft.job.spec import Job
from weft.report.exporters import SilentObserver
from weft.utils.run_origin import Origin, RunContent


def inspect_content(session: Session, origin: Origin, config: Config, is_reseeded: bool = False) -> RunContent:
    """Return what a task trains, from a short preflight. With ``is_reseeded``, unseeded random numbers differ in it."""
    entry = "weft.runtime.main:learn_facts_reseeded" if is_reseeded else "weft.runtime.main:learn_facts"
    config = replace(config, accepts_differences=True)  # an earlier run may have accepted them
    place_processes(config, session)
    try:
        job = Job(config=config, is_checked=True, is_timed=False)
        _, facts = learn_facts(session, SilentObserver(), job, entry)
    except (ConfigError, DataError, TaskError, MemberFailed) as error:
        if isinstance(error, MemberFailed) and not (error.failure and error.failure.is_out_of_memory):
            raise
        return RunContent(unknown={"the task or its data": error.message.splitlines()[-1].strip().rstrip(".")})
    return content_of(facts, config, origin)
