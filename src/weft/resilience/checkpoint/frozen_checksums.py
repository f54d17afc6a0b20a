"""Checksums of frozen tensors. They are computed again only if a faster hash on the tensor's device has changed."""

from __future__ import annotations

import contextlib
import zlib
from collections.abc import Mapping

import torch
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from torch import Tensor

from weft.comm.collectives import byte_view
from weft.resilience.checkpoint.parts import pieces_of

CHUNK_WORDS = 1 << 20  # hashing takes 16 bytes of device memory for each


class FrozenChecksums:
    """A cache of the CRCs of each tensor's pieces. It ignores version counters, since ``.data`` bypasses them."""

    def __init__(self) -> None:
        self._known: dict[str, tuple[list[int] | None, list[int]]] = {}  # the hashes and the CRCs

    def of(self, tensors: Mapping[str, Tensor]) -> dict[str, list[int]]:
        hashes = {key: host_hashes(tensor) for key, tensor in tensors.items() if tensor.is_cpu}
        with contextlib.suppress(torch.OutOfMemoryError):
            hashes |= device_hashes({key: tensor for key, tensor in tensors.items() if tensor.is_cuda})
        for key, tensor in tensors.items():
            is_unchanged = key in hashes and key in self._known and self._known[key][0] == hashes[key]
            if not is_unchanged:
                self._known[key] = hashes.get(key), [zlib.crc32(piece) for piece in pieces_of(tensor)]
        return {key: self._known[key][1] for key in tensors}


def host_hashes(tensor: Tensor) -> list[int]:
    """Hash each piece with GMAC, which CPUs compute about twice as fast as zlib's CRC. The key need not be secret."""
    gmac = AESGCM(bytes(16))
    return [int.from_bytes(gmac.encrypt(bytes(12), b"", piece)) for piece in pieces_of(tensor)]


def device_hashes(tensors: Mapping[str, Tensor]) -> dict[str, list[int]]:
    """Hash each chunk of the tensors on their common device, and read all results at once.

    A hash is the sum of 32-bit words times random 64-bit factors. Like a CRC, it misses at most one in 2**32 changes.
    """
    if not tensors:
        return {}
    # A word may be a single byte, and the chunks of a tensor must not depend on the other tensors.
    length = min(CHUNK_WORDS, max(1 + tensor.nbytes for tensor in tensors.values()))
    factors = torch.empty(length, dtype=torch.int64, device="cpu")
    factors.random_(-(2**63), None, generator=torch.Generator().manual_seed(0))
    factors = factors.to(next(iter(tensors.values())).device)

    sums = {}
    for key, tensor in tensors.items():
        words = byte_view(tensor.detach().resolve_conj().resolve_neg().contiguous())
        if len(words) % 4 == 0 and words.storage_offset() % 4 == 0:
            words = words.view(torch.int32)
        sums[key] = [chunk.long().mul_(factors[: len(chunk)]).sum() for chunk in words.split(length)]
    values = iter(torch.stack([each for chunks in sums.values() for each in chunks]).tolist())
    return {key: [next(values) for _ in chunks] for key, chunks in sums.items()}
