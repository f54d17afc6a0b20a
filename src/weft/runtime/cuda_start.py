"""The selection of a process's GPU before the task is imported, and its check before the model is built."""

from __future__ import annotations

import contextlib
from collections.abc import Callable

import torch

from weft.comm.link import Link
from weft.errors import ConfigError
from weft.machine.gpu_memory import GpuMemory
from weft.utils.formatting import format_bytes
from weft.utils.manual_pages import with_page


def when_cuda_starts(select_gpu: Callable[[], object]) -> None:
    """Select this process's GPU as soon as anything uses CUDA, without starting CUDA now.

    CUDA reads its environment variables only once, and a task's file may set them. That file may also create tensors
    on the current GPU.
    """

    def select() -> None:
        with contextlib.suppress(ConfigError):  # torch would wrap it, and it is raised again after the import
            select_gpu()

    torch.cuda._lazy_call(select)


def check_gpu(link: Link, host: str, warn: Callable[[str], None]) -> None:
    """Warn if another program uses the current GPU, and try NCCL. All ranks of ``link`` must call this together."""
    memory = GpuMemory.read()
    if memory.is_occupied:
        text = (
            f"Another program is using {memory.name}{host}, which leaves {format_bytes(memory.room)} of its "
            f"{format_bytes(memory.total)}. The run may be slower or run out of memory. Select free GPUs with "
            "CUDA_VISIBLE_DEVICES."
        )
        warn(with_page(text, "gpus"))
    link.check_nccl()
