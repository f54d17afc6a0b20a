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
from weft.utils.fields import option_field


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
        "tensor parallelism: same result as a single process; for layers too large or too slow for one worker, on "
        "one host"
    )
    answers: ClassVar[dict[str, str]] = {
        "where do parameters live": "large matrices are split across the workers; small ones are replicated",
        "who talks to whom": "every worker with every other",
        "when": "within the step: after each pair of matrices, forward and backward",
        "what travels": "activations and their gradients",
        "how combined": "sum",
    }

    degree: int | None = option_field(None, "Tensor-parallel degree. Defaults to all workers.")
    sequence: bool = field(default=False, metadata=SEQUENCE)

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.degree is not None:
            self._at_least_one("degree", "no tensor parallelism")

    @property
    def sequence_parallel(self) -> bool:
        return self.sequence

    def layout(self, workers: int) -> Layout:
        if self.degree not in (None, workers):
            raise ConfigError(
                (
                    f"degree={self.degree} leaves {workers - self.degree} of {workers} workers unused. Use --workers "
                    f"{self.degree}. To combine tensor and data parallelism, use --pattern mesh -o "
                    f"tensor={self.degree} -o data=N."
                )
                if self.degree < workers
                else (
                    f"degree={self.degree} needs {self.degree} workers, but the run has {workers}. Use --workers "
                    f"{self.degree}."
                )
            )
        if self.sequence and workers == 1:
            raise Incompatible("sequence=true needs more than one worker. Use --workers 2, or remove the option.")
        return Layout(tensor=workers)
