"""Time to allreduce's loss on a very slow link: Weft's local SGD, DDP with PowerSGD, and torchft's Streaming DiLoCo.

    python bench/slowlink.py [--quick] [--cases CASE ...] [--fresh] [--save]

Hosts are rate-limited network namespaces (weft.testing.hosts, which needs Linux and root). Each runs one
single-threaded worker of `codelm` under torchrun. Finished measurements are cached in runs/slowlink.

The target is the validation loss of `weft run codelm --workers N --steps 1000` on one host, with the same seed. All
contenders get the same, longer schedule, and stop at the first evaluation that reaches the target. The clock starts
with torchrun. In the case two, Weft also runs with the target's schedule, to compare its loss.

Cases:
    two: size=tiny on two hosts at 10 Mbit/s, with three seeds, against the fastest peer.
    peers: The same with one seed, and two settings of each peer.
    latency: The same with 50 ms added in each direction, for Weft only.
    four: size=tiny on four hosts at 10 Mbit/s.
    small: size=small on two hosts at 100 Mbit/s, with a target of 200 steps.

A contender is a name and its settings, such as "weft every=20 delay_steps=5 compress=int8" (options of localsgd),
"powersgd rank=2" or "torchft sync_every=20". bench/peers/README.md lists the peers' settings.

Figures, as means over the seeds, for the first Weft contender:
    seconds: Time to the target. It is omitted, like the speedup, if any seed misses the target.
    speedup: The fastest peer's seconds / Weft's. It is named speedup_at_least if that peer missed a target.
    compute_share: The part of all workers' step time spent computing, after their first report.
    step_vs_one_host: Wall time per step, including evaluations / that of the target's run.
    payload_ratio, kernel_ratio: allreduce's bytes per step / Weft's, as counted by Weft and by the kernel.
    kernel_ratio_with_startup: The same for the whole run, including the link measurement and the initial weights.
    loss_gap: Weft's final validation loss with the target's schedule / the target - 1.
"""

from __future__ import annotations

import argparse
import json
import math
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from functools import partial
from pathlib import Path
from statistics import mean
from typing import Any, NamedTuple

from harness import Cache, machine, own_python, rotated, run, save
from latency import add_latency, round_trip_s
from slowlink_runner import (
    SOURCE,
    Say,
    Setup,
    Timed,
    follow,
    peer_command,
    read_weft,
    start_torchrun,
    start_weft,
    weft_command,
)

from weft.events import read_events
from weft.testing.hosts import hosts, why_not

TARGET_STEPS = 1000
SCHEDULE_FACTOR = 1.2  # the contenders' schedule, relative to the target's
SMALL_STEPS = 200
EVALUATIONS = 10  # within the target's steps
QUICK_STEPS = 50
BATCH = 16  # codelm's default
POLL_S = 0.5  # reading the logs more often would take CPU time from the workers
ALLREDUCE = "weft-allreduce"
ALLREDUCE_STEPS = 12  # enough to count its bytes per step
TORCHFT = "torchft sync_every={} fragments=2 delay={} alpha=0.5 lr=1.0 momentum=0.9"
WEFT = "weft every=auto"
CONTENDERS = {"weft": WEFT, "powersgd": "powersgd rank=12", "torchft": TORCHFT.format(40, 10)}


