"""`weft launch --recover` compares the files that a script's arguments name."""

import json
import os
import subprocess

import pytest
from tests.support.scripts.frameworks import FRAMEWORKS, LAUNCH

from weft.errors import Incompatible
from weft.scripts.argument_files import MAX_BYTES, ArgumentFiles
from weft.scripts.launch.launcher import check_script
from weft.scripts.spec import ScriptRequest, ScriptSpec

pytestmark = pytest.mark.full

#: The file "fault" makes worker 0 fail once, "during" or "after" training. Another program first edits the config.
SCRIPT = """
import os, shutil, time
from pathlib import Path
import torch
from transformers import Trainer, TrainingArguments

is_lead = os.environ["RANK"] == "0"

def fail(when):
    if is_lead and Path("fault").exists() and Path("fault").read_text() == when:
        os.remove("fault")
        os.system("echo 7 > config")
        os._exit(1)

class Model(torch.nn.Linear):
    def forward(self, x):
        if trainer.state.global_step == 3:
            fail("during")
        return {"loss": super().forward(x).square().mean()}

torch.manual_seed(0)
model = Model(3, 1)
torch.nn.init.constant_(model.weight, float(Path("config").read_text()))
if is_lead:
    shutil.copy("config", "copy")
    Path("stamped").write_text(f"{Path('stamped').read_text()} {time.time()}")
    log = open("log", "w")
settings = TrainingArguments("out", max_steps=5, use_cpu=True, save_strategy="no", report_to="none")
trainer = Trainer(model, settings, train_dataset=[{"x": x} for x in torch.randn(32, 3)])
trainer.train()
fail("after")
if is_lead:
    print(time.time(), file=log, flush=True)
    os.system("echo done >> unseen")
    Path("result").write_text(str(round(model.weight.mean().item())))
else:
    torch.save(time.time(), "other.pt")
time.sleep(1)  # plain PyTorch may abort if a Gloo thread frees a tensor while Python shuts down
"""
ARGUMENTS = "--config=config stamped --log log out=[result,other.pt] unseen out s3://bucket/config"


@pytest.fixture
def launch(tmp_path):
    pytest.importorskip("transformers")
    (tmp_path / "train.py").write_text(SCRIPT)
    for name in ("config", "stamped", "log", "other.pt", "result"):
        (tmp_path / name).write_text("1")

    def run(*options, fails=False, **variables):
        command = [*LAUNCH, "--recover", "--save-every=2", "--run-dir=run", *options, "train.py", *ARGUMENTS.split()]
        env = os.environ | {"HF_HUB_OFFLINE": "1", "HF_HUB_DISABLE_TELEMETRY": "1"} | variables
        done = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, timeout=280)
        assert bool(done.returncode) == fails, done.stderr
        return " ".join(done.stderr.split())

    return run


@pytest.mark.multiprocess
@pytest.mark.warm(*FRAMEWORKS)
class TestLaunches:
    def test_only_a_changed_input_withholds_the_result(self, tmp_path, launch):
        launch("-w2")
        assert "changed" not in launch("-w2")
        for name in ("config", "stamped", "result"):
            (tmp_path / name).write_text("5")
        output = launch("-w2", fails=True)
        assert "config, stamped changed" in output
        assert "--ignore-changed-files" in output
        assert (tmp_path / "result").read_text() == "5"
        assert "warning: config, stamped changed" in launch("-w2", "--ignore-changed-files")
        assert (tmp_path / "result").read_text() == "1"

    def test_an_edit_is_noticed_in_a_config_that_the_script_saves_again(self, tmp_path, launch):
        (tmp_path / "train.py").write_text(SCRIPT + 'Path("config").write_text("1.0")')
        launch()
        launch()
        (tmp_path / "config").write_text("5")
        assert "config changed" in launch(fails=True)

    @pytest.mark.parametrize("agent", [[], ["--standalone", "--local-addr=127.0.0.1"]], ids=["weft", "torch"])
    def test_a_restart_continues_but_does_not_bypass_the_check(self, tmp_path, launch, agent):
        (tmp_path / "fault").write_text("after")
        assert "warning: config changed" in launch("--restarts=1", *agent)
        assert "--ignore-changed-files" in launch("--restarts=1", *agent, fails=True)

    def test_a_requeued_job_continues(self, tmp_path, launch):
        (tmp_path / "fault").write_text("after")
        launch("--restarts=0", fails=True, WEFT_JOB_ID="1")
        assert "warning: config changed" in launch(WEFT_JOB_ID="1", SLURM_RESTART_COUNT="1")
        assert "--ignore-changed-files" in launch(fails=True, WEFT_JOB_ID="2", SLURM_RESTART_COUNT="1")

    def test_an_unfinished_call_and_an_older_folder_continue(self, tmp_path, launch):
        (tmp_path / "fault").write_text("during")
        launch("--restarts=0", fails=True)
        output = launch()
        assert "warning: config changed" in output
        assert "Resuming from step 2" in output

        file = tmp_path / "run/recovery/call-1/call.json"
        call = json.loads(file.read_text())
        del call["files"], call["launch_id"]
        file.write_text(json.dumps(call))
        assert "cannot be compared" in launch()


@pytest.mark.parametrize("argument", ["a.yml", "--c=a.yml", "-ca.yml", "@a.yml", "+k=['b','a.yml']", "--set=k=~/a.yml"])
def test_the_forms_of_an_argument(tmp_path, monkeypatch, argument):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / "a.yml").touch()
    os.mkfifo("pipe")
    (name,) = ArgumentFiles([argument, "pipe", ".", "x" * 5000]).digests()
    assert name.endswith("a.yml")


def test_a_large_file_is_compared_by_a_sample(tmp_path):
    file = tmp_path / "large data"
    file.touch()
    os.truncate(file, MAX_BYTES + 1)
    zeros = ArgumentFiles([f"--data={file}"]).digests()
    file.write_bytes(bytes(MAX_BYTES // 2 + 1) + b"1" * (MAX_BYTES // 2))
    files = ArgumentFiles([f"--data={file}"])
    assert files.differing(files.digests(), zeros) == [str(file)]


@pytest.mark.parametrize(
    "settings",
    [{"ignores_changed_files": True}, {"keeps_ddp_reducer": True, "request": ScriptRequest(pattern="gossip")}],
)
def test_an_option_that_cannot_apply_is_rejected(settings):
    with pytest.raises(Incompatible, match=r"--ignore-changed-files|--ddp-reducer"):
        check_script(ScriptSpec(command=[__file__], workers=2, **settings))
