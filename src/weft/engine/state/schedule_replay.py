"""Rebuilds the state that a scheduler's ``state_dict`` omits, by repeating the steps of the run so far."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LambdaLR, SequentialLR
from torch.utils._pytree import keystr, tree_leaves_with_path

from weft.config import COMMON_PART
from weft.engine.context import Context, Resume
from weft.engine.inspection.rng_state import preserve_cpu_rng
from weft.engine.optimizers.epoch_schedule import EpochSchedule, scheduler_of, schedulers_in
from weft.engine.optimizers.schedule_steps import fast_forward
from weft.engine.side_effects import undoing
from weft.engine.state.schedule_trial import plan_schedule_undos, rates_in
from weft.utils.run_record import SCHEDULER, plain_value
from weft.verification import Check

TOLERANCE = 1e-6  # the saved rates may come from another processor
REMEDY = "Keep that state in the attributes of a callable object or a scheduler subclass, which checkpoints hold."


def replay_schedule(ctx: Context, resume: Resume, optimizer: Optimizer, schedule: Any) -> None:
    """Advance a new scheduler to the checkpoint, if its state may not be enough, and verify the resulting rates.

    Call this after ``adopt_hyperparameters``, and before the optimizer, the scheduler and the task load their states.
    """
    kind = ctx.facts.task.schedule_state
    common = resume.parts[COMMON_PART]
    saved = common.get("schedule")
    if kind in ("saved", "untested") or schedule is None or saved is None or SCHEDULER in resume.changed:
        return
    if kind == "unrepeatable" and not resume.is_stored:  # this process may have advanced that state already
        return
    scheduler = scheduler_of(schedule)
    count = count_steps(schedule, saved, resume.step)
    saved = saved.get("per_epoch", saved)

    undos = plan_schedule_undos(ctx.task, schedule)
    rates = []
    with suppress(Exception), preserve_cpu_rng():  # the schedule may read something that only training provides
        fast_forward(ctx, optimizer, schedule, count)
        rates = last_rates(scheduler.state_dict(), optimizer.param_groups)

    expected = last_rates(saved, common["optimizer"]["param_groups"])
    verifier = ctx.verifier
    if are_close(rates, expected):
        verifier.passed(Check.RESTORED_SCHEDULE)
        return
    if why := why_rates_may_differ(ctx, resume, scheduler, saved):
        verifier.skipped(Check.RESTORED_SCHEDULE, why)
        return

    # The steps have seen other values than training did, so their state is worse than none.
    with undoing(undos):
        pass
    if kind != "hidden" or not resume.is_stored:
        verifier.skipped(Check.RESTORED_SCHEDULE, "The schedule depends on values that training provides.")
        return
    outcome = f"gives the learning rate {describe(rates)} instead of {describe(expected)}" if rates else "fails"
    verifier.lost(
        Check.RESTORED_SCHEDULE,
        f"The {type(scheduler).__name__} of {type(ctx.task).__name__}.schedule has state outside its state_dict(), as "
        f"in a closure or a global variable. Repeating its steps up to step {resume.step:,} {outcome}, so that state "
        f"is lost. It may depend on training, for example on the loss. {REMEDY}",
        is_confirmed=not resume.changed,
    )


def count_steps(schedule: Any, saved: Mapping[str, Any], step: int) -> int:
    """Return the number of steps that separate a new scheduler from the ``saved`` one."""
    if isinstance(schedule, EpochSchedule):
        return int(saved.get("epoch", 0))
    first = getattr(schedule, "last_epoch", None)
    last = saved.get("last_epoch")
    if isinstance(first, int) and isinstance(last, int) and last > first:
        return last - first  # a gossip peer's scheduler may lag behind ``step``
    return step


def last_rates(state: Mapping[str, Any], groups: Sequence[Mapping[str, Any]]) -> list[Any]:
    """Return the rates that a scheduler has set. Those in the optimizer may have been overridden since."""
    return list(map(plain_value, state["_last_lr"])) if "_last_lr" in state else rates_in(groups)


def are_close(rates: Sequence[Any], expected: Sequence[Any]) -> bool:
    return len(rates) == len(expected) and all(
        math.isclose(one, other, rel_tol=TOLERANCE) if type(one) is type(other) is float else one == other
        for one, other in zip(rates, expected, strict=True)
    )


def describe(rates: Sequence[Any]) -> str:
    return ", ".join(dict.fromkeys(f"{rate:.6g}" if isinstance(rate, float) else str(rate) for rate in rates))


def why_rates_may_differ(ctx: Context, resume: Resume, scheduler: Any, saved: Mapping[str, Any]) -> str:
    """Return why the repeated steps may give other rates although they have rebuilt the state, or ""."""
    facts = ctx.facts
    if facts.task.schedule_state == "unrepeatable":
        return "The schedule gives other rates each time."
    if facts.task.schedule_state != "hidden":  # the task's own state is about to be loaded
        return ""
    if resume.is_task_changed:
        return "The task's code or options have changed."
    if not are_close(base_rates(scheduler.state_dict()), base_rates(saved)):
        return "The schedule starts from other learning rates than the saved one."
    may_set_rate = "after_update" in facts.task.hooks or facts.side_effects.sets_optimizer_option
    may_read_rate = any(type(each) not in (LambdaLR, SequentialLR) for each in schedulers_in(scheduler))
    if may_set_rate and may_read_rate:
        return "The task may have set the learning rate from which the schedule continued."
    return ""


def base_rates(state: Mapping[str, Any]) -> list[Any]:
    """Return the ``base_lrs`` of a scheduler and of those that it chains."""
    return [plain_value(leaf) for path, leaf in tree_leaves_with_path(state) if "base_lrs" in keystr(path)]
