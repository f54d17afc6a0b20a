"""The options of the parameter server pattern and their validation."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import Literal

from weft.codecs.spec import NONE, STANDALONE_CODECS, CodecSpec, parse
from weft.cost import AUTO
from weft.engine.option_checks import check_clip_norm
from weft.engine.pattern import Pattern
from weft.engine.step_options import BLOCK_OPTIONS
from weft.errors import ConfigError, Incompatible
from weft.utils.fields import option_field


@dataclass(frozen=True)
class ParameterServerOptions(Pattern):
    servers: int = option_field(1, "Number of servers, which hold equal shards of the parameters.")
    staleness: int | Literal["none"] = option_field(
        0, "Batches that a worker may run ahead. 0 is synchronous, and none is unbounded."
    )
    start: int = option_field(0, "Initial batches that are synchronous regardless of `staleness`.")
    patience: float = option_field(
        0.0, "How long a worker waits before it runs ahead, as a multiple of the median local batch time."
    )
    replicas: int = option_field(
        1, "Servers that hold each shard. With 2 or more, a server can fail without losing progress."
    )
    detect_s: float = option_field(
        2.0, "Seconds without a heartbeat before another server takes over. Requires replicas."
    )
    num_shares: int = option_field(
        0,
        "Local batches per global batch, each computed by any free worker. 0 uses the number of workers, or "
        "--max-workers if it is set.",
    )
    backup_workers: int = option_field(0, "Number of slowest local batches to drop from each global batch.")
    correction: Literal["auto", "none", "rate", "dc"] = option_field(
        "auto",
        "Correction for stale gradients: rate divides by staleness + 1, and dc compensates for the delay "
        "(DC-ASGD). auto suits the optimizer and also sets start, patience and ahead, unless you set one of "
        "them.",
    )
    dc_lambda: float = option_field(32.0, "Strength of the delay compensation, for correction=dc.")
    ahead: float = option_field(
        0.0,
        "Updates by which the parameters are extrapolated for workers. Use about the mean staleness, "
        "typically 1 or slightly more. 0 disables it.",
    )
    clip_norm: float | None = option_field(None, "Maximum global L2 norm of the aggregated gradient.")
    compress: str = option_field(
        NONE, f"Codec for pushed gradients, as NAME[:ARGUMENTS]: {NONE}, {', '.join(STANDALONE_CODECS)}."
    )
    compress_values: Literal["none", "bf16"] = option_field(
        "none", "Codec for pulled parameters. bf16 halves the bytes. Servers keep full precision."
    )
    accumulate: int = option_field(1, "Micro-batches per local batch. Saves memory and gives the same result.")
    autocast: Literal["none", "bf16"] = option_field("none", "Mixed precision with torch.autocast.")
    recompute: bool = field(default=False, kw_only=True, metadata={"doc": BLOCK_OPTIONS["recompute"]})

    def __post_init__(self) -> None:
        counts = (
            ("servers", self.servers, 1),
            ("replicas", self.replicas, 1),
            ("start", self.start, 0),
            ("num_shares", self.num_shares, 0),
            ("backup_workers", self.backup_workers, 0),
        )
        for name, value, least in counts:
            if value < least:
                raise ConfigError(f"{name}={value} is invalid. Use an integer of {least} or more.")
        self._check_replication()
        if self.staleness != "none" and self.staleness < 0:
            raise ConfigError(
                f"staleness={self.staleness} is invalid. Use 0 (synchronous), a number of batches, or none (unbounded)."
            )
        if self.accumulate < 1:
            raise ConfigError(f"accumulate={self.accumulate} is invalid. Use 1 (no accumulation) or more.")
        self._check_correction()
        self._check_waiting()
        check_clip_norm(self.clip_norm)
        if self.compress != NONE and self.pushed.name not in STANDALONE_CODECS:
            raise Incompatible(
                f"compress={self.compress} is not supported by pattern 'ps', where each worker compresses its "
                f"gradient independently and has no optimizer state. Use one of {', '.join(STANDALONE_CODECS)}."
            )

    def _check_replication(self) -> None:
        if self.replicas > self.servers:
            raise ConfigError(
                f"replicas={self.replicas} needs a separate server for each replica, but servers={self.servers}. Use "
                f"servers={self.replicas} or more."
            )
        if not (self.detect_s >= 0.1 and math.isfinite(self.detect_s)):
            raise ConfigError(f"detect_s={self.detect_s} is invalid. Use 0.1 seconds or more.")
        if self.detect_s != type(self).detect_s and self.replicas == 1:
            raise Incompatible(
                f"detect_s={self.detect_s} requires replicas=2 or more, because it sets when a replica takes over "
                "from a failed server. Increase replicas, or remove detect_s."
            )

    def _check_correction(self) -> None:
        """Validate the options that compensate for stale gradients."""
        if not (self.dc_lambda > 0 and math.isfinite(self.dc_lambda)):
            raise ConfigError(f"dc_lambda={self.dc_lambda} is invalid. Use a positive number, such as 32.")
        if self.dc_lambda != type(self).dc_lambda and self.correction != "dc":
            raise Incompatible(f"dc_lambda={self.dc_lambda} requires correction=dc. Add it, or remove dc_lambda.")
        if not (self.ahead >= 0 and math.isfinite(self.ahead)):
            raise ConfigError(f"ahead={self.ahead} is invalid. Use a number of updates such as 1, or 0 to disable it.")
        if self.ahead and self.staleness == 0:
            raise Incompatible(
                f"ahead={self.ahead} has no effect with staleness=0, because no gradient is stale. Remove it, or "
                "increase staleness."
            )
        if self.ahead and self.correction == "dc":
            raise Incompatible(
                f"ahead={self.ahead} and correction=dc both compensate for stale gradients. Use only one of them."
            )
        if self.correction not in (AUTO, "none") and self.staleness == 0:
            raise Incompatible(
                f"correction={self.correction} has no effect with staleness=0, because no gradient is stale. Remove "
                "it, or increase staleness."
            )

    def _check_waiting(self) -> None:
        """Validate the options that keep workers from running ahead."""
        if not (self.patience >= 0 and math.isfinite(self.patience)):
            raise ConfigError(
                f"patience={self.patience} is invalid. Use a positive number such as 1, or 0 to disable it."
            )
        if self.patience and self.staleness == 0:
            raise Incompatible(
                f"patience={self.patience} has no effect with staleness=0, because no worker runs ahead. Remove it, "
                "or increase staleness."
            )
        if self.start and self.staleness == 0:
            raise Incompatible(
                f"start={self.start} has no effect with staleness=0, because all batches are synchronous. Remove it, "
                "or increase staleness."
            )

    @property
    def pushed(self) -> CodecSpec:
        """The parsed codec for pushed gradients."""
        return parse(self.compress)

    @property
    def predicts(self) -> bool:
        """Whether workers compute gradients on extrapolated parameters."""
        return self.ahead > 0

    @property
    def runs_ahead(self) -> bool:
        """Whether an update can be applied while a worker still uses the previous parameters."""
        return self.staleness != 0 or self.backup_workers > 0

    @property
    def waits(self) -> bool:
        """Whether an update is only applied after all servers have aggregated it."""
        return self.replicas > 1 or self.clip_norm is not None

    @property
    def bound(self) -> int | None:
        return None if self.staleness == "none" else self.staleness
