"""Encoding of ``Task.picture`` as a small base64 PNG, which is stored in the event log for the report."""

from __future__ import annotations

import base64
import struct
import zlib

import torch
from torch import Tensor, nn

from weft.engine.context import Context
from weft.engine.evaluation.metrics import evaluating
from weft.errors import TaskError
from weft.task import Task
from weft.utils.arithmetic import ceil_div

MAX_SIDE = 256  # pixels per side; larger pictures are subsampled


def has_picture(task: Task) -> bool:
    return type(task).picture is not Task.picture


def emit_picture(ctx: Context, task: Task, model: nn.Module, optimizer: torch.optim.Optimizer | None = None) -> None:
    """Emit a "picture" event if the task defines ``picture``."""
    if has_picture(task):
        with evaluating(model, optimizer=optimizer):
            ctx.emit("picture", png=picture_of(task, model))


@torch.no_grad()
def picture_of(task: Task, model: nn.Module) -> str:
    image = task.picture(model)
    if not isinstance(image, Tensor) or image.dim() not in (2, 3) or (image.dim() == 3 and image.shape[2] != 3):
        got = f"a value of type {type(image).__name__}"
        if isinstance(image, Tensor):
            got = f"a tensor of shape {tuple(image.shape)}"
        raise TaskError(
            f"{type(task).__name__}.picture returned {got}. Return a tensor of shape (height, width) for grayscale or "
            "(height, width, 3) for color, with values from 0 to 1."
        )
    step = ceil_div(max(image.shape[:2]), MAX_SIDE)
    pixels = image[::step, ::step].detach().cpu().float().nan_to_num().clamp(0, 1).mul(255).round().to(torch.uint8)
    return base64.b64encode(png(pixels)).decode()


def png(pixels: Tensor) -> bytes:
    """Encode (height, width) grayscale or (height, width, 3) RGB pixels as a PNG file."""
    height, width = pixels.shape[:2]
    colour = 2 if pixels.dim() == 3 else 0
    rows = b"".join(b"\0" + row.contiguous().numpy().tobytes() for row in pixels)
    parts = [
        (b"IHDR", struct.pack(">IIBBBBB", width, height, 8, colour, 0, 0, 0)),
        (b"IDAT", zlib.compress(rows, 9)),
        (b"IEND", b""),
    ]
    chunks = (
        struct.pack(">I", len(data)) + kind + data + struct.pack(">I", zlib.crc32(kind + data)) for kind, data in parts
    )
    return b"\x89PNG\r\n\x1a\n" + b"".join(chunks)
