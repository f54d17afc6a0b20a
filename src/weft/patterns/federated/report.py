"""The "Rounds" and "Clients" sections of a run's report."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from weft.patterns.federated.device_simulation import HOUR_S, lasting
from weft.patterns.federated.settings import FederatedOptions
from weft.patterns.report_sections import Chart, Line, Section, Table

if TYPE_CHECKING:
    from weft.events import Event


def sections(options: FederatedOptions, events: Iterable[Event]) -> Sequence[Section]:
    """Build the sections from the latest round statistics and per-client evaluation."""
    told = {e.kind: e.values for e in events if e.kind in ("clients", "rounds")}
    return [*about_rounds(options, told.get("rounds")), *about_clients(options, told.get("clients"))]


def about_rounds(options: FederatedOptions, values: Mapping[str, Any] | None) -> Sequence[Section]:
    if values is None:
        return ()
    number, times = values["rounds"], values["times"]
    rows = [("reported", values["reported"]), *((f"dropped: {why}", n) for why, n in values["dropped"].items())]
    rows += [(f"MB {name}", f"{values[name] / 1e6:,.4g}") for name in ("received", "sent")]
    text = f"{number:,} rounds of {values['reported'] / number:.3g} clients. "
    if options.devices:
        text += f"They would have taken {lasting(values['hours'] * HOUR_S)} on {options.devices.kind}. "
    if options.buffer:
        text += f"What clients sent was {values['staleness']:.2g} steps of the server late. "
    percent = [100 * k / (len(times) - 1) for k in range(len(times))]
    lines = [Line("rounds it took part in", percent, times), Line("examples it has", percent, values["examples"])]
    title = "How uneven clients are, each over the mean"
    charts = [Chart(title, "clients, % of all, from the lowest", lines, y_label="over the mean")]
    return [Section("Rounds", text + "Of all clients together:", charts, [Table(("", ""), rows)])]


def about_clients(options: FederatedOptions, values: Mapping[str, Any] | None) -> Sequence[Section]:
    if values is None:
        return ()
    charts, rows = [], []
    arms = {"the server's model": values["metrics"], f"{options.personal}": values["personal"]}
    for name in next(metrics for metrics in arms.values() if metrics):
        lines = []
        for arm, metrics in arms.items():
            if each := sorted(x for x in metrics.get(name, ()) if x is not None):
                lines.append(Line(arm, [100 * (k + 0.5) / len(each) for k in range(len(each))], each))
                rows.append((name, arm, *(f"{x:.4g}" for x in np.quantile(each, [0, 0.1, 0.5, 0.9, 1]))))
        charts.append(Chart(f"{name} of each client", "clients, % of all, from the lowest", lines, y_label=name))
    columns = ("metric", "model", "least", "10 %", "median", "90 %", "greatest")
    text = f"Of {len(values['clients'])} clients, each by its own held-out examples."
    return [Section("Clients", text, charts, [Table(columns, rows)])]
