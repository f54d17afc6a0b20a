"""`weft launch` against torchrun, with and without --recover: FSDP2, Hydra, LightningCLI, and two hosts."""

import importlib.util
import os
import re
import shutil
import subprocess
import sys

import pytest
from tests.support.machines.ssh_hosts import ssh_hosts
from tests.support.machines.ssh_runs import assert_idle, output_of
from tests.support.scripts.frameworks import FRAMEWORKS, LAUNCH, TORCHRUN
from tests.support.scripts.recovered_scripts import differences, read_outputs

from weft.events import read_events

pytestmark = [pytest.mark.multiprocess, pytest.mark.warm(*FRAMEWORKS)]

#: Worker 1 is killed after step 10 if the file "kill" exists. The file "stepped" shows that weights have changed.
HEADER = """
import os, signal, time
from pathlib import Path
import torch, torch.distributed as dist
from torch import nn
from torch.optim import AdamW

HERE = Path(__file__).parent
steps = 0

def after_step(*_):
    global steps
    steps += 1
    (HERE / "stepped").touch()
    if steps == 10 and dist.get_rank() == 1 and (HERE / "kill").exists():
        (HERE / "kill").unlink()
        os.kill(os.getpid(), signal.SIGKILL)

def new_optimizer(model, lr):
    optimizer = AdamW(model.parameters(), lr)
    optimizer.register_step_post_hook(after_step)  # runs before Weft's hook, which is a global one
    return optimizer

def new_model():
    return nn.Sequential(nn.Linear(4, 8), nn.Dropout(0.2), nn.Linear(8, 1))

def examples(count, sign=1):
    x = torch.randn(count, 4, generator=torch.Generator().manual_seed(count))
    return [{"x": row, "labels": sign * row.sum(0, keepdim=True)} for row in x]

def save_result(result):
    if int(os.environ["RANK"]) == 0:
        torch.save(result, "result.pt")
    time.sleep(1)  # plain PyTorch may abort if a Gloo thread frees a tensor while Python shuts down
"""
FSDP = """
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

dist.init_process_group("gloo")
mesh = init_device_mesh("cpu", (2,))
torch.manual_seed(0)
model = new_model()
for module in (model[0], model):
    fully_shard(module, mesh=mesh)
optimizer = new_optimizer(model, 0.02)
for batch in torch.utils.data.DataLoader(examples(96)[dist.get_rank() :: 2], 4):
    optimizer.zero_grad()
    nn.functional.mse_loss(model(batch["x"]), batch["labels"]).backward()
    optimizer.step()
save_result({name: x.full_tensor() for name, x in model.state_dict().items()})
dist.destroy_process_group()
"""
#: The validation labels have the opposite sign, so the best checkpoint is the first one, from before the kill.
LIGHTNING = """
import lightning

class Net(lightning.LightningModule):
    def __init__(self, lr: float):
        super().__init__()
        self.save_hyperparameters()
        self.net = new_model()

    def training_step(self, batch):
        loss = nn.functional.mse_loss(self.net(batch["x"]), batch["labels"])
        self.log("train", loss)
        return loss

    def validation_step(self, batch):
        self.log("val", nn.functional.mse_loss(self.net(batch["x"]), batch["labels"]), sync_dist=True)

    def configure_optimizers(self):
        return new_optimizer(self, self.hparams.lr)

class Data(lightning.LightningDataModule):
    def train_dataloader(self):
        return torch.utils.data.DataLoader(examples(32), 4, shuffle=True)

    def val_dataloader(self):
        return torch.utils.data.DataLoader(examples(8, sign=-1), 4)

OPTIONS = {"accelerator": "cpu", "strategy": "ddp", "max_epochs": 4, "log_every_n_steps": 1}
OPTIONS |= {"devices": int(os.environ["LOCAL_WORLD_SIZE"]), "num_nodes": int(os.environ["GROUP_WORLD_SIZE"])}
"""
LIGHTNING_CLI = """
from lightning.pytorch.cli import LightningCLI

cli = LightningCLI(Net, Data, trainer_defaults=OPTIONS)
save_result([cli.model.state_dict(), dict(cli.trainer.callback_metrics)])
"""
HYDRA_LIGHTNING = """
import hydra

@hydra.main(".", "config", version_base=None)
def main(config):
    lightning.seed_everything(0)
    best = lightning.pytorch.callbacks.ModelCheckpoint(monitor="val", save_last=True)
    logger = lightning.pytorch.loggers.CSVLogger(os.path.abspath("logs"))  # each worker has its own timestamp
    trainer = lightning.Trainer(logger=logger, callbacks=[best], **OPTIONS)
    model = Net(**config.model)
    trainer.fit(model, Data())
    last = {name: x.clone() for name, x in model.state_dict().items()}
    save_result([last, trainer.validate(model, Data(), ckpt_path="best")])

main()
"""
HYDRA_TRAINER = """
import hydra, transformers

class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.net = new_model()

    def forward(self, x, labels):
        return {"loss": nn.functional.mse_loss(self.net(x), labels)}

@hydra.main(".", "config", version_base=None)
def main(config):
    dist.init_process_group("gloo")
    folders = [os.getcwd()]  # each worker has its own timestamp, but Trainer needs one folder
    dist.broadcast_object_list(folders)
    os.chdir(folders[0])
    transformers.set_seed(0)
    options = {"use_cpu": True, "report_to": [], "per_device_train_batch_size": 4, "max_steps": 16, "logging_steps": 3}
    options |= {"eval_strategy": "steps", "eval_steps": 4, "save_steps": 4, "save_total_limit": 2}
    args = transformers.TrainingArguments("out", load_best_model_at_end=True, **options)
    model = Net()
    data = {"train_dataset": examples(32), "eval_dataset": examples(8, sign=-1)}
    trainer = transformers.Trainer(model, args, optimizers=(new_optimizer(model, config.model.lr), None), **data)
    trainer.train()
    save_result([model.state_dict(), trainer.state.log_history])

main()
"""
MODEL_CONFIG = "model: {lr: 0.5}\n"
#: With microseconds, a fast restart also gets a new folder.
HYDRA_CONFIG = MODEL_CONFIG + "hydra: {job: {chdir: true}, run: {dir: 'outputs/${now:%Y-%m-%d_%H-%M-%S.%f}'}}\n"
#: The packages, the source, the file config.yaml and the arguments of each script.
SCRIPTS = {
    "fsdp": ("torch", FSDP, "", ""),
    "lightning_cli": ("lightning jsonargparse", LIGHTNING + LIGHTNING_CLI, MODEL_CONFIG, "fit -c config.yaml --model.lr 0.02"),
    "hydra_lightning": ("lightning hydra", LIGHTNING + HYDRA_LIGHTNING, HYDRA_CONFIG, "model.lr=0.02"),
    "hydra_trainer": ("transformers hydra", HYDRA_TRAINER, HYDRA_CONFIG, "model.lr=0.02"),
}  # fmt: skip
#: What holds the time or the path of Hydra's folder. transformers writes to the log if the variable CI is set.
TIMESTAMPED = re.compile(
    r"/train\.log:|/\.hydra/hydra\.yaml|\.ckpt/callbacks/.*/(dirpath|\w+_model_path|best_k_models)"
)
RECOVER = ["--run-dir", "run", "--recover", "--save-every", "7"]
ENVIRONMENT = {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"}


def write_script(folder, name):
    """Write a script into ``folder``, and return its command line."""
    packages, source, config, arguments = SCRIPTS[name]
    for package in packages.split():
        if importlib.util.find_spec(package) is None:
            pytest.skip(f"needs {package}")
    folder.mkdir(exist_ok=True)
    (folder / "train.py").write_text(HEADER + source)
    (folder / "config.yaml").write_text(config)
    return ["train.py", *arguments.split()]


def launch(folder, name, launcher, status=0):
    command = [*launcher, "--nproc-per-node", "2", *write_script(folder, name)]
    env = os.environ | ENVIRONMENT | {"GLOO_SOCKET_IFNAME": "lo"}
    done = subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True, timeout=280)
    assert done.returncode == status, done.stderr
    return done.stderr


