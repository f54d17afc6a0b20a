"""Client drift corrections that persist across rounds: SCAFFOLD's control variates and FedDyn's gradients."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence

import torch
from torch import Tensor, nn

from weft.comm.float16 import sum_dtype, widened
from weft.comm.link import Link
from weft.engine.gradients.flat_buffers import FlatBuffers
from weft.patterns.federated.client_state import ClientState
from weft.patterns.federated.pattern import Federated


class DriftCorrection(ABC):
    """Base class for methods that correct local gradients, so that clients do not drift away from the global model."""

    def __init__(self, params: Mapping[str, nn.Parameter], link: Link) -> None:
        self.names = list(params)
        self.server, self.zeros = ([torch.zeros_like(p) for p in params.values()] for _ in range(2))
        self.client_state = ClientState(params)
        # Sums over this worker's clients. After the exchange, they cover all clients of the round.
        self.sums = FlatBuffers({name: p.to(sum_dtype(p)) for name, p in params.items()}, link)
        self.rows: dict[int, int] = {}  # the row in ``before`` of each client that is being trained
        self.before: list[Tensor] = []  # the stored state of those clients, (clients, *shape)

    def start_round(self) -> None:
        torch._foreach_zero_(self.sums.buffers)

    def start_clients(self, clients: Sequence[int]) -> None:
        """Load the stored corrections of ``clients`` before they are trained as one group."""
        self.rows = {client: row for row, client in enumerate(clients)}
        kept = [self.client_state.get(client, self.zeros) for client in clients]
        self.before = [torch.stack(each) for each in zip(*kept, strict=True)]

    @abstractmethod
    def correct(self, gradients: list[Tensor]) -> None:
        """Correct the gradients of one local step in place.

        Each tensor has shape (k, *shape), with one row for each of the first k clients passed to ``start_clients``.
        """

    @abstractmethod
    def end_client(self, client: int, updates: list[Tensor]) -> None:
        """Store the client's correction for later rounds. Only called if the server accepted the client's update."""

    @abstractmethod
    def update_server(self, clients: int, gradient: list[Tensor]) -> None:
        """Update the server's state after the exchange, and correct the server's ``gradient`` in place.

        ``clients`` is the total number of clients, including those that did not take part in the round.
        """

    def named(self, tensors: Sequence[Tensor]) -> dict[str, Tensor]:
        return dict(zip(self.names, tensors, strict=True))

    def load(self, server: Mapping[str, Tensor]) -> None:
        torch._foreach_copy_(self.server, [server[name] for name in self.names])


def make_corrections(pattern: Federated, params: Mapping[str, nn.Parameter], link: Link) -> DriftCorrection | None:
    """Create the drift correction that the pattern's options select, or return None."""
    if pattern.control:
        return Scaffold(params, link)
    return FedDyn(params, link, pattern.dynamic) if pattern.dynamic else None


class Scaffold(DriftCorrection):
    """SCAFFOLD control variates (Karimireddy et al. 2020).

    A client's new control variate is the mean of its gradients during the round. This equals the paper's option II for
    SGD, and also works for other optimizers.
    """

    def __init__(self, params: Mapping[str, nn.Parameter], link: Link) -> None:
        super().__init__(params, link)
        self.gradient_sums: list[Tensor] = []  # the sum of each client's gradients so far
        self.steps: list[int] = []

    def start_clients(self, clients: Sequence[int]) -> None:
        super().start_clients(clients)
        self.gradient_sums = [torch.zeros_like(t, dtype=sum_dtype(t)) for t in self.before]
        self.steps = [0] * len(clients)

    def correct(self, gradients: list[Tensor]) -> None:
        rows = len(gradients[0])
        torch._foreach_add_([gradient_sums[:rows] for gradient_sums in self.gradient_sums], gradients)
        for row in range(rows):
            self.steps[row] += 1
        with widened(gradients) as sums:
            torch._foreach_add_(sums, self.server)
            torch._foreach_sub_(sums, [before[:rows] for before in self.before])

    def end_client(self, client: int, updates: list[Tensor]) -> None:
        row = self.rows[client]
        sums = list(self.sums.views.values())
        new = [(total[row] / self.steps[row]).to(like) for total, like in zip(self.gradient_sums, self.zeros)]
        torch._foreach_add_(sums, new)
        torch._foreach_sub_(sums, [before[row] for before in self.before])
        self.client_state.put(client, new)

    def update_server(self, clients: int, gradient: list[Tensor]) -> None:
        torch._foreach_add_(self.server, list(self.sums.views.values()), alpha=1 / clients)


class FedDyn(DriftCorrection):
    """FedDyn dynamic regularization (Acar et al. 2021, arXiv 2111.04263).

    In addition to a proximal term of strength ``alpha``, each client subtracts the gradient at the end of its previous
    round. The server adds the accumulated client updates to its step. As a result, clients that converge locally
    converge to the global optimum.
    """

    def __init__(self, params: Mapping[str, nn.Parameter], link: Link, alpha: float) -> None:
        super().__init__(params, link)
        self.alpha = alpha

    def correct(self, gradients: list[Tensor]) -> None:
        torch._foreach_sub_(gradients, [before[: len(gradients[0])] for before in self.before])

    def end_client(self, client: int, updates: list[Tensor]) -> None:
        torch._foreach_add_(list(self.sums.views.values()), updates)
        before = [before[self.rows[client]] for before in self.before]
        self.client_state.put(client, torch._foreach_sub(before, torch._foreach_mul(updates, self.alpha)))

    def update_server(self, clients: int, gradient: list[Tensor]) -> None:
        torch._foreach_sub_(self.server, torch._foreach_mul(list(self.sums.views.values()), self.alpha / clients))
        torch._foreach_add_(gradient, self.server, alpha=1 / self.alpha)
