"""The communication hooks through which Weft's exchanges plug into a ``DistributedDataParallel`` wrapper.

torch's reducer decides when gradients are ready, passes them to the hook in buckets, and copies
the buckets back into ``grad`` after the backward pass.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import Any

import msgspec
import torch
from torch import Tensor
from torch._C._distributed_c10d import GradBucket, _register_comm_hook
from torch.autograd import Variable
from torch.futures import Future
from torch.nn.parallel import DistributedDataParallel

from weft.codecs.spec import NONE
from weft.comm.link import Link
from weft.patterns.allreduce.bucketed_overlap import OverlappedAllReduce
from weft.patterns.facts import Facts
from weft.patterns.training.collected_gradients import dense
from weft.patterns.update import Dense
from weft.scripts.ddp.reducer import ReducerState, SoloGroup, replace_reducer
from weft.scripts.gradient_exchange import average, codec_state, gradient_exchange, restore_codec_state
from weft.scripts.periodic_exchange import checksum_of_trained
from weft.scripts.recorder import Recorder
from weft.scripts.script_model import ScriptModel

SAMPLES, MIN_COSINE = 4096, 0.999


def reduced_parameters(ddp: DistributedDataParallel) -> list[Tensor]:
    """Return the parameters that a new wrapper synchronizes."""
    parameters: list[Tensor] = ddp._build_params_for_reducer()[0]
    return parameters


class CommHook:
    """The base class of the hooks. It leaves the gradients unchanged.

    Args:
        on_reduced: Called in the backward pass, after the last bucket.

    Attributes:
        is_due: Whether the last bucket has arrived in the current backward pass.
        is_used: Whether the pattern has taken part in any step.
        steps: The number of optimizer steps on the model's parameters.
    """

    averages_buffers = True

    def __init__(
        self, ddp: DistributedDataParallel, facts: Facts, link: Link, recorder: Recorder, on_reduced: Callable[[], None]
    ) -> None:
        self.wrapper = weakref.ref(ddp)
        self.link = link
        self.recorder = recorder
        self.on_reduced = on_reduced
        self.is_due = self.is_used = False
        self.steps = 0
        self.parameters = {id(p) for p in reduced_parameters(ddp)}
        self._syncs_buffers = ddp.forward_sync_buffers
        self.reducer_state = ReducerState()
        self.solo_group = SoloGroup()
        self._num_received = 0  # gradients of the current pass

        ignored = {n for n, p in ddp.module.named_parameters() if p.requires_grad and id(p) not in self.parameters}
        averaged = ddp.named_module_buffers if self.averages_buffers and self._syncs_buffers else {}
        ignored |= {name for name, _ in ddp.module.named_buffers() if name not in averaged}
        params = [each for each in facts.params if each.name not in ignored]
        buffers = [each for each in facts.buffers if each.name not in ignored]
        facts = msgspec.structs.replace(facts, params=params, buffers=buffers)
        self.replica = ScriptModel(ddp.module, recorder.config, facts, link, recorder.emit, ignored)
        self.start(ddp, facts)
        self._register(ddp)

    def _replace_reducer(self, ddp: DistributedDataParallel) -> None:
        replace_reducer(ddp, self.parameters)
        self._register(ddp)

    def _register(self, ddp: DistributedDataParallel) -> None:
        ddp.reducer._update_process_group(self.solo_group)
        # Unlike the wrapper's method, this keeps the hook out of the wrapper's pickles and logs.
        _register_comm_hook(ddp.reducer, self, type(self).on_bucket)

    def start(self, ddp: DistributedDataParallel, facts: Facts) -> None:
        """Create the exchange."""
        raise NotImplementedError

    def on_bucket(self, bucket: GradBucket) -> Future[Tensor]:
        # In the first pass of a static graph, all buckets have index 0, so is_last() does not work.
        is_first = self._num_received == 0
        self._num_received += len(bucket.parameters())
        is_last = self._num_received == len(self.parameters)
        result = self.reduce(bucket, is_first, is_last)
        if is_last:
            self._num_received = 0
            self.is_due = True
            self.on_reduced()
        return result

    def reduce(self, bucket: GradBucket, is_first: bool, is_last: bool) -> Future[Tensor]:
        result = Future[Tensor]()
        result.set_result(bucket.buffer())
        return result

    def before_gradients(self) -> None:
        """Called before each forward pass with gradients and each backward pass, of any model."""

    def before_backward(self, outputs: Any) -> None:
        self.before_gradients()
        if (ddp := self.wrapper()) is not None:
            self.reducer_state.before_backward(ddp, outputs)

    def after_backward(self) -> None:
        self.is_due = False
        self.reducer_state.after_reduction()

    def after_failed_backward(self) -> None:
        self.is_due = False
        self._num_received = 0
        if (ddp := self.wrapper()) is not None:
            self.reducer_state.after_failure(ddp, self._replace_reducer)

    def after_step(self) -> None:
        """Called after an optimizer has updated any of the model's parameters."""
        self.steps += 1

    def close(self) -> None:
        self.link.close()

    def remove(self) -> None:
        """Close the hook, and give the wrapper a new reducer, because torch cannot unregister a hook."""
        self.close()
        if (ddp := self.wrapper()) is None:
            return
        ddp.forward_sync_buffers = self._syncs_buffers
        replace_reducer(ddp, self.parameters)


