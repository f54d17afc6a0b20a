"""Recurrent models in time chunks equal one process on full sequences.

The tests cover every split into stages, uneven chunks, and initial and final states.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from tests.support.patterns.pipeline import MaskedNet, train
from tests.support.patterns.sequences import TIME, Plain, Sequences
from tests.support.reference import distance
from tests.support.tiers import rest_soak
from torch import Tensor, nn

from weft.engine.model.blocks import find_blocks
from weft.errors import ConfigError, Incompatible, TaskError
from weft.patterns.model_parallel.pattern import Mesh, Pipeline
from weft.patterns.model_parallel.pipeline.preflight import learn as learn_stages
from weft.patterns.model_parallel.pipeline.stage_runner import StagedModel
from weft.patterns.model_parallel.pipeline.tape import Boundary
from weft.patterns.model_parallel.pipeline.time_chunks import Wave, learn
from weft.patterns.model_parallel.planning.facts import PipelineFacts
from weft.patterns.model_parallel.planning.schedule.schedules import program

pytestmark = pytest.mark.usefixtures("split_finely")

EQUAL = 1e-9


class Reversed(Plain):
    def between(self, x: Tensor) -> Tensor:
        return x.flip(1)


class Positions(Plain):
    def between(self, x: Tensor) -> Tensor:
        return x + torch.arange(TIME)[:, None]


class Bidirectional(Plain):
    def __init__(self) -> None:
        super().__init__(bidirectional=True)


def stage_splits(items: int) -> Iterator[list[range]]:
    for num in range(items):
        for at in itertools.combinations(range(1, items), num):
            yield list(itertools.starmap(range, itertools.pairwise([0, *at, items])))


def run_stages(
    task: Sequences, model: nn.Module, batch: Any, known: PipelineFacts, stages: list[range], chunks: int
) -> Tensor:
    """Run the forward and backward pass of one micro-batch through all stages, and return the loss."""
    model.zero_grad()
    staged = StagedModel(task, model, list(find_blocks(task, model)))
    waves = [Wave(staged, stage, known.through_time, chunks) for stage in stages]
    try:
        for chunk in range(chunks):
            made = None
            for wave in waves:
                given = Boundary.from_message(made.to_message(), staged.device) if made else None
                made = wave.forward(chunk, given, lambda: task.loss(model, batch))
        loss = made
        for chunk in reversed(range(chunks)):
            grads = [torch.ones_like(loss)] if chunk == chunks - 1 else []
            for wave in reversed(waves):
                grads = wave.backward(chunk, grads)
    finally:
        staged.close()
    return loss


@pytest.mark.full
@pytest.mark.parametrize("chunks", rest_soak([4, TIME, 2], keep=2))
def test_every_split_gives_the_gradients_of_the_full_model(chunks: int) -> None:
    torch.manual_seed(0)
    task = Sequences()
    model = task.model().double()
    batch = [torch.randn(5, TIME, 3).double(), torch.randn(5, 1).double()]
    loss = task.loss(model, batch)
    loss.backward()
    expected = {n: p.grad.clone() for n, p in model.named_parameters() if p.grad is not None}
    known = learn(task, model, batch, learn_stages(task, model, batch, batch), chunks)
    for stages in stage_splits(7):
        assert run_stages(task, model, batch, known, stages, chunks).item() == pytest.approx(loss.item(), rel=1e-12)
        found = {n: p.grad for n, p in model.named_parameters() if p.grad is not None}
        assert distance(found, expected) <= EQUAL, stages


def test_sequence_shorter_than_the_chunk_count_is_rejected() -> None:
    """Chunks are computed from the actual input, which may be shorter than the preflight's."""
    task = Sequences(Plain)
    model = task.model()
    batch = [torch.randn(5, TIME, 3), torch.randn(5, 1)]
    known = learn(task, model, batch, learn_stages(task, model, batch, batch), 4)
    assert known.chunks == [3, 3, 3, 2]
    staged = StagedModel(task, model, list(find_blocks(task, model)))
    wave = Wave(staged, range(3), known.through_time, 4)
    with pytest.raises(TaskError, match="chunks=4 is more than the 3 time steps in the input of Sequences's model"):
        wave.forward(0, None, lambda: task.loss(model, [batch[0][:, :3], batch[1]]))
    staged.close()


# -- rejected before the first step


@pytest.mark.parametrize(
    ("net", "chunks", "kind", "message"),
    [
        (
            Bidirectional,
            4,
            Incompatible,
            "block 'first' of Sequences's model is bidirectional, .* Use -o chunks=1, or make the block unidirectional",
        ),
        (MaskedNet, 4, Incompatible, "no block of Sequences's model carries state through time"),
        (
            Plain,
            TIME + 1,
            TaskError,
            f"chunks={TIME + 1} is more than the {TIME} time steps .* Use at most -o chunks={TIME}",
        ),
        (Reversed, 4, TaskError, "computes a different result in time chunks"),
        (Positions, 4, TaskError, "cannot run in time chunks.* block 'first' to 'second'.*: The size of tensor"),
    ],
)
def test_unsupported_models_are_rejected_with_a_remedy(
    net: type[nn.Module], chunks: int, kind: type[Exception], message: str
) -> None:
    task = Sequences(net)
    model, (train_set, _) = task.model(), task.data()
    batch = list(train_set[:5])
    known = learn_stages(task, model, batch, batch)
    with pytest.raises(kind, match=message):
        learn(task, model, batch, known, chunks)


@pytest.mark.multiprocess
@pytest.mark.parametrize(
    ("options", "kind", "message"),
    [
        ({"chunks": TIME + 1}, TaskError, f"Use at most -o chunks={TIME}"),
        (
            {"schedule": "zbv"},
            ConfigError,
            r"schedule=zbv computes input and weight gradients separately, which PyTorch cannot do for this model \(in second: .* Use -o schedule=auto, or one of 1f1b",
        ),
    ],
)
def test_rejection_happens_before_the_first_step(
    tmp_path: Path, options: dict[str, Any], kind: type[Exception], message: str
) -> None:
    with pytest.raises(kind, match=message):
        train(tmp_path / "run", Sequences(), Pipeline(**options), 2)


def test_invalid_options_are_rejected() -> None:
    with pytest.raises(ConfigError, match="chunks=0 is invalid. Use 1 .* or more"):
        Pipeline(chunks=0)
    with pytest.raises(
        ConfigError,
        match="Schedule zbv computes input and weight gradients separately, .* Choose 1f1b, gpipe, interleaved-1f1b or looped-bfs",
    ):
        Pipeline(chunks=2, schedule="zbv")
    with pytest.raises(Incompatible, match="chunks and trial require a pipeline"):
        Mesh(data=2, chunks=2)
    assert program("1f1b", 2, 1, chunks=3).pieces == 3
