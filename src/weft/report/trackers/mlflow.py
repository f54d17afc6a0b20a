"""The MLflow tracker. Only the upload process imports this module."""

from __future__ import annotations

import os
import re
import shlex
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import mlflow
from mlflow.entities import Metric
from mlflow.exceptions import MlflowException

from weft.report.trackers.scalars import ScalarRow
from weft.utils.redaction import Redaction

STATUSES = {"finished": "FINISHED", "failed": "FAILED", "stopped": "KILLED"}
SQLITE = "sqlite:///"
MAX_NAME = 240  # MLflow allows 250 characters, and a prefix may be added


class MlflowRun:
    """A ``TrackedRun`` in MLflow. MLflow's environment variables select the store and the experiment."""

    def __init__(self, name: str, group: str, settings: Mapping[str, Any], before: Mapping[str, str]) -> None:
        os.environ.setdefault("MLFLOW_ALLOW_FILE_STORE", "true")  # accept a folder if the user chose one as the store
        uri = _absolute(os.environ.get("MLFLOW_TRACKING_URI") or before.get("uri") or mlflow.get_tracking_uri())
        shown = Redaction(uri).settings
        mlflow.set_tracking_uri(uri)
        self._client = mlflow.MlflowClient()
        known = before["id"] if before and self._exists(before["id"]) else os.environ.get("MLFLOW_RUN_ID")
        if known:
            run = mlflow.start_run(run_id=known)
        else:
            sys.argv[0] = ""  # MLflow would describe the repository of the main file, which is Weft's
            tags = {
                "mlflow.source.name": settings["task"],
                "mlflow.source.git.commit": settings.get("code.git_commit"),
                "mlflow.source.git.branch": settings.get("code.git_branch"),
                "weft.group": group,
            }
            run = mlflow.start_run(run_name=name, tags={tag: value for tag, value in tags.items() if value})
        self._id = run.info.run_id
        self._in_files = uri.startswith(("/", "file:"))
        self._names = {key: key for key in run.data.metrics}
        self.identity = {"id": self._id, "uri": uri if shown == uri else ""}
        if uri.startswith("http"):
            self.address = f"{shown.rstrip('/')}/#/experiments/{run.info.experiment_id}/runs/{self._id}"
        else:
            self.address = f"run {self._id} in {shlex.quote(shown)}"
        self._log_settings(settings, run.data.params, run.data.tags)

    def _exists(self, run_id: str) -> bool:
        try:
            return bool(self._client.get_run(run_id).info.lifecycle_stage == "active")
        except MlflowException as error:
            if error.error_code == "RESOURCE_DOES_NOT_EXIST":
                return False
            raise

    def _log_settings(self, settings: Mapping[str, Any], params: Mapping[str, str], tags: Mapping[str, str]) -> None:
        """Log the run's settings as MLflow parameters.

        Parameters cannot be changed in MLflow, so a setting that changed on resume is logged as the tag "resumed.NAME".
        """
        now = {valid_name(name): str(value) for name, value in settings.items()}
        mlflow.log_params({name: value for name, value in now.items() if name not in params})
        for name, value in now.items():
            if tags.get(f"resumed.{name}", params.get(name, value)) != value:
                mlflow.set_tag(f"resumed.{name}", value)

    def log(self, rows: Sequence[ScalarRow]) -> None:
        metrics = [
            Metric(self._name(name), value, int(row.time * 1000), row.step)
            for row in rows
            for name, value in row.values.items()
        ]
        self._client.log_batch(self._id, metrics, synchronous=True)

    def _name(self, name: str) -> str:
        """Return the key under which the metric ``name`` is logged in MLflow.

        MLflow's file store uses keys as paths, so "loss" and "loss/test" would collide. Whichever is logged second is
        renamed, to "loss_" or "loss_test".
        """
        if name not in self._names:
            key = valid_name(name)
            if self._in_files:
                for other in self._names.values():
                    if key.startswith(f"{other}/"):
                        key = f"{other}_{key[len(other) + 1 :]}"
                    elif other.startswith(f"{key}/"):
                        key += "_"
            self._names[name] = key
        return self._names[name]

    def attach(self, report: Path) -> None:
        self._client.log_artifact(self._id, str(report))

    def end(self, status: str) -> None:
        mlflow.end_run(STATUSES[status])


def valid_name(name: str) -> str:
    """Replace the characters that MLflow rejects with "_": "recall@10" becomes "recall_10"."""
    parts = re.sub(r"[^/\w.\- :]", "_", name[:MAX_NAME]).split("/")
    return "/".join(re.sub(r"^\.+", "_", part) or "_" for part in parts)


def _absolute(uri: str) -> str:
    """Make the URI of a local store absolute, so that a resume finds it from any working directory."""
    if uri.startswith(SQLITE):
        return SQLITE + os.path.abspath(uri.removeprefix(SQLITE))
    path = uri.removeprefix("file:")
    return (
        uri if ":" in path or path.startswith("/") or uri in ("databricks", "databricks-uc") else os.path.abspath(path)
    )
