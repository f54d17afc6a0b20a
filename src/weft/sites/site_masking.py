"""A site's part in the secure sums of updates and of metrics."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

from cryptography.hazmat.primitives.asymmetric import ec

from weft.comm.identity import Identity, Party, read_roster
from weft.patterns.federated.client_updates import ClientUpdates
from weft.patterns.federated.privacy_options import MIN_SECURE_CLIENTS
from weft.patterns.federated.secure_updates import Overflow, SecureUpdates
from weft.privacy.secure_sum.client import ProtocolViolation, SecureClient
from weft.privacy.secure_sum.messages import Advertise, AllKeys, SecureRequest, Survivors
from weft.privacy.secure_sum.primitives import RingVector, Terms
from weft.sites.federation import agreed_in
from weft.sites.messages import Declined, Evaluate, Train, Update
from weft.sites.metrics import to_ring
from weft.sites.site_file import SiteFile
from weft.sites.site_state import SiteState
from weft.sites.site_trainer import Refused, SiteTrainer
from weft.sites.tensors import read_update
from weft.utils.digests import hex_digest

MISMATCH = "The server's request for secure aggregation does not match its offer."


def read_parties(file: SiteFile) -> tuple[Identity, list[Party]]:
    """Return the site's identity, and the other sites in its own roster."""
    identity = Identity.read(Path(file.key))
    roster = read_roster(Path(file.roster), Party.read(Path(file.server_key)))
    return identity, [party for party in roster.values() if party.fingerprint != identity.party.fingerprint]


class SiteMasking:
    """A client for one secure sum at a time. It uses the site's own roster, so the server cannot pose as other sites.

    Attributes:
        details: What the log of sent messages records about the current sum.
    """

    def __init__(self, file: SiteFile, state: SiteState, log: Callable[[str], None]) -> None:
        self.file = file
        self.state = state
        self.log = log
        self.client: SecureClient | None = None
        self.details: dict[str, Any] = {}

    def start_round(self, trainer: SiteTrainer, request: Train, train: Callable[[], Update]) -> Any:
        cohort = request.cohort
        assert cohort is not None
        pattern = trainer.pattern
        roster = self._roster(cohort.sites)
        weight = trainer.examples if pattern.weighting == "examples" else 1
        is_complete = len(roster) == pattern.invited(trainer.offer.sites) and len(roster) >= MIN_SECURE_CLIENTS
        if not (
            is_complete and cohort.total >= weight and cohort.unit > 0 and {*trainer.withheld} <= {*cohort.withheld}
        ):
            raise Refused(MISMATCH)
        if not {*cohort.logged} <= {*trainer.logged}:
            raise ProtocolViolation("The server asked for a logged value that the site does not share.")
        updates = SecureUpdates(pattern, trainer.global_model, trainer.offer.sites, cohort.unit, cohort.logged)

        def reply() -> ClientUpdates:
            model = trainer.global_model
            sent = read_update(train(), 0, model, None, trainer.withheld)
            for name, buffer, start in zip(model.running, model.buffers, model.start_buffers, strict=True):
                if name in cohort.withheld:
                    buffer.copy_(start)
            return trainer.zero_withheld(sent, cohort.withheld) if sent.clients else sent

        def vector() -> RingVector | None:
            try:
                return updates.encode(reply, weight / cohort.total)
            except Overflow as error:
                self.log(error.message)
                raise ProtocolViolation("The update would overflow secure aggregation. Raise secure.range.") from error

        self.details = {"logged": cohort.logged} if cohort.logged else {}
        return self._start(request.round + 1, updates.terms(roster, agreed_in(trainer.offer, request)), vector)

    def start_evaluation(self, trainer: SiteTrainer, request: Evaluate) -> Any:
        pattern = trainer.pattern
        if not {*request.metrics} <= {*trainer.metrics.inputs}:
            raise ProtocolViolation("The server asked for a metric that the site does not share.")
        threshold = pattern.secure.threshold_for(pattern.invited(trainer.offer.sites))
        terms = trainer.metrics.terms(request, self._roster(request.sites), threshold)

        def vector() -> RingVector:
            values = trainer.evaluate().values
            encoded = to_ring([value for metric in request.metrics for value in values[metric]])
            if encoded is None:
                raise ProtocolViolation("A validation metric is not finite, or too large to be masked.")
            return encoded

        model = hex_digest(request.tensors)
        self.details = {"model": model, "metrics": request.metrics}
        return self._start(model, terms, vector)

    def _roster(self, fingerprints: list[str]) -> dict[str, ec.EllipticCurvePublicKey]:
        self._identity, others = read_parties(self.file)
        if self._identity.party.fingerprint not in fingerprints:
            raise Refused(MISMATCH)
        known = {party.fingerprint: party.public_key for party in (self._identity.party, *others)}
        self._unknown = {*fingerprints} - known.keys()  # harmless as long as they are absent
        nobody = ec.generate_private_key(ec.SECP256R1()).public_key()
        return {fingerprint: known.get(fingerprint, nobody) for fingerprint in fingerprints}

    def _start(self, subject: int | str, terms: Terms, vector: Callable[[], RingVector | None]) -> Any:
        self._subject = subject  # the round, or a digest of the evaluated model
        self.client = SecureClient(self._identity.party.fingerprint, self._identity.key, terms, vector)
        return self.client.answer(Advertise())

    def answer(self, run: str, request: SecureRequest) -> Any:
        if self.client is None:
            raise ProtocolViolation("The site restarted during this round, and its masks are gone.")
        if isinstance(request, AllKeys) and (unknown := self._unknown & request.keys.keys()):
            raise Refused(
                f"The server invited a site whose key is not in this site's roster (fingerprint {min(unknown)[:16]}). "
                "Get that site's .pub file from its operator."
            )
        if isinstance(request, Survivors):
            self.details["survivors"] = survivors = sorted(request.names)
            if self.state.unmasked.get((run, self._subject), survivors) != survivors:
                self.client = None
                raise ProtocolViolation(
                    "This sum was already unmasked for other sites, and the difference could reveal a site's values."
                )
        return self.client.answer(request) or Declined("The site has no update, because its training diverged.")
