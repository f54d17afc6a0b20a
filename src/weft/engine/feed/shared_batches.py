"""Keeps the batches equal on the ranks that split one model, such as the stages of a pipeline.

Each of them loads the batch itself, which needs no communication. If a comparison shows that their batches differ, the
first rank loads all further batches and sends them to the others.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from weft.comm.link import Link, all_gather_object, uncounted
from weft.data.sampler import Draw
from weft.engine.context import Context
from weft.engine.inspection.fingerprints import fingerprint, sample_of
from weft.engine.inspection.object_parts import PLAIN
from weft.engine.model.batch_placement import BatchPlacer, placeable_fields, replace_fields, tensors_in
from weft.resilience.state_broadcast import broadcast_state
from weft.task_support.batch_size import recorded_examples
from weft.verification import Check

REMEDY = "Seed the dataset's own generators, and do not let it depend on the rank, the process or the time."


class SharedBatches:
    """All ranks that share a local batch must call the methods together.

    Args:
        links: One link for each axis along which the batch is shared.
    """

    def __init__(self, ctx: Context, links: Sequence[Link] = ()) -> None:
        self._ctx = ctx
        self._links = [link for link in links if link.world > 1]
        self.is_first = all(link.rank == 0 for link in self._links)
        self.is_sending = False
        self._own: Any = None  # a batch of this rank, which provides the container types for the received ones

    def draw(self, draw: Draw) -> Draw:
        """Return the draw to train on. Streams that differ may also end their epochs at different steps."""
        if not self.is_sending:
            return draw
        sent = self._broadcast(draw._replace(indices=draw.indices.tolist())._asdict())
        return Draw(**sent)._replace(indices=np.array(sent["indices"], np.int64))

    def load(self, load: Callable[[], tuple[Any, float]], step: int, is_due: bool) -> tuple[Any, float]:
        """Return the first rank's result of ``load``, which is a micro-batch and its weight."""
        if self.is_sending and not self.is_first:
            return self._receive()
        batch, weight = load()
        if self._links and is_due and not self.is_sending:
            self._compare(batch, step)
        if not self.is_sending:
            return batch, weight
        if not self.is_first:
            return self._receive()
        sent = {
            "contents": contents_of(batch),
            "weight": weight,
            "examples": recorded_examples(batch),
            "digest": digest_of(batch),
        }
        self._broadcast(sent)
        return batch, weight

    def _compare(self, batch: Any, step: int) -> None:
        digests = {digest_of(batch)}
        for link in self._links:
            with uncounted(link):
                digests = set().union(*all_gather_object(link, sorted(digests)))
        if digests == {""}:
            self._ctx.verifier.skipped(
                Check.SHARED_BATCHES, "The batches contain sparse or nested tensors, or unreadable objects."
            )
            return
        if len(digests) == 1:
            self._ctx.verifier.passed(Check.SHARED_BATCHES)
            return
        self.is_sending = True
        self._own = batch
        self._place = BatchPlacer(self._ctx.device, self._ctx.facts.model.casting)
        self._ctx.verifier.repaired(
            Check.SHARED_BATCHES,
            f"The workers that split the model loaded different batches for step {step}. From that step on, one of "
            f"them loads each batch and sends it to the others. {REMEDY}",
        )

    def _receive(self) -> tuple[Any, float]:
        sent = self._broadcast({})
        batch = with_contents(self._own, sent["contents"])
        if digest_of(batch) != sent["digest"]:
            self._ctx.verifier.mismatch(
                Check.SHARED_BATCHES,
                "The workers that split the model load different batches, which hold objects that Weft cannot send "
                f"from one to the others. {REMEDY}",
            )
        return self._place(batch, sent["examples"]), sent["weight"]

    def _broadcast(self, state: dict[str, Any]) -> dict[str, Any]:
        for number, link in enumerate(self._links):
            if all(later.rank == 0 for later in self._links[number + 1 :]):
                state = broadcast_state(link, 0, None if link.rank else state)
        return state


def digest_of(batch: Any) -> str:
    """Return a fingerprint of a batch, or "" if its elements cannot be read one by one."""
    try:
        if any(tensor.layout != torch.strided or tensor.is_nested for _, tensor in tensors_in(batch)):
            return ""
        return fingerprint(batch, default=lambda other: placeable_fields(other) or repr(sample_of(other)))[:16]
    except Exception:  # a batch may hold any object
        return ""


def contents_of(value: Any) -> Any:
    """Return the tensors and plain values of a batch, in lists and dicts."""
    if isinstance(value, (Tensor, *PLAIN)):
        return value
    if isinstance(value, np.ndarray) and value.dtype.kind in "biuf":
        return torch.from_numpy(value.copy())
    if isinstance(value, list | tuple):
        return list(map(contents_of, value))
    return {key: contents_of(part) for key, part in placeable_fields(value).items()}


def with_contents(like: Any, contents: Any) -> Any:
    """Undo ``contents_of``, with the container types of the batch ``like``."""
    if isinstance(like, np.ndarray) and isinstance(contents, Tensor):
        return contents.numpy()
    if isinstance(like, list | tuple) and isinstance(contents, list) and like:
        parts = [with_contents(like[k % len(like)], part) for k, part in enumerate(contents)]
        return getattr(like, "_make", type(like))(parts)
    if isinstance(contents, dict) and like is not None:
        like_fields = placeable_fields(like)
        parts_by_key = {key: with_contents(like_fields.get(key), part) for key, part in contents.items()}
        return parts_by_key if type(like) is dict else replace_fields(like, parts_by_key)
    return contents