class AllReduceHook(CommHook):
    """Averages the gradients. The wrapper still broadcasts the buffers itself.

    The reducer reads a bucket only after the backward pass. Each bucket is therefore returned at once, and all are
    overwritten with the mean at the end of the pass. Without overlap, nothing is sent before then, so that a worker
    can retry a failed pass on its own.

    A codec's state is committed at the optimizer step. If the script discards the gradients instead, as a GAN does
    with those that the generator's loss leaves in the critic, the state is reverted. That stops once the script
    turns out to step with copies of the gradients that it has zeroed, as multi-task methods do.
    """

    averages_buffers = False

    def start(self, ddp: DistributedDataParallel, facts: Facts) -> None:
        self.group = ddp.process_group
        self.exchange = gradient_exchange(self.replica, facts)
        self.sender = self.exchange.sender if isinstance(self.exchange, OverlappedAllReduce) else None
        if self.sender is not None:
            self.sender.remove_hooks()
        self._names = {id(p): name for name, p in self.replica.params.items()}
        self._views: dict[int, tuple[int, dict[str, Tensor]]] = {}  # by bucket, with the address of its buffer
        self._gradients: dict[str, Tensor] = {}
        self._sparse: dict[str, tuple[Tensor, Future[Tensor]]] = {}  # this worker's share, and the future mean
        self._has_averaged = False
        self._checksum = 0.0  # of the parameters at the latest exchange, unless an optimizer updates them
        self._may_revert = True
        self._sample: dict[str, Tensor] | None = None  # of the latest mean, if this step has reverted the state
        self._commit()

    @torch.no_grad()
    def reduce(self, bucket: GradBucket, is_first: bool, is_last: bool) -> Future[Tensor]:
        if is_first:
            self._gradients = {}
            self._sparse = {}
            self._has_averaged = False
            if self.replica.before_last_backward is not None:
                self.replica.before_last_backward()
        if bucket.buffer().is_sparse:
            result = self._collect_sparse(bucket)
        else:
            self._collect_dense(bucket)
            result = super().reduce(bucket, is_first, is_last)
        if is_last:
            ddp = self.wrapper()
            if ddp is not None and self.reducer_state.is_recording(ddp):  # the pass has already ended
                self._average()
            else:  # the reducer queues its own callback, which reads the buckets, after this one
                Variable._execution_engine.queue_callback(self._average)
        return result

    def _collect_sparse(self, bucket: GradBucket) -> Future[Tensor]:
        name = self._names[id(bucket.parameters()[0])]
        # Dividing in place would change other gradients, with which the values may share their memory.
        share = bucket.buffer() / self.group.size()
        result = Future[Tensor]()
        self._sparse[name] = share, result
        return result

    def _collect_dense(self, bucket: GradBucket) -> None:
        gradients = self._views_of(bucket)
        self._gradients |= gradients
        if self.sender is not None:
            for name, gradient in gradients.items():
                self.sender.add(name, gradient)

    def _views_of(self, bucket: GradBucket) -> dict[str, Tensor]:
        address = bucket.buffer().data_ptr()
        if self._views.get(bucket.index(), (None,))[0] != address:  # the reducer rebuilds its buckets after one step
            pairs = zip(bucket.parameters(), bucket.gradients(), strict=True)
            self._views[bucket.index()] = address, {self._names[id(p)]: laid_out_like(p, view) for p, view in pairs}
        return self._views[bucket.index()][1]

    @torch.no_grad()
    def _average(self) -> None:
        # Sort by name, because workers may order their buckets differently.
        sparse = [self._sparse.pop(name) for name in sorted(self._sparse)]
        tensors = [share for share, _ in sparse] + self.solo_group.deferred
        self.solo_group.deferred = []
        works = [torch.distributed.all_reduce(each, group=self.group, async_op=True) for each in tensors]
        self._average_dense()
        for work in works:
            work.wait()
        for mean, result in sparse:
            result.set_result(mean)
        self._has_averaged = True

    def after_failed_backward(self) -> None:
        if self.is_due and self._has_averaged:
            self.recorder.warn(
                "A backward pass failed after a model's gradients were averaged, so a retry is correct only if all "
                "workers retry. If the model uses activation checkpointing, set use_reentrant=False.",
                on_any_rank=True,
            )
        super().after_failed_backward()

    def _average_dense(self) -> None:
        replica = self.replica
        own = replica.no_gradients()
        own.entries.update({n: Dense(g) for n, g in self._gradients.items() if replica.params[n].grad is not None})
        mean = average(self.exchange, own)
        self.is_used = True
        if mean is None:
            return
        replica.step += 1
        if mean.entries:
            sources = [dense(entry) for entry in mean.entries.values()]
            torch._foreach_copy_([self._gradients[name] for name in mean.entries], sources)
        if self._sample is not None:
            self._sample = {name: sample_of(gradient) for name, gradient in self._gradients.items()}
        if self._is_uncommitted and not self.steps:
            self._checksum = checksum_of_trained(replica)

    @property
    def _is_uncommitted(self) -> bool:
        return self.exchange.compress != NONE and self._may_revert and self.replica.step != self._committed_step

    def _commit(self) -> None:
        self._committed_step = self.replica.step
        self._committed: list[dict[str, Any]] = []  # frees the previous copy first
        self._committed = codec_state(self.exchange)

    def before_gradients(self) -> None:
        if not self._is_uncommitted:
            return
        if not self.steps and checksum_of_trained(self.replica) != self._checksum:  # the script updates them by hand
            self._commit()
        elif not any(p.grad is not None and (p.grad.is_sparse or p.grad.any()) for p in self.replica.params.values()):
            restore_codec_state(self.exchange, self._committed)
            self.replica.step = self._committed_step
            self._sample = {name: torch.zeros_like(sample_of(gradient)) for name, gradient in self._gradients.items()}

    def after_step(self) -> None:
        super().after_step()
        if self._sample and not self._is_proportional_to(self._sample):
            self._may_revert, self._committed = False, []
            self.recorder.warn(
                "The optimizer uses gradients that differ from the last backward pass, so Weft cannot tell which "
                "gradients are discarded. From now on, the codec's error feedback keeps them all."
            )
        self._sample = None
        if self._is_uncommitted:
            self._commit()

    def _is_proportional_to(self, sample: dict[str, Tensor]) -> bool:
        """Return True if the gradients differ from ``sample`` only by a factor, as after clipping or unscaling."""
        gradients = {name: self.replica.params[name].grad for name in sample}
        now = torch.cat([0 * sample[name] if g is None else sample_of(g) for name, g in gradients.items()])
        before = torch.cat(list(sample.values()))
        return not (now.any() and torch.cosine_similarity(now, before, dim=0, eps=1e-100) < MIN_COSINE)

    def close(self) -> None:
        self.exchange.close()
        super().close()


def sample_of(gradient: Tensor) -> Tensor:
    return gradient.detach().reshape(-1)[:: 1 + gradient.numel() // SAMPLES].real.to("cpu", torch.float64, copy=True)


def laid_out_like(parameter: Tensor, view: Tensor) -> Tensor:
    """Return a bucket's ``view`` with the strides in which the reducer has stored the parameter's gradient."""
    if parameter.is_complex() and not view.is_complex():
        view = torch.view_as_complex(view.view(-1, 2))
    is_dense = torch.empty_like(parameter, device="meta").stride() == parameter.stride()
    return view.as_strided(parameter.shape, parameter.stride()) if is_dense else view.view(parameter.shape)
