"""A site's side of federated learning, independent of the transport. Everything that it sends passes through here."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec
import safetensors.torch
import torch

from weft.errors import ConfigError, TaskError, WeftError
from weft.job.references import make_task_ref
from weft.machine.out_of_memory import is_out_of_memory
from weft.patterns.federated.deployed import check_deployable
from weft.patterns.federated.pattern import Federated
from weft.privacy.accounting import Mechanism
from weft.privacy.noise import RandomStream
from weft.privacy.secure_sum.client import ProtocolViolation
from weft.privacy.secure_sum.messages import MaskedInput, Unmasking
from weft.settings.options import construct
from weft.sites import encodings, messages
from weft.sites.data_split import DataSplit
from weft.sites.federation import MAX_REASON
from weft.sites.messages import (
    Answer,
    Declined,
    Done,
    Evaluate,
    Finish,
    Metrics,
    Offer,
    Ready,
    Receipt,
    Request,
    Train,
    Update,
)
from weft.sites.reply_digests import request_digests, run_digests
from weft.sites.server_model import describe_task
from weft.sites.site_data import load_site_data
from weft.sites.site_file import SiteFile
from weft.sites.site_masking import SiteMasking, read_parties
from weft.sites.site_state import DATA_SPLIT, SiteState, StoredReply
from weft.sites.site_trainer import Refused, SiteTrainer
from weft.sites.tensors import BadTensors
from weft.storage.atomic import temporary_path
from weft.utils.manual_pages import with_page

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
        self.file = file
        self.log = log
        self.ref = make_task_ref(file.task, file.task_options)
        task, train, _, _ = load_site_data(self.ref, 0, file)
        self.task_name = describe_task(task)
        self.examples = len(train)
        self.default_batch = task.defaults.batch
        if file.budget is not None:
            file.budget.check_records(len(train), "training examples")
        if file.model_dir:
            Path(file.model_dir).mkdir(parents=True, exist_ok=True)
        self.state = SiteState(Path(file.state))
        if file.budget is not None and not self.state.ledger.releases:
            log(f"the privacy ledger in {self.state.folder.absolute()} is empty, so the whole budget is available")
        self.trainer: SiteTrainer | None = None
        self.failure: Exception | None = None
        self._run = ""
        self._pattern = Federated()  # of the latest offer, with the site's own options
        self._round: int | None = None  # counted from 1
        self._masking = SiteMasking(file, self.state, log)
        self._notes: list[str] = []  # about the accepted offer
        self._receipt_of = b""  # the request whose receipt was logged last

    def close(self) -> None:
        self.state.close()

    @torch.enable_grad()
    def answer(self, request: Request) -> bytes:
        """Return the encoded answer to a request. Errors become a refusal, whose text contains none of the data."""
        try:
            with self.explaining_memory_errors():
                body = self._handle(request)
        except (OutOfBudget, ProtocolViolation) as error:
            self.log(f"declined: {error.message}")
            body = Declined(error.message, isinstance(error, OutOfBudget))
        except Exception as error:
            self.failure = error
            body = Declined(error.reason if isinstance(error, Refused) else TASK_FAILED)
        answer = Answer(body, self.epsilon(precise=isinstance(request, Evaluate)))
        data = messages.encode(answer)
        self.state.record(self._run, self._round, type(body).__name__, data, self._details(answer))
        return data

    @contextmanager
    def explaining_memory_errors(self) -> Iterator[None]:
        """Turn a failed allocation into a TaskError with remedies. It may depend on the data, so it is never sent."""
        try:
            yield
        except Exception as error:
            if isinstance(error, WeftError) or not is_out_of_memory(error):
                raise
            raise TaskError(f"The site ran out of memory. {_memory_advice(self._pattern)}\n{error}") from error

    def _handle(self, request: Request) -> Any:
        if isinstance(request, Offer):
            ready = self.accept(request)
            self.show_notes()
            return ready
        if (trainer := self.trainer) is None:
            raise Refused("The server sent a request before its offer.")
        if not isinstance(request, Train | Evaluate | Finish):
            return self._masking.answer(self._run, request)
        self._masking.client = self._round = None
        self._log_receipt(request.receipt)
        try:
            if isinstance(request, Train):
                return self._train(trainer, request)
            if isinstance(request, Finish):
                return self._finish(trainer, request)
            trainer.receive(request.tensors)
        except BadTensors as error:
            raise Refused(f"The server sent {error.message}.") from error
        if trainer.pattern.secure:
            return self._masking.start_evaluation(trainer, request)
        return trainer.evaluate()

    def show_notes(self) -> None:
        while self._notes:
            self.log(self._notes.pop(0))

    @torch.enable_grad()
    def accept(self, offer: Offer) -> Ready:
        """Prepare for the offered run. Raise Refused if it breaks the site's rules or is for another task or model."""
        self._run = offer.run
        self._masking.client = self._round = None
        if self.trainer is None or self.trainer.offer != offer:
            self.trainer = None
            self.trainer = self._make_trainer(offer)
        keyed = {}
        if self.trainer.agreement.private and self.file.knows_other_sites:
            keyed = encodings.key_digests(self.trainer.agreement.private, *read_parties(self.file), offer.run)
        return self.trainer.ready(keyed)

    def _make_trainer(self, offer: Offer) -> SiteTrainer:
        if offer.version != messages.VERSION:
            raise Refused(
                f"The server uses protocol version {offer.version}, but the site uses version {messages.VERSION}. "
                "Install the same version of Weft on both."
            )
        if offer.task != self.task_name:
            raise Refused(
                f"The site's task ({self.task_name}) differs from the server's ({offer.task}). Both need the same "
                "task file, or versions of Weft in which the built-in task is the same."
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
        self._pattern = pattern = replace(pattern, **self.file.own_options)
        split_path = self.state.folder / DATA_SPLIT
        split = DataSplit.for_run(split_path, offer, self.state.ledger, self.file.budget is not None)
        trainer = SiteTrainer(self.file, self.ref, pattern, offer, split.seed if split else offer.seed)
        if trainer.mechanism is not None and (budget := self.file.budget) is not None:
            earlier = self._all_runs() - self.state.ledger.history(offer.run)
            if not budget.allows(earlier, trainer.mechanism, pattern.rounds * trainer.steps):
                raise Refused(
                    f"The server asks for epsilon {pattern.privacy.epsilon:g} at delta {pattern.privacy.delta:g}, "
                    f"which exceeds the site's budget of {budget.epsilon:g} at delta {budget.delta:g}. Earlier runs "
                    f"have spent {budget.spent(earlier):.3g} of it. Start the server with a smaller privacy.epsilon."
                )
        warnings = list(trainer.warnings())
        if split and split.record(split_path, trainer.examples, trainer.samples, self.state.ledger):
            warnings.append(
                "Earlier runs may have split the data differently, so records that they trained on may now be in the "
                "exact validation metrics. Split by a stable property of each record, or share no metrics."
            )
        self._notes = [*trainer.agreement.describe(), *(with_page(f"warning: {text}", "sites") for text in warnings)]
        return trainer

    def _last_reply(self) -> StoredReply | None:
        """Return the stored update if it belongs to the current run."""
        last = self.state.last_reply
        return last if last and self.trainer and last.run in run_digests(self.trainer) else None

    def _log_receipt(self, receipt: Receipt) -> None:
        last = self._last_reply()
        if last is None or not last.update.tensors or last.request == self._receipt_of:
            return
        self._receipt_of = last.request
        outcome = "used the update"
        if receipt.last_used < last.update.round:
            outcome = f"did not use the update, because {receipt.reason[:MAX_REASON]}"
        self.log(f"round {last.update.round + 1}: the server {outcome}")

    def _finish(self, trainer: SiteTrainer, request: Finish) -> Done:
        if self.file.model_dir and not request.failure:
            trainer.receive(request.tensors)
            name = re.sub(r"\W", "_", self._run)[:100]  # the server chose it
            path = Path(self.file.model_dir, f"{name}.safetensors")
            safetensors.torch.save_model(trainer.model, str(temporary_path(path)))
            temporary_path(path).replace(path)
            self.log(f"saved the final model to {path.absolute()}")
        return Done()

    def _train(self, trainer: SiteTrainer, request: Train) -> Any:
        pattern = trainer.pattern
        self._round = request.round + 1
        if bool(pattern.secure) != (request.cohort is not None) or not 0 <= request.round < pattern.rounds:
            raise Refused("The server's request does not match its offer.")
        trainer.receive(request.tensors, request.round)
        if pattern.secure:
            return self._masking.start_round(trainer, request, lambda: self._update(trainer, request))
        rate = pattern.client_rate(trainer.offer.sites) if pattern.privacy.level == "client" else 1.0
        return self._update(trainer, request) if len(RandomStream().poisson_sample(1, rate)) else Update(request.round)

    def _update(self, trainer: SiteTrainer, request: Train) -> Update:
        """Train for one round. A repeated request gets the stored update, so that it spends no further privacy."""
        last = self._last_reply()
        if last is not None and _answers(last, trainer, request):
            self.log(f"round {self._round}: sending the stored update again")
            self._receipt_of = b""
            return last.update

        unused = 0
        if last is not None and request.receipt.last_used < last.update.round:
            unused = last.unused + 1
        if trainer.mechanism is not None:
            if unused >= self.file.max_unused_updates:
                raise OutOfBudget(
                    f"The site stops spending its privacy budget on this run, because its last {unused} updates were "
                    "not used. To continue, remove the cause, raise max_unused_updates and restart the site."
                )
            self._charge(trainer, trainer.mechanism)
        update, residuals = trainer.train(request, last.residuals if last else b"")
        run_digest = next(run_digests(trainer))
        request_digest = next(request_digests(trainer, request))
        self.state.store(StoredReply(run_digest, request_digest, update, residuals, unused))

        outcome = f"trained for {trainer.steps} steps" if update.tensors else f"no update. {trainer.why_diverged}"
        if trainer.mechanism is not None:
            outcome += f", epsilon {self.epsilon():.3f}"
        self.log(f"round {self._round} of {trainer.pattern.rounds}: {outcome}")
        return update

    def _charge(self, trainer: SiteTrainer, mechanism: Mechanism) -> None:
        """Record the round in the ledger. Raise OutOfBudget if it would exceed the run's budget or the site's."""
        ledger = self.state.ledger
        planned = trainer.pattern.rounds * trainer.steps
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

    def _details(self, answer: Answer) -> dict[str, Any]:
        """Return the fields of an answer for the log, with names in place of tensors and without key material."""
        body = answer.body
        trainer = self.trainer
        details = msgspec.structs.asdict(body) if isinstance(body, Ready | Update | Metrics | Declined) else {}
        is_masked_update = isinstance(body, MaskedInput) and self._round is not None
        if trainer is not None and (details.pop("tensors", None) or is_masked_update):
            details["tensors"] = [name for name in trainer.global_model.tensors if name not in trainer.withheld]
        if isinstance(body, MaskedInput | Unmasking):
            details |= self._masking.details
        details.pop("round", None)
        return details | ({"epsilon": answer.epsilon} if answer.epsilon else {})


def _memory_advice(pattern: Federated) -> str:
    if pattern.privacy:
        return (
            "A private run supports neither accumulate nor recompute. Ask the server's operator for a smaller --batch."
        )
    options = pattern.step_options
    settings = f"accumulate = {2 * options.accumulate} or more"
    if not options.recompute:
        settings += ", or recompute = true,"
    return f"To keep fewer activations, set {settings} in the site file, and start the site again."


def _answers(reply: StoredReply, trainer: SiteTrainer, request: Train) -> bool:
    """Return True if ``reply`` holds the update for ``request``."""
    if reply.update.round != request.round or not reply.update.tensors:
        return False
    return reply.request in request_digests(trainer, request)
