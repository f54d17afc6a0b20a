"""Single-host float32 all-reduce benchmark: Weft's shared memory against Gloo, Open MPI and DeepSpeed.

    python bench/allreduce.py [--quick] [--worlds 2 4] [--rounds N] [--save]

Sizes range from 1 KB to 100 MB, on 2 and 4 ranks. The ranks of all contenders stay alive and sleep between turns. Each
round measures every contender once, in rotating order. Calls reduce a reused buffer in place. Each batch of calls
starts with a barrier, is timed by its slowest rank, and is checked against the exact sums on every rank.

Each baseline is first tuned per size and then runs with its best setting. A missing baseline is reported as null.
    Gloo: torch.distributed.all_reduce, and direct calls to process groups with 1, 2 and 4 threads.
    MPI: Open MPI through mpi4py, with each named algorithm, 256 KB segments, coll/sm, and CMA on and off. Ranks are
        bound to cores if there are enough, and otherwise yield when idle.
    DeepSpeed: the CPU inference_all_reduce op, on 2 ranks only because it spins without yielding.

Weft's buffers are in the link's heap, as in training. "ordinary" uses regular tensors, and "tcp" uses the ring over
loopback. "copy" is the memory bandwidth limit: two processes each copy the same number of bytes without communicating.

The last line is a JSON object:
    vs_*: baseline time / Weft time (above 1, Weft is faster), as the median of per-round ratios.
    *_min: the minimum over all sizes.
    of_copy_limit_100MB: copy time / Weft time.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from harness import PEERS, Sample, machine, peer_extra, peer_python, ratio, save

import weft

MEMBER = str(PEERS / "allreduce_member.py")
WEFT_SOURCE = str(Path(weft.__file__).parents[1])
KB, MB = 1 << 10, 1 << 20
SIZES = {
    "1KB": KB,
    "4KB": 4 * KB,
    "16KB": 16 * KB,
    "64KB": 64 * KB,
    "256KB": 256 * KB,
    "1MB": MB,
    "4MB": 4 * MB,
    "25MB": 25 * MB,
    "100MB": 100 * MB,
}
QUICK = ("1KB", "25MB", "100MB")
DEADLINE_S = 120

DYNAMIC = ("--mca", "coll_tuned_use_dynamic_rules", "1", "--mca", "coll_tuned_allreduce_algorithm")
MPI_SETTINGS: dict[str, tuple[str, ...]] = {
    "default": (),
    "sm": ("--mca", "coll_sm_priority", "100"),
    "ring 256K": (*DYNAMIC, "5", "--mca", "coll_tuned_allreduce_algorithm_segmentsize", str(256 * KB)),
    "no CMA": ("--mca", "btl_vader_single_copy_mechanism", "none"),
    "recursive doubling": (*DYNAMIC, "3"),
    "ring": (*DYNAMIC, "4"),
    "rabenseifner": (*DYNAMIC, "6"),
}
QUICK_MPI = ("sm", "ring 256K")


class Group:
    """The processes of one contender, each controlled through a socket."""

    def __init__(self, command: Sequence[str], world: int, env: dict[str, str] | None = None) -> None:
        self.folder = tempfile.TemporaryDirectory(prefix="weft-bench-")
        place = f"{self.folder.name}/socket"
        self.process: subprocess.Popen[bytes] | None = None
        self.ends: list[Any] = []
        with socket.socket(socket.AF_UNIX) as listener, open(f"{self.folder.name}/said", "wb") as said:
            listener.bind(place)
            listener.listen(world)
            listener.settimeout(1)
            self.process = subprocess.Popen(
                [*command, "--socket", place, "--world", str(world), "--nbytes", str(max(SIZES.values()))],
                env=os.environ | {"OMP_NUM_THREADS": "1", "PYTHONPATH": WEFT_SOURCE} | (env or {}),
                stdin=subprocess.DEVNULL,
                stdout=said,
                stderr=said,
                start_new_session=True,
            )
            for _ in range(DEADLINE_S):
                try:
                    end = listener.accept()[0]
                except TimeoutError:
                    if self.process.poll() is None:
                        continue
                    break
                end.settimeout(DEADLINE_S)
                self.ends.append(end.makefile("rw"))
                end.close()
                if len(self.ends) == world:
                    break
        if len(self.ends) < world:
            raise self.failed(f"{len(self.ends)} of {world} ranks came")
        self.ways = self.read()[0]["ways"]

    def failed(self, why: str) -> GroupFailed:
        said = Path(self.folder.name, "said").read_text(errors="replace")[-1500:]
        self.close()
        return GroupFailed(f"{why}\n{said}")

    def read(self) -> list[dict[str, Any]]:
        answers = []
        for end in self.ends:
            line = end.readline()
            answers.append(json.loads(line) if line else {"error": "a rank is gone"})
        if errors := [answer["error"] for answer in answers if "error" in answer]:
            raise self.failed(errors[0])
        return answers

    def measure(self, way: str, nbytes: int, calls: int, batches: int) -> float:
        """Return the seconds per call: the median over batches of the slowest rank's time."""
        for end in self.ends:
            end.write(json.dumps({"way": way, "nbytes": nbytes, "calls": calls, "batches": batches}) + "\n")
            end.flush()
        by_rank = [answer["seconds"] for answer in self.read()]
        return statistics.median(max(batch) for batch in zip(*by_rank, strict=True))

    def close(self) -> None:
        """Close the sockets, which makes the ranks exit."""
        for end in self.ends:
            end.close()
        if self.process is not None:
            try:
                self.process.wait(10)
            except subprocess.TimeoutExpired:
                os.killpg(self.process.pid, signal.SIGKILL)
                self.process.wait()
        self.folder.cleanup()


