"""Expert parallelism on four hosts: `sharded -o experts=4` against `sharded` and FSDP2.

    python bench/experts.py [--quick] [--rounds N] [--rate RATE] [--save]

The model (peers/moe_task.py) is a float32 Qwen3-MoE with random weights, 4 layers and 64 experts, of which each token
uses 2. Gathering experts costs bytes per weight, and sending tokens costs bytes per activation. The sizes therefore
keep two proportions of Qwen3-30B-A3B, and were fixed before measuring:

                                                Qwen3-30B-A3B                 This model
    Expert weights of a layer                   128 x 3 x 2048 x 768          64 x 3 x 256 x 96
    Tokens x width x experts per token          6,144 x 2048 x 8              1,536 x 256 x 2
    Ratio of these two                          6                             6
    Other weights / all weights                 5%                            5%

Tokens are per worker and micro-batch. We assume 4,096 to 8,192 for a real job, which gives ratios of 9 to 4.5, and take
the middle. A step has one micro-batch. The routers are untrained, and there is no load-balancing loss.

Hosts are network namespaces with jumbo frames (weft.testing.hosts, which needs Linux and root). Their computing is
real, and shares this machine's cores. At the default of 1 Gbit/s, `sharded` needs 1.4 s to send a step's bytes, and
Weft's plan expects 0.9 s of computing on two cores. We estimate the same ratio for the real job on a fast cluster. A
GPU computes for 0.3 s at 400 TFLOP/s, and a host with eight links of 400 Gbit/s sends three times the 61 GB of weights
in 0.45 s. Here, sending also takes CPU time, so check the load. A slower --rate favors the entries that send less, and
is saved under its own name.

FSDP2 (peers/slow_link.py) is a plain PyTorch loop over Gloo, with the same weights and batches. It shards each layer,
and runs with and without reshard_after_forward. Each round starts every entry once, in a rotating order, and times it
from step 3 to step 8. A round takes several minutes on two cores, most of it for starting the processes.

Columns:
    step: Seconds per step, as the median and range over the rounds. The other columns are medians.
    sent: Bytes per step that the kernel counts at a host's interface, including headers, as the mean over the hosts.
    memory: The worst worker's peak during a step, above its usage before building the model. Only Weft measures this.
    plan: Weft's prediction of the column to its left.
    process: The peak resident memory of the largest process, including Python and its libraries.
    load: The share of this machine's cores that all hosts and their network use. Near 100%, they limit the result.
    loss: The validation loss after step 10. The exit status is 1 if the runs differ by more than 0.01%.

The last line is a JSON object. Its ratios are medians over the rounds, and compare with FSDP2's faster setting:
    bytes_vs_*, speedup_vs_*: The bytes of experts=4 / those of the baseline, and the inverse for the step time.
    no_reshard_*: The same with reshard=false, which then also applies to `sharded`.
    loss_difference: The largest relative difference between the losses of two runs.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from pathlib import Path
from subprocess import Popen
from typing import Any

from harness import PEERS, Sample, machine, ratio, rotated, save
from on_hosts import SILENCE_S, Say, peak_memories, read_peer, read_weft, start_torchrun, start_weft
from peers import moe_task
from scaling import POLL_S, time_steps
from scaling_limits import MTU

from weft.events import read_events
from weft.testing.hosts import Host, hosts, why_not

HOSTS = 4
RATE = "1gbit"
FIRST_STEP, TIMED_STEPS, FINAL_STEP = 3, 5, 10
#: The run is killed after its first validation pass.
SIZES = (f"--batch={HOSTS * moe_task.LOCAL_BATCH}", "--steps=10000", f"--eval-every={FINAL_STEP}")
LOSS_TOLERANCE = 1e-4

WEFT = {  # name -> options of `sharded`
    "sharded": "",
    "sharded, reshard=false": "-o reshard=false",
    "experts=4": "-o experts=4",
    "experts=4, reshard=false": "-o experts=4 -o reshard=false",
}
FSDP2 = {  # name -> reshard_after_forward. None is torch's default, which reshards all modules but the root.
    "FSDP2": None,
    "FSDP2, no reshard": False,
}
QUICK = ("experts=4", "FSDP2")

Results = dict[str, dict[str, Sample]]  # by entry and quantity


# -- measuring


def start(entry: str, members: Sequence[Host], folder: Path) -> list[Popen[bytes]]:
    if entry in FSDP2:
        settings = json.dumps({"blocks": "model.layers", "reshard_after_forward": FSDP2[entry]})
        command = [str(PEERS / "slow_link.py"), "moe_task:MoE", *SIZES, "--until-step=10000"]
        return list(start_torchrun(sys.executable, [*command, "--hook=fsdp2", "--settings", settings], members, folder))
    command = ["run", str(PEERS / "moe_task.py"), *SIZES, f"--workers={HOSTS}", "--save-every=0"]
    return list(start_weft([*command, "--pattern=sharded", *WEFT[entry].split()], members, folder))


def measure(entry: str, rate: str) -> dict[str, float]:
    """Run an entry once."""
    read = read_weft if entry in WEFT else read_peer
    with tempfile.TemporaryDirectory(prefix="weft-bench-") as name, hosts(HOSTS, rate, MTU) as members:
        folder = Path(name)
        launchers = start(entry, members, folder)
        result = time_steps(members, iter(launchers), folder, read, TIMED_STEPS, first_step=FIRST_STEP)
        if read(folder)[-1][0] >= FINAL_STEP:
            raise SystemExit(f"The timed steps of {entry} may include the validation pass. Use a slower --rate.")
        result["process"] = max(peak for _, peak in peak_memories(launchers))
        result["loss"] = wait_for_loss(folder, read)
        return result | (read_run(folder / "run") if entry in WEFT else {})


def wait_for_loss(folder: Path, read: Callable[[Path], list[Any]]) -> float:
    deadline = time.time() + SILENCE_S
    while time.time() < deadline:
        if losses := [loss for _, _, loss in read(folder) if loss is not None]:
            return losses[0]
        time.sleep(POLL_S)
    raise SystemExit(f"The run reported no validation loss:\n{(folder / 'err-0').read_text()[-5000:]}")


def read_run(run_dir: Path) -> dict[str, float]:
    """Return the memory that Weft has measured, and the predictions of its plan."""
    plan = json.loads((run_dir / "plan.json").read_text())
    events = read_events(run_dir / "events.jsonl")
    return {
        "memory": max(event.values["peak_bytes"] for event in events if event.kind == "memory"),
        "planned_memory": max(sum(member["memory"].values()) for member in plan["members"]),
        "planned_sent": sum(link["bytes_per_step"] for link in plan["links"]),
    }


def measure_rounds(entries: Sequence[str], rounds: int, rate: str) -> dict[str, dict[str, list[float]]]:
    samples: dict[str, dict[str, list[float]]] = {entry: defaultdict(list) for entry in entries}
    for number in range(rounds):
        for entry in rotated(entries, number):
            print(f"  round {number + 1}: measuring {entry}", flush=True)
            for key, value in measure(entry, rate).items():
                samples[entry][key].append(value)
    return samples


# -- reporting


def print_table(results: Results, say: Say) -> None:
    sizes = {"sent": "sent", "planned_sent": "plan", "memory": "memory", "planned_memory": "plan", "process": "process"}
    say(f"{'':<24}{'step':>24}{''.join(f'{title:>10}' for title in sizes.values())}  load      loss")
    for entry, result in results.items():
        step = result["step_s"].text(unit=" s")
        cells = "".join(f"{result[key].median / 1e6:7.1f} MB" if key in result else " " * 10 for key in sizes)
        say(f"{entry:<24}{step:>24}{cells} {result['load'].median:5.0%} {result['loss'].median:9.6f}")


def compare(results: Results, say: Say) -> dict[str, float]:
    """Report the ratios of the entries with experts=4 to their baselines."""
    fastest_peer = min((entry for entry in results if entry in FSDP2), key=lambda each: results[each]["step_s"].median)
    figures = {}
    for prefix, suffix in (("", ""), ("no_reshard_", ", reshard=false")):
        entry = f"experts=4{suffix}"
        for label, baseline in (("sharded", f"sharded{suffix}"), ("fsdp2", fastest_peer)):
            if entry not in results or baseline not in results:
                continue
            sent = ratio(results[entry]["sent"], results[baseline]["sent"])
            speedup = ratio(results[baseline]["step_s"], results[entry]["step_s"])
            say(f"{entry} against {baseline}: {sent.text(digits=3)} of the bytes, speedup {speedup.text()}")
            figures[f"{prefix}bytes_vs_{label}"] = round(sent.median, 3)
            figures[f"{prefix}speedup_vs_{label}"] = round(speedup.median, 3)
    return figures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="smoke test: one round of experts=4 and FSDP2")
    parser.add_argument("--rounds", type=int, default=3, help="number of runs of each entry")
    parser.add_argument("--rate", default=RATE, help=f"of each host's link (default {RATE})")
    parser.add_argument("--save", action="store_true", help="write bench/results/experts.json and .md")
    args = parser.parse_args()
    if args.rounds < 1:
        parser.error(f"--rounds must be at least 1, but is {args.rounds}.")
    if args.save and args.quick:
        parser.error("--save needs the whole benchmark. Leave out --quick.")
    if reason := why_not():
        raise SystemExit(f"experts cannot run here: {reason}.")
    where = machine()
    lines: list[str] = []

    def say(line: str) -> None:
        print(line, flush=True)
        lines.append(line)

    say(f"{where['cpu']}, {where['cores']} cores for {HOSTS} hosts, {args.rate} per host; median [least..greatest]")
    say(
        f"{moe_task.EXPERTS} experts, {moe_task.TOP_K} per token, "
        f"{moe_task.WEIGHTS_PER_ACTIVATION:g} expert weights per routed activation"
    )
    entries, rounds = (QUICK, 1) if args.quick else ([*WEFT, *FSDP2], args.rounds)
    samples = measure_rounds(entries, rounds, args.rate)
    results = {entry: {key: Sample(values) for key, values in each.items()} for entry, each in samples.items()}
    print_table(results, say)
    figures = compare(results, say)

    losses = [loss for each in samples.values() for loss in each["loss"]]
    figures["loss_difference"] = max(losses) / min(losses) - 1
    is_alike = all(loss / min(losses) - 1 <= LOSS_TOLERANCE for loss in losses)  # false for NaN too
    if not is_alike:
        say(f"The entries do not train alike. Their losses range from {min(losses):.6f} to {max(losses):.6f}.")
    if args.save:
        parts = [] if args.rate == RATE else [args.rate]
        save("experts", where, lines, {"ratios": figures, "samples": samples}, parts)
    print(json.dumps(figures))
    sys.exit(not is_alike)


if __name__ == "__main__":
    main()
