"""Deferred initialization of a range of a matrix's rows, in time and memory that do not depend on its other rows.

The recorded operations are replayed on one block of rows at a time. A random operation skips the generator ahead to
that block, so the values are those of an ordinary initialization.
"""

from __future__ import annotations

import dataclasses
import math
from collections import defaultdict
from collections.abc import Callable, Mapping
from typing import Any, cast

import numpy as np
import torch
from torch import Tensor

from weft.engine.model.deferred_init import (
    CPU,
    OVERWRITING,
    CannotDefer,
    DeferredInit,
    RecordedOp,
    RecordingBudget,
    TensorSpec,
    leaves_of,
    map_leaves,
)
from weft.engine.model.generator_skip import can_skip, skip_draws
from weft.engine.model.lazy_safetensors import FileTensor

BLOCK_ELEMENTS = 1 << 20
GROUP = 16  # torch computes normal values in groups of this size, and a shorter tensor in another way
MAX_SIGMAS = 9  # a uniform float64 yields no normal value beyond this
TRUNCATED_NORMAL = "_no_grad_trunc_normal_"
RANDOM = {"normal", "normal_", "uniform_", "rand", "rand_like", "randn", "randn_like", TRUNCATED_NORMAL}
#: The operations that treat all elements alike, although they lack torch's pointwise tag.
POINTWISE = {
    *(name.removeprefix("aten::") for name in OVERWRITING),
    *("empty", "zeros", "ones", "full", "empty_like", "zeros_like", "ones_like", "full_like"),
    *("_to_copy", "clone"),
}


def empty_rows(rows: int, width: int, dtype: torch.dtype) -> Tensor:
    """Allocate a matrix for random access. Unlike torch, NumPy asks for huge pages, which make that faster."""
    return torch.from_numpy(np.empty((rows, width * dtype.itemsize), np.uint8)).view(dtype)


def specs_of(done: RecordedOp) -> list[TensorSpec]:
    """Return an operation's deferred tensors, beginning with its new ones."""
    inputs = [each for each in leaves_of((done.args, done.kwargs)) if isinstance(each, TensorSpec)]
    return [spec for _, spec in done.makes] + inputs


def run_on_rows(done: RecordedOp, rows: int, convert: Callable[[Any], Tensor]) -> Tensor:
    """Run an operation on ``rows`` rows. ``convert`` returns those rows of each of its tensors."""
    args, kwargs = map_leaves((TensorSpec, Tensor), convert, (list(done.args), done.kwargs))
    if isinstance(done.op, torch._ops.OpOverload):
        for position, argument in enumerate(done.op._schema.arguments):
            if argument.name == "size":
                args[position] = [rows, *args[position][1:]]
    return cast(Tensor, done.op(*args, **kwargs))


