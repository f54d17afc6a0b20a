"""``--track`` in a comparison. Each run is logged after it ends, so that the trackers do not distort its timing."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from weft.events import read_events
from weft.report.exporters import exported
from weft.report.html import read_plan
from weft.report.progress import ProgressObserver
from weft.storage.run_folder import TRACKERS, RunFolder


def log_run(folder: RunFolder, trackers: Sequence[str], warnings: list[str]) -> None:
    """Replay the run's events to the trackers that do not have it yet, and append any problems to ``warnings``."""
    logged = {path.name for path in (*folder.path.iterdir(), *folder.path.glob(f"{TRACKERS}/*"))}
    missing = ",".join(name for name in trackers if name not in logged)
    if not missing:
        return
    config = msgspec.structs.replace(folder.config(), track=missing)
    with exported(config, folder, ProgressObserver(warnings=warnings)) as observer:
        if plan := read_plan(folder):
            observer.on_plan(plan)
        for event in read_events(folder.events):
            if event.kind != "warning":  # the comparison has already chosen which of these to show
                observer.on_event(event)
