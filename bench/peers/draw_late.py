"""Plot of the results of late.py: python draw_late.py DATA.json PICTURE.svg"""

from __future__ import annotations

import json
import sys
from pathlib import Path

import matplotlib as mpl

mpl.use("svg")
mpl.rcParams["svg.hashsalt"] = "weft"  # make the SVG reproducible
from matplotlib import pyplot as plt  # noqa: E402

COLOURS = {"none": "#d62728", "rate": "#ff7f0e", "dc": "#1f77b4", "ahead": "#2ca02c", "auto": "#9467bd"}
CORRECTIONS = {"none": "uncorrected", "dc": "correction=dc", "ahead": "rate, ahead=0.75, patience=1, start=100"}
STYLES = {"staleness4": "-", "async": "--"}
BOUNDS = {"staleness4": "staleness=4", "async": "staleness=none"}
UNCORRECTED = ("staleness4_none", "async_none")
UNITS = {"accuracy": "validation accuracy", "loss": "validation loss, nats per byte"}


def main() -> None:
    data = json.loads(Path(sys.argv[1]).read_text())
    figure, panels = plt.subplots(
        1, len(data["curves"]), figsize=(5.5 * len(data["curves"]), 5.2), constrained_layout=True, squeeze=False
    )
    for axes, (task, curves) in zip(panels[0], data["curves"].items(), strict=True):
        # An uncorrected run may be saved without a median curve.
        runs = data.get("runs", {})
        single = {arm: run["curve"] for arm in UNCORRECTED if (run := runs.get(f"{task} {arm} 0"))}
        for arm, curve in (single | curves).items():
            bound, _, correction = arm.partition("_")
            colour, style = COLOURS.get(correction, "#222222"), STYLES.get(bound, "-")
            label = f"{BOUNDS[bound]}, {CORRECTIONS.get(correction, correction)}" if correction else arm
            if arm not in curves:
                label += " (one seed)"
            axes.plot(*zip(*curve, strict=True), style, color=colour, label=label, linewidth=1.6)
        axes.set(xlabel="step", ylabel=UNITS[data["metrics"][task]], title=task)
        axes.grid(visible=True, color="#e5e5e5", linewidth=0.6)
        axes.spines[["top", "right"]].set_visible(False)
        axes.legend(frameon=False, fontsize=9, loc="upper center", bbox_to_anchor=(0.5, -0.15))
    figure.savefig(sys.argv[2], metadata={"Date": None})


if __name__ == "__main__":
    main()
