"""Plot of the results of privacy.py: python draw_privacy.py DATA.json PICTURE.svg"""

from __future__ import annotations

import json
import sys
from pathlib import Path
from statistics import fmean

import matplotlib as mpl

mpl.use("svg")
mpl.rcParams["svg.hashsalt"] = "weft"  # make the SVG reproducible
from matplotlib import pyplot as plt  # noqa: E402

CURVES = {
    "example": ("federated, privacy=example", "#1f77b4"),
    "alone": ("each hospital alone, privacy=example", "#ff7f0e"),
    "client": ("federated, privacy=client", "#d62728"),
}
BASELINES = {"pooled": ("pooled, no privacy", "--"), "alone": ("each hospital alone, no privacy", ":")}


def main() -> None:
    data = json.loads(Path(sys.argv[1]).read_text())
    figure, panels = plt.subplots(1, 2, figsize=(10, 4.2), constrained_layout=True)
    for axes, title, arms in zip(panels, ("hospitals", "without privacy=client"), (CURVES, ("example", "alone"))):
        for arm in arms:
            (label, color), curve = CURVES[arm], data["curves"][arm]
            epsilons = [*map(float, curve)]
            axes.plot(epsilons, [*map(fmean, curve.values())], "o-", color=color, label=label, linewidth=1.6)
        for arm, (label, style) in BASELINES.items():
            axes.axhline(fmean(data["baselines"][arm]), linestyle=style, color="#222222", label=label, linewidth=1.2)
        axes.set(xscale="log", xlabel="epsilon (smaller is more private)", ylabel="validation accuracy", title=title)
        axes.set_xticks(epsilons, list(curve))
        axes.minorticks_off()
        axes.grid(visible=True, color="#e5e5e5", linewidth=0.6)
        axes.spines[["top", "right"]].set_visible(False)
    lines, labels = panels[0].get_legend_handles_labels()
    figure.legend(lines, labels, loc="outside lower center", ncols=3, frameon=False, fontsize=9)
    figure.savefig(sys.argv[2], metadata={"Date": None})


if __name__ == "__main__":
    main()
