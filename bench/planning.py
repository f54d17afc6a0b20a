"""`weft explain --hardware` against runs on simulated GPUs, and against published measurements.

    python bench/planning.py [--quick] [--save] [PART ...]

The parts are:
    simulated: Plans three architectures for four GPUs of three sizes, runs each printed command with --restarts 0 on
        simulated GPUs of that size, and compares the plan with the peak of the workers' tensors.
    published: Plans the settings of eight published measurements. They were chosen for their complete settings, before
        the first plan was made, and no constant was fitted to them. peers/published_tasks.py has the model.
    large: Times the answer for three large models on 8 and 64 GPUs, under a limit of 2.5 GB for each process.

The last line is a JSON object with the largest relative errors, and with the longest time for an answer.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

from harness import PEERS, machine, save

import weft

sys.path.insert(0, str(Path(__file__).parents[1]))  # the simulator is part of the tests

from tests.support import planned_runs
from tests.support.planned_runs import limit_memory

Say = Callable[[str], None]
GIB = 2**30
LARGE = ("Llama8B", "Qwen30B", "GptOss120B")

LLAMA2_7B = {"width": 4096, "layers": 32, "hidden": 11008, "vocabulary": 32000}
LLAMA2_13B = {"width": 5120, "layers": 40, "hidden": 13824, "vocabulary": 32000}
LLAMA3 = {"vocabulary": 128256, "key_heads": 8}
LLAMA3_3B = {**LLAMA3, "width": 3072, "layers": 28, "hidden": 8192, "is_tied": True}
LLAMA3_8B = {**LLAMA3, "width": 4096, "layers": 32, "hidden": 14336}
LLAMA3_15B = {**LLAMA3, "width": 5120, "layers": 40, "hidden": 17920}
LLAMA3_70B = {**LLAMA3, "width": 8192, "layers": 80, "hidden": 28672}
MPT_7B = {"width": 4096, "layers": 32, "hidden": 16384, "vocabulary": 50368, "is_llama": False, "is_tied": True}
MIXED = {"autocast": "bf16"}
PURE = {"is_pure_bf16": True}


class Measurement(NamedTuple):
    """A published measurement. docs/benchmarks.md links to its source, and lists what that leaves open."""

    name: str
    hardware: str
    network: str | None
    task_options: dict[str, Any]
    batch: int
    pattern_options: dict[str, Any]
    gpu_bytes: float | None = None
    tokens_per_s: float | None = None  # of one GPU


PUBLISHED = [
    Measurement(
        "torchtitan, Llama-2-7B",
        "8xH100:memory=102GB:bandwidth=2400GB/s:tflops=912",
        None,
        {**LLAMA2_7B, "length": 2048, "keeps_logits": True},
        64,
        {**MIXED, "recompute": True},
        gpu_bytes=0.2392 * 95.0396 * GIB,
        tokens_per_s=6200,  # the middle of 6,100-6,300
    ),
    Measurement(
        "torchtitan, Llama-2-13B",
        "8x8xA100",
        "400gbit",
        {**LLAMA2_13B, "length": 4096, "keeps_logits": True, "has_fused_norm": True},
        128,
        MIXED,
        tokens_per_s=2162,
    ),
    Measurement(
        "torchtitan, Llama-3-8B",
        "8x8xA100",
        "400gbit",
        {**LLAMA3_8B, "length": 8192, "keeps_logits": True, "has_fused_norm": True},
        64,
        {**MIXED, "recompute": 0.5},
        tokens_per_s=2904,
    ),
    Measurement(
        "torchtune, Llama-3.2-3B",
        "1xA100",
        None,
        {**LLAMA3_3B, **PURE, "length": 4096},
        2,
        {},
        gpu_bytes=60.0 * GIB,
        tokens_per_s=7075,
    ),
    Measurement(
        "torchtune, Llama-3.1-70B, LoRA",
        "8xA100",
        None,
        {**LLAMA3_70B, **PURE, "length": 2048, "lora_rank": 16, "loss_chunks": 8, "has_fused_adam": True},
        16,
        {"recompute": True},
        gpu_bytes=27.6 * GIB,
    ),
    Measurement(
        "KempnerForge, 15B",
        "2x4xH200",
        "1600gbit",
        {**LLAMA3_15B, **PURE, "length": 4096, "upcasts_logits": False, "has_fused_adam": True},
        128,
        {"recompute": True, "accumulate": 4},
        gpu_bytes=88.5 * GIB,
        tokens_per_s=35405 / 8,
    ),
    Measurement(
        "fms-fsdp, Llama-2-7B",
        "16x8xA100",
        "400gbit",
        {**LLAMA2_7B, "length": 4096, "upcasts_logits": False},
        256,
        {**MIXED, "replicas": 16},
        tokens_per_s=3700,
    ),
    Measurement(
        "LLM Foundry, MPT-7B",
        "8xH100",
        None,
        {**MPT_7B, "length": 2048, "has_fused_norm": True, "upcasts_logits": False},
        48,
        MIXED,
        tokens_per_s=10643,
    ),
]


def compared(planned: float, measured: float | None, unit: float) -> str:
    if measured is None:
        return f"{planned / unit:>9.1f}{'':>17}"
    return f"{planned / unit:>9.1f}{measured / unit:>9.1f}{planned / measured - 1:>+8.0%}"


def simulated(say: Say, is_quick: bool) -> dict[str, float]:
    say(f"{'model':<8}{'GPU MB':>7}{'plan':>9}{'peak':>9}{'error':>8}  layout")
    cases = [(name, size) for name in planned_runs.ARCHITECTURES for size in planned_runs.SIZES]
    errors = []
    for architecture, megabytes in cases[:1] if is_quick else cases:
        with tempfile.TemporaryDirectory(prefix="weft-bench-") as folder:
            layout, peak = planned_runs.plan_and_run(architecture, megabytes, Path(folder, "run"))
        planned = sum(layout["gpu_memory"].values())
        errors.append(planned / peak - 1)
        settings = " ".join(f"{name}={value}".lower() for name, value in layout["fitted"].items())
        say(f"{architecture:<8}{megabytes:>7}{compared(planned, peak, 1e6)}  {layout['name']} {settings}".rstrip())
    return {"simulated_memory_error": max(errors, key=abs)}


def published(say: Say, is_quick: bool) -> dict[str, float]:
    say(f"{'source':<32}{'plan GB':>9}{'source':>9}{'error':>8}{'plan ms':>9}{'source':>9}{'error':>8}")
    memory_errors = []
    time_errors = []
    for each in PUBLISHED[:1] if is_quick else PUBLISHED:
        options = {"accumulate": 1, "recompute": False, "offload": False, **each.pattern_options}  # Weft may not fit it
        (layout,) = weft.explain(
            str(PEERS / "published_tasks.py"),
            "sharded",
            hardware=each.hardware,
            network=each.network,
            task_options=each.task_options,
            pattern_options=options,
            batch=each.batch,
            steps=100,
            quiet=True,
        ).layouts
        tokens = each.batch * each.task_options["length"] / layout.arguments["workers"]
        step_s = each.tokens_per_s and tokens / each.tokens_per_s
        say(f"{each.name:<32}{compared(layout.gpu_bytes, each.gpu_bytes, 1e9)}{compared(layout.step_s, step_s, 1e-3)}")
        memory_errors += [layout.gpu_bytes / each.gpu_bytes - 1] if each.gpu_bytes else []
        time_errors += [layout.step_s / step_s - 1] if step_s else []
    return {
        "published_memory_error": max(memory_errors, key=abs, default=0),
        "published_time_error": max(time_errors, key=abs, default=0),
    }


def large(say: Say, is_quick: bool) -> dict[str, float]:
    say(f"{'model':<12}{'hardware':<10}{'seconds':>8}  answer")
    cases = [(task, hardware) for task in LARGE for hardware in ("8xH100", "8x8xH100")]
    times = []
    for task, hardware in cases[:1] if is_quick else cases:
        begin = time.monotonic()
        plan = planned_runs.explain(task, "--hardware", hardware, "-o", "autocast=bf16", preexec_fn=limit_memory)
        times.append(time.monotonic() - begin)
        best = f"{plan['layouts'][0]['name']}. " if plan["command"] else ""
        say(f"{task:<12}{hardware:<10}{times[-1]:>8.1f}  {best}{plan['advice']}".rstrip())
    return {"longest_answer_s": max(times)}


PARTS = {"simulated": simulated, "published": published, "large": large}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"{', '.join(PARTS)} (default: all)")
    parser.add_argument("--quick", action="store_true", help="smoke test: the first row of each part")
    parser.add_argument("--save", action="store_true", help="write bench/results/planning.json and .md")
    args = parser.parse_args()
    if unknown := set(args.parts) - set(PARTS):
        parser.error(f"Unknown parts: {', '.join(unknown)}.")
    if args.save and (args.quick or args.parts):
        parser.error("--save needs the whole benchmark. Leave out --quick and the parts.")
    where = machine()
    lines: list[str] = []

    def say(line: str) -> None:
        print(line, flush=True)
        lines.append(line)

    say(f"{where['cpu']}, {where['cores']} cores")
    figures: dict[str, float] = {}
    for part in args.parts or PARTS:
        say("")
        figures |= {name: round(value, 3) for name, value in PARTS[part](say, args.quick).items()}
    if args.save:
        save("planning", where, lines, figures)
    print(json.dumps(figures))


if __name__ == "__main__":
    main()
