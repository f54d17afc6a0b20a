"""The Flower apps, on a grid in this process and on a real SuperLink. `make test-flower` runs these tests."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import safetensors.torch
import torch

import weft
from weft.errors import ConfigError, WeftError
from weft.finished_run.difference import final_parameters

os.environ["FLWR_TELEMETRY_ENABLED"] = "0"  # Flower reads this on import
pytest.importorskip("flwr")

from flwr.app import Context, RecordDict
from flwr.supercore.task_identity import TaskIdentity

from weft.flower import client_app, server_app
from weft.job.task_loading import load_class

EXAMPLE = Path(__file__).parents[1] / "examples" / "flower"
SITES = ["north", "south"]
PRIVATE = weft.Privacy("example", epsilon=2.0)


class LocalGrid:
    """Delivers each message to a new ClientApp, and keeps the replies."""

    def __init__(self, files):
        self.files, self.replies = dict(enumerate(files, 10)), []

    def get_node_ids(self):
        return list(self.files)

    def send_and_receive(self, messages, timeout):
        replies = []
        for message in messages:
            node = message.metadata.dst_node_id
            replies.append(client_app()(message, Context(1, node, {"site": str(self.files[node])}, RecordDict(), {})))
        self.replies += [reply.content["weft"]["answer"] for reply in replies]
        return replies


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """A copy of the example, as the working directory."""
    shutil.copytree(EXAMPLE, tmp_path / "app", ignore=shutil.ignore_patterns("*.state"))
    monkeypatch.chdir(tmp_path / "app")
    for name in ("_run_id", "_node_id", "_task_id"):  # Flower's runtime sets these before an app creates messages
        monkeypatch.setattr(TaskIdentity, name, 1)
    return tmp_path / "app"


def task_in(folder):
    return load_class(f"{folder}/digits_task.py:SiteDigits")()


def grid_in(folder):
    return LocalGrid([folder / f"{name}.toml" for name in SITES])


def serve(folder, pattern, grid=None, run=1, **run_config):
    app = server_app(task_in(folder), pattern, sites=SITES)
    app(grid or grid_in(folder), Context(run, 1, {}, RecordDict(), run_config))


def add_rule(file, rule):
    file.write_text(f"{rule}\n{file.read_text()}")


def sent(folder, name):
    return [json.loads(line) for line in (folder / f"{name}.state" / "sent.jsonl").read_text().splitlines()]


def assert_matches_simulation(folder, pattern):
    task = f"{folder}/digits_task.py:SiteDigits"
    result = weft.run(task, pattern, dtype="float64", cluster="inprocess", run_dir=folder.parent / "run")
    (path,) = (folder / "models").iterdir()
    expected, found = final_parameters(result.run_dir), safetensors.torch.load_file(path)
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-9)
    return result


@pytest.mark.parametrize(
    ("options", "settings", "error"),
    [
        ({"secure": True}, {}, "secure=true is not supported under Flower, because"),
        ({"privacy": "client"}, {}, "privacy=client is not supported under Flower, because"),
        ({"control": True}, {}, "control=True is not supported between real sites"),
        ({"rounds": 0}, {}, "no number of rounds"),
        ({}, {"sites": ["north", "north"]}, "each site once"),
        ({}, {"quorum": 3}, "needs 3 updates"),
        ({}, {"timeout": 3}, "timeout_s"),
    ],
)
def test_unsupported_settings_are_rejected(folder, options, settings, error):
    with pytest.raises(ConfigError, match=error):
        server_app(task_in(folder), weft.Federated(**{"rounds": 1} | options), **{"sites": SITES} | settings)


LOGGING = """

class SiteDigits(SiteDigits):
    def loss(self, model, batch):
        loss = super().loss(model, batch)
        self.log("double", 2 * loss)
        return loss
"""


@pytest.mark.full
def test_the_server_shows_the_logged_values_that_sites_share(folder, caplog):
    with (folder / "digits_task.py").open("a") as source:
        source.write(LOGGING)
    for file in grid_in(folder).files.values():
        file.write_text(file.read_text().replace("share_metrics = [", 'share_metrics = ["train_double", '))
    pattern = weft.Federated(rounds=1)
    serve(folder, pattern, dtype="float64")
    assert f"train_double {2 * assert_matches_simulation(folder, pattern).train_loss:.4g}" in caplog.text


@pytest.mark.parametrize("options", [{}, {"compress": "topk:0.1", "prox": 0.1}], ids=["plain", "error feedback"])
def test_the_apps_match_the_simulation(folder, options, caplog):
    pattern = weft.Federated(rounds=3, **options)
    serve(folder, pattern, dtype="float64", eval_every=2)
    result = assert_matches_simulation(folder, pattern)
    assert f"round 3 of 3, loss {result.loss:.4g}, accuracy {result.metrics['accuracy']:.4g}" in caplog.text
    assert [entry["kind"] for entry in sent(folder, "north")] == [
        "Ready",
        "Update",
        "Update",
        "Metrics",
        "Update",
        "Metrics",
        "Done",
    ]


def test_a_site_that_demands_privacy_declines_a_run_without_it(folder, caplog):
    add_rule(folder / "north.toml", "privacy_epsilon = 3.0")
    with pytest.raises(WeftError, match="north declined"):
        serve(folder, weft.Federated(rounds=1))
    assert "Site north declined: The site demands example-level privacy" in caplog.text
    assert [entry["kind"] for entry in sent(folder, "north")] == ["Declined"]


def test_the_rules_and_the_budget_of_a_site_apply(folder, caplog):
    add_rule(folder / "north.toml", 'privacy_epsilon = 2.1\nwithhold_tensors = ["5.bias"]')
    grid, pattern = grid_in(folder), weft.Federated(rounds=2, privacy=PRIVATE)
    serve(folder, pattern, grid)
    assert 1.9 < float(caplog.text.rpartition(", epsilon ")[2].split()[0]) <= 2
    updates = [reply for reply in grid.replies if b"Update" in reply[:40]]
    assert [b"5.bias" in update for update in updates] == [False, True] * 2
    with pytest.raises(WeftError, match="north declined"):
        serve(folder, pattern, run=2)
    assert "exceeds the site's budget" in caplog.text


@pytest.mark.parametrize("rule", ["secret = 1", 'withhold_tensors = ["secret"]'], ids=["in the file", "in the offer"])
def test_error_details_are_not_sent_to_the_server(folder, caplog, rule):
    add_rule(folder / "north.toml", rule)
    grid = grid_in(folder)
    serve(folder, weft.Federated(rounds=1), grid, quorum=1)
    assert "Site north declined: The task failed at the site." in caplog.text
    assert "secret" in caplog.text
    assert not any(b"secret" in reply for reply in grid.replies)
    assert (folder / "models" / "1.safetensors").is_file()


@pytest.mark.soak
@pytest.mark.multiprocess
@pytest.mark.timeout(1000)
def test_the_example_on_a_superlink_matches_the_simulation(folder):
    command = [sys.executable, "run_locally.py", "--run-config", 'dtype="float64"']
    done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=950)
    print(done.stdout)
    assert done.returncode == 0
    result = assert_matches_simulation(folder, weft.Federated(rounds=3))
    assert f"accuracy {result.metrics['accuracy']:.4g}" in done.stdout
