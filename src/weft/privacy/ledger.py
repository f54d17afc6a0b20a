"""The privacy ledger, a durable record of every noisy release.

A release is written and fsynced before it happens, so a crash can only overstate what was spent. The ledger is separate
from the checkpoints, because repeating a round after a restart is a new release.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec

from weft.errors import RunFolderError
from weft.privacy.accounting import Mechanism
from weft.storage.atomic import write_atomically
from weft.storage.bounded_json import decode_json
from weft.utils.digests import hex_digest


class _Contents(msgspec.Struct, forbid_unknown_fields=True):
    version: int
    terms: dict[str, Any]
    releases: int
    accounts: dict[str, list[tuple[float, float, int]]]  # (sampling rate, noise multiplier, steps)
    sha256: str = ""

    def digest(self) -> str:
        return hex_digest(msgspec.json.encode(msgspec.structs.replace(self, sha256="")))


class Ledger:
    """The noisy steps that have been taken on each of several datasets.

    Attributes:
        terms: The settings under which the ledger was created.
        releases: The number of calls to ``charge``, by which a caller can detect an outdated copy.
        accounts: The history of each dataset, by name.
    """

    def __init__(self, path: Path, terms: Mapping[str, Any]) -> None:
        self.path = path
        self.terms = dict(terms)
        self.releases = 0
        self.accounts: dict[str, Counter[Mechanism]] = {}

    @classmethod
    def create(cls, path: Path, terms: Mapping[str, Any]) -> Ledger:
        ledger = cls(path, terms)
        ledger._write()
        return ledger

    @classmethod
    def open(cls, path: Path, least_releases: int = 0) -> Ledger:
        """Read a ledger. Raise RunFolderError if it is missing or damaged, or has fewer than ``least_releases``."""
        try:
            contents = decode_json(path.read_bytes(), _Contents)
        except FileNotFoundError:
            raise _unusable(path, "is missing") from None
        except OSError as error:
            raise _unusable(path, f"cannot be read ({error.strerror})") from error
        except msgspec.MsgspecError as error:
            raise _unusable(path, f"is damaged ({error})") from error
        if contents.sha256 != contents.digest() or contents.version != 1:
            raise _unusable(path, "is damaged (its checksum does not match)")
        if contents.releases < least_releases:
            raise _unusable(path, f"is outdated (it records {contents.releases} of at least {least_releases} releases)")
        ledger = cls(path, contents.terms)
        ledger.releases = contents.releases
        for name, entries in contents.accounts.items():
            ledger.accounts[name] = Counter({Mechanism(rate, noise): steps for rate, noise, steps in entries})
        return ledger

    def history(self, account: str) -> Counter[Mechanism]:
        return self.accounts.get(account, Counter())

    def charge(self, costs: Mapping[str, tuple[Mechanism, int]]) -> None:
        """Record a release before it happens, given the mechanism and its number of steps for each account."""
        for account, (mechanism, steps) in costs.items():
            self.accounts.setdefault(account, Counter())[mechanism] += steps
        self.releases += 1
        self._write()

    def _write(self) -> None:
        accounts = {
            name: [(*each, steps) for each, steps in account.items()] for name, account in self.accounts.items()
        }
        contents = _Contents(1, self.terms, self.releases, accounts)
        contents.sha256 = contents.digest()
        try:
            write_atomically(self.path, msgspec.json.encode(contents) + b"\n", durable=True)
        except OSError as error:
            raise RunFolderError(
                f"Cannot write the privacy ledger {str(self.path)!r}: {error.strerror}. Nothing is released until it "
                "is recorded. Free disk space or fix the permissions, and then resume."
            ) from error


def _unusable(path: Path, why: str) -> RunFolderError:
    return RunFolderError(
        f"The privacy ledger {str(path)!r} {why}. Without it, Weft cannot know how much of the privacy budget has been "
        "spent, so it will not train. Restore the latest version of the file."
    )
