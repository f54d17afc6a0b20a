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
class Setting:
    help: str
    unset: str = ""  # describes the default in --help, if the value in Config would be misleading
    flags: Sequence[str] = ()  # overrides the flag derived from the field name
    metavar: str | None = None
    resumes: bool = True  # whether the setting can be changed when resuming


#: Keyed by field name, in the order that --help lists them.
SETTINGS: dict[str, Setting] = {
    "workers": Setting("how many workers", "1, or as many as torchrun started", flags=("--workers", "-w")),
    "steps": Setting("length in steps, each with one global batch", "the task's", resumes=False),
    "epochs": Setting("length in passes over the training set (instead of --steps)", "the task's", resumes=False),
    "batch": Setting("examples in a global batch, of all workers together", "the task's", resumes=False),
    "seed": Setting("seed of all random numbers", resumes=False),
    "dtype": Setting("dtype of parameters and data: float32 or float64; auto: as the task makes them", resumes=False),
    "device": Setting("auto, cpu or cuda", resumes=False),
    "partition": Setting(
        "who gets which examples: shuffle (dealt anew each epoch), random, stratified, contiguous, dirichlet:0.3, ...",
        resumes=False,
    ),
    "balance": Setting(
        "none: equal shares of a batch; auto: shares by each worker's measured speed, for the same update"
    ),
    "link": Setting("transport between workers: auto, shm, tcp, gloo, nccl"),
    "port": Setting("with --link tcp: worker r listens on port + r of the loopback address (0: any free)"),
    "collective": Setting(
        "all-reduce algorithm (--link tcp): direct, tree, ring, halving, or auto: by size, number of workers and the link's speed"
    ),
    "threads": Setting("compute threads of each worker"),
    "deadline_s": Setting(
        "seconds that a worker waits for another before the run fails, 0.01 or more", flags=("--deadline",)
    ),
    "save_every": Setting("steps between checkpoints (0: only at the end)", "a tenth of the run"),
    "eval_every": Setting(
        "steps between evaluations on held-out data (0: only at the end; the plan chooses a period where a metric is watched)"
    ),
    "keep": Setting("how many checkpoints are kept"),
    "keep_best": Setting(
        "also keep the checkpoint that is best on held-out data: accuracy, loss, rmse:min", metavar="METRIC"
    ),
    "stop_early": Setting(
        "end when so many evaluations in a row bring no better one: accuracy:patience=5, loss:patience=3:min_delta=0.01",
        metavar="METRIC",
    ),
    "restarts": Setting(
        "how often the run restarts automatically after a failure",
        "0; under ps whenever a server is killed, a few times",
    ),
    "min_workers": Setting("with --max-workers: with fewer the run waits for others to join"),
    "max_workers": Setting("others may join the run (`weft join`), until there are so many workers (0: nobody)"),
    "join_at": Setting(
        "with --max-workers: the address of this host where others reach the run",
        "127.0.0.1, any free port",
        metavar="HOST[:PORT]",
    ),
    "key": Setting(
        "with --max-workers: a file from `weft key`. Only who holds it can join, and all is encrypted", metavar="FILE"
    ),
    "attack": Setting(
        f"simulate Byzantine workers: {', '.join(ATTACK_NAMES)}; -o combine= chooses the defence", resumes=False
    ),
    "attackers": Setting("with --attack: number of attackers (the last workers or clients)", resumes=False),
    "trace": Setting("record what each worker does when: trace.json, for Perfetto"),
    "tensorboard": Setting("short for --track tensorboard"),
    "track": Setting(
        "show the run in wandb, mlflow or tensorboard; several with commas between them, or none", metavar="NAMES"
    ),
    "metrics_port": Setting("serve Prometheus metrics on this port of the loopback address (0: any free; -1: none)"),
    "insecure": Setting("under torchrun, or with --join-at: let several hosts talk unencrypted and unauthenticated"),
    "check_equivalence": Setting(
        "first compare K steps with one process's, gradient by gradient, and do not train if they differ",
        f"off; without a number {CHECKED_STEPS}",
        metavar="[K]",
        resumes=False,
    ),
    "tolerance": Setting(
        "of --check-equivalence: largest difference, relative to the gradient's norm", "by dtype", resumes=False
    ),
}
#: Settings that default to None, so that the task or the cluster can choose them.
LEFT_OPEN = ("workers", "batch")


def takes_settings(
    names: Iterable[str] = SETTINGS,
    *,
    resuming: bool = False,
    left_open: Collection[str] = LEFT_OPEN,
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
        own = list(inspect.signature(command, eval_str=True).parameters.values())
        first = [each for each in own if each.kind is each.POSITIONAL_OR_KEYWORD]
        last = [each for each in own if each.kind is each.KEYWORD_ONLY]
        taken = [
            option(name, resuming, name in left_open, (unset or {}).get(name, SETTINGS[name].unset))
            for name in names
            if not resuming or SETTINGS[name].resumes
        ]
        parameters = [*first, *taken, *last]
        command.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
        command.__annotations__ = {each.name: each.annotation for each in parameters}
        return command

    return decorate


def option(name: str, resuming: bool, is_open: bool, unset: str) -> inspect.Parameter:
    setting, kind, default = SETTINGS[name], get_type_hints(Config)[name], DEFAULTS[name]
    if is_open:
        kind, default, unset = kind | None, None, unset or str(default)
    text, flags = setting.help, setting.flags
    if resuming and name != "insecure":  # --insecure must be repeated on every resume
        kind, default = kind | None, None
    elif kind is bool:
        flags = flags or (f"--{name}",)  # omits the --no-<name> flag
    if unset and not resuming:
        text = f"{text} [default: {unset}]"
    told = typer.Option(*flags, help=text, metavar=setting.metavar, show_default=not unset and default is not None)
    return inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=default, annotation=Annotated[kind, told])


DEFAULTS: dict[str, Any] = {field.name: field.default for field in msgspec.structs.fields(Config)}
