"""Calls a function in a new interpreter, which sees the GPUs of a ``gpus`` test although pytest's process does not."""

import os
import pickle
import subprocess
import sys
import tempfile
from functools import partial
from pathlib import Path

import torch

from weft.machine.linux import die_with_parent


def in_new_process(function, *args):
    """Return ``function(*args)``, with its tensors on the CPU. ``function`` must be importable."""
    with tempfile.TemporaryDirectory() as folder:
        (path := Path(folder, "call")).write_bytes(pickle.dumps(partial(function, *args)))
        command = [sys.executable, "-m", __name__, path, str(os.getpid())]
        subprocess.run(command, cwd=Path(__file__).parents[2], check=True, timeout=280)
        return torch.load(path, "cpu", weights_only=False)


if __name__ == "__main__":
    die_with_parent(int(sys.argv[2]))
    torch.set_num_threads(1)  # so that the function can fork
    torch.save(pickle.loads(Path(sys.argv[1]).read_bytes())(), sys.argv[1])
