"""On-demand fetching of sparse embedding rows from the servers."""

from __future__ import annotations

from functools import partial
from typing import Any, cast

import torch
from torch import nn

from weft.engine.update import SparseEntry, Update
from weft.errors import TaskError
from weft.patterns.parameter_server.server_connection import ServerConnection
from weft.patterns.parameter_server.tensor_layout import IndexedRows
from weft.patterns.parameter_server.worker_model import WorkerReplica


class EmbeddingLookup:
    """Forward pre-hooks that fetch only the embedding rows that a module is about to look up.

    The task must read a sparse table through ``nn.Embedding`` or ``nn.EmbeddingBag``. If a row that was never looked up
    gets a gradient, ``rows`` raises TaskError.
    """

    def __init__(self, replica: WorkerReplica, connection: ServerConnection) -> None:
        self.replica = replica
        self.connection = connection
        self.version = 0
        self.indices = {  # by parameter: (server, table index, start row, stop row)
            name: [
                (server, k, table.piece.start, table.piece.stop)
                for server, layout in enumerate(connection.layouts)
                for k, table in enumerate(layout.tables)
                if table.piece.name == name
            ]
            for name in replica.sparse
        }
        names = {id(replica.params[name]): name for name in replica.sparse}
        self.seen: dict[str, torch.Tensor] = {}  # the rows that were fetched for the current order
        for module in replica.model.modules():
            if isinstance(module, nn.Embedding | nn.EmbeddingBag) and id(module.weight) in names:
                if module.max_norm is not None:
                    raise TaskError(
                        f"Sparse embedding {names[id(module.weight)]!r} has max_norm={module.max_norm}, which "
                        "renormalizes rows in place on the worker. The parameter servers store those rows and would "
                        "not see the change. Remove max_norm."
                    )
                module.register_forward_pre_hook(partial(self._before, names[id(module.weight)]), with_kwargs=True)

    def begin(self, version: int) -> None:
        self.version = version
        self.seen = {name: torch.empty(0, dtype=torch.long, device="cpu") for name in self.replica.sparse}

    @torch.no_grad()
    def _before(self, name: str, module: nn.Module, args: tuple[Any, ...], named: dict[str, Any]) -> None:
        rows = (args[0] if args else named["input"]).reshape(-1).unique().long().cpu()
        # A recomputed block must read the values of its forward pass, even if the servers have newer ones.
        rows = rows[~torch.isin(rows, self.seen[name])]
        self.seen[name] = torch.cat([self.seen[name], rows])
        table = self.replica.params[name]
        for server, k, start, stop in self.indices[name]:
            shard_rows = rows[(rows >= start) & (rows < stop)]
            if len(shard_rows):
                values = self.connection.pull_rows(server, k, shard_rows - start, self.version)
                table[shard_rows] = values.view(-1, *table.shape[1:]).to(table.device)

    def sparse_gradients(self, update: Update) -> list[list[IndexedRows]]:
        """Split the sparse gradients by server and table."""
        result: list[list[IndexedRows]] = [[] for _ in self.connection.layouts]
        entries = {name: cast(SparseEntry, update.entries[name]) for name in self.indices}
        on_host = {name: (entry.indices.cpu(), entry.values.cpu()) for name, entry in entries.items()}
        for server, layout in enumerate(self.connection.layouts):
            for table in layout.tables:
                name, start, stop = table.piece
                indices, values = on_host[name]
                if not torch.isin(indices, self.seen[name]).all():
                    raise TaskError(
                        f"{type(self.replica.task).__name__} uses rows of {name!r} that no nn.Embedding looked up, so "
                        "they were not fetched from the parameter server. Read the table through its module, or make "
                        "it dense (sparse=False)."
                    )
                in_shard = (indices >= start) & (indices < stop)
                result[server].append(IndexedRows(indices[in_shard] - start, values[in_shard].reshape(-1, table.width)))
        return result
