"""A site's side of federated learning, independent of the transport. Everything that it sends passes through here."""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import torch
from cryptography.hazmat.primitives.asymmetric import ec

from weft.comm.identity import Identity, Party, read_roster
from weft.errors import ConfigError
from weft.job.references import make_task_ref
from weft.patterns.federated.client_updates import ClientUpdates
from weft.patterns.federated.deployed import check_deployable
from weft.patterns.federated.pattern import Federated
from weft.patterns.federated.privacy_options import MIN_SECURE_CLIENTS
from weft.patterns.federated.secure_updates import Overflow, SecureUpdates
from weft.privacy.accounting import Mechanism
from weft.privacy.noise import RandomStream
from weft.privacy.secure_sum.client import ProtocolViolation, SecureClient
from weft.privacy.secure_sum.messages import Advertise, AllKeys, MaskedInput, SecureRequest, Survivors, Unmasking
from weft.privacy.secure_sum.primitives import RingVector
from weft.settings.options import construct
from weft.sites import messages
from weft.sites.federation import agreed_in
from weft.sites.messages import Answer, Declined, Evaluate, Metrics, Offer, Ready, Request, Train, Update
from weft.sites.server_model import describe_task
from weft.sites.site_file import SiteFile
from weft.sites.site_state import SiteState, StoredReply
from weft.sites.site_trainer import Refused, SiteTrainer, load_private_task
from weft.sites.tensors import BadTensors, read_update

TASK_FAILED = "The task failed at the site. The details stay there."


class OutOfBudget(Refused):
    pass


