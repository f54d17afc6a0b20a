"""Hooks one of FSDP's parameter groups, so that it asks the other workers before each of its collectives."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch
from torch._C._autograd import _get_sequence_nr

from weft.errors import Incompatible
from weft.patterns.model_parallel.sharding.agreement import Agreement, Request
from weft.patterns.model_parallel.sharding.backward_entries import BlockCall
from weft.patterns.model_parallel.sharding.fsdp_hooks import gathered_gradients, is_reduced
from weft.patterns.model_parallel.sharding.gather_log import GatherLog
from weft.patterns.model_parallel.sharding.late_writes import GatheredCopies, LateWrites
from weft.patterns.model_parallel.sharding.pass_signature import PassSignature, node_numbers
from weft.patterns.model_parallel.sharding.stand_ins import reduce_zeros, send_shards


@dataclass
class CurrentPass:
    """The state that all units of a model share."""

    is_forward: bool = False
    agreement: Agreement | None = None  # None while the workers need the same collectives
    requests: list[Request] = field(default_factory=list)  # those of the latest forward pass
    signature: PassSignature | None = None  # set during the forward pass of a loss
    calls: list[BlockCall] = field(default_factory=list)  # those that the signature covers
    changed: set[str] = field(default_factory=set)  # the parameters that the task has written to
    copies: GatheredCopies = field(default_factory=GatheredCopies)

    def note(self, event: tuple[int, ...], values: Any = ()) -> None:
        if self.signature is not None:
            self.signature.note(event, values)


class Unit:
    """A parameter group. A block, or the root, has one for each dtype of its trained parameters.

    Args:
        state: FSDP's state of the block.
    """

    def __init__(self, index: int, state: Any, group: Any, current: CurrentPass, log: GatherLog) -> None:
        self.index = index
        self.state = state
        self.group = group
        self.gather_request = Request(index)
        self.reduction_request = Request(index, is_reduction=True)
        self._writes = LateWrites(group.fsdp_params, current.changed)
        self._current = current
        self._log = log
        self._first_node = 0  # of the running forward pass
        self._needs_reduction = False
        self._is_used_outside = False  # it then stays gathered until the backward pass ends

        self._reduce = group.post_backward
        group.unshard = partial(self._unshard, group.unshard)
        group.reshard = partial(self._reshard, group.reshard)
        group._to_sharded = partial(self._to_sharded, group._to_sharded)
        for param in group.fsdp_params:
            param.reset_sharded_param = partial(self._reset_shard, param.reset_sharded_param)
        group.pre_forward = partial(self._pre_forward, group.pre_forward)
        group.post_forward = partial(self._post_forward, group.post_forward)
        group.pre_backward = partial(self._pre_backward, group.pre_backward)
        group.post_backward = self._post_backward

    @property
    def stays(self) -> bool:
        """Whether it stays gathered after its forward pass. All workers gather and keep such a unit together."""
        return not self.group._reshard_after_forward

    @property
    def is_gathered(self) -> bool:
        return self.group.is_unsharded or self.group._all_gather_result is not None

    def add_gather_to(self, requests: list[Request]) -> None:
        if not (self.stays and self.gather_request in requests):
            requests.append(self.gather_request)

    def gather(self) -> None:
        with outside_inference_mode():
            self.group.unshard()
            self.group.wait_for_unshard()
        self._writes.watch()

    def release(self) -> None:
        if not self.stays:
            self.group.reshard()

    def keep_gathered(self) -> None:
        """Gather the parameters for a use outside their block, and keep them until the pass ends."""
        if not self._is_used_outside:
            self._current.note((self.index,))
            self._is_used_outside = True
            self.gather()
        self._needs_reduction = True

    def end_forward(self, is_root: bool) -> None:
        self._writes.end_forward(is_root)

    def end_backward(self) -> None:
        """Reduce the gradients, unless the backward pass has already done so."""
        self._is_used_outside = False
        self._post_backward()

    def reduce_only_if_reached(self) -> None:
        """Send no zeros if the next backward pass does not reach this unit, although its forward pass has run."""
        self._needs_reduction = False

    def skip_backward(self) -> None:
        self._needs_reduction = False
        if self._is_used_outside:
            self._is_used_outside = False
            self.release()

    def serve(self, request: Request) -> None:
        """Join a collective that only other workers need."""
        group = self.group
        with outside_inference_mode():
            if request.is_reduction:
                training_state = self.state._training_state
                self._log.note_reduction(self.index)
                reduce_zeros(group, self._reduce)
                self.state._training_state = training_state
            elif not (self._current.is_forward and self.stays):
                send_shards(group)
            elif not self.is_gathered:
                type(group).unshard(group)
                type(group).wait_for_unshard(group)

    # Hooks

    def _unshard(self, unshard: Callable[..., None], *args: Any) -> None:
        current = self._current
        current.copies.flush()
        if current.is_forward and (self.stays or not self.is_gathered):
            self.add_gather_to(current.requests)
        if current.agreement is not None and not self.is_gathered:
            current.agreement.request(self.gather_request)
        unshard(*args)

    def _reshard(self, reshard: Callable[[], None]) -> None:
        if not self._is_used_outside:
            reshard()

    def _to_sharded(self, to_sharded: Callable[[], None]) -> None:
        if self._current.is_forward and (self.stays or self._is_used_outside):
            return  # the task calls state_dict or load_state_dict, and the pass still needs the parameters
        self._writes.release()
        to_sharded()

    def _reset_shard(self, reset: Callable[[], None]) -> None:
        if not self.group.is_unsharded:  # after load_state_dict, FSDP would take the gathered parameter for a new shard
            reset()

    def _pre_forward(self, pre_forward: Callable[..., Any], *args: Any) -> Any:
        with outside_inference_mode():
            inputs = pre_forward(*args)
        self._writes.watch()
        self._needs_reduction |= torch.is_grad_enabled()
        self._current.note((self.index, torch.is_grad_enabled()), inputs)
        self._first_node = _get_sequence_nr()
        return inputs

    def _post_forward(self, post_forward: Callable[..., Any], *args: Any) -> Any:
        created = range(self._first_node, _get_sequence_nr())
        if created and self._current.is_forward and not self.stays and self._writes.has_assignments:
            self.keep_gathered()  # the backward pass may need the values from before the assignment
        output = post_forward(*args)
        self._current.note((self.index,), output)
        if created and self._current.signature is not None:
            self._current.calls.append(BlockCall(created, node_numbers(output), self._enter_backward))
        return output

    def _enter_backward(self, gradients: Any) -> None:
        self.state._pre_backward(None)

    def _pre_backward(self, pre_backward: Callable[[bool], None], default_prefetch: bool) -> None:
        if self._current.is_forward:
            raise Incompatible(
                "The task computes gradients itself in loss or evaluate, which it did not do in the preflight. That is "
                "not supported when the model is split across workers. Use --pattern allreduce."
            )
        self._needs_reduction = True
        pre_backward(default_prefetch and self._current.agreement is None)  # a prefetch would win the vote too early
        self._writes.watch()

    def _post_backward(self, *unused: Any) -> None:
        if self._is_used_outside:
            return
        # FSDP would reduce any block that this worker has ever gathered, which differs between workers.
        if not (self._needs_reduction or gathered_gradients(self.group.fsdp_params)):
            self.group.reshard()
            return
        self._needs_reduction = False
        if any(map(is_reduced, self.group.fsdp_params)):
            if self._current.agreement is not None:
                self._current.agreement.request(self.reduction_request)
            self._log.note_reduction(self.index)
        self._reduce()


@contextmanager
def outside_inference_mode() -> Iterator[None]:
    """Provide the context for a gather. FSDP keeps its buffers, and training cannot use inference tensors."""
    if not torch.is_inference_mode_enabled():
        yield
        return
    with torch.inference_mode(False), torch.no_grad():
        yield
