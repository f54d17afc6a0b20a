"""The comparison of a task's model with the checkpoint of ``--init-from``."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping

from torch import Tensor, nn

from weft.engine.attributes.extra_state import tensors_of
from weft.engine.state.model_state import first_names, matching_state
from weft.errors import CheckpointError
from weft.resilience.checkpoint import describe_differences
from weft.utils.name_lists import summarize_names


def check_parent(saved: Mapping[str, Tensor], model: nn.Module, only_matching: bool) -> list[str]:
    """Return the plan's notes on the tensors that are not loaded from ``saved``, whose values are not read.

    Raises:
        CheckpointError: If no parameter matches, or if any tensor differs and ``only_matching`` is False.
    """
    state = model.state_dict()
    differences = describe_differences(saved, state, "the checkpoint", "the task's model")
    if not differences:
        return []
    if not only_matching:
        raise CheckpointError(
            f"The checkpoint of --init-from is for a different model: {differences}. Use the task and options that "
            "saved it, or add --init-matching to load only the weights whose names and shapes match."
        )
    loaded = matching_state(saved, model).keys()
    buffers = dict(model.named_buffers(remove_duplicate=False))
    if loaded.isdisjoint(tensors_of(model).keys() - buffers.keys()):
        raise CheckpointError(
            f"--init-matching finds no parameter with the same name and shape in the checkpoint: {differences}. "
            "Give the modules the names that they had in that run, or load the weights in the task's model()."
        )

    # A tied tensor needs only one of its names.
    first = first_names(model)
    filled = {first.get(name, name) for name in loaded}
    unfilled = [name for name in state if first.get(name, name) not in filled]
    sources = defaultdict(list)
    for name in loaded:
        sources[first.get(name, name)].append(name)
    tied = [name for names in sources.values() if len(names) > 1 for name in names]
    lists = {
        "loads only one value for the tensors that the model ties": (state, tied),
        "keeps the values of model() where the shapes differ": (state, [name for name in unfilled if name in saved]),
        "keeps the values of model() that the checkpoint lacks": (
            state,
            [name for name in unfilled if name not in saved],
        ),
        "skips the tensors that the model lacks": (saved, [name for name in saved if name not in state]),
    }
    return [f"--init-matching {what}: {list_names(names, among)}." for what, (among, names) in lists.items() if names]


def list_names(names: Collection[str], among: Iterable[str]) -> str:
    """Join ``names``, and shorten three or more to a wildcard if that matches no other name of ``among``."""
    too_wide = {pattern for name in set(among).difference(names) for pattern in wildcards_of(name)}
    groups = defaultdict(list)
    for name in names:
        widest = next((pattern for pattern in wildcards_of(name) if pattern not in too_wide), name)
        groups[widest].append(name)
    parts = []
    for pattern, group in groups.items():
        parts += [pattern] if len(group) > 2 else group
    return ", ".join(parts)


def wildcards_of(name: str) -> list[str]:
    """Return the patterns that match ``name``, beginning with that of its outermost module."""
    modules = [f"{name[:end]}.*" for end, character in enumerate(name) if character == "."]
    return [pattern for each in (*modules, name) for pattern in (summarize_names([each]), each)]
