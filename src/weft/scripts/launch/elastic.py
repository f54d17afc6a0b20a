"""`weft launch` with torchrun's options. It runs torch's own elastic agent, which starts the workers of this node."""

from __future__ import annotations

import argparse
import contextlib
import os
import secrets
import sys
from collections.abc import Iterator, Sequence
from typing import Any

import msgspec
from torch.distributed import DistError
from torch.distributed import run as torchrun
from torch.distributed.elastic.agent.server.api import RunResult, WorkerGroup
from torch.distributed.elastic.agent.server.local_elastic_agent import LocalElasticAgent
from torch.distributed.elastic.multiprocessing import SignalException
from torch.distributed.elastic.multiprocessing.errors import ChildFailedError
from torch.distributed.elastic.rendezvous import RendezvousError
from torch.distributed.launcher import api as launcher_api

from weft.comm.torch_distributed import prefixed_store
from weft.errors import CommError, ConfigError, Incompatible, Interrupted, MemberFailed, WeftError, reject_urls
from weft.internals.scripts import TORCHRUN
from weft.scripts.launch.console import ScriptConsole
from weft.scripts.launch.launcher import check_launch, report_end, with_environment
from weft.scripts.launch.node_attempt import NodeAttempt
from weft.scripts.launch.supervisor import stop_message
from weft.scripts.launch.torchrun_options import parse_options
from weft.scripts.node_handle import GATEWAY
from weft.scripts.request import make_config, open_folder
from weft.scripts.spec import ScriptRequest, ScriptSpec, say, thread_variables
from weft.user_code.patching import Patches
from weft.utils.tracebacks import PACKAGE, one_line

RECOVERY_RESTARTS = 3  # all nodes must give up together, so they cannot decide by the kind of failure


def launch_node(spec: ScriptSpec, options: Sequence[str]) -> None:
    """Run this node's part of a job that is described by torchrun's ``options`` and ``PET_*`` variables."""
    module_flag = ["--module"] if spec.is_module else []
    args = parse_options([*options, *module_flag], spec.command)
    reject_urls(log_dir=args.log_dir)
    if spec.restarts is not None:
        args.max_restarts = spec.restarts
    elif spec.recovers and "PET_MAX_RESTARTS" not in os.environ:
        args.max_restarts = RECOVERY_RESTARTS
    with explained_errors():
        per_node = torchrun.determine_local_world_size(args.nproc_per_node)
        workers = per_node * torchrun.parse_min_max_nnodes(args.nnodes)[0]
    os.environ.update(thread_variables(spec.threads, max(1, per_node)))

    python = os.environ.get("PYTHON_EXEC", sys.executable)
    if not args.run_path and (args.no_python or python != sys.executable):
        flags = (spec.recovers, spec.ignores_changed_files, spec.keeps_ddp_reducer, spec.insecure)
        if spec.request != ScriptRequest() or spec.metrics or spec.save_every or any(flags):
            raise Incompatible(
                "With --no-python or PYTHON_EXEC, Weft runs the program as torchrun would, and cannot apply its own "
                "options. Remove them, or pass the Python script itself."
            )
        with explained_errors():
            torchrun.run(args)
        return

    spec = msgspec.structs.replace(spec, workers=workers, restarts=args.max_restarts)
    spec = with_environment(msgspec.structs.replace(spec, is_module=args.module and not args.run_path))
    check_launch(spec)
    run_agent(spec, args)


def run_agent(spec: ScriptSpec, args: argparse.Namespace) -> None:
    TORCHRUN.require()
    args.training_script_args.insert(0, args.training_script)
    args.training_script = str(PACKAGE / "scripts" / "elastic_worker.py")
    args.module = args.run_path = args.no_python = False
    with ScriptConsole() as console:
        node = Node(spec, console)
        Patches().around(launcher_api, "LocalElasticAgent", lambda original, **kwargs: Agent(node, **kwargs))
        try:
            with explained_errors():
                torchrun.run(args)
        except BaseException as error:
            attempt = node.attempt
            failure = node.end_attempt(error)
            if isinstance(error, Interrupted) and attempt is not None:
                raise Interrupted(stop_message(attempt.notes, attempt.spec.folder)) from None
            if isinstance(error, MemberFailed) and failure is not None:
                raise failure from None
            raise
        attempt = node.attempt
        node.end_attempt(None)
    if attempt is not None and attempt.log is not None:
        report_end(attempt.spec, console, attempt.log, attempt.notes)


