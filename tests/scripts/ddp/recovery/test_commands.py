"""`weft launch --recover` and `weft chaos` on unmodified Trainer and Lightning scripts."""

import importlib
import os
import signal
import subprocess
import sys

import pytest
import torch
from safetensors.torch import load_file
from tests.support.reference import distance
from tests.support.scripts.frameworks import EXAMPLES, FRAMEWORKS, LAUNCH
from tests.support.scripts.script_workers import init_process_group, on_workers, warnings_in
from torch.optim.optimizer import register_optimizer_step_post_hook

import weft
from weft.errors import ConfigError, Incompatible
from weft.events import read_events
from weft.scripts.launch.launcher import with_environment
from weft.scripts.process import this_process
from weft.scripts.spec import ScriptRequest, ScriptSpec

pytestmark = [pytest.mark.multiprocess, pytest.mark.warm(*FRAMEWORKS)]

#: SIGNALS="7=9" sends signal 9 after step 7, once. SIGTERM goes to the launcher, and any other to worker 1.
SIGNALS = """
import os
from torch.optim.optimizer import register_optimizer_step_post_hook

def interrupt(optimizer, *_):
    step = int(next(iter(optimizer.state.values()))["step"])
    number = dict(each.split("=") for each in os.environ["SIGNALS"].split()).get(str(step))
    if number and os.environ["RANK"] == "1" and not os.path.exists(f"sent-{step}"):
        open(f"sent-{step}", "w").close()
        os.kill(int(open("launcher").read()) if number == "15" else os.getpid(), int(number))

register_optimizer_step_post_hook(interrupt)
"""
EDITS = {
    "trainer": {"eval_steps=0.1": "eval_steps=0.5", "examples = [": "text = text[:20000]\nexamples = [", 'save_strategy="no"': "save_steps=15, save_total_limit=1"},
    "lightning": {
        "nn.ReLU()": "nn.ReLU(), nn.Dropout(0.3)",
        "return nn.functional": "return self.scale * nn.functional",
        "    def validation_step": "    def on_train_epoch_start(self):\n        self.scale = 1 + self.current_epoch\n\n    def validation_step",
        "return torch.optim.AdamW(self.parameters(), lr=args.lr)": "return [(o := torch.optim.AdamW(self.parameters(), lr=args.lr))], "
        "[{'scheduler': torch.optim.lr_scheduler.ReduceLROnPlateau(o, patience=0, threshold=0.9), 'monitor': 'val_accuracy'}]",
    },
}  # fmt: skip
ARGUMENTS = {"trainer": "--epochs 2 --width 32 --accumulate 2", "lightning": "--epochs 3 --accumulate 2"}


@pytest.fixture(params=EDITS)
def kind(request):
    pytest.importorskip({"trainer": "transformers"}.get(request.param, request.param))
    return request.param


def edited(kind, edits=None):
    """Return the source of an example with dropout."""
    text = (EXAMPLES / f"with_{kind}.py").read_text()
    for old, new in (EDITS[kind] | (edits or {})).items():
        assert old in text
        text = text.replace(old, new, 1)
    return text


def launch(folder, kind, *options, signals=""):
    """Run an example with gradient accumulation, and return its status and error output."""
    folder.mkdir(exist_ok=True)
    (folder / "train.py").write_text(SIGNALS + edited(kind))
    command = [*LAUNCH, "-w", "2", "--threads", "1", *options, "train.py", *ARGUMENTS[kind].split(), "--out", "out"]
    env = os.environ | {"SIGNALS": signals, "HF_HUB_OFFLINE": "1", "WEFT_JOB_ID": "7"}
    output = {"stdout": subprocess.DEVNULL, "stderr": subprocess.PIPE, "text": True}
    with subprocess.Popen(command, cwd=folder, env=env, **output) as launcher:
        (folder / "launcher").write_text(str(launcher.pid))
        stderr = launcher.communicate(timeout=280)[1]
    return launcher.returncode, stderr


def weights(folder, kind):
    return (
        load_file(folder / "out" / "model.safetensors")
        if kind == "trainer"
        else torch.load(folder / "out")["state_dict"]
    )


@pytest.mark.soak
def test_a_kill_and_a_requeue_end_bit_equal_to_a_run_without_recovery(tmp_path, kind):
    assert launch(tmp_path / "plain", kind)[0] == 0
    folder = tmp_path / "disturbed"
    # The kill resumes from the start of the second epoch, and the stop from its middle.
    per_epoch = {"trainer": 20, "lightning": 24}[kind]
    same = ("--recover", "--save-every", str(per_epoch))
    signals = f"{per_epoch + 2}={signal.SIGKILL:d} {per_epoch + 4}={signal.SIGTERM:d}"
    status, stderr = launch(folder, kind, *same, signals=signals)
    assert (status, "Restart 1, after" in stderr, "To resume" in stderr) == (130, True, True), stderr
    status, second = launch(folder, kind, *same, signals=signals)
    assert (status, "weft: warning" in stderr + second) == (0, False), second
    assert distance(weights(folder, kind), weights(tmp_path / "plain", kind)) == 0

    (run,) = folder.glob("runs/train-7-*")
    resumed = [event.values["from_step"] for event in read_events(run / "events.jsonl") if event.kind == "restarted"]
    assert resumed[0] == per_epoch
    assert resumed[1] >= per_epoch + 4
    assert sorted(os.listdir(folder / "runs")) == [run.name]
    if kind == "trainer":
        assert sorted(os.listdir(folder / "out")) == sorted(os.listdir(tmp_path / "plain" / "out"))


