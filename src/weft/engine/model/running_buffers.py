"""Tracking of the model buffers that training changes, such as BatchNorm statistics or a running mean."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from itertools import compress
from typing import NamedTuple, cast

import torch
from torch import Tensor, nn

from weft.errors import TaskError
from weft.utils.dtype_names import dtype_name

#: The location of a buffer: its module's buffer dict, and its name there.
BufferSlot = tuple[dict[str, Tensor | None], str]


def buffer_slots(model: nn.Module, names: Collection[str]) -> dict[str, list[BufferSlot]]:
    """Return the locations of each named buffer. A shared buffer has one location per module that holds it."""
    of = {id(b): n for n, b in model.named_buffers() if n in names}
    slots: dict[str, list[BufferSlot]] = {n: [] for n in of.values()}
    for module in model.modules():
        for key, buffer in module._buffers.items():
            if id(buffer) in of:
                slots[of[id(buffer)]].append((module._buffers, key))
    return slots


@contextmanager
def discard_writes(buffers: Sequence[BufferSlot]) -> Iterator[None]:
    """Replace ``buffers`` with copies inside this context, so that writes to them are discarded."""
    kept = [of[name] for of, name in buffers]
    for of, name in buffers:
        of[name] = torch.clone(cast(Tensor, of[name]))
    try:
        yield
    finally:
        for (of, name), buffer in zip(buffers, kept, strict=True):
            of[name] = buffer


def saved_buffers(model: nn.Module) -> set[str]:
    """Return the names of the model's persistent buffers, which are the ones included in its state_dict."""
    names = set()
    for prefix, module in model.named_modules(remove_duplicate=False):
        keys = (key for key, buffer in module._buffers.items() if buffer is not None)
        names |= {f"{prefix}.{key}" if prefix else key for key in keys if key not in module._non_persistent_buffers_set}
    return names


def fill_lowest(buffer: Tensor) -> None:
    """Fill an integer or boolean buffer with its dtype's lowest value, so that it does not affect a max reduction."""
    buffer.fill_(False if buffer.dtype == torch.bool else torch.iinfo(buffer.dtype).min)


class TrackedBuffer(NamedTuple):
    name: str
    places: list[BufferSlot]
    tensor: Tensor


class ModelBuffers:
    """A tracker that keeps each model buffer the same tensor object throughout training.

    Exchanges, servers and checkpoints hold references to these tensors. If a module reassigns a buffer (``self.mean =
    new``), the new values are copied into the original tensor, which is then put back.
    """

    def __init__(self, model: nn.Module, running: Collection[str], who: str) -> None:
        """Start tracking the buffers of ``model``.

        Args:
            running: The names of the buffers that training is known to change.
            who: The task's name, for use in error messages.
        """
        self.who = who
        saved = saved_buffers(model)
        named = dict(model.named_buffers())
        held = [TrackedBuffer(n, at, named[n]) for n, at in buffer_slots(model, named.keys()).items()]
        self.running = [each for each in held if each.name in running]
        self.static = [each for each in held if each.name not in running and each.name in saved]
        self._versions: list[int] = []

    @property
    def running_places(self) -> list[BufferSlot]:
        return [place for each in self.running for place in each.places]

    def after_step(self) -> Sequence[str]:
        """Handle the buffer writes of a training step, and return the names of buffers written for the first time.

        If the step assigned a new tensor to a buffer, its values are copied into the original tensor, which is then put
        back. The returned buffers are added to ``running``.
        """
        for _, at, tensor in self.running:
            for of, key in at:
                if of.get(key) is not tensor:
                    self._restore_tensors(self.running)
                    break
        if not self.static:
            return ()
        versions = [tensor._version for _, _, tensor in self.static]
        if versions == self._versions and all(of.get(key) is t for _, at, t in self.static for of, key in at):
            return ()
        late = [
            each
            for each, before, now in zip(self.static, self._versions, versions, strict=True)
            if before != now or any(of.get(key) is not each.tensor for of, key in each.places)
        ]
        self._restore_tensors(late)
        self.follow(names := [each.name for each in late])
        return names

    def accept_writes(self) -> None:
        """Keep what all workers have just written alike, which therefore needs no synchronization."""
        self._restore_tensors([*self.running, *self.static])
        self.begin()

    def begin(self) -> None:
        """Record the current buffer versions as the baseline for detecting writes."""
        self._versions = [each.tensor._version for each in self.static]

    def follow(self, names: Collection[str]) -> None:
        """Treat the buffers ``names`` as changed by training from now on, because some worker has written to them."""
        self.running += [each for each in self.static if each.name in names]
        self.static = [each for each in self.static if each.name not in names]
        self.begin()

    @torch.no_grad()
    def _restore_tensors(self, held: Sequence[TrackedBuffer]) -> None:
        replaced: list[tuple[TrackedBuffer, Tensor]] = []
        for each in held:
            now = [of.get(key) for of, key in each.places]
            if all(tensor is each.tensor for tensor in now):
                continue
            if any(tensor is not now[0] for tensor in now):
                raise TaskError(
                    f"Buffer {each.name!r} of {self.who}'s model is shared by {len(now)} modules, but one of them "
                    "reassigned it. Write to it in place (copy_), or give each module its own buffer."
                )
            check_replacement(self.who, each.name, each.tensor, now[0])
            replaced.append((each, cast(Tensor, now[0])))
        held_ids = {id(each.tensor) for each in held}
        # Modules may swap their buffers, or assign a view of one to another.
        values = [new.clone() if id(new) in held_ids or new._base is not None else new for _, new in replaced]
        for (each, _), value in zip(replaced, values, strict=True):
            each.tensor.copy_(value)
            for of, key in each.places:
                of[key] = each.tensor


