"""The wrappers around torch's functions through which Weft follows an unmodified script.

This module is imported as soon as the script has imported torch. The rest of Weft is imported when training begins.
"""

from __future__ import annotations

import contextlib
import sys
import time
import weakref
from collections.abc import Callable, Iterator
from datetime import timedelta
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch._C._distributed_c10d import PrefixStore, Reducer, TCPStore
from torch._compile import _disable_dynamo
from torch.nn.parallel import DistributedDataParallel
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook
from torch.utils.data import dataloader

from weft.clusters.base import resolve
from weft.engine.model.autograd_graph import is_in_backward_pass
from weft.errors import Incompatible
from weft.internals.ddp import MANUAL_FINALIZATION, UNMODIFIED_SCRIPTS
from weft.scripts.metrics import capture_framework_logs
from weft.scripts.process import Process, this_process
from weft.user_code.import_watch import when_imported
from weft.user_code.patching import Patches

#: Methods of the wrapper that conflict with Weft's hook, and what a script does with each.
OWN_COMMUNICATION = {
    "register_comm_hook": "registers its own communication hook",
    "_register_builtin_comm_hook": "registers its own communication hook",
    "join_hook": "uses DistributedDataParallel.join() for uneven inputs",
    "_update_process_group": "changes the process group of its wrapper",
}
#: For --recover: the method that trains in each framework's module, and the module of Weft that wraps it.
TRAINERS = {
    "transformers.trainer": ("Trainer.train", "trainer"),
    "lightning.pytorch.trainer.trainer": ("Trainer.fit", "lightning"),
    "pytorch_lightning.trainer.trainer": ("Trainer.fit", "lightning"),
}
_stores: list[Any] = []  # kept alive until the process exits


