"""The hooks through which Weft's exchanges plug into a ``DistributedDataParallel`` wrapper."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel

from weft.codecs.spec import NONE
from weft.comm.link import Link
from weft.engine.facts import Facts
from weft.engine.gradients.collected_gradients import coalesced, collect_gradients
from weft.engine.update import Dense, Update
from weft.errors import Incompatible
from weft.scripts.ddp.reducer import GradientWatcher, reduced_parameters
from weft.scripts.gradient_exchange import (
    PassFlag,
    RepeatableAllReduce,
    average,
    codec_state,
    gradient_exchange,
    restore_codec_state,
)
from weft.scripts.periodic_exchange import checksum_of_trained
from weft.scripts.recorder import Recorder
from weft.scripts.script_model import ScriptModel

SAMPLES = 4096
MIN_COSINE = 0.999
KEEP_THE_REDUCER = (
    "If the script works under torchrun, start it with `weft launch --ddp-reducer`, without a codec. Otherwise, add "
    "up the losses and call backward() once."
)


class CommHook:
    """The base class of the hooks. It leaves the gradients unchanged.

    Args:
        on_due: Called when a backward pass produces its first gradients to synchronize.
        is_intercepted: See ``GradientWatcher``.

    Attributes:
        is_due: Whether the current backward pass has produced gradients to synchronize.
        is_used: Whether the pattern has taken part in any step.
        steps: The number of optimizer steps on the model's parameters.
    """

    averages_buffers = True

    def __init__(
        self,
        ddp: DistributedDataParallel,
        facts: Facts,
        link: Link,
        recorder: Recorder,
        on_due: Callable[[], None],
        is_intercepted: Callable[[], bool],
    ) -> None:
        self.wrapper = weakref.ref(ddp)
        self.link = link
        self.recorder = recorder
        self.on_due = on_due
        self.is_due = self.is_used = False
        self.steps = 0
        self.parameters = {id(p) for p in reduced_parameters(ddp)}
        self._syncs_buffers = ddp.broadcast_buffers

        ignored = {n for n, p in ddp.module.named_parameters() if p.requires_grad and id(p) not in self.parameters}
        averaged = ddp.named_module_buffers if self.averages_buffers and self._syncs_buffers else {}
        ignored |= {name for name, _ in ddp.module.named_buffers() if name not in averaged}
        params = [each for each in facts.model.params if each.name not in ignored]
        buffers = [each for each in facts.model.buffers if each.name not in ignored]
        facts = facts.with_model(params=params, buffers=buffers)
        self.replica = ScriptModel(ddp.module, recorder.config, facts, link, recorder.emit, ignored)
        self.start(ddp, facts)
        self.watcher = GradientWatcher(ddp, self._on_gradients, is_intercepted)

    def start(self, ddp: DistributedDataParallel, facts: Facts) -> None:
        """Create the exchange."""
        raise NotImplementedError

    def _on_gradients(self, parameters: list[Tensor]) -> None:
        if not self.is_due:
            self.is_due = True
            self.on_due()

    def before_gradients(self) -> None:
        """Called before each forward pass with gradients and each backward pass, of any model."""

    def after_backward(self) -> None:
        """Called after the outermost backward pass, if ``is_due``."""
        self.is_due = False
        self.watcher.after_synchronizing(continues=self.watcher.is_incomplete)

    def after_failed_backward(self) -> None:
        self.watcher.after_failed_backward()
        self.is_due = False

    def after_step(self) -> None:
        """Called after an optimizer has updated any of the model's parameters."""
        self.watcher.stop_waiting()
        self.steps += 1

    def close(self) -> None:
        self.link.close()

    def remove(self) -> None:
        """Close the hook, and leave the wrapper to torch."""
        self.close()
        if (ddp := self.wrapper()) is not None:
            ddp.broadcast_buffers = self._syncs_buffers
        self.watcher.remove()


