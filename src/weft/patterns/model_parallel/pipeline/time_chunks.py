"""Wavefront execution of a recurrent model, whose layers work on different time chunks of a micro-batch at once.

Each recurrent block computes a chunk from its state after the previous chunk. Gradients flow back through the states
without truncation, so the result equals one pass over the full sequence. The code before the first recurrent block runs
once, at the first chunk. The code after the last one, including the loss, runs once at the last chunk.

A block is recurrent if it is an ``nn.RNN``, ``nn.GRU`` or ``nn.LSTM``. A custom block qualifies if it has an attribute
``time_dim`` (the time dimension of its input and output) and ``forward(x, state=None) -> (y, state)``, where the state
is a tensor or a tuple of tensors.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import torch
from msgspec.structs import replace
from torch import Tensor, nn
from torch.utils._pytree import tree_map_only

from weft.engine.checks.trial_pass import trial_pass
from weft.engine.model.deferred_init import tensors_of
from weft.engine.model.precision import full_precision
from weft.errors import Incompatible, TaskError
from weft.patterns.model_parallel.pipeline.backward import full_backward, needing_gradients, take_grad
from weft.patterns.model_parallel.pipeline.stage_runner import OutOfOrder, StagedModel
from weft.patterns.model_parallel.pipeline.surprises import Surprise
from weft.patterns.model_parallel.pipeline.tape import Boundary
from weft.patterns.model_parallel.planning.facts import PipelineFacts
from weft.task import Task

#: The tolerance between chunked and unchunked results, relative to the largest value. It exceeds float32 rounding from
#: a different summation order.
TOLERANCE = 1e-3
REMEDY = "Use -o chunks=1"


def time_dim(block: nn.Module) -> int | None:
    """Return the time dimension of a recurrent block, or None for any other block."""
    if isinstance(block, nn.RNNBase):
        return 1 if block.batch_first else 0
    declared: int | None = getattr(block, "time_dim", None)
    return declared


def recurrent(staged: StagedModel) -> list[int]:
    return [k for k, block in enumerate(staged.blocks) if time_dim(block) is not None]


class Wave:
    """Runs one pipeline stage on a micro-batch of sequences, one time chunk at a time.

    Call ``forward`` for each chunk in ascending order, then ``backward`` in descending order. The recurrent state is
    detached between chunks, so each chunk has its own autograd graph. ``backward`` passes the state's gradient on to
    the previous chunk, so gradients are not truncated.
    """

    def __init__(self, staged: StagedModel, items: range, through_time: range, chunks: int) -> None:
        self.staged = staged
        self.items = items
        self.inside = through_time
        self.chunks = chunks
        self.inputs: list[list[Tensor]] = [[] for _ in range(chunks)]
        self.output: list[list[Tensor]] = [[] for _ in range(chunks)]
        #: For each chunk, pairs of an output and the detached leaf that replaces it.
        self.seams: list[list[tuple[Tensor, Tensor]]] = [[] for _ in range(chunks)]
        self.states: dict[int, Any] = {}  # the state of each block, for the next chunk
        self.parts: list[Tensor] = []  # the input of the first recurrent block, by chunk
        self.whole: list[
            tuple[Tensor, list[Tensor]]
        ] = []  # (tensor computed before the first chunk, the leaves that replace it)
        self.ends: list[Tensor] = []  # the output of the last recurrent block, by chunk
        self.chunk = 0
        self.prefix: Boundary | None = None  # the tape up to the first recurrent block, which later chunks replay

    @property
    def finishes(self) -> bool:
        """Whether the stage includes code that follows the recurrent blocks, which runs only at the last time chunk."""
        return self.items.stop > self.inside.stop

    def forward(self, chunk: int, inputs: Any, code: Callable[[], Any]) -> Any:
        """Run the forward pass of one time chunk, and return the stage's boundary or loss for that chunk, or None.

        Args:
            inputs: The input received from the previous stage, or None.
            code: A function that computes the task's loss on the micro-batch.
        """
        self.chunk = chunk
        first = chunk == 0
        last = chunk == self.chunks - 1
        begin = self.items.start
        end = self.items.stop
        inside = self.inside
        self.inputs[chunk] = needing_gradients(inputs)
        if end <= inside.start:
            output = self._run(code, begin, end, inputs) if first else None
        elif begin > inside.stop:
            output = self._run(code, begin, end, inputs) if last else None
        elif begin == inside.stop:
            number = next(iter(inputs.tensors))
            self.ends.append(inputs.tensors[number])
            output = None
            if last:
                output = self._run(code, begin, end, Boundary(inputs.calls, inputs.tensors | {number: self._joined()}))
        else:
            end = end if last else min(end, inside.stop)
            if begin <= inside.start and not first:  # the preceding code already ran at the first chunk
                inputs = self.prefix
                begin = inside.start
            output = self._run(code, begin, end, inputs)
            if self.finishes and not last:
                output = None
        self.output[chunk] = needing_gradients(output)
        return output

    def _run(self, code: Callable[[], Any], begin: int, end: int, inputs: Any) -> Any:
        staged = self.staged
        outer = (staged.compute, staged.may_skip, staged.may_repeat)
        staged.compute = self._compute
        staged.may_skip = staged.may_repeat = False
        try:
            return staged.run(code, range(begin, end), inputs)
        except (OutOfOrder, Surprise) as error:
            raise TaskError(
                f"chunks={self.chunks} needs the same path in every call. {error} Or use -o chunks=1."
            ) from None
        finally:
            staged.compute, staged.may_skip, staged.may_repeat = outer

    def _compute(self, k: int, forward: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        if k not in self.inside or time_dim(self.staged.blocks[k]) is None:
            return forward(*args, **kwargs)
        x, state = input_and_state(*args, **kwargs)
        if k == self.inside.start:
            if self.chunk == 0:
                state = self._open(x, state)
            else:
                self.staged.on_item(k)
            x = self.parts[self.chunk]
        if self.chunk > 0:
            state = self.states[k]
        y, after = forward(x) if state is None else forward(x, state)
        if self.chunk < self.chunks - 1:
            self.states[k] = self._seam(after)
        if k == self.inside.stop - 1 and self.finishes:
            self.ends.append(self._seam(y))
            if self.chunk == self.chunks - 1:
                return self._joined(), self._seam(after)
        return y, after

    def _seam(self, output: Any) -> Any:
        detached = leaves_of(output)
        self.seams[self.chunk] += zip(tensors_of(output), tensors_of(detached), strict=True)
        return detached

    def _open(self, x: Tensor, state: Any) -> Any:
        """Split the first recurrent block's input into time chunks, and return the detached initial ``state``."""
        dim = time_dim(self.staged.blocks[self.inside.start])
        assert dim is not None
        self.parts = [leaves_of(part) for part in x.split(chunk_lengths(x.shape[dim], self.chunks, self.staged), dim)]
        self.whole.append((x, self.parts))
        tape = self.staged.tape
        assert tape is not None
        self.prefix = Boundary(list(tape.calls), dict(tape.side_tensors))
        first = leaves_of(state)
        self.whole += [(t, [leaf]) for t, leaf in zip(tensors_of(state), tensors_of(first), strict=True)]
        return first

    def _joined(self) -> Tensor:
        """Return the output of the last recurrent block for the full sequence."""
        dim = time_dim(self.staged.blocks[self.inside.stop - 1])
        assert dim is not None
        return torch.cat(self.ends, dim)

    def backward(self, chunk: int, grads: Sequence[Tensor]) -> list[Tensor]:
        """Run the backward pass of one time chunk, and return the gradients of the inputs received for that chunk.

        ``grads`` holds the gradients of the tensors that ``forward`` returned for the chunk.
        """
        output = self.output[chunk]
        grads = list(grads)
        if self.finishes and output:  # the code after the recurrent blocks has its own graph, so it goes first
            backpropagate(zip(output, grads, strict=True))
            output = []
            grads = []
        seams = self.seams[chunk]
        backpropagate(
            [*zip(output, grads, strict=True), *((t, take_grad(leaf)) for t, leaf in seams if t.requires_grad)]
        )
        if chunk == 0:
            backpropagate(self._grads_of_whole())
        back = [take_grad(t) for t in self.inputs[chunk]]
        self.output[chunk] = []
        self.seams[chunk] = []
        self.inputs[chunk] = []
        return back

    def _grads_of_whole(self) -> Iterator[tuple[Tensor, Tensor]]:
        dim = time_dim(self.staged.blocks[self.inside.start])
        for t, leaves in self.whole:
            if t.requires_grad:
                chunk_grads = [take_grad(leaf) for leaf in leaves]
                yield t, torch.cat(chunk_grads, dim or 0) if len(chunk_grads) > 1 else chunk_grads[0]


