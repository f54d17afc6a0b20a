"""Training speed with the run in an S3 bucket behind a 100 Mbit/s link, against a local run folder.

    python bench/bucket.py [--quick] [--rounds N] [--save]

One virtual host trains `codelm` with default saving, and another serves the bucket with moto. The server uses the same
cores as the workers, which a real one would not. Training time runs from the first reported step to the last. The whole
command also includes the start and the wait for the last upload. The last line is a JSON object with the medians.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from harness import Sample, machine, ratio, rotated, save

from weft.events import read_events
from weft.testing import Host, hosts

ROOT = Path(__file__).resolve().parents[1]
sys.path.append(str(ROOT))
from tests.support.services.s3 import PORT, environment  # noqa: E402


def train(host: Host, run_dir: str, steps: int, env: dict[str, str]) -> dict[str, float]:
    with tempfile.TemporaryDirectory() as folder:
        command = f"run codelm -t size=small --workers 2 --steps {steps} --run-dir {run_dir or folder}".split()
        begun = time.monotonic()
        host.run([sys.executable, "-m", "weft", *command], env=env | {"XDG_CACHE_HOME": folder}, timeout=900)
        whole_s = time.monotonic() - begun
        events = list(read_events(next(Path(folder).rglob("events.jsonl"))))
    ticks = [event.time for event in events if event.kind == "ticks"]
    saved = [event.values["bytes"] for event in events if event.kind == "saved"]
    return {"training_s": ticks[-1] - ticks[0], "whole_s": whole_s, "saves": len(saved), "mb": saved[-1] / 1e6}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="smoke test: one short round")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--save", action="store_true", help="write bench/results/bucket.json and .md")
    args = parser.parse_args()
    where = machine()
    runs: dict[str, list[dict[str, float]]] = {"local": [], "bucket": []}
    lines = []
    with hosts(2, "100mbit") as (trainer, store):
        env = os.environ | environment(store.address, PORT)
        command = [sys.executable, "-m", "tests.support.services.s3", store.address]
        store.popen(command, env=env, cwd=ROOT, stdout=subprocess.PIPE).stdout.readline()
        for number in range(1 if args.quick else args.rounds):
            for arm in rotated(list(runs), number):
                url = f"s3://runs/{number}" if arm == "bucket" else ""
                runs[arm].append(train(trainer, url, 10 if args.quick else 200, env))
                lines.append(f"{arm}: " + ", ".join(f"{name} {value:.1f}" for name, value in runs[arm][-1].items()))
                print(lines[-1], flush=True)

    figures = {}
    for name in ("training_s", "whole_s"):
        slowdown = ratio(*(Sample([run[name] for run in runs[arm]]) for arm in ("bucket", "local")))
        figures[f"{name}_ratio"] = round(slowdown.median, 3)
        lines.append(f"{name}, bucket over local: {slowdown.ratio_text()}")
        print(lines[-1])
    if args.save:
        save("bucket", where, lines, {"ratios": figures, "samples": runs}, " ".join(["python", *sys.argv]))
    print(json.dumps(figures))


if __name__ == "__main__":
    main()
