"""The result of a run."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

from weft.config import TaskRef
from weft.events import read_events
from weft.report.summary import RESULT_KEYS, VERIFIED_KEYS, verified_key
from weft.resilience.scoreboard import none_to_nan
from weft.storage.bucket import absolute
from weft.storage.run_folder import EVENTS, RunFolder
from weft.task import Task
from weft.utils.start_timeline import StartPhase

if TYPE_CHECKING:
    import torch


@dataclass(frozen=True)
class RunResult:
    """The result of ``weft.run`` or ``weft.resume``.

    For a resumed run, ``steps`` and ``whole_seconds`` cover the entire run, while ``seconds``, ``examples_per_s``,
    ``throughput``, ``bytes_sent`` and ``bottleneck`` cover only the steps after ``resumed_at``.

    Attributes:
        loss: The final validation loss. It is that of the first of several validation sets, and NaN without any.
        train_loss: The mean training loss over the last 50 steps.
        metrics: The task's final validation metrics.
        steps: The number of completed steps.
        seconds: The time from starting the workers to the end of the run.
        examples_per_s: The training throughput.
        bytes_sent: The bytes sent by all processes.
        world: The number of workers.
        run_dir: The run folder.
        bottleneck: What limited the throughput, and how to improve it.
        notes: Statistics from ``Task.notes`` that help to interpret the result.
        equivalence: The result of the equivalence check, or "" if there was none.
        resumed_at: The step that the run resumed from, or 0.
        whole_seconds: ``seconds`` plus the time spent before any resume.
        best_step: The step of the checkpoint kept by ``keep_best``, or 0.
        best_metrics: The validation metrics of that checkpoint, including the loss.
        ended_early: The reason why ``stop_early`` or the privacy budget ended the run, or "".
        epsilon: The differential privacy spent by the whole run, or None if it is not private.
        privacy: What ``epsilon`` guarantees and what it does not cover, or "".
        participation: For a run between real sites, the number of rounds that used each site's update.
        verified: The outcomes of the run's checks of itself, over all of its launches. ``"checked"`` lists the checks
            that ran. ``"differed"``, ``"repaired"`` and ``"not_checked"`` map the names of checks to explanations.
            ``"not_restored"`` is present if a restore has lost attributes that may be caches or timers.
            It is empty for scripts and for runs that an earlier version finished.
        fitted: The arguments of ``weft.run`` that Weft has changed to fit the run in memory. Pass them next time.
        layout: With ``pattern="auto"``, the ``name`` of the chosen layout, the ``flags`` that repeat it, and its
            ``predicted_step_s`` and measured ``step_s``. ``switches`` lists the changes during training, each with its
            ``step``, target (``to``), ``reason``, ``step_s_before`` and ``predicted_step_s``. ``is_bit_reproducible``
            is False after a switch or with balanced local batches: the flags then give an equivalent model, but not
            the same bits.
        start_timeline: The phases of the latest launch up to the end of its first step, in the order in which they
            began. Each has a ``"process"``, a ``"phase"``, and ``"begin_s"`` and ``"end_s"`` since the launch.
        throughput: The ``"tokens_per_s"`` of all workers without padding, the model's ``"flops_per_s_per_worker"``, and
            the ``"mfu"`` as a fraction of the GPUs' peak. A figure that is unknown is left out.

    Example:
        result = weft.run("digits", workers=2)
        print(result.metrics["accuracy"], result.examples_per_s)
    """

    loss: float
    train_loss: float
    metrics: dict[str, float]
    steps: int
    seconds: float
    examples_per_s: float
    bytes_sent: int
    world: int
    run_dir: str
    bottleneck: str = ""
    notes: dict[str, float] = field(default_factory=dict)
    equivalence: str = ""
    resumed_at: int = 0
    whole_seconds: float = math.nan
    best_step: int = 0
    best_metrics: dict[str, float] = field(default_factory=dict)
    ended_early: str = ""
    epsilon: float | None = None
    privacy: str = ""
    participation: dict[str, int] = field(default_factory=dict)
    verified: dict[str, Any] = field(default_factory=dict)
    fitted: dict[str, Any] = field(default_factory=dict)
    start_timeline: list[StartPhase] = field(default_factory=list)
    layout: dict[str, Any] = field(default_factory=dict)
    throughput: dict[str, float] = field(default_factory=dict)

    def model(self, best: bool | None = None, *, task: Task | None = None) -> torch.nn.Module:
        """Load the trained model into this process.

        The model is built as on a worker, by calling the task's ``data()`` and ``model()``. If the run has been
        extended since, this is still the model that belongs to this result. To load it without the training data, see
        ``weft.task_state``.

        Args:
            best: Load the checkpoint kept by ``keep_best`` instead of the last one. That is the default only for a
                trainer with ``load_best_model_at_end``.
            task: A task that builds the model in place of the run's own.

        Returns:
            The model, on the CPU and in eval mode.

        Raises:
            CheckpointError: If the checkpoint is missing or damaged.
            Incompatible: If the pattern does not produce a complete model.

        Example:
            model = weft.run("digits", keep_best="accuracy").model(best=True)
        """
        from weft.job.trained_model import result_checkpoint, trained_model  # it imports torch

        folder = RunFolder.open(self._location)
        if best is None:
            best = bool(self.best_step) and folder.config().ends_with_best
        checkpoint = result_checkpoint(folder, self.steps, self.best_step if best else None)
        return trained_model(folder, vars(self).get("_task") if task is None else task, checkpoint)

    def history(self) -> list[dict[str, float]]:
        """Return one dict per step, with its training loss and any validation metrics. See ``weft.history``."""
        return history(self._location)

    def report(self, output: str | Path | None = None) -> Path:
        """Write the HTML page of `weft report`.

        Args:
            output: The file to write. Defaults to report.html in the run folder, or in the working directory if the
                run is in a bucket.

        Returns:
            The path of the page.

        Raises:
            RunFolderError: If the run folder is missing, or the page cannot be written.
        """
        from weft.report.html import write_report

        return write_report(self._location, Path(output) if output else None)

    @property
    def _location(self) -> str:
        """The run folder, even if the working directory has changed since the run."""
        return str(vars(self).get("_absolute_dir", self.run_dir))

    def of_task(self, task: TaskRef) -> RunResult:
        """Remember the task that ``model()`` will use to build the model, and return ``self``.

        The task is not a dataclass field, so that it is never saved or sent to other hosts.
        """
        vars(self).update(_absolute_dir=absolute(self.run_dir), _task=task)
        return self

    def as_json(self) -> dict[str, Any]:
        """Return the result as a flat dict, with the task's metrics as top-level keys."""
        losses = {"loss": self.loss, "train_loss": self.train_loss}
        private = {"epsilon": self.epsilon, "privacy": self.privacy} if self.privacy else {}
        sites = {"participation": self.participation} if self.participation else {}
        result = losses | self.metrics | {k: getattr(self, k) for k in RESULT_KEYS if k not in losses} | private | sites
        if self.fitted:
            result.setdefault("fitted", self.fitted)
        if self.layout:
            result.setdefault("layout", self.layout)
        if self.throughput:
            result.setdefault("throughput", self.throughput)
        if self.start_timeline:
            result.setdefault("start_timeline", self.start_timeline)
        if self.verified:
            result[next(key for key in VERIFIED_KEYS if key not in result)] = self.verified
        return result

    @classmethod
    def from_json(cls, saved: Mapping[str, Any]) -> RunResult:
        """Rebuild a result from the output of ``as_json``.

        JSON stores NaN as null, so None is converted back to NaN.
        """
        values: dict[str, Any] = none_to_nan(saved)
        private = ("epsilon", "privacy") if isinstance(values.get("privacy"), str) else ()  # or else they are metrics
        attributes = {name: values.pop(name) for name in (*RESULT_KEYS, *private) if name in values}
        for name in ("participation", "fitted", "start_timeline", "layout", "throughput"):
            if isinstance(values.get(name), dict | list):
                attributes[name] = values.pop(name)
        if key := verified_key(values):
            attributes["verified"] = values.pop(key)
        attributes["best_metrics"] = none_to_nan(attributes.get("best_metrics", {}))
        return cls(metrics=values, **attributes)


def history(run_dir: str | Path) -> list[dict[str, float]]:
    """Read the training losses and evaluations of a run, which may still be training.

    Steps that a restart or resume has repeated appear once. Once the log exceeds 2 MB per worker, it keeps only
    the last 50 training losses of each minute and the highest one before them.

    Args:
        run_dir: The run's folder or URL.

    Returns:
        One dict per step, in order, with ``step`` and that step's ``train_loss``, unless the run withholds it.
        A value of ``self.log("kl", ...)`` appears as ``train_kl``.
        A step with an evaluation also has the validation ``loss`` and the task's metrics.

    Example:
        pandas.DataFrame(weft.history("runs/mine")).plot(x="step", y="train_loss")
    """
    from weft.report.history import History

    folder = RunFolder.open(run_dir, EVENTS)
    curves = History(read_events(folder.events))
    rows: dict[int, dict[str, float]] = {}
    for name, series in {"train_loss": curves.loss, **curves.evals, **curves.logged}.items():
        for step, value in zip(series.steps, series.values):
            rows.setdefault(step, {"step": step}).setdefault(name, value)
    return [rows[step] for step in sorted(rows)]
