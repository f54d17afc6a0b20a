"""The agent that ``--hosts`` starts through ssh. It talks to the launcher over its standard input and output."""

from __future__ import annotations

import contextlib
import json
import os
import sys
import threading
from concurrent.futures import Future
from typing import Any, cast

from weft.clusters import network_interfaces
from weft.clusters.agents.agent import RemoteAgent
from weft.clusters.agents.versions import GREETING, versions
from weft.clusters.channel import CALL_S, Channel, Inbox, StandardStreams
from weft.clusters.fork_server_client import ForkServerClient
from weft.clusters.message_pipe import Pipe
from weft.comm.tls import Stream, key_in_memory
from weft.errors import MemberFailed
from weft.machine.child_processes import handle_stop_signals
from weft.utils.debug_log import debug_log


def main() -> None:
    handle_stop_signals(lambda *_: sys.exit(1))
    streams = StandardStreams()
    settings = Future[dict[str, Any]]()
    is_ready = threading.Event()
    os.write(streams.output, b"\n" + GREETING + json.dumps(versions()).encode() + b"\n")

    def set_up(channel: Channel, op: str, args: dict[str, Any]) -> str:
        channel.silence_s = args["silence_s"]
        os.environ.update(args["variables"])
        # The third field is the address at which ssh has reached this host.
        reached_at = [*os.environ.get("SSH_CONNECTION", "").split()[2:3], "127.0.0.1"][0]
        address = "127.0.0.1" if args["is_alone"] else network_interfaces.own_address(reached_at)
        settings.set_result(args | {"address": address})
        is_ready.wait(CALL_S)  # the launcher's next call must reach the agent
        return address

    channel = Channel(Pipe(cast(Stream, streams)), Inbox(), set_up)
    while not (settings.done() or channel.lost):
        channel.wait_until_lost(0.01)
    if channel.lost:
        return
    given = settings.result()
    with contextlib.suppress(OSError):
        os.chdir(given["folder"])
    sys.path.append(given["folder"])  # as the `weft` command does
    with (
        contextlib.suppress(MemberFailed),  # the launcher closes the connection when it is done
        debug_log(lambda line: channel.send({"log": line})),  # the user does not see this process's stderr
        key_in_memory(given["key"]) as key,
        contextlib.closing(
            ForkServerClient(given["preload"], network_interfaces.nccl_variables(given["address"]))
        ) as fork_server,
        RemoteAgent(fork_server, channel, given["address"], key, task=None) as agent,
    ):
        is_ready.set()
        agent.serve(lambda: False)


if __name__ == "__main__":
    main()
