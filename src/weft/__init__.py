"""Define a PyTorch training task once, choose how to distribute it with one flag, and compare the results."""

from __future__ import annotations

import importlib
import sys
from typing import TYPE_CHECKING, Any

from weft.version import __version__ as __version__

if TYPE_CHECKING:
    from weft.aggregate.combine import Combine as Combine
    from weft.clusters.inprocess import InProcess as InProcess
    from weft.clusters.local import Local as Local
    from weft.clusters.local import warm as warm
    from weft.clusters.torchrun import Torchrun as Torchrun
    from weft.driver import RunResult as RunResult
    from weft.driver import join as join
    from weft.driver import resume as resume
    from weft.driver import run as run
    from weft.driver.hardware_api import explain as explain
    from weft.engine.optimizers.outer_optimizer import Outer as Outer
    from weft.engine.step.global_batch.gather import gather as gather
    from weft.errors import ConfigError as ConfigError
    from weft.errors import Interrupted as Interrupted
    from weft.errors import MemberFailed as MemberFailed
    from weft.errors import TaskError as TaskError
    from weft.errors import WeftError as WeftError
    from weft.finished_run.model_export import export as export
    from weft.finished_run.task_state import task_state as task_state
    from weft.job.result import history as history
    from weft.patterns.allreduce.pattern import AllReduce as AllReduce
    from weft.patterns.custom.pattern import CustomPattern as CustomPattern
    from weft.patterns.custom.worker import Worker as Worker
    from weft.patterns.federated.device_simulation import Devices as Devices
    from weft.patterns.federated.options import Personal as Personal
    from weft.patterns.federated.options import Server as Server
    from weft.patterns.federated.pattern import Federated as Federated
    from weft.patterns.federated.privacy_options import Privacy as Privacy
    from weft.patterns.federated.privacy_options import Secure as Secure
    from weft.patterns.gossip.pattern import Gossip as Gossip
    from weft.patterns.local_sgd.pattern import LocalSGD as LocalSGD
    from weft.patterns.model_parallel.pattern import Mesh as Mesh
    from weft.patterns.model_parallel.pattern import Pipeline as Pipeline
    from weft.patterns.model_parallel.pattern import Sharded as Sharded
    from weft.patterns.model_parallel.pattern import Tensor as Tensor
    from weft.patterns.parameter_server.pattern import ParameterServer as ParameterServer
    from weft.report.exporters import Observer as Observer
    from weft.scripts.api import attach as attach
    from weft.scripts.api import patch_ddp as patch_ddp
    from weft.task import Defaults as Defaults
    from weft.task import PerEpoch as PerEpoch
    from weft.task import PerExample as PerExample
    from weft.task import Shared as Shared
    from weft.task import Task as Task
    from weft.tools.chaos.api import chaos as chaos
    from weft.tools.comparison.api import compare as compare
    from weft.tools.tuning.api import tune as tune
    from weft.trainer.task import TrainerTask as TrainerTask


# Public names are imported lazily, so that `import weft` and `weft --help` are fast and do not import torch.
_HOMES = {
    "AllReduce": "weft.patterns.allreduce.pattern",
    "Combine": "weft.aggregate.combine",
    "ConfigError": "weft.errors",
    "CustomPattern": "weft.patterns.custom.pattern",
    "Defaults": "weft.task",
    "Devices": "weft.patterns.federated.device_simulation",
    "Federated": "weft.patterns.federated.pattern",
    "InProcess": "weft.clusters.inprocess",
    "Interrupted": "weft.errors",
    "Local": "weft.clusters.local",
    "Gossip": "weft.patterns.gossip.pattern",
    "LocalSGD": "weft.patterns.local_sgd.pattern",
    "MemberFailed": "weft.errors",
    "Mesh": "weft.patterns.model_parallel.pattern",
    "Observer": "weft.report.exporters",
    "Outer": "weft.engine.optimizers.outer_optimizer",
    "ParameterServer": "weft.patterns.parameter_server.pattern",
    "PerExample": "weft.task",
    "PerEpoch": "weft.task",
    "Personal": "weft.patterns.federated.options",
    "Pipeline": "weft.patterns.model_parallel.pattern",
    "Privacy": "weft.patterns.federated.privacy_options",
    "RunResult": "weft.driver",
    "Secure": "weft.patterns.federated.privacy_options",
    "Server": "weft.patterns.federated.options",
    "Sharded": "weft.patterns.model_parallel.pattern",
    "Shared": "weft.task",
    "Task": "weft.task",
    "TaskError": "weft.errors",
    "Tensor": "weft.patterns.model_parallel.pattern",
    "Torchrun": "weft.clusters.torchrun",
    "TrainerTask": "weft.trainer.task",
    "WeftError": "weft.errors",
    "Worker": "weft.patterns.custom.worker",
    "attach": "weft.scripts.api",
    "chaos": "weft.tools.chaos.api",
    "compare": "weft.tools.comparison.api",
    "explain": "weft.driver.hardware_api",
    "export": "weft.finished_run.model_export",
    "gather": "weft.engine.step.global_batch.gather",
    "history": "weft.job.result",
    "join": "weft.driver",
    "patch_ddp": "weft.scripts.api",
    "resume": "weft.driver",
    "run": "weft.driver",
    "task_state": "weft.finished_run.task_state",
    "tune": "weft.tools.tuning.api",
    "warm": "weft.clusters.local",
}

__all__ = ["__version__", *_HOMES]


def _require_linux() -> None:
    """Raise ConfigError on other systems, before an import such as ``fcntl`` fails with a less helpful error."""
    if sys.platform != "linux":
        from weft.errors import ConfigError

        system = {"darwin": "macOS", "win32": "Windows"}.get(sys.platform, sys.platform)
        raise ConfigError(
            f"Weft requires Linux, but this system is {system}. Run it in a Linux container or virtual machine, "
            "or in WSL 2 on Windows."
        )


def __getattr__(name: str) -> Any:
    if name not in _HOMES:
        raise AttributeError(f"module 'weft' has no attribute {name!r}")
    if _HOMES[name] not in ("weft.errors", "weft.task"):  # tasks and errors are usable on any platform
        _require_linux()
    value = getattr(importlib.import_module(_HOMES[name]), name)
    globals()[name] = value
    return value


def __dir__() -> list[str]:
    return sorted(__all__)
