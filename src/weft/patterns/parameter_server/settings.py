"""The options of the parameter server pattern and their validation."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import Literal

from weft.codecs.spec import ALONE, NONE, Spec, parse
from weft.cost import AUTO
from weft.errors import ConfigError, Incompatible
from weft.patterns.base import Pattern
from weft.patterns.option_checks import check_clip_norm


@dataclass(frozen=True)
class ParameterServerOptions(Pattern):
    servers: int = field(default=1, metadata={"doc": "processes that hold the parameters, a range of equal bytes each"})
    staleness: int | Literal["none"] = field(
        default=0, metadata={"doc": "batches that a worker may be ahead: 0 synchronous, none without bound"}
    )
    start: int = field(default=0, metadata={"doc": "batches that are synchronous before `staleness` is allowed"})
    patience: float = field(
        default=0.0,
        metadata={
            "doc": "times a share's usual duration that a worker waits for open batches before it goes ahead of them"
        },
    )
    replicas: int = field(
        default=1,
        metadata={
            "doc": "copies of each parameter, on different servers: from 2 on a server may be lost and nothing of the run is"
        },
    )
    detect_s: float = field(
        default=2.0,
        metadata={"doc": "with replicas: seconds without a sign of life after which another server follows"},
    )
    num_shares: int = field(
        default=0,
        metadata={
            "doc": "pieces of a global batch, each computed by whoever is free; 0: one for each worker, or for each of --max-workers"
        },
    )
    backup_workers: int = field(default=0, metadata={"doc": "shares, the slowest, without which a batch is closed"})
    correction: Literal["auto", "none", "rate", "dc"] = field(
        default="auto",
        metadata={
            "doc": "of late gradients: rate divides by lateness + 1, dc compensates for the delay (DC-ASGD); auto: what the optimizer "
            "needs, with start, patience and ahead, unless you set one of these"
        },
    )
    dc_lambda: float = field(default=32.0, metadata={"doc": "how strongly correction=dc moves a late gradient"})
    ahead: float = field(
        default=0.0,
        metadata={
            "doc": "updates ahead that parameters are predicted for workers: about how late gradients are on average, 1 or a little more; "
            "0 as they are"
        },
    )
    clip_norm: float | None = field(default=None, metadata={"doc": "largest global L2 norm of a batch's gradient"})
    compress: str = field(
        default=NONE,
        metadata={"doc": f"gradients as they are pushed: {NONE}, {', '.join(ALONE)}; [:ARGUMENTS] as elsewhere"},
    )
    compress_values: Literal["none", "bf16"] = field(
        default="none",
        metadata={"doc": "parameters as they are read: bf16 is half the bytes; servers keep all of them"},
    )
    accumulate: int = field(default=1, metadata={"doc": "micro-batches per share: less memory, same result"})
    autocast: Literal["none", "bf16"] = field(
        default="none", metadata={"doc": "compute in bfloat16 where torch holds it safe"}
    )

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
                raise ConfigError(f"{name}={value} is not possible: give a whole number of {least} or more.")
        if self.replicas > self.servers:
            raise ConfigError(
                f"replicas={self.replicas}: {self.servers} servers cannot hold so many copies, each on another: use servers={self.replicas} or more."
            )
        if not (self.detect_s >= 0.1 and math.isfinite(self.detect_s)):
            raise ConfigError(f"detect_s={self.detect_s} is not possible: give 0.1 seconds or more.")
        if self.detect_s != type(self).detect_s and self.replicas == 1:
            raise Incompatible(f"detect_s={self.detect_s} is of replicas=2 or more: add them, or leave detect_s out.")
        if self.staleness != "none" and self.staleness < 0:
            raise ConfigError(
                f"staleness={self.staleness} is not possible: 0 (synchronous), a number of batches, or none (no bound)."
            )
        if self.accumulate < 1:
            raise ConfigError(f"accumulate={self.accumulate} is not possible: 1 (no accumulation) or more.")
        if not (self.dc_lambda > 0 and math.isfinite(self.dc_lambda)):
            raise ConfigError(f"dc_lambda={self.dc_lambda} is not possible: give a positive number, such as 32.")
        if self.dc_lambda != type(self).dc_lambda and self.correction != "dc":
            raise Incompatible(f"dc_lambda={self.dc_lambda} is of correction=dc: add it, or leave dc_lambda out.")
        if not (self.ahead >= 0 and math.isfinite(self.ahead)):
            raise ConfigError(
                f"ahead={self.ahead} is not possible: give a number of updates, such as 1, or 0 for none."
            )
        if self.ahead and self.staleness == 0:
            raise Incompatible(
                f"ahead={self.ahead} is for gradients that will be late, and with staleness=0 none is: leave it out, or allow a staleness."
            )
        if self.ahead and self.correction == "dc":
            raise Incompatible(
                f"ahead={self.ahead} and correction=dc both make up for what late gradients did not see: use one of them."
            )
        if self.correction not in (AUTO, "none") and self.staleness == 0:
            raise Incompatible(
                f"correction={self.correction} corrects late gradients, and with staleness=0 none is late: leave it out, or allow a staleness."
            )
        if not (self.patience >= 0 and math.isfinite(self.patience)):
            raise ConfigError(f"patience={self.patience} is not possible: give 0 (none) or more, such as 1.")
        if self.patience and self.staleness == 0:
            raise Incompatible(
                f"patience={self.patience} says when a worker goes ahead, and with staleness=0 none does: leave it out, or allow a staleness."
            )
        if self.start and self.staleness == 0:
            raise Incompatible(
                f"start={self.start} says when gradients may be late, and with staleness=0 none is: leave it out, or allow a staleness."
            )
        check_clip_norm(self.clip_norm)
        if self.compress != NONE and self.pushed.name not in ALONE:
            raise Incompatible(
                f"compress={self.compress} needs all workers at once, or a momentum that is the servers': use one of {', '.join(ALONE)}."
            )

    @property
    def pushed(self) -> Spec:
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
        return self.replicas > 1 or self.resolver.clips_gradients

    @property
    def bound(self) -> int | None:
        return None if self.staleness == "none" else self.staleness
