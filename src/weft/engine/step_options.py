"""The options of a training step, which mean the same in every pattern. This module does not import torch."""

from __future__ import annotations

from dataclasses import dataclass, fields

from weft.config import Config

#: The options that wrap each block's forward pass, with their help texts.
BLOCK_OPTIONS = {
    "recompute": "Apply activation checkpointing to each block. This uses less memory and more time.",
    "compile": "Apply torch.compile to each block.",
}
RECOMPUTE_FRACTION = (
    "Apply activation checkpointing to each block, or to a fraction of the blocks such as 0.5. This uses less memory "
    "and more time."
)
AUTOCAST = "Mixed precision with torch.autocast. fp16 also scales the loss, and suits GPUs without bfloat16."
AUTOCAST_DTYPES = {"bf16": "bfloat16", "fp16": "float16"}
MICRO_TOKENS = "Maximum padded size of a micro-batch (examples times length), for a task with example_length."
DIVIDING_OPTIONS = frozenset({"accumulate", "microbatches", "micro_tokens"})  # they divide a local batch
EVAL_BATCH_FACTOR = 4  # evaluation batches are this many times larger, because they store no activations


@dataclass(frozen=True, kw_only=True)
class StepOptions:
    """The options with which a step computes its gradients.

    A pattern declares those that it supports as its own fields. Other code reads them from ``Pattern.step_options``.

    Attributes:
        accumulate: The number of micro-batches in a local batch.
        micro_tokens: The maximum padded size of a micro-batch.
        autocast: "bf16" or "fp16" for mixed precision, or "none".
        recompute: The fraction of the blocks that use activation checkpointing. True means all of them.
        compile: Whether each block is compiled.
        clip_norm: The maximum global L2 norm of the gradient.
    """

    accumulate: int = 1
    micro_tokens: int | None = None
    autocast: str = "none"
    recompute: bool | float = False
    compile: bool = False
    clip_norm: float | None = None

    @property
    def accumulates(self) -> bool:
        return self.accumulate > 1

    @property
    def autocast_dtype(self) -> str:
        """The name of the dtype that ``autocast`` selects, or ""."""
        return AUTOCAST_DTYPES.get(self.autocast, "")

    @property
    def uses_autocast(self) -> bool:
        return bool(self.autocast_dtype)

    @property
    def scales_loss(self) -> bool:
        return self.autocast_dtype == "float16"

    @property
    def block_options(self) -> list[str]:
        """The ``BLOCK_OPTIONS`` that are turned on."""
        return [name for name in BLOCK_OPTIONS if getattr(self, name)]

    @property
    def block_settings(self) -> list[str]:
        """The ``block_options`` with their values, such as "recompute=true"."""
        return [f"{name}={str(getattr(self, name)).lower()}" for name in self.block_options]

    @property
    def clips_gradients(self) -> bool:
        return self.clip_norm is not None


STEP_OPTION_NAMES = tuple(field.name for field in fields(StepOptions))


def is_division_fitted(config: Config) -> bool:
    """Return True if Weft has made the micro-batches smaller after a lack of memory."""
    return not DIVIDING_OPTIONS.isdisjoint(config.fitted)


def validation_batch_size(eval_batch: int, microbatch: int) -> int:
    """Return ``eval_batch`` if it is set, or else the size for micro-batches of ``microbatch`` examples."""
    return eval_batch or max(1, EVAL_BATCH_FACTOR * microbatch)
