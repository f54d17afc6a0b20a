"""The ``restored_attributes`` check, which names the state that a restore loses.

A save records the digests of what training has changed, and a restore compares them. What a hook has changed is
probably state, and gets a warning. Anything else may be a cache or a timer, and is only listed in the summary.

An object's ``state_dict`` may omit a value that the object derives. That value is lost only if it is read again.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import msgspec
from torch import nn

from weft.config import COMMON_PART
from weft.engine.attributes.digests import UNKNOWN, Digests, class_attributes_of, enclosing_paths, layout_of
from weft.engine.attributes.first_uses import FirstUses
from weft.engine.attributes.state_warnings import OF_PATTERN, changed_keys_warning, lost_state_warning
from weft.engine.attributes.write_marks import Assignments, take_marks, written_paths
from weft.engine.context import Context, Resume
from weft.engine.inspection.object_parts import COLLECTIONS
from weft.task_support.progress import may_use_length
from weft.utils.manual_pages import with_page
from weft.utils.name_lists import abbreviate_names
from weft.utils.run_record import OPTION
from weft.verification import Check, check_warning, is_due

#: The key of the records in a checkpoint's common part. Rank 0's comes first, and each pipeline stage has one.
DIGESTS = "attribute_digests"
ABSENT = ""  # the digest of a value that does not exist


class Record(msgspec.Struct):
    """What training has changed on one worker.

    Attributes:
        layout: The settings that decide which part of the model ``rank`` runs.
        digests: The digests of the changed values, by path.
        by_hook: The paths that a hook has changed.
        total_steps: The run's length, or 0 in a record of an earlier release.
    """

    rank: int
    layout: str
    digests: dict[str, str]
    by_hook: list[str]
    total_steps: int = 0


class LostStateCheck:
    """Follows the attributes of one worker's task and model. Call ``begin`` before a checkpoint is loaded."""

    def __init__(self, ctx: Context, model: nn.Module) -> None:
        self.ctx = ctx
        self.model = model
        workload = ctx.pattern.workload
        self.is_enabled = not (workload.has_private_data or workload.has_remote_data)
        self._roots: dict[str, Any] = {"self": ctx.task, **dict(model.named_modules(prefix="model"))}
        self._layout = f"{ctx.config.pattern} {ctx.config.pattern_options} {ctx.world}"
        self._initial_shapes = shapes_of(model)
        self._initial: dict[str, str] = {}
        self._initial_versions: dict[str, int] = {}
        self._skipped: list[Any] = []
        self._ignored: set[str] = set()
        self._watched: dict[tuple[Any, ...], str] = {}
        self._namespaces: tuple[list[str], list[dict[str, Any]]] = [], []  # of the modules, which need no marks
        self._by_hook: set[str] = set()
        self._calls = 0
        self._uses = FirstUses()
        self._maybe_derived: dict[str, str] = {}  # the saved digests of what ``_uses`` watches, by path

    def begin(self, skipped: Iterable[Any]) -> None:
        """Note the values before training. Other checks cover the ``skipped`` objects."""
        self._skipped = list(skipped)
        if self.is_enabled:
            digests = self._digests()
            self._initial = digests.by_path
            self._initial_versions = digests.versions

    def add_pattern(self, pattern: Any, worker: Any) -> None:
        """Follow a custom pattern and what it adds to its new ``Worker``. Only the pattern's hooks change those."""
        self._roots |= {"pattern": pattern, "worker": worker}
        self._ignored = {f"worker.{name}" for name in vars(worker)}
        attributes = vars(pattern) | class_attributes_of(pattern)
        self._by_hook |= {"worker", *(f"pattern.{name}" for name in attributes)}

    def begin_pattern(self) -> None:
        """Note the custom pattern's values after its ``setup``, which a restore calls again."""
        digests = self._digests().by_path
        self._initial |= {path: digest for path, digest in digests.items() if path.startswith(OF_PATTERN)}

    def _digests(self) -> Digests:
        return Digests(self._roots, self.model, self._skipped, self._ignored)

    def _is_by_hook(self, path: str) -> bool:
        return not self._by_hook.isdisjoint(enclosing_paths(path))

    def changed_by_hook(self) -> set[str]:
        """Return the names of the task's attributes in which a hook has changed something."""
        return {path.split(".")[1] for path in self._by_hook if path.startswith("self.")}

    @contextmanager
    def watching_hook(self) -> Iterator[None]:
        """Note what changes in this context. Marks miss a write through ``tensor.data``, so some calls use digests."""
        self._calls += 1
        if is_due(self._calls):
            before = self._digests().by_path
            with self._uses.counting_copies():
                yield
            after = self._digests()
            self._by_hook.update(changes_between(before, after.by_path))
            self._choose_watched(after)
        else:
            assignments = Assignments(*self._namespaces)
            marks = take_marks(self._roots, self._watched)
            with self._uses.counting_copies():
                yield
            self._by_hook.update(f"{name}.{key}" for name, key, _, _ in assignments)
            self._by_hook.update(written_paths(marks, take_marks(self._roots, self._watched)))
        self._report_lost(self._uses.take_read())

    def _choose_watched(self, digests: Digests) -> None:
        """Choose what to watch until the next digests."""
        modules = {name: root for name, root in self._roots.items() if isinstance(root, nn.Module)}
        named = [
            (name, namespace)
            for name, module in modules.items()
            for namespace in (vars(module), module._modules, module._buffers)
            if namespace
        ]
        self._namespaces = [name for name, _ in named], [namespace for _, namespace in named]
        self._watched = {
            keys: path for keys, path in digests.mutable.items() if path not in modules and not self._is_by_hook(path)
        }

    def close(self) -> None:
        self._uses.close()

    def changes(self) -> dict[str, str]:
        """Return the digest of each value that training has changed, or may have changed outside of its sample."""
        digests = self._digests()
        written = (path for path, version in digests.versions.items() if self._initial_versions.get(path) != version)
        return changes_between(self._initial, digests.by_path) | {path: digests.by_path[path] for path in written}

    def record(self) -> list[str]:
        """Return this worker's entry for ``DIGESTS``. Warn if the model no longer fits a new one."""
        self._check_keys()
        if not self.is_enabled:
            return []
        changes = changes_between(self._initial, self._digests().by_path)

        # A value that has not been used since the restore may still be read after the next one.
        self._report_lost(self._uses.take_read())
        unused = {path: self._maybe_derived[path] for paths in self._uses.unused.values() for path in paths}
        if unused:
            self.ctx.verifier.reset(Check.RESTORED_ATTRIBUTES, abbreviate_names(sorted(unused)))
        changes |= unused
        by_hook = list(filter(self._is_by_hook, changes))
        record = Record(self.ctx.rank, self._layout, changes, by_hook, self.ctx.total_steps)
        return [msgspec.json.encode(record).decode()]

    def _check_keys(self) -> None:
        shapes = shapes_of(self.model)
        changed = sorted({name for name, _ in shapes.items() ^ self._initial_shapes.items()})
        if changed:
            self.ctx.emit("warning", text=with_page(changed_keys_warning(changed), "resume"), once=True)
            self._initial_shapes = shapes

    def verify(self, resume: Resume) -> None:
        """Compare the restored values with this worker's record, if it has one."""
        why = why_not_compared(resume) if self.is_enabled else "Nothing about private data is stored."
        if why:
            self.ctx.verifier.skipped(Check.RESTORED_ATTRIBUTES, why)
            return
        first, *stages = (msgspec.json.decode(each, type=Record) for each in resume.parts[COMMON_PART][DIGESTS])
        if self.ctx.rank == 0:
            self._compare(first, is_same_pattern=resume.meta.get("pattern") == self.ctx.config.pattern)
        for record in stages:
            if (record.rank, record.layout) == (self.ctx.rank, self._layout):
                self._compare(record, is_same_pattern=True)

    def _compare(self, record: Record, is_same_pattern: bool) -> None:
        self._by_hook.update(record.by_hook)
        digests = self._digests()
        now = digests.by_path
        has_new_length = record.total_steps != self.ctx.total_steps and may_use_length(self.ctx.task)
        lost = []
        resharded = []
        recomputed = []
        for path, saved in record.digests.items():
            live = now.get(path, ABSENT)
            if live == saved or is_unknown(path, now) or (path.startswith(OF_PATTERN) and not is_same_pattern):
                continue
            if live and saved and layout_of(live) != layout_of(saved):
                resharded.append(path)
            elif has_new_length and live != self._initial.get(path, ABSENT):  # the restore has set it
                recomputed.append(path)
            else:
                lost.append(path)
        lost = self._without_maybe_derived(lost, record.digests, digests)

        self._report_lost(lost)
        verifier = self.ctx.verifier
        if resharded:
            names = abbreviate_names(self.attributes_holding(resharded))
            verifier.skipped(Check.RESTORED_ATTRIBUTES, f"The tensors in {names} are sharded differently now.")
        elif recomputed:
            names = abbreviate_names(self.attributes_holding(recomputed))
            verifier.skipped(Check.RESTORED_ATTRIBUTES, f"The value of {names} may follow the run's length.")
        elif not lost:
            verifier.passed(Check.RESTORED_ATTRIBUTES)

    def _without_maybe_derived(self, lost: list[str], saved: Mapping[str, str], now: Digests) -> list[str]:
        """Watch the lost values of the objects that have loaded a state, and return the others."""
        restored = (path for path, digest in saved.items() if now.by_path.get(path) == digest)
        loaded = {owner for path in restored for owner in enclosing_paths(path) if owner in now.stateful}
        for path in lost:
            owner = next((each for each in enclosing_paths(path) if each in now.stateful), path)
            if owner == path or owner not in loaded:
                continue
            name = path.removeprefix(f"{owner}.").partition(".")[0]
            holder = now.stateful[owner]
            if is_plain_attribute(holder, name) and self._uses.watch(holder, name, path):
                self._maybe_derived[path] = saved[path]
        return [path for path in lost if path not in self._maybe_derived]

    def _report_lost(self, lost: list[str]) -> None:
        if not lost:
            return
        verifier = self.ctx.verifier
        by_hook = self.attributes_holding(filter(self._is_by_hook, lost))
        others = [name for name in self.attributes_holding(lost) if name not in by_hook]
        if by_hook:
            text = lost_state_warning(by_hook)
            verifier.mismatch(Check.RESTORED_ATTRIBUTES, text)
            self.ctx.emit("warning", text=check_warning(text), once=True)  # the verifier reports only the first
        if others:
            verifier.reset(Check.RESTORED_ATTRIBUTES, abbreviate_names(others))

    def attributes_holding(self, paths: Iterable[str]) -> list[str]:
        """Return the attributes that hold ``paths``, such as "self.average" for "self.average.0.weight"."""
        names = set()
        for path in paths:
            attributes = (each for each in enclosing_paths(path) if each.rpartition(".")[0] in self._roots)
            names.add(path if path.endswith(".requires_grad") else next(attributes, path))
        return sorted(names)


