"""`weft launch` finds the cause of a failure, whatever the script does with the exception."""

import subprocess
import sys
import textwrap

import pytest

from weft.events import read_events

pytestmark = [pytest.mark.multiprocess, pytest.mark.warm("lightning")]

#: Worker 1 has the fault in step 4 of 6, and only in the first attempt.
HEADER = """
import os, sys, time, torch, torch.distributed as dist
import weft.scripts.process

RANK = int(os.environ["RANK"])
IS_FIRST = os.environ["TORCHELASTIC_RESTART_COUNT"] == "0"

def hang():
    time.sleep(600)

def bug():
    raise KeyError("typo")

def strike(step):
    if (RANK, step, IS_FIRST) == (1, 3, True):
        {fault}
"""
LIGHTNING = """
import lightning

class Net(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = torch.nn.Linear(2, 1)

    def training_step(self, batch):
        strike(self.global_step)
        {in_step}
        return self.net(batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)

def train():
    global trainer
    quiet = dict(logger=False, enable_checkpointing=False, enable_progress_bar=False, enable_model_summary=False)
    trainer = lightning.Trainer(accelerator="cpu", devices=2, strategy="ddp", max_steps=6, **quiet)
    trainer.fit(Net(), torch.utils.data.DataLoader(torch.ones(24, 2), batch_size=2))
    print("trained", trainer.global_step, "steps")
"""
DDP = """
def train():
    dist.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for step in range(6):
        strike(step)
        {in_step}
        model(torch.ones(2, 2)).sum().backward()
        optimizer.step()
"""
ATTACHED = """
def train():
    run = weft.attach()
    run.prepare(torch.nn.Linear(2, 1))
    for step in range(6):
        strike(step)
        run.sum(1.0)
"""
HYDRA = "import hydra\nhydra.main(version_base=None)(lambda config: train())()"
OWN_COLLECTIVE = "dist.barrier()"
WORKERS = ("--workers", "2")
AGENT = ("--nproc-per-node", "2", "--monitor-interval", "0.1")  # torch's elastic agent starts the workers
RECOVER = ("--recover", "--save-every", "2")


def handled_by(*lines):
    return "try:\n    train()\nexcept Exception as error:\n" + textwrap.indent("\n".join(lines), "    ")


def launch(folder, script, main, *options, fault="hang()", in_step=""):
    (folder / "train.py").write_text((HEADER + script).format(fault=fault, in_step=in_step) + main)
    command = [sys.executable, "-m", "weft", "launch", "--run-dir", "run", "--deadline", "5", *options, "train.py"]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=200)


def culprits(folder):
    return [event.member for event in read_events(folder / "run" / "events.jsonl") if event.kind == "failed"]


RECOVERED = {
    "hydra": (HYDRA, "", WORKERS),
    "os._exit(1) in the script's collective": (handled_by("os._exit(1)"), OWN_COLLECTIVE, WORKERS),
    "another exception, later": (handled_by("pass") + "\nassert not IS_FIRST", "", WORKERS),
    "logged": (handled_by("print(error)"), "", WORKERS),
    "saves first": (handled_by("trainer.save_checkpoint('last.ckpt')", "sys.exit(0)"), "", WORKERS),
    "never exits": ("weft.scripts.process.HANDLER_S = 1\n" + handled_by("hang()"), "", WORKERS),
    "sys.exit(0) under the agent": (handled_by("sys.exit(0)"), "", AGENT),
    "os._exit(0) under the agent": (handled_by("os._exit(0)"), "", AGENT),
}


@pytest.mark.parametrize(("main", "in_step", "launcher"), RECOVERED.values(), ids=RECOVERED)
def test_a_caught_hang_is_recovered(tmp_path, main, in_step, launcher):
    done = launch(tmp_path, LIGHTNING, main, *launcher, *RECOVER, in_step=in_step)
    assert done.returncode == 0, done.stderr
    assert "trained 6 steps" in done.stdout
    assert culprits(tmp_path) == [1]
    assert "time.sleep(600)" in (tmp_path / "run" / "hang.txt").read_text()


def test_a_caught_device_fault_is_recovered(tmp_path):
    fault = "raise RuntimeError('CUDA error: uncorrectable ECC error encountered')"
    done = launch(tmp_path, LIGHTNING, handled_by("sys.exit(1)"), *WORKERS, *RECOVER, fault=fault)
    assert done.returncode == 0, done.stderr
    assert culprits(tmp_path) == [1]


OWN_HOOK = "sys.excepthook = sys.__excepthook__\n"
REPORTED = {
    "sys.exit(1)": (DDP, handled_by("sys.exit(1)"), OWN_COLLECTIVE),
    "os._exit(1)": (DDP, handled_by("os._exit(1)"), ""),
    "raise from, with another excepthook": (DDP, OWN_HOOK + handled_by("raise ValueError('failed') from error"), ""),
    "raise from None": (ATTACHED, handled_by("raise ValueError('failed') from None"), ""),
}


@pytest.mark.parametrize(("script", "main", "in_step"), REPORTED.values(), ids=REPORTED)
def test_a_caught_hang_is_reported_without_recovery(tmp_path, script, main, in_step):
    done = launch(tmp_path, script, main, *WORKERS, in_step=in_step)
    assert done.returncode == 1, done.stderr
    assert culprits(tmp_path) == [1]
    assert "time.sleep(600)" in (tmp_path / "run" / "hang.txt").read_text()


SLOW_EXIT = "import atexit\natexit.register(lambda: RANK and hang())\n"
BUGS = {
    "logged": (LIGHTNING, handled_by("print(error)"), RECOVER, "KeyError"),
    "saves first": (LIGHTNING, handled_by("trainer.save_checkpoint('last.ckpt')", "raise"), RECOVER, "KeyError"),
    "exits slowly": (DDP, SLOW_EXIT + handled_by("sys.exit(3)"), (), "SystemExit: 3"),
}


@pytest.mark.parametrize(("script", "main", "options", "cause"), BUGS.values(), ids=BUGS)
def test_a_caught_bug_is_no_hang(tmp_path, script, main, options, cause):
    done = launch(tmp_path, script, main, *WORKERS, *options, fault="bug()")
    assert done.returncode == 1, done.stderr
    assert f"Worker 1 failed: {cause}" in done.stderr
    assert culprits(tmp_path) == [1]
    assert not (tmp_path / "run" / "hang.txt").exists()


def test_an_exception_that_all_workers_catch_does_not_hide_a_later_hang(tmp_path):
    main = "is_pruned = True\n" + handled_by("is_pruned = False") + "\nfor fold in [1]:\n    train()"
    done = launch(tmp_path, LIGHTNING, main, *WORKERS, *RECOVER, in_step="is_pruned and bug()")
    assert done.returncode == 0, done.stderr
    assert culprits(tmp_path) == [1]


LAST_BARRIER = "train()\ntry:\n    RANK or dist.barrier()\nexcept RuntimeError:\n    print('handled')\n    sys.exit(0)"
HANDLED = {
    "uneven inputs": (DDP, handled_by("print('handled')"), (), "sys.exit(0)"),
    "last barrier": (LIGHTNING, LAST_BARRIER, RECOVER, "pass"),
}


@pytest.mark.parametrize(("script", "main", "options", "fault"), HANDLED.values(), ids=HANDLED)
def test_a_script_may_handle_the_exit_of_another_worker(tmp_path, script, main, options, fault):
    done = launch(tmp_path, script, main, *WORKERS, *options, fault=fault)
    assert done.returncode == 0, done.stderr
    assert "handled" in done.stdout
    assert culprits(tmp_path) == []
