"""The seed with which a site that has a privacy budget splits its data.

Validation metrics are exact. If the split followed the server's seed, the records that one run trains on would be in
the metrics of the next, outside the budget.
"""

from __future__ import annotations

import secrets
from pathlib import Path

import msgspec

from weft.errors import RunFolderError
from weft.privacy.ledger import Ledger
from weft.sites.messages import Offer
from weft.storage.atomic import write_atomically
from weft.utils.run_origin import Sample, differing


class DataSplit(msgspec.Struct):
    """The site's seed, the runs that use it, and a fingerprint of the latest training set."""

    seed: int
    runs: list[str] = []
    examples: int = 0
    samples: list[Sample] = []

    @classmethod
    def for_run(cls, path: Path, offer: Offer, ledger: Ledger, has_budget: bool) -> DataSplit | None:
        """Return the site's split, or None if this run uses the server's seed. A run keeps the seed it began with."""
        try:
            split = msgspec.json.decode(path.read_bytes(), type=cls)
        except FileNotFoundError:
            # Any earlier runs used the server's seed, which is most likely the same as now.
            split = cls(offer.seed if ledger.accounts else secrets.randbits(63))
        except msgspec.MsgspecError as error:
            raise RunFolderError(f"{str(path)!r} is damaged, so the site's split is unknown. Restore it.") from error
        if offer.run in split.runs:
            return split
        if not has_budget or (offer.run in ledger.accounts and offer.seed != split.seed):
            return None
        split.runs.append(offer.run)
        return split

    def record(self, path: Path, examples: int, samples: list[Sample], ledger: Ledger) -> bool:
        """Store the split. Return True if a run in the ledger may have trained on another one."""
        has_changed = self.examples not in (0, examples) or differing(self.samples, samples)[0] > 0
        self.examples = examples
        self.samples = samples
        write_atomically(path, msgspec.json.encode(self), durable=True)
        return any(has_changed or run not in self.runs for run in ledger.accounts)
