"""The program that torch's elastic agent starts under `weft launch`. It connects to the launcher, and runs the script.

Its arguments are the script and the script's own arguments.
"""

from __future__ import annotations

import faulthandler
import os
import sys
from pathlib import Path
from typing import Any

import msgspec

from weft.clusters.base import MemberSpec
from weft.clusters.forked_process import DUMP_STACK
from weft.clusters.gateway import GatewayClient
from weft.clusters.torchrun_env import TorchrunEnv
from weft.comm.flight_recorder import PAGE, CallBoard, LastCall
from weft.machine.linux import die_with_parent
from weft.scripts.process import this_process
from weft.scripts.spec import ScriptSpec
from weft.scripts.worker import follow_script, run_as_main, torchrun_variables

GATEWAY = "WEFT_GATEWAY"  # the environment variable that names the launcher's socket


def stack_file(scratch: Path, rank: int) -> Path:
    return scratch / f"stack-{rank}"


def call_board(scratch: Path, rank: int) -> CallBoard:
    with (scratch / f"calls-{rank}").open("a+b") as file:
        file.truncate(PAGE)
        return CallBoard([rank], file.fileno())


class NodeHandle:
    """A worker's connection to the launcher on its own node."""

    def __init__(self, call: GatewayClient, rank: int, scratch: Path) -> None:
        self.spec = MemberSpec(rank, "worker", "", {})
        self._call = call
        self._board = call_board(scratch, rank)
        # The launcher sends the signal only once the file has its final name.
        stack = (scratch / f"new-{rank}").open("w")
        faulthandler.register(DUMP_STACK, stack, all_threads=True)
        os.rename(stack.name, stack_file(scratch, rank))

    def send(self, message: dict[str, Any]) -> None:
        self._call("send", rank=self.spec.member, data=message)

    def record_call(self, call: LastCall) -> None:
        self._board.write(self.spec.member, call)


def main() -> None:
    die_with_parent(os.getppid())
    call = GatewayClient(os.environ.pop(GATEWAY))
    settings, scratch = call("start")
    spec = msgspec.convert(settings, ScriptSpec)
    process = this_process()
    process.spec = spec
    process.place = TorchrunEnv.read(os.environ)
    process.handle = NodeHandle(call, process.place.rank, Path(scratch))
    # Set the agent's variables again, so that weft.attach() can remove them.
    names = torchrun_variables(spec, process.place.rank, "", "")
    process.set_variables({name: os.environ.pop(name) for name in names if name in os.environ})
    follow_script(process, listener=None, is_allowed=True)
    run_as_main(sys.argv[1:], spec.is_module)


if __name__ == "__main__":
    main()
