"""How well `--pattern auto` chooses: its layout and its predicted step time, against the measured time of each layout.

    python bench/auto.py [--quick] [--only CASE ...] [--fresh] [--save]

The eight cases were fixed beforehand, and nothing was tuned on them. Hosts are rate-limited network namespaces with one
worker and one core each, which needs Linux and root. Each run is planned for the case's number of steps, and is timed
for ten seconds after its fourth, without saves. "paced" simulates its computing (see scaling.py), and its hosts share
the cores. "too large" limits the memory of each process with `ulimit -d`, so that a whole replica does not fit.

Each layout that `auto` has not chosen runs once, by the flags that name it, even if `auto` has dropped it. One that fails
has no time. "sharded" runs only if reshard=false fails, because it sends more. The best layout is the one with the
shortest step. All layouts give the same model in these cases.

Finished measurements are cached in runs/auto. The last line is a JSON object by case.
"""

from __future__ import annotations

import argparse
import json
import statistics
import sys
import tempfile
from contextlib import chdir
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from harness import PEERS, Cache, machine, save
from on_hosts import read_weft, start_weft
from scaling import time_steps
from time_to_accuracy import fill_caches

from weft.testing.hosts import hosts, why_not

MIN_STEPS, MIN_S = 2, 10.0  # that are timed
ONE_HOST = "allreduce on one host"
GATHERED_ONCE = "sharded, reshard=false"
LAYOUTS = {
    "allreduce": "-p allreduce",
    ONE_HOST: "-p allreduce",
    "pipeline": "-p pipeline",
    GATHERED_ONCE: "-p sharded -o reshard=false",
    "sharded": "-p sharded",
}


class Case(NamedTuple):
    task: str  # with its options and batch size
    steps: int
    rate: str
    hosts: int = 2
    memory_limit: int = 0
    is_paced: bool = False


FINE_TUNE = f"{PEERS}/fashion_tasks.py:FineTune --batch 32"
CASES = {
    "fine-tuning, slow": Case(FINE_TUNE, 600, "100mbit"),
    "fine-tuning, fast": Case(FINE_TUNE, 600, "1gbit"),
    "lora": Case(f"{PEERS}/job_tasks.py:Lora --batch 8", 600, "100mbit"),
    "cnn": Case(f"{PEERS}/fashion_tasks.py:Cnn --batch 128", 2000, "100mbit"),
    "tiny": Case(f"{PEERS}/fashion_tasks.py:Mlp --batch 256", 20_000, "1gbit"),
    "llama": Case(f"{PEERS}/llama_task.py --batch 8", 1000, "1gbit"),
    "too large": Case(f"{PEERS}/llama_task.py -t width=1024 --batch 4", 600, "1gbit", memory_limit=2_000_000_000),
    "paced": Case(f"{PEERS}/paced_task.py --batch 64", 600, "100mbit", hosts=4, is_paced=True),
}


def measure(case: Case, flags: str, count: int) -> dict[str, Any]:
    """Return the step time on ``count`` hosts, and the decision of `auto`. The result is empty if the run fails."""
    arguments = ["run", *case.task.split(), *flags.split(), f"--steps={case.steps}", "--device=cpu"]
    arguments.append("--save-every=0")  # the timed steps would coincide with the copy of the first snapshot
    with tempfile.TemporaryDirectory(prefix="weft-bench-") as name, chdir(name), hosts(count, case.rate) as members:
        folder = Path(name)
        try:
            launch = start_weft(arguments, members, folder, case.memory_limit, is_pinned=not case.is_paced)
            result = time_steps(members, launch, folder, read_weft, MIN_STEPS, MIN_S)
        except SystemExit as failure:
            print(str(failure)[-500:], file=sys.stderr)
            return {}
        return {"step_s": result["step_s"], "decision": json.loads((folder / "run/plan.json").read_text())["decision"]}


def judge(name: str, cache: Cache) -> dict[str, Any]:
    case = CASES[name]
    auto = cache(f"{name} auto", partial(measure, case, "-p auto", case.hosts))
    if not auto:
        raise SystemExit(f"--pattern auto failed in the case {name!r}.")
    chosen = auto["decision"]["layouts"][0]
    steps = {chosen["name"]: auto["step_s"]}
    for layout, flags in LAYOUTS.items():
        if layout in steps or (layout == "sharded" and steps[GATHERED_ONCE]):
            continue
        result = cache(f"{name} {layout}", partial(measure, case, flags, 1 if layout == ONE_HOST else case.hosts))
        steps[layout] = result.get("step_s")
    best = min((layout for layout in steps if steps[layout]), key=steps.__getitem__)
    return {
        "chosen": chosen["name"],
        "best": best,
        "behind_best": steps[chosen["name"]] / steps[best] - 1,
        "predicted_s": chosen["step_s"],
        "measured_s": auto["step_s"],
        "error": chosen["step_s"] / auto["step_s"] - 1,
        "step_s": steps,
    }


def describe(name: str, row: dict[str, Any]) -> list[str]:
    times = ", ".join(
        f"{layout} {f'{seconds:.3g} s' if seconds else 'failed'}" for layout, seconds in row["step_s"].items()
    )
    return [
        f"{name}: chose {row['chosen']}, {row['behind_best']:.0%} behind the best, {row['best']}",
        f"    predicted {row['predicted_s']:.3g} s, measured {row['measured_s']:.3g} s ({row['error']:+.0%})",
        f"    {times}",
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="smoke test: the tiny model")
    parser.add_argument("--only", nargs="+", choices=CASES, metavar="CASE", help=f"of: {'; '.join(CASES)}")
    parser.add_argument("--fresh", action="store_true", help="discard the measurements cached in runs/auto")
    parser.add_argument("--save", action="store_true", help="write bench/results/auto.json and .md")
    args = parser.parse_args()
    if args.save and (args.quick or args.only):
        parser.error("--save needs all cases. Leave out --quick and --only.")
    if reason := why_not():
        raise SystemExit(f"This benchmark cannot run here: {reason}.")
    where = machine()
    fill_caches("fashion_tasks.FineTune", "job_tasks.Lora")

    lines: list[str] = []
    cache = Cache("auto", print, args.fresh, enabled=not args.quick)
    figures = {}
    for name in args.only or (["tiny"] if args.quick else CASES):
        figures[name] = judge(name, cache)
        lines += describe(name, figures[name])
        print(*describe(name, figures[name]), sep="\n", flush=True)
    lines.append(
        f"Median error of the predicted step: {statistics.median(abs(each['error']) for each in figures.values()):.0%}"
    )
    print(lines[-1])
    if args.save:
        save("auto", where, lines, figures)
    print(json.dumps({name: {key: row[key] for key in ("chosen", "best", "error")} for name, row in figures.items()}))


if __name__ == "__main__":
    main()