class Case(NamedTuple):
    world: int = 2
    rate: str | None = "10mbit"
    size: str = "tiny"
    latency_s: float = 0.0  # in each direction
    seeds: tuple[int, ...] = (0,)
    contenders: tuple[str, ...] = (WEFT, CONTENDERS["torchft"])

    @property
    def setup(self) -> Setup:
        return Setup(self.world, size=self.size, share=BATCH // self.world)


CASES = {
    "two": Case(seeds=(0, 1, 2)),
    "peers": Case(contenders=(*CONTENDERS.values(), TORCHFT.format(20, 9), "powersgd rank=4")),
    "latency": Case(latency_s=0.05, contenders=(WEFT,)),
    "four": Case(world=4, contenders=(WEFT, TORCHFT.format(20, 5))),
    "small": Case(rate="100mbit", size="small", contenders=(WEFT, TORCHFT.format(6, 1), "powersgd rank=12")),
}


@dataclass
class Result(Timed):
    """A timed run, with the link's round-trip time and, for Weft, a summary of its run folder."""

    round_trip_s: float = 0.0
    compute_share: float = 0.0
    payload_per_step: float = 0.0  # bytes from each worker
    choices: dict[str, str] = field(default_factory=dict)

    @property
    def losses(self) -> dict[int, float]:
        return {step: loss for step, _, loss in self.marks if loss is not None}

    @property
    def mean_step_s(self) -> float:
        """The mean wall time per step after the first report. A median would hide the rounds."""
        first_step, first_s, _ = self.marks[0]
        last_step, last_s, _ = self.marks[-1]
        return (last_s - first_s) / max(1, last_step - first_step)


# -- command line


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="smoke test: one short race")
    parser.add_argument("--fresh", action="store_true", help="discard the measurements cached in runs/slowlink")
    parser.add_argument("--save", action="store_true", help="write bench/results")
    parser.add_argument("--cases", nargs="+", choices=CASES, help="default: all, or two with --quick")
    parser.add_argument(
        "--contenders", nargs="+", type=parse_contender, help="a name alone selects its default settings"
    )
    parser.add_argument("--seeds", nargs="+", type=int, help="default: those of each case")
    parser.add_argument("--target-steps", type=int, help=f"default: {TARGET_STEPS}, or {QUICK_STEPS} with --quick")
    parser.add_argument("--small-steps", type=int, help="--target-steps for the case small")
    parser.add_argument("--schedule-factor", type=float, help=f"schedule / target steps (default: {SCHEDULE_FACTOR})")
    parser.add_argument("--eval-every", type=int, help=f"default: the target's steps / {EVALUATIONS}")
    parser.add_argument("--tune", action="store_true", help="print whole loss curves and bytes, on an unlimited link")
    args = parser.parse_args()
    for name in ("target_steps", "small_steps", "schedule_factor", "eval_every"):
        value = getattr(args, name)
        if value is not None and value <= 0:
            parser.error(f"--{name.replace('_', '-')} {value} is invalid. Use a positive number.")
    return args


def parse_contender(text: str) -> str:
    name, _, settings = text.partition(" ")
    if name not in CONTENDERS or not all("=" in setting for setting in settings.split()):
        raise argparse.ArgumentTypeError(f"{text!r} is invalid. Use one of {', '.join(CONTENDERS)}, then KEY=VALUE ...")
    return CONTENDERS.get(text, text)


def peer_settings(settings: Sequence[str]) -> dict[str, Any]:
    parsed = {}
    for setting in settings:
        key, _, value = setting.partition("=")
        try:
            parsed[key] = json.loads(value.lower())
        except json.JSONDecodeError:
            parsed[key] = value
    return parsed


# -- measuring


def summarize_run(run_dir: Path) -> dict[str, Any]:
    """Return the fields of ``Result`` that come from Weft's run folder."""
    ticks = [event.values for event in read_events(run_dir / "events.jsonl") if event.kind == "ticks"]
    steps = sum(tick["last"] - tick["first"] + 1 for tick in ticks)
    payload = sum(tick["bytes_sent"] for tick in ticks)
    steady = [tick for tick in ticks if tick["first"] > 1] or ticks
    total_s = sum(tick["compute_s"] + tick["exchange_s"] + tick["wait_s"] + tick["data_s"] for tick in steady)
    return {
        "compute_share": sum(tick["compute_s"] for tick in steady) / total_s,
        "payload_per_step": payload / steps,
        "choices": json.loads((run_dir / "plan.json").read_text())["choices"],
    }


