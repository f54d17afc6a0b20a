"""The hyperparameters of an optimizer and its scheduler, and how a resumed run adopts changed ones."""

from __future__ import annotations

import json
import zlib
from typing import Any

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from weft.config import COMMON_PART
from weft.engine.context import Context, Resume
from weft.engine.optimizers.epoch_schedule import EpochSchedule, scheduler_of
from weft.engine.optimizers.metric_schedule import MetricSchedule
from weft.engine.optimizers.optimizer_state import inner_optimizers, options_of
from weft.engine.optimizers.schedule_steps import fast_forward
from weft.task import PerEpoch
from weft.utils.run_record import SCHEDULER, RunRecord, plain_value


def record_hyperparameters(optimizer: Optimizer, schedule: LRScheduler | PerEpoch | None) -> RunRecord:
    """Return a record of an optimizer and a scheduler that have not stepped yet."""
    groups = options_of(optimizer)
    for group in groups:
        group.pop("param_names", None)
        group["lr"] = group.pop("initial_lr", group.get("lr"))  # a warmup has already lowered "lr"

    recorded = {}
    for key in dict.fromkeys(key for group in groups for key in group):
        values = {str(number): plain_value(group.get(key)) for number, group in enumerate(groups)}
        is_uniform = all(value == values["0"] for value in values.values())
        recorded[key] = values["0"] if is_uniform else values
    recorded["name"] = "+".join(type(each).__name__ for each in (optimizer, *inner_optimizers(optimizer)))

    if schedule is None:
        return RunRecord(optimizer=recorded)
    scheduler = scheduler_of(schedule)
    unit = " per epoch" if isinstance(schedule, PerEpoch) else ""
    settings = json.dumps(scheduler.state_dict(), skipkeys=True, default=plain_value)
    return RunRecord(
        optimizer=recorded, scheduler=f"{type(scheduler).__name__} {zlib.crc32(settings.encode()):08x}{unit}"
    )


def adopt_hyperparameters(ctx: Context, resume: Resume, optimizer: Optimizer, schedule: Any) -> None:
    """Replace the values of ``resume.changed`` in a checkpoint with those of a new optimizer and scheduler.

    Call this before loading the checkpoint into them. All other entries keep their saved values, because some
    optimizers store state in their parameter groups.
    """
    if not resume.changed:
        return
    keys = set(resume.changed)
    common: Any = resume.parts[COMMON_PART]

    if isinstance(schedule, MetricSchedule):
        # Its state depends on past evaluations, so it starts again.
        if keys & {"lr", SCHEDULER}:
            common["schedule"] = schedule.state_dict() | {"evaluated_at": resume.step}
            if "lr" not in keys:
                common["schedule"]["rates"] = [group["lr"] for group in common["optimizer"]["param_groups"]]
    elif SCHEDULER in keys:
        keys |= {"lr", "initial_lr"}
        if schedule is not None:
            completed_epochs = schedule.completed_epochs if isinstance(schedule, EpochSchedule) else None
            keys |= fast_forward(ctx, optimizer, schedule, completed_epochs() if completed_epochs else resume.step)
            common["schedule"] = schedule.state_dict()

    for part in resume.parts.values():  # under some patterns, every worker has saved an optimizer
        if "optimizer" in part:
            for saved, group in zip(part["optimizer"]["param_groups"], optimizer.param_groups):
                saved.update({key: group[key] for key in keys & group.keys()})
