"""Bad input raises an error with the value, the valid choices and a remedy, if possible before any worker starts."""

from __future__ import annotations

import json
import math
import os
import re
import shutil
import socket
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from tests.support.command_line import weft_command
from tests.support.reference import Regression
from tests.support.tiers import rest_full
from torch import nn
from torch.utils.data import TensorDataset

import weft
from weft.cli import main
from weft.clusters.inprocess import InProcessSession
from weft.data import Shards
from weft.engine.aspects import Capabilities
from weft.errors import (
    AddressInUse,
    CheckpointError,
    ConfigError,
    DataError,
    Incompatible,
    MemberFailed,
    RunFolderError,
    TaskError,
    UnknownName,
    WeftError,
)
from weft.storage.run_folder import RunFolder
from weft.testing import raise_error


def run(task: Any = None, **settings: Any) -> weft.RunResult:
    settings = {"cluster": "inprocess", "run_dir": settings.pop("run_dir", None)} | settings
    return weft.run(Regression() if task is None else task, **settings)


@pytest.fixture(autouse=True)
def in_an_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A refused run leaves nothing behind."""
    folder = tmp_path / "cwd"
    folder.mkdir()
    monkeypatch.chdir(folder)
    return folder


# -- names, options, values: each message names the value, what was possible, what to do


@pytest.mark.parametrize(
    ("settings", "kind", "words"),
    [
        ({"task": "digitz"}, UnknownName, ["'digitz'", "digits", "codelm", "file.py:MyTask"]),
        ({"task": "nowhere.py:Mine"}, TaskError, ["'nowhere.py'", "path of a Python file"]),
        ({"task": "no.such.module:Mine"}, TaskError, ["'no.such.module'", "package.module:Class"]),
        ({"task": "weft.tasks.digits:Digit"}, UnknownName, ["'Digit'", "Digits", "DigitsMLP"]),
        ({"task": Regression}, TaskError, ["class Regression", "Regression()"]),
        ({"task": object()}, TaskError, ["object", "model(), data(), loss(), optimizer()"]),
        ({"pattern": "allreduse"}, UnknownName, ["'allreduse'", "Did you mean 'allreduce'"]),
        ({"pattern_options": {"acumulate": 2}}, UnknownName, ["'acumulate'", "Did you mean 'accumulate'"]),
        ({"pattern_options": {"accumulate": "two"}}, ConfigError, ["accumulate='two'", "valid integer"]),
        ({"pattern_options": {"accumulate": 0}}, ConfigError, ["accumulate=0", "1"]),
        ({"pattern_options": {"clip_norm": -1.0}}, ConfigError, ["clip_norm=-1.0", "positive"]),
        ({"pattern_options": {"autocast": "fp8"}}, ConfigError, ["autocast='fp8'", "none", "bf16"]),
        ({"pattern_options": {"accumulate": 40}}, ConfigError, ["accumulate=40", "local batch size of 24"]),
        ({"pattern_options": {"autocast": "bf16"}, "dtype": "float64"}, Incompatible, ["bf16", "float64"]),
        ({"task": "digits-mlp", "task_options": {"hiden": 3}}, UnknownName, ["'hiden'", "'hidden'"]),
        ({"task": "digits-mlp", "task_options": {"hidden": 0}}, ConfigError, ["hidden", "0"]),
        ({"task_options": {"lr": 1}}, ConfigError, ["given by name"]),
        ({"cluster": "lokal"}, UnknownName, ["'lokal'", "local", "inprocess"]),
        ({"workers": 0}, ConfigError, ["workers=0", "1 or more"]),
        ({"workers": 3, "batch": 2}, ConfigError, ["batch=2", "number of workers, 3", "--batch 3"]),
        ({"workers": 5000, "batch": 9999}, ConfigError, ["5000", "4096"]),
        ({"batch": 0}, ConfigError, ["batch=0"]),
        ({"steps": 0}, ConfigError, ["steps=0"]),
        ({"steps": 3, "epochs": 1}, ConfigError, ["steps=3", "epochs=1", "one of them"]),
        ({"epochs": -1.0}, ConfigError, ["epochs=-1"]),
        ({"dtype": "float16"}, UnknownName, ["'float16'", "float32", "float64"]),
        ({"device": "tpu"}, UnknownName, ["'tpu'", "cpu", "cuda"]),
        ({"link": "infiniband"}, UnknownName, ["'infiniband'", "shm", "tcp"]),
        ({"link": "shm", "workers": 2}, Incompatible, ["--link shm", "inprocess", "--cluster local"]),
        ({"link": "tcp"}, Incompatible, ["only one", "--link"]),
        ({"link": "nccl", "workers": 2, "device": "cpu"}, Incompatible, ["nccl", "cuda"]),
        ({"port": 5000, "workers": 2}, Incompatible, ["port=5000", "--link tcp"]),
        ({"port": 70000, "workers": 2, "link": "tcp"}, ConfigError, ["port=70000", "65535"]),
        ({"deadline_s": 0}, ConfigError, ["deadline=0"]),
        ({"deadline_s": 1e-6}, ConfigError, ["deadline=1e-06", "0.01 seconds or more"]),
        ({"deadline_s": math.nan}, ConfigError, ["deadline=nan", "0.01 seconds or more"]),
        ({"keep": 0}, ConfigError, ["keep=0"]),
        ({"restarts": -1}, ConfigError, ["restarts=-1"]),
        ({"save_every": -1}, ConfigError, ["save-every=-1"]),
        ({"partition": "dirichelt:0.3"}, UnknownName, ["'dirichelt'", "'dirichlet'"]),
        ({"partition": "dirichlet:-1"}, ConfigError, ["alpha=-1"]),
        ({"partition": "by-key"}, TaskError, ["def client_of(self, index)"]),
        ({"balance": "equal", "workers": 2}, UnknownName, ["'equal'", "none", "auto"]),
        ({"balance": "auto"}, Incompatible, ["--balance auto", "only one", "Remove --balance"]),
        (
            {"balance": "auto", "workers": 2, "partition": "contiguous"},
            Incompatible,
            ["'contiguous'", "own shard", "--partition shuffle"],
        ),
        ({"workers": 250, "batch": 250}, DataError, ["workers (250)", "examples (211)"]),
        ({"batch": 500}, ConfigError, ["Batch size 500", "211"]),
    ],
)
def test_invalid_setting_is_rejected(settings: dict[str, Any], kind: type[WeftError], words: list[str]) -> None:
    with pytest.raises(kind) as caught:
        run(**settings)
    for word in words:
        assert word in str(caught.value), str(caught.value)
    assert caught.value.code == 2
    assert os.listdir(".") in ([], ["runs"])
    assert not Path("runs").exists() or os.listdir("runs") == []


def test_balance_is_rejected_for_a_pattern_without_worker_timings(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(weft.AllReduce, "capabilities", Capabilities())
    with pytest.raises(Incompatible, match=r"--balance auto .*pattern 'allreduce'.*needs every worker's time"):
        run(workers=2, balance="auto")


@pytest.mark.skipif(torch.cuda.is_available(), reason="there is a GPU")
def test_cuda_without_a_gpu() -> None:
    with pytest.raises(ConfigError, match="no GPU here"):
        run(device="cuda")


@pytest.mark.multiprocess
@pytest.mark.skipif(torch.cuda.is_available(), reason="there is a GPU")
@pytest.mark.parametrize("command", [["run", "digits-mlp"], ["probe"]])
def test_nccl_without_a_gpu_is_refused_before_a_worker_starts(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], command: list[str]
) -> None:
    monkeypatch.setattr(sys, "argv", ["weft", *command, "--workers", "2", "--link", "nccl"])
    monkeypatch.setattr(sys, "path", [*sys.path])
    with pytest.raises(SystemExit) as ended:
        main()
    assert ended.value.code == 2
    said = capsys.readouterr().err
    assert "link=nccl requires a GPU, but torch sees no GPU here. Use --link gloo or shm." in said
    assert "Traceback" not in said
    assert os.listdir(".") in ([], ["runs"])
    assert not Path("runs").exists() or os.listdir("runs") == []


# -- tasks that return the wrong thing


class Bad(Regression):
    def __init__(self, **wrong: Any) -> None:
        super().__init__()
        for name, function in wrong.items():
            setattr(self, name, function)


def constant(value: Any) -> Any:
    return lambda *args, **kwargs: value


def mean_loss(model: nn.Module, batch: Any) -> torch.Tensor:
    return (model(batch[0]) - batch[1]).pow(2).mean()


EMPTY = TensorDataset(torch.zeros(0, 6), torch.zeros(0, 1))
SOME = TensorDataset(torch.zeros(30, 6), torch.zeros(30, 1))


@pytest.mark.parametrize(
    ("wrong", "words"),
    rest_full(
        [
            ({"loss": lambda m, b: m(b[0]).squeeze(1)}, ["shape (24,)", "scalar", ".mean()"]),
            ({"loss": constant(1.0)}, ["float", "not a tensor"]),
            ({"loss": lambda m, b: mean_loss(m, b) * float("nan")}, ["nan", "first batch"]),
            ({"loss": lambda m, b: mean_loss(m, b).detach()}, ["does not require gradients", "detach()"]),
            ({"loss": lambda m, b: torch.ones(3, requires_grad=True).sum()}, ["does not depend on any parameter"]),
            ({"loss": lambda m, b: torch.tensor(1)}, ["int64", "floating-point"]),
            ({"model": lambda: nn.ReLU()}, ["no parameters"]),
            ({"model": lambda: nn.ParameterList([torch.ones(1, dtype=torch.complex32)])}, ["complex32", "complex64"]),
            ({"model": constant(3)}, ["int", "torch.nn.Module"]),
            ({"model": lambda: nn.Linear(6, 1).requires_grad_(False)}, ["only frozen"]),
            ({"data": constant((EMPTY, SOME))}, ["training set has no examples"]),
            ({"data": constant((SOME, EMPTY))}, ["validation set has no examples"]),
            ({"data": constant(SOME)}, ["two datasets"]),
            (
                {"data": constant(([(torch.zeros(k % 2 + 1),) for k in range(30)], SOME))},
                ["cannot be collated into a batch", "equal size", "def collate"],
            ),
            ({"data": constant((iter([1]), SOME))}, ["map-style"]),
            ({"optimizer": constant(None)}, ["NoneType", "torch optimizer"]),
            ({"optimizer": lambda p: object.__new__(torch.optim.SGD)}, ["SGD does not call Optimizer.__init__"]),
            (
                {"optimizer": lambda p: torch.optim.SGD(nn.Linear(2, 2).parameters(), lr=1)},
                ["not among the given params"],
            ),
            ({"optimizer": lambda p: torch.optim.LBFGS(p)}, ["LBFGS", "closure", "AdamW"]),
            (
                {"schedule": lambda o, n: torch.optim.lr_scheduler.ReduceLROnPlateau(o, "max")},
                ["ReduceLROnPlateau", "metric"],
            ),
            ({"schedule": constant(3)}, ["int", "LRScheduler"]),
            ({"evaluate": constant(3)}, ["int", "dict"]),
            ({"evaluate": constant({"accuracy": 0.5})}, ["'accuracy'", "(sum over the batch, count)"]),
            ({"num_examples": constant(0)}, ["num_examples", "positive"]),
        ],
        keep=7,
    ),
)
def test_task_that_returns_the_wrong_thing(wrong: dict[str, Any], words: list[str]) -> None:
    with pytest.raises(TaskError) as caught:
        run(Bad(**wrong), steps=2)
    for word in words:
        assert word in str(caught.value), str(caught.value)


def test_a_loss_that_becomes_nan_names_rank_and_step() -> None:
    class Explodes(Regression):
        def loss(self, model: nn.Module, batch: Any) -> torch.Tensor:
            loss = mean_loss(model, batch)
            self.calls = getattr(self, "calls", 0) + 1
            return loss * float("nan") if self.calls == 4 else loss

    with pytest.raises(MemberFailed, match=r"loss is nan on rank 0 at step 4"):
        run(Explodes(), steps=9)


@pytest.mark.full
def test_nan_gradient_is_distinguished_from_a_nan_loss() -> None:
    class Root(Regression):
        def loss(self, model: nn.Module, batch: Any) -> torch.Tensor:
            loss = mean_loss(model, batch)
            self.calls = getattr(self, "calls", 0) + 1
            nothing = sum(p.sum() for p in model.parameters()) * 0.0
            return loss + nothing.sqrt() if self.calls == 6 else loss

    with pytest.raises(
        MemberFailed,
        match=r"loss is nan at step \d, because parameters were already non-finite .* A gradient of step \d",
    ) as caught:
        weft.run(Root(), weft.Gossip(every=20), workers=2, cluster="inprocess", steps=9)
    found = re.search(r"at step (\d), because .* of step (\d) was", str(caught.value))
    assert found is not None
    assert int(found[1]) == int(found[2]) + 1


@pytest.mark.full
def test_inconsistent_metric_is_named_and_the_checkpoint_is_kept(tmp_path: Path) -> None:
    class Moody(Regression):
        def evaluate(self, model: nn.Module, batch: Any) -> dict[str, Any]:
            return {"odd" if len(batch[0]) > 4 else "even": (1.0, 1)}

    with pytest.raises(MemberFailed, match=r"metric 'odd' for some batches only"):
        run(Moody(), steps=3, workers=2, run_dir=tmp_path / "run")
    assert (tmp_path / "run" / "checkpoints" / "step-00000003" / "manifest.json").exists()


def test_an_exception_of_the_task_shows_its_own_traceback() -> None:
    class Raises(Regression):
        def loss(self, model: nn.Module, batch: Any) -> torch.Tensor:
            raise KeyError("pixel")

    with pytest.raises(TaskError, match=r"(?s)in loss\n.*raise KeyError\(.pixel.\)"):
        run(Raises())


# -- from the command line


def test_a_task_file_that_raises_on_import_shows_its_own_traceback(tmp_path: Path) -> None:
    file = tmp_path / "mine.py"
    file.write_text("import weft\n\ndef helper():\n    return 1 / 0\n\nhelper()\n")
    done = weft_command("run", f"{file}:Mine", "--cluster", "inprocess")
    assert done.returncode == 2
    assert "raised ZeroDivisionError on import" in done.stderr
    assert 'mine.py", line 4, in helper' in done.stderr
    assert "importlib" not in done.stderr
    assert "weft/job/task_loading.py" not in done.stderr


def test_unknown_option_of_the_command_line() -> None:
    done = weft_command("run", "digits", "-t", "width")
    assert done.returncode == 2
    assert "'width' is not of the form key=value" in done.stderr
    assert "Traceback" not in done.stderr


@pytest.mark.parametrize(
    ("command", "kind", "says"),
    rest_full(
        [
            (["run", "digits", "--steps", "0", "--cluster", "inprocess", "--json"], "ConfigError", "steps=0"),
            (["resume", "nowhere", "--json"], "RunFolderError", "'nowhere' is not a run folder"),
            (["export", "nowhere", "--json"], "RunFolderError", "'nowhere' is not a run folder"),
        ]
    ),
)
def test_an_error_is_one_json_object_where_json_is_asked_for(command: list[str], kind: str, says: str) -> None:
    done = weft_command(*command)
    assert done.returncode == 2
    told = json.loads(done.stdout)
    assert (told["kind"], says in told["error"]) == (kind, True), told
    assert says in done.stderr
    assert weft_command(*command[:-1]).stdout == ""


@pytest.mark.multiprocess
def test_a_port_in_use_is_named_before_any_worker_starts(tmp_path: Path) -> None:
    """And the corrected command may use the same folder."""
    job: dict[str, Any] = {"workers": 2, "steps": 2, "link": "tcp", "run_dir": tmp_path / "run"}
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = taken.getsockname()[1]
        with pytest.raises(AddressInUse, match=str(port)):
            weft.run("digits-mlp", port=port, trace=True, **job)
    assert not (tmp_path / "run").exists()
    assert weft.run("digits-mlp", **job).steps == 2


@pytest.mark.full
def test_failed_start_leaves_only_preexisting_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise ConfigError("too little memory")

    monkeypatch.setattr(InProcessSession, "_make_links", refuse)
    (tmp_path / "logs").mkdir()
    (tmp_path / "mine.txt").touch()
    with pytest.raises(ConfigError, match="too little memory"):
        run(workers=2, tensorboard=True, trace=True, run_dir=tmp_path)
    assert sorted(os.listdir(tmp_path)) == ["cwd", "logs", "mine.txt"]


def test_locked_run_folder_is_left_untouched(tmp_path: Path) -> None:
    """Two launchers both found the folder empty, and the other one took the lock."""
    with RunFolder.create(tmp_path / "run").locked():
        before = sorted(os.listdir(tmp_path / "run"))
        with pytest.raises(RunFolderError, match="still active"):
            run(run_dir=tmp_path / "run")
        assert sorted(os.listdir(tmp_path / "run")) == before == [".lock", "checkpoints", "logs"]


# -- folders and checkpoints


@pytest.fixture(scope="module")
def failed_run(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A run that stopped at step 25 of 40 with checkpoints of steps 10 and 20."""
    run_dir = tmp_path_factory.mktemp("failed") / "run"
    with pytest.raises(MemberFailed):
        run("digits-mlp", steps=40, save_every=10, run_dir=run_dir, faults=[raise_error(rank=0, step=25)])
    return run_dir


