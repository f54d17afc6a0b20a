"""A site's comparison of its encodings with the server's, and what its operator is told about that."""

from __future__ import annotations

from collections.abc import Collection, Iterator

from torch import nn

from weft.data.schema import Schema
from weft.sites import encodings, shared_attributes
from weft.sites.encodings import Digests, listed
from weft.sites.messages import Offer
from weft.sites.site_data import SiteData
from weft.tasks.identity import identity_of


class Agreement:
    """The attributes that a site compares, both declared and found, and those that it does not.

    Args:
        has_roster: Whether the site knows the other sites' keys, without which it cannot be compared with them.

    Attributes:
        refusal: Why the site cannot take part, or "". It quotes no value.
        private: The digests that the server lacks. They must be keyed before they are sent.
        is_verified: Whether the site follows a schema or a tokenizer that equals the server's.

    Raises:
        NotComparable: If a declared attribute is missing or has an unsupported type.
    """

    def __init__(self, data: SiteData, model: nn.Module, offer: Offer, has_roster: bool) -> None:
        self._task = task = data.task
        self._has_server = bool(offer.model)  # a check without a server makes up its own offer
        self._lacks_roster = self._has_server and offer.sites > 1 and not has_roster
        self._has_roster = has_roster
        datasets = (data.train, data.test)
        self._search = encodings.Search(task, model, datasets)
        self._values = shared_attributes.site_values(task, model, datasets)
        found = self._search.digests
        declared = shared_attributes.site_digests(self._values)

        offered = offer.encodings if self._has_server else declared
        own = found | declared
        self._public = [path for path in own if offered.get(path)]
        self.private: Digests = {path: digest for path, digest in own.items() if not offered.get(path)}
        self.refusal = shared_attributes.why_unlike_server(declared, offered) or self._why_refused(offered)

        values = encodings.attributes_of(task).values()
        is_fitted = any(hasattr(type(value), "fit") for value in values)  # such as a scaler
        is_declared = any(value in data.schemas for value in values if isinstance(value, Schema))
        is_declared |= any(map(encodings.is_tokenizer, values))
        is_public = {*found.values()} <= {*offered.values()}
        self.is_verified = is_declared and is_public and not is_fitted and None not in data.schemas

    def _why_refused(self, offered: Digests) -> str:
        if different := encodings.differing(self._search.digests, offered):
            return f"The site differs from the server in {different}. {encodings.REMEDY}"
        private = shared_attributes.names_in(self.private)
        if private and self._lacks_roster:
            return (
                f"The task declares {listed(private)} as shared. The server has no such value, so the sites compare it "
                "with each other, which needs their keys. Set roster in the site file."
            )
        return ""

    def confirmation(self) -> dict[str, Digests]:
        """Return the entry of ``Ready.encodings`` that tells the server that the declaration was followed."""
        return {shared_attributes.CONFIRMATION: {}} if self._values else {}

    def describe(self) -> Iterator[str]:
        """Yield the lines that name what is compared."""
        if self._public and self._has_server:
            yield f"compared with the server: {_summarize(self._public)}"
        if self.private and self._has_roster and self._has_server:
            yield f"compared with the other sites: {_summarize(self.private)}"

    def warnings(self) -> Iterator[str]:
        """Yield what is not compared. The names stay at the site."""
        if not self.is_verified:
            yield encodings.UNVERIFIED
        if identity_of(self._task):  # the operator cannot add a declaration to a built-in task
            return
        names = self._search.not_compared(self._values.values())
        if names:
            example = min(names).removeprefix("self.")
            yield (
                f"These maps and lists were not compared: {listed(names)}. If one must be equal at all sites, declare "
                f"it in the task, as in shared_attributes = weft.Shared({example!r}). Add the others to "
                "local_attributes."
            )
        if self.private and self._lacks_roster:
            yield (
                f"These attributes were not compared: {_summarize(self.private)}. The server has no such values, so "
                "only the sites can compare them. Set roster in the site file."
            )
        if not self._values and self._has_plain_declaration():
            yield "The task's shared_attributes declares nothing to Weft. For that, assign a weft.Shared(...) to it."

    def _has_plain_declaration(self) -> bool:
        """Return True if ``shared_attributes`` lists attributes in the way that ``local_attributes`` does."""
        attributes = encodings.attributes_of(self._task)
        names = attributes.get("shared_attributes")
        if isinstance(names, str):
            names = [names]
        known = {*attributes, *encodings.globals_of(self._task), *encodings.DATASETS, "self"}
        return isinstance(names, list | tuple | set) and any(str(name).partition(".")[0] in known for name in names)


def _summarize(paths: Collection[str]) -> str:
    """Name all declared attributes and the first found ones. A model has too many settings to name."""
    found = [path for path in paths if not path.startswith((shared_attributes.PREFIX, "model."))]
    parts = [*shared_attributes.names_in(paths), listed(found)]
    if any(path.startswith("model.") for path in paths):
        parts.append("the model's settings")
    return ", ".join(filter(None, parts))