def prepare_process_groups(listener: Any, deadline_s: float | None, is_allowed: bool) -> None:
    """Prepare for the script's call of ``init_process_group``.

    Rank 0 serves the store on ``listener``, because torch would listen on all interfaces. torch then shares that
    server.
    """
    if listener is not None:
        address, port = listener.getsockname()[:2]
        options = {"wait_for_workers": False, "multi_tenant": True, "master_listen_fd": listener.detach()}
        _stores.append(TCPStore(address, port, is_master=True, **options))

    def init_process_group(original: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
        if not is_allowed:
            raise Incompatible(
                "The script starts a torch.distributed process group, whose traffic between hosts is neither encrypted "
                "nor authenticated. If you trust the network, add --insecure."
            )
        if deadline_s is not None and len(args) < 3:
            kwargs["timeout"] = timedelta(seconds=deadline_s)
        this_process().send({"has_process_group": True})
        original(*args, **kwargs)

    for module in (dist, dist.distributed_c10d):
        Patches().around(module, "init_process_group", init_process_group)


def separate_attempts(attempt: str) -> None:
    """Prefix the script's store keys, because torch's agent keeps stale worker addresses across restarts."""

    def create_store(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        return PrefixStore(f"script/{attempt}", original(*args, **kwargs))

    Patches().around(sys.modules["torch.distributed.rendezvous"], "_create_c10d_store", create_store)


def eager(call: Callable[..., Any]) -> Callable[..., Any]:
    """Keep ``torch.compile`` from tracing ``call``. Unlike ``torch.compiler.disable``, this imports nothing yet."""
    return _disable_dynamo(lambda *args, **kwargs: call(*args, **kwargs))


def intercept(process: Process) -> None:
    if not process.is_intercepted:
        process.is_intercepted = True
        Interception(process).install()


class Interception:
    """Passes the script's calls of torch to its ``DDPRun``, which is created when it is first needed."""

    def __init__(self, process: Process) -> None:
        self.process = process
        self.patches = process.patches
        self._batch_sizes = weakref.WeakKeyDictionary[Any, int]()  # by DataLoader iterator

    @property
    def run(self) -> Any:
        if self.process.run is None:
            self.process.run = resolve("weft.scripts.ddp.run:start")(self.process)
        return self.process.run

    def install(self) -> None:
        UNMODIFIED_SCRIPTS.require()
        if not MANUAL_FINALIZATION.is_too_old:
            MANUAL_FINALIZATION.require()
        patches = self.patches
        patches.around(DistributedDataParallel, "__init__", self._wrap)
        patches.before(DistributedDataParallel, "forward", eager(self._before_forward))
        for name, why in OWN_COMMUNICATION.items():
            patches.before(DistributedDataParallel, name, partial(self._release, why))
        if hasattr(DistributedDataParallel, "finalize_backward"):  # newer versions of torch have this option
            release = partial(self._release, "finalizes DistributedDataParallel's backward pass manually")
            patches.before(DistributedDataParallel, "_check_manual_backward_finalization_supported", release)
        patches.before(Reducer, "prepare_for_backward", eager(self._prepare_reducer))
        patches.around(torch.autograd, "backward", eager(self._backward))
        patches.around(dataloader.DataLoader, "__iter__", self._iterate)
        patches.around(dataloader._BaseDataLoaderIter, "__next__", self._load)
        for name in ("train", "state_dict", "load_state_dict", "cpu", "__getstate__"):
            patches.before(nn.Module, name, partial(self._before_use, name))
        for name in ("to", "type", "cpu", "half", "bfloat16", "float", "double"):
            patches.before(nn.Module, name, self._before_cast)
        register_optimizer_step_pre_hook(eager(self._before_step))
        register_optimizer_step_post_hook(eager(self._after_step))
        capture_framework_logs(patches, self.process.log)
        if self.process.spec is not None and self.process.spec.recovers:
            register_optimizer_step_pre_hook(eager(self._require_recovery))
            for module, (method, adapter) in TRAINERS.items():
                when_imported(module, partial(patches.around, path=method, wrapper=partial(self._train, adapter)))

    def _train(self, adapter: str, /, *args: Any, **kwargs: Any) -> Any:
        train = resolve(f"weft.scripts.ddp.recovery.{adapter}:train")
        with self.process.training_call():
            return train(self.run.start_recovery(), *args, **kwargs)

    def _require_recovery(self, optimizer: torch.optim.Optimizer, args: Any, kwargs: Any) -> None:
        if self.patches.is_active and self.process.is_main_thread:
            self.run.require_recovery()

    def _wrap(self, construct: Callable[..., None], ddp: DistributedDataParallel, /, *args: Any, **kwargs: Any) -> None:
        self.run.before_wrapping()
        construct(ddp, *args, **kwargs)
        self.run.adopt(ddp)

    def _before_forward(self, ddp: DistributedDataParallel, /, *args: Any, **kwargs: Any) -> None:
        if torch.is_grad_enabled():
            self.run.before_forward(ddp, (*args, kwargs))

    def _prepare_reducer(self, reducer: Reducer, /, *args: Any, **kwargs: Any) -> None:
        self.run.expect_gradients(reducer)

    def _release(self, why: str, ddp: DistributedDataParallel, /, *args: Any, **kwargs: Any) -> None:
        self.run.release(ddp, why)

    def _backward(self, backward: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
        is_nested = is_in_backward_pass()  # as in reentrant activation checkpointing
        if is_nested and self.process.run is not None:
            self.run.before_nested_backward()
        if is_nested or not self.process.is_main_thread:
            backward(*args, **kwargs)
            return
        if isinstance(kwargs.get("inputs"), Iterator):  # Weft may read it too
            kwargs["inputs"] = tuple(kwargs["inputs"])
        self.run.before_backward(*args, **kwargs)
        self.run.in_backward = True
        try:
            backward(*args, **kwargs)
        except BaseException:
            for hook in self.run.hooks:
                hook.after_failed_backward()
            raise
        finally:
            self.run.in_backward = False
        self.run.after_backward(*args, **kwargs)

    def _iterate(self, iterate: Callable[[Any], Any], loader: Any) -> Any:
        iterator = iterate(loader)
        with contextlib.suppress(Exception):  # a custom batch sampler may have no batch size
            self._batch_sizes[iterator] = int(loader.batch_sampler.batch_size)
        return iterator

    def _load(self, load: Callable[[Any], Any], iterator: Any) -> Any:
        began_s = time.perf_counter()
        try:
            return load(iterator)
        finally:
            if self.process.run is not None and self.process.is_main_thread:
                self.run.clock.loading_s += time.perf_counter() - began_s
                self.run.examples.loader_batch = self._batch_sizes.get(iterator)

    def _before_use(self, method: str, module: nn.Module, /, *args: Any, **kwargs: Any) -> None:
        if torch.compiler.is_compiling() or self.process.run is None or not self.process.is_main_thread:
            return
        if method != "train" or not next(iter((*args, *kwargs.values())), True):
            self.run.before_use(module, method)

    def _before_cast(self, module: nn.Module, /, *args: Any, **kwargs: Any) -> None:
        if not torch.compiler.is_compiling() and self.process.run is not None:
            self.run.before_cast(module)

    def _before_step(self, optimizer: torch.optim.Optimizer, args: Any, kwargs: Any) -> None:
        if self.patches.is_active and self.process.run is not None:
            self.run.before_step(optimizer)

    def _after_step(self, optimizer: torch.optim.Optimizer, args: Any, kwargs: Any) -> None:
        if self.patches.is_active and self.process.is_main_thread:
            self.run.after_step(optimizer)
