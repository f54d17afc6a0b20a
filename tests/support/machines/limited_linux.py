"""Simulations of a Python build and of a kernel that lack the optional Linux calls."""

from __future__ import annotations

import ctypes
import errno
import os
import struct
from pathlib import Path

#: What a Python that was built against an old glibc may lack in its ``os`` module.
OPTIONAL_FUNCTIONS = (
    *("memfd_create", "pidfd_open", "eventfd", "eventfd_write", "setns", "unshare"),
    *("pipe2", "preadv", "posix_fadvise", "posix_fallocate", "sched_getaffinity"),
)
OPTIONAL_NAMES = (*OPTIONAL_FUNCTIONS, "MFD_CLOEXEC", "EFD_CLOEXEC", "EFD_NONBLOCK", "O_DIRECT", "POSIX_FADV_DONTNEED")
#: The numbers on x86-64.
OPTIONAL_SYSCALLS = {
    "prctl": 157,
    "fadvise64": 221,
    "fallocate": 285,
    "preadv": 295,
    "renameat2": 316,
    "memfd_create": 319,
    "preadv2": 327,
    "pidfd_open": 434,
}
PR_SET_SECCOMP = 22
PR_SET_NO_NEW_PRIVS = 38
SECCOMP_MODE_FILTER = 2
SECCOMP_RET_ERRNO = 0x0005_0000
SECCOMP_RET_ALLOW = 0x7FFF_0000
BPF_LOAD = 0x20
BPF_JUMP_IF_EQUAL = 0x15
BPF_RETURN = 0x06


def old_python_environment(folder: Path) -> dict[str, str]:
    """Return an environment in which every Python process lacks ``OPTIONAL_NAMES``."""
    code = f"import os\nfor name in {OPTIONAL_NAMES}:\n    vars(os).pop(name, None)\n"
    (folder / "sitecustomize.py").write_text(code)
    paths = filter(None, [str(folder), os.environ.get("PYTHONPATH")])
    return os.environ | {"PYTHONPATH": os.pathsep.join(paths)}


def limit_kernel() -> None:
    """Make ``OPTIONAL_SYSCALLS`` fail with ENOSYS in this process and its descendants, through a seccomp filter."""
    instruction = struct.Struct("HBBI").pack
    program = [instruction(BPF_LOAD, 0, 0, 0)]  # the system call's number
    for number in OPTIONAL_SYSCALLS.values():
        program.append(instruction(BPF_JUMP_IF_EQUAL, 0, 1, number))
        program.append(instruction(BPF_RETURN, 0, 0, SECCOMP_RET_ERRNO | errno.ENOSYS))
    program.append(instruction(BPF_RETURN, 0, 0, SECCOMP_RET_ALLOW))
    code = ctypes.create_string_buffer(b"".join(program))
    header = struct.pack("HP", len(program), ctypes.addressof(code))

    prctl = ctypes.CDLL(None).prctl
    assert prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) == 0
    assert prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, header, 0, 0) == 0
