"""Shared benchmark utilities: summary statistics, baseline environments, machine details and result files."""

from __future__ import annotations

import datetime
import json
import math
import os
import platform
import re
import shlex
import shutil
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

import psutil

T = TypeVar("T")

RESULTS = Path(__file__).parent / "results"
PEERS = Path(__file__).parent / "peers"
FIGURES = Path(__file__).parent / "figures"
RUNS = Path(__file__).parents[1] / "runs"
CPU_TIMES_AT_START = psutil.cpu_times()


@dataclass(frozen=True)
class Sample:
    """Repeated measurements of one quantity."""

    values: Sequence[float]

    @property
    def median(self) -> float:
        return statistics.median(self.values)

    def text(self, scale: float = 1, unit: str = "", digits: int = 2) -> str:
        """Format the median, followed by the range in brackets."""
        low, high = min(self.values) * scale, max(self.values) * scale
        return f"{self.median * scale:.{digits}f}{unit} [{low:.{digits}f}..{high:.{digits}f}]"

    @property
    def geometric_mean(self) -> float:
        return statistics.geometric_mean(self.values)

    def interval(self) -> tuple[float, float]:
        """Return Student's 95% confidence interval of the geometric mean of two or more independent ratios."""
        from scipy.stats import t

        logs = [math.log(value) for value in self.values]
        margin = math.exp(t.ppf(0.975, len(logs) - 1) * statistics.stdev(logs) / math.sqrt(len(logs)))
        return self.geometric_mean / margin, self.geometric_mean * margin

    def ratio_text(self) -> str:
        """Format ratios as ``text`` does, followed by their geometric mean and its confidence interval."""
        if len(self.values) < 2:
            return self.text(digits=3)
        low, high = self.interval()
        return f"{self.text(digits=3)}, geometric mean {self.geometric_mean:.3f} (95% CI {low:.3f}..{high:.3f})"


class Cache:
    """Finished measurements in runs/BENCH, with one file per name, so that an interrupted benchmark can continue."""

    def __init__(self, bench: str, say: Callable[[str], None], fresh: bool, enabled: bool) -> None:
        self.folder = RUNS / bench
        self.say = say
        self.enabled = enabled
        if fresh:
            shutil.rmtree(self.folder, ignore_errors=True)

    def __call__(self, name: str, measure: Callable[[], Any]) -> Any:
        if not self.enabled:
            return measure()
        path = self.folder / f"{name.replace(' ', '_').replace(':', '')}.json"
        if path.exists():
            kept = json.loads(path.read_text())
            age_min = (time.time() - path.stat().st_mtime) / 60
            self.say(f"  kept {name}: {age_min:.0f} min old, commit {kept['commit']}")
            return kept["value"]
        print(f"  measuring {name}", flush=True)
        text = json.dumps({"commit": commit(), "value": measure()})
        self.folder.mkdir(parents=True, exist_ok=True)
        path.with_suffix(".part").write_text(text)
        path.with_suffix(".part").rename(path)
        return json.loads(text)["value"]


def rotated(items: Sequence[T], number: int) -> list[T]:
    """Return the order of ``items`` in round ``number``. Each item takes each position in turn."""
    first = number % len(items)
    return [*items[first:], *items[:first]]


def ratio(of: Sample, over: Sample) -> Sample:
    """Return the per-round ratios. Pairing by round cancels changes in the load of a shared machine."""
    return Sample([a / b for a, b in zip(of.values, over.values, strict=True)])


def torchrun(workers: int) -> list[str]:
    """Return the Python arguments that start ``workers`` processes with torchrun on the loopback interface."""
    return ["-m", "torch.distributed.run", "--standalone", "--local-addr", "127.0.0.1", f"--nproc-per-node={workers}"]


def python_path() -> str:
    """Return a PYTHONPATH with which a baseline can import Weft's tasks."""
    import weft

    return os.pathsep.join(filter(None, [str(Path(weft.__file__).parents[1]), os.environ.get("PYTHONPATH")]))


def run(command: Sequence[str], env: dict[str, str] | None = None, timeout_s: float = 600) -> str:
    """Run a command and return its standard output. If it fails, raise an error with the end of its output."""
    done = subprocess.run(
        command,
        env=os.environ | (env or {}),
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=timeout_s,
        check=False,
    )
    if done.returncode:
        said = (done.stderr or done.stdout)[-3000:]
        raise SystemExit(f"exit status {done.returncode} of: {' '.join(command)}\n{said}")
    return done.stdout


def peer_python() -> str:
    """Return the interpreter of the baselines' environment, creating it from bench/peers/requirements.txt if needed."""
    return _environment(PEERS / ".venv", PEERS / "requirements.txt")