def is_plain_attribute(holder: Any, name: str) -> bool:
    """Return False for an item, or for a module's tensor or child. Those can be read without their name."""
    if isinstance(holder, nn.Module):
        return not any(name in members for members in (holder._parameters, holder._buffers, holder._modules))
    return not isinstance(holder, COLLECTIONS)


def why_not_compared(resume: Resume) -> str:
    """Return why the attributes cannot be compared with those that were saved, or "" if they can."""
    if not resume.parts[COMMON_PART].get(DIGESTS):
        return "No digests of attributes were recorded with this checkpoint."
    # An option that was changed and changed back also starts again. A new scheduler or learning rate resets nothing.
    if resume.is_task_changed or any(name.startswith(OPTION) for name in resume.changed):
        return "The task's code or options have changed."
    return ""


def changes_between(before: Mapping[str, str], after: Mapping[str, str]) -> dict[str, str]:
    """Return the new digest of each value that was changed, added or removed."""
    changes = {path: digest for path, digest in after.items() if digest not in (before.get(path), UNKNOWN)}
    removed = (path for path in before if path not in after and not is_unknown(path, after))
    return changes | dict.fromkeys(removed, ABSENT)


def is_unknown(path: str, digests: Mapping[str, str]) -> bool:
    """Return True if the value at ``path`` was not read, so that it may exist without a digest."""
    return next((digests[each] for each in enclosing_paths(path) if each in digests), ABSENT) == UNKNOWN


def shapes_of(model: nn.Module) -> dict[str, tuple[int, ...]]:
    """Return the shapes of the parameters and persistent buffers. Unlike ``state_dict``, this calls no hook."""
    shapes = {}
    for prefix, module in model.named_modules(prefix="model"):
        for name, tensor in (*module._parameters.items(), *module._buffers.items()):
            if tensor is not None and name not in module._non_persistent_buffers_set:
                shapes[f"{prefix}.{name}"] = () if nn.parameter.is_lazy(tensor) else tuple(tensor.shape)
    return shapes