def tensors_of(run_dir: Path, step: int) -> Path:
    return run_dir / "checkpoints" / f"step-{step:08d}" / "worker-0.safetensors"


def test_resume_rejects_a_folder_without_a_run(tmp_path: Path) -> None:
    for path in (tmp_path / "missing", tmp_path):
        with pytest.raises(RunFolderError, match="is not a run folder"):
            weft.resume(path)


def test_a_finished_run_is_not_resumed(tmp_path: Path) -> None:
    run(steps=2, run_dir=tmp_path / "run")
    with pytest.raises(RunFolderError, match=r"has finished \(step 2\)"):
        weft.resume(tmp_path / "run")


@pytest.mark.full
def test_resume_requires_the_task_instance_again(tmp_path: Path) -> None:
    """Only names are saved: a folder that comes from elsewhere must not be able to run code."""
    run_dir = tmp_path / "run"
    with pytest.raises(MemberFailed):
        run(steps=9, run_dir=run_dir, faults=[raise_error(rank=0, step=5)])
    with pytest.raises(RunFolderError, match="task=") as caught:
        weft.resume(run_dir)
    assert "task instance" in str(caught.value)
    assert weft.resume(run_dir, task=Regression()).steps == 9


def test_a_folder_that_holds_a_run_is_not_overwritten(tmp_path: Path) -> None:
    run(steps=2, run_dir=tmp_path / "run")
    before = (tmp_path / "run" / "result.json").read_bytes()
    with pytest.raises(RunFolderError, match="already contains a run"):
        run(steps=2, run_dir=tmp_path / "run")
    assert (tmp_path / "run" / "result.json").read_bytes() == before


