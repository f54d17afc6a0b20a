"""Per-step measurement of the traffic and waiting time on a worker's links."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from weft.comm.link import Link
from weft.engine.context import StepReport


class Meter:
    """Measures a process's traffic and waiting time in each step.

    Bytes are counted from the end of the previous step, so they include any evaluation or checkpoint in between.
    """

    def __init__(self, links: Mapping[str, Link], background_groups: Collection[str] = ()) -> None:
        self.background_groups = frozenset(background_groups)
        self.traffics = {name: link.traffic for name, link in links.items() if link.world > 1}
        self.sent = {name: t.bytes_sent for name, t in self.traffics.items()}
        self.begin()

    def begin(self) -> None:
        self.at_start = [(t.busy_s, t.wait_s, t.messages, t.bytes_sent) for t in self.traffics.values()]

    def end(self, report: StepReport) -> None:
        if self.traffics:
            self._add_traffic(report)
        report.skew_s = min(report.skew_s, report.wait_s)

    def _add_traffic(self, report: StepReport) -> None:
        for (name, t), (busy_s, wait_s, messages, sent_before) in zip(
            self.traffics.items(), self.at_start, strict=True
        ):
            if name not in self.background_groups:
                report.exchange_s += t.busy_s - busy_s
                report.wait_s += t.wait_s - wait_s
            report.messages += t.messages - messages
            report.bytes_between += sent_before - self.sent[name]
            sent = t.bytes_sent - self.sent[name]
            self.sent[name] = t.bytes_sent
            report.bytes_sent += sent
            if len(self.traffics) > 1:
                report.sent[name] = sent
