"""A substitute for FSDP's all-gather during the ``split_loss`` check, when the parameters have their initial values."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence

import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import _disable_current_modes

from weft.comm.collectives import byte_view
from weft.comm.link import Link, all_gather_object
from weft.engine.inspection.fingerprints import checksum, fingerprint
from weft.patterns.model_parallel.dtensors import cuts_of
from weft.resilience.slice_index import apply_cuts


class LocalGather:
    """Computes a block's parameters again instead of receiving them.

    Each rank compares its own part of the result with its real shards, and all compare their checksums. The result is
    therefore that of the all-gather, and the check still notices a wrong shard.

    Args:
        link: Connects the workers that shard ``model``.
        originals: The result of ``InitialWeights.originals``.
    """

    def __init__(self, link: Link, model: nn.Module, originals: Mapping[str, Callable[[], Tensor]]) -> None:
        self.link = link
        self._originals = {id(param): originals.get(name) for name, param in model.named_parameters()}

    def __call__(self, output: Tensor, params: Sequence[tuple[Tensor, torch.dtype | None]]) -> bool:
        """Complete ``output``, which has this rank's shards of ``params``. Return False if any rank cannot."""
        with _disable_current_modes(), torch.autocast("cpu", enabled=False), torch.no_grad():
            digest = self._fill(byte_view(output).view(self.link.world, -1), params)
            digests = set(all_gather_object(self.link, digest))
        return digests == {digest} and digest is not None

    def _fill(self, rows: Tensor, params: Sequence[tuple[Tensor, torch.dtype | None]]) -> str | None:
        """Write each rank's shards to its row and return their digest, or None if this rank's would change."""
        rank = self.link.rank
        checksums = []
        for param, dtype in params:
            compute = self._originals.get(id(param))
            if compute is None:
                return None
            shards = self._shards(compute(), param, dtype)
            checksums.append(checksum(shards))
            columns = rows[:, : shards.shape[1]]
            if not torch.equal(columns[rank].cpu(), shards[rank]):
                return None
            columns.copy_(shards)
            rows = rows[:, shards.shape[1] :]
        return None if rows.numel() else fingerprint(checksums)

    def _shards(self, values: Tensor, param: Tensor, dtype: torch.dtype | None) -> Tensor:
        """Return the bytes of all padded shards of a parameter, with one row for each rank."""
        tensor_parallel_cuts = cuts_of(param)[:-1]
        for dim, (offset, size) in enumerate(zip(*apply_cuts(values.shape, tensor_parallel_cuts), strict=True)):
            values = values.narrow(dim, offset, size)
        world = self.link.world
        shape = (math.ceil(len(values) / world) * world, *values.shape[1:])
        padded = torch.zeros(shape, dtype=dtype or values.dtype, device="cpu")
        padded[: len(values)] = values
        return byte_view(padded).view(world, padded.nbytes // world)
