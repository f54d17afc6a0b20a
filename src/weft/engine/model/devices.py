"""Device selection. Each worker runs on the CPU or on a GPU that no other worker uses."""

from __future__ import annotations

import glob
import os
import re
from collections.abc import Sequence
from typing import NamedTuple

import torch

from weft.comm.torch_distributed import has_nccl
from weft.config import Config
from weft.cost import HIERARCHICAL
from weft.engine.machines import Machines
from weft.engine.pattern import Pattern
from weft.errors import ConfigError, GpuSetupError
from weft.machine.gpu_memory import gpu_name
from weft.machine.library_errors import USE_FREE_GPUS, classify, look_up
from weft.utils.manual_pages import with_page

CPU_ONLY_LINKS = ("shm", "tcp", "inproc", HIERARCHICAL)  # transports that cannot send GPU tensors
DEVICE_FILES = "/dev/nvidia[0-9]*"


class DeviceChoice(NamedTuple):
    device: torch.device
    why: str  # for the plan


def choose_device(
    config: Config, pattern: Pattern | None = None, workers: int = 1, shared: bool = True
) -> DeviceChoice:
    """Choose between CPU and GPU for the workers on this host.

    With ``device="auto"``, GPUs are used if the pattern and the transport support them and every worker can have its
    own. Raise ConfigError if GPUs were requested but cannot be used.

    Args:
        workers: The number of workers on this host.
        shared: Whether all of those workers see the same GPUs. It is False if a launcher assigns one to each.
    """
    is_needed = config.device == "cuda" or config.link == "nccl"
    if config.device == "cpu":
        return DeviceChoice(torch.device("cpu"), "requested")
    num = torch.cuda.device_count() if torch.cuda.is_available() else 0
    if is_needed:
        _check_gpus(config, num, workers, shared)
        return DeviceChoice(
            torch.device("cuda"), "requested" if config.device == "cuda" else "auto: link nccl requires GPUs"
        )
    why = _why_not_gpu(config, pattern, num, workers, shared)
    return DeviceChoice(torch.device("cpu" if why or not num else "cuda"), f"auto: {why}" if why else "auto")


def _check_gpus(config: Config, num: int, workers: int, shared: bool) -> None:
    asked = "device=cuda" if config.device == "cuda" else "link=nccl"
    remedy = "--device cpu, or auto" if config.device == "cuda" else "--link gloo or shm"
    if not num:
        raise ConfigError(
            f"{asked} requires a GPU, but {_unused_accelerator() or 'torch sees no GPU here'}. Use {remedy}."
        )
    if config.link == "nccl" and not has_nccl():
        raise ConfigError("--link nccl requires NCCL, but PyTorch was built without it. Use --link gloo or shm.")
    if shared and num < workers:
        fewer = f"--nproc-per-node {num}" if config.cluster == "torchrun" else f"--workers {num}"
        raise ConfigError(
            f"{asked} needs one GPU for each of the {workers} workers on this machine, but torch sees {_gpus(num)} "
            f"here. Use {fewer}, or {remedy}."
        )


def _why_not_gpu(config: Config, pattern: Pattern | None, num: int, workers: int, shared: bool) -> str:
    """Return the reason why ``device="auto"`` cannot use this host's GPUs, or "" if it can or the host has none."""
    if not num:
        return _unused_accelerator()
    if pattern is not None and not pattern.capabilities.supports_gpus:
        return f"{pattern.name} runs only on CPUs"
    sends_from_host = pattern is not None and pattern.capabilities.sends_from_host
    if config.link in CPU_ONLY_LINKS and not sends_from_host:
        return f"link {config.link} supports only CPU tensors"
    if workers > 1 and config.cluster == "inprocess":
        return "in-process workers exchange only CPU tensors"
    if shared and num < workers:
        return f"torch sees {_gpus(num)} here, but {workers} workers need one each"
    if workers > 1 and not (sends_from_host or has_nccl()):
        return "this torch was built without NCCL, which multi-GPU training requires"
    return ""


def _unused_accelerator() -> str:
    """Describe an accelerator that is present although CUDA is unavailable, or return "" if there is none."""
    accelerator = torch.accelerator.current_accelerator(check_available=True)
    if accelerator is not None and accelerator.type != "cuda":
        return f"the {accelerator.type} accelerator here is unused, because Weft supports only CUDA"
    if num := _installed_gpus():
        try:
            torch.cuda.init()
        except (RuntimeError, AssertionError) as error:  # a build without CUDA raises the latter
            return f"torch cannot use the {_gpus(num)} here {_explain_start_error(str(error))}"
    return ""


