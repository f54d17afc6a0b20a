"""The default number of micro-batches, as the preflight derives it from the rows of the activations."""

from __future__ import annotations

from typing import Any

import pytest
import torch
import torch.nn.functional as F
from msgspec.structs import replace
from torch import Tensor, nn

import weft
from weft.config import Measurements, PipelineChoice, PipelineKey
from weft.driver.planning.fitting.situation import settings_of
from weft.driver.request import make_config
from weft.engine.preflight.request import PreflightRequest
from weft.engine.preflight.trial import preflight
from weft.patterns.model_parallel.planning.facts import PipelineFacts

pytestmark = [pytest.mark.full, pytest.mark.usefixtures("split_finely")]

BATCH, WIDTH = 32, 8


class Tokens(weft.Task):
    """Has 17 tokens per example, like a small vision transformer."""

    def length(self, index: int) -> int:
        return 17

    def block(self) -> nn.Module:
        return nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh())

    def model(self) -> nn.Module:
        return nn.Sequential(*(self.block() for _ in range(4)))

    def data(self) -> tuple[list[Tensor], None]:
        return [torch.randn(self.length(index), WIDTH) for index in range(2 * BATCH)], None

    def collate(self, examples: list[Tensor]) -> Tensor:
        return torch.stack(examples)

    def loss(self, model: nn.Module, batch: Tensor) -> Tensor:
        return F.mse_loss(model(batch), batch)

    def optimizer(self, params: Any) -> torch.optim.Optimizer:
        return torch.optim.SGD(params, lr=0.1)


class ShortAtFirst(Tokens):
    def length(self, index: int) -> int:
        return 4 if index < 2 else 128

    def collate(self, examples: list[Tensor]) -> Tensor:
        return nn.utils.rnn.pad_sequence(examples, batch_first=True)

    def loss(self, model: nn.Module, batch: Tensor) -> Tensor:
        return F.mse_loss(model(batch)[:, 0], batch[:, 0])


class Normalized(Tokens):
    def block(self) -> nn.Module:
        return nn.Sequential(super().block(), nn.BatchNorm1d(17))


class Counter(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("seen", torch.zeros(()))

    def forward(self, x: Tensor) -> Tensor:
        self.seen += len(x)
        return x


class WithBuffer(Tokens):
    def block(self) -> nn.Module:
        return nn.Sequential(super().block(), Counter())


class RandomLoss(Tokens):
    """The check of a divided batch cannot decide."""

    def loss(self, model: nn.Module, batch: Tensor) -> Tensor:
        return F.mse_loss(model(batch + torch.randn_like(batch)), batch)


class Contrastive(Tokens):
    def loss(self, model: nn.Module, batch: Tensor) -> Tensor:
        return F.cross_entropy(model(batch).mean(1) @ batch.mean(1).T, torch.arange(len(batch)))


def recorded(count: int) -> Measurements:
    options = {"schedule": "auto", "stages_per_worker": 0, "chunks": 1, "has_whole_backward": False}
    key = PipelineKey(layout="pipeline=2", num_items=5, microbatches=count, is_by_size=True, **options)
    choice = PipelineChoice(key=key, schedule="1f1b", stages_per_worker=1, items=[2, 3], why="")
    return Measurements(world=2, transport="tcp", pipeline=choice)


@pytest.mark.parametrize(
    ("task", "options", "stored", "expected"),
    [
        pytest.param(Tokens, {}, {}, 4, id="few rows"),
        pytest.param(Tokens, {"autocast": "bf16", "recompute": True}, {}, 4, id="other options"),
        pytest.param(ShortAtFirst, {}, {}, 8, id="many rows after padding"),
        pytest.param(Normalized, {}, {}, 8, id="BatchNorm"),
        pytest.param(WithBuffer, {}, {}, 8, id="running buffer"),
        pytest.param(RandomLoss, {}, {}, 8, id="unchecked loss"),
        pytest.param(Contrastive, {}, {}, 1, id="coupled loss"),
        pytest.param(Tokens, {}, {"measured": recorded(7)}, 7, id="recorded number"),
    ],
)
def test_only_new_runs_of_a_divisible_task_get_fewer_microbatches(
    task: type[Tokens], options: dict[str, Any], stored: dict[str, Any], expected: int
) -> None:
    pattern = weft.Pipeline(**options)
    config = make_config(task(), pattern, "local", {}, {}, BATCH, 2, partition="shuffle", steps=2, device="cpu")
    config = replace(config, grain_bytes=1, **stored)  # as for a large model
    facts = preflight(PreflightRequest(task(), pattern, config))
    assert PipelineFacts.of(facts).microbatches == expected
    assert settings_of(config, facts).microbatches == expected, "a remedy for a lack of memory starts from that number"