class Site:
    """Answers the server's requests within the rules of the site's file, and logs every answer before it is sent.

    Paths in ``file`` are relative to the working directory. Call ``close`` to unlock the site's state folder.

    Args:
        log: Shows a line to the site's operator.

    Attributes:
        failure: The error for which the site cannot continue, if any. Raise it after sending the answer.
    """

    def __init__(self, file: SiteFile, log: Callable[[str], None]) -> None:
        torch.set_num_threads(file.threads)
        self.file, self.log, self.ref = file, log, make_task_ref(file.task, file.task_options)
        task, (train, _) = load_private_task(self.ref, 0, file)
        self.task_name, self.examples, self.default_batch = describe_task(task), len(train), task.defaults.batch
        if file.budget is not None:
            file.budget.check_records(len(train), "training examples")
        self.state = SiteState(Path(file.state))
        self.trainer: SiteTrainer | None = None
        self.failure: Exception | None = None
        self._run = ""
        self._round: int | None = None  # counted from 1
        self._secure: SecureClient | None = None
        self._survivors: list[str] = []
        self._unknown = set[str]()

    def close(self) -> None:
        self.state.close()

    @torch.enable_grad()
    def answer(self, request: Request) -> bytes:
        """Return the encoded answer to a request. Errors become a refusal, whose text contains none of the data."""
        try:
            body = self._handle(request)
        except (OutOfBudget, ProtocolViolation) as error:
            self.log(f"declined: {error.message}")
            body = Declined(error.message, isinstance(error, OutOfBudget))
        except Exception as error:
            self.failure = error
            body = Declined(error.message if isinstance(error, Refused) else TASK_FAILED)
        answer = Answer(body, self.epsilon(precise=isinstance(request, Evaluate)))
        data = messages.encode(answer)
        self.state.record(self._run, self._round, type(body).__name__, data, self._details(answer))
        return data

    def _handle(self, request: Request) -> Any:
        if isinstance(request, Offer):
            return self.accept(request)
        if (trainer := self.trainer) is None:
            raise Refused("The server sent a request before its offer.")
        try:
            if isinstance(request, Evaluate):
                self._secure = self._round = None
                trainer.receive(request.tensors)
                return trainer.evaluate()
            if isinstance(request, Train):
                return self._train(trainer, request)
        except BadTensors as error:
            raise Refused(f"The server sent {error.message}.") from error
        return self._continue_securely(request)  # type: ignore[arg-type]

    @torch.enable_grad()
    def accept(self, offer: Offer) -> Ready:
        """Prepare for the offered run. Raise Refused if it breaks the site's rules or is for another task or model."""
        self._run, self._round, self._secure = offer.run, None, None
        if self.trainer is not None and self.trainer.offer == offer:
            return self.trainer.ready()
        self.trainer = None
        if offer.version != messages.VERSION:
            raise Refused(f"The server uses protocol {offer.version}, and the site {messages.VERSION}. Update Weft.")
        if offer.task != self.task_name:
            raise Refused(
                f"The site's task ({self.task_name}) differs from the server's ({offer.task}). Both need the same "
                "task file, and for a built-in task the same version of Weft."
            )
        try:
            pattern = construct(Federated, offer.options, "the server's pattern")
            check_deployable(pattern)
        except ConfigError as error:
            raise Refused(f"The server's options are invalid. {error.message}") from error
        if min(pattern.rounds, offer.batch, offer.sites) < 1:
            raise Refused("The server's number of rounds, batch size or number of sites is invalid.")
        if why := self.file.why_refused(pattern, offer.sites):
            raise Refused(why)
        trainer = SiteTrainer(self.file, self.ref, pattern, offer)
        for warning in trainer.facts.warnings:
            self.log(f"warning: {warning}")
        if trainer.mechanism is not None and (budget := self.file.budget) is not None:
            earlier = self._all_runs() - self.state.ledger.history(offer.run)
            if not budget.allows(earlier, trainer.mechanism, pattern.rounds * trainer.steps):
                raise Refused(
                    f"The server asks for epsilon {pattern.privacy.epsilon:g} at delta {pattern.privacy.delta:g}, "
                    f"which exceeds the site's budget of {budget.epsilon:g} at delta {budget.delta:g}. Earlier runs "
                    f"have spent {budget.spent(earlier):.3g} of it. Start the server with a smaller privacy.epsilon."
                )
        self.trainer = trainer
        return trainer.ready()

    def _train(self, trainer: SiteTrainer, request: Train) -> Any:
        pattern = trainer.pattern
        self._round, self._secure = request.round + 1, None
        if bool(pattern.secure) != (request.cohort is not None) or not 0 <= request.round < pattern.rounds:
            raise Refused("The server's request does not match its offer.")
        trainer.receive(request.tensors, request.round)
        if pattern.secure:
            self._secure = self._secure_client(trainer, request)
            return self._continue_securely(Advertise())
        rate = pattern.client_rate(trainer.offer.sites) if pattern.privacy.level == "client" else 1.0
        return self._update(trainer, request) if len(RandomStream().poisson_sample(1, rate)) else Update(request.round)

    def _update(self, trainer: SiteTrainer, request: Train) -> Update:
        """Train for one round. A repeated request gets the stored update, so that it spends no further privacy."""
        same = (
            trainer.offer,
            request.round,
            request.options,
            request.tensors,
            trainer.ready(),
            trainer.examples,
            trainer.facts.samples,
        )
        digest, last = hashlib.sha256(messages.encode(same)).digest(), self.state.last_reply
        if last is not None and last.request == digest and last.update.tensors:
            self.log(f"round {self._round}: sending the stored update again")
            return last.update
        if trainer.mechanism is not None:
            self._charge(trainer, trainer.mechanism)
        feedback = hashlib.sha256(messages.encode((trainer.offer, trainer.withheld))).hexdigest()
        update, residuals = trainer.train(request, last.residuals if last and last.run == feedback else b"")
        self.state.store(StoredReply(feedback, digest, update, residuals))
        spent = f", epsilon {self.epsilon():.3f}" * (trainer.mechanism is not None)
        self.log(f"round {self._round} of {trainer.pattern.rounds}: trained for {trainer.steps} steps{spent}")
        return update

    def _charge(self, trainer: SiteTrainer, mechanism: Mechanism) -> None:
        """Record the round in the ledger. Raise OutOfBudget if it would exceed the run's budget or the site's."""
        ledger, planned = self.state.ledger, trainer.pattern.rounds * trainer.steps
        limits = [(trainer.pattern.privacy.budget, ledger.history(self._run)), (self.file.budget, self._all_runs())]
        for budget, history in limits:
            if budget is not None and not budget.allows(history, mechanism, trainer.steps, planned):
                raise OutOfBudget(f"Another round would exceed the privacy budget (epsilon {budget.epsilon:g}).")
        ledger.charge({self._run: (mechanism, trainer.steps)})

    def _all_runs(self) -> Counter[Mechanism]:
        return sum(self.state.ledger.accounts.values(), Counter())

    def epsilon(self, precise: bool = False) -> float:
        """Return the example-level privacy that the current run has spent."""
        if self.trainer is None or self.trainer.mechanism is None:
            return 0.0
        return self.trainer.pattern.privacy.budget.spent(self.state.ledger.history(self._run), precise)

    def _secure_client(self, trainer: SiteTrainer, request: Train) -> SecureClient:
        """Check the cohort against the site's own roster, so that the server cannot pose as the other sites."""
        cohort = request.cohort
        assert cohort is not None
        pattern, identity = trainer.pattern, Identity.read(Path(self.file.key))
        parties = [
            identity.party,
            *read_roster(Path(self.file.roster), Party.read(Path(self.file.server_key))).values(),
        ]
        known, me = {party.fingerprint: party.public_key for party in parties}, identity.party.fingerprint
        self._unknown = {*cohort.sites} - known.keys()  # harmless as long as they are absent
        nobody = ec.generate_private_key(ec.SECP256R1()).public_key()
        roster = {fingerprint: known.get(fingerprint, nobody) for fingerprint in cohort.sites}
        weight = trainer.examples if pattern.weighting == "examples" else 1
        is_complete = me in roster and len(roster) == pattern.invited(trainer.offer.sites) >= MIN_SECURE_CLIENTS
        if not (
            is_complete and cohort.total >= weight and cohort.unit > 0 and {*trainer.withheld} <= {*cohort.withheld}
        ):
            raise Refused("The server's list of sites for secure aggregation does not match its offer.")
        updates = SecureUpdates(pattern, trainer.global_model, trainer.offer.sites, cohort.unit)

        def reply() -> ClientUpdates:
            model = trainer.global_model
            sent = read_update(self._update(trainer, request), 0, model, None, trainer.withheld)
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

        return SecureClient(me, identity.key, updates.terms(roster, agreed_in(trainer.offer, request)), vector)

    def _continue_securely(self, request: SecureRequest) -> Any:
        if self._secure is None:
            raise ProtocolViolation("The site restarted during this round, and its masks are gone.")
        if isinstance(request, AllKeys) and (unknown := self._unknown & request.keys.keys()):
            raise Refused(
                f"The server invited a site whose key is not in this site's roster (fingerprint {min(unknown)[:16]}). "
                "Get that site's .pub file from its operator."
            )
        if isinstance(request, Survivors):
            self._survivors = sorted(request.names)
            if self.state.unmasked.get((self._run, self._round), self._survivors) != self._survivors:
                self._secure = None
                raise ProtocolViolation(
                    "This round was already unmasked for other sites, and the two sums could reveal an update."
                )
        return self._secure.answer(request) or Declined("The site has no update, because its training diverged.")

    def _details(self, answer: Answer) -> dict[str, Any]:
        """Return the fields of an answer for the log, with names in place of tensors and without key material."""
        body, trainer = answer.body, self.trainer
        details = msgspec.structs.asdict(body) if isinstance(body, Ready | Update | Metrics | Declined) else {}
        if trainer is not None and (details.pop("tensors", None) or isinstance(body, MaskedInput)):
            details["tensors"] = [name for name in trainer.global_model.tensors if name not in trainer.withheld]
        if isinstance(body, Unmasking):
            details["survivors"] = self._survivors
        details.pop("round", None)
        return details | ({"epsilon": answer.epsilon} if answer.epsilon else {})
