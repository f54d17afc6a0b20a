"""A published DP-SGD result: 86.0% on Fashion-MNIST at epsilon 3 and delta 1e-5 (Tramèr and Boneh 2021).

    python bench/dp_sgd.py [--quick] [--save]

One client trains the authors' end-to-end CNN with `privacy=example`, on one thread. The settings and the published
accuracy are those in github.com/ftramer/Handcrafted-DP, and docs/benchmarks.md lists the differences in method.

The result is the test accuracy after the last step of a single run. The noise is unseeded, so runs differ.

The last line is a JSON object with accuracy, published_accuracy, best_epoch_accuracy, epsilon, noise_multiplier,
sampling_rate, steps and published_noise_epsilon, which is what Weft's accountant charges for the authors' noise.
"""

from __future__ import annotations

import argparse
import json
import tempfile
from pathlib import Path

from harness import PEERS, machine, save

import weft
from weft.privacy.accounting import Mechanism
from weft.privacy.ledger import Ledger
from weft.storage.run_folder import LEDGER

EXAMPLES = 60_000
BATCH = 2048
EPOCHS = 40
STEPS_PER_EPOCH = EXAMPLES // BATCH  # the authors drop the incomplete batch
STEPS = EPOCHS * STEPS_PER_EPOCH
PRIVACY = weft.Privacy("example", epsilon=3, delta=1e-5, clip=0.1)
PUBLISHED_ACCURACY = 0.860
PUBLISHED_NOISE = Mechanism(rate=BATCH / EXAMPLES, noise_multiplier=2.15)


def train(steps: int, folder: Path) -> weft.Result:
    # A client's optimizer is reset in every round. With one step per round, the server's momentum equals SGD's.
    pattern = weft.Federated(
        clients=1,
        rounds=steps,
        local_steps=1,
        server=weft.Server(momentum=0.9),
        privacy=PRIVACY,
    )
    return weft.run(
        f"{PEERS / 'dp_sgd_task.py'}:TanhCNN",
        pattern,
        workers=1,
        threads=1,
        device="cpu",
        batch=BATCH,
        eval_every=min(steps, STEPS_PER_EPOCH),
        run_dir=folder,
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="smoke test: 10 steps")
    parser.add_argument("--save", action="store_true", help="write bench/results")
    args = parser.parse_args()
    where = machine()

    with tempfile.TemporaryDirectory(prefix="weft-bench-") as temporary:
        folder = Path(temporary)
        result = train(10 if args.quick else STEPS, folder)
        curve = [round(row["accuracy"], 4) for row in result.history() if "accuracy" in row]
        (noise,) = Ledger.open(folder / LEDGER).history("0")

    accuracy = result.metrics["accuracy"]
    best = max(curve)
    published_epsilon = PRIVACY.budget.spent({PUBLISHED_NOISE: STEPS})
    figures = {
        "accuracy": round(accuracy, 4),
        "published_accuracy": PUBLISHED_ACCURACY,
        "best_epoch_accuracy": best,
        "epsilon": round(result.epsilon, 3),
        "noise_multiplier": round(noise.noise_multiplier, 3),
        "sampling_rate": round(noise.rate, 5),
        "steps": result.steps,
        "published_noise_epsilon": round(published_epsilon, 3),
    }
    lines = [
        f"Fashion-MNIST, one run of {result.steps:,} DP-SGD steps in {result.seconds:.0f} s",
        f"    {'':18}{'Weft':>8}{'published':>12}",
        f"    {'test accuracy':18}{accuracy:8.2%}{PUBLISHED_ACCURACY:12.1%}",
        f"    {'noise multiplier':18}{noise.noise_multiplier:8.3f}{PUBLISHED_NOISE.noise_multiplier:12.2f}",
        f"    {'mean batch size':18}{noise.rate * EXAMPLES:8,.0f}{BATCH:12,}",
        f"    {'epsilon by PLD':18}{result.epsilon:8.3f}{published_epsilon:12.3f}",
        f"Weft's best epoch was number {curve.index(best) + 1} of {len(curve)}, with {best:.2%}.",
    ]
    print("\n".join(lines))
    if args.save:
        save("dp_sgd", where, lines, figures | {"accuracy_by_epoch": curve})
    print(json.dumps(figures))


if __name__ == "__main__":
    main()
