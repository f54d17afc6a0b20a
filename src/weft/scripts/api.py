"""`weft.attach` and `weft.patch_ddp`, which connect a script's process to the other workers of a run."""

from __future__ import annotations

import functools
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NoReturn

from weft.engine.pattern import Pattern
from weft.errors import ConfigError, Incompatible, WeftError, to_wire
from weft.job.pattern_references import as_built_in, name_pattern
from weft.scripts.attached.equivalence.trial import EquivalenceTrial
from weft.scripts.attached.lockstep import Lockstep
from weft.scripts.attached.random_numbers import broadcast_random_state, gpu_generators, seed_all, set_state
from weft.scripts.attached.run import AttachedRun
from weft.scripts.connection import connect
from weft.scripts.ddp.interception import intercept
from weft.scripts.ddp.run import DDPRun
from weft.scripts.process import Process, this_process
from weft.scripts.request import ONLY_BUILT_IN
from weft.scripts.spec import ScriptRequest


def attach(
    pattern: Pattern | str | None = None,
    *,
    pattern_options: Mapping[str, Any] | None = None,
    run_dir: str | Path | None = None,
    track: str | None = None,
    keep: int | None = None,
    deadline_s: float | None = None,
    insecure: bool = False,
    accept_lost_state: bool = False,
) -> AttachedRun:
    """Connect this script to the other workers started by `weft launch`, torchrun, srun or mpirun.

    A script started without a launcher runs as a single process. Call this before the script uses random numbers,
    because all workers adopt the random state of worker 0. A second call returns the same run. The arguments mirror the
    options of `weft launch`, for scripts that are started another way.

    Args:
        pattern: A pattern instance or name: "allreduce" (the default), "localsgd", "gossip" or "sharded".
        pattern_options: Options for a pattern that is given by name.
        run_dir: The run folder. Defaults to a new folder in runs/.
        track: Trackers to log to, separated by commas: "wandb", "mlflow", "tensorboard".
        keep: The number of checkpoints to keep. Defaults to 3.
        deadline_s: The timeout for a worker waiting on another. Defaults to 1800.
        insecure: Allow unencrypted, unauthenticated traffic between hosts.
        accept_lost_state: Let ``run.load()`` continue without an object that it cannot restore.

    Returns:
        This worker's handle on the run.

    Raises:
        ConfigError: If the arguments are invalid, conflict with the launcher's options, or differ between workers.

    Example:
        run = weft.attach()
        model, optimizer, loader = run.prepare(model, optimizer, loader)
    """
    asked = request_of(pattern, pattern_options, run_dir, track, deadline_s, keep, accept_lost_state)
    process = this_process()
    if process.spec is not None and process.spec.recovers:
        raise Incompatible(
            "--recover does not apply to a script that calls weft.attach(), which saves with run.save(). Launch it "
            "with --restarts instead."
        )
    if process.spec is not None and process.spec.keeps_ddp_reducer:
        raise Incompatible(
            "--ddp-reducer does not apply to a script that calls weft.attach(), which does not use "
            "DistributedDataParallel. Remove the option."
        )
    if isinstance(run := process.run, AttachedRun):
        if not run.finished and asked in (ScriptRequest(), process.asked):
            return run
        if process.world > 1:
            raise ConfigError(
                "weft.attach() can be called only once with several workers. To train another model, call run.prepare "
                "again."
            )
    process.is_attaching = True
    process.asked = asked
    process.patches.undo()
    process.restore_variables()
    if process.run is not None:
        process.run.finish()
    if settings := process.spec and process.spec.trial:
        seed_all(0)
    rendezvous, link, recorder = connect(process, asked, insecure, "weft.attach")
    on_gpu = gpu_generators(rendezvous.own_device())
    set_state(broadcast_random_state(link, on_gpu), on_gpu)
    lockstep = Lockstep(link)
    trial = EquivalenceTrial(settings, lockstep, functools.partial(end_trial, process, lockstep)) if settings else None

    def on_prepared() -> None:
        process.send({"prepared": True})
        process.end_first()

    process.run = run = AttachedRun(rendezvous, lockstep, recorder, on_prepared, trial)
    process.on_log = recorder.log
    process.end_first()
    return run


def patch_ddp(
    pattern: Pattern | str | None = None,
    *,
    pattern_options: Mapping[str, Any] | None = None,
    run_dir: str | Path | None = None,
    track: str | None = None,
    deadline_s: float | None = None,
    insecure: bool = False,
) -> None:
    """Route the communication of all ``DistributedDataParallel`` models created after this call through Weft.

    Use this under torchrun, srun or mpirun. `weft launch` applies it automatically. All ranks must call it before they
    wrap a model or start a framework's trainer.

    Args:
        pattern: A pattern instance or name: "allreduce" (the default), "localsgd" or "gossip".
        pattern_options: Options for a pattern that is given by name.
        run_dir: The run folder. Defaults to a new folder in runs/.
        track: Trackers to log to, separated by commas: "wandb", "mlflow", "tensorboard".
        deadline_s: The timeout for a worker waiting on another. Defaults to 1800.
        insecure: Allow unencrypted, unauthenticated traffic between hosts.

    Raises:
        ConfigError: If the arguments are invalid or differ between workers, or if training has already begun.

    Example:
        weft.patch_ddp(weft.LocalSGD(every=20))
        trainer.train()
    """
    asked = request_of(pattern, pattern_options, run_dir, track, deadline_s)
    process = this_process()
    if process.run is not None:
        raise ConfigError(
            "weft.patch_ddp() was called twice, after weft.attach(), or after training began. Call it once, at the top "
            "of the script."
        )
    rendezvous, link, recorder = connect(process, asked, insecure, "weft.patch_ddp")
    process.asked = asked
    process.run = DDPRun(process, rendezvous, recorder, link)
    intercept(process)


def request_of(
    pattern: Pattern | str | None,
    options: Mapping[str, Any] | None,
    run_dir: str | Path | None,
    track: str | None,
    deadline_s: float | None,
    keep: int | None = None,
    accept_lost_state: bool = False,
) -> ScriptRequest:
    if isinstance(pattern, Pattern):
        pattern = as_built_in(pattern, ONLY_BUILT_IN)
    name, given = name_pattern(pattern or "allreduce", options or {}) if pattern or options else (None, {})
    folder = None if run_dir is None else str(run_dir)
    return ScriptRequest(
        pattern=name,
        options=given,
        run_dir=folder,
        track=track,
        keep=keep,
        deadline_s=deadline_s,
        accept_lost_state=accept_lost_state or None,
    )


def end_trial(process: Process, lockstep: Lockstep, verdict: str | WeftError) -> NoReturn:
    """Report the verdict of an equivalence trial to the launcher, and exit immediately.

    The script's cleanup code is skipped, so that it cannot save or upload a half-trained model.
    """
    process.send({"verdict": verdict} if isinstance(verdict, str) else {"error": to_wire(verdict)})
    lockstep.link.close()
    os._exit(0 if isinstance(verdict, str) else verdict.code)
