"""The server's side of federated learning between real sites, independent of the transport."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any, Protocol

import numpy as np
import torch
from torch import Tensor

from weft.comm.identity import Party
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
from weft.patterns.training.exchange import trainable
from weft.patterns.training.optimizers.combined_optimizer import build_optimizer
from weft.patterns.training.optimizers.metric_schedule import make_schedule
from weft.patterns.training.optimizers.optimizer_state import options_of
from weft.privacy.accounting import Mechanism
from weft.privacy.secure_sum.messages import Advertise, SecureRequest
from weft.privacy.secure_sum.server import RoundAbandoned, secure_sum
from weft.report.summary import RESULT_KEYS
from weft.sites import messages
from weft.sites.messages import Answer, Cohort, Declined, Evaluate, Metrics, Offer, Ready, Request, Train, Update
from weft.sites.server_model import describe_layers, describe_model, describe_task, make_model
from weft.sites.tensors import BadTensors, pack, read_update
from weft.task import Parameters, Task

MAX_REASON = 1000  # the characters of a site's refusal that are shown
RESERVED = {*RESULT_KEYS, "epsilon", "privacy", "kind"} - {"loss"}  # names that a site must not use for a metric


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
        self.pattern, self.names, self.warn, self.roster = pattern, list(names), warn, roster or {}
        self.quorum = quorum_of(pattern, len(names), quorum)
        self.model = make_model(task, seed, dtype)
        self.params = trainable(self.model)
        # This optimizer never steps, but holds the sites' hyperparameters.
        self.optimizer = build_optimizer(task, Parameters(self.params))
        self.optimizer._opt_called = True  # type: ignore[attr-defined]  # or the scheduler would warn about that
        self.schedule = make_schedule(task, self.optimizer, pattern.rounds, schedule_metric)
        options = {name: value for name, value in registry.options_of(pattern).items() if name != "sites"}
        model = describe_model(self.model)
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
        )
        self.sites: dict[str, Ready] = {}  # those that have ever been admitted
        self.server = self._make_server([])
        self.round = 0  # the number of completed rounds
        self.updates = Counter(dict.fromkeys(names, 0))  # the number that were used, by site
        self.used: list[str] = []  # the senders of the latest round's updates
        self.epsilon = 0.0  # the most example-level privacy that any site has spent
        self.out_of_budget = set[str]()

    def admit(self, name: str, answer: Answer, others: Collection[str] | None = None) -> str:
        """Register a site's answer to the offer. Return why it cannot take part, or "".

        ``others`` are the sites that are connected now. The default is all that were ever admitted.
        """
        others = self.sites if others is None else others
        if not isinstance(ready := self._body(name, answer), Ready):
            return "It did not accept the offer."
        buffers = dict(self.model.named_buffers())
        is_counted = ready.examples > 0 or self.pattern.privacy.level == "client"
        if not (is_counted and 0 < ready.weight_per_example < math.inf and {*ready.running} <= {*buffers}):
            return "Its description of itself is invalid."
        if ready.running and self.pattern.privacy:
            return "Its model has running buffers, which differential privacy does not cover."
        if not others and ready.running != list(
            self.server.model.running
        ):  # only a site can find out which buffers training changes
            state, self.server = self.server.state(), self._make_server(ready.running)
            self.server.load(state)
        if ready.running != list(self.server.model.running):
            return f"Training changes other buffers of its model than at {', '.join(others)}. Compare the task options."
        if ready.withheld and self.sites.get(name) != ready:
            effect = "so no site contributes to it" if self.pattern.secure else "which counts as no change"
            self.warn(f"Site {name} withholds {', '.join(ready.withheld)[:MAX_REASON]}, {effect}.")
        self.sites[name] = ready
        return ""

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
        server, invited = self.server, self._invite(present)
        asked = [name for name in invited if name in present]
        weights = {name: self.sites[name].examples if self.pattern.weighting == "examples" else 1 for name in asked}
        total = len(self.names) if self.pattern.privacy.level == "client" else sum(weights.values())
        shares = {self.names.index(name): weight / total for name, weight in weights.items()}
        server.start_round(self.round, Round(list(shares)), ClientWeights(shares, shares))
        try:
            if self.pattern.secure:
                used = self._sum_securely(ask, invited, asked, total)
            else:
                used = self._sum(ask(self._requests(asked), self.quorum))
        except BaseException:
            server.abandon_round()
            raise
        if release is not None:
            server.add_noise(release(), len(self.names))
        else:
            self.updates.update(used)
        self.used = used
        server.end_round()
        server.apply()
        self.advance()
        is_shared = not self.pattern.privacy and all(self.sites[name].shares_loss for name in used)
        return server.sum.loss / server.sum.weight if is_shared else None

    def advance(self) -> None:
        """Move on to the next round."""
        self.round += 1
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
        requests, first = {}, 0
        for number, name in enumerate(self.names):
            if name in asked:
                requests[name] = Train(self.round, options, tensors, number, first, cohort)
            first += self.sites[name].examples if name in self.sites and not self.pattern.privacy else 0
        return requests

    def _sum(self, answers: Mapping[str, Answer]) -> list[str]:
        """Add the valid updates in roster order, so that timing cannot change the result. Return their senders."""
        used, pattern = [], self.pattern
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
                self.warn(f"Round {self.round + 1}: dropped the update of site {name}, which sent {error.message}.")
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
        name_of = {self.roster[name].fingerprint: name for name in invited}
        unit = sum(self.sites[name].weight_per_example for name in asked) / len(asked)
        first = self._requests(
            asked, Cohort(list(name_of), total, unit, sorted({t for name in asked for t in self.sites[name].withheld}))
        )
        updates = SecureUpdates(self.pattern, self.server.model, len(self.names), unit)
        keys = {fingerprint: self.roster[name].public_key for fingerprint, name in name_of.items()}

        def ask_phase(requests: Mapping[str, SecureRequest]) -> Iterator[tuple[str, Any]]:
            named = {name_of[fingerprint]: request for fingerprint, request in requests.items()}
            is_first = isinstance(next(iter(named.values())), Advertise)
            for name, answer in ask(first if is_first else named, self.quorum if is_first else 0).items():
                if not isinstance(body := self._body(name, answer), Declined):
                    yield self.roster[name].fingerprint, body

        def on_invalid(fingerprint: str) -> None:
            self.warn(f"Round {self.round + 1}: dropped site {name_of[fingerprint]}, which sent an invalid message.")

        terms = updates.terms(keys, agreed_in(self.offer, first[asked[0]]))
        vector, survivors = secure_sum(terms, ask_phase, on_invalid)
        updates.decode(vector, self.server.sum)
        if self.pattern.privacy.level != "client" and self.server.sum.weight <= 0:
            raise RoundAbandoned("the sum of the sites' weights is not positive")
        return [name_of[fingerprint] for fingerprint in survivors]

    def evaluate(self, ask: Transport, present: Sequence[str]) -> dict[str, float]:
        """Return the mean of each validation metric over the sites that share it, weighted by their examples."""
        model = self.server.model
        answers = ask(dict.fromkeys(present, Evaluate(pack(model.tensors))), 0)
        sums, weights = defaultdict[str, float](float), defaultdict[str, float](float)
        for name in sorted(answers):
            if isinstance(metrics := self._body(name, answers[name]), Metrics) and metrics.examples > 0:
                for metric, value in metrics.values.items():
                    if not math.isfinite(value):
                        self.warn(f"The validation {metric[:100]} of site {name} is {value}, so it is left out.")
                    elif metric not in RESERVED:
                        has_weight = metric == "loss" and 0 < metrics.loss_weight < math.inf
                        weight = metrics.loss_weight if has_weight else metrics.examples
                        sums[metric] += value * weight
                        weights[metric] += weight
        return {"loss": math.nan} | {metric: total / weights[metric] for metric, total in sums.items()}

    def _body(self, name: str, answer: Answer) -> object:
        """Return the body of an answer, after recording the privacy spent and reporting a refusal."""
        if self.epsilon < answer.epsilon < math.inf:
            self.epsilon = answer.epsilon
        if isinstance(answer.body, Declined):
            self.warn(f"Site {name} declined: {answer.body.reason[:MAX_REASON]}")
            if answer.body.is_out_of_budget:
                self.out_of_budget.add(name)
        return answer.body


def agreed_in(offer: Offer, request: Train) -> object:
    """Return what all sites of a secure round must have received alike, besides the model."""
    return offer, request.round, request.options, request.cohort


def _plain(value: Any) -> Any:
    """Convert an optimizer's hyperparameter to plain data. Return None if each site must use its own value."""
    if isinstance(value, Tensor | np.generic):
        return value.tolist()
    if isinstance(value, tuple | list):
        return None if None in (items := [_plain(each) for each in value]) else items
    return value if isinstance(value, bool | int | float | str) else None
