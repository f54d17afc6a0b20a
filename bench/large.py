"""Starting, saving and resuming a large model: `sharded` against FSDP2 with torch.distributed.checkpoint.

    python bench/large.py [--quick] [--sizes 30M 300M] [--only snapshot] [--rounds N] [--save]

Two workers train a float32 Llama with AdamW on short sequences, and save after each of three steps. The arms take turns:

- "checkpoint" (`--save-every 1`) is compared with "save". Both wait for the disk, and are then resumed.
- "snapshot" (Weft's default, but after every step) is compared with "async_save". Both wait only for a copy in memory.
  async_save then writes every copy to disk, and so does Weft if it keeps a single snapshot. That time is not counted.

The figures are:

- first_step_s, resume_s: from the start of the command to the end of its first step. Files are in the page cache.
- pause_s: the median time for which a save blocks rank 0.
- process_mb: the peak resident memory of the largest process.
- host_mb: the peak growth of the machine's anonymous and shared memory. Snapshots may be in no process's resident
  memory, so this figure covers the whole machine, which must be otherwise idle.
- worker_prediction, host_prediction: the plan's figure, divided by a worker's peak during a step and by host_mb.

The last line is a JSON object with the median ratios. Below 1, Weft needs less. 300M needs 16 GB of memory and of disk.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import re
import shutil
import statistics
import sys
import tempfile
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import psutil
import torch
from harness import PEERS, Sample, machine, ratio, rotated, run, save, torchrun
from peers import large_peer as peer

import weft
from weft.events import read_events
from weft.report.trace import read_spans
from weft.runtime.checkpointing import Saver

WEFT = (sys.executable, "-c", "from weft.cli import main; main()")  # same as the console script
ENV = {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo", "CUDA_VISIBLE_DEVICES": ""}
BASELINES = {"checkpoint": "save", "snapshot": "async_save"}


def saved_steps(folder: Path) -> set[int]:
    return {event.step for event in read_events(folder / "events.jsonl") if event.kind == "saved"}


def after_every_step(saver: Saver) -> bool:
    """Request a snapshot. If it overwrites the previous one, first wait until that is on disk, as the baseline does."""
    previous = saver.reporter.saved_step
    while saver.job.saving.is_single and previous > 0 and previous not in saved_steps(Path(saver.job.run_dir)):
        time.sleep(0.1)
    return saver.timer is not None and saver.reporter.leads


@dataclass
class Llama(weft.Task):
    """The baseline's model as a task."""

    size: str

    def __post_init__(self) -> None:
        Saver.is_snapshot_due = after_every_step  # no option sets the snapshot interval, which is minutes at 300M

    def model(self) -> torch.nn.Module:
        return peer.make_model(self.size)

    def data(self) -> tuple[list[torch.Tensor], list[torch.Tensor]]:
        rows = list(peer.make_data())
        return rows[peer.BATCH :], rows[: peer.BATCH]

    def loss(self, model: torch.nn.Module, batch: torch.Tensor) -> torch.Tensor:
        return model(input_ids=batch, labels=batch).loss

    def optimizer(self, params: Any) -> torch.optim.Optimizer:
        return peer.make_optimizer(params)


class Finished(NamedTuple):
    begun_at: float
    output: str
    memory: dict[str, float]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="smoke test: one round with 3M parameters")
    parser.add_argument("--sizes", nargs="+", choices=peer.SIZES, help="parameters (default 30M and 300M)")
    parser.add_argument("--only", choices=BASELINES, help="run only this arm and its baseline")
    parser.add_argument("--rounds", type=int, help="number of rounds (default 2 at 30M, otherwise 1)")
    parser.add_argument("--save", action="store_true", help="write bench/results/large.json and .md")
    args = parser.parse_args()
    pairs = [pair for pair in BASELINES.items() if args.only in (None, pair[0])]
    arms = [arm for pair in pairs for arm in pair]
    where = machine()
    lines: list[str] = []
    figures: dict[str, float] = {}
    samples: dict[str, dict[str, dict[str, list[float]]]] = {}

    def say(line: str) -> None:
        print(line, flush=True)
        lines.append(line)

    say(f"{where['cpu']}, {where['cores']} cores, torch {where['torch']}; median [least..greatest]")
    for size in args.sizes or (["3M"] if args.quick else ["30M", "300M"]):
        by_arm = samples[size] = {arm: defaultdict(list) for arm in arms}
        for number in range(args.rounds or (2 if size == "30M" else 1)):
            for arm in rotated(arms, number):
                measure = measure_weft if arm in BASELINES else measure_baseline
                with tempfile.TemporaryDirectory(prefix="weft-bench-") as folder:
                    found = measure(arm, size, Path(folder) / "run")
                say(f"{size}, round {number + 1}, {arm}: " + ", ".join(f"{k} {v:.3f}" for k, v in found.items()))
                for key, value in found.items():
                    by_arm[arm][key].append(value)
        for arm, baseline in pairs:
            say(f"{size}, Weft's {arm} against FSDP2 with {baseline}:")
            for key, values in by_arm[arm].items():
                sample = Sample(values)
                text = sample.text()
                if key in by_arm[baseline]:
                    theirs = Sample(by_arm[baseline][key])
                    sample = ratio(sample, theirs)
                    text += f" against {theirs.text()}, ratio {sample.text()}"
                say(f"    {key}: {text}")
                figures[f"{size}_{arm}_{key}"] = round(sample.median, 3)
    where["load_after"] = round(os.getloadavg()[0], 2)
    if args.save:
        parts = list(filter(None, [args.only, *(args.sizes or ())]))
        save("large", where, lines, {"ratios": figures, "samples": samples}, parts)
    print(json.dumps(figures))


