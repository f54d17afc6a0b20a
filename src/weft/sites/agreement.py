"""A site's comparison of its encodings with the server's, and what its operator is told about that."""

from __future__ import annotations

from collections.abc import Collection, Iterator

from torch import nn

from weft.data.schema import Schema
from weft.sites import adapters, encodings, shared_attributes
from weft.sites.encodings import Digests, listed
from weft.sites.messages import Offer
from weft.sites.site_data import SiteData
from weft.tasks.identity import identity_of


class Agreement:
    """The attributes that a site compares, both declared and found, and those that it does not.

    Args:
        has_roster: Whether the site knows the other sites' keys, without which it cannot be compared with them.
        has_privacy: Whether the run has differential privacy. What the site sends then depends only on the values that
            the task declares or the server has too, because any other value may be made of records.

    Attributes:
        refusal: Why the site cannot take part, or "". It quotes no value.
        private: The digests to compare with other sites. They must be keyed before they are sent.
        is_verified: Whether the site follows a schema or a tokenizer that equals the server's.

    Raises:
        NotComparable: If a declared attribute is missing or has an unsupported type.
    """

    def __init__(self, data: SiteData, model: nn.Module, offer: Offer, has_roster: bool, has_privacy: bool) -> None:
        self._task = task = data.task
        self._has_server = bool(offer.model)  # a check without a server makes up its own offer
        self._lacks_roster = self._has_server and offer.sites > 1 and not has_roster
        self._has_roster = has_roster
        self._has_other_sites = offer.sites > 1
        datasets = (data.train, data.test)
        self._search = encodings.Search(task, model, datasets)
        self._values = shared_attributes.site_values(task, model, datasets)
        discovered = self._search.digests
        declared = shared_attributes.site_digests(self._values)

        offered = offer.encodings if self._has_server else declared
        digests = discovered | declared
        self._public = [path for path in digests if offered.get(path)]
        self._unsent = [path for path in discovered if has_privacy and not offered.get(path)]
        sendable = declared if has_privacy else digests
        self.private: Digests = {path: digest for path, digest in sendable.items() if not offered.get(path)}
        self.refusal = shared_attributes.why_unlike_server(declared, offered) or self._why_refused(offered)

        values = list(encodings.attributes_of(task).values())
        is_fitted = any(hasattr(type(value), "fit") for value in values)  # such as a scaler
        is_public = {discovered[path] for path in discovered.keys() - self._search.adapters} <= {*offered.values()}
        self._is_all_verified = _follows_one_of(values, data) and is_public and not is_fitted
        self.is_verified = self._is_all_verified
        if has_privacy:  # the records can decide whether a value is found or fitted, so only the operator learns that
            self.is_verified = _follows_one_of(self._compared_among(values, offered), data)

    def _compared_among(self, values: list[object], offered: Digests) -> list[object]:
        """Return those of ``values`` that the task declares or the server has too."""
        compared = [value for path, value in encodings.roots_of(self._task).items() if offered.get(path)]
        compared_ids = set(map(id, [*compared, *self._values.values()]))
        return [value for value in values if id(value) in compared_ids]

    def _why_refused(self, offered: Digests) -> str:
        discovered = self._search.digests
        if different := encodings.differing(offered, {path: discovered[path] for path in self._search.adapters}):
            return (
                f"The site's LoRA configuration differs from the server's in {different}. Use the same LoraConfig "
                "everywhere, including lora_alpha, alpha_pattern and use_rslora, which set the scaling."
            )
        if different := encodings.differing(offered, discovered):
            return f"The site differs from the server in {different}. {encodings.REMEDY}"
        private = shared_attributes.names_in(self.private)
        if private and self._lacks_roster:
            return (
                f"The task declares {listed(private)} as shared. The server has no such value, so the sites compare it "
                "with each other, which needs their keys. Set roster in the site file."
            )
        return ""

    def confirmation(self) -> dict[str, Digests]:
        """Return the entry of ``Ready.encodings`` that tells the server which of its values were compared."""
        if self._search.adapters.intersection(self._public):
            return {shared_attributes.CONFIRMATION: {adapters.CONFIRMATION: b""}}
        return {shared_attributes.CONFIRMATION: {}} if self._values else {}

    def describe(self) -> Iterator[str]:
        """Yield the lines that name what is compared."""
        if self._public and self._has_server:
            yield f"compared with the server: {_summarize(self._public)}"
        if self.private and self._has_roster and self._has_server:
            yield f"compared with the other sites: {_summarize(self.private)}"

    def warnings(self) -> Iterator[str]:
        """Yield what is not compared. The names stay at the site."""
        if not self._is_all_verified:
            yield encodings.UNVERIFIED
        if self._has_server and self._search.adapters and self._search.adapters.isdisjoint(self._public):
            yield "The LoRA configuration was not compared with the server's, which sent none. Upgrade Weft there."
        if self._has_other_sites:
            yield from self._unsent_warnings()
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

    def _unsent_warnings(self) -> Iterator[str]:
        """Yield what the sites would have compared with each other in a run without privacy."""
        search = self._search
        public = {search.digests.get(path) for path in self._public}
        maps = {}
        settings = []
        for path in self._unsent:
            if path in search.recognized:
                if search.digests[path] not in public and not self._has_declared_part(path):
                    maps[path] = search.recognized[path]
            elif self._has_server and path not in search.adapters:
                settings.append(path)
        names = sorted(search.distinct(maps, self._values.values()))
        if settings:
            names.append(listed(settings))
        if names:
            condition = "which the server lacks" if self._has_server else "unless the server has them too"
            place = "a subclass of the task" if identity_of(self._task) else "the task"
            yield (
                f"A private run does not compare these values, {condition}: {', '.join(names)}. Their digests could "
                f"reveal records. Declare a label map that must be equal at all sites in {place} with "
                "shared_attributes = weft.Shared('NAME'), and add values that hold records to local_attributes."
            )

    def _has_declared_part(self, path: str) -> bool:
        """Return True if the task declares a part of this value, such as the features of a Hugging Face dataset."""
        prefix = path.removeprefix("self.") + "."
        return any(name.removeprefix("self.").startswith(prefix) for name in self._values)

    def _has_plain_declaration(self) -> bool:
        """Return True if ``shared_attributes`` lists attributes in the way that ``local_attributes`` does."""
        attributes = encodings.attributes_of(self._task)
        names = attributes.get("shared_attributes")
        if isinstance(names, str):
            names = [names]
        known = {*attributes, *encodings.globals_of(self._task), *encodings.DATASETS, "self"}
        return isinstance(names, list | tuple | set) and any(str(name).partition(".")[0] in known for name in names)


def _follows_one_of(values: Collection[object], data: SiteData) -> bool:
    """Return True if ``values`` has a tokenizer or the schema of a table, and no table was read without a schema."""
    has_schema = any(value in data.schemas for value in values if isinstance(value, Schema))
    has_tokenizer = any(map(encodings.is_tokenizer, values))
    return (has_schema or has_tokenizer) and None not in data.schemas


def _summarize(paths: Collection[str]) -> str:
    """Name all declared attributes and the first found ones. A model has too many settings to name."""
    discovered = [path for path in paths if not path.startswith((shared_attributes.PREFIX, "model."))]
    parts = [*shared_attributes.names_in(paths), listed(discovered)]
    if any(path.startswith("model.") for path in paths):
        parts.append("the model's settings")
    return ", ".join(filter(None, parts))
