"""Layers that synchronize their buffers through ``torch.distributed`` if they find it initialized.

Only patterns that split the model have a default process group. It spans all workers, and exists only after ``model()``
has returned.
"""

from __future__ import annotations

import sys
from collections.abc import Collection, Iterator
from contextlib import contextmanager

import torch
import torch.distributed as dist  # noqa: TID251  (only observed)
from torch import nn

from weft.engine.preflight.outcome import PASSED, Failed, Inconclusive, Outcome
from weft.errors import Incompatible
from weft.utils.manual_pages import with_page

FRAMEWORKS = {"torch", "transformers"}  # they ask for other reasons, such as logging
NO_GROUP_ERROR = "Default process group has not been initialized"
#: It names no pattern, because only that pattern's own preflight shows whether it accepts the task.
REMEDY = "Use --workers 1 or a DDP script with weft launch, or look up the patterns that suit such a layer."


@contextmanager
def recording_group_queries(packages: set[str]) -> Iterator[None]:
    """Add each package that asks for a process group to ``packages``, and explain a collective that has none."""
    original = dist.is_initialized

    def is_initialized() -> bool:
        if not torch.compiler.is_compiling():
            packages.add(package_of(sys._getframe(1).f_globals.get("__name__", "")))
        return original()

    dist.is_initialized = is_initialized
    try:
        yield
    except ValueError as error:
        if NO_GROUP_ERROR not in str(error):
            raise
        raise Incompatible(
            "The task calls torch.distributed itself, but Weft also runs it without a process group. Turn off that "
            "synchronization, as with sync_codebook=False, and use weft.gather for the rows of other workers. To keep "
            "it, run a DDP script with weft launch."
        ) from error
    finally:
        dist.is_initialized = original


def package_of(module_name: str) -> str:
    return module_name.partition(".")[0]


def layer_from(packages: Collection[str], model: nn.Module, buffers: Collection[str]) -> str:
    """Return the class name of a layer from one of ``packages`` that has one of ``buffers``, or ""."""
    owners = (type(model.get_submodule(name.rpartition(".")[0])) for name in sorted(buffers))
    return next((kind.__name__ for kind in owners if package_of(kind.__module__) in {*packages} - FRAMEWORKS), "")


def judge_with_group(layer: str, shares_batches: bool) -> Outcome:
    """Judge a layer that will find the group of a split model."""
    if not shares_batches:
        return Inconclusive(f"{layer} looks for torch.distributed, so it may synchronize its buffers itself")
    text = (
        f"{layer} looks for torch.distributed, and finds a group in which several workers share each batch. A sum over "
        "that group counts examples repeatedly, and in a pipeline it waits for stages that never take part. "
        f"{REMEDY}"
    )
    return Failed(with_page(text, "recipes"), is_certain=False)


def judge_without_group(layer: str, averaging: Outcome, asks_in_training: bool) -> Outcome:
    """Judge a layer that will find no group. ``averaging`` says whether Weft's mean of its buffers is right anyway."""
    if averaging == PASSED:
        return PASSED
    differs = "differs" if isinstance(averaging, Failed) else "may differ"
    when = "under this pattern" if asks_in_training else "while the model is built"
    text = (
        f"{layer} looks for a process group of torch.distributed, but finds none {when}. Each worker therefore updates "
        f"the layer's buffers from its own examples, and their average {differs} from a single process. {REMEDY}"
    )
    return Failed(with_page(text, "recipes"), is_certain=isinstance(averaging, Failed))
