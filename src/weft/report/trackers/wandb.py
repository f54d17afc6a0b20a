"""The Weights & Biases tracker. Only the upload process imports this module."""

from __future__ import annotations

import os
import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import wandb

from weft.report.trackers.scalars import ScalarRow

#: The x axis of all charts. W&B's own step must increase, so it would drop late reports from slower workers and steps
#: that are repeated after a restart.
STEP = "weft/step"
EXIT_CODES = {"finished": 0, "failed": 1, "stopped": 255}  # 255 is W&B's own code for Ctrl-C


class WandbRun:
    """A ``TrackedRun`` in W&B. W&B's environment variables and settings files override Weft's defaults."""

    def __init__(self, name: str, group: str, settings: Mapping[str, Any], before: Mapping[str, str]) -> None:
        os.environ.pop("WANDB_SERVICE", None)  # it belongs to a W&B run that the user's program opened
        if before.get("mode") == "offline":
            os.environ.setdefault("WANDB_MODE", "offline")
        configured = wandb.setup().settings

        # W&B would describe the repository of the working directory, which need not contain the user's code.
        commit = configured.git_commit or settings.get("code.git_commit")
        options = wandb.Settings(console="off", disable_git=configured.disable_git or not commit)
        if not options.disable_git:
            code = Path(settings.get("code.file", ""))
            options.git_root = configured.git_root or str(code if code.is_dir() else code.parent)
            options.git_commit = commit

        self._run = run = wandb.init(
            id=before.get("id"),
            resume="allow" if before else None,
            entity=before.get("entity") or None,
            project=before.get("project") or configured.project or "weft",
            name=configured.run_name or before.get("name") or name,
            group=configured.run_group or group or None,
            settings=options,
        )
        run.config.update(dict(settings), allow_val_change=True)  # type: ignore[no-untyped-call]
        run.define_metric(STEP, hidden=True)
        run.define_metric("*", step_metric=STEP)
        run.summary["weft/status"] = "running"
        self.identity: dict[str, str] = {}
        if run.disabled:
            self.address = "nothing is recorded, because the W&B mode is 'disabled'"
            return
        self.identity = {"id": run.id, "entity": run.entity, "project": run.project, "name": run.name or name}
        if run.offline:
            self.identity["mode"] = "offline"
            self.address = f"offline; upload it with: wandb sync {shlex.quote(str(Path(run.dir).parent))}"
        else:
            self.address = str(run.url)

    def log(self, rows: Sequence[ScalarRow]) -> None:
        for row in rows:
            self._run.log({**row.values, STEP: row.step, "_timestamp": row.time})

    def attach(self, report: Path) -> None:
        self._run.log({"weft/report": wandb.Html(report.read_text(encoding="utf-8"), inject=False)})
        self._run.log_artifact(str(report), name=f"report-{self._run.id}", type="report")

    def end(self, status: str) -> None:
        self._run.summary["weft/status"] = status
        self._run.finish(EXIT_CODES[status])
        wandb.teardown()
