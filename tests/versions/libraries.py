"""Checks that exercise each dependency other than torch."""

from __future__ import annotations

import os
from pathlib import Path
from unittest.mock import patch

import pyarrow
import torch
from pyarrow import csv, parquet
from tests.support.data.table_files import spreadsheet
from tests.versions.commands import shell
from tests.versions.training import TASK

import weft
from weft.finished_run.difference import final_parameters

ROWS = [(k, k / 8) for k in range(1, 25)]


class Table(weft.Task):
    """A task whose validation metric is the mean of the product of two columns."""

    def __init__(self, path: str):
        self.path = path

    def model(self):
        return torch.nn.Linear(1, 1)

    def data(self):
        return weft.data.Shards(self.path), weft.data.Shards(self.path)

    def loss(self, model, batch):
        return model(batch["x"].float()[:, None]).square().mean()

    def evaluate(self, model, batch):
        return {"product": ((batch["k"] * batch["x"]).sum(), len(batch["x"]))}

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=0.01)


def check_tables() -> None:
    """Exercise pyarrow, python-calamine, fsspec and cloudpickle."""
    table = pyarrow.table(dict(zip("kx", zip(*ROWS))))
    csv.write_csv(table, "table.csv")
    parquet.write_table(table, "table.parquet")
    Path("table.xlsx").write_bytes(spreadsheet([("k", "x"), *ROWS]))

    class Local(Table):
        """A class that can only be pickled by value."""

    for path in ("table.csv", "table.xlsx", Path("table.parquet").resolve().as_uri()):
        result = weft.run(Local(path), workers=1, batch=8, steps=2)
        assert abs(result.metrics["product"] - sum(k * x for k, x in ROWS) / len(ROWS)) < 1e-4, path


def check_command_line() -> None:
    """Exercise typer, rich, pydantic and psutil."""
    assert "--workers" in shell("weft run --help")
    assert "--workers" in shell(f"weft run {TASK} --worker 2", status=2)
    assert "every" in shell(f"weft run {TASK} --pattern gossip -o every=often", status=2)
    assert "compress" in shell("weft patterns allreduce")


def check_report() -> None:
    """Exercise networkx, jinja2 and safetensors."""
    weft.run(TASK, "gossip", pattern_options={"graph": "ring"}, workers=3, batch=12, steps=4, run_dir="run")
    shell("weft report run && weft export run --to safetensors")
    assert "<svg" in next(Path("run").glob("*.html")).read_text()


def check_tuning() -> None:
    """Exercise Optuna."""
    shell(f"weft tune {TASK} --space rule=sgd,adamw --space batch=8..48 --trials 3 --workers 1 --steps 3 --study study")
    assert "rule" in shell("weft tune --study study --show")


def check_keys() -> None:
    """Exercise cryptography, with TLS between workers and with secure aggregation."""
    shell("weft key run.key")
    weft.run(TASK, workers=2, link="tcp", key="run.key", batch=12, steps=2)
    weft.run(TASK, "federated", pattern_options={"clients": 4, "secure": True}, workers=1, batch=12, steps=2)


def check_tasks() -> None:
    """Exercise scikit-learn and Pillow."""
    assert weft.run("digits", workers=1, epochs=3).metrics["accuracy"] > 0.5


def check_fused_codecs() -> None:
    """Check that Numba's kernels select the same elements as the torch code."""
    from weft.codecs.fused.codecs import MIN_NUMEL, load_kernels

    assert load_kernels() is not None

    class Wide(weft.Task):
        def model(self):
            return torch.nn.Linear(MIN_NUMEL // 256, 512)

        def data(self):
            return torch.randn(8, MIN_NUMEL // 256), torch.randn(2, MIN_NUMEL // 256)

        def loss(self, model, batch):
            return model(batch).square().mean()

        def optimizer(self, params):
            return torch.optim.SGD(params, lr=0.1)

    for codec in ("topk:0.01", "int8"):
        for switch in "01":
            with patch.dict(os.environ, WEFT_FUSED_CODECS=switch):
                pattern = weft.AllReduce(compress=codec)
                weft.run(Wide(), pattern, workers=2, batch=4, steps=2, cluster="inprocess", run_dir=codec + switch)
        torch.testing.assert_close(final_parameters(f"{codec}0"), final_parameters(f"{codec}1"))


def check_privacy() -> None:
    """Exercise dp-accounting."""
    output = shell("weft run hospitals --pattern federated -o privacy=example -o privacy.epsilon=2 -o rounds=2 --json")
    assert "epsilon" in output


def check_sites() -> None:
    """Exercise gRPC, with the commands of docs/sites.md."""
    shell(f"bash {Path(__file__).parents[2] / 'docs' / 'tools' / 'run_sites.sh'}")


def check_trackers() -> None:
    """Exercise TensorBoard and the Prometheus client."""
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    weft.run(TASK, workers=1, batch=12, steps=4, track="tensorboard", metrics_port=0, run_dir="run")
    (events,) = {path.parent for path in Path("run").rglob("*tfevents*")}
    assert any(EventAccumulator(str(events)).Reload().Tags()[kind] for kind in ("scalars", "tensors"))


def check_recovery() -> None:
    """Exercise transformers, peft and Accelerate, with a resume in the second epoch and between two log entries."""
    for workers in (1, 2):
        script = f"--nproc-per-node {workers} ../user/with_trainer.py"
        shell(f"torchrun --standalone --local-addr 127.0.0.1 {script} calm-{workers} 0")
        output = shell(f"weft launch --recover --save-every 14 {script} killed-{workers} 17")
        assert "Resuming from step 14" in output, output
        assert "weft: warning" not in output, output
        expected = torch.load(f"calm-{workers}/result.pt")
        torch.testing.assert_close(torch.load(f"killed-{workers}/result.pt"), expected, rtol=0, atol=0)


REQUIRED = {
    "tables": check_tables,
    "command line": check_command_line,
    "report and export": check_report,
    "tune": check_tuning,
    "keys": check_keys,
}
EXTRAS = {
    "tasks": check_tasks,
    "fast": check_fused_codecs,
    "privacy": check_privacy,
    "sites": check_sites,
    "tensorboard and prometheus": check_trackers,
    "pretrained, --recover": check_recovery,
}
