"""The launch command, which starts a script that has its own training loop."""

from __future__ import annotations

from typing import Annotated, Any

import typer
from typer.core import TyperCommand

from weft.cli.arguments import Env, Metrics, PatternSettings, UsageError, Verbose, with_default_steps
from weft.config import CHECKED_STEPS
from weft.errors import Incompatible
from weft.settings.run_settings import SETTINGS

TORCHRUN_OPTIONS = ("--nnodes", "--node-rank", "--master-", "--rdzv-", "--local-addr")


class LaunchCommand(TyperCommand):
    """A command that explains why an option of `weft run` does not apply to scripts."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        try:
            return super().parse_args(ctx, self._with_default_steps(args))
        except UsageError as error:
            flag = getattr(error, "option_name", "")
            if flag.replace("_", "-").startswith(TORCHRUN_OPTIONS):
                raise Incompatible(
                    f"{flag} is an option of torchrun. `weft launch` finds a free port itself, and starts the workers "
                    "of all hosts through ssh, as in --hosts a:4,b:4. To keep torchrun, call weft.patch_ddp() in the "
                    "script."
                ) from None
            if type(error).__name__ == "NoSuchOption" and flag.lstrip("-").replace("-", "_") in SETTINGS:
                raise Incompatible(
                    f"{flag} applies only to tasks started with `weft run`, because a script has its own training "
                    f"loop. If {flag} is an option of your script, put it after the script's name."
                ) from None
            raise

    def _with_default_steps(self, args: list[str]) -> list[str]:
        """Return ``args`` with the default step count added to any ``--check-equivalence`` that has no value.

        Arguments after the script's name belong to the script, and are left unchanged.
        """
        takes_value = {flag for each in self.params if not getattr(each, "is_flag", True) for flag in each.opts}
        args, place = list(args), 0
        while place < len(args) and args[place].startswith("-") and args[place] != "--":
            args[place] = with_default_steps(args, place)
            place += 1 + (args[place] in takes_value)
        return args


def launch(
    script: Annotated[
        list[str],
        typer.Argument(metavar="SCRIPT [ARGS]...", help="A Python file, followed by its own arguments."),
    ],
    o: PatternSettings,
    metric: Metrics,
    workers: Annotated[
        int | None,
        typer.Option("--workers", "-w", "--nproc-per-node", "--nproc_per_node", help="Number of workers. [default: 1]"),
    ] = None,
    hosts: Annotated[str, typer.Option(metavar="HOSTS", help=SETTINGS["hosts"].help, show_default=False)] = "",
    env: Env = None,
    insecure: Annotated[
        bool, typer.Option("--insecure", help="Allow the unencrypted traffic of Gloo and NCCL between hosts.")
    ] = False,
    restarts: Annotated[
        int,
        typer.Option(
            "--restarts",
            "--max-restarts",
            "--max_restarts",
            help="Start the script again after a failure, up to this many times. It must load its own checkpoint.",
        ),
    ] = 0,
    standalone: Annotated[bool, typer.Option("--standalone", hidden=True)] = False,
    pattern: Annotated[
        str | None,
        typer.Option(
            "--pattern", "-p", help="The pattern: allreduce, localsgd, gossip or sharded. [default: allreduce]"
        ),
    ] = None,
    compress: Annotated[str | None, typer.Option(help="Shorthand for -o compress=.")] = None,
    run_dir: Annotated[
        str | None,
        typer.Option(
            metavar="PATH",
            help="The run folder, from which run.load() resumes. [default: a new folder in runs/]",
        ),
    ] = None,
    track: Annotated[str | None, typer.Option(metavar="NAMES", help=SETTINGS["track"].help)] = None,
    keep: Annotated[int | None, typer.Option(help="Number of checkpoints to keep. [default: 3]")] = None,
    threads: Annotated[
        int | None, typer.Option(min=1, help="Compute threads per worker. [default: the cores divided by the workers]")
    ] = None,
    deadline: Annotated[
        float | None, typer.Option(help="Timeout in seconds for a worker waiting on another. [default: 1800]")
    ] = None,
    check_equivalence: Annotated[
        int,
        typer.Option(
            metavar="[K]",
            show_default=False,
            help=(
                "First compare the gradients of K steps with a single process, and do not train if they differ. "
                f"[default: off; {CHECKED_STEPS} if K is omitted]"
            ),
        ),
    ] = 0,
    tolerance: Annotated[
        float | None, typer.Option(help=f"{SETTINGS['tolerance'].help} [default: depends on the dtype]")
    ] = None,
    module: Annotated[bool, typer.Option("--module", "-m", help="Run SCRIPT as a module, like python -m.")] = False,
    verbose: Verbose = False,
) -> None:
    """Run a training script on several workers, in place of torchrun.

    The script uses DistributedDataParallel, directly or through a framework, or calls weft.attach(). See
    docs/scripts.md.
    """
    from weft.clusters.host_list import format_hosts, parse_env, parse_hosts
    from weft.scripts.launch import launcher
    from weft.scripts.spec import ScriptRequest, ScriptSpec
    from weft.settings.options import parse_assignments

    options = parse_assignments(o if compress is None else [*o, f"compress={compress}"], "pattern")
    pattern = pattern or ("allreduce" if options else None)
    request = ScriptRequest(
        pattern=pattern, options=options, run_dir=run_dir, track=track, keep=keep, deadline_s=deadline
    )
    if standalone and hosts:
        raise Incompatible("--standalone runs all workers on this machine, but --hosts lists others. Remove one.")
    slots = parse_hosts(hosts, workers) if hosts else {}
    spec = ScriptSpec(
        command=script,
        is_module=module,
        request=request,
        workers=sum(slots.values()) or (1 if workers is None else workers),
        threads=threads,
        insecure=insecure,
        env=parse_env(env, hosts),
        restarts=restarts,
        metrics=metric,
    )
    launcher.launch(spec, format_hosts(slots), check_equivalence, tolerance)
