"""Time series forecasting with a stacked GRU (Cho et al. 2014).

The default data is a generated Mackey-Glass series (Mackey & Glass 1977), which is chaotic at a delay of 17. With
``data=FILE``, the series is a column of the user's table. The last fifth is used for validation and shares no values
with the training windows. Both splits are standardized with training statistics.
"""

from __future__ import annotations

import functools
import math
import re
from collections.abc import Iterable
from pathlib import Path
from typing import Annotated, Any, ClassVar

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from weft.data.tables.files import AUTO, shortened
from weft.data.tables.layout import SEPARATORS, TableFormat, TableOptions
from weft.errors import ConfigError, DataError, UnknownName
from weft.settings.options import check_positive
from weft.task import Defaults, Task
from weft.tasks.regression import mean_squares, squares
from weft.tasks.series_data.missing_values import Missing, check_missing
from weft.tasks.series_data.time_series import read_series

HELD_OUT = 0.2  # final fraction of the series that is used for validation
LENGTH = 5000  # length of the generated series, at one value per unit of time
DELAY = 17
SETTLE = 500  # initial values that are dropped while the series converges to the attractor

# -- generated series


def rate(x: float, delayed: float) -> float:
    """Return dx/dt of the Mackey-Glass equation, given x(t) and x(t - tau)."""
    return 0.2 * delayed / (1 + delayed**10) - 0.1 * x


def mackey_glass(length: int, *, delay: int = DELAY, substeps: int = 10, past: float = 1.2) -> list[float]:
    """Return x(0), ..., x(length - 1) of the Mackey-Glass series, where x(t) = ``past`` for t <= 0.

    The equation is integrated by RK4 with ``substeps`` steps per unit of time. Delayed values that fall between two
    steps are computed by cubic Hermite interpolation, whose error has the same order as RK4.
    """
    h, lag = 1 / substeps, delay * substeps
    x = [past] * (lag + 1)  # x[lag + n] is x(n h)
    slope = [0.0] * (lag + 1)
    slope[-1] = rate(past, past)
    for n in range((length - 1) * substeps):
        x0, d0, d1 = x[-1], x[n], x[n + 1]
        # The slope is discontinuous at t = 0. The interval that ends there uses the slope of the constant past.
        end_slope = slope[n + 1] if n != lag - 1 else 0.0
        half = (d0 + d1) / 2 + h / 8 * (slope[n] - end_slope)
        k1 = slope[-1]
        k2 = rate(x0 + h / 2 * k1, half)
        k3 = rate(x0 + h / 2 * k2, half)
        k4 = rate(x0 + h * k3, d1)
        x.append(x0 + h / 6 * (k1 + 2 * k2 + 2 * k3 + k4))
        slope.append(rate(x[-1], d1))
    return x[lag::substeps]


@functools.lru_cache(maxsize=1)
def generated() -> Tensor:
    return torch.tensor(mackey_glass(SETTLE + LENGTH)[SETTLE:], dtype=torch.float64)


# -- series from a file


def read_segments(path: Path, column: str, stated: TableOptions, missing: Missing, na_values: str) -> list[Tensor]:
    """Read one column of a table as float64 tensors of shape (T,), one for each segment between gaps in time.

    ``column`` is a name or a zero-based index, and may be empty if the table has one column. Raises DataError for
    invalid data and UnknownName for an unknown column.
    """
    found = read_series(str(path), stated, lambda table: _position(table, column), missing, na_values)
    return list(map(torch.from_numpy, found))


def _position(table: TableFormat, column: str) -> int:
    names = table.columns if table.has_header else []
    if column and column in names:
        if names.count(column) > 1:
            raise DataError(
                f"{table.path}, line 1: {names.count(column)} columns are named {column!r}. Use the column number "
                "instead, starting at 0."
            )
        return names.index(column)
    width = len(table.columns)
    if width > 1 and table.num_sampled == 1 and not table.has_header:
        raise DataError(
            f"{table.path} has a single row of {width} values, but a series must be a column. Write one value per "
            "line. If the separator was detected incorrectly, set the separator option."
        )
    if not column and len(table.names) == 1:
        return table.columns.index(table.names[0])
    shown = shortened(", ".join(table.names), 200)
    if not column:
        raise ConfigError(
            f"{table.path} has {len(table.names)} columns. Choose one with column=NAME or by its number, starting at "
            f"0. The columns are: {shown}."
        )
    if column.isdecimal() and int(column) < width:
        return int(column)
    alike = [k for k, name in enumerate(names) if _letters(name) == _letters(column)]
    if len(alike) == 1:
        return alike[0]
    numbers = f"You can also use a column number from 0 to {width - 1}."
    if width == 1:
        numbers = "The table has only one column."
        if not names or " " in names[0]:
            numbers = "If its columns are separated by spaces, set separator=space."
        elif set(names[0]) & set(SEPARATORS):
            numbers = "Each line is enclosed in quotes, so it is read as one column. Remove the quotes."
    raise UnknownName.of(f"column of {table.path}:", column, filter(None, names), numbers, [shown] if names else [])