def check_replacement(who: str, name: str, before: Tensor, now: Tensor | None) -> None:
    """Raise TaskError if a buffer was reassigned a value that cannot be copied into its original tensor."""
    if now is None:
        raise TaskError(
            f"{who} removes buffer {name!r} from the model during training. Keep it, because workers synchronize it "
            "and checkpoints save it."
        )
    if now.shape != before.shape:
        raise TaskError(
            f"{who} changes the shape of buffer {name!r} during training, from {tuple(before.shape)} to "
            f"{tuple(now.shape)}. Synchronization and checkpoints need a fixed shape. Give it its final shape in "
            "model(), running a batch through the model there if necessary, and write to a slice of it. If it is a "
            "per-worker cache, make it a plain attribute of its module instead of a buffer."
        )
    if not torch.can_cast(now.dtype, before.dtype):
        new, old = (dtype_name(tensor.dtype) for tensor in (now, before))
        raise TaskError(
            f"{who} assigns a tensor of dtype {new} to buffer {name!r}, which has dtype {old}. Create the buffer with "
            "its final dtype."
        )


class BufferWriteDetector:
    """A tracker that finds the buffers written in the preflight, and checks that workers can synchronize them."""

    def __init__(self, model: nn.Module, who: str) -> None:
        self.model = model
        self.who = who
        self.saved = saved_buffers(model)
        self.buffers = ModelBuffers(model, dict(model.named_buffers()), who)
        self.values = [(b._version, b.detach().clone()) for _, _, b in self.buffers.running]

    def written(self) -> set[str]:
        """Return the names of the buffers written so far.

        Non-persistent buffers that changed shape are treated as caches and left out. Raise TaskError if the task added
        a persistent buffer.
        """
        if new := sorted(saved_buffers(self.model) - self.saved):
            raise TaskError(
                f"{self.who} adds buffer {new[0]!r} to the model in its first training step, but only buffers created "
                "in model() are synchronized and saved. Create it there. If it is a per-worker cache, register it "
                "with persistent=False."
            )
        shapes = {n: b.shape for n, b in self.model.named_buffers(remove_duplicate=False)}
        stays = [n in self.saved or shapes.get(n) == b.shape for n, _, b in self.buffers.running]
        self.buffers.running = list(compress(self.buffers.running, stays))
        self.values = list(compress(self.values, stays))
        self.buffers.after_step()
        watched = zip(self.buffers.running, self.values, strict=True)
        return {n for (n, _, b), (version, value) in watched if not (b._version == version and torch.equal(b, value))}


def batch_norm_statistics(model: nn.Module) -> set[str]:
    """Name the buffers that BatchNorm updates in training, even if only later batches run them."""
    norms = (module for module in model.modules() if isinstance(module, nn.modules.batchnorm._BatchNorm))
    ids = {id(buffer) for norm in norms if norm.training and norm.track_running_stats for buffer in norm.buffers()}
    return {name for name, buffer in model.named_buffers() if id(buffer) in ids}


def has_batch_norm(model: nn.Module, counts_sync: bool = True) -> bool:
    kinds = (nn.BatchNorm1d, nn.BatchNorm2d, nn.BatchNorm3d, *([nn.SyncBatchNorm] if counts_sync else []))
    return any(isinstance(module, kinds) and module.training for module in model.modules())
