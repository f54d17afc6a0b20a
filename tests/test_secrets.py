"""The claims of SECURITY.md about secret options and about the tokens of Weft's ports."""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import shutil
import socket
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock, patch

import pytest
from tests.support.command_line import target, weft_command
from tests.support.reference import Regression

import weft
from weft.clusters.agents.routes import Fetcher, Route, serve_hosts
from weft.clusters.base import LinkSpec
from weft.clusters.links import GroupTransport
from weft.clusters.port_token import PortToken, token_for
from weft.comm import framing
from weft.comm.framing import FrameKind, Head
from weft.comm.tcp import TcpEndpoint, listen
from weft.driver.join_client import JoinClient
from weft.driver.supervision.join_listener import JoinListener
from weft.errors import ConfigError
from weft.storage import atomic
from weft.storage.run_folder import RunFolder
from weft.utils import known_secrets

pytestmark = pytest.mark.full

TOKEN = "made-up-token-0123456789"
PRIVATE = {"secret-options.json": 0o600}
IN_THREADS = ("--cluster", "inprocess")
WAIT_S = 30


class Gated(Regression):
    """A careless task, which prints its token, quotes it in an error, and has it in its state."""

    def __init__(self, hf_token: str = "", pad_token: str = "", lr: float = 0.1) -> None:
        super().__init__()
        assert hf_token.startswith("made-up-")
        self.hf_token = hf_token
        self.url = f"https://host/{hf_token}/data"
        self.calls = 0

    def loss(self, model: Any, batch: Any) -> Any:
        if Path("verbose").exists():
            print("reading", self.url)
        self.calls += 1
        if self.calls > 30 and Path("offline").exists():
            raise OSError(f"cannot read {self.url}")
        return super().loss(model, batch)

    def state_dict(self) -> dict[str, Any]:
        return {"url": self.url}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        assert state == self.state_dict()


TASK = (target(Gated), "-t", f"hf_token={TOKEN}", "-t", "pad_token=PAD")


