"""What the processes of a run are told when they start."""

from __future__ import annotations

from typing import Any

import msgspec

from weft.config import Config
from weft.patterns.facts import Facts
from weft.utils.run_origin import Surroundings


class Begun(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """For who comes later: where the attempt began, and the data's cursor there, if it was resumed."""

    step: int = 0
    sampler: dict[str, Any] | None = None


class Job(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """What every member of an attempt is told."""

    config: Config
    run_dir: str
    facts: Facts | None = None
    total_steps: int = 0
    save_every: int = 0  # 0: only at the end
    per_host: int = 1  # workers on the host that has the most
    shares_gpus: bool = True  # they see the same; else a launcher may have given each its own
    pause_at: int = 0  # the step at which the run is saved and evaluated, and stops; 0: none
    resume_from: str = ""
    saved: dict[str, tuple[int, ...]] = {}  # shapes of the model in the checkpoint to go on from, by name
    joins: Begun | None = None  # of a member that comes later
    surroundings: Surroundings = Surroundings()  # for the same: those of the others

    def pauses(self, step: int) -> bool:
        return 0 < self.pause_at <= step
