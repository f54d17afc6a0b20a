"""The launch command, which starts a script that has its own training loop."""

from __future__ import annotations

from typing import Annotated, Any

import typer

from weft.cli.arguments import Env, Metrics, PatternSettings, UsageError, Verbose, with_default_steps
from weft.cli.command_classes import Command
from weft.config import CHECKED_STEPS
from weft.errors import Incompatible
from weft.settings.run_settings import SETTINGS

WORKERS_PER_NODE = ("--nproc-per-node", "--nproc_per_node")


def _split_option(word: str) -> tuple[str, str, str]:
    """Split "--name=value" or "-nvalue" into the flag, a marker that is empty without a value, and the value."""
    if word.startswith("--"):
        return word.partition("=")
    return word[:2], word[2:3], word[2:]


class LaunchCommand(Command):
    """A command that also takes torchrun's options, and explains why those of `weft run` do not apply to scripts."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        try:
            return super().parse_args(ctx, self._rewrite_options(ctx, args))
        except UsageError as error:
            flag = getattr(error, "option_name", "")
            if type(error).__name__ == "NoSuchOption" and flag.lstrip("-").replace("-", "_") in SETTINGS:
                raise Incompatible(
                    f"{flag} applies only to tasks started with `weft run`, because a script has its own training "
                    f"loop. If {flag} is an option of your script, put it after the script's name."
                ) from None
            raise

    def _rewrite_options(self, ctx: Any, args: list[str]) -> list[str]:
        """Wrap each of torchrun's options in ``--torchrun=``. Weft's own names win over torchrun's abbreviations.

        Arguments after the script's name belong to the script, and are left unchanged.
        """
        from weft.scripts.launch.torchrun_options import find_option

        weft_flags = {flag: not getattr(each, "is_flag", True) for each in self.get_params(ctx) for flag in each.opts}
        options: list[str] = []
        rest = list(args)
        while rest and rest[0].startswith("-") and rest[0] not in ("-", "--"):
            word = with_default_steps(rest, 0)
            del rest[0]
            flag, equals, value = _split_option(word)
            option = (flag, weft_flags[flag]) if flag in weft_flags else find_option(flag)
            if option is None:
                return [*options, word, *rest]  # the parser reports the unknown option
            flag, takes_value = option
            is_valid = bool(equals or rest) if takes_value else not equals
            if not is_valid:
                return [*options, word, *rest]  # the parser reports the missing or unexpected value
            if takes_value and not equals:
                value = rest.pop(0)
            if flag in weft_flags and not (flag in WORKERS_PER_NODE and not value.isdecimal()):
                options += [flag, value] if takes_value else [flag]
            else:
                options.append(f"--torchrun={flag}={value}" if takes_value else f"--torchrun={flag}")
        return [*options, *rest]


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
    hosts: Annotated[str, typer.Option(metavar="NAMES", help=SETTINGS["hosts"].help, show_default=False)] = "",
    env: Env = None,
    insecure: Annotated[
        bool, typer.Option("--insecure", help="Allow the unencrypted traffic of Gloo and NCCL between hosts.")
    ] = False,
    restarts: Annotated[
        int | None,
        typer.Option(
            "--restarts",
            "--max-restarts",
            "--max_restarts",
            help="Restart after a failure, up to this many times. Without --recover, the script must resume itself.",
        ),
    ] = None,
    recover: Annotated[
        bool,
        typer.Option("--recover", help="Save a Trainer or Lightning script, and resume it after a fault or a stop."),
    ] = False,
    save_every: Annotated[
        int | None, typer.Option(min=1, help="Steps between the checkpoints of --recover. [default: by their cost]")
    ] = None,
    ignore_changed_files: Annotated[
        bool,
        typer.Option(
            "--ignore-changed-files",
            help="Let --recover return a finished result although a file in the script's arguments has changed.",
        ),
    ] = False,
    accept_lost_state: Annotated[
        bool,
        typer.Option("--accept-lost-state", help="Let run.load() continue without an object that it cannot restore."),
    ] = False,
    ddp_reducer: Annotated[
        bool,
        typer.Option("--ddp-reducer", help="Let DDP average the gradients itself, as under torchrun and on GPUs."),
    ] = False,
    torchrun: Annotated[list[str] | None, typer.Option(hidden=True)] = None,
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
            help="The run folder, from which run.load() and --recover resume. [default: a new folder in runs/]",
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

    The script uses DistributedDataParallel, directly or through a framework, or calls weft.attach(). torchrun's options
    and their PET_ variables work too, but --start-method has no effect. See docs/scripts.md.
    """
    from weft.clusters.host_list import format_hosts, parse_env, parse_hosts
    from weft.scripts.launch import launcher
    from weft.scripts.launch.torchrun_options import has_torchrun_variables
    from weft.scripts.spec import ScriptRequest, ScriptSpec
    from weft.settings.options import parse_assignments

    options = parse_assignments(o if compress is None else [*o, f"compress={compress}"], "pattern")
    pattern = pattern or ("allreduce" if options else None)
    request = ScriptRequest(
        pattern=pattern,
        options=options,
        run_dir=run_dir,
        track=track,
        keep=keep,
        deadline_s=deadline,
        accept_lost_state=accept_lost_state or None,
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
        recovers=recover,
        save_every=save_every or 0,
        ignores_changed_files=ignore_changed_files,
        keeps_ddp_reducer=ddp_reducer,
        metrics=metric,
    )
    if not (torchrun or has_torchrun_variables()):
        launcher.launch(spec, format_hosts(slots), check_equivalence, tolerance)
        return
    if hosts or check_equivalence or tolerance is not None:
        raise Incompatible(
            f"{'--hosts' if hosts else '--check-equivalence'} cannot be combined with torchrun's options or PET_ "
            "variables, under which torch starts the workers. Remove one or the other."
        )
    from weft.scripts.launch.elastic import launch_node

    shared = []
    if workers is not None:
        shared.append(f"--nproc-per-node={workers}")
    if standalone:
        shared.append("--standalone")
    launch_node(spec, [*shared, *(torchrun or ())])
