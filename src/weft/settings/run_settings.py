"""The command-line options for run settings, shared by `weft run`, `explain`, `resume`, `probe` and others.

Types and defaults come from the fields of ``Config``. This module adds the flags and help texts.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Annotated, Any, TypeVar, get_type_hints

import msgspec
import typer

from weft.aggregate.combine import ATTACK_NAMES
from weft.config import CHECKED_STEPS, Config

F = TypeVar("F", bound=Callable[..., None])


@dataclass(frozen=True)
class RunSetting:
    help: str
    unset: str = ""  # describes the default in --help, if the value in Config would be misleading
    flags: Sequence[str] = ()  # overrides the flag derived from the field name
    metavar: str | None = None
    resumes: bool = True  # whether the setting can be changed when resuming


#: Keyed by field name, in the order that --help lists them.
SETTINGS: dict[str, RunSetting] = {
    "workers": RunSetting("Number of workers.", unset="1, or as many as torchrun started", flags=("--workers", "-w")),
    "steps": RunSetting("Total number of training steps. Each step uses one global batch.", unset="set by the task"),
    "epochs": RunSetting("Total number of epochs. Use this or --steps.", unset="set by the task"),
    "batch": RunSetting("Global batch size, summed over all workers.", unset="set by the task", resumes=False),
    "reduction": RunSetting(
        "How to combine the losses of a batch's parts: sum, mean as under DistributedDataParallel, or auto to find out "
        "which of them gives the result of one process."
    ),
    "init_from": RunSetting(
        "Start from the weights of another run, or of one of its checkpoints.", metavar="RUN", resumes=False
    ),
    "init_matching": RunSetting(
        "With --init-from, load only the weights whose names and shapes match, as for a new head.", resumes=False
    ),
    "seed": RunSetting("Random seed.", resumes=False),
    "dtype": RunSetting(
        "Dtype of parameters and data: float32, float64, or auto to keep the task's dtypes.", resumes=False
    ),
    "device": RunSetting("Device type: auto, cpu or cuda."),
    "partition": RunSetting(
        "How examples are assigned to workers: shuffle (reshuffled every epoch), random, stratified, contiguous, "
        "dirichlet:0.3, ..., or shards to divide a stream.",
        resumes=False,
    ),
    "balance": RunSetting(
        "Local batch sizes: none keeps them equal, and auto adapts them to each worker's measured speed. The update "
        "is the same.",
        unset="none, but --pattern auto turns it on for unequal workers",
    ),
    "link": RunSetting("Transport between workers: auto, shm, tcp, gloo, nccl or hierarchical."),
    "port": RunSetting(
        "With --link tcp, worker r listens on this port + r of the loopback address. 0 picks free ports."
    ),
    "collective": RunSetting(
        "All-reduce algorithm for --link tcp: direct, tree, ring, halving, or auto to choose by message size, worker "
        "count and link speed."
    ),
    "threads": RunSetting("Compute threads per worker."),
    "loaders": RunSetting(
        "Processes per worker that load batches ahead, or auto to choose by the loading time. The result is the same.",
        unset="auto",
        metavar="N",
    ),
    "deadline_s": RunSetting(
        "Seconds without progress after which the run restarts. At least 0.01.",
        flags=("--deadline",),
    ),
    "save_every": RunSetting(
        "Steps between checkpoints, 0 to save only at the end, or auto to adapt to the cost of saving.",
        unset="auto",
        metavar="STEPS",
    ),
    "eval_every": RunSetting(
        "Steps between validation passes. 0 validates only at the end, or picks an interval if a metric is monitored."
    ),
    "eval_batch": RunSetting(
        "Validation batch size per worker.",
        unset="four times the size of a micro-batch, or --batch for a loss that compares examples",
    ),
    "keep": RunSetting("Number of checkpoints to keep."),
    "checkpoint_copy": RunSetting(
        "Keep a verified second copy of the checkpoints here. `weft resume` accepts it too.", metavar="DIR|URL"
    ),
    "keep_best": RunSetting(
        "Also keep the checkpoint with the best validation metric, such as accuracy, loss or rmse:min.",
        metavar="METRIC",
    ),
    "stop_early": RunSetting(
        "Stop when a validation metric no longer improves, as in accuracy:patience=5 or "
        "loss:patience=3:min_delta=0.01.",
        metavar="METRIC",
    ),
    "restarts": RunSetting(
        "Maximum number of restarts after any failure, including an exception in the task.",
        unset="restart after infrastructure faults or a lack of memory",
    ),
    "skip_bad_steps": RunSetting("Skip up to this many steps whose loss or gradient is non-finite in a replay too."),
    "accept_lost_state": RunSetting(
        "Continue with a warning if a restored run computes something else or reads other data. The run remembers this."
    ),
    "hosts": RunSetting(
        "Train on these machines through ssh, as in a,b:4 for one worker on a and four on b. @FILE reads them from a "
        "file. A host with :0 runs only parameter servers.",
        metavar="NAMES",
    ),
    "env": RunSetting("With --hosts, forward this environment variable. Can be repeated.", metavar="NAME"),
    "min_workers": RunSetting(
        "The fewest workers to start or continue with. With --max-workers, the run waits for others to join."
    ),
    "start_timeout_s": RunSetting(
        "Seconds to wait for all hosts at the start. The run then starts without them, if --min-workers allows.",
        unset="600",
        flags=("--start-timeout",),
    ),
    "max_workers": RunSetting("Let workers join with `weft join`, up to this many in total. 0 disables joining."),
    "join_at": RunSetting(
        "With --max-workers, the address on this host that joining workers connect to.",
        unset="127.0.0.1, any free port",
        metavar="HOST[:PORT]",
    ),
    "key": RunSetting(
        "A key file from `weft key` that encrypts and authenticates traffic between hosts. --hosts creates its own.",
        metavar="FILE",
    ),
    "attack": RunSetting(
        f"Simulate Byzantine workers: {', '.join(ATTACK_NAMES)}. Choose the defense with -o combine=.", resumes=False
    ),
    "attackers": RunSetting(
        "With --attack, the number of attackers. They are the last workers or clients.", resumes=False
    ),
    "trace": RunSetting("Record a timeline of every worker in trace.json, for Perfetto."),
    "tensorboard": RunSetting("Shorthand for --track tensorboard."),
    "track": RunSetting(
        "Experiment trackers to log to, separated by commas: wandb, mlflow, tensorboard, or none.", metavar="NAMES"
    ),
    "metrics_port": RunSetting(
        "Serve Prometheus metrics on this loopback port. 0 picks a free port, and -1 disables it."
    ),
    "insecure": RunSetting("Allow unencrypted, unauthenticated traffic between hosts, which Gloo and NCCL need."),
    "check_equivalence": RunSetting(
        "First compare K steps with a single process, and do not train if they differ.",
        unset=f"off; {CHECKED_STEPS} if K is omitted",
        metavar="[K]",
        resumes=False,
    ),
    "tolerance": RunSetting(
        "Largest difference that --check-equivalence accepts, relative to the gradient norm.",
        unset="depends on the dtype",
        resumes=False,
    ),
}
#: Settings that default to None, so that the task, the cluster or the pattern can choose them.
DEFAULT_TO_NONE = ("workers", "batch", "balance", "seed", "eval_every", "keep", "keep_best", "stop_early")


def takes_settings(
    names: Iterable[str] = SETTINGS,
    *,
    resuming: bool = False,
    left_open: Collection[str] = DEFAULT_TO_NONE,
    unset: Mapping[str, str] | None = None,
) -> Callable[[F], F]:
    """Return a decorator that replaces a command's ``**settings`` with one command-line option per setting.

    The options are inserted before the command's keyword-only parameters.

    Args:
        names: The settings to include.
        resuming: Include only the settings that can change on resume, and default them to None.
        left_open: Settings that always default to None.
        unset: Overrides for the defaults shown in ``--help``.
    """

    def decorate(command: F) -> F:
        declared = list(inspect.signature(command, eval_str=True).parameters.values())
        first = [each for each in declared if each.kind is each.POSITIONAL_OR_KEYWORD]
        last = [each for each in declared if each.kind is each.KEYWORD_ONLY]
        options = [
            option(name, resuming, name in left_open, (unset or {}).get(name, SETTINGS[name].unset))
            for name in names
            if not resuming or SETTINGS[name].resumes
        ]
        parameters = [*first, *options, *last]
        command.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
        command.__annotations__ = {each.name: each.annotation for each in parameters}
        return command

    return decorate


def option(name: str, resuming: bool, is_open: bool, unset: str) -> inspect.Parameter:
    setting = SETTINGS[name]
    kind = TYPES[name]
    default = DEFAULTS[name]

    # Adapt the type and default of the Config field to the command line.
    if name in ("save_every", "loaders"):  # they also take "auto"
        kind = str | None
    if is_open:
        unset = unset or str(default)
        kind = kind | None
        default = None
    text = setting.help
    flags = setting.flags
    if resuming and name != "insecure":  # --insecure must be repeated on every resume
        kind = kind | None
        default = None
    elif kind is bool:
        flags = flags or (flag_of(name),)  # omits the --no-<name> flag
    if unset and not resuming:
        text = f"{text} [default: {unset}]"
    info = typer.Option(*flags, help=text, metavar=setting.metavar, show_default=not unset and default is not None)
    return inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=default, annotation=Annotated[kind, info])


def flag_of(name: str) -> str:
    """Return the command-line flag for the argument ``name``, such as "--deadline" for "deadline_s"."""
    flags = SETTINGS[name].flags if name in SETTINGS else ()
    return flags[0] if flags else f"--{name.replace('_', '-')}"


def flags_for(arguments: Mapping[str, Any]) -> list[str]:
    """Return the command-line words for the run settings among ``arguments``."""
    words = []
    for name in filter(SETTINGS.__contains__, arguments):
        flag = flag_of(name)
        words += [flag] if arguments[name] is True else [flag, str(arguments[name])]
    return words


TYPES = get_type_hints(Config)
DEFAULTS: dict[str, Any] = {field.name: field.default for field in msgspec.structs.fields(Config)}
