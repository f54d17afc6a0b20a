"""The memory allocator's settings for workers that hold a full model."""

from __future__ import annotations

import os

from weft.machine.resource_usage import retain_freed_memory

USER_SETTINGS = ("trim_threshold", "mmap_threshold")


def reuse_memory_between_steps(device: str, pattern: str) -> None:
    """Keep the memory that a step frees, so that the next step does not fault it in again. Call this after step 1.

    This does nothing for a model on a GPU, under `sharded`, whose purpose is to save memory, or if the user has set
    glibc's thresholds.
    """
    tunables = os.environ.get("GLIBC_TUNABLES", "")
    is_set = any(f"MALLOC_{name.upper()}_" in os.environ or name in tunables for name in USER_SETTINGS)
    if device == "cpu" and pattern != "sharded" and not is_set:
        retain_freed_memory()
