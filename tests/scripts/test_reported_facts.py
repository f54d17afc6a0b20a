"""What Weft reports about a script is true: its examples, its throughput, and what stays local."""

import subprocess

import pytest
import torch
from tests.support.scripts.frameworks import LAUNCH
from tests.support.scripts.script_workers import init_process_group, on_workers, warnings_in

from weft.events import read_events

pytestmark = pytest.mark.multiprocess

COLLATE = {
    "images": list,
    "records": lambda images: [{"image": each} for each in images],
    "images and targets": lambda images: (tuple(images), tuple({"label": 1} for _ in images)),
    "texts": lambda images: ["text"] * len(images),
    "crops": lambda images: [torch.stack(images)] * 2,
    "inputs and labels": lambda images: [torch.stack(images), torch.zeros(len(images))],
}


class Model(torch.nn.Linear):
    def forward(self, batch):
        return self.weight.sum() + self.bias.sum()


def recorded_examples(folder, batches, **settings):
    def script():
        init_process_group()
        model = torch.nn.parallel.DistributedDataParallel(Model(1, 1))
        optimizer = torch.optim.SGD(model.parameters())
        for batch in batches:
            model(batch).backward()
            optimizer.step()

    on_workers(script, folder, workers=1, **settings)
    return sum(each.values["examples"] for each in read_events(folder / "run/events.jsonl") if each.kind == "ticks")


@pytest.mark.parametrize("name", COLLATE)
def test_the_examples_of_a_loader_are_counted(tmp_path, name):
    for size in (2, 3, 8):  # as many as the crops, as many as the channels, and neither
        loader = torch.utils.data.DataLoader(torch.zeros(13, 3, 4, 4), size, collate_fn=COLLATE[name])
        assert recorded_examples(tmp_path / str(size), loader) == 13


def test_only_a_trial_guesses_an_unknown_count(tmp_path):
    batches = [[torch.zeros(3, 4)] * 5]
    assert recorded_examples(tmp_path / "launch", batches) == 0
    assert recorded_examples(tmp_path, batches, outputs="outputs") == 3
    assert "cannot count the examples" in warnings_in(tmp_path)[0]


SCRIPT = """
import time, torch, weft

class Model(torch.nn.Linear):
    def forward(self, rows):
        return super().forward(torch.stack(rows)).mean()

model = Model(3, 1)
optimizer = torch.optim.SGD(model.parameters())
{}
for _ in range(4):
    optimizer.zero_grad()
    model([torch.randn(3)] * 5).backward()
    optimizer.step()
time.sleep(1)  # plain PyTorch may abort if a Gloo thread frees a tensor while Python shuts down
"""
DDP = "torch.distributed.init_process_group('gloo'); model = torch.nn.parallel.DistributedDataParallel(model)"
ATTACH = "run = weft.attach(); run.prepare(model, optimizer); model.register_forward_pre_hook(lambda *_: run.weigh(5))"


@pytest.mark.warm
@pytest.mark.parametrize(
    ("setup", "option"),
    [(DDP, "-plocalsgd"), (ATTACH, "-pgossip"), (DDP, "--ddp-reducer")],
    ids=["localsgd", "attached", "reducer"],
)
def test_the_output_of_a_script_without_a_loader(tmp_path, setup, option):
    (tmp_path / "train.py").write_text(SCRIPT.format(setup))
    done = subprocess.run([*LAUNCH, "-w2", option, "train.py"], cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert "steps/s" in done.stderr
    assert "examples/s" not in done.stderr
    assert done.stderr.count("moving average") == (option != "--ddp-reducer")
    assert ("DDP's own all-reduce" in done.stderr) == (option == "--ddp-reducer")