@contextlib.contextmanager
def explained_errors() -> Iterator[None]:
    """Convert the errors of torch's launcher to Weft's."""
    try:
        yield
    except WeftError:
        raise
    except SignalException:
        raise Interrupted("Stopped.") from None
    except ChildFailedError as error:
        rank, first = error.get_first_failure()
        raise MemberFailed(f"Worker {rank} failed with exit status {first.exitcode}.", member=rank) from None
    except (RendezvousError, DistError) as error:
        raise CommError(
            f"The rendezvous of the nodes failed: {one_line(error)}. Check "
            "that all nodes run with the same options, and that they can reach the rendezvous address."
        ) from None
    except (ValueError, AssertionError, FileNotFoundError) as error:
        raise ConfigError(f"torchrun rejects this command: {error}") from error


class Node:
    """The state of one launcher across the agent's restarts. The node with rank 0 writes the run folder."""

    def __init__(self, spec: ScriptSpec, console: ScriptConsole) -> None:
        self.spec = spec
        self.console = console
        self.attempt: NodeAttempt | None = None
        self._folder = spec.request.run_dir

    def begin_attempt(self, group: Any, restart: int) -> NodeAttempt:
        store: Any = prefixed_store("weft", group.store)
        store.set(
            f"host/{group.group_rank}", msgspec.json.encode([each.global_rank for each in group.workers]).decode()
        )
        keys = [f"host/{number}" for number in range(group.group_world_size)]
        hosts = [msgspec.json.decode(ranks, type=list[int]) for ranks in store.multi_get(keys)]
        workers = sum(map(len, hosts))

        folder = None
        if group.group_rank == 0:
            folder = open_folder(self._folder, make_config(self.spec.request, self.spec.command, workers))
            store.set("folder", str(folder.path))
            store.set("name", secrets.token_hex(8))
            store.set("launch", self.spec.launch_id)
        self._folder = store.get("folder").decode()
        # Another node may be the first one after a restart.
        self.spec = msgspec.structs.replace(self.spec, launch_id=store.get("launch").decode())
        # A static rendezvous keeps its keys across restarts, and its nodes do not wait for each other.
        is_static = group.spec.rdzv_handler.get_backend() == "static"
        name = f"restart-{restart}" if is_static else store.get("name").decode()

        placed = {"workers": workers, "hosts": hosts, "folder": self._folder, "restart": restart, "attempt": name}
        spec = msgspec.structs.replace(self.spec, **placed)
        self.attempt = NodeAttempt(spec, prefixed_store(name, store), folder, self.console)
        return self.attempt

    def end_attempt(self, error: BaseException | None) -> WeftError | None:
        """End the current attempt, if there is one, and return the failure of its workers."""
        attempt = self.attempt
        self.attempt = None
        return None if attempt is None else attempt.close(error)


class Agent(LocalElasticAgent):
    """torch's agent, which tells the ``Node`` when workers start and fail."""

    def __init__(self, node: Node, **kwargs: Any) -> None:
        super().__init__(**kwargs)
        self.node = node

    def _rendezvous(self, worker_group: WorkerGroup) -> None:
        if failure := self.node.end_attempt(Interrupted("The nodes have changed.")):
            say(f"Restarting the workers. {failure.message}")
        super()._rendezvous(worker_group)

    def _start_workers(self, worker_group: WorkerGroup) -> dict[int, Any]:
        attempt = self.node.begin_attempt(worker_group, worker_group.spec.max_restarts - self._remaining_restarts)
        os.environ[GATEWAY] = attempt.gateway.name
        pids: dict[int, int] = super()._start_workers(worker_group)
        attempt.pids = {each.global_rank: pids[each.local_rank] for each in worker_group.workers}
        return pids

    def _monitor_workers(self, worker_group: WorkerGroup) -> RunResult:
        result: RunResult = super()._monitor_workers(worker_group)
        assert self.node.attempt is not None
        self.node.attempt.update({rank: failure.exitcode for rank, failure in result.failures.items()})
        return result

    def _exit_barrier(self) -> None:
        if self.node.attempt is not None and self.node.attempt.log is None:
            self.node.attempt.disconnect()  # after the barrier, the node that hosts the store exits
        super()._exit_barrier()  # type: ignore[no-untyped-call]

    def _shutdown(self, *args: Any, **kwargs: Any) -> None:
        super()._shutdown(*args, **kwargs)
        if self.node.attempt is not None:
            self.node.attempt.disconnect()