def take_outputs(folder):
    """Return the files next to the script's result, and empty ``folder``, whose path is in the checkpoints."""
    (result,) = folder.rglob("result.pt")
    outputs = read_outputs(result.parent)
    shutil.rmtree(folder)
    folder.mkdir()
    return outputs


def outputs_of_torchrun(folder, name):
    launch(folder, name, TORCHRUN)
    return take_outputs(folder)


def differing(actual, expected):
    return [each for each in differences(actual, expected) if not TIMESTAMPED.search(each)]


def assert_recovered(folder, output):
    assert "Restart 1, after" in output
    assert "weft: warning" not in output, output
    events = read_events(folder / "run" / "events.jsonl")
    assert [event.values["from_step"] for event in events if event.kind == "restarted"] == [7]


def test_an_fsdp2_script_matches_torchrun_and_is_rejected_before_its_first_update(tmp_path):
    folder = tmp_path / "project"
    expected = outputs_of_torchrun(folder, "fsdp")
    assert "uses FSDP or DTensor" in launch(folder, "fsdp", [*LAUNCH, "--run-dir", "run"])
    assert differing(take_outputs(folder), expected) == []

    assert "--recover needs a script" in launch(folder, "fsdp", [*LAUNCH, *RECOVER], status=2)
    assert not (folder / "stepped").exists()


