"""Finds what the trial step changes outside of any checkpoint: hooks, and the variables of modules and classes."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.optim import Optimizer

from weft.engine.attributes.attribute_state import AttributeState, Location
from weft.engine.attributes.registered_hooks import HOOK_REMEDY, RegisteredHooks, describe_hooks
from weft.engine.attributes.state_warnings import divided_optimizer_warning
from weft.engine.checks.trial_pass import trial_pass
from weft.engine.inspection.object_parts import assign, children_of
from weft.engine.inspection.rng_state import GENERATORS, generator_state
from weft.engine.inspection.traversal import Node
from weft.engine.side_effects import next_hook_id, reachable, remove_hooks_since, undoing_side_effects
from weft.engine.tolerances import base_tolerance
from weft.task import Task
from weft.task_support.members import find_hook
from weft.task_support.progress import set_progress
from weft.utils.name_lists import abbreviate_names


class RestartFindings(NamedTuple):
    note: str  # why a restart would stop, or ""
    draws_unsaved: bool  # see ``Findings.draws_unsaved``
    has_stateful_loss: bool = False


class RestartProbe:
    """A probe for state that a restart loses. Create it before the trial step, and call ``finish`` afterward."""

    def __init__(self, task: Task, model: nn.Module, optimizer: Optimizer, hooks: list[str]) -> None:
        self.task = task
        self.model = model
        self.optimizer = optimizer
        self.has_state = "state_dict" in hooks
        self.after_update: Callable[[nn.Module], None] | None = None
        if "after_update" in hooks:
            self.after_update = find_hook(task, "after_update")
        self.first_hook = next_hook_id()
        self.registered = RegisteredHooks(model, optimizer)

        # Checkpoints hold attributes, but nothing that is reached only through a global variable or a class.
        self.outside: set[int] = set()
        self.numbers: list[Node] = []
        self.generators: dict[int, tuple[Any, Any]] = {}
        for node, _ in reachable(task, model):
            if node.is_global or isinstance(node.holder, type) or id(node.holder) in self.outside:
                self.outside.add(id(node.value))
                if isinstance(node.value, int | float):
                    self.numbers.append(node)
            if isinstance(node.value, GENERATORS):
                self.generators[id(node.value)] = node.value, state_of(node.value)

    def finish(self, batch: Any, divides_optimizer: bool) -> RestartFindings:
        draws_unsaved = self._has_drawn_unsaved()
        notes = []
        if divides_optimizer and (names := AttributeState(self.task, self.model, self.optimizer).optimizer_tensors()):
            notes.append(divided_optimizer_warning(names))
        with suppress(Exception):  # the loss need not accept what is tried here, and the workers check the outcome
            if names := self._variables_in_loss(batch):
                notes.append(
                    f"The loss depends on {abbreviate_names(names)}, which training changes but no checkpoint holds, "
                    "so a restart or a resume would stop. Keep it in an attribute of the task, or in its state_dict."
                )
            if names := self._hooks_registered_once(batch):
                notes.append(
                    f"Training has {describe_hooks(names)}, so a restart or a resume stops unless the code does that "
                    f"again. {HOOK_REMEDY}"
                )
        return RestartFindings(" ".join(notes), draws_unsaved)

    def _has_drawn_unsaved(self) -> bool:
        for node, _ in reachable(self.task, self.model):
            if isinstance(node.value, GENERATORS):
                if id(node.value) not in self.generators:
                    return True
                may_be_unsaved = self.has_state or id(node.value) in self.outside
                if may_be_unsaved and state_of(node.value) != self.generators[id(node.value)][1]:
                    return True
        return False

    def changed_variables(self) -> list[Location]:
        return [Location(node.path, node.holder, node.keys[-1]) for node in self._changed_numbers()]

    def _changed_numbers(self) -> list[Node]:
        return [node for node in self.numbers if children_of(node.holder).get(node.keys[-1], node.value) != node.value]

    def _variables_in_loss(self, batch: Any) -> list[str]:
        """Return the changed numbers, if the loss is another one with their first values."""
        changed = self._changed_numbers()
        if not changed or self.has_state:  # its state_dict may hold them
            return []

        def loss_with(nodes: list[Node]) -> float:
            with undoing_side_effects(self.task, self.model), torch.no_grad():
                for node in nodes:
                    assign(node.holder, node.keys[-1], node.value)
                return float(trial_pass(self.task, self.model, batch))

        live = loss_with([])
        is_confirmed = differs(loss_with(changed), live) and loss_with([]) == live
        return sorted({str(node.keys[-1]) for node in changed}) if is_confirmed else []

    def is_loss_stateful(self, batch: Any) -> bool:
        """Return True if a call of the loss changes the result of the next one, as a counter for a warmup does."""
        with suppress(Exception), torch.no_grad(), undoing_side_effects(self.task, self.model):
            first, second = (float(trial_pass(self.task, self.model, batch)) for _ in range(2))
            return differs(first, second)
        return False

    def _hooks_registered_once(self, batch: Any) -> list[str]:
        """Return the hooks that the trial step has registered, but that the next step does not if they are gone."""
        changes = self.registered.changes()
        if not changes:
            return []
        with undoing_side_effects(self.task, self.model):
            restore_hooks = remove_hooks_since(self.first_hook, self.model, self.optimizer)
            try:
                self.registered.expect(changes)
                set_progress(self.task, step=1)
                trial_pass(self.task, self.model, batch)
                set_progress(self.task, step=2)
                if self.after_update is not None:
                    with torch.no_grad():
                        self.after_update(self.model)
                return self.registered.take_lost()
            finally:
                set_progress(self.task, step=0)
                restore_hooks()


def differs(loss: float, other: float) -> bool:
    return abs(loss - other) > base_tolerance("same layout", "float32") * max(1.0, abs(other))


def state_of(generator: Any) -> Any:
    with suppress(NotImplementedError):  # the operating system's generator has no state
        return generator_state(generator)
