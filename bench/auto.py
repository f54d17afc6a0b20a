"""How well `--pattern auto` chooses: its layout and its predicted step time, against the measured time of each layout.

    python bench/auto.py [--quick] [--only CASE ...] [--auto-only] [--keep FOLDER] [--fresh] [--save]

The eight cases with equal hosts were fixed beforehand. Only the expected overhead of a pipeline was tuned on them.
Hosts are rate-limited network namespaces with one worker and one core each, which needs Linux and root. Each run is
planned for the case's number of steps, and is timed for ten seconds after its fourth, without saves. "paced" simulates
its computing (see scaling.py), and its hosts share the cores. "too large" limits the memory of each process with
`ulimit -d`, so that a whole replica does not fit.

Each layout that `auto` has not chosen runs once, by the flags that name it, even if `auto` has dropped it. One that fails
has no time. "sharded" runs only if reshard=false fails, because it sends more. The best layout is the one with the
shortest step. All layouts give the same model in these cases.

Six more cases have unequal hosts (unequal.py). The first four simulate their computing, with 3.2 s per step on one host.
    slow host: Four hosts at 2 Gbit/s. The last is three times as slow.
    slow host, slow link: Two hosts at 30 Mbit/s. The second is three times as slow.
    host recovers: Four hosts at 2 Gbit/s. The last becomes three times as slow, and later recovers.
    link drops: Four hosts at 500 Mbit/s. The link of the last drops to 50 Mbit/s.
    unequal memory: A Llama that fits neither on the first host nor in equal parts, with a `ulimit -d` for each host.
    throttled core: A small Llama on two hosts. The second shares its core with two busy loops.

Each of these runs is planned for 1,000 steps, and is killed after its last phase. A phase is a stretch with fixed
conditions, and its steady step is the median of its last five. DDP, the first host alone and the named layouts that
could win each run separately under the conditions of a phase. The best step is the shortest of Weft's among those, so
it is a measurement and not a bound. `auto` counts as within 15% of it once every later median of five steps is. The
mean step of a phase includes the pauses for switches.

Finished measurements are cached in runs/auto. With --only, --save replaces those cases in the saved result, and keeps
the others. The last line is a JSON object by case.
"""

from __future__ import annotations

import argparse
import json
import signal
import statistics
import sys
import tempfile
from contextlib import chdir
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import unequal
from harness import PEERS, RESULTS, Cache, machine, save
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
ALL_CASES = (*CASES, *unequal.CASES)
QUICK_CASES = ("tiny", "link drops")


def measure(case: Case, flags: str, count: int) -> dict[str, Any]:
    """Return the step time on ``count`` hosts, and the layout of `auto`. The result is empty if the run fails."""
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
        return {"step_s": result["step_s"], "layout": json.loads((folder / "run/config.json").read_text()).get("auto")}


def judge(name: str, cache: Cache) -> dict[str, Any]:
    case = CASES[name]
    auto = cache(f"{name} auto", partial(measure, case, "-p auto", case.hosts))
    if not auto:
        raise SystemExit(f"--pattern auto failed in the case {name!r}.")
    chosen = auto["layout"]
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
    if name in unequal.CASES:
        return unequal.describe(name, row)
    times = ", ".join(
        f"{layout} {f'{seconds:.3g} s' if seconds else 'failed'}" for layout, seconds in row["step_s"].items()
    )
    return [
        f"{name}: chose {row['chosen']}, {row['behind_best']:.0%} behind the best, {row['best']}",
        f"    predicted {row['predicted_s']:.3g} s, measured {row['measured_s']:.3g} s ({row['error']:+.0%})",
        f"    {times}",
    ]


def summarize(figures: dict[str, Any]) -> list[str]:
    errors = [abs(row["error"]) for name, row in figures.items() if name in CASES]
    lines = [f"Median error of the predicted step: {statistics.median(errors):.0%}"] if errors else []
    return lines + unequal.table({name: row for name, row in figures.items() if name in unequal.CASES})


def headline(name: str, row: dict[str, Any]) -> dict[str, Any]:
    if name in CASES:
        return {key: row[key] for key in ("chosen", "best", "error")}
    keys = ("layout", "step_s", "behind_best", "steps_until_near", "over_one_host")
    return {key: [phase[key] for phase in row["phases"]] for key in keys}


def origin(date: str, where: dict[str, Any]) -> str:
    return f"{date}, commit {where['commit']}, {where['cpu']}"


def merged(saved: dict[str, Any], figures: dict[str, Any]) -> dict[str, Any]:
    """Add the other cases of a saved result to ``figures``. Each keeps a note of when and where it was measured."""
    rows = {
        name: {"origin": origin(saved["date"], saved["machine"])} | saved[name] for name in ALL_CASES if name in saved
    }
    rows |= figures
    return {name: rows[name] for name in ALL_CASES if name in rows}


def save_merged(where: dict[str, Any], figures: dict[str, Any]) -> None:
    path = RESULTS / "auto.json"
    figures = merged(json.loads(path.read_text()) if path.exists() else {}, figures)
    lines = []
    for name, row in figures.items():
        lines += describe(name, row)
        if "origin" in row:
            lines.append(f"    from an earlier run: {row['origin']}")
    save("auto", where, lines + summarize(figures), figures)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="smoke test: the tiny model, and a link that drops")
    parser.add_argument("--only", nargs="+", choices=ALL_CASES, metavar="CASE", help=f"of: {'; '.join(ALL_CASES)}")
    parser.add_argument("--auto-only", action="store_true", help="on unequal hosts, run only `auto`, without the cache")
    parser.add_argument("--keep", type=Path, metavar="FOLDER", help="keep the runs on unequal hosts in this folder")
    parser.add_argument("--fresh", action="store_true", help="discard the measurements cached in runs/auto")
    parser.add_argument("--save", action="store_true", help="write bench/results/auto.json and .md")
    args = parser.parse_args()
    args.is_partial = args.quick or args.auto_only
    if args.save and args.is_partial:
        parser.error("--save needs complete cases. Leave out --quick and --auto-only.")
    args.only = args.only or (QUICK_CASES if args.quick else ALL_CASES)
    return args


def main() -> None:
    args = parse_arguments()
    if reason := why_not():
        raise SystemExit(f"This benchmark cannot run here: {reason}.")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the hosts' processes are killed
    where = machine()
    needs_models = any(name in CASES for name in args.only)
    fill_caches(*(("fashion_tasks.FineTune", "job_tasks.Lora") if needs_models else ()))

    cache = Cache("auto", print, args.fresh, enabled=not args.is_partial)
    runner = unequal.Runner(cache, args.keep)
    figures = {}
    for name in args.only:
        if name in CASES:
            figures[name] = judge(name, cache)
        else:
            figures[name] = unequal.judge(name, runner, has_references=not args.is_partial, is_quick=args.quick)
        print(*describe(name, figures[name]), sep="\n", flush=True)
    for line in summarize(figures):
        print(line)
    if args.save:
        save_merged(where, figures)
    print(json.dumps({name: headline(name, row) for name, row in figures.items()}))


if __name__ == "__main__":
    main()