@pytest.mark.smoke
def test_a_damaged_checkpoint_is_named_and_skipped(tmp_path: Path, failed_run: Path) -> None:
    run_dir = shutil.copytree(failed_run, tmp_path / "run")
    damaged = tensors_of(run_dir, 20)
    data = bytearray(damaged.read_bytes())
    data[len(data) // 2] ^= 1
    damaged.write_bytes(data)
    listed = weft_command("ckpt", "verify", str(run_dir))
    assert listed.returncode == 1
    assert re.search(r"step-00000010  good", listed.stdout)
    assert re.search(r"step-00000020  DAMAGED", listed.stdout)
    done = weft_command("resume", str(run_dir), "--json")
    assert done.returncode == 0, done.stderr
    assert "Skipped a checkpoint that cannot be loaded" in done.stderr
    assert "resumed at step 10" in done.stderr
    assert json.loads(done.stdout.splitlines()[-1])["steps"] == 40


@pytest.mark.smoke
@pytest.mark.parametrize("harm", ["truncate", "foreign", "flip"])
@pytest.mark.warns("Skipped a checkpoint that cannot be loaded")
def test_no_good_checkpoint_left(tmp_path: Path, failed_run: Path, harm: str) -> None:
    run_dir = shutil.copytree(failed_run, tmp_path / "run")
    for step in (10, 20):
        file = tensors_of(run_dir, step)
        data = file.read_bytes()
        bad = {"truncate": data[:-7], "foreign": b"PK\x03\x04" + data[4:], "flip": data[:-1] + bytes([data[-1] ^ 4])}
        file.write_bytes(bad[harm])
    with pytest.raises(CheckpointError, match="has no intact checkpoint"):
        weft.resume(run_dir)


@pytest.mark.smoke
def test_a_damaged_config_is_named(tmp_path: Path, failed_run: Path) -> None:
    run_dir = shutil.copytree(failed_run, tmp_path / "run")
    (run_dir / "config.json").write_text('{"task": 3}')
    with pytest.raises(RunFolderError, match=r"config.json.* is damaged"):
        weft.resume(run_dir)


def test_a_run_folder_that_cannot_be_made() -> None:
    with pytest.raises(RunFolderError, match="Cannot create the run folder '/proc/weft'"):
        run(run_dir="/proc/weft", steps=2)


def test_a_run_folder_that_is_a_file(tmp_path: Path) -> None:
    (tmp_path / "afile").write_text("mine")
    with pytest.raises(RunFolderError, match="afile' is a file, but a run needs a folder. Choose another --run-dir"):
        run(run_dir=tmp_path / "afile", steps=2)
    assert (tmp_path / "afile").read_text() == "mine"


@pytest.mark.multiprocess
@pytest.mark.skipif(os.geteuid() != 0, reason="mounting needs root")
def test_a_read_only_and_a_full_disk(tmp_path: Path) -> None:
    disk = tmp_path / "disk"
    disk.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=256k", "tmpfs", disk], check=True)
    try:
        with pytest.raises(CheckpointError, match="(?i)free"):  # 3 MB of model on 256 kB
            run("digits-mlp", task_options={"hidden": 512}, steps=2, run_dir=disk / "run")
        assert os.listdir(disk) == []
        subprocess.run(["mount", "-o", "remount,ro", disk], check=True)
        with pytest.raises(RunFolderError, match="Read-only file system"):
            run(steps=2, run_dir=disk / "run")
    finally:
        subprocess.run(["umount", disk], check=True)


@pytest.mark.skipif(os.geteuid() != 0, reason="mounting needs root")
@pytest.mark.skipif(shutil.which("unshare") is None, reason="needs util-linux")
@pytest.mark.full
@pytest.mark.multiprocess
def test_a_small_file_system_for_shared_memory_is_no_limit(tmp_path: Path) -> None:
    """Docker's /dev/shm has 64 MB by default. Here, the ranks share more memory than /dev/shm holds."""
    command = f"{sys.executable} -m weft.cli run digits-mlp -t hidden=512 --workers 2 --steps 3 --link shm --run-dir {tmp_path}/run"
    inside = f"mount -t tmpfs -o size=64k tmpfs /dev/shm && {command}"
    done = subprocess.run(["unshare", "--mount", "sh", "-c", inside], capture_output=True, text=True, timeout=100)
    assert done.returncode == 0, done.stderr
    assert (tmp_path / "run" / "result.json").exists()


class TakesNoModel(Regression):
    def loss(self, batch: Any) -> Any:  # type: ignore[override]
        return batch


def test_wrong_method_signature_error_shows_the_expected_one(tmp_path: Path) -> None:
    with pytest.raises(
        TaskError,
        match=r"TakesNoModel.loss cannot be called with \(model, batch\): .* Write def loss\(self, model, batch\)",
    ):
        weft.run(TakesNoModel(), run_dir=tmp_path / "run", cluster="inprocess")


# -- missing values


class Ages(weft.Task):
    """``kind`` selects the type of the training set. One late example has a missing age."""

    def __init__(self, folder: Path, kind: str) -> None:
        self.folder, self.kind = folder, kind

    def model(self) -> nn.Module:
        return nn.Linear(2, 1)

    def data(self) -> Any:
        if self.kind == "tensors":
            ages = [math.nan if k == 30 else 20.0 + k for k in range(40)]
            return (TensorDataset(torch.tensor([ages, ages]).T, torch.ones(40, 1)),) * 2
        how = {"one": {"transform": self.one}, "many": {"batch_transform": self.many}}[self.kind]
        return (Shards(self.folder / "t.csv", split=2, **how),) * 2

    def one(self, record: Any) -> Any:
        return torch.tensor([record["age"], record["price"]]).float(), torch.tensor([record["clicked"]]).float()

    def many(self, records: Any) -> Any:
        x = np.stack([records["age"], records["price"]], 1)
        return x.astype(np.float32), records["clicked"][:, None].astype(np.float32)

    def loss(self, model: nn.Module, batch: Any) -> torch.Tensor:
        return nn.functional.mse_loss(model(batch[0]), batch[1])

    def optimizer(self, params: Any) -> torch.optim.Optimizer:
        return torch.optim.SGD(params, lr=1e-5)


@pytest.mark.full
@pytest.mark.parametrize(("kind", "pattern"), [("one", "allreduce"), ("many", "ps"), ("tensors", "localsgd")])
def test_nan_loss_error_points_to_missing_values(tmp_path: Path, kind: str, pattern: str) -> None:
    """The error must not blame the learning rate."""
    rows = [f"{'' if k == 30 else k},{k / 8},,1" for k in range(40)]
    (tmp_path / "t.csv").write_text("\n".join(["age,price,never,clicked", *rows]))
    where = "in '0'" if kind == "tensors" else "t.csv, record 31, has no value in column 'age'"
    with pytest.raises(WeftError, match=r"loss is nan .*" + where) as caught:
        run(Ages(tmp_path, kind), pattern=pattern, workers=2, batch=4, epochs=1)
    assert "learning rate" not in str(caught.value)
    with pytest.raises(WeftError, match=r"loss is nan on the first batch.*" + where):
        run(Ages(tmp_path, kind), pattern=pattern, workers=1, batch=40, epochs=1)
