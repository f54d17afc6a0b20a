"""Broken machines for `weft doctor`: replacements for its probes and its task, which fail in the real processes."""

from __future__ import annotations

import ctypes
import os
import signal
import time
from unittest import mock

import torch

from weft.tools.doctor import checks, probes
from weft.tools.doctor.task import SelfTest


def inject(monkeypatch, patterns=(), tasks=None, folder="", **replaced):
    """Replace probes and, by pattern, the task with the ones of this module. Check only ``patterns``."""
    make_config = checks.make_config

    def rerouted(call):
        def reroute(session, observer, entry, payload, *args, **kwargs):
            name = replaced.get(entry.partition(":")[2])
            entry = f"{__name__}:{name}" if name else entry
            return call(session, observer, entry, payload | {"stubs": str(folder)}, *args, **kwargs)

        return reroute

    def with_task(task, pattern, *args, **kwargs):
        name = (tasks or {}).get(pattern)
        return make_config(f"{__name__}:{name}" if name else task, pattern, *args, **kwargs)

    monkeypatch.setattr(checks, "call", rerouted(checks.call))
    monkeypatch.setattr(checks, "call_all", rerouted(checks.call_all))
    monkeypatch.setattr(checks, "make_config", with_task)
    monkeypatch.setattr(checks, "PATTERNS", patterns)


def crash(handle):
    print("cannot load a library", flush=True)
    os.kill(os.getpid(), signal.SIGKILL)


def leak(handle):
    raise OSError(f"cannot read {os.path.expanduser('~/x')} from https://me:hunter22@example.org")


def hang(handle):
    time.sleep(3600)


def old_driver(handle):
    for name in ("libcuda.so.1", "libnvidia-ml.so.1"):
        ctypes.CDLL(f"{handle.spec.payload['stubs']}/{name}")
    torch.version.cuda = "13.0"
    os.environ.pop("CUDA_VISIBLE_DEVICES", None)
    probes.driver(handle)


def lost_all_reduce(handle):
    link = handle.link()
    with mock.patch.object(link, "all_reduce"), mock.patch.object(handle, "link", return_value=link):
        probes.collectives(handle)


def third_gpu_miscalculates(handle):
    conv2d = probes.F.conv2d
    with mock.patch.object(probes.F, "conv2d", lambda x, w: conv2d(x, w) * (1.001 if x.device.index == 2 else 1)):
        probes.gpu(handle)


class SlightlyWrong(SelfTest):
    def loss(self, model, batch):
        return super().loss(model, batch) * (1 + 1e-7)


class Hangs(SelfTest):
    def loss(self, model, batch):
        time.sleep(3600)
