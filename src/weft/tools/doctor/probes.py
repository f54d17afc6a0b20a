"""The entry points of the temporary processes that examine a machine. A crash or hang fails only one check."""

from __future__ import annotations

import contextlib
import ctypes
import os
import platform
import shutil
import time
import warnings

import msgspec
import torch
import torch.nn.functional as F
from torch import Tensor

from weft.clusters.base import ProcessHandle
from weft.comm.shm import supported
from weft.comm.torch_distributed import has_nccl
from weft.engine.model.precision import full_precision
from weft.errors import CommError
from weft.machine.resource_limits import memory_left, usable_cores
from weft.tools.doctor.findings import Driver
from weft.utils.formatting import format_bytes
from weft.utils.name_lists import counted
from weft.version import __version__

#: The only environment variables that the report shows. Others may hold secrets.
VARIABLES = ("CUDA_VISIBLE_DEVICES", "NCCL_SOCKET_IFNAME", "NCCL_P2P_DISABLE", "NCCL_SHM_DISABLE", "NCCL_IB_DISABLE")
NUMEL = 1 << 20  # large enough for NCCL to use the same protocols as for gradients


def versions(handle: ProcessHandle) -> None:
    parts = [
        f"Weft {__version__}, torch {torch.__version__}, Python {platform.python_version()}",
        f"{platform.system()} {platform.release()} {platform.machine()}",
        f"{usable_cores():g} cores, {format_bytes(memory_left())} free",
        *(f"{name}={os.environ[name]}" for name in VARIABLES if name in os.environ),
    ]
    if has_nccl() and torch.version.cuda:
        parts.insert(1, f"CUDA {torch.version.cuda}, NCCL {'.'.join(map(str, torch.cuda.nccl.version()))}")
    shm_bytes = shutil.disk_usage("/dev/shm").free if os.path.isdir("/dev/shm") else 0
    handle.send({"text": "; ".join(parts), "has_nccl": has_nccl(), "why_no_shm": supported(), "shm_bytes": shm_bytes})


def driver(handle: ProcessHandle) -> None:
    """Ask the driver's libraries directly, because torch reports a driver that it cannot use as no GPU at all."""
    cuda = ctypes.c_int()
    gpus = ctypes.c_uint()
    version = ctypes.create_string_buffer(80)
    error = ""
    with contextlib.suppress(OSError, AttributeError):
        ctypes.CDLL("libcuda.so.1").cuDriverGetVersion(ctypes.byref(cuda))
    with contextlib.suppress(OSError, AttributeError):
        nvml = ctypes.CDLL("libnvidia-ml.so.1")
        if nvml.nvmlInit_v2() == 0:
            nvml.nvmlDeviceGetCount_v2(ctypes.byref(gpus))
            nvml.nvmlSystemGetDriverVersion(version, len(version))
    warnings.simplefilter("ignore")
    try:
        torch.cuda.init()
    except (RuntimeError, AssertionError) as raised:
        error = str(raised)
    accelerator = torch.accelerator.current_accelerator(check_available=True)
    driver_facts = Driver(
        version=version.value.decode(errors="replace"),
        cuda=(cuda.value // 1000, cuda.value % 1000 // 10) if cuda.value else None,
        gpus=gpus.value,
        is_hidden=os.environ.get("CUDA_VISIBLE_DEVICES") in ("", "-1"),
        torch_cuda=torch.version.cuda or "",
        torch_gpus=0 if error else torch.cuda.device_count(),
        error=error,
        other=accelerator.type if accelerator is not None and accelerator.type != "cuda" else "",
    )
    handle.send(msgspec.to_builtins(driver_facts))


@full_precision()
def gpu(handle: ProcessHandle) -> None:
    """Compute a gradient with cuDNN and cuBLAS on one GPU, and compare it with the CPU's."""
    torch.cuda.set_device(device := torch.device("cuda", handle.spec.payload["index"]))
    free, total = torch.cuda.mem_get_info()
    about = torch.cuda.get_device_properties(device)
    torch.manual_seed(0)
    images = torch.randn(8, 4, 16, 16)
    kernels = torch.randn(8, 4, 3, 3)

    def gradient(images: Tensor, kernels: Tensor) -> Tensor:
        features = F.conv2d(images, kernels.requires_grad_()).flatten(1)
        return torch.autograd.grad((features @ features.T).square().mean(), kernels)[0].cpu().double()

    actual = gradient(images.to(device), kernels.to(device))
    expected = gradient(images.double(), kernels.double())
    text = f"{about.name} (sm_{about.major}{about.minor}), {format_bytes(free)} of {format_bytes(total)} free"
    difference = float((actual - expected).norm() / expected.norm())
    has_bf16 = torch.cuda.is_bf16_supported(including_emulation=False)
    handle.send({"text": text, "difference": difference, "has_bf16": has_bf16})


def speed(handle: ProcessHandle) -> None:
    """Report the floating-point operations per second of a matrix product on the first GPU."""
    matrix = torch.ones(1024, 1024, device="cuda")
    seconds = []
    for _ in range(3):
        begin = time.perf_counter()
        torch.mm(matrix, matrix)
        torch.cuda.synchronize()
        seconds.append(time.perf_counter() - begin)
    handle.send({"flops": 2 * len(matrix) ** 3 / min(seconds)})


def collectives(handle: ProcessHandle) -> None:
    """Run an all-reduce, an all-gather and a broadcast. Raise CommError if a result is wrong."""
    rank = handle.spec.member
    device = torch.device(handle.spec.payload["devices"][handle.spec.member])
    if device.type == "cuda":
        torch.cuda.set_device(device)
    ramp = torch.arange(NUMEL, dtype=torch.float64, device=device)
    with contextlib.closing(handle.link()) as link:
        link.check_nccl()
        ranks = range(link.world)
        link.all_reduce([total := ramp + rank])
        gathered = link.all_gather(ramp[:1000] + rank)
        link.broadcast([first := ramp + rank])
        is_correct = {
            "all-reduce": torch.equal(total, ramp * link.world + sum(ranks)),
            "all-gather": torch.equal(torch.cat(gathered), torch.cat([ramp[:1000] + k for k in ranks])),
            "broadcast": torch.equal(first, ramp),
        }
    if wrong := [name for name, holds in is_correct.items() if not holds]:
        raise CommError(f"Wrong result of {' and '.join(wrong)} among {counted(len(ranks), 'worker')}.")
