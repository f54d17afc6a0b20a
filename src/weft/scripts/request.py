"""The settings of a script's run, merged from `weft launch`, the environment and `weft.attach`, and validated.

This module does not import torch.
"""

from __future__ import annotations

import dataclasses
import datetime
import secrets
import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path

import msgspec

from weft.clusters import SCRIPT
from weft.codecs.spec import AUTO
from weft.config import Config, TaskRef, is_reference
from weft.engine.pattern import Pattern
from weft.engine.step_options import StepOptions
from weft.errors import Incompatible
from weft.job import validation
from weft.patterns import registry
from weft.scripts.spec import DEADLINE_S, ScriptRequest
from weft.settings.options import parse_assignments
from weft.storage.run_folder import RunFolder
from weft.utils.redaction import remember_secrets, without_secrets

# Environment variables
PATTERN = "WEFT_PATTERN"
RUN_DIR = "WEFT_RUN_DIR"

#: The patterns that support scripts, with their supported options.
SUPPORTED_OPTIONS = {
    "allreduce": ("compress", "overlap"),
    "localsgd": ("every", "outer", "compress", "fragments", "delay_steps", "alpha"),
    "gossip": ("graph", "combine", "rule", "every", "outer", "compress", "pull", "drop"),
    "sharded": ("reshard",),
}
#: Those that an unmodified script cannot use.
NEED_ATTACH = ("sharded",)
UNMODIFIED = [name for name in SUPPORTED_OPTIONS if name not in NEED_ATTACH]
#: Why each of the other patterns requires a Task.
NEED_A_TASK = {
    "ps": "it assigns the batches itself (Task.data), and its servers run the optimizer (Task.optimizer)",
    "federated": "it assigns the examples to clients (Task.data, Task.client_of) and trains each client itself",
    "pipeline": "it calls forward and backward itself, stage by stage (Task.loss, Task.blocks)",
    "tensor": "it tests where matrices can be split before training (Task.loss, Task.tensor_plan)",
    "mesh": "it tests where the model can be split before training (Task.loss, Task.blocks, Task.tensor_plan)",
}
#: Options that a script implements in its own loop.
IN_THE_LOOP = {
    "accumulate": "call backward several times before optimizer.step()",
    "micro_tokens": "sort each batch by length, and call backward on its parts",
    "clip_norm": "call torch.nn.utils.clip_grad_norm_ before optimizer.step()",
    "autocast": "compute the loss under torch.autocast",
    "recompute": "call the blocks through torch.utils.checkpoint",
    "compile": "call torch.compile",
}
WRITE_A_TASK = "write a weft.Task (docs/getting_started.md) and start it with `weft run`"
ONLY_BUILT_IN = f"A script's own loop supports only built-in patterns. To use your own, {WRITE_A_TASK}."


def request_from_environment(environ: Mapping[str, str]) -> ScriptRequest:
    """Read a request from variables such as WEFT_PATTERN="localsgd every=10", for launchers such as torchrun."""
    name, *options = shlex.split(environ.get(PATTERN, "")) or [""]
    return ScriptRequest(
        pattern=name or None, options=parse_assignments(options, "pattern"), run_dir=environ.get(RUN_DIR) or None
    )


def make_config(request: ScriptRequest, command: Sequence[str], workers: int) -> Config:
    """Build and validate the config of a script's run. ``command`` is the script and its arguments."""
    request = with_saved_defaults(request)
    name = request.pattern or "allreduce"
    if is_reference(name):
        raise Incompatible(ONLY_BUILT_IN)
    if name in registry.PATTERNS and name not in SUPPORTED_OPTIONS:
        why = NEED_A_TASK.get(name, "its workers train in Weft's loop (Task.loss)")
        raise Incompatible(
            f"Pattern {name!r} cannot run a script's own loop, because {why}. Use one of "
            f"{', '.join(SUPPORTED_OPTIONS)}, or {WRITE_A_TASK}."
        )
    check_options(registry.build(name, request.options))
    remember_secrets({"args": list(command[1:])})
    config = Config(
        task=TaskRef(
            name=Path(command[0]).stem.strip("-_") or SCRIPT,
            options={"script": command[0], "args": shlex.join(without_secrets(list(command[1:])))},
        ),
        pattern=name,
        pattern_options=registry.stored_options(registry.class_of(name), request.options),
        workers=workers,
        cluster=SCRIPT,
        track=request.track or "",
        deadline_s=DEADLINE_S if request.deadline_s is None else request.deadline_s,
        accept_lost_state=bool(request.accept_lost_state),
    )
    if request.keep is not None:
        config = msgspec.structs.replace(config, keep=request.keep)
    validation.check(config)
    return config


def with_saved_defaults(request: ScriptRequest) -> ScriptRequest:
    """Default the remembered settings to the values of the existing run in the folder, if there is one."""
    if request.run_dir is None or not RunFolder.holds_run(Path(request.run_dir)):
        return request
    earlier = RunFolder.open(request.run_dir).config()
    remembered = ("track", "keep", "accept_lost_state")
    kept = {name: getattr(earlier, name) for name in remembered if getattr(request, name) is None}
    return msgspec.structs.replace(request, **kept)


def check_options(pattern: Pattern) -> None:
    possible = SUPPORTED_OPTIONS[pattern.name]
    for name, remedy in IN_THE_LOOP.items():
        value = getattr(pattern.step_options, name)
        if value != getattr(StepOptions, name):
            raise Incompatible(f"{name}={value} applies only to Weft's own training loop. In a script, {remedy}.")
    for field in dataclasses.fields(pattern):
        name = field.name
        value = getattr(pattern, field.name)
        if value == field.default or (name, value) == ("shared_step", "off"):
            continue
        if name not in possible:
            raise Incompatible(
                f"{name}={value} needs Weft's own training loop, so a script cannot use it. In a script, "
                f"{pattern.name} supports only {', '.join(possible)}. To use {name}, {WRITE_A_TASK}."
            )
        if (name, value) in (("compress", AUTO), ("every", AUTO), ("rule", "adpsgd")):
            raise Incompatible(
                f"{name}={value} is not supported in a script, because Weft would have to compute the loss itself "
                f"with Task.loss. Choose another value (see `weft patterns {pattern.name}`), or {WRITE_A_TASK}."
            )


def has_settings(config: Config) -> bool:
    """Return True if several workers train with something other than plain ``allreduce``."""
    pattern = registry.pattern_of(config)
    return config.workers > 1 and pattern != registry.build("allreduce", {})


def open_folder(run_dir: str | None, config: Config) -> RunFolder:
    """Create the run folder, or open it if it already holds an earlier run of a script."""
    name = f"{config.task.name}-{config.pattern}-{datetime.datetime.now():%Y%m%d-%H%M%S}-{secrets.token_hex(2)}"
    path = Path(run_dir or Path("runs", name)).absolute()
    if not RunFolder.holds_run(path):
        return RunFolder.create(path)
    folder = RunFolder.open(path)
    if folder.config().cluster != SCRIPT:
        raise RunFolder.occupied_error(path, "started from a task")
    folder.began = True
    return folder
