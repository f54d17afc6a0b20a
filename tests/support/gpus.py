"""GPUs for the processes that a test starts: the machine's own if it has any, and otherwise simulated ones.

Mark a test with ``@pytest.mark.gpus(n)``, or run any command with ``python -m tests.support.gpus COMMAND...``.
"""

from __future__ import annotations

import fcntl
import functools
import hashlib
import importlib.metadata
import importlib.util
import os
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

SIMULATOR = Path(__file__).with_name("simulated_cuda")
SIMULATED_GPUS = 4
BUILD_S = 280


class NoGpus(Exception):
    """Raised if the machine has too few GPUs and cannot simulate them."""


def environment(count: int) -> dict[str, str]:
    """Return the variables with which a new process sees at least ``count`` GPUs."""
    if (real := real_gpus()) >= count:
        return {}
    if real:
        raise NoGpus(f"This test needs {count} GPUs, but the machine has {real}.")
    if has_cuda_build():
        raise NoGpus("There is no GPU, and simulating one needs the CPU build of torch.")
    paths = dict.fromkeys([str(SIMULATOR), *filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))])
    return {
        "PYTHONPATH": os.pathsep.join(paths),
        "SIMULATED_GPUS": str(SIMULATED_GPUS),
        "SIMULATED_CUDA_LIBRARY": str(build()),
    }


def torch_folder() -> Path:
    return Path(importlib.util.find_spec("torch").submodule_search_locations[0]).resolve()


def has_cuda_build() -> bool:
    return (torch_folder() / "lib" / "libtorch_cuda.so").exists()


@functools.cache
def real_gpus() -> int:
    """Count the GPUs in another process, because a process that has initialized CUDA cannot fork."""
    code = "import torch; print(torch.cuda.device_count() * torch.cuda.is_available())"
    return int(subprocess.check_output([sys.executable, "-c", code], timeout=120)) if has_cuda_build() else 0


@functools.cache
def build() -> Path:
    """Compile the simulator, once per environment and version, and return the path of the library."""
    sources, torch = sorted(SIMULATOR.glob("*.cpp")), torch_folder()
    key = b"".join([importlib.metadata.version("torch").encode(), *(source.read_bytes() for source in sources)])
    library = Path(sys.prefix, "simulated_cuda", f"{hashlib.sha256(key).hexdigest()[:16]}.so")
    headers = Path(sysconfig.get_path("include"))
    if library.exists():
        return library
    if sys.platform != "linux" or not shutil.which("c++") or not (headers / "Python.h").exists():
        raise NoGpus("There is no GPU, and simulating one needs Linux, a C++ compiler and the Python headers.")
    library.parent.mkdir(exist_ok=True)
    with library.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # another pytest worker may be compiling
        if not library.exists():
            includes = ["-isystem", torch / "include", "-isystem", headers]
            links = [f"-L{torch / 'lib'}", f"-Wl,-rpath,{torch / 'lib'}", "-ltorch_cpu", "-lc10"]
            partial = library.with_suffix(".partial")
            command = ["c++", "-std=c++20", "-O1", "-shared", "-fPIC", *includes, *sources, *links, "-o", partial]
            subprocess.run(command, check=True, timeout=BUILD_S)
            partial.rename(library)
    return library


if __name__ == "__main__":
    os.execvpe(sys.argv[1], sys.argv[1:], os.environ | environment(1))
