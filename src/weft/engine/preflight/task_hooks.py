"""Finds a task's optional hooks, and tries ``after_update``."""

from __future__ import annotations

from contextlib import nullcontext
from typing import Any

import torch
from torch import nn

from weft.config import Config
from weft.engine.attributes.attribute_state import AttributeState
from weft.engine.inspection.fingerprints import checksum
from weft.engine.pattern import Pattern
from weft.engine.preflight.optimizer import unsaved_state_warning
from weft.engine.side_effects import discard_buffer_writes
from weft.engine.state.task_hooks import VersionedData, check_unwritten, digest_of, versions_of
from weft.errors import Incompatible
from weft.task import Task
from weft.task_support.members import STATE_HOOKS, defined_hooks, find_hook
from weft.task_support.progress import set_progress


def find_hooks(task: Task, pattern: Pattern, config: Config) -> tuple[list[str], list[str]]:
    """Return the names of the hooks that the run calls, and a warning for each such method that it does not."""
    name = type(task).__name__
    hooks = []
    warnings = []
    for hook in defined_hooks(task):
        why_not = _why_not_called(hook, pattern, config)
        if not why_not:
            hooks.append(hook)
        elif hook != "load_state_dict":
            warnings.append(f"{name}.{hook} is not used as a hook, because {why_not}.")
    if "after_update" in hooks and (pattern.workload.has_private_data or pattern.workload.has_remote_data):
        check_no_after_update(task)
    tokens = pattern.step_options.micro_tokens
    if tokens and pattern.capabilities.groups_by_length and "example_length" not in hooks:
        raise Incompatible(
            f"micro_tokens={tokens} needs the hook {name}.example_length, but the task has none. Define "
            "example_length(self, example), or use accumulate instead."
        )
    return hooks, warnings


def check_no_after_update(task: Task) -> None:
    if find_hook(task, "after_update") is not None:
        raise Incompatible(
            f"{type(task).__name__}.after_update is not supported at real sites, which do not see every update, or "
            "under differential privacy, where it could carry data between rounds without noise. Compute schedules "
            "from self.progress instead."
        )


def _why_not_called(hook: str, pattern: Pattern, config: Config) -> str:
    if hook == "example_length" and not pattern.capabilities.groups_by_length:
        return f"pattern {config.pattern_name!r} does not group examples by length"
    if hook in STATE_HOOKS and pattern.workload.has_private_data:
        return "checkpoints must not hold private data"
    return ""


def initial_state(task: Task, hooks: list[str]) -> str:
    """Return a digest of the task's declared state before training."""
    state_dict: Any = find_hook(task, "state_dict")
    return digest_of(state_dict()) if "state_dict" in hooks else ""


def try_after_update(
    task: Task, model: nn.Module, optimizer: torch.optim.Optimizer, pattern: Pattern, hooks: list[str]
) -> str:
    """Call the hook once. Return a warning if it changes state that checkpoints omit, or ""."""
    if "after_update" not in hooks:
        return ""
    after_update: Any = find_hook(task, "after_update")
    saved_optimizer = optimizer if pattern.capabilities.is_synchronous else None  # the hook may change its state
    attributes = AttributeState(task, model, saved_optimizer, has_declared_state="state_dict" in hooks)
    set_progress(task, step=1)
    with discard_buffer_writes(model), torch.no_grad():
        before = {} if pattern.capabilities.is_synchronous else versions_of(model, checksum)
        with VersionedData() if before else nullcontext():
            after_update(model)
        if before:
            check_unwritten(task, pattern, before, versions_of(model, checksum))
    set_progress(task, step=0)
    return unsaved_state_warning(attributes, "state_dict" in hooks)
