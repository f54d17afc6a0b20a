"""Validation accuracy of `gossip` on ten peers with Byzantine attackers, for the plain mean and each robust rule.

    python bench/liars.py [--quick] [--save]

`digits-mlp -t hidden=32` trains for 100 steps of 320 examples on the regular:8 graph. The first part runs each attack
with two attackers and reports the median of five seeds. The second finds each rule's breakdown point by adding
`sign_flip` attackers, with one seed. --quick uses one seed and one attack.

The last line is a JSON object with worst_vs_honest: the recommended rule's accuracy under its worst attack, divided by
the accuracy of the plain mean without attackers.
"""

from __future__ import annotations

import argparse
import json
import statistics
import tempfile
import warnings

from harness import machine, save

import weft
from weft import Combine
from weft.aggregate.combine import ATTACK_NAMES

RECOMMENDED = "trimmed, f=2, nearest"
RULES = {
    "mean": Combine(),
    RECOMMENDED: Combine("trimmed", f=2, nearest=True),
    "trimmed, f=2": Combine("trimmed", f=2),
    "median": Combine("median"),
    "krum, f=2": Combine("krum", f=2),
    "geometric": Combine("geometric"),
    "clip": Combine("clip"),
}
SETTINGS = {"task_options": {"hidden": 32}, "workers": 10, "steps": 100, "batch": 320, "save_every": 0}


def accuracy(rule: str, attack: str, attackers: int, seed: int = 0) -> float:
    """Return the validation accuracy, or 0 if training diverges."""
    pattern = weft.Gossip(graph="regular:8", combine=RULES[rule])
    byzantine = {} if attack == "none" else {"attack": attack, "attackers": attackers}
    with tempfile.TemporaryDirectory() as folder:
        try:
            result = weft.run("digits-mlp", pattern, "inprocess", seed=seed, run_dir=folder, **SETTINGS, **byzantine)
            return result.metrics["accuracy"]
        except weft.MemberFailed as error:
            if "the loss is" not in error.cause.lower():
                raise
            return 0.0


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--save", action="store_true")
    args = parser.parse_args()
    warnings.filterwarnings("ignore", "attackers=")  # the benchmark uses too many attackers on purpose
    where, lines, found = machine(), [], {}

    def say(label: str, values: dict[str, float]) -> None:
        lines.append(f"{label}: " + "; ".join(f"{k} {f'{v:.3f}' if v else 'diverges'}" for k, v in values.items()))
        print(lines[-1], flush=True)

    seeds = range(1 if args.quick else 5)
    for attack in ATTACK_NAMES[: 2 if args.quick else None]:
        found[attack] = {
            rule: statistics.median(accuracy(rule, attack, 2, seed) for seed in seeds) for rule in ("mean", RECOMMENDED)
        }
        say(attack, found[attack])
    for rule in () if args.quick else list(RULES)[1:]:
        say(f"sign_flip, {rule}", {f"{liars} liars": accuracy(rule, "sign_flip", liars) for liars in range(2, 6)})
    figures = {"worst_vs_honest": round(min(each[RECOMMENDED] for each in found.values()) / found["none"]["mean"], 3)}
    if args.save:
        save("liars", where, lines, figures)
    print(json.dumps(figures))


if __name__ == "__main__":
    main()
