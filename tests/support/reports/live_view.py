"""A fake clock and a plan for tests of terminal output."""

from __future__ import annotations

import io
from typing import Any

from rich.console import Console, RenderableType

from weft.plan import LinkPlan, MemberPlan, Plan


def make_plan(workers: int = 2, **changes: Any) -> Plan:
    memory = {"parameters": 13_000_000, "gradients": 13_000_000, "optimizer": 26_000_000, "buffers": 0}
    facts: dict[str, Any] = {
        "task": "codelm",
        "pattern": "allreduce",
        "tier": "stable",
        "answers": {
            "where do parameters live": "on every worker",
            "who talks to whom": "all workers with all",
            "when": "each step, after backward",
            "what travels": "gradients",
            "how combined": "mean weighted by examples, summed in rank order",
        },
        "cluster": "local",
        "steps": 300,
        "epochs": 0.43,
        "batch": 8 * workers,
        "num_parameters": 3_260_000,
        "num_trainable": 3_260_000,
        "train_examples": 98_765,
        "test_examples": 7_654,
        "dtype": "float32",
        "members": [
            MemberPlan(role="worker", member=i, device="cpu", does="trains", examples_per_step=8, memory=memory)
            for i in range(workers)
        ],
        "links": [
            LinkPlan(
                members=f"{workers} workers",
                transport="shm",
                bytes_per_step=12_500_000,
                what="gradients (float32)",
            )
        ],
        "checkpoints": "every 30 steps, the last 3 are kept",
        "choices": {"link": "shm: all workers are on this host"},
        "notes": ["running statistics are averaged at saves"],
    }
    return Plan(**facts | changes)


class Clock:
    def __init__(self) -> None:
        self.now = 0.0

    def __call__(self) -> float:
        return self.now


def text_of(renderable: RenderableType, width: int = 80, **options: Any) -> str:
    file = io.StringIO()
    Console(file=file, width=width, **options).print(renderable)
    return file.getvalue()


def result(**changes: Any) -> dict[str, Any]:
    return {
        "loss": 2.44,
        "train_loss": 2.39,
        "accuracy": 0.9712,
        "steps": 300,
        "seconds": 41.2,
        "examples_per_s": 523.4,
        "bytes_sent": 25_000_000,
        "world": 2,
        "run_dir": "runs/a",
        "notes": {"unigram entropy": 3.31},
    } | changes
