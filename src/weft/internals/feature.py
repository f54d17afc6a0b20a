"""A feature's requirements on another library, and their check."""

from __future__ import annotations

import functools
from collections.abc import Mapping
from dataclasses import dataclass

from weft.errors import Incompatible, OutdatedLibrary
from weft.internals.lookup import has_name
from weft.internals.versions import installed_version, is_older


@dataclass(frozen=True, eq=False)
class Feature:
    """A part of Weft, with the private or undocumented names of one library that it relies on.

    Attributes:
        title: The subject of the error message.
        names: Names separated by spaces, for each owner. An owner is written "module" or "module:Class.method". It must
            have each name as an attribute, or contain code that assigns an attribute of that name.
        library: The package that defines the names.
        since: The oldest version of the library that the feature supports, if that is newer than Weft's requirement.
        alternative: How to do without the feature, as a clause that follows "Alternatively,".

    Example:
        SHARDING = Feature("Sharding", {"torch.distributed.fsdp:FSDPModule": "_get_fsdp_state"}, since="2.13")
        SHARDING.require()
    """

    title: str
    names: Mapping[str, str]
    library: str = "torch"
    since: str = ""
    alternative: str = ""

    @property
    def is_too_old(self) -> bool:
        """Whether the installed library is older than ``since``. This does not import the library."""
        return bool(self.since) and is_older(self.library, self.since)

    def check_version(self) -> None:
        """Raise OutdatedLibrary if the library is too old. This imports nothing, so the launcher can call it."""
        if self.is_too_old:
            raise OutdatedLibrary(
                f"{self.title} needs {self.library} {self.since} or newer, but {self.library} "
                f"{installed_version(self.library)} is installed. Upgrade {self.library}.{self._otherwise}"
            )

    def require(self) -> None:
        """Raise Incompatible if the library is too old or lacks a name. The first call imports the names' modules."""
        self.check_version()
        if self.missing:
            raise Incompatible(
                f"{self.title} needs {', '.join(self.missing)}, which {self.library} {installed_version(self.library)} "
                f"does not have. Upgrade Weft, or install a version of {self.library} that it supports (see "
                f"docs/getting_started.md).{self._otherwise}"
            )

    @functools.cached_property
    def missing(self) -> list[str]:
        """The full names that the installed library lacks."""
        return [
            f"{owner.replace(':', '.')}.{name}"
            for owner, names in self.names.items()
            for name in names.split()
            if not has_name(owner, name)
        ]

    @property
    def _otherwise(self) -> str:
        return f" Alternatively, {self.alternative}." if self.alternative else ""
