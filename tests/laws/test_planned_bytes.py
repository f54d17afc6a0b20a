"""The bytes that workers send are those that the plan predicts."""

from __future__ import annotations

import json
from pathlib import Path
from statistics import fmean
from typing import Any

import pytest
from tests.support.patterns.split import Compressible, ShortSequences
from tests.support.training import table_row

import weft
from weft import AllReduce, Federated, Gossip, LocalSGD, Mesh, ParameterServer, Sharded
from weft.engine.pattern import Pattern
from weft.events import read_events
from weft.resilience import checkpoint

pytestmark = pytest.mark.usefixtures("split_finely")

MLP = "digits-mlp"
MESH: dict[str, Any] = {"link": "tcp", "steps": 40, "batch": 24, "save_every": 0}


def row(
    name: str, tier: str, task: Any, pattern: Pattern, workers: int, rel: float, group: str = "world", **settings: Any
) -> Any:
    """Return a table row that compares the traffic of ``group`` within the relative tolerance ``rel``."""
    cluster = "local" if "link" in settings else "inprocess"
    settings = {"cluster": cluster, "workers": workers, "steps": 6} | settings
    return table_row(f"{pattern.name}-{name}", tier, task, pattern, settings, group, rel, cluster=cluster)


# fmt: off
CASES = [
    row("threads", "smoke", MLP, AllReduce(), 3, 0.02),
    row("shm", "full", MLP, AllReduce(), 2, 0.02, link="shm"),
    row("tcp", "full", MLP, AllReduce(), 3, 0.02, link="tcp"),
    row("topk", "smoke", MLP, AllReduce(compress="topk:0.01"), 3, 0.03),
    *(row(codec, "full", MLP, AllReduce(compress=codec), 3, 0.03) for codec in ("powersgd:2", "sign", "bf16")),
    row("blocks-shm", "full", MLP, AllReduce(compress="blocks:0.1"), 3, 0.03, link="shm"),
    row("int8-gloo", "full", MLP, AllReduce(compress="int8"), 3, 0.03, link="gloo"),
    row("topk", "smoke", MLP, LocalSGD(every=3, compress="topk:0.01"), 3, 0.05, steps=9, batch=30),
    row("qsgd", "full", MLP, LocalSGD(every=3, compress="qsgd"), 5, 0.03, steps=9, batch=30),
    row("ring", "full", MLP, Gossip(graph="ring"), 4, 0.03, steps=40, save_every=0),
    row("scaffold", "full", MLP, Federated(clients=4, local_steps=1, control=True, stack="off"), 2, 0.02),
    row("two-servers", "smoke", MLP, ParameterServer(servers=2), 2, 0.02),
    row("replicas-int8", "full", Compressible(), Sharded(replicas=2, compress="int8"), 4, 0.03, "data", **MESH),
    row("data-pipeline-topk", "full", Compressible(), Mesh(data=2, pipeline=2, schedule="1f1b", compress="topk:0.05"), 4, 0.03, "data", **MESH),
    row("data-tensor", "full", Compressible(), Mesh(data=2, tensor=2), 4, 0.03, "data", **MESH),
    row("sequence", "full", ShortSequences(), Mesh(data=2, tensor=2, sequence=True), 4, 0.05, "tensor", dtype="float64", **MESH),
]
# fmt: on


@pytest.mark.parametrize(("task", "pattern", "settings", "group", "rel"), CASES)
def test_sent_bytes_match_the_plan(
    tmp_path: Path, task: Any, pattern: Pattern, settings: dict[str, Any], group: str, rel: float
) -> None:
    run_dir = tmp_path / "run"
    result = weft.run(task, pattern, run_dir=run_dir, **settings)
    plan = json.loads((run_dir / "plan.json").read_text())
    links = [link for link in plan["links"] if link["group"] == group]
    ticks = [e for e in read_events(run_dir / "events.jsonl") if e.kind == "ticks"]

    if group == "world":  # the plan counts what workers send, and not the servers' replies
        sent = result.bytes_sent - sum(e.values["bytes_sent"] for e in ticks if e.role == "server")
    else:
        sent = sum(e.values["sent"][group] for e in ticks if "sent" in e.values)
    planned = fmean(link["bytes_per_step"] for link in links)
    assert sent / result.steps / settings["workers"] == pytest.approx(planned, rel=rel)

    compress = getattr(pattern, "compress", "none")
    if compress != "none":
        assert all(f"compressed by {compress}" in link["what"] for link in links)
    if group == "data":
        assert plan["members"][0]["memory"].get("error feedback") == (
            None if compress == "none" else largest_saved_residual_bytes(run_dir)
        )


def largest_saved_residual_bytes(run_dir: Path) -> int:
    found, _ = checkpoint.newest_good(run_dir / "checkpoints")
    assert found is not None
    states = [part["compress"]["own"] for part in found.parts.values()]
    return max(sum(t.nbytes for codec in state.values() for t in codec["residual"].values()) for state in states)
