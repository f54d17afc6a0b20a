"""Stands in for the tensors that a module would have left in attributes, if the stage had not replayed its call."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves


class Unavailable(Tensor):
    """A placeholder that raises an error when it is used, so that the task cannot read an outdated value."""

    error: Callable[[], Exception]

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        raise next(each for each in tree_leaves((args, kwargs)) if isinstance(each, cls)).error()


@contextmanager
def unavailable(module: nn.Module, paths: Iterable[str], error: Callable[[], Exception]) -> Iterator[None]:
    """Replace the attributes at ``paths`` in this context, unless the task has assigned them by its end."""
    with torch._C.DisableTorchFunction():
        stand_in = torch.empty(0, device="meta").as_subclass(Unavailable)
    stand_in.error = error
    replaced = []
    for path in paths:
        owner, _, key = path.rpartition(".")
        with suppress(AttributeError):  # blocks of one kind may differ
            attributes = vars(module.get_submodule(owner))
            replaced.append((attributes, key, {key: attributes[key]} if key in attributes else {}))
            attributes[key] = stand_in
    try:
        yield
    finally:
        for attributes, key, original in replaced:
            if attributes.get(key) is stand_in:
                del attributes[key]
                attributes.update(original)
