"""Training throughput with slow data: Weft's default options against DDP with a DataLoader at its best num_workers.

    python bench/loading.py [--quick] [--rounds N] [--save]

"slow reads" waits 2 ms for each example, as on a network file system. "JPEG" is examples/image_folder.py, which needs a
core to decode. Both systems run the same task on two workers, and the task's loss takes the time from the sixth step
on. A last run trains on the JPEG files for ten epochs with two loaders, and samples the memory of a worker and its
loaders. The last line is a JSON object with the medians.
"""

from __future__ import annotations

import argparse
import itertools
import json
import os
import runpy
import sys
import tempfile
import time
from pathlib import Path

import psutil
import torch
import torch.distributed as dist
from harness import Sample, machine, python_path, ratio, rotated, run, save, torchrun
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

import weft

EXAMPLE = runpy.run_path(str(Path(__file__).parents[1] / "examples" / "image_folder.py"))
BATCH, WORKERS, WARM_UP = 64, 2, 5
JPEG_STEPS_PER_EPOCH = 17
CALLS: list[tuple[float, int]] = []  # the time and the local batch size of each training step in this process


def record(model: nn.Module, batch: list[torch.Tensor]) -> None:
    """Note a training step. A process that makes all steps writes its throughput, and its memory in each epoch."""
    if not model.training:
        return
    CALLS.append((time.perf_counter(), len(batch[0])))
    folder, steps = Path(os.environ["BENCH_FOLDER"]), int(os.environ["BENCH_STEPS"])
    if os.environ.get("BENCH_MEMORY") and len(CALLS) % JPEG_STEPS_PER_EPOCH == 0:
        processes = [psutil.Process(), *psutil.Process().children()]
        with (folder / f"memory-{os.getpid()}").open("a") as file:
            print(sum(each.memory_full_info().pss for each in processes), file=file)
    if len(CALLS) == steps:
        examples = WORKERS * sum(size for _, size in CALLS[WARM_UP:-1])
        (folder / "throughput").write_text(str(examples / (CALLS[-1][0] - CALLS[WARM_UP][0])))


class Remote(torch.utils.data.Dataset):
    def __init__(self, length: int) -> None:
        self.rows = torch.randn(length, 512, generator=torch.Generator().manual_seed(length))

    def __len__(self) -> int:
        return len(self.rows)

    def __getitem__(self, index: int) -> tuple[torch.Tensor, torch.Tensor]:
        time.sleep(0.002)
        return self.rows[index] + 0.1 * torch.randn(512), self.rows[index, :1]


class SlowReads(weft.Task):
    def __init__(self, data: str = "") -> None:
        pass

    def model(self):
        return nn.Sequential(nn.Linear(512, 2048), nn.ReLU(), nn.Linear(2048, 2048), nn.ReLU(), nn.Linear(2048, 1))

    def data(self):
        return Remote(8000), Remote(64)

    def loss(self, model, batch):
        record(model, batch)
        return nn.functional.mse_loss(model(batch[0]), batch[1])

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=0.01)


class Jpeg(EXAMPLE["ImageFolder"]):
    def loss(self, model, batch):
        record(model, batch)
        return super().loss(model, batch)


TASKS = {"slow reads": SlowReads, "JPEG": Jpeg}


def train_with_ddp(name: str, images: str, num_workers: int) -> None:
    dist.init_process_group("gloo")
    task = TASKS[name](images)
    train = task.data()[0]
    model = nn.parallel.DistributedDataParallel(task.model(), gradient_as_bucket_view=True)
    optimizer = task.optimizer(model.parameters())
    sampler = DistributedSampler(train)
    loader = DataLoader(
        train, BATCH // WORKERS, sampler=sampler, num_workers=num_workers, persistent_workers=num_workers > 0
    )
    batches = (batch for epoch in itertools.count() if not sampler.set_epoch(epoch) for batch in loader)
    for batch in itertools.islice(batches, int(os.environ["BENCH_STEPS"])):
        optimizer.zero_grad()
        task.loss(model, batch).backward()
        optimizer.step()
    dist.barrier()
    dist.destroy_process_group()


def measure(name: str, images: str, steps: int, arm: str, *options: str) -> tuple[float, list[int]]:
    """Return the examples per second of "weft" or "ddp N", and the memory samples if there are any."""
    with tempfile.TemporaryDirectory() as folder:
        if arm == "weft":
            command = ["-m", "weft", "run", f"{__file__}:{TASKS[name].__name__}", "--data", images, *options]
            command += f"--workers {WORKERS} --batch {BATCH} --steps {steps} --run-dir {folder}/run".split()
        else:
            command = [*torchrun(WORKERS), __file__, "--ddp", name, images, arm.split()[1]]
        env = {"BENCH_FOLDER": folder, "BENCH_STEPS": str(steps), "BENCH_MEMORY": "1" if options else ""}
        run([sys.executable, *command], env | {"PYTHONPATH": python_path(), "OMP_NUM_THREADS": "1"})
        samples = [list(map(int, path.read_text().split())) for path in Path(folder).glob("memory-*")]
        return float(Path(folder, "throughput").read_text()), max(samples, key=len, default=[])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="smoke test: one short round")
    parser.add_argument("--rounds", type=int, default=4)
    parser.add_argument("--save", action="store_true", help="write bench/results/loading.json and .md")
    parser.add_argument("--ddp", nargs=3, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.ddp:
        return train_with_ddp(args.ddp[0], args.ddp[1], int(args.ddp[2]))

    where = machine()
    lines, figures, samples = [], {}, {}

    def report(line: str) -> None:
        lines.append(line)
        print(line, flush=True)

    with tempfile.TemporaryDirectory() as images:
        EXAMPLE["write_sample"](images)
        for name, counts in (("slow reads", (1, 2, 4)), ("JPEG", (0, 1, 2))):
            runs = samples[name] = {arm: [] for arm in ("weft", *(f"ddp {count}" for count in counts))}
            for number in range(1 if args.quick else args.rounds):
                for arm in rotated(list(runs), number):
                    runs[arm].append(measure(name, images, 20 if args.quick else 105, arm)[0])
            for arm, values in runs.items():
                report(f"{name}, {arm}: {Sample(values).text(digits=0)} examples/s")
            best = max(list(runs)[1:], key=lambda arm: Sample(runs[arm]).median)
            speedup = ratio(Sample(runs["weft"]), Sample(runs[best]))
            figures[name] = round(speedup.median, 3)
            report(f"{name}, weft over {best}: {speedup.ratio_text()}")
        steps = JPEG_STEPS_PER_EPOCH * (2 if args.quick else 10)
        _, memory = measure("JPEG", images, steps, "weft", "--loaders", "2")
    figures["memory_mb_by_epoch"] = [round(each / 1e6) for each in memory]
    report(f"MB of a worker and its two loaders, by epoch: {figures['memory_mb_by_epoch']}")
    if args.save:
        save("loading", where, lines, {"ratios": figures, "samples": samples}, " ".join(["python", *sys.argv]))
    print(json.dumps(figures))


if __name__ == "__main__":
    main()
