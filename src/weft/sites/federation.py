"""The server's side of federated learning between real sites, independent of the transport."""

from __future__ import annotations

import functools
import math
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from itertools import islice
from typing import Any, Protocol

import numpy as np
import torch
from torch import Tensor

from weft.comm.identity import Party
from weft.engine.optimizers.combined_optimizer import build_optimizer
from weft.engine.optimizers.metric_schedule import make_schedule
from weft.engine.optimizers.optimizer_state import options_of
from weft.engine.step.exchange import trainable
from weft.patterns import registry
from weft.patterns.federated.aggregation import ClientWeights
from weft.patterns.federated.client.upload import clip_updates
from weft.patterns.federated.compression import make_compression
from weft.patterns.federated.deployed import check_deployable, quorum_of
from weft.patterns.federated.device_simulation import Round
from weft.patterns.federated.global_model import GlobalModel
from weft.patterns.federated.pattern import Federated
from weft.patterns.federated.rounds import draw_clients
from weft.patterns.federated.secure_updates import SecureUpdates
from weft.patterns.federated.server import FederatedServer
from weft.patterns.federated.settings import MEMORY_OPTIONS, FederatedOptions
from weft.privacy.accounting import Mechanism
from weft.privacy.secure_sum.messages import Advertise, SecureRequest
from weft.privacy.secure_sum.primitives import RingVector, Terms
from weft.privacy.secure_sum.server import RoundAbandoned, secure_sum
from weft.report.summary import RESULT_KEYS
from weft.sites import adapters, encodings, messages, shared_attributes
from weft.sites.messages import (
    Answer,
    Cohort,
    Declined,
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
from weft.sites.metrics import SharedMetrics, from_ring
from weft.sites.server_model import describe_layers, describe_model, describe_task, make_model
from weft.sites.tensors import BadTensors, pack, read_update
from weft.task import Parameters, Task
from weft.task_support.logged_values import RESERVED as RESERVED_LOGGED
from weft.task_support.logged_values import TaskLog
from weft.task_support.progress import set_progress

MAX_REASON = 1000  # the characters of a site's refusal that are shown
RESERVED = {*RESULT_KEYS, "epsilon", "privacy", "kind"} - {"loss"}  # names that a site must not use for a metric
MAX_SUM_VALUES = 1 << 26  # in the totals of an evaluation, including those that are not shared
LATE = "it did not arrive within the server's timeout"


class Transport(Protocol):
    def __call__(self, requests: Mapping[str, Request], needed: int) -> Mapping[str, Answer]:
        """Send each named site its request, and return the answers that arrive in time.

        While fewer than ``needed`` have arrived, also wait for sites that are reconnecting.
        """


class Federation:
    """Runs rounds of training and evaluation with sites, and validates everything that they send.

    Args:
        names: The sites, in the order of their client numbers.
        run: An ID by which sites recognize this run.
        warn: Reports a problem with a site.
        quorum: The updates that a round needs, or 0 for a majority.
        roster: The sites' certificates, which secure aggregation needs.
    """

    def __init__(
        self,
        task: Task,
        pattern: Federated,
        names: Sequence[str],
        *,
        run: str,
        batch: int,
        seed: int,
        dtype: str,
        warn: Callable[[str], None],
        quorum: int = 0,
        roster: Mapping[str, Party] | None = None,
        schedule_metric: str = "",
    ) -> None:
        check_deployable(pattern)
        self.pattern = pattern
        self.names = list(names)
        self.warn = warn
        self.roster = roster or {}
        self.task = task
        self.warn_once = functools.cache(warn)
        self.quorum = quorum_of(pattern, len(names), quorum)
        set_progress(task, total_steps=pattern.rounds, total_epochs=pattern.rounds)
        self.model = make_model(task, seed, dtype)
        self.params = trainable(self.model)
        # This optimizer never steps, but holds the sites' hyperparameters.
        self.optimizer = build_optimizer(task, Parameters(self.params))
        self.optimizer._opt_called = True  # type: ignore[attr-defined]  # or the scheduler would warn about that
        self.schedule = make_schedule(task, self.optimizer, pattern.rounds, schedule_metric)
        options = {name: value for name, value in registry.options_of(pattern).items() if name != "sites"}
        for name in MEMORY_OPTIONS:
            if options[name] == getattr(FederatedOptions, name):
                del options[name]  # a site of an earlier release declines an option that it does not know
        model = describe_model(self.model)
        search = encodings.Search(task, self.model)
        self._has_adapters = bool(search.adapters)
        self.offer = Offer(
            messages.VERSION,
            run,
            describe_task(task),
            model,
            options,
            batch,
            seed,
            dtype,
            len(names),
            describe_layers(self.model, self.optimizer),
            search.digests | shared_attributes.server_digests(task, self.model),
        )
        self.sites: dict[str, Ready] = {}  # those that have ever been admitted
        self.server = self._make_server([])
        self.round = 0  # the number of completed rounds
        self.updates = Counter(dict.fromkeys(names, 0))  # the number that were used, by site
        self.used: list[str] = []  # the senders of the latest round's updates
        self.logged = TaskLog()  # that round's values of ``Task.log`` that all of them share
        self.epsilon = 0.0  # the most example-level privacy that any site has spent
        self.out_of_budget = set[str]()
        self.receipts = dict.fromkeys(names, Receipt())
        self.evaluated: dict[str, list[str]] = {}  # the sites behind each metric of the latest evaluation

    def admit(self, name: str, answer: Answer, others: Collection[str] | None = None) -> str:
        """Register a site's answer to the offer. Return why it cannot take part, or "".

        ``others`` are the sites that are connected now. The default is all that were ever admitted.
        """
        others = self.sites if others is None else others
        if not isinstance(ready := self._body(name, answer), Ready):
            return "It did not accept the offer."
        if not self._is_valid(ready):
            return "Its description of itself is invalid."
        if why := shared_attributes.why_unconfirmed(self.offer.encodings, ready):
            return why
        for other, theirs in self.sites.items():
            is_compared = other != name and (other in others or self.receipts[other].last_used >= 0)
            if is_compared and (why := self._why_unlike(name, ready, other, theirs)):
                return why
        if ready.running and self.pattern.privacy:
            return "Its model has running buffers, which differential privacy does not cover."
        # Only a site can find out which buffers training changes.
        if not others and ready.running != list(self.server.model.running):
            state = self.server.state()
            self.server = self._make_server(ready.running)
            self.server.load(state)
        if ready.running != list(self.server.model.running):
            return f"Training changes other buffers of its model than at {', '.join(others)}. Compare the task options."
        if ready.withheld and self.sites.get(name) != ready:
            effect = "so no site contributes to it" if self.pattern.secure else "which counts as no change"
            self.warn(f"Site {name} withholds {', '.join(ready.withheld)[:MAX_REASON]}, {effect}.")
        if not ready.is_verified:
            self.warn_once(encodings.UNVERIFIED)
        self._warn_of_older_release(name, ready)
        self.sites[name] = ready
        self.out_of_budget.discard(name)  # its operator may have raised a limit
        return ""

    def _is_valid(self, ready: Ready) -> bool:
        """Return True if a site's description of itself is consistent and within the limits."""
        buffers = dict(self.model.named_buffers())
        is_counted = ready.examples > 0 or self.pattern.privacy.level == "client"
        return (
            is_counted
            and 0 < ready.weight_per_example < math.inf
            and {*ready.running} <= {*buffers}
            and all({*sums} <= {*ready.sums} for sums in ready.metrics.values())
            and sum(map(math.prod, ready.sums.values())) <= MAX_SUM_VALUES
        )

    def _why_unlike(self, name: str, ready: Ready, other: str, theirs: Ready) -> str:
        """Return how the encodings or metrics of site ``name`` differ from those of site ``other``, or ""."""
        keyed = (ready.encodings.get(other, {}), theirs.encodings.get(name, {}))
        if why := shared_attributes.why_unlike_site(self.offer.encodings, *keyed, other):
            return why
        if different := encodings.differing(*keyed):
            return f"It differs from site {other} in {different}. {encodings.REMEDY}"
        for metric in ready.metrics.keys() & theirs.metrics.keys():
            if _layout(ready, metric) != _layout(theirs, metric):
                return f"Its sums for the metric {metric[:100]} have other shapes than those of site {other}."
        return ""

    def _warn_of_older_release(self, name: str, ready: Ready) -> None:
        keyed = dict(ready.encodings)
        confirmed = keyed.pop(shared_attributes.CONFIRMATION, {})
        if self._has_adapters and adapters.CONFIRMATION not in confirmed:
            self.warn_once(f"Site {name} did not compare its LoRA configuration with the server's. Upgrade Weft there.")
        if self.pattern.privacy and any(digests.keys() - self.offer.encodings.keys() for digests in keyed.values()):
            self.warn_once(
                f"Site {name} sent digests of values that the task does not declare. They may depend on its records, "
                "and are not compared with sites of this release. Upgrade Weft there."
            )

    def _make_server(self, running: Sequence[str]) -> FederatedServer:
        buffers = {name: buffer for name, buffer in self.model.named_buffers() if name in running}
        download = make_compression(self.pattern.compress_values, self.params, (), self.offer.seed)
        num_kept = self.pattern.clients_per_round(len(self.names)) if self.pattern.combine.robust else 0
        return FederatedServer(self.pattern, GlobalModel(self.params, buffers, self.optimizer, download), num_kept)

    @torch.no_grad()
    def train(
        self, ask: Transport, present: Sequence[str], release: Callable[[], Mechanism] | None = None
    ) -> float | None:
        """Run the next round with the sites that are ``present``. Return the training loss if the sites share it.

        Under client-level privacy, ``release`` records the round in the ledger and returns the noise to add. Raise
        RoundAbandoned if too few sites deliver an update. The model is then unchanged.
        """
        server = self.server
        invited = self._invite(present)
        asked = [name for name in invited if name in present]
        weights = {name: self.sites[name].examples if self.pattern.weighting == "examples" else 1 for name in asked}
        total = len(self.names) if self.pattern.privacy.level == "client" else sum(weights.values())
        shares = {self.names.index(name): weight / total for name, weight in weights.items()}
        server.start_round(self.round, Round(list(shares)), ClientWeights(shares, shares))
        ask = functools.partial(self._ask_for_updates, ask)
        try:
            if self.pattern.secure:
                used = self._sum_securely(ask, invited, asked, total)
            else:
                used = self._sum(ask(self._requests(asked), self.quorum))
        except BaseException:
            server.abandon_round()
            raise
        for name in used:
            self.receipts[name] = Receipt(self.round)
        if release is not None:
            server.add_noise(release(), len(self.names))
        else:
            self.updates.update(used)
        self.used = used
        sums = server.sum.logged.sums()
        self.logged = TaskLog()
        self.logged.add({name: sums[name] for name in self._logged_by_all(used) if name in sums})
        server.end_round()
        server.apply()
        self.advance()
        is_shared = not self.pattern.privacy and all(self.sites[name].shares_loss for name in used)
        return server.sum.loss / server.sum.weight if is_shared else None

    def _logged_by_all(self, names: Sequence[str]) -> list[str]:
        """Return the values of ``Task.log`` that all of these sites share."""
        if self.pattern.privacy:
            return []
        shared = set.intersection(*({*self.sites[name].logged} for name in names))
        return sorted(shared - {*RESERVED_LOGGED})

    def _ask_for_updates(self, ask: Transport, requests: Mapping[str, Request], needed: int) -> Mapping[str, Answer]:
        """Ask the sites, and prepare the receipts that stand unless the round uses their updates."""
        answers = ask(requests, needed)
        for name in requests:
            if name not in answers:
                self._mark_unused(name, LATE)
            elif not isinstance(answers[name].body, Declined):
                self._mark_unused(name, "too few sites completed the round")
        return answers

    def _mark_unused(self, name: str, reason: str) -> None:
        self.receipts[name] = Receipt(self.receipts[name].last_used, reason)

    def _drop(self, name: str, what: str) -> None:
        self.warn(f"Round {self.round + 1}: dropped the update of site {name}, which sent {what}.")
        self._mark_unused(name, f"the site sent {what}")

    def advance(self) -> None:
        """Move on to the next round."""
        self.round += 1
        set_progress(self.task, step=self.round, epoch=self.round)
        if self.schedule is not None:
            self.schedule.step()

    def _invite(self, present: Sequence[str]) -> list[str]:
        """Return the sites of the next round. Other sites replace any sampled ones that are absent."""
        if self.pattern.privacy.level == "client":
            return self.names  # each site decides in secret whether it is sampled
        sampled = {self.names[k] for k in draw_clients(self.pattern, self.offer.seed, self.round, len(self.names))}
        chosen = sorted(self.names, key=lambda name: (name not in present, name not in sampled))[: len(sampled)]
        return [name for name in self.names if name in chosen]

    def _requests(self, asked: Sequence[str], cohort: Cohort | None = None) -> dict[str, Train]:
        model = self.server.model
        tensors = pack(model.tensors, model.compression)
        options = [
            {k: plain for k, v in group.items() if (plain := _plain(v)) is not None}
            for group in options_of(self.optimizer)
        ]
        requests = {}
        first = 0
        for number, name in enumerate(self.names):
            if name in asked:
                requests[name] = Train(self.round, options, tensors, number, first, cohort, self.receipts[name])
            first += self.sites[name].examples if name in self.sites and not self.pattern.privacy else 0
        return requests

    def _sum(self, answers: Mapping[str, Answer]) -> list[str]:
        """Add the valid updates in roster order, so that timing cannot change the result. Return their senders."""
        used = []
        pattern = self.pattern
        for number, name in enumerate(self.names):
            if name not in answers or isinstance(update := self._body(name, answers[name]), Declined):
                continue
            withheld = self.sites[name].withheld
            try:
                if not isinstance(update, Update) or update.round != self.round:
                    raise BadTensors("an answer that does not belong to this round")
                compression = make_compression(pattern.compress, self.params, withheld, self.offer.seed, pattern.rounds)
                updates = read_update(update, number, self.server.model, compression, withheld)
            except BadTensors as error:
                self._drop(name, error.message)
                continue
            if pattern.privacy.level == "client":
                self.server.receive(clip_updates(updates, 1.001 * pattern.privacy.clip) if updates.clients else updates)
            elif not updates.clients:
                self.warn(f"Round {self.round + 1}: site {name} has no update, because its training diverged.")
                continue
            else:
                self.server.receive(updates)
            used.append(name)
        if len(used) < self.quorum:
            raise RoundAbandoned(f"{len(used)} sites delivered an update, and {self.quorum} are required")
        return used

    def _sum_securely(self, ask: Transport, invited: Sequence[str], asked: Sequence[str], total: int) -> list[str]:
        keys = self._keys(invited)
        unit = sum(self.sites[name].weight_per_example for name in asked) / len(asked)
        withheld = sorted({tensor for name in asked for tensor in self.sites[name].withheld})
        logged = self._logged_by_all(asked)
        first = self._requests(asked, Cohort(list(keys), total, unit, withheld, logged))
        updates = SecureUpdates(self.pattern, self.server.model, len(self.names), unit, logged)
        terms = updates.terms(keys, agreed_in(self.offer, first[asked[0]]))
        vector, survivors = self._secure_sum(ask, first, terms, self.quorum)
        updates.decode(vector, self.server.sum)
        if self.pattern.privacy.level != "client" and self.server.sum.weight <= 0:
            raise RoundAbandoned("the sum of the sites' weights is not positive")
        return survivors

    def _keys(self, names: Collection[str]) -> dict[str, Any]:
        return {self.roster[name].fingerprint: self.roster[name].public_key for name in names}

    def _secure_sum(
        self, ask: Transport, first: Mapping[str, Request], terms: Terms, needed: int
    ) -> tuple[RingVector, list[str]]:
        """Run the protocol, with the ``first`` requests in place of Advertise. Return the sum and the sites in it."""
        name_of = {party.fingerprint: name for name, party in self.roster.items()}

        def ask_phase(requests: Mapping[str, SecureRequest]) -> Iterator[tuple[str, Any]]:
            named = {name_of[fingerprint]: request for fingerprint, request in requests.items()}
            is_first = isinstance(next(iter(named.values())), Advertise)
            answers = ask(first, needed) if is_first else ask(named, 0)
            for name, answer in answers.items():
                if not isinstance(body := self._body(name, answer), Declined):
                    yield self.roster[name].fingerprint, body

        vector, survivors = secure_sum(terms, ask_phase, lambda key: self._drop(name_of[key], "an invalid message"))
        return vector, sorted(name_of[fingerprint] for fingerprint in survivors)

    def evaluate(self, ask: Transport, present: Sequence[str]) -> dict[str, float]:
        """Return each validation metric on the pooled data of the sites that share it."""
        self.evaluated = {}
        add_up = self._add_metrics_securely if self.pattern.secure else self._add_metrics
        totals = add_up(ask, sorted(present), pack(self.server.model.tensors))
        result = {"loss": math.nan}
        for metric, values in totals.items():
            shared = self._metrics_of(self.evaluated[metric][0])
            if metric not in RESERVED:
                result[metric] = shared.compute(metric, values)
            if not shared.inputs[metric]:
                self.warn_once(
                    f"The validation {metric[:100]} is a weighted mean over the sites, which may differ from its value "
                    "on the pooled data. summarise needs attributes, rejects made-up totals, or has too large sums."
                )
        return result

    def _metrics_of(self, name: str) -> SharedMetrics:
        return SharedMetrics(self.task, self.sites[name].sums, self.sites[name].metrics)

    def _add_metrics(self, ask: Transport, present: list[str], tensors: bytes) -> dict[str, Any]:
        totals: dict[str, Any] = {}
        answers = ask({name: Evaluate(tensors, self.receipts[name]) for name in present}, 0)
        for name in sorted(answers):
            body = self._body(name, answers[name])
            if not isinstance(body, Metrics):
                continue
            shared = self._metrics_of(name)
            for metric in shared.inputs:
                values = body.values.get(metric, [])
                if len(values) != shared.size(metric) or not np.isfinite(values).all():
                    self.warn(f"The validation {metric[:100]} of site {name} is malformed or not finite.")
                if len(values) == shared.size(metric):
                    totals[metric] = np.add(totals.get(metric, 0), values).tolist()
                    self.evaluated.setdefault(metric, []).append(name)
        return totals

    def _add_metrics_securely(self, ask: Transport, present: list[str], tensors: bytes) -> dict[str, Any]:
        sharing = {name: {*self.sites[name].metrics} for name in present if self.sites[name].metrics}
        if not sharing:
            return {}
        metrics = sorted(set.intersection(*sharing.values())) if len(sharing) >= self.quorum else []
        if left_out := ", ".join(sorted(set.union(*sharing.values()) - {*metrics})):
            self.warn_once(
                f"The validation {left_out[:MAX_REASON]} cannot be masked and is left out. With secure=true, at least "
                f"{self.quorum} connected sites must share metrics, and only those that all of them share are summed."
            )
        if not metrics:
            return {}
        keys = self._keys(sharing)
        first = {name: Evaluate(tensors, self.receipts[name], list(keys), metrics) for name in sharing}
        shared = self._metrics_of(min(sharing))
        try:
            vector, survivors = self._secure_sum(ask, first, shared.terms(first[min(sharing)], keys, self.quorum), 0)
        except RoundAbandoned as error:
            self.warn(f"The evaluation after round {self.round} was abandoned: {error.message}.")
            return {}
        self.evaluated = dict.fromkeys(metrics, survivors)
        values = iter(from_ring(vector))
        return {metric: list(islice(values, shared.size(metric))) for metric in metrics}

    def final_requests(self, names: Collection[str], failure: str = "") -> dict[str, Finish]:
        """Return the last request for each named site, with the final model if the site saves it."""
        savers = [name for name in names if self.sites[name].saves_model and not failure]
        tensors = pack(self.server.model.tensors) if savers else b""
        return {
            name: Finish(failure=failure, tensors=tensors if name in savers else b"", receipt=self.receipts[name])
            for name in names
        }

    def _body(self, name: str, answer: Answer) -> object:
        """Return the body of an answer, after recording the privacy spent and reporting a refusal."""
        if self.epsilon < answer.epsilon < math.inf:
            self.epsilon = answer.epsilon
        if isinstance(answer.body, Declined):
            self.warn(f"Site {name} declined: {answer.body.reason[:MAX_REASON]}")
            if answer.body.is_out_of_budget:
                self.out_of_budget.add(name)
        return answer.body


def _layout(ready: Ready, metric: str) -> object:
    return [(name, ready.sums[name]) for name in ready.metrics[metric]]


def agreed_in(offer: Offer, request: Train) -> object:
    """Return what all sites of a secure round must have received alike, besides the model."""
    return offer.digested_fields(), request.round, request.options, request.cohort


def _plain(value: Any) -> Any:
    """Convert an optimizer's hyperparameter to plain data. Return None if each site must use its own value."""
    if isinstance(value, Tensor | np.generic):
        return value.tolist()
    if isinstance(value, tuple | list):
        return None if None in (items := [_plain(each) for each in value]) else items
    return value if isinstance(value, bool | int | float | str) else None
