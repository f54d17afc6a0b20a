"""Fully sharded data parallelism (ZeRO stage 3; Rajbhandari et al. 2020).

The memory per worker for parameters, gradients and optimizer state shrinks with the number of workers, and traffic is
1.5 times that of all-reduce. With ``replicas``, each group of workers shards its own copy of the model, so all-gathers
stay within the group (HSDP; Zhao et al. 2023, arXiv 2304.11277).
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import ClassVar

from weft.codecs.spec import NONE
from weft.engine.aspects import Capabilities
from weft.errors import ConfigError
from weft.patterns.model_parallel.base import SplitPattern
from weft.patterns.model_parallel.device_mesh import Layout
from weft.patterns.model_parallel.forecast.replica_compression import COMPRESS, check_codec
from weft.utils.fields import option_field


@dataclass(frozen=True)
class Sharded(SplitPattern):
    """Fully sharded data parallelism (FSDP).

    Each worker holds a shard of every parameter, and blocks are gathered as they are needed. The result matches a
    single process training on the global batch. ``accumulate``, ``clip_norm`` and ``autocast`` work as in
    ``AllReduce``.

    Args:
        replicas: Number of model replicas, each sharded across ``workers / replicas`` workers (HSDP).
        reshard: Whether to free a block's parameters between its forward and backward passes. This uses less memory and
            more traffic.
        compress: Codec for the gradients that replicas exchange. It requires ``replicas`` of 2 or more.

    Raises:
        ConfigError: If an option is invalid, or if ``compress`` cannot be used.

    Example:
        >>> weft.run("digits-mlp", weft.Sharded(replicas=2), workers=4)
    """

    name: ClassVar[str] = "sharded"
    capabilities: ClassVar[Capabilities] = replace(SplitPattern.capabilities, step_may_read=("calls",))
    summary: ClassVar[str] = (
        "fully sharded data parallelism (FSDP): same result as a single process; for models whose parameters, "
        "gradients and optimizer state do not fit on one worker"
    )
    answers: ClassVar[dict[str, str]] = {
        "where do parameters live": "sharded across the workers; each block is gathered when it runs",
        "who talks to whom": (
            "all workers of a replica; with several replicas, also the workers that hold the same shard"
        ),
        "when": "within the step: before each block's forward and backward pass, and after its backward pass",
        "what travels": "parameters, gradients",
        "how combined": "mean weighted by examples, summed on the worker that holds the shard",
    }

    replicas: int = option_field(1, "Number of model replicas, each sharded across workers / replicas workers (HSDP).")
    reshard: bool = option_field(
        True, "Free a block's parameters between forward and backward. This uses less memory and more traffic."
    )

    compress: str = field(default=NONE, metadata=COMPRESS)

    def __post_init__(self) -> None:
        super().__post_init__()
        self._at_least_one("replicas", "one copy of the model")
        check_codec(self.compress, "replicas", self.replicas)

    def layout(self, workers: int) -> Layout:
        if workers % self.replicas:
            fit = [n for n in range(1, workers + 1) if workers % n == 0]
            raise ConfigError(
                f"replicas={self.replicas} does not divide the number of workers ({workers}). Use one of "
                f"{', '.join(map(str, fit))}."
            )
        return Layout(data=self.replicas, sharded=workers // self.replicas)

    @property
    def codec(self) -> str:
        return self.compress

    @property
    def reshard_after_forward(self) -> bool:
        return self.reshard