def _letters(name: str) -> str:
    """Normalize a column name, so that ``load_mw`` matches ``Load MW``."""
    return re.sub(r"[\W_]+", "", name.casefold())


# -- task


class Forecaster(nn.Module):
    """A stacked GRU whose final state predicts the next values as offsets from the last input value."""

    def __init__(self, hidden: int, ahead: int, layers: int = 1) -> None:
        super().__init__()
        self.layers = nn.ModuleList([nn.GRU(hidden if k else 1, hidden, batch_first=True) for k in range(layers)])
        self.head = nn.Linear(hidden, ahead)

    def forward(self, seen: Tensor) -> Tensor:  # (B, W) -> (B, ahead)
        x = seen[:, :, None]
        for gru in self.layers:
            x, state = gru(x)  # (B, W, hidden), (1, B, hidden)
        change: Tensor = self.head(state[0])
        return seen[:, -1:] + change


class Series(Task):
    """Time series forecasting. An example is ``window`` input values followed by ``ahead`` targets.

    ``nrmse`` is the root mean squared error divided by the standard deviation of the targets, so predicting their mean
    scores 1.
    """

    defaults: ClassVar[Defaults] = Defaults(batch=64, epochs=10)
    metric_goals = {"nrmse": "min"}

    def __init__(
        self,
        data: Annotated[
            str, "CSV or Excel file that contains your series. none uses a generated Mackey-Glass series."
        ] = "none",
        column: Annotated[str, "Column name, or number starting at 0. Required if the file has several columns."] = "",
        window: Annotated[int, "Number of past values that the model sees."] = 32,
        ahead: Annotated[int, "Number of future values to predict."] = 1,
        hidden: Annotated[int, "Hidden size of the GRU."] = 32,
        layers: Annotated[int, "Number of GRU layers."] = 1,
        lr: Annotated[float, "Peak learning rate of Adam, with cosine decay to 0."] = 1e-2,
        encoding: Annotated[str, "File encoding, such as cp1252. auto uses the byte-order mark or UTF-8."] = AUTO,
        separator: Annotated[str, "Column separator, such as ; or tab."] = AUTO,
        decimal: Annotated[str, "Decimal separator, either '.' or ','."] = AUTO,
        header: Annotated[str, "Line number of the header, starting at 1, or no if there is no header."] = AUTO,
        footer: Annotated[str, "Number of lines to skip at the end of the file, such as totals."] = AUTO,
        sheet: Annotated[str, "Name of the sheet to read. Required if several sheets contain data."] = "",
        missing: Annotated[
            Missing,
            (
                "How to handle missing values: raise an error (refuse), repeat the last value (ffill), interpolate "
                "linearly, or drop the rows."
            ),
        ] = "refuse",
        na_values: Annotated[
            str,
            (
                "Markers for missing values, such as -999.9 or 'n.a.'. With auto, a likely marker raises an error. Use "
                "no to disable that check."
            ),
        ] = AUTO,
    ) -> None:
        for name, value in (("window", window), ("ahead", ahead), ("hidden", hidden), ("layers", layers), ("lr", lr)):
            check_positive(name, value)
        if column and data == "none":
            raise ConfigError(f"column={column!r} requires a data file. Add data=FILE.csv, or remove the option.")
        check_missing(missing)
        self.stated = TableOptions(encoding, separator, decimal, header, footer, sheet)
        self.missing, self.na_values = missing, str(na_values)  # Python callers may pass a number
        if data == "none" and (self.stated != TableOptions() or missing != "refuse" or na_values != AUTO):
            raise ConfigError(
                "The options encoding, separator, decimal, header, footer, sheet, missing and na_values require a "
                "data file. Add data=FILE, or remove these options."
            )
        self.path = None if data == "none" else Path(data)
        self.column, self.window, self.ahead, self.lr = column, window, ahead, lr
        self.hidden, self.layers = hidden, layers

    def model(self) -> nn.Module:
        return Forecaster(self.hidden, self.ahead, self.layers)

    def data(self) -> tuple[TensorDataset, TensorDataset]:
        train, test = map(self._windows, self._split())
        return TensorDataset(train), TensorDataset(test)

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        """Return the mean squared error of the forecast."""
        return F.mse_loss(*self._predict(model, batch))

    def optimizer(self, params: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
        return torch.optim.Adam(params, lr=self.lr, fused=True)

    def schedule(self, optimizer: torch.optim.Optimizer, total_steps: int) -> torch.optim.lr_scheduler.LRScheduler:
        return torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, total_steps)

    def evaluate(self, model: nn.Module, batch: Any) -> dict[str, tuple[Tensor, float]]:
        return squares(*self._predict(model, batch))

    def summarise(self, totals: dict[str, tuple[Tensor, float]]) -> dict[str, float | Tensor]:
        error, variance = mean_squares(totals)
        return {"loss": error, "nrmse": (error / variance).sqrt()}

    def notes(self) -> dict[str, float]:
        (windows,) = self.data()[1].tensors
        seen, following = windows.split([self.window, self.ahead], 1)
        error, variance = mean_squares(squares(seen[:, -1:].expand_as(following), following))
        notes = {"nrmse of persistence (the last value seen, again)": float((error / variance).sqrt())}
        if gaps := len(self._stretches()) - 1:
            notes["gaps in time (crossed by no example)"] = float(gaps)
        return notes

    def _predict(self, model: nn.Module, batch: Any) -> tuple[Tensor, Tensor]:
        """Return the predictions and the targets, each of shape (B, ahead)."""
        seen, following = batch[0].split([self.window, self.ahead], 1)
        return model(seen), following

    def _windows(self, stretches: list[Tensor]) -> Tensor:
        """Return all sliding windows within each segment, as a float32 tensor of shape (N, window + ahead)."""
        width = self.window + self.ahead
        windows = [some.unfold(0, width, 1).float() for some in stretches if len(some) >= width]
        return windows[0] if len(windows) == 1 else torch.cat(windows)

    def _stretches(self) -> list[Tensor]:
        if self.path is None:
            return [generated()]
        return read_segments(self.path, self.column, self.stated, self.missing, self.na_values)

    def _split(self) -> tuple[list[Tensor], list[Tensor]]:
        """Return the training and validation segments, standardized with training statistics."""
        name = self.path or "the generated series"
        stretches = self._stretches()
        series = torch.cat(stretches)
        cut = len(series) - round(HELD_OUT * len(series))
        num_test = len(series) - cut
        need = self.window + self.ahead
        if num_test < need or cut < need:
            raise DataError(
                f"{name} has {len(series)} value{'s' * (len(series) != 1)}, which leaves {num_test} for validation. "
                f"The training and validation splits each need {need} values (window={self.window} plus "
                f"ahead={self.ahead}). Use a smaller window, or provide at least {math.ceil(need / HELD_OUT)} values."
            )
        deviation, mean = series[:cut].std(correction=0), series[:cut].mean()
        if not deviation > 0:
            raise DataError(
                f"{name} is constant in its first {cut} values, so there is nothing to learn. Choose another series."
            )
        parts = _cut([(some - mean) / deviation for some in stretches], cut)
        for part, where in zip(parts, (f"first {cut}", f"last {num_test}")):
            if (longest := max(map(len, part))) < need:
                raise DataError(
                    f"{name} has gaps in time, and the longest segment in its {where} values has length {longest}. "
                    f"One example needs {need} consecutive values (window={self.window} plus ahead={self.ahead}). Use "
                    "a smaller window, or set missing=drop to join the segments."
                )
        return parts


def _cut(stretches: list[Tensor], at: int) -> tuple[list[Tensor], list[Tensor]]:
    """Split the segments into those before and after position ``at`` of the concatenated series."""
    before, after = list[Tensor](), list[Tensor]()
    for some in stretches:
        before.append(some[:at])
        after.append(some[at:])
        at = max(at - len(some), 0)
    return before, after
