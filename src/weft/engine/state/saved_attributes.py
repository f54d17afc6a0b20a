"""Saves and loads the attributes that training has changed on one worker, and checks its hooks after a restore."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator
from contextlib import suppress
from typing import Any

from torch import Tensor, nn
from torch.optim.lr_scheduler import LRScheduler
from torch.utils._pytree import tree_leaves, tree_map_only

from weft.comm.link import all_gather_object
from weft.config import COMMON_PART
from weft.engine.attributes.attribute_state import AttributeState
from weft.engine.attributes.lost_state import why_not_compared
from weft.engine.attributes.registered_hooks import HOOK_REMEDY, RegisteredHooks, describe_hooks
from weft.engine.attributes.state_warnings import (
    late_object_text,
    overridden_state_warning,
    reset_state_warning,
    unsavable_state_warning,
)
from weft.engine.attributes.worker_attributes import (
    ATTRIBUTES,
    DIFFERING,
    HOOKS,
    INITIAL,
    Attributes,
    Entry,
    Place,
    attributes_of,
    bound,
    changes_in,
    differences,
    digest_of,
    digests_of,
    unbound,
)
from weft.engine.context import Resume
from weft.engine.inspection.fingerprints import local_part
from weft.engine.inspection.object_parts import PLAIN, has_state_dict
from weft.engine.model.config_changes import outside_configs
from weft.engine.state.task_hooks import TaskHooks, state_part
from weft.engine.step.exchange import WorkerModel
from weft.resilience.checkpoint.state import encode
from weft.utils.manual_pages import with_page
from weft.utils.run_record import OPTION
from weft.verification import Check


class SavedAttributes:
    """The checkpoint entries for one worker's attributes and hooks. Create it before a checkpoint is loaded.

    Attributes:
        is_enabled: False if the attributes could hold private data.
        saves_per_worker: Whether each rank saves its own attributes. Gossip turns it off while peers have joined.
    """

    def __init__(self, worker: WorkerModel, hooks: TaskHooks, schedule: LRScheduler | None) -> None:
        ctx = worker.ctx
        workload = ctx.pattern.workload
        self.worker = worker
        self.ctx = ctx
        self.hooks = hooks
        self.is_enabled = not (workload.has_private_data or workload.has_remote_data)
        self.saves_per_worker = self.is_enabled
        self.tracker = AttributeState(
            ctx.task, worker.model, worker.optimizer, schedule, hooks.has_state, ctx.device, skips_model_state=True
        )
        self.registered = RegisteredHooks(worker.model, worker.optimizer)
        self._stage = digest_of(list(worker.params)) if workload.num_stages(ctx.world) > 1 else ""
        self._history: dict[Place, tuple[str, int]] = {}  # the digest and the ``Entry.step`` of each saved value
        self._restored: set[str] = set()  # attributes of the task
        self._warned: set[str] = set()
        self._was_reset = False  # the checkpoint has no attributes, and nothing else shows what that loses
        self._may_have_moved_hooks = False  # to another pipeline stage

    # Saving

    def state(self) -> Attributes | None:
        """Return this worker's changed attributes. The workers of a split model must call this together."""
        if not self.is_enabled:
            return None
        changes, unsavable = self.tracker.state(self.task_keys())
        changes["self"] = [*changes.get("self", ()), *self._late_averages()]
        self._warn(unsavable)
        initial = changes.pop(INITIAL, {})
        changes[HOOKS] = self.registered.changes().items()

        entries = {}
        for place, entry in bound(changes, self._stage, self.tracker.optimizer_roots).items():
            change, sharded_like = self.hooks.sliced(entry.change, owner=repr(place))
            entries[place] = Entry(entry.key, change, self._step_of(place, change, self.worker.step), sharded_like)
        return attributes_of(entries) | {INITIAL: initial} if entries else {}

    def _late_averages(self) -> Iterator[list[Any]]:
        """Yield an entry for each copy of the weights that ``after_update`` has created, such as an ``EMAModel``.

        A restore cannot create the object, and stops. It loads this state once the task creates the object earlier.
        """
        task = self.ctx.task
        initial = self.tracker.baseline["self"].parts or {}
        for name in sorted(self.hooks.lost_state.changed_by_hook() - self.hooks.declared):
            value: Any = vars(task).get(name)
            is_late = name not in initial or initial[name].kind is type(None)
            if is_late and has_state_dict(value):
                with suppress(Exception):  # the save only warns about a state that it cannot hold
                    state = value.state_dict()
                    encode(name, tree_map_only(Tensor, local_part, state))
                    shapes = Counter(leaf.shape for leaf in tree_leaves(state) if isinstance(leaf, Tensor))
                    if Counter(p.shape for p in self.worker.params.values()) <= shapes:
                        yield [name, ["state_dict", state]]

    def _step_of(self, place: Place, change: Any, step: int) -> int:
        """Return the ``Entry.step`` of a value, which is ``step`` if the value is new."""
        if not self._stage:
            return 0
        digest = digest_of(change)
        if digest != self._history.get(place, ("", 0))[0]:
            self._history[place] = digest, step
        return self._history[place][1]

    def task_keys(self) -> Collection[str] | None:
        """Return the attributes to save of a task that has a ``state_dict``, or None for all of them.

        Call ``TaskHooks.state`` first. Plain values cost nothing, so they are saved even if that has read them.
        """
        task = self.ctx.task
        if not self.hooks.has_state or isinstance(task, nn.Module):
            return None
        declared = {name for name in self.hooks.declared if not isinstance(vars(task).get(name), PLAIN)}
        return (self.hooks.lost_state.changed_by_hook() | self._restored) - declared

    def parts(self, common: dict[str, Any]) -> dict[str, Any]:
        """Return the part for this rank's differences, and note in ``common`` which ranks have any.

        All ranks must call this together.
        """
        link = self.worker.link
        if not self.saves_per_worker or link.world == 1:
            return {}
        of_rank_0 = all_gather_object(link, [] if link.rank else digests_of(common[ATTRIBUTES]))[0]
        own = differences(common[ATTRIBUTES], of_rank_0) if link.rank else {}
        common[DIFFERING] = [rank for rank, differs in enumerate(all_gather_object(link, bool(own))) if differs]
        return {state_part(link.rank): {ATTRIBUTES: own}} if own else {}

    def _warn(self, unsavable: list[str]) -> None:
        if self.ctx.rank:
            return
        if self._was_reset and (reset := outside_configs(self.tracker.places())):
            self.ctx.emit("warning", text=with_page(reset_state_warning(reset), "resume"))
        self._was_reset = False
        if new := sorted({*unsavable} - self._warned):
            self._warned.update(new)
            self.ctx.emit("warning", text=with_page(unsavable_state_warning(new), "resume"))

    # Restoring

    def load(self, resume: Resume) -> None:
        """Load the attributes that ``load_checkpoint`` has selected for this worker."""
        saved = resume.parts[COMMON_PART].get(ATTRIBUTES)
        self._was_reset = saved is None and bool(why_not_compared(resume))
        entries = self._own_entries(saved or {}, resume)
        self._apply_task_changes(entries, saved or {}, resume)
        self._report_late_objects(entries)

        for place, entry in entries.items():
            change = self.hooks.sharded(entry.change, entry.sharded_like)
            entries[place] = entry._replace(change=change)
            if self._stage:  # a value that stays as it is must not look newer than that of the stage which changes it
                self._step_of(place, self.hooks.sliced(change, owner=repr(place))[0], entry.step)
        changes = changes_in(entries)
        self.registered.expect(dict(changes.pop(HOOKS, ())))
        with self.hooks.accessing_model():
            self.tracker.load(changes)
        self._restored = {key for root, key in entries if root == "self"}

    def _own_entries(self, saved: Attributes, resume: Resume) -> dict[Place, Entry]:
        entries, foreign = unbound(saved, self._stage, self.tracker.optimizer_roots, self.ctx.verifier)

        # Unless the pipeline is the same, this worker may have taken over the hooks of other stages.
        if (resume.meta.get("pattern"), resume.world) != (self.ctx.config.pattern, self.ctx.world):
            entries |= {place: entry for place, entry in foreign.items() if place[0] == HOOKS}
            self._may_have_moved_hooks = bool(self._stage)
        return entries

    def _apply_task_changes(self, entries: dict[Place, Entry], saved: Attributes, resume: Resume) -> None:
        """Drop the entries of changed options, and warn if a saved value overrides an edited initial value."""
        restarted = {name.removeprefix(OPTION) for name in resume.changed if name.startswith(OPTION)}
        for name in restarted:
            entries.pop(("self", name), None)
        if resume.is_task_changed:
            overridden = self.tracker.overridden(saved)
            paths = [path for path in overridden if path.removeprefix("self.").partition(".")[0] not in restarted]
            if paths:
                self.ctx.emit("warning", text=with_page(overridden_state_warning(paths), "resume"), once=True)

    def _report_late_objects(self, entries: dict[Place, Entry]) -> None:
        """Report the saved objects of the task that do not exist yet, so that their state cannot be loaded."""
        for (root, key), entry in entries.items():
            is_of_task = root == "self" and key is not None
            if is_of_task and entry.change[0] == "state_dict" and not has_state_dict(vars(self.ctx.task).get(key)):
                self.ctx.verifier.lost(Check.RESTORED_ATTRIBUTES, late_object_text(key))

    def verify_hooks(self) -> None:
        """Check that the code has registered the saved run's hooks again. Call this after each whole step."""
        if lost := self.registered.take_lost():
            self.ctx.verifier.lost(
                Check.RESTORED_HOOKS,
                f"The saved run had {describe_hooks(lost)}, but the restored run has not, so the result may differ "
                f"from an undisturbed run. {HOOK_REMEDY}",
                is_confirmed=not self._may_have_moved_hooks,
            )
