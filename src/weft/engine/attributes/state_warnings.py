"""Warnings about training state that a resumed run resets."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from io import IOBase

from weft.engine.inspection.object_parts import has_state_dict, inspectable_children
from weft.task import Task
from weft.utils.name_lists import abbreviate_names

OF_PATTERN = ("pattern.", "worker.")  # the prefixes of the paths of a custom pattern's state


def unsavable_state_warning(names: Sequence[str]) -> str:
    """Return a warning about state that no checkpoint can hold."""
    return (
        f"Training changes {abbreviate_names(names)}, which a checkpoint cannot restore, so a resumed run resets it, "
        "or stops if it finds that this matters. Create an object in __init__, model() or optimizer(), or save the "
        "value in the task's state_dict()."
    )


def divided_optimizer_warning(names: Sequence[str]) -> str:
    """Return a warning about tensors that an optimizer keeps for the parameters of one pipeline stage or server."""
    return (
        f"The optimizer keeps tensors in {abbreviate_names(names)}, which a checkpoint cannot divide among several "
        "servers, or among other pipeline stages than those that saved them. A restart or a resume that needs this "
        "stops. Keep them in optimizer.state[parameter]."
    )


def late_object_text(name: str) -> str:
    return (
        f"The checkpoint has the state of self.{name}, but the restored task has no such object, so it would start "
        "again. Create it in model() or optimizer() instead of in after_update. A resume then loads its state."
    )


def iterator_warning(task: Task) -> str:
    """Return a warning if the task holds an iterator, such as a second loader, whose position is not saved."""
    for name, value in inspectable_children(task).items():
        if not isinstance(value, Iterator) or isinstance(value, IOBase):
            continue
        if not has_state_dict(task) and not has_state_dict(value):
            return (
                f"Checkpoints do not hold {type(task).__name__}.{name}, so a resumed run resets it. If training "
                "draws from it, sample with the global generator of torch or NumPy instead."
            )
    return ""


def reset_state_warning(names: Sequence[str]) -> str:
    """Return a warning that attributes were reset because the checkpoint being resumed does not contain them."""
    return (
        f"Training changes {abbreviate_names(names)}, which was reset because the checkpoint that this run resumed "
        "from does not contain it."
    )


def overridden_state_warning(names: Sequence[str]) -> str:
    """Return a warning that the checkpoint replaces values that a changed task has created."""
    return (
        f"The changed task starts with another {abbreviate_names(names)}, but the checkpoint overrides that, because "
        "training has changed it. For an option to take effect, read it where it is used instead of at construction."
    )


def lost_state_warning(names: Sequence[str]) -> str:
    """Return a warning that a restore did not give back what hooks had changed."""
    text = (
        f"A hook had changed {abbreviate_names(names, most=8)}, which the checkpoint did not restore, so the result "
        "may differ from an undisturbed run."
    )
    of_pattern = [name.startswith(OF_PATTERN) for name in names]
    if not all(of_pattern):
        text += " Return such state from the task's state_dict(), and load it in load_state_dict()."
    if any(of_pattern):
        text += " Keep a pattern's state in worker.state."
    return text


def changed_keys_warning(names: Sequence[str]) -> str:
    """Return a warning that the trained model has other tensors than a new one."""
    return (
        f"Training has added, removed or reshaped {abbreviate_names(names)}. A restart, a resume and result.model() "
        "load the checkpoint into a new model, and fail if its tensors differ. Create them in model() in their final "
        "form, with torch.nn.utils.prune.identity for a layer that is pruned later."
    )
