"""The settings that the launcher passes to a script's workers. Importing this module loads neither torch nor NumPy."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Any

import msgspec

from weft.errors import ConfigError, reject_urls
from weft.machine.resource_limits import usable_cores
from weft.utils.redaction import without_secrets
from weft.utils.safe_text import sanitize
from weft.utils.shell_commands import assignments, weft_command

DEADLINE_S = 1800.0  # the same as torch's, because one worker may evaluate or download while the others wait


class ScriptRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The requested settings of a script's run. None means unspecified."""

    pattern: str | None = None
    options: dict[str, Any] = {}
    run_dir: str | None = None
    track: str | None = None
    keep: int | None = None
    deadline_s: float | None = None
    accept_lost_state: bool | None = None

    def __post_init__(self) -> None:
        reject_urls(run_dir=self.run_dir)

    def merged(self, other: ScriptRequest, where: str) -> ScriptRequest:
        """Combine these settings with ``other``, and raise ConfigError if they conflict.

        ``where`` names the source of ``other`` in the error message.
        """
        given = {name: value for name, value in msgspec.structs.asdict(other).items() if value not in (None, {})}
        for name in given.keys() - {"options"}:
            ours = self._meaning(name)
            theirs = other._meaning(name)
            if ours not in (None, theirs):
                raise ConfigError(
                    f"{name} is set to {ours!r} in the launch command, but to {theirs!r} in {where}. Remove one "
                    "of the two settings."
                )
        return msgspec.structs.replace(self, **given)

    def _meaning(self, name: str) -> object:
        from weft.patterns import registry

        value = getattr(self, name)
        if value is not None and name == "pattern":
            return registry.build(value, self.options)
        return str(Path(value).resolve()) if value is not None and name == "run_dir" else value


class TrialSettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The settings of a ``--check-equivalence`` trial. ``tape`` is the folder for the single process's recording."""

    tape: str
    steps: int
    tolerance: float | None
    journal: str = ""  # the folder that records how to undo the script's file changes


class ScriptSpec(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A script and the settings that it runs with.

    Attributes:
        command: The script, or the name of a module, and its arguments.
        threads: The compute threads of each worker, or None to divide the cores between a host's workers.
        restarts: The limit on restarts, or None to restart only with ``recovers``, after infrastructure faults.
        recovers: Whether Weft saves and resumes the script's framework.
        save_every: The steps between those saves, or 0 to choose the interval by their cost.
        ignores_changed_files: Whether a finished call returns its result even if its arguments' files have changed.
        launch_id: The batch job, a slash, and a token that automatic restarts keep. A requeued job has no token.
        parameters_file: Where worker 0 then saves the trained parameters, for `weft chaos`.
        keeps_ddp_reducer: Whether DDP averages the gradients itself, without Weft's hook.
        metrics: The values of ``--metric``.
        environment: Extra environment variables.
        env: The names of the variables that ``--env`` forwards to other hosts.
        budget: A limit on "seconds", "steps" or "examples", after which the launcher ends the script.
        outputs: A folder that receives the script's output files in place of the working directory.
        is_verified: Whether the script has passed the equivalence check.
        is_virtual_network: Whether the workers share a machine, but communicate as if each had its own.
        bytes_per_s: A limit on the sending rate of Weft's links, or 0.
    """

    command: list[str]
    is_module: bool = False
    request: ScriptRequest = ScriptRequest()
    workers: int = 1
    threads: int | None = None
    insecure: bool = False
    restarts: int | None = None
    recovers: bool = False
    save_every: int = 0
    ignores_changed_files: bool = False
    launch_id: str = ""
    parameters_file: str = ""
    keeps_ddp_reducer: bool = False
    metrics: list[str] = []
    environment: dict[str, str] = {}
    env: list[str] | None = None
    budget: dict[str, float] = {}
    outputs: str = ""
    trial: TrialSettings | None = None
    is_verified: bool = False
    is_virtual_network: bool = False
    bytes_per_s: float = 0.0

    # The supervisor fills in the rest.
    folder: str = ""  # the run folder, which the launcher has created and locked
    hosts: list[list[int]] = []  # the ranks on each host
    restart: int = 0
    attempt: str = ""  # a name for this start of the workers, if torch's elastic agent starts them

    def with_workers(self, workers: int) -> ScriptSpec:
        """Return a copy for that many workers, with their number in place of ``{workers}`` in the arguments."""
        command = [self.command[0], *(word.replace("{workers}", str(workers)) for word in self.command[1:])]
        return msgspec.structs.replace(self, workers=workers, command=command)

    def launch_command(self, hosts: str = "") -> str:
        """Return the `weft launch` command that runs the script with these settings."""
        request = self.request
        words = ["--hosts", hosts] if hosts else ["--workers", str(self.workers)]
        if hosts and self.insecure:
            words.append("--insecure")
        words += [f"--env={name}" for name in self.env or ()]
        if self.threads:
            words += ["--threads", str(self.threads)]
        if request.pattern not in (None, "allreduce"):
            words += ["--pattern", str(request.pattern)]
        words += [word for each in assignments(request.options) for word in ("-o", each)]
        return weft_command("launch", *words, *without_secrets(self.command))

    @property
    def target(self) -> str:
        """The script in the form of a task's target, which is how agents copy it to other hosts."""
        return f"{self.command[0] if self.is_module else os.path.abspath(self.command[0])}:"


NEEDS_A_FRAMEWORK = (
    "--recover needs a script that trains with Hugging Face's Trainer or with Lightning. For your own loop, call "
    "weft.attach(), run.save() and run.load(), and launch it with --restarts instead. See docs/attach.md."
)
NEEDS_THE_HOOK = (
    "--ddp-reducer leaves the gradients to DistributedDataParallel, so Weft cannot apply a pattern, its options or a "
    "codec. Remove one or the other."
)


def thread_variables(threads: int | None, workers_here: int) -> dict[str, str]:
    if threads:
        return dict.fromkeys(("OMP_NUM_THREADS", "MKL_NUM_THREADS"), str(threads))
    share = max(1, int(usable_cores()) // workers_here)
    return {"OMP_NUM_THREADS": os.environ.get("OMP_NUM_THREADS", str(share))}


def say(text: str) -> None:
    print(f"weft: {sanitize(text)}", file=sys.stderr, flush=True)
