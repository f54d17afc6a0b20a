"""The all-reduce of a script's gradients, which may overflow in steps that a GradScaler then skips."""

from __future__ import annotations

import copy
import math
from enum import IntFlag
from typing import Any, cast

import torch
from torch import Tensor

from weft.codecs.spec import NONE
from weft.comm.link import all_gather_object
from weft.engine.context import Resume
from weft.engine.facts import Facts
from weft.engine.gradients.flat_buffers import all_finite
from weft.engine.training.compressed_buffers import CompressedBuffers
from weft.engine.training.gradient_all_reduce import GradientAllReduce
from weft.engine.update import Update
from weft.errors import Incompatible
from weft.patterns.allreduce.bucketed_overlap import OverlappedAllReduce
from weft.patterns.allreduce.pattern import AllReduce
from weft.scripts.script_model import ScriptModel


class PassFlag(IntFlag):
    """Facts about one worker's backward pass.

    A script reports no loss, so these flags take its place in ``report.losses`` and cost no collective.
    """

    OUTDATED = 1  # a gradient has changed after its bucket was sent
    INCOMPLETE = 2  # some parameters have had no gradient since the forward pass
    CONTINUED = 4  # an earlier backward pass has been synchronized since the forward pass


def gradient_exchange(replica: ScriptModel, facts: Facts) -> GradientAllReduce:
    """Return the all-reduce for a script's gradients. It overlaps with the backward pass where that is possible."""
    pattern = cast(AllReduce, replica.ctx.pattern)
    config = replica.ctx.config
    link = replica.ctx.link
    if not (why := pattern.why_not_overlapped(facts, config, link.transport)):
        if pattern.compress != NONE:
            return RevertibleAllReduce(replica, pattern.compress)
        return RepeatableAllReduce(replica, link)
    if pattern.overlap == "on":
        raise Incompatible(f"overlap=on is not supported here: {why}. Remove the option to use overlap=auto.")
    return GradientAllReduce(replica, link, compress=pattern.compress)


def average(exchange: GradientAllReduce, update: Update) -> Update | None:
    """Return the mean of all workers' gradients.

    A non-finite value would stay in a codec's state, and GradScaler must see the overflow on all workers. If any worker
    has one, a compressed exchange therefore keeps its state, fills the gradients with NaN and returns None.
    """
    if exchange.compress == NONE:
        return exchange.gradients(update)
    overflows = torch.tensor([float(not all_finite(update.tensors()))], dtype=torch.float64, device="cpu")
    if isinstance(exchange, RevertibleAllReduce):
        mean = exchange.gradients_unless(overflows, update)
    else:
        exchange.link.all_reduce([overflows])
        if overflows:
            report = exchange.replica.report
            report.losses = all_gather_object(exchange.link, report.losses[0])
        mean = None if overflows else exchange.gradients(update)
    if mean is None:
        for tensor in update.tensors():
            tensor.fill_(math.nan)
    return mean


def codec_state(exchange: GradientAllReduce) -> list[dict[str, Any]]:
    """Return a copy of the codec's state, which is empty without compression."""
    if isinstance(exchange, RevertibleAllReduce) and exchange.saved:
        return list(exchange.saved)
    flat = exchange.flat
    return copy.deepcopy([flat.state(), flat.own_state()]) if isinstance(flat, CompressedBuffers) else []


def restore_codec_state(exchange: GradientAllReduce, state: list[dict[str, Any]]) -> None:
    cast(CompressedBuffers, exchange.flat).restore(*state)
    if isinstance(exchange, RevertibleAllReduce):
        exchange.saved = list(state)


class RepeatableAllReduce(OverlappedAllReduce):
    """An overlapped all-reduce that runs again if any worker's gradient has changed after its bucket was sent.

    That happens when reentrant checkpointing accumulates a gradient more often than it did in earlier steps.
    """

    _is_outdated = False

    @torch.no_grad()
    def add(self, name: str, gradient: Tensor | None) -> None:
        """Pass a dense parameter's gradient to the sender, or zeros if it has none."""
        sender = self.sender
        bucket = sender.bucket_of[name]
        if bucket < sender.num_sent:
            self._is_outdated = True
            sender.num_early = min(sender.num_early, bucket)
        else:
            sender.add(name, torch.zeros(()) if gradient is None else gradient.to_dense())

    def gradients(self, update: Update) -> Update:
        report = self.replica.report
        flags = int(report.losses[0])
        if self._is_outdated:
            flags |= PassFlag.OUTDATED
        report.losses = [float(flags)]
        self._is_outdated = False
        mean = super().gradients(update)
        if any(int(each) & PassFlag.OUTDATED for each in report.losses):
            self._revert()
            report.losses = [float(flags)]
            mean = super().gradients(update)
        return mean

    def _revert(self) -> None:
        """Undo the effect of the current exchange on later ones."""


class RevertibleAllReduce(RepeatableAllReduce):
    """An overlapped, compressed all-reduce that keeps a copy of the codec's state from before each exchange.

    The copy is needed because the first buckets are encoded before it is known whether a later one overflows.
    """

    flat: CompressedBuffers

    def __init__(self, replica: ScriptModel, compress: str) -> None:
        super().__init__(replica, replica.link, compress)
        self.saved: list[dict[str, Any]] = []
        self._save()
        replica.before_last_backward = self._watch

    def _watch(self) -> None:
        """Start a backward pass, and revert any buckets that an unfinished pass has encoded."""
        is_unfinished = bool(self.sender.started)
        self.sender.watch()
        if is_unfinished:
            self._revert()

    def _revert(self) -> None:
        self.flat.restore(*self.saved)

    def _save(self) -> None:
        self.saved.clear()  # frees the previous copy first
        self.saved += codec_state(self)

    def gradients_unless(self, overflows: Tensor, update: Update) -> Update | None:
        """Exchange ``overflows`` along with the gradients. If it is nonzero anywhere, revert and return None."""
        self._overflows = overflows
        mean = self.gradients(update)
        if overflows:
            self._revert()
            return None
        self._save()
        return mean

    def _exchange(self, beside: list[Tensor]) -> None:
        super()._exchange([*beside, self._overflows])

    def load(self, resume: Resume) -> None:
        super().load(resume)
        self._save()
