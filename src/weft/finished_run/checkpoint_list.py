"""The output of `weft ckpt list`."""

from __future__ import annotations

from collections.abc import Iterator

from weft.errors import CheckpointError
from weft.events import read_events
from weft.job.trained_model import best_of
from weft.report.formatting import format_metric
from weft.report.summary import Summary
from weft.resilience import checkpoint
from weft.resilience.checkpoint_folder import is_frozen
from weft.resilience.scoreboard import Scores, none_to_nan
from weft.storage.run_folder import RunFolder, finished_steps
from weft.utils.name_lists import counted


def describe_checkpoints(folder: RunFolder) -> Iterator[str]:
    """Yield one line of text per checkpoint, with its step, size and any validation metrics.

    If the run stopped early, a final line gives the reason.
    """
    summary = Summary()
    best = best_of(folder)
    end = ""
    if folder.events.is_file():
        for event in read_events(folder.events):
            if event.kind in ("eval", "resumed", "restarted"):
                summary.add(event)
                end = ""
            elif event.kind == "ended_early":
                end = f"ended early at step {event.step}: {event.values['reason']}"
    evaluated = dict(summary.evals)
    finished = finished_steps(folder.path)
    for path in checkpoint.list_checkpoints(folder.stored_checkpoints):
        try:
            manifest = checkpoint.read_manifest(path)
        except CheckpointError as error:
            yield f"{path}  DAMAGED: {error}"
            continue
        step = manifest.step
        scores = Scores.saved_in(manifest.meta)
        metrics = none_to_nan(scores.metrics) if scores.step == step else evaluated.get(step, {})
        size = sum(part.bytes for part in manifest.parts if not is_frozen(part.file))
        figures = "".join(f"  {name} {format_metric(value)}" for name, value in metrics.items())
        mark = f"  (best {best.metric})" if best is not None and best.step == step else ""
        if step in finished:
            mark += "  (kept until pruned)"
        yield f"{path}  step {step}  {counted(manifest.world, 'worker')}  {size / 1e6:.2f} MB{figures}{mark}"
    if end:
        yield end