def _explain_start_error(text: str) -> str:
    """Quote the first and the last sentence of torch's error, which ends with CUDA's own, and add any known remedy."""
    first, *others = re.split(r"(?<=[.?])\s+", text.strip().partition("\n")[0])
    reason = "; ".join(sentence.removesuffix(".") for sentence in (first, *others[-1:]))
    known = look_up(text)
    remedy = f". {known.remedy.removesuffix('.')}" if known and known.remedy else ""
    return f"({reason}){remedy}"


def _installed_gpus() -> int:
    """Count the NVIDIA GPUs that this process may use, even if torch or the driver's library cannot."""
    if os.environ.get("CUDA_VISIBLE_DEVICES") in ("", "-1"):
        return 0
    return torch.cuda.device_count() or sum(os.access(path, os.R_OK | os.W_OK) for path in glob.glob(DEVICE_FILES))


def fallback_warning(config: Config, choice: DeviceChoice) -> str:
    """Return a warning if ``choice`` leaves this machine's GPUs unused although the user did not ask for that."""
    if config.device != "auto" or choice.device.type != "cpu" or not _installed_gpus():
        return ""
    return with_page(
        f"The run uses no GPU, because {choice.why.removeprefix('auto: ')}. Pass --device cpu to train on CPUs "
        "without this warning, or --device cuda to make it an error.",
        "gpus",
    )


def script_fallback_warning() -> str:
    """Return a warning for a script that has been given the CPU, or "" if this machine has no GPUs."""
    num = _installed_gpus()
    if not num:
        return ""
    why = f"it has more workers than the {_gpus(num)} here" if torch.cuda.is_available() else _unused_accelerator()
    return f"The run uses no GPU, because {why}. To choose the CPU, set CUDA_VISIBLE_DEVICES to an empty string."


def _gpus(num: int) -> str:
    return "1 GPU" if num == 1 else f"{num} GPUs"


def worker_device(machines: Machines, rank: int) -> torch.device:
    """Return the device of worker ``rank``. A GPU is chosen by the worker's local rank and made the current device."""
    if machines.device != "cuda":
        return torch.device(machines.device)
    place = machines.workers[rank].gpu if rank < len(machines.workers) else rank
    num = torch.cuda.device_count()
    if place >= num and (not num or machines.gpus >= machines.per_host):  # otherwise each process sees only its own GPU
        raise ConfigError(
            f"Worker {rank} needs GPU cuda:{place}, but torch sees {_gpus(num)} on its host. Start at most one worker "
            "per GPU on each host, or use --device cpu."
        )
    return _select_gpu(place % num)


def _select_gpu(index: int) -> torch.device:
    """Make a GPU the current one, which creates this process's context on it."""
    device = torch.device("cuda", index)
    try:
        torch.cuda.set_device(device)
    except RuntimeError as error:
        if classify(error) != "gpu memory":
            raise
        reason = str(error).splitlines()[0]
        raise GpuSetupError(f"{gpu_name(index)} is too full even to start CUDA ({reason}). {USE_FREE_GPUS}") from error
    return device


def joiner_device(machines: Machines, config: Config, number: int) -> torch.device:
    """Return the device of a worker that joins a run as its ``number``-th worker, counted from 0.

    In a run on GPUs, workers take the GPUs that they see in turn. Without any, they use the CPU if the device is auto.
    """
    num = torch.cuda.device_count() if machines.device == "cuda" and torch.cuda.is_available() else 0
    if not num and config.device == "cuda":
        raise ConfigError(
            "The run was started with --device cuda, but torch sees no GPU here. Join from a machine with a GPU, or "
            "start the run with --device auto."
        )
    return _select_gpu(number % num) if num else torch.device("cpu")


def gpu_uuid(rank: int, hosts: Sequence[Sequence[int]]) -> str:
    """Return the UUID of the GPU that worker ``rank`` would use, or "" without a GPU."""
    place = next((list(ranks).index(rank) for ranks in hosts if rank in ranks), rank)
    num = torch.cuda.device_count() if torch.cuda.is_available() else 0
    return str(torch.cuda.get_device_properties(place % num).uuid) if num else ""
