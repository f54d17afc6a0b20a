"""The "Privacy", "Rounds" and "Clients" sections of a run's report."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from weft.engine.report_sections import Chart, Line, ReportTable, Section
from weft.patterns.federated.device_simulation import HOUR_S
from weft.patterns.federated.settings import FederatedOptions
from weft.utils.formatting import format_seconds

if TYPE_CHECKING:
    from weft.events import Event


def sections(options: FederatedOptions, events: Iterable[Event]) -> Sequence[Section]:
    """Build the sections from the latest round statistics and per-client evaluation."""
    events = [e for e in events if e.kind in ("clients", "rounds", "privacy")]
    latest = {e.kind: e.values for e in events}
    return [
        *about_privacy(events),
        *about_rounds(options, latest.get("rounds")),
        *about_clients(options, latest.get("clients")),
    ]


def about_privacy(events: Sequence[Event]) -> Sequence[Section]:
    if not (spent := [event for event in events if event.kind == "privacy"]):
        return ()
    last = spent[-1].values
    rounds = [event.values["round"] for event in spent]
    lines = [
        Line("spent", rounds, [event.values["epsilon"] for event in spent], dots=True),
        Line("budget", [0, max(rounds)], [last["budget"]] * 2),
    ]
    text = "After {round} rounds, the run has spent epsilon {epsilon:.3f} of {budget:g}. {text}".format(**last)
    return [Section("Privacy", text, [Chart("Privacy budget", "round", lines, y_label="epsilon", from_zero=True)])]


def about_rounds(options: FederatedOptions, values: Mapping[str, Any] | None) -> Sequence[Section]:
    if values is None:
        return ()
    number = values["rounds"]
    times = values["times"]
    rows = [("clients that reported", values["reported"])]
    rows += [(f"clients dropped: {why}", n) for why, n in values["dropped"].items()]
    rows += [(f"MB {name} by clients", f"{values[name] / 1e6:,.4g}") for name in ("received", "sent")]
    text = f"The run had {number:,} rounds with {values['reported'] / number:.3g} clients on average. "
    if options.devices:
        text += f"They would have taken {format_seconds(values['hours'] * HOUR_S)} on {options.devices.kind}. "
    if options.buffer:
        text += f"The mean staleness of client updates was {values['staleness']:.2g} server steps. "
    percent = [100 * k / (len(times) - 1) for k in range(len(times))]
    lines = [Line("rounds per client", percent, times), Line("examples per client", percent, values["examples"])]
    title = "Participation and data size per client"
    charts = [Chart(title, "client percentile", lines, y_label="ratio to the mean")]
    return [Section("Rounds", text + "The table shows totals over all clients.", charts, [ReportTable(("", ""), rows)])]


def about_clients(options: FederatedOptions, values: Mapping[str, Any] | None) -> Sequence[Section]:
    if values is None:
        return ()
    charts = []
    rows = []
    arms = {"global model": values["metrics"], f"{options.personal}": values["personal"]}
    for name in values["metrics"] or values["personal"]:
        lines = []
        for arm, metrics in arms.items():
            if each := sorted(x for x in metrics.get(name, ()) if x is not None):
                lines.append(Line(arm, [100 * (k + 0.5) / len(each) for k in range(len(each))], each))
                rows.append((name, arm, *(f"{x:.4g}" for x in np.quantile(each, [0, 0.1, 0.5, 0.9, 1]))))
        charts.append(Chart(f"{name} per client", "client percentile", lines, y_label=name))
    columns = ("metric", "model", "min", "10th percentile", "median", "90th percentile", "max")
    text = f"Each of {len(values['clients'])} clients is evaluated on its own validation examples."
    return [Section("Clients", text, charts, [ReportTable(columns, rows)])]
