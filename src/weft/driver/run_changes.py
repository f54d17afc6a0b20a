"""Compares a resumed run with its record, and decides which changes apply."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from weft.config import TASK_SAMPLER, Config
from weft.data.partition import parse as parse_partitioner
from weft.data.sampler import has_computed_order
from weft.driver.finished_runs import check_longer
from weft.driver.newest_checkpoint import NewestCheckpoint
from weft.driver.run_content import compare, content_of
from weft.engine.facts import Facts, ModelFacts
from weft.errors import ConfigError, Incompatible
from weft.job.pattern_references import earlier_pattern
from weft.patterns.registry import pattern_of
from weft.resilience.inventory import best_step_of
from weft.storage.migrations import Traits, earlier_hooks, equivalent_digests, notices
from weft.storage.run_folder import PLAN, RunFolder
from weft.utils.manual_pages import with_page
from weft.utils.name_lists import abbreviate_names
from weft.utils.redaction import differ, without_secrets
from weft.utils.run_origin import Origin, RunContent, changed_since
from weft.utils.run_record import OPTION, SCHEDULER, SCORING, UPGRADE, RunRecord
from weft.utils.shell_commands import weft_command

#: What ``-t`` may have changed in a run without a record. Other entries of a parameter group may be state.
COMMON_HYPERPARAMETERS = (
    "lr",
    "weight_decay",
    "momentum",
    "dampening",
    "nesterov",
    "betas",
    "eps",
    "alpha",
    "max_lr",
    "min_lr",
)
#: Hyperparameters that need other optimizer state.
STRUCTURAL_HYPERPARAMETERS = ("amsgrad", "centered")
#: Schedulers that may call a function, which is not in their state.
OPAQUE_SCHEDULERS = ("LambdaLR", "MultiplicativeLR", "SequentialLR", "ChainedScheduler")


@dataclass
class Changes:
    """The differences between a run's stored record and its current task.

    Attributes:
        record: The updated record.
        hyperparameters: The names of the values that override the checkpoint's, including ``SCHEDULER``.
        notes: A description for the plan.
        warnings: The changes that have no effect, and those that the user has not asked for.
        content: What a restarted job trains, if that differs from what its run started with.
        protected: The steps of the checkpoints that pruning must keep from now on.
        has_random_data: Whether the training set has turned out to differ in each process.
    """

    record: RunRecord
    hyperparameters: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    content: RunContent | None = None
    protected: list[int] = field(default_factory=list)
    has_random_data: bool = False

    def applied_to(self, origin: Origin) -> Origin:
        revisions = list(origin.revisions)
        if self.hyperparameters:
            revisions.append(sorted(set(self.hyperparameters)))
        content = self.content or origin.changed_content
        return msgspec.structs.replace(origin, record=self.record, revisions=revisions, changed_content=content)


def review_changes(
    folder: RunFolder,
    config: Config,
    known: RunRecord,
    checkpoint: NewestCheckpoint | None,
    restarted: Origin | None,
    facts: Facts,
    total_steps: int,
) -> Changes:
    """Complete the record of a run that is about to start, and compare it with the stored one.

    Args:
        known: Holds the code version and the parent.
        checkpoint: The checkpoint to resume from, if any.
        restarted: The run's origin, if a scheduler or torchrun repeated the command. The hyperparameters then stay.
    """
    check_longer(folder, total_steps)
    new = msgspec.structs.replace(facts.task.record, code=known.code, parent=known.parent, steps=total_steps)
    changes = Changes(new)
    if checkpoint is not None:
        changes = changes_since(checkpoint, folder, config, new, facts, is_restart=restarted is not None)
    if restarted is not None:
        add_changed_content(changes, msgspec.structs.replace(restarted, record=new), config, facts)
    return changes


def add_changed_content(changes: Changes, origin: Origin, config: Config, facts: Facts) -> None:
    """Report how the task of a restarted job differs from the one that its run started with."""
    content = content_of(facts, config, origin)
    comparison = compare(origin.content, content, origin.is_of_instance, ignored=origin.revised)
    if comparison.differences:
        changes.content = content
        text = (
            f"This job continues its unfinished run, although these have changed since it started: "
            f"{'; '.join(comparison.differences)}. If you meant to start a new run, give it its own WEFT_JOB_ID."
        )
        changes.warnings.append(with_page(text, "job_restarts"))
    if comparison.uncompared:
        changes.notes.append(f"This job continues its unfinished run. {comparison.note}")


def changes_since(
    checkpoint: NewestCheckpoint, folder: RunFolder, config: Config, new: RunRecord, facts: Facts, is_restart: bool
) -> Changes:
    check_resumable(checkpoint, facts)
    origin = folder.origin()
    old = origin.record
    previous = folder.config()
    if not old.steps:
        steps = earlier_pattern(folder).workload.total_updates(facts, previous)
        old = RunRecord(steps=steps)

    if is_restart:
        changes = Changes(msgspec.structs.replace(old, code=new.code))
    else:
        has_options = without_secrets(config.task.options) != without_secrets(previous.task.options)
        changes = find_changes(old, new, facts, has_options)
    add_upgrades(changes, checkpoint, folder, msgspec.structs.replace(config, upgrades=previous.upgrades), facts)
    adopted = changed_since(changes.applied_to(origin).revisions, checkpoint.revision)
    changes.notes += schedule_notes(adopted, new, facts, checkpoint)
    if "state_dict" in facts.task.hooks and checkpoint.world != config.workers:
        changes.notes.append("All workers continue with the task state of worker 0.")
    if origin.record.task_version != new.task_version:
        add_overridden_values(changes, origin.initial_values, facts.model)
    return changes


def add_upgrades(
    changes: Changes, checkpoint: NewestCheckpoint, folder: RunFolder, config: Config, facts: Facts
) -> None:
    """Report what a run that last trained with an earlier release now does differently."""
    if not config.upgrades:
        return
    if "weights" in config.upgrades:
        check_summed_loss(folder, config, facts)
    traits = traits_of(checkpoint, folder, config, facts)
    found = notices(config, traits)
    changes.warnings += [with_page(text, "compatibility") for text in found.values()]
    if found or "witness" in config.upgrades:
        changes.hyperparameters.append(UPGRADE)
    if "dtypes" in found:
        changes.protected.append(checkpoint.step)
    if "scores" in found:
        changes.protected.append(traits.best_step)
        changes.hyperparameters.append(SCORING)
        if facts.task.schedule_metric:
            changes.hyperparameters.append(SCHEDULER)


def check_summed_loss(folder: RunFolder, config: Config, facts: Facts) -> None:
    """Raise ConfigError if an earlier release has averaged a summed loss, unless the user has set --reduction."""
    if facts.findings.weighting.kind != "sum" or config.reduction != "auto" or not divides_batches(config, facts):
        return
    resume = partial(weft_command, "resume", folder.location, "--reduction")
    raise ConfigError(
        "This run's loss is a sum over the examples. An earlier version of Weft has averaged it over the parts of each "
        "batch, but this one adds them up as a single process does, which would make the gradients larger. "
        f"Continue with the same gradients: {resume('mean')}\n"
        f"To train the sum instead, adapt the learning rate and any clipping, and run: {resume('sum')}"
    )


def divides_batches(config: Config, facts: Facts) -> bool:
    workload = pattern_of(config).workload
    has_workers = workload.num_local_batches(config.workers) > 1 and not workload.forms_own_batches
    return has_workers or workload.has_microbatches(facts)


def traits_of(checkpoint: NewestCheckpoint, folder: RunFolder, config: Config, facts: Facts) -> Traits:
    loading = facts.loading
    data = facts.data
    has_global_batches = not pattern_of(config).workload.forms_own_batches
    has_own_order = has_global_batches and not (loading.is_stream or data.sampling or data.indexes)
    is_large = has_computed_order(data.train_examples or 0, parse_partitioner(config.partition))
    has_random_validation = any(not sample.exact for each in data.validation_sets.values() for sample in each.samples)
    overlaps_by_default = facts.machines.between_hosts or facts.machines.device == "cuda"
    earlier = earlier_hooks(folder.path / PLAN)
    weighting = facts.findings.weighting
    return Traits(
        new_hooks=[hook for hook in facts.features if hook not in earlier],
        calls_set_epoch=loading.calls_set_epoch,
        loads_randomly=has_global_batches and (loading.seeding != "when needed" or loading.is_batch_random),
        validates_randomly=has_global_batches and (has_random_validation or loading.is_batch_random),
        computes_order=has_own_order and is_large,
        changes_dtypes=any(checkpoint.dtypes.get(p.name, p.dtype) != p.dtype for p in facts.model.params),
        fixes_validation_batches=bool(facts.findings.needs_fixed_validation),
        weights_labels=weighting.kind == "labels" and weighting.is_uneven and divides_batches(config, facts),
        weights_validation=weighting.is_uneven and bool(data.test_examples),
        may_overlap=overlaps_by_default or config.pattern_options.get("overlap") == "on",
        best_step=best_step_of(Path(checkpoint.path)),
    )


def add_overridden_values(changes: Changes, before: Mapping[str, str], model: ModelFacts) -> None:
    """Report the parts of the model that the changed task builds with other values, which the checkpoint replaces."""
    changed = [name for name, digest in model.initial_values.items() if before.get(name, digest) != digest]
    trained = {param.name for param in model.params if param.trainable}
    constants = [name for name in changed if name not in trained]
    if constants:
        changes.warnings.append(
            f"The changed task gives {abbreviate_names(constants)} other values, but the checkpoint overrides them. "
            "For a change to take effect, keep the value in a plain attribute or in a buffer with persistent=False."
        )
    elif changed:
        changes.notes.append(f"The checkpoint overrides the new initial values of {abbreviate_names(changed)}.")


def find_changes(old: RunRecord, new: RunRecord, facts: Facts, has_options: bool) -> Changes:
    """Return the changes of a resume that the user has requested. ``has_options`` is True if ``-t`` changed any."""
    changes = Changes(new)
    if old.optimizer:
        options = differences(old.task_options, new.task_options)
        hyperparameters = differences(old.optimizer, new.optimizer)
        check_same_optimizer(old, new, hyperparameters)
        changes.hyperparameters += [*hyperparameters, *(OPTION + name for name in options)]
        for title, changed in (("task options", options), ("optimizer settings", hyperparameters)):
            if changed:
                changes.notes.append(f"Changed {title}: {', '.join(changed.values())}.")
        if old.scheduler != new.scheduler:
            changes.hyperparameters.append(SCHEDULER)
        if old.scheduler.split()[:1] != new.scheduler.split()[:1]:  # the old one may have decayed the rate to 0
            changes.hyperparameters.append("lr")
    elif has_options:
        changes.hyperparameters += COMMON_HYPERPARAMETERS
        changes.notes.append("The new task options apply. This run has no record to compare them with.")
    else:  # the checkpoint's values stay in effect, and nothing shows whether they are the task's
        changes.record = msgspec.structs.replace(new, optimizer={})
    if old.steps != new.steps:
        changes.notes.append(f"The run now ends at step {new.steps:,} instead of {old.steps:,}.")

    # Any change may affect a step-based scheduler.
    is_same_code = old.code.source_hash in ("", *equivalent_digests(new.code.source_hash))
    is_edited = not is_same_code and new.scheduler.startswith(OPAQUE_SCHEDULERS)
    if new.scheduler and not facts.task.schedule_metric and (changes.notes or is_edited):
        changes.hyperparameters.append(SCHEDULER)

    defaults = differences(old.task_defaults or new.task_defaults, new.task_defaults)
    if defaults:
        changes.notes.append(
            f"The task's defaults have changed ({', '.join(defaults.values())}), but they apply only to new runs. "
            "To change this one, pass options such as --steps or --epochs."
        )
    return changes


def differences(old: Mapping[str, Any], new: Mapping[str, Any]) -> dict[str, str]:
    """Describe each value that differs, by name."""
    return {
        name: f"{name} {old.get(name, 'unset')} -> {new.get(name, 'unset')}"
        for name in {**old, **new}
        if differ(old.get(name), new.get(name))
    }


def check_resumable(checkpoint: NewestCheckpoint, facts: Facts) -> None:
    """Reject a checkpoint that the workers could not load, while the run is still untouched."""
    trained = sum(param.trainable for param in facts.model.params)
    if facts.optimizer.has_all_params and checkpoint.trained_tensors not in (0, trained):
        raise changed_optimizer_error(f"trained tensors {checkpoint.trained_tensors} -> {trained}")
    position = checkpoint.sampler or {}
    had_sampler = position.get("partition") == TASK_SAMPLER
    if position and had_sampler != (facts.data.sampling is not None):
        remedy = "Restore that method" if had_sampler else "Rename or remove that method to continue the run"
        raise Incompatible(
            f"The run was saved {'with' if had_sampler else 'without'} a train_sampler, so its position in the data "
            f"does not apply to the task. {remedy}, or start a new run from these weights with "
            "`weft run TASK --init-from RUN`."
        )
    is_indexed = had_sampler or "segments" in position
    examples = facts.data.train_examples
    if is_indexed and examples not in (None, position["num_examples"]):
        raise Incompatible(
            f"The training set has {examples:,} examples instead of {position['num_examples']:,}, so the "
            "saved position in the data does not apply. Restore the data, or start a new run from these weights with "
            "`weft run TASK --init-from RUN`."
        )


def check_same_optimizer(old: RunRecord, new: RunRecord, changed: Mapping[str, str]) -> None:
    names = [name for name in STRUCTURAL_HYPERPARAMETERS if name in changed]
    if "momentum" in changed and "RMSprop" in new.optimizer["name"] and not old.optimizer.get("momentum"):
        names = ["momentum"]  # unlike SGD, it creates the buffer only in its first step
    if "name" in changed and old.optimizer.keys() != new.optimizer.keys():
        names = ["name"]
    if names:
        raise changed_optimizer_error(changed[names[0]])


def changed_optimizer_error(change: str) -> Incompatible:
    return Incompatible(
        f"The task's optimizer has changed ({change}), so it cannot use the saved optimizer state. "
        "Undo the change, or start a new run from these weights with `weft run TASK --init-from RUN`."
    )


def schedule_notes(adopted: frozenset[str], record: RunRecord, facts: Facts, checkpoint: NewestCheckpoint) -> list[str]:
    """Describe what happens to the learning rate of the first parameter group."""
    is_adopted = "lr" in adopted or SCHEDULER in adopted
    if facts.task.schedule_metric:
        start = "the task's" if "lr" in adopted else "the current"
        return [f"ReduceLROnPlateau starts again from {start} learning rate."] if is_adopted else []

    lr = facts.optimizer.resumed_lr
    rate = ""
    if lr is not None and checkpoint.lr is not None and not math.isclose(lr, checkpoint.lr, rel_tol=1e-6):
        if not is_adopted:
            return [f"The checkpoint's learning rate, {checkpoint.lr:.4g}, overrides the task's {lr:.4g}."]
        rate = f" The learning rate changes from {checkpoint.lr:.4g} to {lr:.4g}."
    if SCHEDULER not in adopted:
        return []
    if not record.scheduler:
        return [f"The task no longer has a scheduler.{rate}"]
    name = record.scheduler.split()[0]
    return [f"{name} is rebuilt for {record.steps:,} steps, and continues at step {checkpoint.step:,}.{rate}"]
