"""Tensor parallelism (Shoeybi et al. 2019, arXiv 1909.08053).

Each pair of a column-parallel and a row-parallel layer needs one all-reduce of activations in the forward pass and one
in the backward pass. These collectives are small and frequent, so the pattern needs a very fast link.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import ClassVar

from weft.errors import ConfigError, Incompatible
from weft.patterns.model_parallel.base import SplitPattern
from weft.patterns.model_parallel.device_mesh import SEQUENCE, Layout


@dataclass(frozen=True)
class Tensor(SplitPattern):
    """Tensor parallelism.

    Large weight matrices are split across the workers, which all see the same examples. The result matches a single
    process. ``accumulate``, ``clip_norm`` and ``autocast`` work as in ``AllReduce``.

    Args:
        degree: Tensor-parallel degree. If given, it must equal the number of workers.
        sequence: Whether to also split activations along the sequence, which uses less memory and more collectives.

    Raises:
        ConfigError: If an option is invalid.

    Example:
        >>> weft.run(task, weft.Tensor(sequence=True), workers=2)
    """

    name: ClassVar[str] = "tensor"
    summary: ClassVar[str] = (
        "tensor parallelism: same result as one process; for models whose layers are too large or too slow for one worker, on one host"
    )
    answers: ClassVar[dict[str, str]] = {
        "where do parameters live": "large matrices in parts, one on each worker; small ones on all",
        "who talks to whom": "all workers with all",
        "when": "inside the step: after each pair of matrices, forward and backward",
        "what travels": "activations and their gradients",
        "how combined": "sum",
    }

    degree: int | None = field(default=None, metadata={"doc": "workers that hold each tensor together; all of them"})
    sequence: bool = field(default=False, metadata=SEQUENCE)

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.degree is not None:
            self._at_least_one("degree", "nothing is cut")

    @property
    def spreads(self) -> bool:
        return self.sequence

    def layout(self, workers: int) -> Layout:
        if self.degree not in (None, workers):
            raise ConfigError(
                f"degree={self.degree} leaves {workers - self.degree} of {workers} workers without a part: use --workers {self.degree}, or "
                f"--pattern mesh -o tensor={self.degree} with copies of the model (-o data=)."
                if self.degree < workers
                else f"degree={self.degree} needs as many workers, and there are {workers}: use --workers {self.degree}."
            )
        if self.sequence and workers == 1:
            raise Incompatible("sequence=true with one worker: nothing is in parts. Use --workers 2, or leave it out.")
        return Layout(tensor=workers)
