"""Trains other libraries' models under the patterns that split a model, and writes docs/architectures.md.

Without options, it runs whatever has no stored result yet. CONTRIBUTING.md describes the sweep.
"""

from __future__ import annotations

import argparse
import os
import platform
import re
import sys
import time
from collections import Counter
from importlib.metadata import version
from pathlib import Path

from tests.architectures.page import PAGE, page
from tests.architectures.results import DENSE, EQUAL, FORBIDDEN, MODES, RESULTS, UNUSABLE, Results, store

LIBRARIES = ("torch", "transformers", "peft", "diffusers")
ENVIRONMENT = {
    "HF_HUB_OFFLINE": "1",
    "HF_HUB_DISABLE_TELEMETRY": "1",
    "TRANSFORMERS_VERBOSITY": "error",
    "DIFFUSERS_VERBOSITY": "error",
}


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.architectures", description=__doc__)
    parser.add_argument("models", nargs="*", metavar="MODEL", help="such as llama or CLIP; the default is all")
    parser.add_argument(
        "--modes", nargs="+", choices=MODES, default=list(MODES), help="lora and experts run under sharded"
    )
    parser.add_argument("--failed", action="store_true", help="repeat only the stored runs that were not equal")
    parser.add_argument("--again", action="store_true", help="also repeat what has a stored result")
    parser.add_argument("--results", type=Path, default=RESULTS, help="with another file, the page is not written")
    parser.add_argument("--page", action="store_true", help="only write the page")
    parser.add_argument("--verbose", action="store_true", help="show the output of the runs, and tracebacks")
    return parser.parse_args()


def hardware() -> str:
    cpus = Path("/proc/cpuinfo")
    found = re.search(r"model name\s*: (.*)", cpus.read_text()) if cpus.exists() else None
    return f"{os.cpu_count()} cores ({found[1].strip() if found else platform.machine()})"


def pending_modes(name: str, stored: Results, arguments: argparse.Namespace) -> list[str]:
    if arguments.again:
        return arguments.modes
    if name in stored.not_shrunk:
        return []
    done = stored.runs.get(name, {})
    if arguments.failed:
        return [mode for mode in arguments.modes if mode in done and done[mode].kind not in (EQUAL, UNUSABLE, DENSE)]
    return [mode for mode in arguments.modes if mode not in done]


def sweep(arguments: argparse.Namespace) -> Counter[str]:
    """Run and store the pending cases, print a line for each, and count their outcomes."""
    os.environ.update(ENVIRONMENT)  # the libraries read it when they are imported
    import torch
    from tests.architectures import judge, models, plain, preloaded  # noqa: F401

    import weft

    if unknown := [name for name in arguments.models if name not in models.NAMES]:
        sys.exit(f"Unknown model {unknown[0]!r}. Choose from: {', '.join(models.NAMES)}.")
    torch.set_num_threads(1)  # this process forks
    setup = ({name: version(name) for name in LIBRARIES}, hardware())
    stored = Results.load(arguments.results)
    if stored.versions != setup[0]:
        stored = Results()
    pending = {name: pending_modes(name, stored, arguments) for name in arguments.models or models.NAMES}
    pending = {name: modes for name, modes in pending.items() if modes}

    counts: Counter[str] = Counter()
    with weft.warm(judge.PRELOAD):
        for number, (name, modes) in enumerate(pending.items(), 1):
            progress = f"[{number}/{len(pending)}] {name}"
            try:
                recipe = plain.bounded(plain.find_recipe, name)
            except plain.Unusable as error:
                reason = judge.reason_of(str(error))
                store(Results(*setup, not_shrunk={name: reason}), arguments.results)
                print(f"{progress}: not shrunk. {reason}", flush=True)
                continue
            for mode in modes:
                began = time.monotonic()
                outcome = judge.judge(recipe, mode, arguments.verbose)
                store(Results(*setup, runs={name: {mode: outcome}}), arguments.results)
                counts[outcome.kind] += 1
                print(
                    f"{progress} {mode}, {time.monotonic() - began:.1f} s: {outcome.kind} {outcome.reason}", flush=True
                )
    return counts


def main() -> int:
    arguments = parse_arguments()
    try:
        counts = Counter() if arguments.page else sweep(arguments)
    finally:
        if arguments.page or arguments.results == RESULTS:
            PAGE.write_text(page(Results.load(arguments.results)))
    print(", ".join(f"{count} {kind}" for kind, count in counts.most_common()) or "No run was needed.")
    return int(any(counts[kind] for kind in FORBIDDEN))


if __name__ == "__main__":
    sys.exit(main())
