"""What corrects how clients drift apart: SCAFFOLD's control variates, and FedDyn's gradients. Each client keeps some of it from round to round."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence

import torch
from torch import Tensor, nn

from weft.comm.link import Link
from weft.patterns.federated.client_state import ClientState
from weft.patterns.federated.pattern import Federated
from weft.patterns.training.flat_buffers import FlatBuffers


class Corrections(ABC):
    """What each client keeps, and the server for all, to correct the gradients of local training."""

    def __init__(self, params: Mapping[str, nn.Parameter], link: Link) -> None:
        self.names = list(params)
        self.server, self.none = ([torch.zeros_like(p) for p in params.values()] for _ in range(2))
        self.kept = ClientState(params)
        self.sums = FlatBuffers(
            params, link
        )  # over the clients of this worker; after the exchange, over all of the round
        self.rows: dict[int, int] = {}  # of the clients that are now trained, in ``before``
        self.before: list[Tensor] = []  # what each of these has kept, (clients, *shape)

    def start_round(self) -> None:
        torch._foreach_zero_(self.sums.buffers)

    def start_clients(self, clients: Sequence[int]) -> None:
        """Prepare for these clients, which are trained next, side by side."""
        self.rows = {client: row for row, client in enumerate(clients)}
        kept = [self.kept.get(client, self.none) for client in clients]
        self.before = [torch.stack(each) for each in zip(*kept, strict=True)]

    @abstractmethod
    def correct(self, gradients: list[Tensor]) -> None:
        """Correct the gradients of one step, (clients, *shape), of the first of these clients."""

    @abstractmethod
    def end_client(self, client: int, updates: list[Tensor]) -> None:
        """Keep what will correct this client in later rounds. Only clients whose update counts come here."""

    @abstractmethod
    def update_server(self, clients: int, gradient: list[Tensor]) -> None:
        """After the exchange, update what the server keeps, and correct the ``gradient`` by which it will step.

        ``clients`` is the number of all clients, including those that took no part.
        """

    def named(self, tensors: Sequence[Tensor]) -> dict[str, Tensor]:
        return dict(zip(self.names, tensors, strict=True))

    def load(self, server: Mapping[str, Tensor]) -> None:
        torch._foreach_copy_(self.server, [server[name] for name in self.names])


def make_corrections(pattern: Federated, params: Mapping[str, nn.Parameter], link: Link) -> Corrections | None:
    """Make the corrections that the pattern's options ask for, if any."""
    if pattern.control:
        return Scaffold(params, link)
    return Dynamic(params, link, pattern.dynamic) if pattern.dynamic else None


class Scaffold(Corrections):
    """Control variates (Karimireddy et al. 2020). A client's next one is the mean of its gradients on the way, which is the paper's option II where it steps by SGD,
    and holds for other optimizers, too."""

    def __init__(self, params: Mapping[str, nn.Parameter], link: Link) -> None:
        super().__init__(params, link)
        self.seen: list[Tensor] = []  # gradients so far, in sum
        self.steps: list[int] = []

    def start_clients(self, clients: Sequence[int]) -> None:
        super().start_clients(clients)
        self.seen, self.steps = [torch.zeros_like(t) for t in self.before], [0] * len(clients)

    def correct(self, gradients: list[Tensor]) -> None:
        rows = len(gradients[0])
        torch._foreach_add_([seen[:rows] for seen in self.seen], gradients)
        for row in range(rows):
            self.steps[row] += 1
        torch._foreach_add_(gradients, self.server)
        torch._foreach_sub_(gradients, [before[:rows] for before in self.before])

    def end_client(self, client: int, updates: list[Tensor]) -> None:
        row, sums = self.rows[client], list(self.sums.views.values())
        new = [seen[row] / self.steps[row] for seen in self.seen]
        torch._foreach_add_(sums, new)
        torch._foreach_sub_(sums, [before[row] for before in self.before])
        self.kept.put(client, new)

    def update_server(self, clients: int, gradient: list[Tensor]) -> None:
        torch._foreach_add_(self.server, list(self.sums.views.values()), alpha=1 / clients)


class Dynamic(Corrections):
    """FedDyn (Acar et al. 2021, arXiv 2111.04263): beside the pull of strength ``alpha`` to where the round began, each client is corrected by the gradient at which it ended
    last, and the server goes on along the sum of all ways so far. So clients that each come to their optimum come to the common one."""

    def __init__(self, params: Mapping[str, nn.Parameter], link: Link, alpha: float) -> None:
        super().__init__(params, link)
        self.alpha = alpha

    def correct(self, gradients: list[Tensor]) -> None:
        torch._foreach_sub_(gradients, [before[: len(gradients[0])] for before in self.before])

    def end_client(self, client: int, updates: list[Tensor]) -> None:
        torch._foreach_add_(list(self.sums.views.values()), updates)
        before = [before[self.rows[client]] for before in self.before]
        self.kept.put(client, torch._foreach_sub(before, torch._foreach_mul(updates, self.alpha)))

    def update_server(self, clients: int, gradient: list[Tensor]) -> None:
        torch._foreach_sub_(self.server, torch._foreach_mul(list(self.sums.views.values()), self.alpha / clients))
        torch._foreach_add_(gradient, self.server, alpha=1 / self.alpha)