@dataclass
class Trial:
    """The runs of one case and seed. ``kept`` caches each under a name that contains all of its settings."""

    case: Case
    seed: int
    eval_every: int
    kept: Cache

    def on_one_host(self, steps: int) -> Result:
        return Result(**self.kept(f"{self._name(steps)} target", partial(self._run_on_one_host, steps)))

    def on_hosts(self, side: str, steps: int, target: float = -math.inf) -> Result:
        name = f"{self._name(steps)} {self.case.rate or 'unlimited'} {self.case.latency_s:g}s until={target:.5f} {side}"
        return Result(**self.kept(name, partial(self._run_on_hosts, side, steps, target)))

    def _name(self, steps: int) -> str:
        return f"streaming {self.case.size} {self.case.world} seed={self.seed} steps={steps} eval={self.eval_every}"

    def _run_on_one_host(self, steps: int) -> dict[str, Any]:
        with tempfile.TemporaryDirectory(prefix="weft-bench-") as temporary:
            run_dir = Path(temporary) / "run"
            command = weft_command(None, self.case.setup, steps, self.eval_every, self.seed)
            command += [
                "--pattern",
                "allreduce",
                "--workers",
                str(self.case.world),
                "--run-dir",
                str(run_dir),
                "--json",
            ]
            run(
                [sys.executable, "-m", "weft", *command], {"PYTHONPATH": SOURCE, "OMP_NUM_THREADS": "1"}, timeout_s=3600
            )
            return asdict(Timed(ALLREDUCE, self.case.world, read_weft(run_dir.parent))) | summarize_run(run_dir)

    def _command(self, side: str, steps: int) -> list[str]:
        name, *settings = side.split()
        if name == ALLREDUCE:
            return [*weft_command("none", self.case.setup, steps, steps, self.seed), "--pattern", "allreduce"]
        if name == "weft":
            command = [*weft_command(None, self.case.setup, steps, self.eval_every, self.seed), "--pattern", "localsgd"]
            for setting in settings:
                command += ["-o", setting]
            return command
        parsed = peer_settings(settings)
        if name == "powersgd":
            parsed.setdefault("init_sync", False)  # the ranks have the same seed
        command = peer_command(name, self.case.setup, steps, steps, self.eval_every, self.seed)
        return [*command, "--settings", json.dumps(parsed)]

    def _run_on_hosts(self, side: str, steps: int, target: float) -> dict[str, Any]:
        case = self.case
        is_weft = side.startswith("weft")
        start = start_weft if is_weft else partial(start_torchrun, own_python("torchft"))
        with tempfile.TemporaryDirectory(prefix="weft-bench-") as temporary, hosts(case.world, case.rate) as members:
            folder = Path(temporary)
            if case.latency_s:
                add_latency(members, case.latency_s)
            round_trip = round_trip_s(members[0], members[1])
            if round_trip < 2 * case.latency_s:
                raise SystemExit(f"A round trip took only {round_trip:.4f} s, so packets bypass the relay.")
            launch = start(self._command(side, steps), members, folder)
            poll_s = POLL_S if steps >= 100 else 0.02  # short runs need precise byte counts
            timed = follow(side, members, launch, folder, steps, target, poll_s)
            if timed.failed:
                raise SystemExit(f"{side} on {case.world} hosts failed: {timed.failed}")
            summary = summarize_run(folder / "run") if is_weft else {}
        return asdict(timed) | summary | {"round_trip_s": round_trip}


# -- reporting


class Finish(NamedTuple):
    """The time to the target. If the target was not reached, it is the length of the run, a lower bound."""

    seconds: float
    reached: bool

    @classmethod
    def of(cls, result: Timed, target: float) -> Finish:
        seconds = result.seconds_to(target)
        return cls(result.marks[-1][1], False) if seconds is None else cls(seconds, True)

    @classmethod
    def average(cls, finishes: Sequence[Finish]) -> Finish:
        return cls(mean(each.seconds for each in finishes), all(each.reached for each in finishes))

    def __str__(self) -> str:
        return f"{self.seconds:.1f} s" if self.reached else f"target missed, over {self.seconds:.1f} s"


def time_figures(ours: Finish, peers: Sequence[Finish]) -> dict[str, float]:
    if not ours.reached:
        return {}
    figures = {"seconds": ours.seconds}
    if peers:
        best = min(peers)
        figures["speedup" if best.reached else "speedup_at_least"] = best.seconds / ours.seconds
    return figures


def describe(result: Result) -> str:
    step = max(result.losses)
    text = (
        f"loss {result.losses[step]:.4f} at step {step}, first report after {result.marks[0][1]:.1f} s, "
        f"{1e3 * result.mean_step_s:.1f} ms and {result.bytes_per_step / 1e3:.1f} kB per step, "
        f"round trip {1e3 * result.round_trip_s:.1f} ms"
    )
    return "\n      ".join([text, *(f"{key}: {choice}" for key, choice in result.choices.items())])


def compare_with_allreduce(result: Result, one_host: Result, allreduce: Result, steps: int) -> dict[str, float]:
    """Compare a run of ``steps`` steps with the target's run, and with a short allreduce run on the same link."""
    allreduce_total = allreduce.sent_before + allreduce.bytes_per_step * (steps - allreduce.counted_from)
    return {
        "compute_share": result.compute_share,
        "step_vs_one_host": result.mean_step_s / one_host.mean_step_s,
        "payload_ratio": allreduce.payload_per_step / result.payload_per_step,
        "kernel_ratio": allreduce.bytes_per_step / result.bytes_per_step if result.sent else math.nan,
        "kernel_ratio_with_startup": allreduce_total / (result.sent_before + result.sent),
    }


