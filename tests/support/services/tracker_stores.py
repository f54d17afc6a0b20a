"""Readers for MLflow's file store, W&B's offline folders and TensorBoard's event files."""

from __future__ import annotations

import json
import struct
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

Curves = dict[str, list[tuple[int, float]]]
BLOCK, HEADER = 32768, 7  # a .wandb file is a LevelDB log


def local_only(place: Path) -> dict[str, str]:
    """Return an environment in which MLflow and W&B write below ``place`` and do not use the network."""
    return {
        "MLFLOW_TRACKING_URI": str(place / "mlruns"),
        "MLFLOW_DISABLE_TELEMETRY": "true",
        "DO_NOT_TRACK": "true",
        "WANDB_MODE": "offline",
        "WANDB_ERROR_REPORTING": "false",
        **{f"WANDB_X_DISABLE_{what}": "true" for what in ("STATS", "META", "MACHINE_INFO")},
        **{f"WANDB_{what}": str(place) for what in ("DIR", "DATA_DIR", "CACHE_DIR", "CONFIG_DIR")},
    }


@dataclass
class Stored:
    curves: Curves = field(default_factory=lambda: defaultdict(list))
    settings: dict[str, Any] = field(default_factory=dict)
    tags: dict[str, str] = field(default_factory=dict)
    ids: set[str] = field(default_factory=set)
    project: str = ""
    status: str | int | None = None
    report: str = ""


def read_mlflow(store: Path) -> Stored:
    """Read the only run in the store."""
    import yaml

    def texts(folder: Path) -> dict[str, str]:
        return {str(file.relative_to(folder)): file.read_text() for file in folder.rglob("*") if file.is_file()}

    (meta,) = store.glob("*/*/meta.yaml")
    run = meta.parent
    found = Stored(settings=texts(run / "params"), tags=texts(run / "tags"), ids={run.name})
    for name, text in texts(run / "metrics").items():
        found.curves[name] = [(int(step), float(value)) for _, value, step in map(str.split, text.splitlines())]
    found.status = {1: "RUNNING", 3: "FINISHED", 4: "FAILED", 5: "KILLED"}[yaml.safe_load(meta.read_text())["status"]]
    found.project = yaml.safe_load((run.parent / "meta.yaml").read_text())["name"]
    found.report = texts(run / "artifacts")["report.html"]
    return found


def log_entries(data: bytes) -> Iterator[bytes]:
    at, entry = HEADER, b""
    while at + HEADER <= len(data):
        _, length, kind = struct.unpack_from("<IHB", data, at)
        entry += data[at + HEADER : at + HEADER + length]
        at += HEADER + length
        if kind in (1, 4):  # a full entry, or the last fragment of one
            yield entry
            entry = b""
        if -at % BLOCK < HEADER:
            at += -at % BLOCK


def read_wandb(place: Path) -> Stored:
    """Read all offline folders in order. Each launch creates one."""
    from wandb.proto.wandb_internal_pb2 import Record

    def plain(items: Any) -> dict[str, Any]:
        return {item.key or ".".join(item.nested_key): json.loads(item.value_json) for item in items}

    found = Stored()
    for file in sorted(place.glob("wandb/offline-run-*/*.wandb")):
        for record in map(Record.FromString, log_entries(file.read_bytes())):
            match record.WhichOneof("record_type"):
                case "run":
                    found.ids.add(record.run.run_id)
                    found.project = record.run.project
                    run = record.run
                    found.tags = {"name": run.display_name, "group": run.run_group, "commit": run.git.commit}
                case "config":
                    found.settings |= plain(record.config.update)
                case "history":
                    row = plain(record.history.item)
                    for name, value in row.items():
                        if not name.startswith(("_", "weft/")):
                            found.curves[name].append((row["weft/step"], value))
                case "artifact":
                    (entry,) = record.artifact.manifest.contents
                    found.report = Path(entry.local_path).read_text()
                case "exit":
                    found.status = record.exit.exit_code
    return found


def read_tensorboard(run_dir: Path) -> Stored:
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    events = EventAccumulator(str(run_dir / "tensorboard"), size_guidance={"scalars": 0}).Reload()
    text = events.Tensors("weft/settings")[-1].tensor_proto.string_val[0].decode()
    return Stored(
        curves={tag: [(each.step, each.value) for each in events.Scalars(tag)] for tag in events.Tags()["scalars"]},
        settings=dict(line.lstrip().split(" = ", 1) for line in text.splitlines()),
    )
