"""Tumor classification at five hospitals, comparing single-site, federated and pooled training.

    python examples/hospitals.py [--deals 10]

Each of the --deals random splits uses different validation records. The script prints the mean and spread over splits.
"""

from __future__ import annotations

import argparse
import statistics
import tempfile
from pathlib import Path

import weft
from weft.tasks.hospitals import NUM_SITES, Hospitals

METRICS = ("loss", "auc", "sensitivity")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--deals", type=int, default=10, help="how often the records are dealt anew")
    deals = parser.parse_args().deals
    found: dict[str, list[dict[str, float]]] = {}
    with weft.warm(), tempfile.TemporaryDirectory() as folder:

        def train(name: str, task: Hospitals, pattern: str | weft.Federated = "allreduce") -> dict[str, float]:
            run_dir = Path(folder) / f"{name}-{task.deal}"
            result = weft.run(task, pattern, run_dir=run_dir)
            metrics = {"loss": result.loss, **result.metrics}
            found.setdefault(name, []).append(metrics)
            return metrics

        for deal in range(deals):
            for site in range(NUM_SITES):
                alone = train(f"hospital {site} alone", Hospitals(site=site, deal=deal))
                found.setdefault("a hospital alone, on average", []).append(alone)
            federated = train("federated", Hospitals(deal=deal), weft.Federated(personal=weft.Personal("ditto")))
            own = {name.removeprefix("personal_"): x for name, x in federated.items() if name.startswith("personal_")}
            found.setdefault("federated, each with its own model", []).append(own)
            train("all records in one place", Hospitals(deal=deal))
            print(f"{deal + 1} of {deals} deals", flush=True)

    print(f"\n{'':36}{'log loss':>16}{'AUC':>16}{'sensitivity':>16}")
    for name, results in found.items():
        columns = ([each[metric] for each in results] for metric in METRICS)
        texts = (f"{statistics.fmean(xs):.4f} ({statistics.pstdev(xs):.4f})" for xs in columns)
        print(f"{name:36}" + "".join(f"{text:>16}" for text in texts))


if __name__ == "__main__":
    main()
