"""A reader of time series that ignores their division into segments."""

from __future__ import annotations

from pathlib import Path

import torch

from weft.data.tables.files import AUTO
from weft.data.tables.layout import TableOptions
from weft.tasks.series import read_segments
from weft.tasks.series_data.missing_values import Missing


def read_column(
    path: Path, column: str, stated: TableOptions | None = None, missing: Missing = "refuse", na_values: str = AUTO
) -> torch.Tensor:
    return torch.cat(read_segments(path, column, stated or TableOptions(), missing, na_values))