@pytest.fixture(autouse=True)
def new_user(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    umask = os.umask(0o022)
    yield
    os.umask(umask)


def command(*arguments: object, status: int = 0) -> str:
    """Run a command as a new process would, which knows no secrets yet."""
    known_secrets._labels.clear()
    known_secrets._secrets.clear()
    with patch("weft.driver.launch._run_counter", itertools.count(1)):
        done = weft_command(*map(str, arguments))
    output = done.stdout + done.stderr
    assert done.returncode == status, output
    assert TOKEN not in output
    return output


def holders(folder: str) -> dict[str, int]:
    """Return the names and modes of the files that contain the token."""
    paths = [path for path in Path(folder).rglob("*") if path.is_file() and TOKEN.encode() in path.read_bytes()]
    return {path.name: path.stat().st_mode & 0o777 for path in paths}


@pytest.mark.multiprocess
def test_only_a_private_file_holds_the_secret_and_a_resume_reads_it() -> None:
    Path("offline").touch()
    Path("verbose").touch()
    options = ["--steps", 60, "--save-every", 5, "--trace", "--run-dir", "run", "--checkpoint-copy", "copy"]
    assert "cannot read https://host/***/data" in command("run", *TASK, *options, status=1)
    command("report", "run")
    command("export", "run")
    assert holders("run") == holders("copy") == PRIVATE
    assert "reading https://host/***/data" in Path("run/logs/worker-0.log").read_text()
    assert Path("run/config.json").stat().st_mode & 0o777 == 0o644

    Path("offline").unlink()
    command("resume", "copy")
    assert holders(".") == PRIVATE
    assert weft.task_state("copy") == {"url": f"https://host/{TOKEN}/data"}


def test_a_bucket_gets_no_secret_and_a_resume_asks_for_it(tmp_path: Path) -> None:
    url = (tmp_path / "bucket").as_uri()
    command("run", *TASK, *IN_THREADS, "--steps", 2, "--run-dir", url)
    shutil.rmtree("cache")
    error = command("resume", url, "--steps", 4, status=2)
    assert "-t hf_token=VALUE" in error
    assert "pad_token" not in error
    assert "Changed task options" not in command("resume", url, "--steps", 4, "-t", f"hf_token={TOKEN}")
    assert json.loads(Path("bucket/result.json").read_text())["steps"] == 4
    assert not holders("bucket")


def test_a_repeated_job_continues_in_a_bucket_with_its_renewed_secret(tmp_path: Path) -> None:
    options = [*IN_THREADS, "--steps", 60, "--save-every", 5, "--run-dir", (tmp_path / "bucket").as_uri()]
    Path("offline").touch()
    command("run", target(Gated), "-t", "hf_token=made-up-and-expired", "-t", "pad_token=PAD", *options, status=1)
    Path("offline").unlink()
    shutil.rmtree("cache")
    command("run", *TASK, *options)
    assert '"resumed"' in Path("bucket/events.jsonl").read_text()
    assert not holders("bucket")


def test_a_run_of_an_earlier_release_is_found_and_loses_its_readable_secrets(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("WEFT_JOB_ID", "nightly")
    job = ["run", *TASK, *IN_THREADS, "--steps", 2, "--run-dir", "run"]
    command(*job)
    Path("run/secret-options.json").unlink()
    for path in (Path("run/config.json"), Path("run/origin.json")):
        path.write_text(path.read_text().replace("'***'", repr(TOKEN)))
    config = Path("run/config.json")
    config.write_text(config.read_text().replace("***", TOKEN))
    origin = Path("run/origin.json")
    origin.write_text(origin.read_text().replace('"PAD"', '"***"'))
    assert holders("run").keys() == {"config.json", "origin.json"}

    assert "had already finished" in command(*job)
    assert "Changed task options" not in command("resume", "run", "--steps", 4)
    assert holders("run") == PRIVATE


def test_a_task_instance_and_its_program_store_no_secret(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("WEFT_JOB_ID", "nightly")
    monkeypatch.setattr(sys, "argv", ["train.py", TOKEN])
    known_secrets._labels.clear()
    weft.run(Gated(TOKEN), cluster="inprocess", steps=2, run_dir="run")
    assert RunFolder.open("run").origin().task_instance is not None
    assert not holders("run")


def test_a_file_system_without_modes_gets_no_secret(monkeypatch: pytest.MonkeyPatch) -> None:
    without_modes = {"open": lambda path, flags, mode=0: os.open(path, flags, 0o666)}
    monkeypatch.setattr(atomic, "os", SimpleNamespace(**vars(os) | without_modes))
    command("run", *TASK, *IN_THREADS, "--steps", 2, "--run-dir", "run")
    assert not holders("run")
    assert "-t hf_token=VALUE" in command("resume", "run", "--steps", 4, status=2)


@pytest.mark.multiprocess
def test_a_database_gets_no_secret_and_its_study_continues(tmp_path: Path) -> None:
    study = ["tune", "--study", f"sqlite:///{tmp_path}/study.db", "--parallel", 1, "--no-halving"]
    command(*study, *TASK, "--space", "lr=0.1..0.2", "--steps", 2, "--trials", 1, "--run-dir", "trials")
    command(*study, "--trials", 2)
    Path("trials/secret-options.json").unlink()
    assert "-t hf_token=VALUE" in command(*study, "--trials", 3, status=2)
    command(*study, "--trials", 3, "-t", f"hf_token={TOKEN}")
    assert len(list(Path("trials").glob("trial-*/result.json"))) == 3
    assert holders(".") == PRIVATE


@dataclass(frozen=True)
class Uploading(weft.CustomPattern):
    api_token: str = ""
    every: int = 1

    def before_optimizer_step(self, worker: Any) -> None:
        assert self.api_token == TOKEN
        worker.all_reduce([p.grad.div_(2) for p in worker.params.values()])


@pytest.mark.multiprocess
@pytest.mark.parametrize("is_instance", [False, True])
def test_a_comparison_keeps_the_secrets_of_its_task_and_its_entries_private(is_instance: bool) -> None:
    if is_instance:
        job = {"steps": 2, "rounds": 1, "checks": False, "baseline": False, "run_dir": "compared"}
        found = weft.compare(TASK[0], [Uploading(TOKEN, every=2)], task_options={"hf_token": TOKEN}, **job)
        assert TOKEN not in f"{found} {found.as_json()}"
    else:
        entry = f"{target(Uploading)}:api_token={TOKEN}:every=2"
        job = ["--steps", 2, "--rounds", 1, "--no-checks", "--no-baseline", "--run-dir", "compared"]
        command("compare", *TASK, "--patterns", entry, *job)
    (row,) = json.loads(Path("compared/comparison.json").read_text())["rows"]
    assert row["entry"].endswith(":api_token=***:every=2")
    assert len(row["trials"]) == 1
    assert holders(".") == PRIVATE


@pytest.mark.multiprocess
def test_a_script_stores_no_secret() -> None:
    Path("train.py").write_text(
        "import sys, torch, weft\nweft.attach().prepare(torch.nn.Linear(2, 1))\nprint('arguments', *sys.argv[1:])"
    )
    launch = [sys.executable, "-m", "weft", "launch", "--workers", "1", "--run-dir", "run", "train.py"]
    done = subprocess.run([*launch, "--hub-token", TOKEN], check=True, timeout=200, capture_output=True, text=True)
    assert f"arguments --hub-token {TOKEN}" in done.stdout
    assert "arguments --hub-token ***" in Path("run/logs/worker-0.log").read_text()
    assert not holders("run")


LIGHTNING = """
import sys, lightning, torch

class Module(lightning.LightningModule):
    def __init__(self, hub_token):
        super().__init__()
        self.save_hyperparameters()
        self.layer = torch.nn.Linear(2, 1)

    def training_step(self, batch):
        return self.layer(batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)

trainer = lightning.Trainer(max_steps=2, strategy="ddp", accelerator="cpu", logger=False, enable_checkpointing=False)
trainer.fit(Module(sys.argv[2]), torch.utils.data.DataLoader(torch.ones(8, 2), batch_size=2))
"""


@pytest.mark.multiprocess
@pytest.mark.warm("lightning")
def test_the_checkpoints_of_a_framework_are_private() -> None:
    pytest.importorskip("lightning")
    Path("train.py").write_text(LIGHTNING)
    launch = [sys.executable, "-m", "weft", "launch", "--workers", "1", "--recover", "--run-dir", "run", "train.py"]
    for _ in range(2):
        subprocess.run([*launch, "--hub-token", TOKEN], check=True, timeout=200)
    assert [path.name for path in Path("run/recovery").glob("call-*")] == ["call-1"]
    assert Path("run/recovery").stat().st_mode & 0o777 == 0o700
    assert not holders("run")


# -- ports


def test_a_training_port_does_not_answer_a_client_without_the_token() -> None:
    with contextlib.closing(GroupTransport(LinkSpec("tcp", 2, WAIT_S, is_local=True), [])) as group:
        group.allocate()
        with ThreadPoolExecutor(1) as pool, socket.create_connection(group.addresses[1], WAIT_S) as stranger:
            second = pool.submit(group.endpoint, 1)
            stranger.sendall(framing.encode_head(Head(FrameKind.HELLO, 0, 0, 0, b"", 0)))
            assert stranger.recv(100) == b""
            with contextlib.closing(TcpEndpoint(0, listen(), group.addresses, WAIT_S, token=group.token)):
                assert second.result(WAIT_S).peers == (0,)
            second.result().close()


def test_a_keeper_serves_only_those_who_have_its_token() -> None:
    host, port, token = serve_hosts({"read": lambda **_: b"weights"}, "127.0.0.1", key="")
    for given, expected in [(token, b"weights"), ("", b"from the launcher")]:
        with contextlib.closing(Fetcher(lambda *_, **__: b"from the launcher", key="")) as fetcher:
            assert fetcher.fetch(Route(1, "file", (host, port, given)), 0, 7) == expected


def test_a_ports_token_is_in_a_private_file_while_it_is_open(monkeypatch: pytest.MonkeyPatch) -> None:
    address = ("127.0.0.1", 1)
    with contextlib.closing(PortToken(address)) as token:
        (path,) = Path("state/weft/tokens").iterdir()
        assert path.stat().st_mode & 0o777 == 0o600
        assert token.admits(token_for(address))
        assert not token.admits("")
    assert not path.exists()
    monkeypatch.setenv("WEFT_TOKEN", "agreed")
    with contextlib.closing(PortToken(address)) as token:
        assert token.admits("agreed")


def test_a_user_who_cannot_read_the_token_cannot_join(monkeypatch: pytest.MonkeyPatch) -> None:
    with contextlib.closing(JoinListener(("127.0.0.1", 0), insecure=False, key="")) as server:
        monkeypatch.setenv("XDG_STATE_HOME", str(Path("other").absolute()))
        client = JoinClient(Mock(), [server.address], None, None, print, Mock())
        with ThreadPoolExecutor(1) as pool:
            attempt = pool.submit(client.attempt)
            while wait([attempt], 0.01).not_done:  # the client has a timeout
                assert server.poll() == []
    with pytest.raises(ConfigError, match="does not have the run's token"):
        attempt.result()
