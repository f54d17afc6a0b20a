"""Where a run comes from: who began it by which command, and what its processes found around them. Written to origin.json.

A run that is resumed, or whose job is started anew, gets the same surroundings; and by whom it was begun tells whether a
command that finds a run in its folder is that run's own.
"""

from __future__ import annotations

import secrets
from collections.abc import Mapping, Sequence

import msgspec

HASH_SEED = "PYTHONHASHSEED"
USUAL_SEED = 0  # always the same: processes that are started apart agree without a word, and one that is kept warm serves every run
MOST_SEED = 2**32 - 1
CLOSE = 1e-5  # sums of the same numbers, on another machine or by other threads


class Surroundings(msgspec.Struct, frozen=True, kw_only=True):
    """What a process finds, and a task's data may depend on.

    ``hash_seed``: of Python's hashes, which order sets of strings; None: a random one that nobody knows. ``folder``: where
    relative paths begin; "": nobody knows.
    """

    hash_seed: int | None = None
    folder: str = ""


def hash_seed_for(environ: Mapping[str, str]) -> int:
    """For the processes of a new run: the user's own, if there is one."""
    given = environ.get(HASH_SEED, "")
    if given == "random":
        return secrets.randbelow(MOST_SEED + 1)
    return int(given) if given.isdecimal() else USUAL_SEED


class Sample(msgspec.Struct, frozen=True, array_like=True):
    """What is left of a training example: enough to see that it is another one.

    ``exact``: a digest of all but floating-point numbers; "": it is another one at each request. ``total``: a weighted sum
    of these, ``size``: the same of their magnitudes.
    """

    exact: str = ""
    total: float = 0.0
    size: float = 0.0

    def equals(self, other: Sample) -> bool:
        return self.exact == other.exact and abs(self.total - other.total) <= CLOSE * max(self.size, other.size)


def differing(then: Sequence[Sample], now: Sequence[Sample]) -> tuple[int, int]:
    """How many are other examples now, of how many that can be compared."""
    pairs = [(a, b) for a, b in zip(then, now) if a.exact and b.exact]
    return sum(not a.equals(b) for a, b in pairs), len(pairs)


class Launch(msgspec.Struct, frozen=True, kw_only=True):
    """Who gave a command, as the batch system and torchrun tell it.

    ``agents``: torchrun's own processes, one on each host: those that live on start the others again. ``rendezvous``: the
    id that the user gave torchrun (--rdzv-id). ``batch_job`` keeps its id when it is put back into the queue, and counts
    that (``requeued``). ``number``: which run of its program it is.
    """

    agents: tuple[str, ...] = ()
    rendezvous: str = ""
    batch_job: str = ""
    requeued: int = 0
    number: int = 1

    def is_again(self, before: Launch, finished: bool) -> bool:
        """Whether this is the launch ``before``, started anew. ``finished``: its run has; then the same --rdzv-id alone says
        little, for people give the same one to many runs."""
        if self.number != before.number:
            return False
        restarted = bool(set(self.agents) & set(before.agents))
        requeued = bool(self.batch_job) and self.batch_job == before.batch_job and self.requeued > before.requeued
        relaunched = bool(self.rendezvous) and self.rendezvous == before.rendezvous and not finished
        return restarted or requeued or relaunched


class Origin(msgspec.Struct, frozen=True, kw_only=True):
    """What a run folder keeps of it. ``begun_by``: or taken up again, by the same
    ``command`` (what was asked for, by name); ``resumed_by``: the newest `weft resume`;
    ``samples``: of the training set."""

    begun_by: Launch | None = None
    command: dict[str, str] = {}
    resumed_by: Launch | None = None
    surroundings: Surroundings = Surroundings()
    samples: list[Sample] = []
