"""The results of `weft doctor`, and the rules that turn facts about a machine into results."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Literal

import msgspec
from rich import box
from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from weft.driver.supervision.hang_report import IN_NCCL
from weft.errors import MemberFailed
from weft.machine.library_errors import FIX_FABRIC, SYSTEM_NOT_READY
from weft.utils.formatting import format_bytes
from weft.utils.name_lists import counted

Status = Literal["ok", "warning", "failed", "skipped"]
STYLES = {"ok": "green", "warning": "yellow", "failed": "bold red", "skipped": "dim"}
MIN_SHM_BYTES = 1 << 30  # what NVIDIA recommends for containers that use NCCL
MAX_OVERHEAD = 1.1  # of time or memory, relative to plain PyTorch
HIDE_GPUS = "To train on CPUs instead, set CUDA_VISIBLE_DEVICES to an empty string."


class Finding(msgspec.Struct, frozen=True):
    """The result of one check. ``host`` is empty for this machine, and for a check that spans hosts."""

    status: Status
    detail: str
    remedy: str = ""
    check: str = ""
    host: str = ""
    device: str = ""


class Driver(msgspec.Struct, frozen=True, kw_only=True):
    """What the NVIDIA driver and torch each report about a machine's GPUs."""

    version: str = ""
    cuda: tuple[int, int] | None = None  # the newest CUDA version that the driver supports; None without a driver
    gpus: int = 0  # according to the driver, which ignores CUDA_VISIBLE_DEVICES
    is_hidden: bool = False  # CUDA_VISIBLE_DEVICES hides all GPUs
    torch_cuda: str = ""  # the CUDA version that torch was built for
    torch_gpus: int = 0  # that torch can use
    error: str = ""  # why torch cannot initialize CUDA
    other: str = ""  # the type of an accelerator that Weft does not support


def judge_driver(found: Driver) -> Finding:
    cuda = ".".join(map(str, found.cuda or ()))
    name = " ".join(filter(None, ["NVIDIA driver", found.version, cuda and f"(CUDA {cuda})"]))
    if found.torch_gpus:
        visible = f"torch sees {counted(found.torch_gpus, 'GPU')}"
        return Finding("ok", f"{name}; {visible}" if cuda else visible)
    if found.other:
        return Finding("warning", f"torch sees an accelerator of type {found.other}", "Weft trains on the CPUs here.")
    if not found.gpus and not found.cuda:
        return Finding("skipped", "no NVIDIA driver found")
    gpus = f"{name} has {counted(found.gpus, 'GPU')}"
    if found.is_hidden:
        return Finding("warning", f"{gpus}, hidden by CUDA_VISIBLE_DEVICES", "Unset that variable to use GPUs.")
    if not found.gpus:
        return Finding("warning", gpus, "If this machine has GPUs, check nvidia-smi. Start containers with --gpus all.")
    if not found.torch_cuda:
        return Finding(
            "failed",
            f"{gpus}, but torch was built without CUDA",
            f"Install a CUDA build of torch from https://pytorch.org/get-started/locally/. {HIDE_GPUS}",
        )
    if found.cuda and found.cuda[0] < int(found.torch_cuda.partition(".")[0]):  # minor versions are compatible
        return Finding(
            "failed",
            f"{name} is too old for this torch, which was built for CUDA {found.torch_cuda}",
            f"Update the driver, or install a torch that was built for CUDA {found.cuda[0]}. {HIDE_GPUS}",
        )
    remedy = "Check nvidia-smi and CUDA_VISIBLE_DEVICES. Reboot if the driver was just updated."
    if SYSTEM_NOT_READY in found.error:
        remedy = FIX_FABRIC
    return Finding("failed", f"{gpus}, but torch cannot use any: {found.error}", f"{remedy} {HIDE_GPUS}")


def judge_shared_memory(free_bytes: int, gpus: int) -> Finding:
    """Judge the free space in /dev/shm. Weft's own shared memory does not use it, but NCCL does."""
    detail = f"collectives are correct; {format_bytes(free_bytes)} free in /dev/shm"
    if gpus > 1 and free_bytes < MIN_SHM_BYTES:
        return Finding("warning", detail, "NCCL may need 1 GB in /dev/shm. Start containers with --shm-size=2g.")
    return Finding("ok", detail)


def judge_bfloat16(emulating: Sequence[str]) -> Finding:
    """Judge the support for bfloat16, given the GPUs that only emulate it."""
    if emulating:
        return Finding("warning", f"emulated on {', '.join(emulating)}, which is slow", "Train with -o autocast=fp16.")
    return Finding("ok", "supported by the hardware")


def judge_fault(error: MemberFailed | None, rank: int, is_hang: bool) -> Finding:
    """Judge the ``error`` that ended a run in which worker ``rank`` got stuck or ran out of memory."""
    kind = "DeadlineExceeded" if is_hang else "OutOfMemoryError"
    if error is None:
        return Finding("failed", f"the run did not report the fault of worker {rank}")
    if error.member != rank or not error.cause.startswith(kind):
        return Finding("failed", f"expected {kind} on worker {rank}, but got worker {error.member}: {error.cause}")
    detail = f"the run ended with worker {rank}'s {kind}"
    if is_hang and IN_NCCL not in error.page:
        return Finding(
            "warning",
            f"{detail}, but torch's flight recorder showed no unfinished collective",
            "Hangs may take longer to end. Unset TORCH_FR_BUFFER_SIZE and TORCH_NCCL_TRACE_BUFFER_SIZE if they are 0.",
        )
    return Finding("ok", detail)


def judge_overhead(workload: str, own: float, baseline: str, plain: float, is_memory: bool) -> Finding:
    """Compare Weft's peak bytes or seconds per step with those of a ``baseline`` in plain PyTorch.

    Args:
        own: Weft's measurement.
        plain: The baseline's measurement.
        is_memory: True if both are in bytes, and False if they are in seconds.
    """
    own_text, plain_text = (format_bytes(value) if is_memory else f"{1000 * value:.1f} ms" for value in (own, plain))
    detail = f"Weft {own_text}, {baseline} {plain_text} ({own / plain:.2f}x); {workload}"
    if own > MAX_OVERHEAD * plain:
        return Finding("warning", detail, "If nothing else was using this machine, please report this table.")
    return Finding("ok", detail)


def render(findings: Sequence[Finding]) -> RenderableType:
    """Render a plain-text table, followed by the remedies and a summary."""
    shows_hosts = any(finding.host for finding in findings)
    columns = ["check", "result", "device", "detail"]
    if shows_hosts:
        columns.insert(0, "host")
    table = Table(box=box.MARKDOWN, show_edge=False, pad_edge=False)
    for name in columns:
        table.add_column(name, overflow="fold", no_wrap=name in ("check", "result"))
    remedies: dict[str, list[str]] = {}
    for finding in findings:
        status = Text(finding.status, style=STYLES[finding.status])
        cells: list[RenderableType] = [finding.check, status, finding.device, Text(finding.detail)]
        if shows_hosts:
            cells.insert(0, Text(finding.host or "all"))
        table.add_row(*cells)
        if finding.remedy:
            label = f"{finding.check} on {finding.host}" if finding.host else finding.check
            remedies.setdefault(finding.remedy, []).append(label)
    tally = Counter(finding.status for finding in findings)
    return Group(
        table,
        *(Text(f"\n{', '.join(checks)}: {remedy}") for remedy, checks in remedies.items()),
        Text("\n" + ", ".join(f"{number} {status}" for status, number in tally.items()), style="bold"),
    )
