"""The program that torch's elastic agent starts under `weft launch`. It connects to the launcher, and runs the script.

Its arguments are the script and the script's own arguments.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path

import msgspec

from weft.clusters.gateway import GatewayClient
from weft.clusters.torchrun_env import TorchrunEnv
from weft.machine.linux import die_with_parent
from weft.scripts.node_handle import GATEWAY, NodeHandle
from weft.scripts.process import this_process
from weft.scripts.spec import ScriptSpec
from weft.scripts.worker import follow_script, run_as_main, torchrun_variables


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
    with process.running_script():
        run_as_main(sys.argv[1:], spec.is_module)


if __name__ == "__main__":
    main()
