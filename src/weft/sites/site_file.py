"""A site's TOML file, which says where the server is, what to train, and what may leave the site."""

from __future__ import annotations

import filecmp
import math
import os
import tomllib
from collections.abc import Collection
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

from weft.errors import ConfigError, UnknownName, reject_urls
from weft.patterns.federated.settings import FederatedOptions
from weft.privacy.accounting import Budget
from weft.privacy.ledger import Ledger
from weft.settings.options import check_positive, construct
from weft.storage.run_folder import LEDGER

MAX_BYTES = 1 << 20
DEFAULT_DELTA = 1e-5
PATHS = ("task", "server_key", "key", "roster", "state", "model_dir")
OWN_OPTIONS = ("accumulate", "recompute")  # the pattern's options that a site may set for itself


@dataclass(frozen=True)
class SiteFile:
    """The settings of a site, which no server can override. docs/sites.md describes each of them."""

    task: str
    task_options: dict[str, Any] = field(default_factory=dict)
    server: str = ""
    server_key: str = ""
    key: str = ""
    roster: str = ""
    proxy: str = ""
    state: str = ""
    wait_s: float = 3600.0
    device: str = "auto"
    threads: int = 1
    min_examples: int = 10
    share_tensors: list[str] = field(default_factory=lambda: ["*"])
    withhold_tensors: list[str] = field(default_factory=list)
    share_metrics: list[str] = field(default_factory=list)
    privacy_epsilon: float | None = None
    privacy_delta: float | None = None
    secure_threshold: int | None = None
    min_update_examples: int = 1
    max_unused_updates: int = 3
    model_dir: str = ""
    accumulate: int | None = None
    recompute: bool | None = None

    def __post_init__(self) -> None:
        for name in ("wait_s", "threads", "min_examples", "min_update_examples", "max_unused_updates"):
            check_positive(name, getattr(self, name))
        if self.accumulate is not None:
            check_positive("accumulate", self.accumulate)
        if self.saves_memory and self.budget is not None:
            raise ConfigError(
                "privacy_epsilon demands private runs, which support neither accumulate nor recompute. Remove these "
                "two settings, and ask for a smaller --batch to save memory."
            )
        if self.wait_s == math.inf:
            raise ConfigError("wait_s=inf is invalid. Use a number of seconds.")
        if self.device not in ("auto", "cpu", "cuda"):
            raise UnknownName.of("device", self.device, ("auto", "cpu", "cuda"))
        if self.proxy and not self.proxy.startswith("http://"):
            raise ConfigError(f"proxy={self.proxy!r} is invalid. Use http://HOST:PORT.")
        if self.privacy_epsilon is None and self.privacy_delta is not None:
            raise ConfigError("privacy_delta has no effect without privacy_epsilon. Set both, or neither.")
        if self.budget is not None:
            self.budget.check("privacy_")
        if self.secure_threshold is not None and (self.secure_threshold < 2 or not self.roster):
            raise ConfigError(
                "secure_threshold must be 2 or more, and needs `roster`, the folder with the other sites' public keys."
            )

    @classmethod
    def read(cls, path: Path) -> SiteFile:
        """Read and validate the file. Raise ConfigError if it is invalid."""
        reject_urls(file=path)
        try:
            with path.open("rb") as file:
                data = file.read(MAX_BYTES + 1)
            if len(data) > MAX_BYTES:
                raise ConfigError(f"{str(path)!r} is larger than 1 MiB, so it is not a site file.")
            table = tomllib.loads(data.decode("utf-8-sig"))
        except OSError as error:
            raise ConfigError(f"Cannot read the site file {str(path)!r}: {error.strerror}.") from error
        except UnicodeDecodeError:
            raise ConfigError(f"{str(path)!r} is not encoded in UTF-8, as TOML requires. Save it as UTF-8.") from None
        except (tomllib.TOMLDecodeError, RecursionError) as error:
            raise ConfigError(f"{str(path)!r} is not valid TOML: {error}.") from error
        for key, value in table.items():
            if isinstance(value, bool) and key != "recompute":
                raise ConfigError(
                    f"{key} = {str(value).lower()} in {path.name} is invalid. Only recompute takes true or false."
                )
            if key in PATHS and isinstance(value, str):
                reject_urls(**{key: value})
                table[key] = os.path.expanduser(value)
        # The state follows the key, so that a copy of this file does not get a fresh privacy budget.
        owner = str(table.get("key") or path.name)
        state = f"{os.path.splitext(owner)[0]}.state"
        site = construct(cls, {"state": state} | table, f"the site file {path.name}")
        if site.budget is not None and "state" not in table:
            _check_not_renamed(path.parent, owner, state)
        return site

    @property
    def budget(self) -> Budget | None:
        """The example-level privacy that all runs together may spend, or None if the site demands none."""
        if self.privacy_epsilon is None:
            return None
        return Budget(self.privacy_epsilon, DEFAULT_DELTA if self.privacy_delta is None else self.privacy_delta)

    @property
    def own_options(self) -> dict[str, Any]:
        """The options that replace the server's at this site."""
        return {name: getattr(self, name) for name in OWN_OPTIONS if getattr(self, name) is not None}

    @property
    def saves_memory(self) -> bool:
        return bool(self.recompute) or self.accumulate not in (None, 1)

    @property
    def knows_other_sites(self) -> bool:
        return bool(self.roster and self.key and self.server_key)

    def withheld(self, aliases: dict[str, Collection[str]]) -> list[str]:
        """Return the tensors that must not leave the site, given all names of each. Tied tensors have several."""
        names = [name for tied_names in aliases.values() for name in tied_names]
        for key in ("share_tensors", "withhold_tensors"):
            for pattern in getattr(self, key):
                if not any(fnmatchcase(name, pattern) for name in names):
                    raise UnknownName.of(f"tensor in {key}:", pattern, names, "Use * as a wildcard.", names[:20])

        def matches(tied_names: Collection[str], patterns: list[str]) -> bool:
            return any(fnmatchcase(name, pattern) for name in tied_names for pattern in patterns)

        return [
            name
            for name, tied_names in aliases.items()
            if matches(tied_names, self.withhold_tensors) or not matches(tied_names, self.share_tensors)
        ]

    def why_refused(self, options: FederatedOptions, sites: int) -> str:
        """Return why a run with these options and this many ``sites`` breaks the site's rules, or ""."""
        if self.budget is not None and options.privacy.level != "example":
            return (
                f"The site demands example-level privacy, but the server asks for privacy={options.privacy}. Start "
                f"the server with -o privacy=example -o privacy.epsilon={self.budget.epsilon:g} or less."
            )
        if options.privacy and self.saves_memory:
            return (
                f"The site file sets accumulate or recompute, which privacy={options.privacy} does not support. Remove "
                "them, and start the server with a smaller --batch to save memory."
            )
        if options.secure and not self.roster:
            return "The server asks for secure aggregation, but the site file has no `roster` of the other sites' keys."
        if self.secure_threshold is None:
            return ""
        if not options.secure or options.secure.threshold_for(options.invited(sites)) < self.secure_threshold:
            return (
                f"The site demands secure aggregation over at least {self.secure_threshold} sites. Start the server "
                f"with -o secure=true -o secure.threshold={self.secure_threshold} or more."
            )
        if options.privacy.level == "client" and options.clients_per_round(sites) < sites:
            return (
                "The site demands secure aggregation, but with privacy=client and sampling, its update could be the "
                "only one in a sum. Start the server without the `sample` option."
            )
        return ""


def _check_not_renamed(folder: Path, owner: str, state: str) -> None:
    """Raise ConfigError if ``state`` has a full budget, while a used ledger nearby belongs to no other site.

    ``owner`` is the file that the state folder is named after. Both are relative to ``folder``.
    """

    def is_used(ledger: Path) -> bool:
        return os.access(ledger, os.R_OK) and Ledger.open(ledger).releases > 0

    owner_file = folder / owner
    if not owner_file.exists() or is_used(folder / state / LEDGER):
        return
    nearby = {*owner_file.parent.glob("*.state"), *folder.glob("*.state"), *folder.glob("*/*.state")}
    for other in sorted(nearby):
        its_owner = other.with_suffix(owner_file.suffix)
        is_another_site = its_owner.exists() and not filecmp.cmp(owner_file, its_owner, shallow=False)
        if not is_another_site and is_used(other / LEDGER):
            earlier = os.path.relpath(other, folder)
            raise ConfigError(
                f"{owner} would start with a full privacy budget, but {earlier} records spent privacy and belongs to "
                f'no other site. If it is for the same data, set state = "{earlier}" in the site file. Otherwise set '
                f'state = "{state}".'
            )
