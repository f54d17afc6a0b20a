"""The ``Update`` container for gradients or parameter deltas, and transforms on it such as clipping."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from weft.engine.step_options import StepOptions

if TYPE_CHECKING:
    import torch


@dataclass(slots=True)
class Dense:
    """A dense tensor with the parameter's shape. It is usually a view into a flat buffer."""

    tensor: torch.Tensor


@dataclass(slots=True)
class SparseEntry:
    """Sparse rows of a parameter. ``values[k]`` belongs to row ``indices[k]``, and duplicate rows are summed."""

    indices: torch.Tensor  # (K,) int64
    values: torch.Tensor  # (K, ...)
    shape: tuple[int, ...]


Entry = Dense | SparseEntry


@dataclass(slots=True)
class Update:
    """Gradients or parameter deltas, by parameter name.

    Attributes:
        entries: The tensors. A parameter that no example used has no entry.
        weight: The number of examples, which is needed to average batches of unequal size.
        version: The step that the update belongs to.
        sender: The process that computed it, or -1 after aggregation.
    """

    entries: dict[str, Entry] = field(default_factory=dict)
    weight: float = 0.0
    version: int = 0
    sender: int = -1

    def tensors(self) -> list[torch.Tensor]:
        """Return the values of all entries, in insertion order."""
        return [e.tensor if isinstance(e, Dense) else e.values for e in self.entries.values()]


class Transform(ABC):
    """The base class for an operation on an update before it is applied, such as gradient clipping.

    The result of ``state_dict`` is saved in checkpoints.
    """

    @abstractmethod
    def __call__(self, update: Update) -> Update:
        """Transform ``update``. An implementation may work in place and return the same object."""

    def state_dict(self) -> dict[str, Any]:
        return {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if state:
            raise ValueError(f"{type(self).__name__} is stateless, but the checkpoint contains {sorted(state)}.")


EPSILON = 1e-6
NORM_BLOCK = 1 << 17  # elements


class ClipNorm(Transform):
    """Clips an update so that its global L2 norm is at most ``max_norm`` (Pascanu et al. 2013).

    The scale factor is min(1, max_norm / (norm + EPSILON)), as in ``torch.nn.utils.clip_grad_norm_``.
    """

    def __init__(self, max_norm: float) -> None:
        self.max_norm = max_norm
        self.norm: torch.Tensor | None = None  # the global norm; set it before each call if the update is a shard

    def __call__(self, update: Update) -> Update:
        import torch

        tensors = update.tensors()
        if not tensors:
            return update
        total = _norm(tensors) if self.norm is None else self.norm
        if total.is_cpu:
            multiply(tensors, min(1.0, self.max_norm / (total.item() + EPSILON)))
            return update

        # Reading the norm would wait for the GPU. The fused kernel needs a factor with the gradients' dtype.
        factor = (self.max_norm / (total + EPSILON)).clamp(max=1.0)
        for dtype in dict.fromkeys(tensor.dtype for tensor in tensors):
            torch._foreach_mul_([tensor for tensor in tensors if tensor.dtype == dtype], factor.to(dtype))
        return update


def multiply(tensors: Sequence[torch.Tensor], factor: float) -> None:
    """Scale ``tensors`` in place. The sequence may be empty."""
    import torch

    if tensors and factor != 1.0:
        torch._foreach_mul_(list(tensors), factor)


def gradient_transforms(options: StepOptions) -> list[Transform]:
    """Return the transforms that ``options`` apply to the gradients before the optimizer step."""
    return [] if options.clip_norm is None else [ClipNorm(options.clip_norm)]


def norm(tensors: Sequence[torch.Tensor]) -> float:
    """Return the L2 norm over all ``tensors``. The per-tensor norms are combined in float64."""
    return float(_norm(tensors)) if tensors else 0.0


def _norm(tensors: Sequence[torch.Tensor]) -> torch.Tensor:
    import torch

    total: torch.Tensor = torch.linalg.vector_norm(tensor_norms(tensors))
    return total


def tensor_norms(tensors: Sequence[torch.Tensor]) -> torch.Tensor:
    """Return the L2 norm of each tensor in float64, on the device of the first one.

    torch's CPU kernel accumulates in the tensor's dtype, and is off by 1% for 10^8 elements in float32. Large tensors
    are therefore summed in blocks, so that the result does not depend on how a pattern splits them.
    """
    import torch

    blocks = {k: _blocks(t) for k, t in enumerate(tensors) if t.numel() > NORM_BLOCK and t.is_cpu}
    norms = list(torch._foreach_norm([blocks[k][0] if k in blocks else t for k, t in enumerate(tensors)]))
    for k, parts in blocks.items():
        norms[k] = _norm(parts)
    return torch.stack([each.to(tensors[0].device) for each in norms]).double()


def _blocks(tensor: torch.Tensor) -> Sequence[torch.Tensor]:
    """Split ``tensor`` into flat blocks in memory order, which needs no copy for any dense layout."""
    outermost_first = sorted(range(tensor.dim()), key=tensor.stride, reverse=True)
    return list(tensor.permute(outermost_first).flatten().split(NORM_BLOCK))


def apply_all(chain: Sequence[Transform], update: Update) -> Update:
    for transform in chain:
        update = transform(update)
    return update