def own_python(name: str) -> str:
    """Return the interpreter of a separate environment, from requirements-NAME.txt, for a conflicting baseline."""
    return _environment(PEERS / f".venv-{name}", PEERS / f"requirements-{name}.txt")


def _environment(place: Path, requirements: Path) -> str:
    wanted, ready = requirements.read_text(), place / ".ready"
    if not ready.exists() or ready.read_text() != wanted:
        run([sys.executable, "-m", "venv", "--clear", str(place)])
        python = str(place / "bin" / "python")
        run([python, "-m", "pip", "install", "--quiet", "-r", str(requirements)], timeout_s=1800)
        ready.write_text(wanted)
    return str(place / "bin" / "python")


def peer_extra(name: str, *pip_options: str) -> str | None:
    """Install requirements-NAME.txt into the baselines' environment. Return the end of pip's error output, or None."""
    wanted, ready = PEERS / f"requirements-{name}.txt", PEERS / ".venv" / f".ready-{name}"
    python = peer_python()
    if ready.exists() and ready.read_text() == wanted.read_text():
        return None
    command = [python, "-m", "pip", "install", "--quiet", *pip_options, "-r", str(wanted)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=1800, check=False)
    if done.returncode:
        return done.stderr.strip()[-500:]
    ready.write_text(wanted.read_text())
    return None


def commit() -> str:
    """Return the commit that is measured, with "-dirty" if the code differs from it."""
    root = Path(__file__).parents[1]
    if not (root / ".git").exists() or shutil.which("git") is None:
        return "unknown"
    git = ["git", "-C", str(root)]
    head = run([*git, "rev-parse", "--short=8", "HEAD"]).strip()
    changes = run([*git, "status", "--porcelain", "--", "src", "examples", "bench", ":!bench/results"])
    return f"{head}-dirty" if changes else head


def machine(device: str = "cpu") -> dict[str, Any]:
    """Describe this machine and its software. Its GPUs are listed only if the benchmark runs on them."""
    import torch

    gpus = range(torch.cuda.device_count() if device == "cuda" and torch.cuda.is_available() else 0)
    if device == "cuda" and not gpus:
        raise SystemExit("--device cuda needs a GPU, but torch sees none. Run `weft doctor` to find out why.")
    info = Path("/proc/cpuinfo")
    found = re.search(r"model name\s*:\s*(.+)", info.read_text()) if info.exists() else None
    return {
        "cpu": found.group(1).strip() if found else platform.processor() or platform.machine(),
        "cores": len(os.sched_getaffinity(0)),
        "memory_gib": round(os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 2**30),
        "load_before": round(os.getloadavg()[0], 2),
        "os": f"{platform.system()} {platform.release()}",
        "python": platform.python_version(),
        "torch": torch.__version__,
        "commit": commit(),
    } | ({"gpus": [torch.cuda.get_device_properties(k).name for k in gpus]} if gpus else {})


def stolen_percent() -> float:
    """Return the share of CPU time that the hypervisor has given to other machines since this benchmark started."""
    now = psutil.cpu_times()
    stolen_s = getattr(now, "steal", 0.0) - getattr(CPU_TIMES_AT_START, "steal", 0.0)
    total_s = sum(now) - sum(CPU_TIMES_AT_START)
    return round(100 * stolen_s / total_s, 1) if total_s else 0.0


def save(
    bench: str,
    where: dict[str, Any],
    lines: Sequence[str],
    figures: dict[str, Any],
    parts: Sequence[str] = (),
) -> Path:
    """Write the figures to bench/results/BENCH.json and the printed lines to BENCH.md, replacing earlier results.

    If only some ``parts`` of a benchmark were run, their names are appended to the file names. So is "cuda" for a
    run on GPUs, which therefore never replaces a CPU result.

    Returns:
        The path of the JSON file.
    """
    command = shlex.join(["python", f"bench/{bench}.py", *sys.argv[1:]])
    date = datetime.datetime.now(datetime.UTC).date().isoformat()
    stem = "-".join([bench, *parts, *["cuda"] * ("gpus" in where)])
    where = where | {"stolen_cpu_percent": stolen_percent()}
    RESULTS.mkdir(exist_ok=True)
    as_json, as_text = RESULTS / f"{stem}.json", RESULTS / f"{stem}.md"
    as_json.write_text(json.dumps({"date": date, "command": command, "machine": where, **figures}, indent=2) + "\n")
    facts = "\n".join(f"- {key}: {value}" for key, value in where.items())
    body = "\n".join(lines)
    as_text.write_text(f"# {bench}, {date}\n\n`{command}`\n\n{facts}\n\n```\n{body}\n```\n")
    print(f"wrote {as_json} and {as_text}")
    return as_json
