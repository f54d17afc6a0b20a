"""Runs the preflight of a layout of ``--pattern auto``, and finds out whether it gives the model of ``allreduce``."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from weft.clusters.base import Session
from weft.config import Config
from weft.driver.newest_checkpoint import NewestCheckpoint
from weft.driver.planning.auto import ranking
from weft.driver.planning.auto_choices import MeasureResults
from weft.driver.planning.choices import Choices
from weft.driver.planning.fitting.fitter import CERTAIN_SHORTAGE, Fitter
from weft.driver.planning.fitting.situation import Fit, why_host_is_full
from weft.errors import ConfigError, DataError, MemberFailed, TaskError
from weft.job.layouts import OFFLOADED, Layout
from weft.report.exporters import SilentObserver
from weft.resilience.failure_policy import Failure
from weft.utils.manual_pages import first_sentences
from weft.utils.status import report_status

NO_ROOM = "It does not fit in memory."


class MachinesChanged(Exception):
    """A preflight has lost a host or a GPU. ``config`` is for the remaining workers."""

    def __init__(self, config: Config) -> None:
        self.config = config


class Checked(NamedTuple):
    """The outcome of a layout's preflight.

    Attributes:
        reason: Why the layout is dropped, if it is.
        fit: The change with which it fits in memory, if it needs one.
        lacks_gpu_memory: Whether that is the reason.
        failure: The out-of-memory failure, if the layout is dropped because of one.
    """

    choices: Choices | None = None
    reason: str = ""
    fit: Fit | None = None
    lacks_gpu_memory: bool = False
    failure: Failure | None = None


class LayoutChecker:
    """Checks layouts on fixed machines, and measures their links only once.

    Args:
        inspect: Runs the preflight for a config, like ``inspect_and_choose``.
        checkpoint: The one that the layouts would resume from, if any.
    """

    def __init__(self, inspect: Callable[..., Choices], session: Session, checkpoint: NewestCheckpoint | None) -> None:
        self.inspect = inspect
        self.session = session
        self.checkpoint = checkpoint
        self._links: dict[tuple[int, ...], MeasureResults] = {}  # by the idle hosts
        self._is_first = True

    def check(self, layout: Layout, config: Config, reference: Choices | None, blames_task: bool = False) -> Checked:
        """Run the preflight of ``layout``, and compare its findings with those of ``reference``.

        Args:
            blames_task: Whether to raise an error of the task, because every other layout would meet it too.
        """
        fitter = Fitter(self.session)
        fitter.rejected |= {"shard": "", "offload": ""}  # each is a candidate of its own
        try:
            choices = fitter.plan(config, self._inspector(layout, reference), self.checkpoint, only_plan=False)
        except (ConfigError, DataError, TaskError, MemberFailed) as error:
            if error.failure and (error.failure is CERTAIN_SHORTAGE or error.failure.is_out_of_memory):
                return Checked(reason=NO_ROOM, lacks_gpu_memory=fitter.lacks_gpu_memory, failure=error.failure)
            if blames_task or self.session.change:
                raise
            return Checked(reason=first_sentences(error.message.splitlines()[-1], 1))
        if choices.resolved.speeds:
            self._links[layout.idle] = choices.resolved.speeds
        return Checked(choices, objection_to(layout, choices, reference or choices), fitter.latest)

    def _inspector(self, layout: Layout, reference: Choices | None) -> Callable[[Config], Choices]:
        inspect = partial(self.inspect, times_schedules=False, speeds=self._links.get(layout.idle))
        if not self._is_first:
            report_status(f"Checking the task for {layout.name}")
            inspect = partial(inspect, observer=SilentObserver())
        if reference is not None:  # the hosts' checks have repeated its preflight
            inspect = partial(inspect, checks_hosts=False)
        self._is_first = False

        def inspect_here(config: Config) -> Choices:
            choices = inspect(config)
            if choices.resolved.config.available_workers != config.available_workers:
                raise MachinesChanged(choices.resolved.config)
            return choices

        return inspect_here


def objection_to(layout: Layout, choices: Choices, reference: Choices) -> str:
    resolved = choices.resolved
    if layout.name == OFFLOADED and (why := why_host_is_full(choices)):
        return why
    is_divided = resolved.pattern.workload.splits_batches(resolved.config.workers)
    if not layout.keeps_batches and is_divided and (why := ranking.why_batches_matter(resolved.facts, resolved.config)):
        return why
    return ranking.why_worse(resolved.pattern, resolved.facts, reference.resolved.facts)
