"""The commands for federated learning between real sites: serve and site."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any

import typer

from weft.cli.arguments import Compress, Json, PatternSettings, TaskArgument, TaskSettings, VerboseRun
from weft.cli.console import echo, open_terminal
from weft.cli.training import open_run, parse_options
from weft.errors import reject_urls
from weft.settings.run_settings import takes_settings

SERVER_SETTINGS = (
    *("batch", "seed", "dtype", "threads", "save_every", "eval_every", "keep", "keep_best", "stop_early", "restarts"),
    *("tensorboard", "track", "metrics_port", "accept_lost_state"),
)


@takes_settings(SERVER_SETTINGS, unset={"save_every": "1"})
def serve(
    task: TaskArgument,
    t: TaskSettings,
    o: PatternSettings,
    roster: Annotated[Path, typer.Option(metavar="FOLDER", help="The folder with each site's .pub file.")],
    key: Annotated[Path, typer.Option(metavar="FILE", help="The server's key, from `weft key --name`.")],
    listen: Annotated[
        str, typer.Option(metavar="HOST:PORT", help="The address that sites connect to.")
    ] = "127.0.0.1:7700",
    quorum: Annotated[int, typer.Option(help="The updates that a round needs. 0 is a majority of its sites.")] = 0,
    deadline: Annotated[float, typer.Option(help="Seconds that a round waits for a site's answer.")] = 600.0,
    wait: Annotated[float, typer.Option(help="Seconds to wait for a quorum of sites to connect.")] = 3600.0,
    compress: Compress = None,
    *,
    run_dir: Annotated[Path | None, typer.Option(help="The run folder. [default: a new folder in runs/]")] = None,
    json_: Json = False,
    verbose: VerboseRun = False,
    **settings: Any,
) -> None:
    """Run the server of a federation between real sites.

    It takes the options of the federated pattern and needs no data. Each site connects with `weft site`.
    """
    from weft import driver

    reject_urls(roster=roster, key=key, run_dir=run_dir)
    site_options = {"roster": roster.absolute(), "key": key.absolute(), "listen": listen, "quorum": quorum}
    site_options |= {"timeout_s": deadline, "wait_s": wait}
    o = [*o, *(f"sites.{name}={value}" for name, value in site_options.items())]
    options = parse_options(t, o, None, compress or None)
    session, config = open_run(task, "federated", *options, "local", settings | {"workers": 1, "partition": "shuffle"})
    with session, open_terminal(json_, quiet=False, verbose=verbose) as terminal:
        terminal.close_with(driver.start(config, session, terminal, run_dir, driver.Interrupts(lasting=True)))


def site(
    file: Annotated[Path, typer.Argument(metavar="FILE", help="The site's TOML file (see docs/sites.md).")],
    check: Annotated[
        bool, typer.Option("--check", help="Only test the keys, the data, the connection and one local round.")
    ] = False,
) -> None:
    """Take part in a federation with this site's data.

    The site makes one outgoing connection, and sends only what its file allows.
    """
    from weft.sites.site_process import check_site, run_site

    (check_site if check else run_site)(file, lambda line: echo(line, flush=True))