def backpropagate(pairs: Iterable[tuple[Tensor, Tensor]]) -> None:
    pairs = list(pairs)
    full_backward([t for t, _ in pairs], [grad for _, grad in pairs], [])


def leaves_of(output: Any) -> Any:
    return tree_map_only(Tensor, lambda t: t.detach().requires_grad_(t.requires_grad), output)


def input_and_state(*args: Any, **kwargs: Any) -> tuple[Any, Any]:
    """Extract the input and the recurrent state from the arguments of a block call. A missing argument is None."""
    x, state, *_ = [*args, *kwargs.values(), None, None]
    return x, state


def chunk_lengths(length: int, chunks: int, staged: StagedModel) -> list[int]:
    """Split ``length`` time steps into ``chunks`` nearly equal chunks, and return their lengths, longest first."""
    if length < chunks:
        raise TaskError(
            f"chunks={chunks} is more than the {length} time steps in the input of {type(staged.task).__name__}'s "
            f"model. Use at most -o chunks={length}."
        )
    return [length // chunks + (k < length % chunks) for k in range(chunks)]


# Preflight


def learn(task: Task, model: nn.Module, batch: Any, facts: PipelineFacts, chunks: int) -> PipelineFacts:
    """Find the model's recurrent blocks, and return a copy of ``facts`` that lists their indices.

    If ``chunks`` is greater than 1, a dry run also checks that splitting the sequence into time chunks preserves the
    result, and the chunk lengths are added to the copy.
    """
    staged = StagedModel(task, model, [item.name for item in facts.items[:-1]], facts.flow)
    try:
        learned = replace(facts, recurrent=recurrent(staged))
        if chunks == 1:
            return learned
        check(staged, learned.recurrent, chunks)
        return replace(learned, chunks=dry_run(staged, batch, learned.recurrent, chunks))
    finally:
        staged.close()


def check(staged: StagedModel, recurrent_blocks: Sequence[int], chunks: int) -> None:
    subject = f"{type(staged.task).__name__}'s model"
    if not recurrent_blocks:
        raise Incompatible(
            f"chunks={chunks} needs a recurrent model, but no block of {subject} carries state through time. {REMEDY}, "
            "or have the task's blocks(model) return nn.RNN, nn.GRU or nn.LSTM modules, or modules with time_dim and "
            "forward(x, state) -> (y, state)."
        )
    if staged.flow.has_side_gradients or any(staged.is_open(staged.names[k]) for k in recurrent_blocks):
        raise Incompatible(
            f"chunks={chunks}: {subject} passes tensors around its blocks, as a skip connection does, and these cannot "
            f"be divided into time chunks. {REMEDY}."
        )
    for name, block in zip(staged.names, staged.blocks, strict=True):
        if getattr(block, "bidirectional", False):
            raise Incompatible(
                f"chunks={chunks}: block {name!r} of {subject} is bidirectional, so it needs the full sequence before "
                f"it can compute any chunk. {REMEDY}, or make the block unidirectional."
            )


@torch.no_grad()
@full_precision()
def dry_run(staged: StagedModel, batch: Any, recurrent_blocks: Sequence[int], chunks: int) -> list[int]:
    """Check that the recurrent blocks give the same output with and without time chunks, and return the chunk lengths.

    Raise TaskError if the outputs differ.

    Args:
        recurrent_blocks: The indices of the recurrent blocks. All blocks from the first to the last run in chunks.
        chunks: The number of time chunks per sequence.
    """
    subject = f"{type(staged.task).__name__}'s model"
    inside = range(recurrent_blocks[0], recurrent_blocks[-1] + 1)
    first = staged.names[inside.start]
    last = staged.names[inside.stop - 1]
    training = staged.model.training

    def code() -> Any:
        torch.manual_seed(0)
        return trial_pass(staged.task, staged.model, batch, undo=False)

    lengths: list[int] = []

    def note(k: int, forward: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        if k == inside.start:
            x = input_and_state(*args, **kwargs)[0]
            dim = time_dim(staged.blocks[k])
            if not isinstance(x, Tensor) or dim is None or x.dim() < 3:
                what = f"a {x.dim()}D tensor" if isinstance(x, Tensor) else f"an object of type {type(x).__name__}"
                raise Incompatible(
                    f"chunks={chunks}: block {first!r} of {subject} receives {what}, but time chunks need a 3D tensor "
                    f"(batch, time, width). {REMEDY}, or pad the sequences to the same length."
                )
            lengths.extend(chunk_lengths(x.shape[dim], chunks, staged))
        return forward(*args, **kwargs)

    staged.model.eval()
    try:
        with torch.random.fork_rng(devices=[]):
            staged.compute = note
            unchunked = tensors_of(staged.run(code, range(inside.stop)).tensors)
            wave = Wave(staged, range(inside.stop), inside, chunks)
            try:
                parts = [tensors_of(wave.forward(t, None, code).tensors) for t in range(chunks)]
                dim = time_dim(staged.blocks[inside.stop - 1])
                joined = [torch.cat([part[0] for part in parts], dim or 0), *parts[-1][1:]]
                off = max(
                    float((a - b).abs().max() / b.abs().max().clamp(min=1e-30))
                    for a, b in zip(joined, unchunked, strict=True)
                    if a.is_floating_point()
                )
            except (RuntimeError, ValueError, TypeError, IndexError) as error:
                raise TaskError(
                    f"chunks={chunks}: {subject} cannot run in time chunks. The code from block {first!r} to {last!r} "
                    f"must accept a partial sequence. {REMEDY}, or fix this error: {error}"
                ) from error
    finally:
        staged.model.train(training)
    if not off <= TOLERANCE:
        raise TaskError(
            f"chunks={chunks}: {subject} computes a different result in time chunks than on the full sequence. The "
            f"output of block {last!r} has a relative error of {off:.2g}. The code between blocks {first!r} and "
            f"{last!r} probably mixes time steps without using the recurrent state. {REMEDY}."
        )
    return lengths
