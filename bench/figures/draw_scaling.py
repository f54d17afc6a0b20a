"""Plot of the results of scaling.py: python draw_scaling.py DATA.json PICTURE.svg"""

from __future__ import annotations

import json
import sys
from pathlib import Path

import matplotlib as mpl

mpl.use("svg")
mpl.rcParams["svg.hashsalt"] = "weft"  # make the SVG reproducible
from matplotlib import pyplot as plt  # noqa: E402

PEERS = ("DDP", "FSDP2")
PANELS = {
    "Data parallelism": ("allreduce", "allreduce, int8", "DDP"),
    "Model parallelism": ("pipeline", "sharded", "FSDP2", "tensor"),
    "Other patterns": ("localsgd", "gossip", "ps"),
}


def main() -> None:
    data = json.loads(Path(sys.argv[1]).read_text())
    one_worker_s = data["one_worker_s"]
    hosts = [1, *map(int, data["hosts"])]
    figure, panels = plt.subplots(1, len(PANELS), figsize=(11, 4), constrained_layout=True, sharey=True)
    for axes, (title, names) in zip(panels, PANELS.items(), strict=True):
        for name in names:
            rows = [results[name] for results in data["hosts"].values()]
            speedups = [1, *(row["speedup"] for row in rows)]
            if name in PEERS:
                axes.plot(hosts, speedups, "s-", color="#7f7f7f", label=name)
                continue
            (line,) = axes.plot(hosts, speedups, "o-", label=name)
            axes.plot(hosts, [1, *(one_worker_s / row["limit_s"] for row in rows)], ":", color=line.get_color())
        axes.set(xlabel="hosts", title=title, xticks=hosts)
        axes.grid(visible=True, color="#e5e5e5", linewidth=0.6)
        axes.spines[["top", "right"]].set_visible(False)
        axes.legend(frameon=False, loc="upper left")
    panels[0].set(ylabel="speedup over one worker", ylim=(0, None))
    figure.suptitle("The computing is simulated, and the traffic is real. Dotted lines are the limits.", fontsize=10)
    figure.savefig(sys.argv[2], metadata={"Date": None})


if __name__ == "__main__":
    main()
