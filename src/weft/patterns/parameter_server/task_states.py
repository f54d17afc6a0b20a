"""The workers' task states and attributes, which the coordinator collects for a checkpoint."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import msgspec
import safetensors.torch

from weft.config import COMMON_PART
from weft.engine.attributes.lost_state import DIGESTS
from weft.engine.attributes.worker_attributes import ATTRIBUTES, DIFFERING, differences, digests_of
from weft.engine.context import Context
from weft.engine.facts import ModelFacts
from weft.engine.state.task_hooks import OWNERS, TASK_STATE, digest_of, owners_of, state_part
from weft.errors import CommError
from weft.patterns.parameter_server import messages as m
from weft.resilience.checkpoint.state import decode, encode
from weft.resilience.state_broadcast import to_safetensors
from weft.utils.manual_pages import with_page


def max_state_bytes(model: ModelFacts) -> int:
    return 4 * model.param_bytes + (1 << 30)


def pack_state(ctx: Context, entry: Any) -> bytes:
    tree, tensors = encode(TASK_STATE, entry)
    data = to_safetensors(tensors)
    packed = msgspec.msgpack.encode([msgspec.json.encode(tree), data])
    limit = max_state_bytes(ctx.facts.model)
    if len(packed) <= limit:
        return packed
    text = f"The task's state exceeds the {limit:,} bytes that a server accepts, so a resumed run resets it."
    warning = f"{text} Make it smaller, or use --pattern allreduce."
    ctx.emit("warning", text=with_page(warning, "parameter_server"), once=True)
    return pack_state(ctx, {TASK_STATE: {}, ATTRIBUTES: {}})


class TaskStates:
    """Asks each worker for its state once per checkpoint."""

    def __init__(self) -> None:
        self.begin(None)

    def begin(self, version: int | None) -> None:
        """Start collecting the states after ``version`` updates. None stops it."""
        self.version = version
        self.asked: set[int] = set()
        self.received: dict[int, Any] = {}

    def take(self, worker: int) -> bool:
        """Return True if ``worker`` must be asked now."""
        if self.version is None or worker in self.asked:
            return False
        self.asked.add(worker)
        return True

    def on_state(self, peer: int, message: m.TaskState, payload: Sequence[memoryview]) -> None:
        if message.version != self.version:
            return
        try:
            tree, data = msgspec.msgpack.decode(payload[0], type=tuple[bytes, bytes])
            self.received[peer] = decode(msgspec.json.decode(tree), safetensors.torch.load(data))
        except Exception as error:
            raise CommError(f"Worker {peer} sent a task state that cannot be decoded: {error}", (peer,)) from error

    @property
    def has_attributes(self) -> bool:
        return any(part[ATTRIBUTES] for part in self.received.values())

    def add_to(self, parts: dict[str, Any], workers: int) -> None:
        """Complete a checkpoint. A worker that has not answered gets the state of the first one that has."""
        first = self.received[min(self.received)]
        states = [self.received.get(rank, first) for rank in range(workers)]
        common = parts[COMMON_PART]
        if DIGESTS in first:
            common[DIGESTS] = first[DIGESTS]

        common[OWNERS] = owners_of([digest_of(each[TASK_STATE]) for each in states])
        for owner in set(common[OWNERS]):
            parts.setdefault(state_part(owner), {})[TASK_STATE] = states[owner][TASK_STATE]

        common[ATTRIBUTES] |= first[ATTRIBUTES]  # the servers have added those of the optimizer
        common[DIFFERING] = []
        digests = digests_of(first[ATTRIBUTES])
        for rank, each in enumerate(states):
            if own := differences(each[ATTRIBUTES], digests):
                parts.setdefault(state_part(rank), {})[ATTRIBUTES] = own
                common[DIFFERING].append(rank)
        self.begin(None)