def race(trials: Sequence[Trial], sides: Sequence[str], steps: int, schedule: int, say: Say) -> dict[str, float]:
    """Run all contenders for each seed in turn, and return the figures of the first Weft contender."""
    finishes: dict[str, list[Finish]] = {side: [] for side in sides}
    comparisons: dict[str, list[dict[str, float]]] = {side: [] for side in sides if side.startswith("weft")}
    if comparisons:
        allreduce = trials[0].on_hosts(ALLREDUCE, ALLREDUCE_STEPS)
        say(f"  allreduce on this link: {describe(allreduce)}")
    for trial in trials:
        one_host = trial.on_one_host(steps)
        target = one_host.losses[steps]
        say(
            f"  seed {trial.seed}: target {target:.4f}, {1e3 * one_host.mean_step_s:.1f} ms per step and compute share {one_host.compute_share:.1%} on one host"
        )
        for side in rotated(sides, trial.seed):
            has_equal_schedule = side in comparisons and schedule == steps
            result = trial.on_hosts(side, schedule, -math.inf if has_equal_schedule else target)
            finishes[side].append(Finish.of(result, target))
            say(f"    {side}: {finishes[side][-1]}, {describe(result)}")
            if side not in comparisons:
                continue
            if not has_equal_schedule and trial.case == CASES["two"]:
                result = trial.on_hosts(side, steps)
                has_equal_schedule = True
                say(f"    {side}, schedule of {steps} steps: {describe(result)}")
            comparisons[side].append(compare_with_allreduce(result, one_host, allreduce, max(result.losses)))
            if has_equal_schedule:
                comparisons[side][-1]["loss_gap"] = result.losses[steps] / target - 1

    means = {side: Finish.average(finishes[side]) for side in sides}
    peers = [means[side] for side in sides if side not in comparisons]
    figures = {}
    for side, rows in comparisons.items():
        figures[side] = time_figures(means[side], peers) | {key: mean(row[key] for row in rows) for key in rows[0]}
    for side in sides:
        details = [f"{key} {value:.4g}" for key, value in figures.get(side, {}).items() if key != "seconds"]
        say(", ".join([f"  mean of {side}: {means[side]}", *details]))
    return next(iter(figures.values()), {})


def tune(trials: Sequence[Trial], sides: Sequence[str], schedule: int, say: Say) -> None:
    for trial in trials:
        for side in sides:
            result = trial.on_hosts(side, schedule)
            curve = ", ".join(f"{step}: {loss:.4f}" for step, loss in result.losses.items())
            say(f"  seed {trial.seed}, {side}: {result.bytes_per_step / 1e3:.1f} kB per step, losses {curve}")


def report(args: argparse.Namespace, kept: Cache, say: Say) -> dict[str, float]:
    figures = {}
    for name in args.cases or (["two"] if args.quick else CASES):
        case = CASES[name]
        if args.tune:
            case = case._replace(rate=None, latency_s=0.0)
        steps = args.target_steps or (QUICK_STEPS if args.quick else TARGET_STEPS)
        if name == "small":
            steps = args.small_steps or min(steps, SMALL_STEPS)
        schedule = round(steps * (args.schedule_factor or SCHEDULE_FACTOR))
        seeds = args.seeds or (case.seeds[:1] if args.quick else case.seeds)
        trials = [Trial(case, seed, args.eval_every or max(1, steps // EVALUATIONS), kept) for seed in seeds]
        sides = args.contenders or case.contenders
        say(
            f"streaming, {name}: size={case.size}, {case.world} hosts at {case.rate or 'full speed'}, "
            f"{1e3 * case.latency_s:g} ms added each way, target of {steps} steps, schedule of {schedule}"
        )
        if args.tune:
            tune(trials, sides, schedule, say)
            continue
        for key, value in race(trials, sides, steps, schedule, say).items():
            figures[f"streaming_{name}_{key}"] = round(value, 4)
    return figures


def main() -> None:
    args = parse_arguments()
    if reason := why_not():
        raise SystemExit(f"slowlink cannot run here: {reason}.")
    where = machine()
    lines: list[str] = []

    def say(line: str) -> None:
        print(line, flush=True)
        lines.append(line)

    say(f"{where['cpu']}, {where['cores']} cores for all hosts, torch {where['torch']}")
    figures = report(args, Cache("slowlink", say, fresh=args.fresh, enabled=not args.quick), say)
    if args.save:
        for path in save("slowlink", where, lines, {"ratios": figures}, " ".join(["python", *sys.argv])):
            print(f"wrote {path}")
    print(json.dumps(figures))


if __name__ == "__main__":
    main()
