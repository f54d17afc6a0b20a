"""The selection of a process's GPU before the task is imported."""

from __future__ import annotations

import contextlib
from collections.abc import Callable

import torch

from weft.errors import ConfigError


def when_cuda_starts(select_gpu: Callable[[], object]) -> None:
    """Select this process's GPU as soon as anything uses CUDA, without starting CUDA now.

    CUDA reads its environment variables only once, and a task's file may set them. That file may also create tensors
    on the current GPU.
    """

    def select() -> None:
        with contextlib.suppress(ConfigError):  # torch would wrap it, and it is raised again after the import
            select_gpu()

    torch.cuda._lazy_call(select)
