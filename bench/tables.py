"""A click model with large embedding tables: Weft's parameter server against TorchRec.

    python bench/tables.py [--quick] [--rounds N] [--save]

The model has 1 or 10 million rows in four tables. Weft has two workers and two servers, and TorchRec has two ranks. The
throughput is the mean after the first quarter of a run, and the memory is the peak of the largest process of each role.

The last line is a JSON object with the median examples per second and megabytes of each case.
"""

from __future__ import annotations

import argparse
import itertools
import json
import tempfile
from pathlib import Path
from typing import Any

import torch
from harness import PEERS, Sample, machine, peer_extra, peer_python, run, save
from peers.click_model import BATCH, LR, TABLES, WIDTH, make_examples, make_head
from torch import Tensor, nn
from torch.utils.data import TensorDataset

import weft
from weft.events import read_events

WORKERS = 2
SERVERS = 2


class Clicks(weft.Task):
    def __init__(self, rows: int, steps: int, rule: str) -> None:
        self.rows = rows
        self.steps = steps
        self.rule = rule

    def model(self) -> nn.Module:
        tables = [nn.EmbeddingBag(self.rows // TABLES, WIDTH, mode="sum", sparse=True) for _ in range(TABLES)]
        for table in tables:
            nn.init.uniform_(table.weight, -0.01, 0.01)
        return nn.ModuleDict({"tables": nn.ModuleList(tables), "head": make_head()})

    def data(self) -> tuple[TensorDataset, None]:
        return TensorDataset(*make_examples(self.rows, self.steps)), None

    def loss(self, model: Any, batch: Any) -> Tensor:
        ids, labels = batch
        pooled = [table(ids[:, k]) for k, table in enumerate(model.tables)]
        return nn.functional.binary_cross_entropy_with_logits(model.head(torch.cat(pooled, 1)), labels)

    def optimizer(self, params: Any) -> torch.optim.Optimizer:
        return getattr(torch.optim, self.rule)(params, lr=LR)


def measure_weft(rows: int, steps: int, rule: str) -> dict[str, float]:
    with tempfile.TemporaryDirectory(prefix="weft-bench-") as folder:
        settings: dict[str, Any] = {"workers": WORKERS, "batch": BATCH, "steps": steps, "save_every": 0}
        weft.run(Clicks(rows, steps, rule), weft.ParameterServer(servers=SERVERS), run_dir=folder, **settings)
        events = list(read_events(Path(folder) / "events.jsonl"))
    first, *_, last = (e for e in events if e.kind == "ticks" and e.member == WORKERS and e.step >= steps // 4)
    result = {"examples_per_s": BATCH * (last.step - first.step) / (last.time - first.time)}
    for role in ("worker", "server"):
        peaks = [e.values["peak_rss_bytes"] for e in events if e.kind == "usage" and e.role == role]
        result[f"{role}_mb"] = max(peaks) / 1e6
    return result


def measure_torchrec(rows: int, steps: int, rule: str) -> dict[str, float]:
    torchrun = [peer_python(), "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
    program = [str(PEERS / "tables_torchrec.py"), str(rows), str(steps), rule]
    output = run([*torchrun, f"--nproc-per-node={WORKERS}", *program], {"GLOO_SOCKET_IFNAME": "lo"})
    return json.loads(output.splitlines()[-1])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="smoke test: one round with small tables")
    parser.add_argument("--rounds", type=int, help="number of rounds (default 2; 1 with --quick)")
    parser.add_argument("--save", action="store_true", help="write bench/results/tables.json and .md")
    args = parser.parse_args()
    rounds = args.rounds or (1 if args.quick else 2)
    where = machine()
    if why := peer_extra("torchrec", "--no-deps"):
        raise SystemExit(f"TorchRec cannot be installed: {why}")
    systems = {"weft": measure_weft, "torchrec": measure_torchrec}
    sizes = (100_000,) if args.quick else (1_000_000, 10_000_000)
    rules = ("SGD",) if args.quick else ("SGD", "Adagrad")
    cases = list(itertools.product(rules, sizes, systems))
    samples: dict[str, list[dict[str, float]]] = {}
    with weft.warm():
        for number in range(rounds):
            for rule, rows, system in cases[:: -1 if number % 2 else 1]:
                case = f"{rule}, {rows:,} rows, {system}"
                print(f"  round {number + 1}, {case}", flush=True)
                samples.setdefault(case, []).append(systems[system](rows, 160, rule))

    lines = [f"{rounds} rounds; median [least..greatest]"]
    figures = {}
    for case, runs in samples.items():
        measured = {key: Sample([each[key] for each in runs]) for key in runs[0]}
        lines.append(f"{case}: " + ", ".join(f"{key} {each.text(digits=0)}" for key, each in measured.items()))
        figures[case] = {key: round(each.median) for key, each in measured.items()}
    print("\n".join(lines))
    if args.save:
        save("tables", where, lines, {"ratios": figures, "samples": samples})
    print(json.dumps(figures))


if __name__ == "__main__":
    main()
