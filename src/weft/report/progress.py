"""An observer that reports the fraction of a run that is done, and collects its warnings."""

from __future__ import annotations

from collections.abc import Callable

from weft.events import Event
from weft.plan import Plan
from weft.report.exporters import SilentObserver

SEVERAL_PRIVATE_RUNS = (
    "Each run's epsilon covers only that run. Training several times on the same data spends more privacy, and so does "
    "choosing a run by its validation metrics. Tune on public or synthetic data if the guarantee must hold overall."
)


class ProgressObserver(SilentObserver):
    """An observer that reports a run's progress to a callback and collects the run's warnings.

    Args:
        say: Called with the fraction of the steps that are done.
        warnings: A list to which each distinct warning is appended.
    """

    def __init__(self, say: Callable[[float], None] = lambda part: None, warnings: list[str] | None = None) -> None:
        self.say = say
        self.warnings = [] if warnings is None else warnings
        self.steps = 1

    def on_plan(self, plan: Plan) -> None:
        self.steps = plan.steps

    def on_event(self, event: Event) -> None:
        if event.kind == "ticks" and self.steps:
            self.say(event.values["last"] / self.steps)
        elif event.kind in ("warning", "privacy"):
            text = SEVERAL_PRIVATE_RUNS if event.kind == "privacy" else event.values["text"]
            if text not in self.warnings:
                self.warnings.append(text)
