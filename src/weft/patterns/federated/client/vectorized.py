"""Vectorized client training, in which each parameter has an extra leading dimension for the clients.

The task's loss for one example is mapped over clients and examples with ``torch.func.vmap``. It is traced once per
shape with ``make_fx``, which avoids vmap's Python overhead. A batch's mean loss is computed as a weighted sum over its
examples, so clients with different batch sizes can be stacked.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, cast

import numpy as np
import torch
from torch import Tensor, nn
from torch.func import grad_and_value, vmap
from torch.fx.experimental.proxy_tensor import make_fx
from torch.utils._pytree import tree_flatten, tree_unflatten

from weft.data.partition import Indices
from weft.engine.attributes.attribute_state import AttributeState
from weft.engine.checks.trial_pass import trial_pass
from weft.engine.feed.batches import count_examples
from weft.engine.feed.data_feed import report_once
from weft.engine.model.memory_layout import in_layout_of
from weft.engine.model.precision import full_precision
from weft.engine.optimizers.elementwise_optimizers import is_per_element, unwrapped_step
from weft.errors import TaskError
from weft.patterns.federated.client.client import Client
from weft.patterns.federated.client.control_variates import DriftCorrection
from weft.patterns.federated.client.functional import TOLERANCE, substituted
from weft.patterns.federated.client.personalization import PersonalModels
from weft.patterns.federated.client.traced_graph import Traced, compiled, simplified
from weft.patterns.federated.client.vectorized_batches import ClientGroup, GroupBatches
from weft.patterns.federated.client_selection import ClientSelection
from weft.patterns.federated.client_updates import ClientUpdates, stacked_zeros
from weft.task import Task
from weft.task_support.logged_values import LoggedSums, TaskLog

PROBE_BATCH_SIZE = 32  # the batch size of the preflight check


class TracedLog(TaskLog):
    """A log whose values become outputs of a traced function."""

    def keep(self, value: Tensor) -> Tensor:
        return value.clone()

    def outputs(self, loss: Tensor) -> list[Tensor]:
        zero = torch.zeros_like(loss, dtype=torch.float64)
        return [zero + value for _, value, _ in self.entries]


class StackedValues(NamedTuple):
    """What the task has logged in a vectorized step."""

    names: list[str]
    values: Sequence[Tensor]  # for each name, the clients' means: (clients,)

    def differing(self, row: int, expected: TaskLog, tolerance: float) -> str:
        """Return a name whose value for one client is not the ``expected`` one, or ""."""
        log = TaskLog()
        for name, values in zip(self.names, self.values, strict=True):
            log.add({name: (float(values[row]), 1.0)})
        actual = log.means()
        wanted = expected.means()
        names = actual.keys() ^ wanted.keys()
        if not names:
            names = {n for n in actual if not np.isclose(actual[n], wanted[n], tolerance, tolerance, equal_nan=True)}
        return min(names, default="")


class VectorizedStep:
    """A traced function that computes the gradients and losses of stacked models, each on its own batch."""

    def __init__(self, task: Task, model: nn.Module, params: Iterable[nn.Parameter]) -> None:
        self.task = task
        self.model = model
        self.params = list(params)
        self._traced: dict[tuple[torch.Size, ...], tuple[Traced, list[str]]] = {}

    def __call__(
        self, params: Sequence[Tensor], leaves: Sequence[Tensor], spec: Any, weights: Tensor
    ) -> tuple[Sequence[Tensor], Tensor, StackedValues]:
        """Return the gradients, shaped like ``params``, each client's weighted loss, (clients,), and logged values.

        Args:
            params: The stacked parameters, each (clients, *shape).
            leaves: The flattened batch, each (clients, examples, ...).
            spec: The pytree structure of the batch.
            weights: The weight of each example, (clients, examples).
        """
        key = tuple(t.shape for t in (*params, *leaves))
        if key not in self._traced:
            self._traced[key] = self._trace(spec, [*params, *leaves, weights])
        traced, names = self._traced[key]
        outputs = traced(*params, *leaves, weights)
        losses, *values = outputs[len(params) :]
        return outputs[: len(params)], losses, StackedValues(names, values)

    def _trace(self, spec: Any, given: Sequence[Tensor]) -> tuple[Traced, list[str]]:
        log = TracedLog()

        def one(params: Sequence[Tensor], leaves: Sequence[Tensor], weights: Tensor) -> tuple[Tensor, list[Tensor]]:
            def of_example(*parts: Tensor) -> list[Tensor]:
                batch = tree_unflatten([part[None] for part in parts], spec)
                with substituted(self.model, dict(zip(self.params, params, strict=True))), log.recording(1.0):
                    loss = self.task.loss(self.model, batch)
                return [loss, *log.outputs(loss)]

            loss, *values = ((each * weights).sum() for each in vmap(of_example)(*leaves))
            return loss, values

        def flat(*tensors: Tensor) -> tuple[Tensor, ...]:
            params = tensors[: len(self.params)]
            (*leaves, weights) = tensors[len(self.params) :]
            gradients, (losses, values) = vmap(grad_and_value(one, has_aux=True))(params, leaves, weights)
            return *gradients, losses, *values

        traced = compiled(simplified(make_fx(flat)(*given), given), given)
        return traced, [name for name, _, _ in log.entries]


@full_precision()
def why_not_vectorizable(task: Task, model: nn.Module, batch: Callable[[int], Any]) -> str:
    """Return the reason why this model's clients cannot be vectorized, or "" if they can.

    The check compares the gradients of two stacked models with plain autograd, including on examples that were not used
    for tracing. ``batch(n)`` must return n examples from across the training set.
    """
    params = {n: p for n, p in model.named_parameters() if p.requires_grad}
    leaves, spec = tree_flatten(batch(2 * PROBE_BATCH_SIZE))
    if not all(isinstance(leaf, Tensor) and leaf.dim() and len(leaf) == 2 * PROBE_BATCH_SIZE for leaf in leaves):
        return "a batch does not consist only of tensors with one row per example"
    step = VectorizedStep(task, model, params.values())
    with torch.no_grad():
        twice = [torch.stack([p.detach()] * 2) for p in params.values()]
    try:
        one_by_one = (tree_unflatten([leaf[k : k + 1] for leaf in leaves], spec) for k in range(2 * PROBE_BATCH_SIZE))
        if len({count_examples(task, example) for example in one_by_one}) > 1:
            return "the task's num_examples weights examples unequally"
        for first in (0, PROBE_BATCH_SIZE):
            probe = [leaf[first : first + PROBE_BATCH_SIZE] for leaf in leaves]
            before = AttributeState(task, model)
            with TaskLog().recording(1.0) as log:
                loss = trial_pass(task, model, tree_unflatten(probe, spec), undo=False)
            given: Sequence[Tensor | None] = torch.autograd.grad(loss, list(params.values()), allow_unused=True)
            if changed := before.changed():
                return f"the task's loss modifies state ({changed[0]})"
            with torch.no_grad():
                both = [torch.stack([leaf] * 2) for leaf in probe]
                vectorized, _, logged = step(
                    twice, both, spec, twice[0].new_full((2, PROBE_BATCH_SIZE), 1 / PROBE_BATCH_SIZE)
                )
            if reason := _gradient_mismatch(vectorized, given):
                return reason
            if name := logged.differing(0, log, TOLERANCE.get(loss.dtype, 1e-2)):
                return f"the logged value {name!r} is not a mean over the examples"
    except Exception as error:  # the task's code can raise anything under vmap
        cause = f"{type(error).__name__}: {''.join(str(error).splitlines()[:1])[:200]}"
        return f"the task's loss cannot be computed per example ({cause})"
    return ""


def _gradient_mismatch(vectorized: Sequence[Tensor], expected: Sequence[Tensor | None]) -> str:
    """Return why the vectorized gradients differ from those of plain autograd, or "" if they agree."""
    for gradient, alone in zip(vectorized, expected, strict=True):
        if alone is None:  # vmap would give it a zero gradient, so weight decay or momentum would change it
            return "a parameter is not used by the task's loss"
        if float((gradient - alone).abs().max()) > TOLERANCE.get(alone.dtype, 1e-2) * float(alone.abs().max()):
            return "the task's loss is not the mean of per-example losses"
    return ""


class VectorizedClients:
    """A faster equivalent of ``SequentialClients``, which stacks as many clients as fit in the memory budget."""

    def __init__(
        self,
        clients: Sequence[Client],
        selection: ClientSelection,
        personal_layers: PersonalModels | None,
        corrections: DriftCorrection | None,
    ) -> None:
        training = clients[0].training
        self.upload = clients[0].upload
        self.training = training
        self.global_model = training.global_model
        self.selection = selection
        self.personal_layers = personal_layers
        self.corrections = corrections
        group_size = selection.pattern.max_stacked_clients(selection.ctx.facts)
        self.batches = GroupBatches(training, selection, [client.examples for client in clients], group_size)
        self.step = VectorizedStep(training.task, training.model, self.global_model.named.values())
        self.step_optimizer = unwrapped_step(training.optimizer)
        places = {id(p): k for k, p in enumerate(self.global_model.params)}
        self.groups = [[places[id(p)] for p in group["params"]] for group in training.optimizer.param_groups]
        self.rows, self.values = stacked_zeros(self.global_model.start, group_size, self.global_model.separate)
        self.inputs: dict[int, list[Tensor]] = {}  # views of the first n clients' values, by n
        self.first: dict[int, list[nn.Parameter]] = {}  # the same views as parameters for the optimizer

    def replies(self, clients: Sequence[int]) -> Iterator[ClientUpdates]:
        """Train the clients in vectorized groups, and yield the updates of each group.

        All groups use the same memory, so the updates are only valid until the iterator advances.
        """
        left = len(clients)
        while left:
            cohort = self.batches.next()
            left -= len(cohort.clients)
            yield self.upload.send(self._train(cohort), self.selection.number)

    def _train(self, cohort: ClientGroup) -> ClientUpdates:
        """Train one group of clients. Clients that finish early stay unchanged while the others continue."""
        batches = self.batches
        corrections = self.corrections
        clients = cohort.clients
        request = self.selection.request(clients[0])
        others = {row: values for row, client in enumerate(clients) if (values := self._own_start(client)) is not None}
        start_rows, start_values = self._start(others)
        torch._foreach_copy_(self.rows, start_rows)
        if corrections is not None:
            corrections.start_clients(clients)

        # Take the local steps of all clients together.
        active = 0
        computed = 0
        stepped = list[nn.Parameter]()
        step_losses = list[Tensor]()  # the per-client losses of each step
        step_values = list[StackedValues]()
        active_by_step = np.searchsorted(-np.asarray(cohort.steps), -np.arange(cohort.steps[0])).tolist()
        for number, now in enumerate(active_by_step):
            if now != active:
                stepped = self._attach_optimizer(stepped, now)
                active = now
                computed = self._padded_size(now)  # padded with unused rows, so that few sizes need tracing
                if computed not in self.inputs:
                    self.inputs[computed] = [value[:computed] for value in self.values]
            batch, spec, weights = batches.batch(cohort.begin + number, computed)
            gradients, losses, logged = self.step(self.inputs[computed], batch, spec, weights)
            for p, gradient, start in zip(stepped, gradients, start_values, strict=True):
                p.grad = gradient if computed == active else gradient[:active]
                if self.global_model.separate:  # the optimizer is fused, and the traced graph may transpose a gradient
                    p.grad = in_layout_of(p.grad, p)
                if request.pull:  # before the correction, because SCAFFOLD's control variates include this term
                    p.grad.add_(p - start[:active], alpha=request.pull)
            if corrections is not None:
                corrections.correct([cast(Tensor, p.grad) for p in stepped])
            if number == 0 and request.round & (request.round + 1) == 0:
                rows = self._first_batches(cohort, active, skipped=others)
                self._check(rows, losses, logged)
            self.step_optimizer()
            step_losses.append(losses[:active])
            step_values.append(logged)
        self.training.reset_optimizer(request)
        self._detach_optimizer(stepped)

        # Collect each client's update, loss and logged values.
        counts = batches.counts[cohort.begin : cohort.begin + len(active_by_step), : len(clients)]
        sums = self._loss_sums(step_losses, active_by_step, counts)
        torch._foreach_sub_(self.rows, start_rows)
        flat = self.rows
        updates = self.values
        if len(clients) < len(updates[0]):
            flat = [t[: len(clients)] for t in flat]
            updates = [t[: len(clients)] for t in updates]
        means = (sums / counts.sum(0)).tolist()
        by_client = self._logged_by_client(clients, step_values, active_by_step, counts)
        return ClientUpdates(clients, means, updates, [1.0] * len(clients), flat, by_client)

    def _first_batches(self, cohort: ClientGroup, active: int, skipped: Container[int]) -> dict[int, Any]:
        """Return the example indices of the group's first step, for each active row that is not ``skipped``."""
        counts = self.batches.counts[cohort.begin].tolist()
        return {k: self.batches.indices[cohort.begin, k, : counts[k]] for k in range(active) if k not in skipped}

    @staticmethod
    def _loss_sums(
        step_losses: list[Tensor], active_by_step: Sequence[int], counts: np.ndarray[Any, Any]
    ) -> np.ndarray[Any, Any]:
        """Sum each client's losses over its steps, weighted by ``counts``, the batch sizes by step and client."""
        sums = np.zeros(counts.shape[1])
        at = 0
        losses_of_all = torch.cat(step_losses).double().cpu().numpy()
        for now, count in zip(active_by_step, counts, strict=True):
            sums[:now] += losses_of_all[at : at + now] * count[:now]
            at += now
        return sums

    def _logged_by_client(
        self,
        clients: Sequence[int],
        steps: Sequence[StackedValues],
        active: Sequence[int],
        counts: np.ndarray[Any, Any],
    ) -> dict[int, LoggedSums]:
        """Add up the steps' values, given each step's ``active`` clients and its batch sizes, (steps, clients)."""
        tensors = [values[:now] for step, now in zip(steps, active, strict=True) for values in step.values]
        if not tensors:
            return {}
        fetched = iter(torch.cat(tensors).cpu().split([len(tensor) for tensor in tensors]))
        sums = defaultdict[str, Any](lambda: np.zeros((len(clients), 2)))
        for step, now, shares in zip(steps, active, counts / counts.sum(0), strict=True):
            for name in step.names:
                sums[name][:now, 0] += shares[:now] * next(fetched).numpy()
                sums[name][:now, 1] += shares[:now]
        return {client: {name: tuple(sums[name][row].tolist()) for name in sums} for row, client in enumerate(clients)}

    def _own_start(self, client: int) -> list[Tensor] | None:
        """Return the client's starting parameters, or None if it starts from this round's global model."""
        personal = {} if self.personal_layers is None else self.personal_layers.by_index(client)
        if not personal and client not in self.global_model.stale_versions:
            return None
        return [personal.get(place, value) for place, value in enumerate(self.global_model.start_of(client))]

    def _start(self, others: Mapping[int, Sequence[Tensor]]) -> tuple[list[Tensor], list[Tensor]]:
        """Return the clients' starting parameters, both as flat buffers and as one stacked view per parameter.

        ``others`` holds, by row, the parameters of the clients that do not start from the global model. If there are no
        such clients, the returned tensors have a single row, which broadcasts to all clients.
        """
        global_model = self.global_model
        if not others:
            return global_model.start_flat, [t[None] for t in global_model.start]
        rows, values = stacked_zeros(global_model.start, len(self.values[0]), global_model.separate)
        torch._foreach_copy_(rows, global_model.start_flat)
        for row, start in others.items():
            torch._foreach_copy_([t[row] for t in values], list(start))
        return rows, values

    def _check(self, drawn: Mapping[int, Indices], losses: Tensor, logged: StackedValues) -> None:
        """Raise TaskError if a client's vectorized loss differs from ``task.loss`` on the same batch.

        ``drawn`` maps each row of ``losses`` to the example indices of that client's batch. The check is repeated in
        rounds 1, 2, 4, 8, ..., because the two losses may differ only on some batches.
        """
        task = self.training.task
        dtype = self.global_model.start[0].dtype
        # These losses come from training, where a GPU may use TF32. That is as precise as float16.
        tolerance = TOLERANCE.get(torch.float16 if losses.is_cuda and dtype is torch.float32 else dtype, 1e-2)
        for row, indices in drawn.items():
            loss = float(losses[row])
            with TaskLog().recording(1.0) as log:
                alone = float(task.loss(self.training.model, self.training.load(indices)))
            if abs(alone - loss) > tolerance * (abs(alone) + 1):
                raise TaskError(
                    f"{type(task).__name__}.loss is {alone:.6g} on a client's batch, but the mean of its per-example "
                    f"losses is {loss:.6g}. Vectorized training requires them to be equal. Use -o stack=off."
                )
            name = logged.differing(row, log, tolerance)
            if name and not self.selection.pattern.privacy:
                report_once(
                    self.selection.ctx,
                    f"The logged value {name!r} may be wrong. Vectorized clients trace the loss once, for single "
                    "examples, but a client's whole batch gave another result. Use -o stack=off.",
                    page="federated",
                )

    def _padded_size(self, active: int) -> int:
        """Return the number of rows to compute for ``active`` clients.

        The full stack size is halved as long as the clients still fit, so that only a few sizes need tracing.
        """
        size = len(self.values[0])
        while size // 2 >= active:
            size //= 2
        return size

    def _attach_optimizer(self, before: Sequence[nn.Parameter], active: int) -> list[nn.Parameter]:
        """Point the optimizer at the first ``active`` clients' parameters, and slice its state to match."""
        optimizer = self.training.optimizer
        if active not in self.first:
            self.first[active] = [nn.Parameter(value[:active]) for value in self.values]
        stepped = self.first[active]
        for old, new in zip(before, stepped, strict=False):
            old.grad = None
            if old in optimizer.state:
                state = optimizer.state.pop(old)
                optimizer.state[new] = {k: v[:active] if is_per_element(k, v) else v for k, v in state.items()}
        for group, places in zip(optimizer.param_groups, self.groups, strict=True):
            group["params"] = [stepped[k] for k in places]
        return stepped

    def _detach_optimizer(self, stepped: Sequence[nn.Parameter]) -> None:
        for p in stepped:
            p.grad = None
        for group, places in zip(self.training.optimizer.param_groups, self.groups, strict=True):
            group["params"] = [self.global_model.params[k] for k in places]
