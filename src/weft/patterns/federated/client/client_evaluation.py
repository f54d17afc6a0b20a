"""Per-client evaluation of a federated model on each client's own validation examples."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from weft.data.partition import Indices
from weft.data.seeding import keyed
from weft.engine.evaluation.metrics import MetricSums, MetricTotals, evaluate_batch, evaluating
from weft.engine.facts import Facts
from weft.engine.inspection.rng_state import preserve_host_rng
from weft.engine.metric_goals import of_first_set
from weft.engine.model.running_buffers import ModelBuffers, discard_writes
from weft.engine.optimizers.optimizer_state import options_of
from weft.engine.step_options import validation_batch_size
from weft.engine.training.replica import Replica
from weft.patterns.federated.client.client import Client
from weft.patterns.federated.client.local_training import ClientTrainer
from weft.patterns.federated.client.personalization import PersonalModels
from weft.patterns.federated.pattern import Federated
from weft.patterns.federated.rounds import RoundRequest
from weft.patterns.federated.worst_clients import describe_worst, ranking_metric
from weft.utils.arithmetic import ceil_div
from weft.utils.manual_pages import with_page

MAX_EVALUATED = 1000  # with more clients, a random sample of this size is evaluated


class ClientEvaluation:
    """Per-client evaluation of the global model and of the personalized models.

    ``validation`` lists each client's validation examples. It is empty if the task does not assign them to clients.
    Of several validation sets, only the first is assigned.
    """

    def __init__(
        self,
        replica: Replica,
        pattern: Federated,
        validation: Sequence[Indices],
        clients: Sequence[Client],
        personal: PersonalModels | None,
    ) -> None:
        self.replica = replica
        self.rule = pattern.personal
        self.validation = validation
        self.clients = clients
        self.personal = personal
        self.training = clients[0].training
        self.shapes = of_first_set(replica.ctx.facts.task.sums, replica.ctx.facts.task.sums)

    @preserve_host_rng()
    @torch.no_grad()
    def evaluate(self, names: Sequence[str]) -> dict[str, float]:
        """Evaluate the clients on their own validation examples, and return summary metrics.

        All workers must call this method. ``names`` lists the task's validation metrics. For each of them, the result
        has a ``worst_*`` metric, which is the mean over the 10% of clients with the highest loss. With personalization,
        the result also has the metrics of the personalized models. If some layers stay on the clients, only the
        personalized models are evaluated.
        """
        facts = self.replica.ctx.facts
        names = list(of_first_set(dict.fromkeys(names), facts.task.sums))
        goals = of_first_set(facts.task.metric_goals, facts.task.sums)
        ranked_by = ranking_metric(goals)
        clients = self._chosen()
        of_global, of_personal, personal_totals = self._evaluate_clients(clients, names)
        prefix = "" if self.rule.parts else "personal_"
        result = {}
        if of_personal[:, 0].any():
            result = {prefix + name: value for name, value in self._summarize(personal_totals, names).items()}
        per_client = []
        for rows, kind in ((of_global, ""), (of_personal, prefix)):
            each = rows[rows[:, 0] > 0][:, 1:]
            per_client.append(dict(zip(names, each.T.tolist(), strict=True)) if len(each) else {})
            if len(each) and ranked_by:
                costs = each[:, names.index(ranked_by)]
                if ranked_by == "loss":
                    costs = costs.nan_to_num(math.inf)
                else:  # NaN means that the metric is undefined for the client
                    costs = (-costs if goals[ranked_by] == "max" else costs).nan_to_num(-math.inf)
                worst = costs.argsort(descending=True)[: ceil_div(len(each), 10)]
                means = each[worst].nanmean(0).tolist()
                result |= {f"{kind}worst_{name}": mean for name, mean in zip(names, means, strict=True)}
        if self.replica.ctx.rank == 0:
            worst_text = describe_worst(goals)
            self.replica.ctx.emit(
                "clients", clients=clients, metrics=per_client[0], personal=per_client[1], worst=worst_text
            )
        return result

    def _chosen(self) -> list[int]:
        """Return up to ``MAX_EVALUATED`` clients that have validation examples."""
        clients = [client for client, examples in enumerate(self.validation) if len(examples)]
        if len(clients) <= MAX_EVALUATED:
            return clients
        rng = keyed(self.replica.seed, "judged")
        return sorted(rng.choice(clients, MAX_EVALUATED, replace=False).tolist())

    def _evaluate_clients(self, clients: Sequence[int], names: Sequence[str]) -> tuple[Tensor, Tensor, MetricTotals]:
        """Evaluate the global model and the personalized model of each client, and gather the results from all workers.

        Returns:
            A tensor of per-client metrics for the global model, another for the personalized models, and the metric
            totals of the personalized models. A client's row is ``(1, *metrics)``, or all zeros if the client was not
            evaluated with that model.
        """
        replica = self.replica
        global_model = self.training.global_model
        scores = torch.zeros(2, len(clients), 1 + len(names), dtype=torch.float64)
        personal_totals = MetricTotals(replica.task, self.shapes)
        global_model.set_start()
        for row, client in enumerate(clients):
            if client % replica.ctx.world != replica.ctx.rank:
                continue
            if not self.rule.parts:
                scores[0, row] = self._row_of(self._evaluate_model(client), names)
            if self.rule.rule != "none" and self._personalize_model(client):
                totals = self._evaluate_model(client)
                personal_totals.flat += totals.flat
                personal_totals.collect(totals.collected)
                scores[1, row] = self._row_of(totals, names)
                global_model.restore()
        scores = torch.stack(replica.link.all_gather(scores.to(replica.ctx.device))).sum(0).cpu()
        personal_totals.join(replica.link, replica.ctx.device)
        return scores[0], scores[1], personal_totals

    def _row_of(self, totals: MetricTotals, names: Sequence[str]) -> Tensor:
        metrics = self._summarize(totals, names)
        return torch.tensor([1.0, *(metrics.get(name, math.nan) for name in names)])

    def _summarize(self, totals: MetricTotals, names: Sequence[str]) -> dict[str, float]:
        """Return the metrics of some clients. Those of a ``PerExample`` may be undefined, as an AUC of one class is."""
        if not totals.collected:
            return totals.summary()
        try:
            return totals.quiet_summary()
        except Exception as error:  # summarise has just succeeded on the whole set
            text = (
                f"{totals.who}.summarise raises {type(error).__name__} for the examples of some clients, so their "
                "metrics are NaN. Return NaN from summarise for each metric that is undefined."
            )
            self.replica.ctx.emit("warning", text=with_page(text, "federated"), once=True)
            return dict.fromkeys(names, math.nan)

    def _evaluate_model(self, client: int) -> MetricTotals:
        """Evaluate the worker's current model on the client's validation examples."""
        replica = self.replica
        data = replica.validation.sets[0]
        totals = MetricTotals(replica.task, self.shapes)
        for sums, indices in evaluate_examples(
            self.training,
            replica.ctx.facts,
            replica.buffers,
            data.batches,
            self.validation[client],
            replica.ctx.config.fixed_eval_batch,
        ):
            totals.add(sums, data.name, indices)
        return totals

    def _personalize_model(self, client: int) -> bool:
        """Personalize the worker's model for ``client``. Return False if the client has no personal parameters yet."""
        if self.personal is not None:
            return self.personal.load_into_model(client)
        steps = self.rule.epochs * ceil_div(len(self.clients[client].examples), self.training.batch)
        scheduled = RoundRequest(self.replica.step, steps, options_of(self.training.optimizer))
        # Many schedules end at a learning rate of 0, at which fine-tuning would change nothing.
        initial = options_of(self.training.optimizer)
        for group in initial:
            if "initial_lr" in group:
                group["lr"] = group["initial_lr"]
        self.clients[client].train(scheduled._replace(options=initial))
        self.training.reset_optimizer(scheduled)
        return True


def evaluate_examples(
    training: ClientTrainer,
    facts: Facts,
    buffers: ModelBuffers,
    load: Callable[[Indices], Any],
    examples: Indices,
    eval_batch: int = 0,
) -> Iterator[tuple[MetricSums, Indices]]:
    """Yield the sums and indices of each batch of ``examples``, without changing the model's ``buffers``."""
    size = max(
        facts.findings.least_examples,
        validation_batch_size(eval_batch, math.ceil(training.batch / training.accumulate)),
    )
    batches = np.split(examples, range(size, len(examples) - facts.findings.least_examples + 1, size))
    with discard_writes(buffers.running_places), evaluating(training.model, facts.task.evaluates_with_gradients):
        for indices in batches:
            batch = load(indices)
            with training.precision():
                sums = evaluate_batch(training.task, training.model, batch)
            yield sums, indices
