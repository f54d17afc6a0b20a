"""The command that checks a machine."""

from __future__ import annotations

from typing import Annotated

import typer

from weft.cli.arguments import Env, Json, Verbose
from weft.cli.console import PipedConsole, print_json


def doctor(
    hosts: Annotated[
        str,
        typer.Option(metavar="NAMES", help="Check these machines through ssh, as in a,b:4, instead of this one."),
    ] = "",
    env: Env = None,
    insecure: Annotated[
        bool, typer.Option("--insecure", help="Also check NCCL between the hosts. Its traffic is not encrypted.")
    ] = False,
    deadline: Annotated[float, typer.Option(help="Seconds after which a single check fails.")] = 90,
    json_: Json = False,
    verbose: Verbose = False,
) -> None:
    """Check that this machine can train with every pattern.

    Checks versions, the driver, GPUs, NCCL and shared memory, and compares a short run of each pattern with one
    process. On GPUs, it also checks how failures end, and compares step times with DDP and FSDP2. Exits with status 1
    if a check fails.
    """
    import msgspec

    from weft.tools.doctor.checks import diagnose
    from weft.tools.doctor.findings import render

    progress = PipedConsole(stderr=True)
    with progress.status("Starting") as status:
        show = status.update if progress.is_terminal else progress.print
        findings = diagnose(hosts, insecure, deadline, lambda name: show(f"Checking {name}"), env)
    console = PipedConsole(stderr=json_)
    console.width = console.width if console.is_terminal else 120
    console.print(render(findings))
    passed = all(each.status != "failed" for each in findings)
    if json_:
        print_json({"passed": passed, "checks": msgspec.to_builtins(findings)})
    if not passed:
        raise typer.Exit(1)