def in_forks(folder, kind, edits=None, fails_at=0, **settings):
    """Run an example in forked workers, which is much faster than a launch."""
    importlib.import_module({"trainer": "transformers.trainer"}.get(kind, kind))

    def fail(optimizer, *_):
        if int(next(iter(optimizer.state.values()))["step"]) == fails_at:
            raise EOFError

    def script():
        rank = str(this_process().handle.spec.member)
        os.environ.update(RANK=rank, LOCAL_RANK=rank, GROUP_RANK="0", WORLD_SIZE="2", LOCAL_WORLD_SIZE="2")
        os.environ.update(TORCHELASTIC_RUN_ID="test", MASTER_ADDR="127.0.0.1", MASTER_PORT="1", OMP_NUM_THREADS="1")
        init_process_group()
        register_optimizer_step_post_hook(fail)
        sys.argv += [*ARGUMENTS[kind].split(), "--out", "out"]
        exec(compile(edited(kind, edits), "train.py", "exec"), {"__name__": "__main__"})

    on_workers(script, folder, **settings)


@pytest.mark.ci
def test_a_resume_in_mid_epoch_is_bit_equal(tmp_path, kind):
    in_forks(tmp_path / "plain", kind)
    with pytest.raises(EOFError):
        in_forks(tmp_path, kind, fails_at=30, recovers=True, save_every=7)
    assert [path.name[-2:] for path in sorted(tmp_path.glob("run/recovery/call-1/step-*"))] == ["14", "21", "28"]
    in_forks(tmp_path, kind, fails_at=28, recovers=True, save_every=7)
    assert distance(weights(tmp_path, kind), weights(tmp_path / "plain", kind)) == 0
    assert warnings_in(tmp_path) == []


def test_an_inexact_resume_warns_and_another_command_is_rejected(tmp_path):
    pytest.importorskip("lightning")
    collate = "lambda rows: [(x := torch.utils.data.default_collate(rows))[0] + torch.rand(64), x[1]]"
    same = {
        "edits": {"batch_size=16": f"batch_size=16, collate_fn={collate}, num_workers=1, persistent_workers=True"},
        "recovers": True,
        "save_every": 5,
    }
    with pytest.raises(EOFError):
        in_forks(tmp_path, "lightning", fails_at=27, **same)
    in_forks(tmp_path, "lightning", **same)
    assert ["returns another batch" in text for text in warnings_in(tmp_path)] == [True]
    for manifest in tmp_path.glob("run/recovery/*/call.json"):
        manifest.write_text(manifest.read_text().replace("train.py", "other.py"))
    with pytest.raises(ConfigError, match=r"another command: other\.py"):
        in_forks(tmp_path, "lightning", **same)


@pytest.mark.soak
def test_chaos_passes_on_the_example(tmp_path, monkeypatch, kind):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    args = {"trainer": "--width 32 --accumulate 2", "lightning": "--epochs 30 --accumulate 2"}[kind].split()
    result = weft.chaos(str(EXAMPLES / f"with_{kind}.py"), args=args, count=2, run_dir="chaos")
    assert (result.passed, result.guarantee, result.difference, result.landed) == (True, "exact", 0, 2)
    assert result.warnings == []
    assert os.listdir() == ["chaos"]


@pytest.mark.parametrize(
    ("settings", "error", "words"),
    [
        ({"steps": 3}, Incompatible, "applies only to tasks"),
        ({"faults": "hang"}, ConfigError, "use kill or freeze"),
        ({}, Incompatible, r"weft\.attach\(\)"),
    ],
)
def test_chaos_rejects(tmp_path, settings, error, words):
    with pytest.raises(error, match=words):
        weft.chaos(str(EXAMPLES / "with_ddp.py"), run_dir=tmp_path, **settings)


def test_the_folder_of_a_batch_job_belongs_to_one_run(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SLURM_JOB_ID", "5")

    def folder(pattern=None):
        spec = ScriptSpec(command=["train.py"], request=ScriptRequest(pattern=pattern), recovers=True)
        return tmp_path / with_environment(spec).request.run_dir

    first = folder()
    assert first != folder("localsgd")
    first.mkdir(parents=True)
    (first / "result.json").touch()
    with pytest.raises(ConfigError, match="its own --run-dir"):
        folder()
    monkeypatch.setenv("SLURM_RESTART_COUNT", "1")
    assert folder() == first