class RandomRows:
    """The result of a random operation that fills a contiguous matrix, in blocks. The last block has the remainder.

    If the operation's number of draws depends on their values, it runs as one block. Beyond ``max_whole_bytes``, each
    block gets its own seed instead, so the values have only the same distribution.
    """

    def __init__(self, done: RecordedOp, max_whole_bytes: float) -> None:
        assert done.began is not None
        self.done = done
        self.began = done.began
        self.spec = specs_of(done)[0]
        self.rows, self.width = self.spec.size
        self.block_rows = GROUP * math.ceil(BLOCK_ELEMENTS / self.width / GROUP)
        self.draws_per_row = self._measure_draws() if self.rows >= 2 * self.block_rows else 0
        if not self.draws_per_row and self.rows * self.width * self.spec.dtype.itemsize <= max_whole_bytes:
            self.block_rows = self.rows
        self.last = max(0, self.rows // self.block_rows - 1)
        self.rewind()

    @staticmethod
    def supports(done: RecordedOp) -> bool:
        spec, *others = specs_of(done)
        has_inputs = bool(others) or any(isinstance(each, Tensor) for each in done.args)
        is_matrix = len(spec.size) == 2 and all(spec.size) and spec.stride == (spec.size[1], 1)
        return is_matrix and done.name in RANDOM and (not has_inputs or done.name.endswith("like"))

    def rewind(self) -> None:
        """Free the current block."""
        self._index = -1
        self._values = torch.empty(0)
        self._state = self.began  # after the current block

    def final_state(self) -> Tensor:
        self._seek(self.last)
        state = self._state
        self.rewind()
        return state

    def read(self, start: int, stop: int) -> Tensor:
        parts = []
        while start < stop:
            self._seek(min(start // self.block_rows, self.last))
            offset = self._index * self.block_rows
            parts.append(self._values[start - offset : stop - offset])
            start += len(parts[-1])
        return torch.cat(parts)

    def _seek(self, index: int) -> None:
        if index == self._index:
            return
        start = index * self.block_rows
        if index and not self.draws_per_row:
            generator = torch.Generator().set_state(self.began)
            seed = int(torch.randint(1 << 62, (), generator=generator, device=CPU))
            self._state = generator.manual_seed(seed + index).get_state()
        elif index != self._index + 1:
            self._state = skip_draws(self.began, start * self.draws_per_row)
        rows = self.rows - start if index == self.last else self.block_rows
        self._values, self._state = self._draw(self._state, rows)
        self._index = index

    def _draw(self, state: Tensor, rows: int) -> tuple[Tensor, Tensor]:
        """Return ``rows`` rows drawn from the generator's ``state``, and its next state."""
        generator = self.done.generator
        assert generator is not None
        previous = generator.get_state()
        generator.set_state(state)
        try:
            scratch = torch.empty(rows, self.width, dtype=self.spec.dtype, device=CPU)
            return run_on_rows(self.done, rows, lambda _: scratch), generator.get_state()
        finally:
            generator.set_state(previous)

    def _measure_draws(self) -> int:
        """Return the draws per row with which two blocks reproduce a whole matrix, or 0 if there is no such number."""
        if self.done.name == TRUNCATED_NORMAL:  # a trial would miss a rare rejection
            _, mean, std, low, high = self.done.args[:5]
            if min(mean - low, high - mean) < MAX_SIGMAS * std:
                return 0
        whole, end = self._draw(self.began, 2 * GROUP + 1)
        head, _ = self._draw(self.began, GROUP)
        for draws in (self.width, 2 * self.width):
            tail, state = self._draw(skip_draws(self.began, GROUP * draws), GROUP + 1)
            if torch.equal(torch.cat([head, tail]), whole) and torch.equal(state, end) and can_skip():
                return draws
        return 0


class RowwiseInit(DeferredInit):
    """A ``DeferredInit`` that can compute some rows of a matrix without the others.

    Args:
        max_whole_bytes: The size of the largest matrix that may be computed at once, if an operation requires that.
        budget: See ``DeferredInit``.
    """

    def __init__(self, max_whole_bytes: float, budget: RecordingBudget | None = None) -> None:
        super().__init__(budget=budget)
        self.max_whole_bytes = max_whole_bytes
        self._random: dict[int, RandomRows] = {}  # by position in the log

    def _advance_generator(self, done: RecordedOp, generator: torch.Generator) -> None:
        if not RandomRows.supports(done):
            spec = specs_of(done)[0]
            if spec.stride != (1,) or spec.size[0] > BLOCK_ELEMENTS:  # a single row needs no room for the others
                self._check_size(spec, done)
            return super()._advance_generator(done, generator)
        random = self._random[len(self.log)] = RandomRows(done, self.max_whole_bytes)
        generator.set_state(random.final_state())

    def _check_size(self, spec: TensorSpec, done: RecordedOp) -> None:
        if self._bytes_of([spec.key]) > self.max_whole_bytes:
            raise CannotDefer(f"{done.name} needs the whole table", self._lines[spec.key])

    @torch.no_grad()
    def rows(self, matrix: Tensor, start: int, stop: int) -> Tensor:
        """Return a copy of ``matrix[start:stop]``. The matrix need not be deferred."""
        result = empty_rows(stop - start, matrix.shape[1], matrix.dtype)
        if not self.is_deferred(matrix):
            return result.copy_(matrix[start:stop])
        spec = self._spec_of(matrix)
        needed = self._needed_for(self._last_writes[spec.key])
        layout = RowLayout(len(matrix), [storage.nbytes() for storage in self._storages])
        obstacles = [index for index in needed if not self._is_rowwise(index, layout)]
        if obstacles or layout.rows_of(spec) != range(len(matrix)):
            self._check_size(spec, self.log[(obstacles or needed)[0]])
            return result.copy_(self.values(matrix)[start:stop])

        # Assign each operation to the blocks that it touches, so that a block does not visit the others' writes.
        block_rows = math.ceil(BLOCK_ELEMENTS / matrix.shape[1])
        by_block = defaultdict(list)
        for index in needed:
            rows = layout.rows_of(specs_of(self.log[index])[0])
            first = max(rows.start, start) - start
            last = min(rows.stop, stop) - 1 - start
            if first <= last:
                for number in range(first // block_rows, last // block_rows + 1):
                    by_block[number].append(index)

        for number, indices in by_block.items():
            first = number * block_rows
            block = result[first : first + block_rows]
            window = range(start + first, start + first + len(block))
            keys = {key for index in indices for key in self.log[index].outputs}
            memory = {key: torch.UntypedStorage(len(window) * layout.row_bytes(key)) for key in keys}
            for index in indices:
                self._replay_rows(index, layout, window, memory)
            block.copy_(layout.clip(spec, window).within(memory))
        for random in self._random.values():
            random.rewind()
        return result

    def _is_rowwise(self, index: int, layout: RowLayout) -> bool:
        """Return True if each row of an operation's result depends only on the same row of its deferred inputs."""
        done = self.log[index]
        (rows, _), *others = {(layout.rows_of(spec), len(spec.size)) for spec in specs_of(done)}
        if others or not rows or len(done.outputs) > 1:
            return False
        if index in self._random:
            return len(rows) == self._random[index].rows
        if done.generator is not None:
            return len(rows) == 1 and not done.makes
        is_pointwise = torch.Tag.pointwise in getattr(done.op, "tags", ()) or done.name in POINTWISE
        return is_pointwise or done.op is FileTensor.read

    def _replay_rows(
        self, index: int, layout: RowLayout, window: range, memory: Mapping[int, torch.UntypedStorage]
    ) -> None:
        """Apply an operation to ``memory``, which holds the rows ``window`` of each storage."""
        done = self.log[index]
        target = specs_of(done)[0]
        rows = layout.rows_of(target)
        start = max(rows.start, window.start) - rows.start
        stop = min(rows.stop, window.stop) - rows.start

        def convert(value: TensorSpec | Tensor) -> Tensor:
            if isinstance(value, TensorSpec):
                return layout.clip(value, window).within(memory)
            has_rows = len(rows) > 1 and value.dim() == len(target.size) and len(value) > 1
            return value[start:stop] if has_rows else value

        if index in self._random:
            convert(target).copy_(self._random[index].read(start, stop))
        elif done.op is FileTensor.read:
            convert(target).copy_(done.args[0].rows(start, stop).read())
        elif done.makes:
            convert(target).copy_(run_on_rows(done, stop - start, convert))
        elif len(rows) == 1:
            with done.rewinding():
                done.run(convert)
        else:
            run_on_rows(done, stop - start, convert)


@dataclasses.dataclass(frozen=True)
class RowLayout:
    """Regards every storage as ``count`` rows of equal size. ``storage_bytes`` is indexed by key."""

    count: int
    storage_bytes: list[int]

    def row_bytes(self, key: int) -> int:
        return self.storage_bytes[key] // self.count

    def rows_of(self, spec: TensorSpec) -> range:
        """Return the rows of a view that lies in one row or has one per index. For other views, the range is empty."""
        width, remainder = divmod(self.storage_bytes[spec.key], self.count * spec.dtype.itemsize)
        if remainder or not width:
            return range(0)
        first, column = divmod(spec.offset, width)
        extents = [(size - 1) * stride for size, stride in zip(spec.size, spec.stride, strict=True)]
        if column + sum(extents) < width:
            return range(first, first + 1)
        is_row_major = spec.stride[0] == width and column + sum(extents[1:]) < width
        return range(first, first + spec.size[0]) if is_row_major else range(0)

    def clip(self, spec: TensorSpec, window: range) -> TensorSpec:
        """Return the part of a view in the rows ``window``, for a storage that holds only those."""
        rows = self.rows_of(spec)
        width = self.row_bytes(spec.key) // spec.dtype.itemsize
        start = max(rows.start, window.start)
        stop = min(rows.stop, window.stop)
        size = (stop - start, *spec.size[1:]) if len(rows) > 1 else spec.size
        return dataclasses.replace(spec, size=size, offset=(start - window.start) * width + spec.offset % width)
