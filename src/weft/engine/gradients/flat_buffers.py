"""Flat buffers with a view per parameter, so that an exchange is one collective call."""

from __future__ import annotations

import cmath
import math
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from weft.codecs.base import Exchanging, Sum
from weft.comm.link import GpuQueue, Link
from weft.cost import GPU_ALIGNMENT
from weft.engine.context import Resume
from weft.engine.update import multiply

Buckets = Sequence[Sequence[str]]  # parameter names, in sending order
#: Exchanges in progress, each with the result of its latest request.
Started = Sequence[tuple[Exchanging, Sequence[Tensor] | None]]


def flat_buffer(link: Link, numel: int, dtype: torch.dtype, device: torch.device) -> Tensor:
    """Allocate a zero-filled flat tensor for collectives on ``link``.

    On the CPU, the link allocates the tensor, so that it can use shared memory.
    """
    return link.allocate(numel, dtype) if device.type == "cpu" else torch.zeros(numel, dtype=dtype, device=device)


class FlatBuffers:
    """One flat buffer per dtype, with a view for each parameter, so that an exchange needs only one call.

    The parameters named in ``first`` get separate buffers, which come before the others. ``buckets`` divides the
    parameters into groups, which are stored in reverse order. The caller may then start the exchange of all but the
    last one early.
    """

    #: The parameters whose values are added in float16.
    in_float16: frozenset[str] = frozenset()
    #: The number by which their gradients are divided before they are added.
    float16_divisor = 1
    #: The link's queue, if the host should not wait for a codec's collectives.
    queue: GpuQueue | None = None

    def __init__(
        self, params: Mapping[str, Tensor], link: Link, first: Collection[str] = (), buckets: Buckets = ()
    ) -> None:
        self.buffers: list[Tensor] = []
        self.views: dict[str, Tensor] = {}
        self.places: dict[str, tuple[int, int]] = {}  # (buffer index, offset) of each parameter
        self.first = frozenset(first)
        kinds = {n: (n not in self.first, str(p.dtype)) for n, p in params.items()}
        self.buckets = buckets or [list(params)]
        for kind in sorted(set(kinds.values())):
            like = next(p for name, p in params.items() if kinds[name] == kind)
            alignment = 1 if like.is_cpu else max(1, GPU_ALIGNMENT // like.element_size())
            offset = 0
            for names in reversed(self.buckets):
                members = [name for name in names if kinds[name] == kind]
                if members:
                    offset += -offset % alignment
                for name in members:
                    self.places[name] = len(self.buffers), offset
                    offset += params[name].numel()
            self.buffers.append(flat_buffer(link, offset, like.dtype, like.device))
        for name, p in params.items():
            k, start = self.places[name]
            self.views[name] = self.buffers[k][start : start + p.numel()].view(p.shape)
        self.sums = self.buffers  # the tensors that hold the result of an exchange
        self.in_float16 = frozenset(name for name, p in params.items() if p.dtype == torch.float16)
        self.bucket_slices = [self._slices(names) for names in self.buckets]

    def _slices(self, names: Sequence[str]) -> dict[int, Tensor]:
        """Return the part of each buffer that the bucket ``names`` covers, by buffer index."""
        slices = {}
        for k, buffer in enumerate(self.buffers):
            members = [name for name in names if self.places[name][0] == k]
            if members:
                start = self.places[members[0]][1]
                length = sum(self.views[name].numel() for name in members)
                slices[k] = buffer.narrow(0, start, length)
        return slices

    def hold_gradients(self, params: Mapping[str, Tensor]) -> list[RemovableHandle]:
        """Move each gradient into its view as soon as it exists, like DDP's ``gradient_as_bucket_view``."""

        def move(view: Tensor, p: Tensor) -> None:
            if p.grad is not None and p.grad is not view and not p.grad.is_sparse:
                p.grad = view.copy_(p.grad.detach())

        return [
            register_gradient_hook(params[name], partial(move, view))
            for name, view in self.views.items()
            if params[name].stride() == view.stride()
        ]

    def scale_float16(self, name: str, headroom: float) -> None:
        """Divide a gradient that has just been copied by ``float16_divisor``, if it is in ``in_float16``.

        ``headroom`` is ``WorkerModel.float16_headroom``.
        """
        if self.float16_divisor != 1 and name in self.in_float16:
            view = self.views[name]
            view.mul_((headroom if view.dtype == torch.float16 else 1.0) / self.float16_divisor)

    def scale_sums(self, factor: float) -> None:
        """Multiply the result of an exchange by ``factor``, and undo the division of ``scale_float16``."""
        divided = {self.places[name][0] for name in self.in_float16} if self.float16_divisor != 1 else set()
        multiply([flat for k, flat in enumerate(self.sums) if k not in divided], factor)
        multiply([self.sums[k] for k in divided], factor * self.float16_divisor)

    def copy_from(self, tensors: Mapping[str, Tensor]) -> None:
        """Fill the buffers from ``tensors``, which must be in the order of ``views``."""
        torch._foreach_copy_(list(self.views.values()), list(tensors.values()))

    def copy_to(self, tensors: Mapping[str, Tensor]) -> None:
        """Overwrite ``tensors``, which must be in the order of ``views``."""
        torch._foreach_copy_(list(tensors.values()), list(self.views.values()))

    def load_views(self, saved: Mapping[str, Tensor]) -> None:
        """Fill the buffers from a checkpoint, whose tensors may be in any order and on any device."""
        for name, view in self.views.items():
            view.copy_(saved[name])

    def by_name(self, flats: Sequence[Tensor]) -> dict[str, Tensor]:
        """Return per-parameter views of ``flats``, which must have the same layout as ``buffers``."""
        result = {}
        for name, view in self.views.items():
            k, start = self.places[name]
            result[name] = flats[k][start : start + view.numel()].view(view.shape)
        return result

    def exchanges(self, bucket: int, number: int) -> list[Exchanging]:
        """Return the exchanges that sum one bucket over all ranks. The caller performs their requests."""

        def exchange() -> Exchanging:
            yield Sum(list(self.bucket_slices[bucket].values()))

        return [exchange()]

    def finish(self, link: Link, beside: Sequence[Tensor], number: int, started: Started) -> None:
        """All-reduce the last bucket and ``beside``, and complete the earlier buckets' exchanges in ``started``.

        Args:
            beside: Extra tensors to sum in the same collective.
            number: The index of this exchange, which codecs use as a seed.
        """
        link.all_reduce([*self.bucket_slices[-1].values(), *beside])

    def all_reduce(self, link: Link, beside: Sequence[Tensor], number: int) -> None:
        """Sum the buffers over all ranks, together with the extra tensors in ``beside``.

        ``number`` is the index of this exchange, which codecs use to seed their random choices.
        """
        self.finish(link, beside, number, ())

    def take_back(self, names: Iterable[str]) -> None:
        """Add the exchanged values of the parameters ``names`` back to the codec's error feedback.

        Call this for parameters that the optimizer skips in this step, so that their values are sent again later
        instead of being lost. Without compression, this does nothing.
        """

    def state(self) -> dict[str, Any]:
        """Return the state that is identical on all ranks."""
        return {}

    def own_state(self) -> dict[str, Any]:
        """Return this rank's local state."""
        return {}

    def load(self, resume: Resume) -> None: ...


def register_gradient_hook(p: Tensor, hook: Callable[[Tensor], None]) -> RemovableHandle:
    """Call ``hook`` whenever a gradient of ``p`` has been accumulated, even if ``p`` is frozen until a later step."""
    requires_grad = p.requires_grad
    p.requires_grad_(True)
    handle: RemovableHandle = p.register_post_accumulate_grad_hook(hook)
    p.requires_grad_(requires_grad)
    return handle


def owns_storage(p: Tensor) -> bool:
    """Return True if ``p`` is contiguous and owns its whole storage."""
    return p.is_contiguous() and p.untyped_storage().nbytes() == p.numel() * p.element_size()


def local_tensors(tensors: Iterable[Tensor]) -> list[Tensor]:
    """Return the tensors that are not empty on this worker, with each DTensor replaced by its local shard."""
    shards = (getattr(t, "_local_tensor", t) for t in tensors)
    return [t for t in shards if t.numel()]


def all_finite(tensors: Iterable[Tensor]) -> bool:
    """Return True if every element is finite. The sum is checked first, because that is faster."""
    return all(cmath.isfinite(t.sum().item()) or bool(t.isfinite().all()) for t in tensors)


def largest_magnitude(tensors: Iterable[Tensor]) -> Tensor:
    """Return the largest absolute value of this worker's elements, or NaN, without waiting for a GPU."""
    return torch.nn.utils.get_total_norm(local_tensors(tensors), math.inf)


def movable(params: Mapping[str, nn.Parameter]) -> dict[str, nn.Parameter]:
    """Return the parameters whose data can safely be moved into another buffer.

    Such a parameter is contiguous, fills its whole storage, and shares it with no other parameter in ``params``.
    """
    places = Counter(p.untyped_storage().data_ptr() for p in params.values() if p.numel())
    return {n: p for n, p in params.items() if owns_storage(p) and places[p.untyped_storage().data_ptr()] <= 1}
