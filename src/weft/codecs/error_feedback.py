"""Error feedback, which adds each step's compression error to the next step's input so that no update is lost.

It was introduced by Seide et al. 2014 and analyzed by Stich et al. 2018 and Karimireddy et al. 2019. Each rank keeps
its own accumulated error, called the residual.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from weft.codecs.base import Codec, CodecKeys, Exchanging, Segments
from weft.codecs.chunked_sum import ChunkedSum
from weft.codecs.momentum import Momentum, RunningMomentum
from weft.codecs.sparsify import Sparsifier


def by_name(flat: Tensor, segments: Segments) -> dict[str, Tensor]:
    parts = torch.split(flat, [shape.numel() for _, shape in segments])
    return {name: part.view(shape) for (name, shape), part in zip(segments, parts, strict=True)}


def fill(flat: Tensor, segments: Segments, state: Mapping[str, Any], what: str) -> None:
    """Copy the saved tensors in ``state`` to their segments of ``flat``. ``what`` names them in the error message."""
    views = by_name(flat, segments)
    if set(views) != set(state):
        raise ValueError(
            f"Cannot restore {what} of gradient compression. Expected values for the parameters {sorted(views)}, but "
            f"the checkpoint holds values for {sorted(state)}."
        )
    for name, view in views.items():
        view.copy_(state[name])


class CodecWrapper:
    """A wrapper that applies a codec without error feedback, for unbiased codecs."""

    def __init__(self, codec: Codec) -> None:
        self.codec = codec
        self.chunked: ChunkedSum | None = None  # replaces the codec's own exchange

    def exchange(self, x: Tensor, keys: CodecKeys, world: int) -> Exchanging:
        yield from (self.chunked or self.codec).exchange(x, keys, world)

    def take_back(self, name: str, share: Tensor) -> None:
        """Add the unused gradient ``share`` to the residual of parameter ``name``, so that it is sent again later.

        This base class has no residual and does nothing.
        """

    def state_dict(self) -> dict[str, Any]:
        """Return the state that is the same on all ranks."""
        return {"codec": self.codec.state_dict()}

    def own_state_dict(self) -> dict[str, Any]:
        """Return the state that is specific to this rank."""
        return {}

    def load_state_dict(self, state: Mapping[str, Any], own: Mapping[str, Any]) -> None:
        self.codec.load_state_dict(state.get("codec", {}))


class ErrorFeedback(CodecWrapper):
    """A wrapper that encodes ``residual + x`` and keeps the compression error as the new residual.

    The codec compresses less during the first ``warmup`` exchanges (see ``Codec.warm_up``).
    """

    def __init__(self, codec: Codec, segments: Segments, like: Tensor, warmup: int = 0) -> None:
        super().__init__(codec)
        self.segments = segments
        self.residual = torch.zeros_like(like)
        self.warmup = warmup
        self.exchanges = 0

    def exchange(self, x: Tensor, keys: CodecKeys, world: int) -> Exchanging:
        self._warm_up()
        self.exchanges += 1
        yield from self._exchange(x, keys, world)

    def _exchange(self, x: Tensor, keys: CodecKeys, world: int) -> Exchanging:
        return (self.chunked or self.codec).exchange(x, keys, world, self.residual)

    def _warm_up(self) -> None:
        self.codec.warm_up(min(1.0, self.exchanges / self.warmup) if self.warmup else 1.0)

    def state_dict(self) -> dict[str, Any]:
        return super().state_dict() | {"exchanges": self.exchanges}

    def take_back(self, name: str, share: Tensor) -> None:
        by_name(self.residual, self.segments)[name].add_(share)

    def own_state_dict(self) -> dict[str, Any]:
        return {"residual": by_name(self.residual, self.segments)}

    def load_state_dict(self, state: Mapping[str, Any], own: Mapping[str, Any]) -> None:
        """Restore the shared state from ``state`` and this rank's residual from ``own``.

        If ``own`` is empty, the residual is reset to zero.
        """
        self.exchanges = int(state.get("exchanges", 0))
        self._warm_up()
        super().load_state_dict(state, own)
        self.residual.zero_()
        if own:
            fill(self.residual, self.segments, own["residual"], "the residual")


class MomentumCorrection(ErrorFeedback):
    """Error feedback with momentum applied on each rank before compression, rather than in the optimizer.

    This keeps delayed gradients from being amplified by the optimizer's momentum when they finally arrive. It is the
    momentum correction of Deep Gradient Compression (Lin et al. 2018, eq. 4 and 5), generalized to any sparsifier.
    """

    codec: Sparsifier

    def __init__(self, codec: Sparsifier, momentum: Momentum, warmup: int, segments: Segments, like: Tensor) -> None:
        super().__init__(codec, segments, like, warmup)
        self.momentum = RunningMomentum(momentum, like)

    def _exchange(self, x: Tensor, keys: CodecKeys, world: int) -> Exchanging:
        return self.codec.send(self.codec.encode_with_momentum(x, self.residual, self.momentum, keys), x, keys)

    def state_dict(self) -> dict[str, Any]:
        return super().state_dict() | {"steps": self.momentum.steps}

    def own_state_dict(self) -> dict[str, Any]:
        return super().own_state_dict() | {"velocity": by_name(self.momentum.velocity, self.segments)}

    def load_state_dict(self, state: Mapping[str, Any], own: Mapping[str, Any]) -> None:
        super().load_state_dict(state, own)
        self.momentum.steps = int(state.get("steps", 0))
        self.momentum.velocity.zero_()
        if own:
            fill(self.momentum.velocity, self.segments, own["velocity"], "the momentum")
