"""What Python users call: each function makes a request of its arguments, opens the cluster, and hands both on."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from weft.clusters.base import Cluster, Session
from weft.codecs.selection import Probe
from weft.config import CHECKED_STEPS, SETTING_NAMES, Config, RunFolder
from weft.driver.launch import result_before, resume_with, start, this_launch, together
from weft.driver.launch_consistency import fingerprint
from weft.driver.planning.auto_choices import survey
from weft.driver.planning.prepare import prepare
from weft.driver.request import make_config, open_cluster
from weft.driver.resume_request import place_to_resume, resumed_config
from weft.driver.supervision.results import RunResult
from weft.driver.supervision.stopping import Interrupts
from weft.driver.unknown_arguments import explains_unknown_arguments
from weft.errors import RunFolderError
from weft.patterns.base import Pattern
from weft.plan import Plan
from weft.report.audience import Audience
from weft.report.exporters import Observer
from weft.task_loading import check_not_imported

if TYPE_CHECKING:
    from weft.comm.fault_injection import Fault
    from weft.task import Task


@explains_unknown_arguments
def run(
    task: Task | str,
    pattern: Pattern | str = "allreduce",
    cluster: Cluster | str = "auto",
    *,
    task_options: Mapping[str, Any] | None = None,
    pattern_options: Mapping[str, Any] | None = None,
    workers: int | None = None,
    steps: int | None = None,
    epochs: float | None = None,
    batch: int | None = None,
    seed: int = 0,
    dtype: str = "auto",
    device: str = "auto",
    partition: str = "shuffle",
    balance: str = "none",
    link: str = "auto",
    port: int = 0,
    collective: str = "auto",
    threads: int = 1,
    deadline_s: float = 60.0,
    save_every: int | None = None,
    eval_every: int = 0,
    keep: int = 3,
    keep_best: str = "",
    stop_early: str = "",
    restarts: int | None = None,
    min_workers: int = 1,
    max_workers: int = 0,
    join_at: str = "",
    key: str = "",
    attack: str = "none",
    attackers: int = 0,
    trace: bool = False,
    tensorboard: bool = False,
    track: str | Sequence[str] = "",
    metrics_port: int = -1,
    insecure: bool = False,
    check_equivalence: int | bool = 0,
    tolerance: float | None = None,
    run_dir: str | Path | None = None,
    faults: Sequence[Fault] = (),
    observer: Observer | None = None,
    quiet: bool = False,
) -> RunResult:
    """Train ``task`` under ``pattern`` on ``cluster`` and return the result. The same as ``weft run``.

    ``cluster`` "auto": torchrun where torchrun started this program, else local. Under torchrun every process calls this
    and gets the same result; ``workers`` is then what torchrun started (elsewhere 1 by default), and ``insecure`` says that
    its hosts may talk in the clear.

    ``steps`` or ``epochs`` (one of them; default: the task's) count global batches of ``batch`` examples over all
    workers. ``save_every``: steps between checkpoints (None: a tenth of the run, 0: only at the end). ``deadline_s``
    bounds every wait of one process for another. ``restarts``: how often the run may begin anew from its newest checkpoint after a failure (None: only
    after a server of ``ps`` was killed, a few times; 0: never, and no server is started again). ``balance="auto"``: each worker's share of a batch follows its measured
    speed, with the same update. ``collective``: how an exchange by messages travels (direct, tree, ring, halving; auto chooses by
    size, world and speed). ``max_workers``: others may join (``weft.join``), up to so many at once, where the run says (``join_at``: HOST or
    HOST:PORT, by default on this host alone); with fewer than ``min_workers`` it waits; ``key``: the file that all must hold, from `weft key`. ``attack``: the last ``attackers`` workers or clients lie in this way, to try a robust rule. ``trace``: record what each process does when, into trace.json;
    ``metrics_port``: serve Prometheus (0: any free port, -1: no). ``check_equivalence``: compare the gradients of so many steps
    (True: 3) with those of one process first, to ``tolerance`` (None: by dtype). ``faults``: from weft.testing, for trials of recovery.

    ``keep_best="accuracy"``: keep the checkpoint at which this held-out metric was best. ``stop_early="accuracy:patience=5"``: end
    the run when it has not improved in so many evaluations. Both go by the evaluations that ``eval_every`` asks for.

    ``track``: show the run in "wandb", "mlflow" or "tensorboard"; several as a list, or with commas between them
    (``tensorboard=True`` is short for the last). ``observer``: a ``weft.Observer`` that hears every event; without one, the run's
    warnings are Python warnings. Progress is shown in a notebook, and on stderr if that is a terminal, unless ``quiet``.

    Raises ConfigError, TaskError or DataError before any worker starts; NotEquivalent before the first step; MemberFailed when a process fails and no restart
    is left; Interrupted when the user stopped it (the run can be resumed).

        result = weft.run("digits", workers=2, epochs=3)
        print(result.metrics["accuracy"], result.run_dir)
    """
    settings = {name: value for name, value in locals().items() if name in SETTING_NAMES}
    settings["check_equivalence"] = CHECKED_STEPS if check_equivalence is True else check_equivalence or 0
    config = make_config(
        task,
        pattern,
        cluster,
        task_options or {},
        pattern_options or {},
        faults=[f.to_dict() for f in faults],
        **settings,
    )
    with Audience(observer, quiet) as audience, open_cluster(config, cluster) as session:
        result = start(config, session, audience, run_dir)
        audience.show_result(result.as_json())
        return result


@explains_unknown_arguments
def resume(
    run_dir: str | Path,
    *,
    task: Task | None = None,
    pattern: Pattern | str | None = None,
    pattern_options: Mapping[str, Any] | None = None,
    cluster: str | None = None,
    workers: int | None = None,
    balance: str | None = None,
    link: str | None = None,
    port: int | None = None,
    collective: str | None = None,
    threads: int | None = None,
    deadline_s: float | None = None,
    save_every: int | None = None,
    eval_every: int | None = None,
    keep: int | None = None,
    keep_best: str | None = None,
    stop_early: str | None = None,
    restarts: int | None = None,
    min_workers: int | None = None,
    max_workers: int | None = None,
    join_at: str | None = None,
    key: str | None = None,
    trace: bool | None = None,
    tensorboard: bool | None = None,
    track: str | Sequence[str] | None = None,
    metrics_port: int | None = None,
    insecure: bool = False,
    faults: Sequence[Fault] = (),
    observer: Observer | None = None,
    quiet: bool = False,
    interrupts: Interrupts | None = None,
) -> RunResult:
    """Go on with a run from its newest good checkpoint: bit for bit, or with another number of workers, or under another pattern.

    What is None stays as it was, but under torchrun there are as many workers as it started. ``pattern_options`` are those of
    ``pattern``; without it, or with the run's own, they change what they name, and its other options stay. The plan says what of
    the old pattern's state the new one has no place for. ``task`` is needed where the run was started with a live object: only
    names are saved. Trackers go on with the runs that they have; ``track="none"`` turns them off. ``observer``, ``quiet``: see ``run``.
    Raises RunFolderError if there is no such run or it has ended; CheckpointError if no checkpoint of it is good, or it is of
    another model.

        weft.resume("runs/digits-allreduce-...", pattern=weft.Sharded(replicas=2), workers=4)
    """
    settings = {
        name: value for name, value in locals().items() if name in (*SETTING_NAMES, "cluster") and value is not None
    }
    settings["faults"] = [f.to_dict() for f in faults]
    check_not_imported()
    folder = RunFolder.open(run_dir)
    saved = folder.config()
    place = place_to_resume(saved, cluster)
    launch = this_launch(place.agents)
    if (result := result_before(folder, launch)) is not None:
        return result
    if task is None and not saved.task.target:
        raise RunFolderError(
            f"the task of {str(run_dir)!r} was a live object: resume with weft.resume(run_dir, task=...)."
        )
    config, notes = resumed_config(saved, place, task, pattern, pattern_options or {}, settings)
    with Audience(observer, quiet) as audience, open_cluster(config) as session:
        result = resume_with(config, folder, session, audience, interrupts, launch, notes, brings_task=task is not None)
        audience.show_result(result.as_json())
        return result


def explain(config: Config, session: Session, observer: Observer) -> Plan:
    """The plan, and nothing else."""
    request = fingerprint("explain", config)
    return together(config, session, request, lambda _: prepare(config, session, observer, None).plan, Plan)


def probe(config: Config, session: Session, observer: Observer, say: Callable[[str], None]) -> Probe:
    """Every link and codec measured, and what pays. ``say``: hears what is being measured."""
    request = fingerprint("probe", config)
    return together(config, session, request, lambda _: survey(config, session, observer, say), Probe)
