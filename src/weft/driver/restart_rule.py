"""The rule that decides what a restarted job does with a run that has its identity and its command."""

from __future__ import annotations

from enum import IntEnum, auto
from typing import NamedTuple

from weft.driver.run_content import changed_values, compare, data_changes
from weft.storage.migrations import equivalent_digests
from weft.utils.run_origin import Origin, RunContent

TASK_OPTIONS = "task options"  # an entry of ``Origin.command``


class Outcome(IntEnum):
    """What a job does with a run. It prefers the run with the lowest outcome."""

    MATCHES = auto()  # continue it, or return its result
    UNCOMPARED = auto()  # do the same, and say what was not compared
    CHANGED = auto()  # continue it with a warning
    OUTDATED = auto()  # never return its result
    OTHER_DATA = auto()  # never continue it
    FOREIGN = auto()  # leave it alone


class Decision(NamedTuple):
    outcome: Outcome
    reason: str = ""


def decide(own: Origin, other: Origin, is_finished: bool, is_bucket: bool = False) -> Decision:
    """Decide what the command that ``own`` describes does with the run ``other``. See docs/job_restarts.md."""
    if not is_bucket and (reason := why_foreign(own, other)):
        return Decision(Outcome.FOREIGN, reason)

    content = own.content or RunContent(unknown={"the task": "it has not been loaded"})
    is_comparable = not is_finished and not other.has_other_options  # the job would continue with those options
    if is_comparable and (changes := data_changes(other.data, content)):
        return Decision(Outcome.OTHER_DATA, "; ".join(changes.values()))

    comparison = compare(other.content, content, is_instance=own.is_of_instance)
    differences = comparison.differences
    if not differences and other.changed_content is not None:  # a part of the run has trained something else
        differences = compare(other.changed_content, content, own.is_of_instance, ignored=other.revised).differences
    if differences:
        return Decision(Outcome.OUTDATED if is_finished else Outcome.CHANGED, "; ".join(differences))
    if comparison.uncompared:
        return Decision(Outcome.UNCOMPARED, comparison.note)
    return Decision(Outcome.MATCHES)


def why_foreign(own: Origin, other: Origin) -> str:
    """Return what shows that the run ``other`` belongs to another job or trial, or "" if nothing does."""
    own_id, other_id = (each.begun_by.job_id if each.begun_by else "" for each in (own, other))
    if own_id and other_id and own_id != other_id:
        return f"another WEFT_JOB_ID ({other_id})"

    if own.command.get(TASK_OPTIONS) != other.command.get(TASK_OPTIONS):
        return f"other task options ({other.command.get(TASK_OPTIONS)})"
    if own.task_instance is not None:
        recorded = {} if other.resumed_by else other.record.task_options  # all that an earlier version stored
        options = other.task_instance.options if other.task_instance else recorded
        if changed := changed_values(options, own.task_instance.options):
            return f"other task options ({'; '.join(changed.values())})"

    is_same_code = other.record.code.source_hash in ("", *equivalent_digests(own.record.code.source_hash))
    if not is_same_code and other.surroundings.folder not in ("", own.surroundings.folder):
        return f"other code in another working directory ({other.surroundings.folder})"
    return ""
