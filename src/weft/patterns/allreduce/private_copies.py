"""Copy-on-write for parameters in shared memory, so that a task's write is applied once and not once per worker."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor

from weft.comm.link import Link, all_gather_object
from weft.engine.inspection.fingerprints import checksum
from weft.engine.model.parameter_writes import GETS_DATA, count_references, hooking_writes
from weft.engine.model.self_assignments import GET_DATA, SET_DATA
from weft.errors import TaskError


class PrivateCopies:
    """Gives this worker its own copy of each shared parameter that the task may write to, for the rest of the run.

    The optimizer still updates the shared memory. So a changed copy is published before that, and refreshed afterward.

    Args:
        params: The parameters, which must be in shared memory.
        who: The task's name, for error messages.
    """

    def __init__(self, params: Mapping[str, Tensor], link: Link, who: str) -> None:
        self.params = params
        self.link = link
        self.who = who
        self._names = {id(p): name for name, p in params.items()}
        self._shared = {name: GET_DATA(p) for name, p in params.items()}
        self._private: dict[str, Tensor] = {}
        #: The optimizer writes through tensors with their own version counters, so it leaves these unchanged.
        self._versions = {name: p._version for name, p in params.items()}
        self._references: dict[str, int] = {}  # to each parameter, before the step
        self._used: dict[str, Tensor] = {}  # the copies that were made after this step's graph had used the original
        self._changed: list[str] = []
        self._hooks = ExitStack()
        self._hooks.enter_context(hooking_writes(params.values(), self._on_access))

    def close(self) -> None:
        self._hooks.close()

    def begin_step(self) -> None:
        self._references = {name: count_references(p) for name, p in self.params.items()}
        self._used = {}

    def _on_access(self, p: Tensor, kind: str, run: Callable[[], Any]) -> Any:
        name = self._names[id(p)]
        with torch._C.DisableTorchFunction(), torch.inference_mode(False):
            if name in self._private or p._version != self._versions[name]:  # ``check`` reports the latter
                is_used = False
            else:
                is_used = name in self._references and count_references(p) > self._references[name]
                SET_DATA(p, p.detach().clone())
                self._private[name] = p
        result = run()
        if is_used and kind == GETS_DATA:
            self._used[name] = result
        return result

    def check(self, method: str) -> None:
        """Raise TaskError if ``method`` of the task has written to the shared memory itself."""
        for name, p in self.params.items():
            if p._version != self._versions[name] and name not in self._private:
                raise self._error(
                    f"{method} wrote to parameter {name!r} through a view, such as p.detach()",
                    "All workers on this host share that memory, so each would apply the write to it",
                )

    def find_changes(self) -> bool:
        """Return True if the task has changed a copy since the last update. Call this after the passes."""
        self.check("loss")
        self._changed = [name for name, p in self._private.items() if not torch.equal(p, self._shared[name])]
        for name in self._used.keys() & self._changed:
            if self._used[name]._version:
                raise self._error(
                    f"loss wrote to parameter {name!r} through p.data after it had used it",
                    "All workers on this host share the memory that it had used, so the gradients would miss the write",
                )
        return bool(self._changed)

    @torch.no_grad()
    def publish(self) -> None:
        """Write the changed copies to the shared memory. All workers call this together, after their passes."""
        by_rank = all_gather_object(self.link, {name: checksum(self._private[name]) for name in self._changed})
        for name in sorted(set().union(*by_rank)):
            writers = [rank for rank, checksums in enumerate(by_rank) if name in checksums]
            if len({by_rank[rank][name] for rank in writers}) > 1:
                raise TaskError(
                    f"{self.who} wrote different values to parameter {name!r} on different workers, but they train one "
                    "model. Write values that do not depend on the local batch, or move the write to "
                    "after_update(model), where all workers get the same random numbers."
                )
            if self.link.rank == writers[0]:
                self._shared[name].copy_(self._private[name])
        self.link.barrier()

    def refresh(self) -> None:
        """Copy the updated values into this worker's copies."""
        for name, p in self._private.items():
            GET_DATA(p).copy_(self._shared[name])

    def _error(self, what: str, why: str) -> TaskError:
        return TaskError(f"{self.who}.{what}. {why}. Use -o shared_step=off, or move the write to after_update(model).")
