"""The entry point of a process under `weft launch`. It sets up torchrun's environment, and runs the script."""

from __future__ import annotations

import atexit
import builtins
import os
import runpy
import sys
import types
from pathlib import Path
from typing import Any

import msgspec

from weft.clusters.forked_process import ForkedProcessHandle
from weft.clusters.network_interfaces import interface_of, listen_on_free_port
from weft.scripts.argument_files import ArgumentFiles
from weft.scripts.file_guard import FileGuard
from weft.scripts.isolation import Mirror
from weft.scripts.metrics import capture_output, parse_metric
from weft.scripts.process import Process, this_process
from weft.scripts.spec import ScriptSpec, thread_variables
from weft.user_code.file_changes import watch_files
from weft.user_code.import_watch import when_imported
from weft.user_code.pinned_sources import PinnedLoader


def main(handle: ForkedProcessHandle) -> None:
    rank = handle.spec.member
    spec = msgspec.convert(handle.spec.payload["script"], ScriptSpec)
    process = this_process()
    process.handle = handle
    process.spec = spec
    store, link = handle.rendezvous()
    is_allowed = spec.insecure or len(spec.hosts) == 1  # torch's store and process groups are not encrypted
    listener = None
    if rank == 0:
        listener = listen_on_free_port(link.host if is_allowed else "127.0.0.1")
        store.set("master", "{} {}".format(*listener.getsockname()))
    address, port = store.get("master").decode().split()
    ranks_here = next(ranks for ranks in spec.hosts if rank in ranks)
    os.environ.update(spec.environment | thread_variables(spec.threads, len(ranks_here)))
    variables = torchrun_variables(spec, rank, address, port)
    if "GLOO_SOCKET_IFNAME" not in os.environ or spec.is_virtual_network:
        variables["GLOO_SOCKET_IFNAME"] = interface_of(link.host) or "lo"
    process.set_variables(variables)
    follow_script(process, listener, is_allowed)
    if spec.trial is not None:
        watch_files(FileGuard(Path(spec.trial.journal)))
    command = Mirror(spec.outputs).enter(spec.command) if spec.outputs else spec.command
    target = handle.spec.payload["config"]["task"]["target"]
    copy = target.removesuffix(":") if target != handle.spec.payload["target"] else ""
    with process.running_script():
        run_as_main(command, spec.is_module, copy, is_mirrored=bool(spec.outputs))


def follow_script(process: Process, listener: Any, is_allowed: bool) -> None:
    """Watch the script's output, and its calls of torch once it imports that. See ``prepare_process_groups``."""
    spec = process.spec
    assert spec is not None
    assert process.handle is not None

    def on_torch(torch: types.ModuleType) -> None:
        from weft.scripts.ddp.interception import intercept, prepare_process_groups, separate_attempts

        if spec.attempt:
            separate_attempts(spec.attempt)
        prepare_process_groups(listener, spec.request.deadline_s, is_allowed)
        intercept(process)

    if spec.recovers and spec.command[1:] and not spec.outputs:  # a trial never resumes an earlier launch
        process.files = ArgumentFiles(spec.command[1:], is_lead=process.handle.spec.member == 0)
        watch_files(process.files.on_event)
        atexit.register(process.files.record_outputs)
    when_imported("torch", on_torch)
    if process.handle.spec.member == 0:
        capture_output([parse_metric(text) for text in spec.metrics], process.log)


def torchrun_variables(spec: ScriptSpec, rank: int, address: str, port: str) -> dict[str, str]:
    """Return the environment variables that torchrun would set for ``rank``."""
    host, here = next((number, ranks) for number, ranks in enumerate(spec.hosts) if rank in ranks)
    values = {
        **dict.fromkeys(("RANK", "ROLE_RANK"), rank),
        **dict.fromkeys(("WORLD_SIZE", "ROLE_WORLD_SIZE"), spec.workers),
        "LOCAL_RANK": here.index(rank),
        "LOCAL_WORLD_SIZE": len(here),
        "GROUP_RANK": host,
        "GROUP_WORLD_SIZE": len(spec.hosts),
        "ROLE_NAME": "default",
        "MASTER_ADDR": address,
        "MASTER_PORT": port,
        "TORCHELASTIC_RUN_ID": Path(spec.folder).name,
        "TORCHELASTIC_RESTART_COUNT": spec.restart,
        "TORCHELASTIC_MAX_RESTARTS": spec.restarts or 0,
        "TORCHELASTIC_USE_AGENT_STORE": False,
        "TORCH_NCCL_ASYNC_ERROR_HANDLING": os.environ.get("TORCH_NCCL_ASYNC_ERROR_HANDLING", 1),
    }
    return {name: str(value) for name, value in values.items()}


def run_as_main(command: list[str], is_module: bool, copy: str = "", is_mirrored: bool = False) -> None:
    """Run a script as `python` would.

    Args:
        command: The script's path or module name, followed by its arguments.
        copy: The file to read, if this host lacks the launcher's version.
        is_mirrored: Whether the script runs in a mirror, which consists of links to the user's files.
    """
    main = types.ModuleType("__main__")
    vars(main).update(__builtins__=builtins, __annotations__={})
    sys.modules["__weft_main__"] = sys.modules["__main__"]
    sys.modules["__main__"] = main
    module_flag = ["-m"] if is_module else []
    sys.argv = list(command)
    sys.orig_argv = [sys.executable, "-u", *module_flag, *command]
    locate = os.path.abspath if is_mirrored else os.path.realpath  # a mirror consists of links to the user's files
    sys.path[0] = os.getcwd() if is_module else os.path.dirname(locate(command[0]))
    if copy:
        sys.path.insert(0, os.path.dirname(copy))
    if is_module:
        runpy._run_module_as_main(command[0])  # type: ignore[attr-defined]
        return
    if is_mirrored and os.path.islink(command[0]) and os.path.realpath(sys.path[0]) == sys.path[0]:
        sys.path.insert(1, os.path.dirname(os.path.realpath(command[0])))
    file = copy or os.path.abspath(command[0])
    loader = PinnedLoader("__main__", file)
    vars(main).update(__file__=file, __cached__=None, __loader__=loader)
    exec(loader.get_code("__main__"), vars(main))
