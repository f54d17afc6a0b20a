"""PowerSGD (Vogels et al. 2019, arXiv 1905.13727), which sends a rank-r approximation of each gradient matrix.

For a matrix M of shape (n, m), an exchange starts from the previous Q. It all-reduces P = M Q, orthonormalizes P, and
then all-reduces Q = M^T P, for r (n + m) elements in total. One all-reduce carries the P of all matrices and a second
carries their Q, so the order of collectives is the same on every rank.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from weft.codecs.base import Codec, CodecKeys, Exchanging, Scratch, Segments, Sum
from weft.codecs.spec import warmup_value


class Matrix(NamedTuple):
    name: str
    start: int  # offset in the flat tensor
    rows: int
    columns: int
    rank: int

    @property
    def numel(self) -> int:
        return self.rows * self.columns


class PowerSgd(Codec):
    """The PowerSGD codec, which approximates each tensor by the product of two rank-r factors.

    Each tensor in ``segments`` is flattened to an (n, m) matrix. Its factors are stored transposed for speed, as
    P (r, n) and Q (r, m). A tensor is sent uncompressed if its factors would not be smaller. During the warm-up, r
    starts so high that nothing is compressed, and then decreases.
    """

    name = "powersgd"
    linear = True

    def __init__(self, rank: int, segments: Segments, seed: int = 0) -> None:
        self.rank = rank
        self.segments = segments
        self.seed = seed
        self.numel = sum(shape.numel() for _, shape in segments)
        self._q: Tensor | None = None
        self._scratch = Scratch()
        self._lay_out(dict.fromkeys((name for name, _ in segments), rank))

    def _lay_out(self, ranks: Mapping[str, int]) -> None:
        self.matrices: list[Matrix] = []
        self.whole: list[slice] = []
        start = 0
        for name, shape in self.segments:
            numel = shape.numel()
            rows = shape[0] if len(shape) > 1 else 1
            columns = numel // max(rows, 1)
            if len(shape) > 1 and 0 < ranks.get(name, 0) * (rows + columns) < numel:
                self.matrices.append(Matrix(name, start, rows, columns, ranks[name]))
            elif numel:
                self.whole.append(slice(start, start + numel))
            start += numel

    def warm_up(self, done: float) -> None:
        """Set the approximation rank for the warm-up progress ``done``.

        When the rank drops, the rows of Q with the largest norms are kept, because they contribute the most.
        """
        rank = round(warmup_value(max(self.numel, self.rank), self.rank, done))
        before = list(self.matrices)
        self._lay_out(dict.fromkeys((name for name, _ in self.segments), rank))
        if self._q is None or self.matrices == before:
            return
        self._scratch = Scratch()  # frees the larger payload, which at first has the size of the model
        old = dict(zip((m.name for m in before), self._each_q(self._q, before), strict=True))
        self._q = self._first_q(self._q)
        for m, q in zip(self.matrices, self._each_q(self._q, self.matrices), strict=True):
            if (held := old.get(m.name)) is not None:
                norms = torch.linalg.vector_norm(held, dim=1)
                keep = norms.topk(min(m.rank, len(held))).indices.sort().values
                q[: len(keep)] = held[keep]

    def nbytes(self, numel: int, itemsize: int = 4) -> int:
        if numel != self.numel:
            raise ValueError(f"The powersgd codec was built for {self.numel} elements, but got {numel}.")
        return itemsize * (self._p_numel + self._q_numel + self._whole_numel)

    def sums(self, numel: int, itemsize: int = 4) -> list[int]:
        return [itemsize * (self._p_numel + self._whole_numel), itemsize * self._q_numel]

    @property
    def _p_numel(self) -> int:
        return sum(m.rank * m.rows for m in self.matrices)

    @property
    def _q_numel(self) -> int:
        return sum(m.rank * m.columns for m in self.matrices)

    @property
    def _whole_numel(self) -> int:
        return sum(part.stop - part.start for part in self.whole)

    def _whole_places(self) -> Iterator[tuple[slice, slice]]:
        """Yield two slices for each tensor that is sent uncompressed.

        The first locates the tensor in the flat input, and the second locates it in the payload's uncompressed section.
        """
        at = 0
        for part in self.whole:
            numel = part.stop - part.start
            yield part, slice(at, at + numel)
            at += numel

    def _first_q(self, like: Tensor) -> Tensor:
        """Return a random initial Q that is the same on all ranks."""
        drawn = np.random.Generator(np.random.Philox(self.seed)).standard_normal(self._q_numel)
        return torch.from_numpy(drawn).to(like.device, like.dtype)

    def _each(self, x: Tensor, p: Tensor, q: Tensor) -> Iterator[tuple[Tensor, Tensor, Tensor]]:
        """Yield the views M (n, m), P (r, n) and Q (r, m) of each matrix."""
        at_p = at_q = 0
        for m in self.matrices:
            end_p = at_p + m.rank * m.rows
            end_q = at_q + m.rank * m.columns
            yield (
                x[m.start : m.start + m.numel].view(m.rows, m.columns),
                p[at_p:end_p].view(m.rank, m.rows),
                q[at_q:end_q].view(m.rank, m.columns),
            )
            at_p = end_p
            at_q = end_q

    @staticmethod
    def _each_q(q: Tensor, matrices: Sequence[Matrix]) -> list[Tensor]:
        parts = torch.split(q, [m.rank * m.columns for m in matrices])
        return [part.view(m.rank, m.columns) for m, part in zip(matrices, parts, strict=True)]

    def _buffers(self, x: Tensor) -> tuple[Tensor, Tensor, Tensor, Tensor]:
        """Return the buffers for one exchange as ``(first, p, uncompressed, q)``.

        ``first`` is the input of the first all-reduce. It consists of ``p``, which holds the P factors, and
        ``uncompressed``, which holds the other tensors. ``q`` holds the Q factors from the previous exchange.
        """
        if len(x) != self.numel:
            raise ValueError(f"The powersgd codec was built for {self.numel} elements, but got {len(x)}.")
        self._q = self._first_q(x) if self._q is None else self._q.to(x.device)  # a loaded Q is on the CPU
        first = self._scratch("first", self._p_numel + self._whole_numel, x.dtype, x.device)
        return first, first[: self._p_numel], first[self._p_numel :], self._q

    def exchange(self, x: Tensor, keys: CodecKeys, world: int, residual: Tensor | None = None) -> Exchanging:
        """Replace ``x`` with a low-rank approximation of its sum over all ranks (Algorithms 1 and 2 of the paper).

        All ranks compute one approximation together, so each rank's residual is its own input minus the approximated
        mean.
        """
        given = x if residual is None else residual.add_(x)
        first, p, uncompressed, q = self._buffers(given)
        for m, left, right in self._each(given, p, q):
            torch.mm(right, m.T, out=left)
        if self.whole:
            torch.cat([given[part] for part in self.whole], out=uncompressed)
        yield Sum([first])
        for m, left, right in self._each(given, p, q):
            orthonormalise_(left)
            torch.mm(left, m, out=right)
        yield Sum([q])
        for m, left, right in self._each(x, p, q):
            torch.mm(left.T, right, out=m)
        for part, place in self._whole_places():
            x[part] = uncompressed[place]
            if residual is not None:
                residual[part] = 0.0
        if residual is not None:
            for matrix in self.matrices:
                part = slice(matrix.start, matrix.start + matrix.numel)
                residual[part].sub_(x[part], alpha=1 / world)

    def encode(self, x: Tensor, keys: CodecKeys) -> Tensor:
        """Compress ``x`` without communicating. The payload holds P, the uncompressed tensors and Q, in that order.

        The stored Q, from which the next exchange starts, is not modified.
        """
        first, p, uncompressed, q = self._buffers(x)
        payload = self._scratch("payload", len(first) + len(q), x.dtype, x.device)
        own_q = payload[len(first) :]
        for (m, left, right), (_, _, own_right) in zip(self._each(x, p, q), self._each(x, p, own_q), strict=True):
            torch.mm(right, m.T, out=left)
            orthonormalise_(left)
            torch.mm(left, m, out=own_right)
        if self.whole:
            torch.cat([x[part] for part in self.whole], out=uncompressed)
        payload[: len(first)] = first
        return payload

    def add_to(self, out: Tensor, payload: Tensor, keys: CodecKeys, alpha: float = 1.0) -> None:
        p = payload[: self._p_numel]
        uncompressed = payload[self._p_numel : self._p_numel + self._whole_numel]
        for m, left, right in self._each(out, p, payload[self._p_numel + self._whole_numel :]):
            m.addmm_(left.T, right, alpha=alpha)
        for part, place in self._whole_places():
            out[part].add_(uncompressed[place], alpha=alpha)

    def state_dict(self) -> dict[str, Any]:
        """Return the Q factor of each compressed parameter, keyed by name, or {} before the first exchange."""
        if self._q is None:
            return {}
        return {m.name: q for m, q in zip(self.matrices, self._each_q(self._q, self.matrices), strict=True)}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        if not state:
            self._q = None
            return
        self._lay_out({name: len(q) for name, q in state.items()})  # restore the warm-up's ranks as they were saved
        if {m.name for m in self.matrices} != set(state):
            names = [name for name, shape in self.segments if len(shape) > 1]
            raise ValueError(
                f"The powersgd codec expects Q matrices for the parameters {names}, but the checkpoint holds them for "
                f"{sorted(state)}."
            )
        for m in self.matrices:
            if tuple(state[m.name].shape) != (m.rank, m.columns):
                raise ValueError(
                    f"The powersgd codec expects the Q matrix of {m.name} to have shape {(m.rank, m.columns)}, but it "
                    f"has shape {tuple(state[m.name].shape)} in the checkpoint."
                )
        self._q = torch.cat([state[m.name].reshape(-1) for m in self.matrices])


def orthonormalise_(rows: Tensor) -> None:
    """Orthonormalize ``rows`` of shape (r, n), where r <= n, in place with Householder QR.

    The paper uses Gram-Schmidt, which loses orthogonality when rows are nearly dependent, as in a low-rank gradient.
    Gram-Schmidt also never recovers from a zero row, whereas QR gives that row a new direction.
    """
    columns = rows.T.float() if rows.dtype in (torch.float16, torch.bfloat16) else rows.T
    rows.copy_(torch.linalg.qr(columns).Q.T)
