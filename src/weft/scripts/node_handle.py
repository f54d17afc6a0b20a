"""A worker's connection to the launcher on its node, if torch's elastic agent has started the worker."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

from weft.clusters.base import MemberSpec
from weft.clusters.gateway import GatewayClient
from weft.clusters.stack_dumps import serve_stacks
from weft.comm.flight_recorder import PAGE, CallBoard, LastCall

GATEWAY = "WEFT_GATEWAY"  # the environment variable that names the launcher's socket


def stack_file(scratch: Path, rank: int) -> Path:
    return scratch / f"stack-{rank}"


def call_board(scratch: Path, rank: int) -> CallBoard:
    with (scratch / f"calls-{rank}").open("a+b") as file:
        file.truncate(PAGE)
        return CallBoard([rank], file.fileno())


class NodeHandle:
    def __init__(self, call: GatewayClient, rank: int, scratch: Path) -> None:
        self.spec = MemberSpec(rank, "worker", "", {})
        self._call = call
        self._board = call_board(scratch, rank)
        # The launcher sends the signal only once the file has its final name.
        path = scratch / f"new-{rank}"
        serve_stacks(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600))
        os.rename(path, stack_file(scratch, rank))

    def send(self, message: dict[str, Any]) -> None:
        self._call("send", rank=self.spec.member, data=message)

    def record_call(self, call: LastCall) -> None:
        self._board.write(self.spec.member, call)