class AllReduceHook(CommHook):
    """Averages the gradients. The wrapper still broadcasts the buffers itself.

    The gradients are averaged once after the outermost backward pass, so the workers run the same collectives even if
    their graphs differ. Without overlap, nothing is sent before then, and a worker can retry a failed pass on its own.

    A codec's state is committed at the optimizer step. If the script discards the gradients instead, as a GAN does
    with those that the generator's loss leaves in the critic, the state is reverted. That stops once the script
    turns out to step with copies of the gradients that it has zeroed, as multi-task methods do.
    """

    averages_buffers = False

    def start(self, ddp: DistributedDataParallel, facts: Facts) -> None:
        self.exchange = gradient_exchange(self.replica, facts)
        if isinstance(self.exchange, RepeatableAllReduce):
            self.exchange.sender.remove_hooks()
        self._dense_names = {id(p): n for n, p in self.replica.params.items() if n not in self.replica.sparse}
        self._checksum = 0.0  # of the parameters at the latest exchange, unless an optimizer updates them
        self._may_revert = True
        self._is_complete_somewhere = False  # whether any worker had all gradients at the latest exchange
        self._sample: Tensor | None = None  # of the latest mean, if this step has reverted the state
        self._commit()

    def _on_gradients(self, parameters: list[Tensor]) -> None:
        if not self.is_due and self.replica.before_last_backward is not None:
            self.replica.before_last_backward()
        super()._on_gradients(parameters)
        # The exchange learns which buckets it can send early. It must not learn from the first pass, in which the
        # reducer may report parameters as unused before it is bypassed.
        if self.is_used and isinstance(self.exchange, RepeatableAllReduce):
            for parameter in parameters:
                if id(parameter) in self._dense_names:
                    self.exchange.add(self._dense_names[id(parameter)], parameter.grad)

    @torch.no_grad()
    def after_backward(self) -> None:
        own_flags = PassFlag(0)
        if self.watcher.is_incomplete:
            own_flags |= PassFlag.INCOMPLETE
        if self.watcher.is_continued:
            own_flags |= PassFlag.CONTINUED
            if self._is_complete_somewhere:  # that worker may wait in another collective, so that no error is raised
                self.recorder.warn(
                    "A worker calls backward() again although another one already has all its gradients, so training "
                    f"hangs or fails unless all workers make this call. {KEEP_THE_REDUCER}",
                    on_any_rank=True,
                )
        super().after_backward()
        replica = self.replica
        local_update = collect_gradients(replica.params, replica.sparse, replica.no_gradients())
        replica.report.losses = [float(own_flags)]
        mean = average(self.exchange, local_update)
        self.is_used = True
        self._agree_on_next_pass([int(each) for each in replica.report.losses])
        if mean is None:  # a gradient has overflowed, and ``local_update`` is filled with NaN
            self._store(local_update)
            return
        self._store(mean)
        replica.step += 1
        if self._sample is not None:
            self._sample = self._sample_gradients()
        if self._is_uncommitted and not self.steps:
            self._checksum = checksum_of_trained(replica)

    def _agree_on_next_pass(self, flags: list[int]) -> None:
        """Synchronize a further backward pass on all workers if any of them lacks gradients, and otherwise on none."""
        if len({each & PassFlag.CONTINUED for each in flags}) > 1:
            raise Incompatible(
                "The workers make different numbers of backward() calls after one forward pass. Weft can combine "
                "such calls only if they cover disjoint parameters, no parameter is ever unused, and the script does "
                f"not keep or read gradients between them. {KEEP_THE_REDUCER}"
            )
        self._is_complete_somewhere = not all(each & PassFlag.INCOMPLETE for each in flags)
        self.watcher.after_synchronizing(continues=any(each & PassFlag.INCOMPLETE for each in flags))

    def _store(self, update: Update) -> None:
        """Copy ``update`` into ``grad``. Dense tensors are reused, because the script may hold references."""
        targets: list[Tensor] = []
        sources: list[Tensor] = []
        for name, entry in update.entries.items():
            parameter = self.replica.params[name]
            if isinstance(entry, Dense):
                if (gradient := parameter.grad) is None:  # only other workers have used it
                    gradient = parameter.grad = torch.empty_like(parameter)
                targets.append(gradient)
                sources.append(entry.tensor)
            elif len(entry.indices):
                parameter.grad = coalesced(entry)
        if targets:
            torch._foreach_copy_(targets, sources)

    @property
    def _is_uncommitted(self) -> bool:
        return self.exchange.compress != NONE and self._may_revert and self.replica.step != self._committed_step

    def _commit(self) -> None:
        self._committed_step = self.replica.step
        self._committed: list[dict[str, Any]] = []  # frees the previous copy first
        self._committed = codec_state(self.exchange)

    def before_gradients(self) -> None:
        if self.is_due or not self._is_uncommitted:
            return
        if not self.steps and checksum_of_trained(self.replica) != self._checksum:  # the script updates them by hand
            self._commit()
        elif not any(p.grad is not None and (p.grad.is_sparse or p.grad.any()) for p in self.replica.params.values()):
            restore_codec_state(self.exchange, self._committed)
            self.replica.step = self._committed_step
            self._sample = self._sample_gradients()

    def after_step(self) -> None:
        super().after_step()
        if self._sample is not None and not self._is_proportional_to(self._sample):
            self._may_revert = False
            self._committed = []
            self.recorder.warn(
                "The optimizer uses gradients that differ from the last backward pass, so Weft cannot tell which "
                "gradients are discarded. From now on, the codec's error feedback keeps them all."
            )
        self._sample = None
        if self._is_uncommitted:
            self._commit()

    def _is_proportional_to(self, sample: Tensor) -> bool:
        """Return True if the gradients differ from ``sample`` only by a factor, as after clipping or unscaling."""
        now = self._sample_gradients()
        return not (now.any() and torch.cosine_similarity(now, sample, dim=0, eps=1e-100) < MIN_COSINE)

    def _sample_gradients(self) -> Tensor:
        """Return evenly spaced elements of all dense gradients, with zeros for those that are missing."""
        samples = [torch.zeros(0, dtype=torch.float64, device="cpu")]
        for name in self._dense_names.values():
            parameter = self.replica.params[name]
            samples.append(sample_of(parameter).zero_() if parameter.grad is None else sample_of(parameter.grad))
        return torch.cat(samples)

    def close(self) -> None:
        self.exchange.close()
        super().close()


def sample_of(gradient: Tensor) -> Tensor:
    return gradient.detach().reshape(-1)[:: 1 + gradient.numel() // SAMPLES].real.to("cpu", torch.float64, copy=True)
