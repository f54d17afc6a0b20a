"""Plot of the growth results of ps.py: python draw_growth.py DATA.json PICTURE.svg"""

from __future__ import annotations

import json
import statistics
import sys
from pathlib import Path

import matplotlib as mpl

mpl.use("svg")
mpl.rcParams["svg.hashsalt"] = "weft"  # make the SVG reproducible
from matplotlib import pyplot as plt  # noqa: E402

COLOURS = ("#1f77b4", "#ff7f0e", "#2ca02c")
PANELS = {
    "25MB": ("pushed and pulled, GB/s", 2 * 25 * 2**20 / 1e9, "25 MB gradients"),
    "4KB": ("pushes and pulls per second", 1.0, "4 KB gradients"),
}


def main() -> None:
    data = json.loads(Path(sys.argv[1]).read_text())
    figure, panels = plt.subplots(1, len(data), figsize=(5 * len(data), 3.8), constrained_layout=True, squeeze=False)
    for axes, (size, found) in zip(panels[0], data.items(), strict=True):
        unit, scale, title = PANELS[size]
        servers = sorted({int(key.split()[0]) for key in found})
        for number, colour in zip(servers, COLOURS, strict=False):
            workers = sorted(int(key.split()[1]) for key in found if int(key.split()[0]) == number)
            rates = [statistics.median(found[f"{number} {w}"]) * scale for w in workers]
            axes.plot(workers, rates, "o-", color=colour, label=f"{number} server{'s' * (number > 1)}")
        axes.set(xlabel="workers", ylabel=unit, title=title, xscale="log")
        axes.set_xticks(workers, [str(w) for w in workers])
        axes.minorticks_off()
        axes.set_ylim(bottom=0)
        axes.grid(visible=True, color="#e5e5e5", linewidth=0.6)
        axes.spines[["top", "right"]].set_visible(False)
    panels[0][0].legend(frameon=False)
    figure.savefig(sys.argv[2], metadata={"Date": None})


if __name__ == "__main__":
    main()
