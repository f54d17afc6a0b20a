"""The digests by which a site recognizes the run and the request that its stored reply belongs to.

The reply must outlast an upgrade, because training the round again would spend more privacy. Each function therefore
yields the digest to store, and then those that earlier releases stored for the same run or request.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import msgspec

from weft.sites.messages import Offer, Train, encode
from weft.sites.site_file import OWN_OPTIONS
from weft.sites.site_trainer import SiteTrainer
from weft.storage.migrations import equivalent_digests
from weft.utils.digests import hex_digest

READY_FIELDS_V1 = ("type", "examples", "weight_per_example", "running", "withheld", "shares_loss")


def run_digests(trainer: SiteTrainer) -> Iterator[str]:
    for offer in _offers_v1(trainer.offer):
        yield hex_digest(encode((offer, trainer.withheld)))


def request_digests(trainer: SiteTrainer, request: Train) -> Iterator[bytes]:
    asked = (request.round, request.options, request.tensors)
    data = (trainer.examples, trainer.samples)
    yield bytes.fromhex(hex_digest(encode((*asked, trainer.shares_loss, *data, *trainer.logged))))

    # Protocol 1 also included the offer and the site's answer to it.
    ready = msgspec.to_builtins(trainer.ready({}))
    ready_v1 = {name: ready[name] for name in READY_FIELDS_V1}
    ready_v1["metrics"] = sorted(ready.get("metrics", ()))
    for offer in _offers_v1(trainer.offer):
        yield bytes.fromhex(hex_digest(encode((offer, *asked, ready_v1, *data))))


def _offers_v1(offer: Offer) -> Iterator[dict[str, Any]]:
    """Yield the offer in the form of protocol 1, once for each digest that its task has had."""
    fields = offer.digested_fields()
    del fields["encodings"]
    for name in OWN_OPTIONS:  # a resume may change them, and the codec's residuals must survive that
        fields["options"].pop(name, None)
    for task in equivalent_digests(offer.task):
        yield fields | {"version": 1, "task": task}
