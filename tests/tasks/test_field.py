"""The Field task, in which peers jointly fit a photograph, and the pictures that its runs log."""

from __future__ import annotations

import base64
import io
from pathlib import Path

import pytest
import torch
from PIL import Image
from torch import Tensor, nn

import weft
from weft import Gossip
from weft.engine.evaluation.pictures import picture_of, png
from weft.errors import TaskError
from weft.events import read_events
from weft.report.html import render
from weft.storage.run_folder import RunFolder
from weft.tasks.field import HEIGHT, PATCHES, WIDTH, Field, by_patch, places, read_photograph


def test_examples_are_ordered_by_patch() -> None:
    train, test = Field().data()
    assert len(train) == 3 * len(test) == 3 * HEIGHT * WIDTH // 4
    xy, colours = train.tensors
    owner = torch.tensor([Field().client_of(k) for k in range(len(train))])
    for patch in range(PATCHES**2):
        own = xy[owner == patch]
        assert (own.max(0).values - own.min(0).values < 2 / PATCHES).all()
    assert torch.equal(by_patch(read_photograph())[5, 1], colours[owner == 5][0])
    assert len(places().view(-1, 2).unique(dim=0)) == HEIGHT * WIDTH


@pytest.mark.full
def test_each_peer_logs_its_own_full_picture(tmp_path: Path) -> None:
    result = weft.run(
        "field",
        Gossip(),
        workers=4,
        partition="contiguous",
        steps=60,
        eval_every=30,
        cluster="inprocess",
        run_dir=tmp_path / "run",
    )
    assert result.metrics["psnr"] > 15
    drawn = [event for event in read_events(RunFolder(tmp_path / "run").events) if event.kind == "picture"]
    assert [(event.step, event.member) for event in sorted(drawn, key=lambda e: (e.step, e.member))] == [
        (step, peer) for step in (30, 60) for peer in range(4)
    ]
    assert len({event.values["png"] for event in drawn if event.step == 30}) > 1
    with Image.open(io.BytesIO(base64.b64decode(drawn[0].values["png"]))) as image:
        assert image.size == (WIDTH, HEIGHT)
    assert render(RunFolder(tmp_path / "run")).count("data:image/png;base64,") == 8


@pytest.mark.parametrize("shape", [(3, 5), (4, 2, 3)])
def test_png_files_are_readable_by_pillow(shape: tuple[int, ...]) -> None:
    pixels = torch.randint(256, shape, dtype=torch.uint8, generator=torch.Generator().manual_seed(0))
    with Image.open(io.BytesIO(png(pixels))) as image:
        assert torch.equal(torch.tensor(list(image.tobytes()), dtype=torch.uint8).view(shape), pixels)


def test_a_picture_with_an_invalid_shape_is_rejected() -> None:
    class Wrong(Field):
        def picture(self, model: nn.Module) -> Tensor:
            return torch.zeros(5)

    with pytest.raises(TaskError, match=r"returned a tensor of shape \(5,\)\. Return a tensor of shape"):
        picture_of(Wrong(), nn.Identity())
