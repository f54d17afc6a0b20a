"""An optimizer step shared by the workers of a host, with the parameters in shared memory.

Each worker copies its gradients to shared memory, and all workers synchronize. Rank r then sums slice r of all
gradients in rank order, and the task's optimizer updates slice r of the parameters in place. The workers synchronize
again. Each of p workers thus does 1/p of the optimizer's work and keeps 1/p of its state, as in ZeRO stage 1
(Rajbhandari et al. 2020), and no parameters need to be sent.

The shared memory may be written only between the two synchronizations, so a task's own writes go to private copies (see
``private_copies``). If a worker dies in between, the second synchronization fails on all other ranks, so the partly
updated parameters are never used.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping, Sequence
from functools import cache, partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.optim.lr_scheduler import LRScheduler
from torch.utils._pytree import tree_leaves

from weft.comm.link import Link, all_gather_object
from weft.engine.gradients.flat_buffers import FlatBuffers, flat_buffer, movable, owns_storage
from weft.engine.optimizers.elementwise_optimizers import ELEMENTWISE, has_hooks, is_per_element
from weft.engine.optimizers.optimizer_state import LARGE, describe_state, described_state, optimizer_state_by_name
from weft.engine.step.exchange import SWITCH
from weft.engine.training.gradient_all_reduce import GradientAllReduce, StepChecks
from weft.engine.training.replica import Replica
from weft.engine.update import ClipNorm, Dense, Entry, Update, norm
from weft.patterns.allreduce.pattern import CACHE_LINE_BYTES
from weft.patterns.allreduce.private_copies import PrivateCopies
from weft.utils.arithmetic import ceil_div
from weft.utils.dtype_names import dtype_name

BLOCK = 64 << 10  # elements summed at a time, small enough to stay in the cache
FLAGS_COLUMN = 2  # of a rank's row of statistics
HAS_WRITTEN = 2 * SWITCH  # the flag above those of ``request_flags``


def why_not_shared_step(
    model: nn.Module, optimizer: torch.optim.Optimizer, schedule: LRScheduler | None, sparse: bool
) -> str:
    """Explain why the workers of a host cannot share the optimizer step, or return "" if they can."""
    params = {n: p for n, p in model.named_parameters() if p.requires_grad}
    if sparse:
        return "some gradients are sparse"
    return _why_not_shareable(params) or _why_not_sliceable(params, optimizer, schedule)


def _why_not_shareable(params: dict[str, nn.Parameter]) -> str:
    """Explain why the parameters cannot move into one buffer in shared memory, or return ""."""
    if any(p.device.type != "cpu" for p in params.values()):
        return "the parameters are not on the CPU"
    if len(dtypes := sorted({dtype_name(p.dtype) for p in params.values()})) > 1:
        return f"the parameters have several dtypes ({', '.join(dtypes)})"
    if part := next((name for name, p in params.items() if not owns_storage(p)), ""):
        return f"parameter {part} is a view of a larger tensor, or not contiguous"
    if len(movable(params)) < len(params):
        return "two parameters share storage"
    return ""


def _why_not_sliceable(
    params: dict[str, nn.Parameter], optimizer: torch.optim.Optimizer, schedule: LRScheduler | None
) -> str:
    """Explain why the optimizer cannot update each slice of the parameters separately, or return ""."""
    held = {id(p) for group in optimizer.param_groups for p in group["params"]}
    if left_out := next((name for name, p in params.items() if id(p) not in held), ""):
        return f"{type(optimizer).__name__} does not include parameter {left_out}, which might be added later"
    if type(optimizer) not in ELEMENTWISE:
        known = ", ".join(kind.__name__ for kind in ELEMENTWISE)
        return f"{type(optimizer).__name__} is not known to be elementwise, unlike PyTorch's {known}"
    if has_hooks(optimizer):
        return f"{type(optimizer).__name__} has hooks, which would see only a slice of the parameters"
    if not all(_is_sliceable(state, p) for p, state in optimizer.state.items()):
        return f"the state of {type(optimizer).__name__} has tensors that cannot be divided like their parameters"
    for each in (schedule, *getattr(schedule, "_schedulers", ())):
        if each is not None and not type(each).step.__module__.startswith("torch."):
            return f"{type(each).__name__} has a custom step(), which might write to parameters"
    return ""


def _is_sliceable(state: Any, param: Any) -> bool:
    """Return True if ``slice_state`` can divide an entry of ``optimizer.state``, to which the task may have added."""
    if not isinstance(param, Tensor):
        return False
    for key, value in state.items():
        if is_per_element(key, value):
            if type(value) is not Tensor or value.shape != param.shape:
                return False
        elif not isinstance(value, Tensor) and any(isinstance(each, Tensor) for each in tree_leaves(value)):
            return False
    return True


class Slice(NamedTuple):
    """The slice of a parameter that this rank updates. Both tensors are flat."""

    param: nn.Parameter  # in shared memory
    grad: Tensor  # receives the summed gradient
    part: slice  # position in the flattened parameter


class SharedBuffers(FlatBuffers):
    """Parameters and gradient buffers in shared memory, divided into one slice per rank.

    After ``all_reduce``, ``sums`` holds this rank's slice of the gradients, summed over all ranks.
    """

    def __init__(self, params: Mapping[str, nn.Parameter], link: Link) -> None:
        first = next(iter(params.values()))
        per_line = CACHE_LINE_BYTES // first.element_size()
        self.first = frozenset()
        self.starts: dict[str, int] = {}
        numel = 0
        for name, p in params.items():
            self.starts[name] = numel
            numel += ceil_div(p.numel(), per_line) * per_line
        local_grads = flat_buffer(link, numel, first.dtype, first.device)
        self.buffers = [local_grads]
        self.all_grads = link.views(local_grads)
        shared = link.views(flat_buffer(link, numel, first.dtype, first.device))
        if not (self.all_grads and shared):  # Pattern.groups should have reserved the space
            raise RuntimeError(f"Cannot allocate {numel} elements in shared memory.")
        self.shared = shared[0]
        self.views = {n: local_grads[s : s + params[n].numel()].view(params[n].shape) for n, s in self.starts.items()}
        lines = numel // per_line
        self.bounds = [lines * rank // link.world * per_line for rank in range(link.world + 1)]
        begin, end = self.bounds[link.rank : link.rank + 2]
        self.sums = [local_grads[begin:end]]
        self.blocks = [
            ([grads[k : min(k + BLOCK, end)] for grads in self.all_grads], local_grads[k : min(k + BLOCK, end)])
            for k in range(begin, end, BLOCK)
        ]
        self.held = torch.empty(BLOCK if link.world > 2 else 0, dtype=first.dtype)
        self._move(params, link)
        self.slices: dict[str, Slice] = {}
        for name, start in self.starts.items():
            k = max(start, begin)
            stop = min(start + params[name].numel(), end)
            if k < stop:
                param = nn.Parameter(self.shared[k:stop])
                self.slices[name] = Slice(param, local_grads[k:stop], slice(k - start, stop - start))

    def _move(self, params: Mapping[str, nn.Parameter], link: Link) -> None:
        """Move the parameters, which are identical on all ranks, into shared memory."""
        views = {n: self.shared[self.starts[n] :].as_strided(p.shape, p.stride()) for n, p in params.items()}
        if link.rank == 0:
            with torch.no_grad():
                for name, p in params.items():
                    views[name].copy_(p)
        link.barrier()
        for name, p in params.items():
            p.data = views[name]

    @torch.no_grad()
    def all_reduce(self, link: Link, beside: Sequence[Tensor], number: int) -> None:
        """All-reduce the extra tensors in ``beside``, and then sum this rank's slice of all ranks' gradients.

        The all-reduce also acts as a barrier: once it returns, every rank has written its gradients.
        """
        link.all_reduce(beside)
        begun = time.perf_counter()
        for parts, into in self.blocks:
            total = parts[0]
            for part in parts[1:-1]:
                total = torch.add(total, part, out=self.held[: len(part)])
            torch.add(total, parts[-1], out=into)
        link.traffic.busy_s += time.perf_counter() - begun
        link.traffic.bytes_sent += link.world * self.sums[0].nbytes

    def whole(self, link: Link) -> Tensor | None:
        """Gather every rank's slice of the gradients into one flat tensor on rank 0.

        All ranks must call this method. Ranks other than 0 return None.
        """
        link.barrier()
        pieces = zip(self.all_grads, self.bounds, self.bounds[1:], strict=False)
        gathered = torch.cat([grads[a:b] for grads, a, b in pieces]) if link.rank == 0 else None
        link.barrier()
        return gathered

    def whole_state(self, link: Link, parts: Mapping[str, Tensor], dtype: torch.dtype) -> Tensor | None:
        """Gather an optimizer state of ``dtype`` like ``whole``. ``parts`` holds this rank's slices by parameter name.

        The state's bytes pass through the gradient buffer, which overwrites the gradients. A dtype that is wider than
        that of the gradients takes several passes.
        """
        width = min(dtype.itemsize, self.shared.itemsize)
        columns = []
        for start in range(0, dtype.itemsize, width):
            for name, tensor in parts.items():
                _element_bytes(self.slices[name].grad)[:, :width] = _element_bytes(tensor)[:, start : start + width]
            if (flat := self.whole(link)) is not None:
                columns.append(_element_bytes(flat)[:, :width])
        if not columns:
            return None
        joined = torch.cat(columns, dim=1) if len(columns) > 1 else columns[0].contiguous()
        return joined.view(dtype).view(-1)


def _element_bytes(flat: Tensor) -> Tensor:
    return flat.detach().view(torch.uint8).view(-1, flat.itemsize)  # (elements, bytes)


class SharedStepAllReduce(GradientAllReduce):
    """A gradient exchange in which each rank's optimizer updates only its own slice of the shared parameters.

    The optimizer keeps its parameter groups, learning rates and schedule.
    """

    flat: SharedBuffers

    replica: Replica

    def __init__(self, replica: Replica, link: Link, checks: StepChecks) -> None:
        super().__init__(replica, link, checks=checks)
        names = {id(p): n for n, p in replica.params.items()}
        optimizer = replica.optimizer
        self.slices = self.flat.slices
        self.groups = [[names[id(p)] for p in group["params"]] for group in optimizer.param_groups]
        states = {names[id(p)]: state for p, state in optimizer.state.items()}
        optimizer.state.clear()
        for group, members in zip(optimizer.param_groups, self.groups, strict=True):
            group["params"] = [self.slices[n].param for n in members if n in self.slices]
        for name, state in states.items():
            if name in self.slices:
                optimizer.state[self.slices[name].param] = slice_state(state, self.slices[name].part)
        self.stepped = {n: s.param for n, s in self.slices.items()}
        replica.shard_optimizer(self.stepped, self.optimizer_state)
        self.entries: dict[str, Entry] = {n: Dense(s.grad) for n, s in self.slices.items()}
        self.clips = [each for each in replica.chain if isinstance(each, ClipNorm)]
        self.copies = PrivateCopies(replica.params, link, type(replica.task).__name__)

    def _make_buffers(self) -> FlatBuffers:
        return SharedBuffers(self.replica.params, self.link)

    def before_step(self) -> None:
        self.copies.begin_step()

    def check_task(self, method: str) -> None:
        self.copies.check(method)

    def _fill_tail(self, update: Update, is_global: bool) -> None:
        super()._fill_tail(update, is_global)
        if self.copies.find_changes():
            self.rows[self.link.rank, FLAGS_COLUMN] += HAS_WRITTEN

    def agree(self, flags: Sequence[float]) -> None:
        super().agree(flags)
        if max(flags) >= HAS_WRITTEN:
            self.copies.publish()

    def _combined(self, update: Update, correction: float, presence: list[float]) -> Update:
        """Return the averaged gradients of this rank's slices."""
        entries = self.entries
        if not all(presence):
            entries = {n: e for n, e in entries.items() if presence[self.position[n]]}
        joined = Update(entries, sum(self.replica.report.weights), update.version)
        if self.clips:
            square = torch.tensor([norm(joined.tensors()) ** 2], dtype=torch.float64)
            self.link.all_reduce([square])
            for clip in self.clips:
                clip.norm = square[0].sqrt()
        return joined

    def whole(self, update: Update) -> Iterator[tuple[str, Tensor]]:
        """Yield the full averaged gradients on rank 0. They are read from shared memory, not from ``update``."""
        flat = self.flat.whole(self.link)
        if flat is None:
            return
        for name, start in self.flat.starts.items():
            if self.presence[self.position[name]]:
                p = self.replica.params[name]
                yield name, flat[start : start + p.numel()].view(p.shape)

    def after_step(self, step: int) -> None:
        """Wait until every rank has updated its slice."""
        self.link.barrier()
        self.copies.refresh()

    def close(self) -> None:
        self.copies.close()
        super().close()

    def optimizer_state(self) -> dict[str, Any]:
        """Gather the optimizer state in single-process format.

        All ranks must call this. Only rank 0 receives the full tensors.
        """
        local_state = optimizer_state_by_name(self.replica.optimizer, self.stepped)
        described = {name: describe_state(state) for name, state in local_state["state"].items()}
        by_rank = all_gather_object(self.link, {name: description for name, (description, _) in described.items()})
        known = {name: description for each in reversed(by_rank) for name, description in each.items()}

        @cache  # all ranks make the same calls in the same order, because they have the same descriptions
        def gather(key: str, dtype: torch.dtype) -> Tensor | None:
            parts = {name: large[key] for name, (_, large) in described.items() if key in large}
            return self.flat.whole_state(self.link, {n: t for n, t in parts.items() if t.dtype == dtype}, dtype)

        def provide(name: str, key: str, _: list[int], dtype: torch.dtype) -> Tensor | str:
            flat = gather(key, dtype)
            if flat is None:
                return LARGE
            p = self.replica.params[name]
            return flat.narrow(0, self.flat.starts[name], p.numel()).view(p.shape)

        states = {name: described_state(description, partial(provide, name)) for name, description in known.items()}
        order = [name for members in self.groups for name in members if name in states]
        groups = [
            group | {"params": members} for group, members in zip(local_state["param_groups"], self.groups, strict=True)
        ]
        return {"state": {name: states[name] for name in order}, "param_groups": groups}


def slice_state(state: Mapping[str, Any], part: slice) -> dict[str, Any]:
    return {
        key: value.reshape(-1)[part].clone() if is_per_element(key, value) else value for key, value in state.items()
    }
