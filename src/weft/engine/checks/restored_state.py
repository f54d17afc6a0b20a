"""Compares the live weights and optimizer state with the checkpoint that they were loaded from."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import torch
from torch import Tensor

from weft.engine.inspection.fingerprints import fingerprint
from weft.engine.optimizers.optimizer_state import LARGE
from weft.resilience.checkpoint import Slice, StoredTensor
from weft.utils.name_lists import abbreviate_names
from weft.verification import Check, Verifier


def verify_weights(verifier: Verifier, live: Mapping[str, Any], saved: Mapping[str, Any], names: Iterable[str]) -> None:
    """Compare the parameters and buffers ``names`` of two state dicts. Raise CheckpointError if any differ."""
    # The task may have changed a dtype since the checkpoint.
    differing = [name for name in names if name in live and not is_restored(live[name], saved[name], may_round=True)]
    if not differing:
        verifier.passed(Check.RESTORED_WEIGHTS)
        return
    verifier.mismatch(
        Check.RESTORED_WEIGHTS,
        f"After loading the checkpoint, the model does not have the saved values of {abbreviate_names(differing)}. "
        "Training would not continue from the saved model. Make sure that load_state_dict() and its hooks load what "
        "state_dict() returns, and that tensors share memory only if they did when the checkpoint was saved.",
    )


def verify_optimizer(verifier: Verifier, live: Mapping[str, Any], saved: Mapping[str, Any]) -> None:
    """Compare the values and dtypes of two results of ``optimizer_state_by_name``, or of two state dicts.

    The optimizer may have added entries of its own, and converted its step count.
    """
    differing = []
    for name, entries in saved["state"].items():
        if not isinstance(entries, Mapping):  # it belongs to no parameter
            if not is_restored(live["state"].get(name), entries):
                differing.append(name)
            continue
        live_entries = live["state"].get(name, {})
        differing += [
            f"{key} of {name}"
            for key, value in entries.items()
            if not is_restored(live_entries.get(key), value, may_round=key == "step")
        ]
    if not differing:
        verifier.passed(Check.RESTORED_OPTIMIZER)
        return
    verifier.lost(
        Check.RESTORED_OPTIMIZER,
        f"After loading the checkpoint, the optimizer does not have the saved {abbreviate_names(differing)}, so the "
        "result may differ from an undisturbed run. Make sure that its load_state_dict() loads what state_dict() "
        "returns.",
    )


def is_restored(live: Any, saved: Any, may_round: bool = False) -> bool:
    """Return False if the part of a value that this process holds differs from that part of ``saved``.

    With ``may_round``, a tensor may have been cast to another dtype.
    """
    if isinstance(live, str) and live == LARGE:  # rank 0 has gathered it
        return True
    if isinstance(saved, list | tuple):
        return isinstance(live, list | tuple) and len(live) == len(saved) and all(map(is_restored, live, saved))
    if isinstance(saved, Mapping):
        return isinstance(live, Mapping) and all(is_restored(live.get(key), saved[key]) for key in saved)
    if isinstance(saved, str | torch.dtype):
        return bool(live == saved)
    if not isinstance(saved, Tensor | StoredTensor):
        return saved is None or (live is not None and not differs_as_number(live, saved))
    return is_tensor_restored(live, saved, may_round)


def is_tensor_restored(live: Any, saved: Tensor | StoredTensor, may_round: bool) -> bool:
    if isinstance(live, int | float):  # some optimizers convert their step count
        live = torch.tensor(live, dtype=saved.dtype)
    if not isinstance(live, Tensor | Slice) or tuple(live.shape) != tuple(saved.shape):
        return False

    part = live.local if isinstance(live, Slice) else live.detach()
    if part.is_meta or not part.numel():  # another stage or shard holds it
        return True
    if part.dtype != saved.dtype and not may_round:
        return False
    offsets = live.offsets if isinstance(live, Slice) else (0,) * part.dim()
    expected = read_region(saved, offsets, part.shape)
    return have_equal_values(part.cpu(), expected.to("cpu", part.dtype))


def differs_as_number(live: Any, saved: Any) -> bool:
    if isinstance(live, Slice):
        live = live.local
    return isinstance(saved, int | float) and saved == saved and bool(live != saved)


def read_region(saved: Tensor | StoredTensor, offsets: tuple[int, ...], shape: torch.Size) -> Tensor:
    if isinstance(saved, StoredTensor):
        return saved.read_into(torch.empty(shape, dtype=saved.dtype, device="cpu"), offsets)
    if saved.shape == shape:
        return saved
    return saved[tuple(slice(start, start + size) for start, size in zip(offsets, shape, strict=True))]


def have_equal_values(live: Tensor, saved: Tensor) -> bool:
    if live.layout != saved.layout or live.is_sparse:
        return have_equal_entries(live, saved)
    return torch.equal(live, saved) or fingerprint(live) == fingerprint(saved)  # NaN equals NaN only in the latter


def have_equal_entries(live: Tensor, saved: Tensor) -> bool:
    """Compare sparse tensors without making them dense."""
    pair = [each.to_sparse().coalesce() for each in (live, saved)]
    return len({fingerprint([each.indices(), each.values()]) for each in pair}) == 1