def measure_weft(arm: str, size: str, folder: Path) -> dict[str, float]:
    def first_step_s(finished: Finished) -> float:
        times = (event.time for event in read_events(folder / "events.jsonl") if event.kind == "ticks")
        return min(at for at in times if at > finished.begun_at) - finished.begun_at

    task = [f"{__file__}:Llama", "-t", f"size={size}", f"--batch={peer.BATCH}"]
    layout = ["--pattern=sharded", f"--workers={peer.WORKERS}"]
    one_more = f"--steps={peer.SAVES + 1}"  # the save after the last step is never a snapshot
    saving = [one_more, "--deadline=300"] if arm == "snapshot" else [f"--steps={peer.SAVES}", "--save-every=1"]
    finished = watch([*WEFT, "run", *task, *layout, *saving, "--trace", f"--run-dir={folder}"])

    plan = json.loads((folder / "plan.json").read_text())
    spans = [span for path in folder.rglob("worker-0.*.jsonl") for batch in read_spans(path) for span in batch]
    pauses = [end - begin for name, begin, end, _ in spans if name == "save"]
    if arm == "snapshot" and (len(pauses) <= peer.SAVES or not plan["host_memory"].get("snapshots")):
        raise SystemExit(f"Weft did not take {peer.SAVES} snapshots. Its plan says: {plan['checkpoints']}")
    peak_bytes = max(e.values["peak_bytes"] for e in read_events(folder / "events.jsonl") if e.kind == "memory")
    found = {
        "first_step_s": first_step_s(finished),
        "pause_s": statistics.median(pauses[: peer.SAVES]),
        **finished.memory,
        "worker_prediction": sum(plan["members"][0]["memory"].values()) / peak_bytes,
        "host_prediction": sum(plan["host_memory"].values()) / 1e6 / finished.memory["host_mb"],
    }
    if arm == "checkpoint":
        # Make the run look as if it had been killed in its last step.
        (folder / "result.json").unlink()
        shutil.rmtree(max(folder.glob("checkpoints/step-*")))
        found["resume_s"] = first_step_s(watch([*WEFT, "resume", str(folder)]))
    return found


def measure_baseline(arm: str, size: str, folder: Path) -> dict[str, float]:
    def launch(mode: str) -> dict[str, float]:
        script = [str(PEERS / "large_peer.py"), mode, size, str(folder)]
        finished = watch([sys.executable, *torchrun(peer.WORKERS), *script])
        report = json.loads(finished.output.splitlines()[-1])
        return {
            "first_step_s": report["first_step_at"] - finished.begun_at,
            "pause_s": statistics.median(report["pauses"] or [0]),
            **finished.memory,
        }

    found = launch(arm)
    if arm == "save":
        found["resume_s"] = launch("resume")["first_step_s"]
    return found


def watch(command: list[str]) -> Finished:
    """Run a command, and sample its memory ten times per second."""
    idle_mb = counters_mb("meminfo", "AnonPages|Shmem")
    process_mb = host_mb = 1.0  # never 0, because ratios divide by them
    begun_at = time.time()
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(run, command, ENV)
        while wait([running], timeout=0.1).not_done:
            host_mb = max(host_mb, counters_mb("meminfo", "AnonPages|Shmem") - idle_mb)
            for child in psutil.Process().children(recursive=True):
                with contextlib.suppress(OSError):  # it has exited
                    process_mb = max(process_mb, counters_mb(f"{child.pid}/status", "VmHWM"))
    return Finished(begun_at, running.result(), {"process_mb": process_mb, "host_mb": host_mb})


def counters_mb(file: str, names: str) -> float:
    """Return the sum of the counters in a file of /proc that match the pattern ``names``."""
    found = re.findall(rf"^(?:{names}):\s+(\d+) kB", Path("/proc", file).read_text(), re.MULTILINE)
    return sum(map(int, found)) * 1024 / 1e6


if __name__ == "__main__":
    main()