@pytest.mark.parametrize("name", ["lightning_cli", "hydra_lightning", "hydra_trainer"])
def test_a_configured_script_matches_torchrun_also_after_a_kill(tmp_path, name):
    folder = tmp_path / "project"
    expected = outputs_of_torchrun(folder, name)
    assert "weft: warning" not in launch(folder, name, [*LAUNCH, "--run-dir", "run"])
    assert differing(take_outputs(folder), expected) == []

    (folder / "kill").touch()
    assert_recovered(folder, launch(folder, name, [*LAUNCH, *RECOVER]))
    assert differing(take_outputs(folder), expected) == []


def launch_on_hosts(hosts, folder, name, options, status=0):
    """Launch a script from the first host, with one worker on each. All hosts see ``folder``."""
    weft = [sys.executable, "-m", "weft", "launch", "--hosts", "a,b", "--insecure", "--threads", "1"]
    command = ["env", f"--chdir={folder}", *weft, "--env", "HF_HUB_OFFLINE", *options, *write_script(folder, name)]
    output = output_of(hosts[0].popen(command, ENVIRONMENT), status)
    assert_idle(*hosts)
    return output


@pytest.mark.hosts
@pytest.mark.parametrize("name", ["lightning_cli", "hydra_trainer"])
def test_two_hosts_recover(tmp_path, name):
    folder = tmp_path / "project"
    expected = outputs_of_torchrun(folder, name)
    (folder / "kill").touch()
    with ssh_hosts(tmp_path, 2) as hosts:
        output = launch_on_hosts(hosts, folder, name, RECOVER)
    assert "communicate over tcp" in output
    assert_recovered(folder, output)
    actual = take_outputs(folder)
    if name == "lightning_cli":
        config = "lightning_logs/version_0/config.yaml"
        expected[config] = expected[config].replace(b"devices: 2\n  num_nodes: 1", b"devices: 1\n  num_nodes: 2")
    assert differing(actual, expected) == []


@pytest.mark.hosts
def test_a_run_folder_that_the_hosts_do_not_share_is_rejected(tmp_path):
    folder = tmp_path / "project"
    with ssh_hosts(tmp_path, 2) as hosts:
        options = ["--recover", "--run-dir", hosts[0].disk / "run"]
        output = launch_on_hosts(hosts, folder, "lightning_cli", options, status=2)
    assert "a file system that all hosts share" in " ".join(output.split())
    assert not (folder / "stepped").exists()
