"""The TensorBoard tracker. It uses TensorBoard's own writer, so it needs neither torch nor TensorFlow."""

from __future__ import annotations

import math
import time

from weft.config import Config
from weft.errors import ConfigError
from weft.events import Event
from weft.plan import Plan
from weft.report.trackers.scalars import Scalars
from weft.report.trackers.settings import settings_of
from weft.report.worker_group import WorkerGroup
from weft.storage.run_folder import TENSORBOARD, RunFolder

try:
    from tensorboard.compat.proto.event_pb2 import Event as Record
    from tensorboard.compat.proto.event_pb2 import SessionLog
    from tensorboard.compat.proto.summary_pb2 import Summary, SummaryMetadata
    from tensorboard.compat.proto.tensor_pb2 import TensorProto
    from tensorboard.summary.writer.event_file_writer import EventFileWriter
except ImportError as error:
    raise ConfigError(
        f"--track tensorboard requires TensorBoard, which cannot be imported ({error}). "
        "Install it with `pip install tensorboard`."
    ) from error


class TensorBoardWriter(Scalars):
    """An exporter that writes scalars by step, and the settings as text.

    When a restart rolls steps back, a SessionLog START event purges them from TensorBoard too.
    """

    name = "--track tensorboard"

    def __init__(self, folder: RunFolder, config: Config) -> None:
        super().__init__()
        self.choices = {"tensorboard": f"tensorboard --logdir {folder.path / TENSORBOARD}"}
        self._folder = folder
        self._config = config
        self._writer: EventFileWriter | None = None
        self._plan: Plan | None = None
        self._group = WorkerGroup()

    def on_plan(self, plan: Plan) -> None:
        self._writer = EventFileWriter(str(self._folder.path / TENSORBOARD))
        self._plan = plan
        self._group.workers = sum(member.role == "worker" for member in plan.members)

    def _write_settings(self) -> None:
        settings = settings_of(self._config, self._plan, self._folder.origin().record)
        text = "\n".join(f"    {name} = {value}" for name, value in settings.items())
        value = Summary.Value(
            tag="weft/settings",
            metadata=SummaryMetadata(plugin_data=SummaryMetadata.PluginData(plugin_name="text")),
            tensor=TensorProto(dtype="DT_STRING", string_val=[text.encode()]),
        )
        self._write(Record(wall_time=time.time(), summary=Summary(value=[value])))

    def on_event(self, event: Event) -> None:
        if event.kind == "plan":  # the run's record is complete by now
            self._write_settings()
        for each in self._group.add(event, time.monotonic()):
            self._write_scalars(each)

    def _write_scalars(self, event: Event) -> None:
        for row in self.rows(event):
            shown = [Summary.Value(tag=tag, simple_value=v) for tag, v in row.values.items() if not math.isnan(v)]
            self._write(Record(wall_time=row.time, step=row.step, summary=Summary(value=shown)))

    def rewind(self, step: int) -> None:
        super().rewind(step)
        for _ in range(2):  # TensorBoard ignores the first START in a folder, and purging twice is harmless
            self._write(Record(wall_time=time.time(), step=step + 1, session_log=SessionLog(status=SessionLog.START)))

    def _write(self, record: Record) -> None:
        if self._writer is not None:
            self._writer.add_event(record)

    def close(self) -> None:
        for event in self._group.finish():
            self._write_scalars(event)
        if self._writer is not None:
            self._writer.close()
            self._writer = None
