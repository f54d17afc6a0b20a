"""Replaces a layout that ``--pattern auto`` has chosen, if it fails before its first step."""

from __future__ import annotations

from msgspec.structs import replace

from weft.config import Config
from weft.driver.newest_checkpoint import NewestCheckpoint
from weft.driver.planning.prepare import Prepared, prepare_again
from weft.driver.planning.replanning import HostLost
from weft.driver.supervision.attempt import SupervisedRun
from weft.driver.supervision.refitting import is_task_error
from weft.job.layouts import ALLREDUCE
from weft.report.decision import decision_lines
from weft.resilience.failure_policy import Failure
from weft.storage.run_folder import PLAN
from weft.utils.manual_pages import first_sentences


def may_be_layouts_fault(config: Config, failure: Failure) -> bool:
    """Return True if ``--pattern auto`` has split the model, and ``allreduce`` might not have failed."""
    return config.auto is not None and config.pattern != ALLREDUCE and is_task_error(failure)


def blame_layout(config: Config, failure: Failure) -> str:
    """Return a line for the error that ends a run, or ""."""
    if not may_be_layouts_fault(config, failure):
        return ""
    return f"--pattern auto has chosen {config.pattern}. In case that caused this error, use --pattern allreduce."


def in_next_layout(run: SupervisedRun, failure: Failure, checkpoint: NewestCheckpoint | None) -> Prepared:
    """Plan the run again without its current layout, and record that."""
    config = run.prepared.config
    assert config.auto is not None
    cause = first_sentences((failure.message or failure.cause).splitlines()[0], 1)
    failed = {**config.auto.failed, config.auto.name: f"It failed before its first step: {cause}"}
    config = replace(config, auto=replace(config.auto, hosts=[], failed=failed))

    try:
        prepared = prepare_again(run.prepared, config, run.session, run.folder, checkpoint)
    except HostLost:
        return run.prepared  # the resizer chooses a layout for the other hosts
    run.folder.write_config(prepared.config)
    run.folder.write(PLAN, prepared.plan)
    assert prepared.plan.decision is not None
    run.log.emit("advice", text="\n".join(decision_lines(prepared.plan.decision)))
    for text in prepared.warnings:
        if text not in run.prepared.warnings:
            run.log.emit("warning", text=text)
    return prepared
