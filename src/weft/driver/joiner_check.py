"""The admission check of `weft join`, which runs the preflight on this machine before its worker starts."""

from __future__ import annotations

import contextlib
import platform
from collections.abc import Callable
from typing import Any

import msgspec
from msgspec.structs import replace

from weft.clusters.base import Session
from weft.clusters.message_pipe import Closed, Pipe
from weft.clusters.temporary_workers import call
from weft.driver.supervision.admission import Noise, Verdict, compare, noise_between
from weft.driver.supervision.join_server import Admission
from weft.engine.facts import Facts
from weft.errors import DataError, Interrupted, WeftError, to_wire
from weft.events import Event
from weft.job.spec import Job
from weft.job.task_digest import version_of
from weft.report.exporters import SilentObserver
from weft.user_code.pinned_sources import read_run_sources
from weft.utils.manual_pages import with_page

REPEATS = 4  # a task with an unseeded generator may repeat its loss by chance


def check_joiner(session: Session, pipe: Pipe, place: Admission, job: Job, say: Callable[[str], None]) -> None:
    """Raise an error if this machine must not train ``job``. The launcher behind ``pipe`` learns the outcome too."""

    def send(**message: Any) -> None:
        with contextlib.suppress(Closed):
            pipe.send(msgspec.to_builtins(message))

    def emit(kind: str, **values: Any) -> None:
        send(event=Event(kind=kind, values=values))

    try:
        verdict = _find_verdict(session, place, job)
    except Interrupted:
        raise
    except DataError as error:
        verdict = Verdict(error)
    except WeftError as error:  # the worker reports it too, unless only the preflight is affected
        text = f"Host {platform.node()} did not complete its check"
        verdict = Verdict(warning=f"{text}: {error.message}", why_unchecked=f"{text}.")
    if verdict.error is not None:
        send(exited={"code": 1, "error": to_wire(verdict.error)})
        raise verdict.error
    verdict.report(emit)
    if verdict.warning:
        say(with_page(f"warning: {verdict.warning}", "verification"))


def _find_verdict(session: Session, place: Admission, job: Job) -> Verdict:
    expected = job.facts
    assert expected is not None
    config = replace(job.config, device="cpu") if expected.machines.device == "cpu" else job.config
    servers = 0 if place.swarm else len(place.link.addresses)
    gpu = 0 if expected.machines.device == "cpu" else place.member - servers
    trial = Job(config=config, run_dir="", facts=expected, gpu=gpu, is_checked=True, measures_rounding=True)

    def preflight() -> Facts:
        reply = call(session, SilentObserver(), "weft.runtime.main:learn_facts", msgspec.to_builtins(trial))
        return msgspec.convert(reply["facts"], Facts, strict=False)

    found = preflight()
    if config.task.target:  # the code of an instance includes the program that joins, which always differs
        sources = read_run_sources(config, job.surroundings.folder)
        found = found.with_task(record=replace(found.task.record, code=version_of(config.task, sources)))

    # A difference counts only if this machine reproduces its own result.
    noise = Noise(rounding=found.profile.loss_rounding)
    for repeat in range(1 + REPEATS):
        if repeat:
            noise = noise._replace(random=noise.random | noise_between(found, preflight()).random)
        verdict = compare(platform.node(), expected, found, noise, is_joiner=True)
        if verdict.error is None:
            break
    return verdict