class GroupFailed(Exception):
    pass


class Contender:
    """One column of the results, with its fastest group and setting for each size."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.best: dict[str, tuple[float, Group, str, str]] = {}  # size -> (seconds, group, way, setting)

    def offer(self, group: Group, way: str, setting: str, sizes: Sequence[str]) -> None:
        """Measure a setting, and keep it for the sizes at which it is the fastest so far."""
        for size in sizes:
            seconds = group.measure(way, SIZES[size], *effort(SIZES[size], tuning=True))
            if size not in self.best or seconds < self.best[size][0]:
                self.best[size] = (seconds, group, way, setting)

    def measure(self, size: str) -> float:
        _, group, way, _ = self.best[size]
        return group.measure(way, SIZES[size], *effort(SIZES[size]))

    @property
    def groups(self) -> list[Group]:
        return list({id(each[1]): each[1] for each in self.best.values()}.values())


def effort(nbytes: int, tuning: bool = False) -> tuple[int, int]:
    """Return (calls per batch, batches). Batches have at most 50 calls, so that repeated sums fit in float32."""
    calls, batches = next(e for most, e in EFFORT.items() if nbytes <= most)
    return (max(1, calls // 2), max(1, batches // 2)) if tuning else (calls, batches)


EFFORT = {64 * KB: (50, 5), MB: (20, 3), 4 * MB: (10, 3), 25 * MB: (4, 2), 100 * MB: (2, 2)}


# -- contenders


def free_port() -> int:
    with socket.socket() as sock:
        sock.bind(("127.0.0.1", 0))
        return sock.getsockname()[1]


def weft_group(world: int) -> Group:
    return Group([sys.executable, MEMBER, "weft"], world)


def peer_group(name: str, world: int) -> Group:
    """Start one process per rank from a single shell, so that they share an OS process group."""
    port = free_port()
    ranks = f'for r in $(seq 0 {world - 1}); do "$0" "$@" --rank $r & done; wait'
    env = {
        "PATH": f"{Path(peer_python()).parent}:{os.environ['PATH']}"
    }  # DeepSpeed needs the environment's ninja to build its op
    try:
        return Group(["bash", "-c", ranks, peer_python(), MEMBER, name, "--port", str(port)], world, env)
    finally:
        if name == "deepspeed":  # DeepSpeed leaks its shared memory files
            for left in Path("/dev/shm").glob(f"*weft-bench_{port}_*"):
                left.unlink()


def mpi_group(world: int, setting: Sequence[str]) -> Group:
    enough = world <= len(os.sched_getaffinity(0))
    command = ["mpirun", "-n", str(world), "--oversubscribe", "--bind-to", "core" if enough else "none"]
    command += ["--mca", "btl", "self,vader", *([] if enough else ["--mca", "mpi_yield_when_idle", "1"]), *setting]
    allowed = {"OMPI_ALLOW_RUN_AS_ROOT": "1", "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1"}
    return Group([*command, peer_python(), MEMBER, "mpi"], world, allowed)


def gather(world: int, sizes: Sequence[str], quick: bool, say: Callable[[str], None]) -> dict[str, Contender]:
    """Start and tune the available contenders, and return them by name."""
    contenders = {name: Contender(name) for name in ("weft", "ordinary", "tcp", "copy", "gloo", "mpi", "deepspeed")}
    ours = weft_group(world)
    for name, way in (("weft", "heap"), ("ordinary", "ordinary"), ("tcp", "tcp"), ("copy", "copy")):
        contenders[name].offer(ours, way, way, sizes)
    gloo = peer_group("gloo", world)
    for way in gloo.ways[:2] if quick else gloo.ways:
        contenders["gloo"].offer(gloo, way, way, sizes)
    if absent := "there is no mpirun" if shutil.which("mpirun") is None else peer_extra("mpi"):
        say(f"Open MPI does not take part, its figures are null: {absent}")
    else:
        for setting in QUICK_MPI if quick else MPI_SETTINGS:
            group = mpi_group(world, MPI_SETTINGS[setting])
            contenders["mpi"].offer(group, "mpi", setting, sizes)
            if group not in contenders["mpi"].groups:
                group.close()
    if world == 2:
        absent = "there is no g++" if shutil.which("g++") is None else peer_extra("deepspeed")
        try:
            if absent:
                raise GroupFailed(absent)
            contenders["deepspeed"].offer(peer_group("deepspeed", world), "deepspeed", "", sizes)
        except GroupFailed as error:
            say(f"DeepSpeed does not take part, its figures are null: {error}")
    for name in ("gloo", "mpi"):
        if contenders[name].best:
            chosen = ", ".join(f"{size} {contenders[name].best[size][3]}" for size in sizes)
            say(f"    best settings of {name}: {chosen}")
    return {name: contender for name, contender in contenders.items() if contender.best}


# -- benchmark


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="one round, three sizes, fewer settings (under a minute)")
    parser.add_argument("--worlds", nargs="+", type=int, choices=[2, 4], default=[2, 4], help="world sizes")
    parser.add_argument("--rounds", type=int, help="number of rounds (default 7; 1 with --quick)")
    parser.add_argument("--save", action="store_true", help="write bench/results")
    args = parser.parse_args()
    rounds = args.rounds or (1 if args.quick else 7)
    sizes = QUICK if args.quick else tuple(SIZES)
    where = machine()
    lines: list[str] = []

    def say(line: str) -> None:
        print(line, flush=True)
        lines.append(line)

    say(
        f"{where['cpu']}, {where['cores']} cores, torch {where['torch']}, {rounds} rounds; us, median [least..greatest]"
    )
    figures: dict[str, Any] = {}
    samples: dict[int, Any] = {}
    for world in args.worlds:
        say(f"{world} ranks")
        contenders = gather(world, sizes, args.quick, say)
        try:
            times = measure(list(contenders.values()), sizes, rounds)
        finally:
            for contender in contenders.values():
                for group in contender.groups:
                    group.close()
        samples[world] = {name: {size: each.values for size, each in of.items()} for name, of in times.items()}
        figures |= report(world, times, sizes, say)
    if args.save:
        found = {"ratios": figures, "seconds": samples}
        save("allreduce", where, lines, found)
    print(json.dumps(figures))


def measure(contenders: Sequence[Contender], sizes: Sequence[str], rounds: int) -> dict[str, dict[str, Sample]]:
    """Return the seconds per call by contender and size, with one value per round."""
    seconds: dict[str, dict[str, list[float]]] = {each.name: {size: [] for size in sizes} for each in contenders}
    for number in range(rounds):
        first = number % len(contenders)
        for size in sizes:
            for contender in (*contenders[first:], *contenders[:first]):
                seconds[contender.name][size].append(contender.measure(size))
    return {name: {size: Sample(values) for size, values in of.items()} for name, of in seconds.items()}


def report(
    world: int, times: dict[str, dict[str, Sample]], sizes: Sequence[str], say: Callable[[str], None]
) -> dict[str, Any]:
    ours = times["weft"]
    for size in sizes:
        gained = []
        for name, of in times.items():
            if name == "weft":
                continue
            gained.append(f"{name} {of[size].text(1e6, digits=1)}: {ratio(of[size], ours[size]).median:.2f}x")
        say(f"{size:>6}: weft {ours[size].text(1e6, digits=1)}; " + "; ".join(gained))

    def over(name: str, size: str, mine: dict[str, Sample] = ours) -> float | None:
        return round(ratio(times[name][size], mine[size]).median, 2) if name in times else None

    def least(name: str) -> float | None:
        return min(over(name, size) or 0 for size in sizes) if name in times else None

    prefix = "" if world == 2 else f"p{world}_"
    found: dict[str, Any] = {f"{prefix}vs_gloo_{size}": over("gloo", size) for size in ("1KB", "25MB", "100MB")}
    found |= {f"{prefix}vs_gloo_min": least("gloo"), f"{prefix}vs_mpi_min": least("mpi")}
    found[f"{prefix}of_copy_limit_100MB"] = over("copy", "100MB")
    if world == 2:
        found["vs_deepspeed_min"] = least("deepspeed")
    found[f"{prefix}tcp_vs_gloo"] = {size: over("gloo", size, times["tcp"]) for size in sizes}
    return found


if __name__ == "__main__":
    main()
