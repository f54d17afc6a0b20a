"""Hyperparameter search benchmark on `digits`: `weft tune` against Ray Tune and Optuna with one `weft run` per trial.

    python bench/tune.py [--quick] [--rounds N] [--save]

Each search runs 24 trials of about a second on all cores, and is timed from start to finish. Searches are interleaved,
with a new seed in each round. --quick runs 4 trials and skips Ray.

The last line is a JSON object. vs_one_by_one, vs_optuna and vs_ray are the speedups of `weft tune --no-halving`.
halving_steps and halving_accuracy are ratios of the search with successive halving to the search without it.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from functools import partial
from typing import Any

import optuna
from harness import PEERS, Sample, machine, own_python, ratio, run, save

WEFT = [sys.executable, "-m", "weft"]


def by_weft(flags: str, trials: int, seed: int, folder: str) -> dict[str, Any]:
    words = (
        f"tune digits --space lr=1e-4..1:log --space momentum=0..0.99 --trials {trials} --seed {seed} --json {flags}"
    )
    return json.loads(run([*WEFT, *words.split(), "--study", folder]).splitlines()[-1])


def by_optuna(cores: int, trials: int, seed: int, folder: str) -> None:
    def accuracy(trial: optuna.Trial) -> float:
        lr, momentum = trial.suggest_float("lr", 1e-4, 1, log=True), trial.suggest_float("momentum", 0, 0.99)
        words = f"run digits -t lr={lr} -t momentum={momentum} --seed {seed} --save-every 0 --json --run-dir"
        done = subprocess.run([*WEFT, *words.split(), f"{folder}/{trial.number}"], capture_output=True, timeout=300)
        return json.loads(done.stdout.splitlines()[-1]).get("accuracy", 0.0)  # a diverged run has no accuracy

    optuna.logging.set_verbosity(optuna.logging.ERROR)
    optuna.create_study(direction="maximize").optimize(accuracy, trials, n_jobs=cores)


def by_ray(python: str, trials: int, seed: int, folder: str) -> None:
    run([python, str(PEERS / "tune_peer.py"), str(trials), folder])


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--save", action="store_true")
    args = parser.parse_args()
    where, trials = machine(), 4 if args.quick else 24
    searches = {"full": partial(by_weft, "--no-halving"), "halving": partial(by_weft, "")}
    others = {"one_by_one": partial(by_weft, "--no-halving --parallel 1"), "optuna": partial(by_optuna, where["cores"])}
    others |= {} if args.quick else {"ray": partial(by_ray, own_python("tune"))}
    found: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    for seed in range(1 if args.quick else args.rounds):
        for name, search in (searches | others).items():
            with tempfile.TemporaryDirectory() as folder:
                begin = time.perf_counter()
                told = search(trials, seed, folder)
                found[name]["trials a minute"].append(60 * trials / (time.perf_counter() - begin))
            if name in searches:
                found[name]["steps"].append(sum(t["results"][-1]["step"] for t in told["trials"] if t["results"]))
                found[name]["accuracy"].append(told["best"]["metrics"]["accuracy"])
            print(f"round {seed + 1}, {name}: {found[name]['trials a minute'][-1]:.1f} trials a minute", flush=True)

    def times(one: str, other: str, what: str) -> float:
        return round(ratio(Sample(found[one][what]), Sample(found[other][what])).median, 3)

    lines = [
        f"{name}: "
        + ", ".join(f"{what} {Sample(xs).text(digits=4 if what == 'accuracy' else 0)}" for what, xs in own.items())
        for name, own in found.items()
    ]
    figures = {f"vs_{name}": times("full", name, "trials a minute") for name in others}
    figures |= {f"halving_{what}": times("halving", "full", what) for what in ("steps", "accuracy")}
    if args.save:
        save("tune", where, lines, figures, f"python bench/tune.py --rounds {args.rounds} --save")
    print(*lines, json.dumps(figures), sep="\n")


if __name__ == "__main__":
    main()
