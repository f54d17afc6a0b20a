"""The Python entry points. Each builds a ``Config`` from its arguments and runs it on a cluster."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from weft.clusters import rank_here
from weft.clusters.agents.versions import versions
from weft.clusters.base import Cluster, Session
from weft.clusters.interrupts import Interrupts
from weft.codecs.selection import Probe
from weft.config import CHECKED_STEPS, SETTING_NAMES, Config, TaskRef
from weft.driver.finished_runs import check_extension
from weft.driver.launch import finished_result, lead_or_follow, resume_with, start, this_launch
from weft.driver.launch_consistency import fingerprint
from weft.driver.parent_run import find_parent
from weft.driver.planning.auto_choices import survey
from weft.driver.planning.from_shapes import plan_without_preflight, why_needs_values
from weft.driver.planning.prepare import prepare
from weft.driver.planning.replanning import Replanner
from weft.driver.rejoin import rejoin
from weft.driver.request import make_config, open_cluster
from weft.driver.restarted_jobs import stage_of
from weft.driver.resume_request import cluster_to_resume_on, resumed_config, resumed_layout, with_task_options
from weft.driver.unknown_arguments import explains_unknown_arguments
from weft.engine.pattern import Pattern
from weft.errors import ConfigError, MemberFailed, RunFolderError, TaskError, WeftError
from weft.job.fitted_settings import DEFAULT_BALANCE, DEFAULT_PATTERN
from weft.job.pattern_references import earlier_pattern
from weft.job.references import make_task_ref
from weft.job.result import RunResult
from weft.patterns.user_patterns import forget_edited_files
from weft.plan import Plan
from weft.report.audience import ApiObserver
from weft.report.exporters import Observer
from weft.storage.run_folder import RunFolder
from weft.user_code.importing import check_not_imported

if TYPE_CHECKING:
    from weft.comm.fault_injection import Fault
    from weft.task import Task


@explains_unknown_arguments
def run(
    task: Task | str,
    pattern: Pattern | str = DEFAULT_PATTERN,
    cluster: Cluster | str = "auto",
    *,
    task_options: Mapping[str, Any] | None = None,
    pattern_options: Mapping[str, Any] | None = None,
    workers: int | None = None,
    steps: int | None = None,
    epochs: float | None = None,
    batch: int | None = None,
    init_from: str | Path = "",
    init_matching: bool = False,
    seed: int | None = None,
    dtype: str = "auto",
    device: str = "auto",
    partition: str = "shuffle",
    balance: str = DEFAULT_BALANCE,
    link: str = "auto",
    port: int = 0,
    collective: str = "auto",
    threads: int = 1,
    loaders: int | Literal["auto"] | None = None,
    deadline_s: float = 60.0,
    save_every: int | Literal["auto"] | None = None,
    eval_every: int | None = None,
    eval_batch: int = 0,
    reduction: str = "auto",
    keep: int | None = None,
    checkpoint_copy: str | Path = "",
    keep_best: str | None = None,
    stop_early: str | None = None,
    restarts: int | None = None,
    skip_bad_steps: int = 0,
    accept_lost_state: bool = False,
    hosts: str | Sequence[str] = "",
    env: str | Sequence[str] | None = None,
    min_workers: int = 1,
    start_timeout_s: float | None = None,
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
    """Train a task with a distributed pattern. This is the Python equivalent of ``weft run``.

    Under torchrun, every process must call this function, and all of them get the same result. For a
    ``weft.TrainerTask``, the trainer's arguments replace the defaults below.

    Args:
        task: A ``weft.Task`` instance, the name of a built-in task, or "path/to/file.py:Class".
        pattern: A pattern instance or name. Without one, a model that is too large for "allreduce" gets "sharded".
            "auto" chooses the layout that it predicts to be fastest, among those that give the same model.
        cluster: Where the workers run. "auto" means torchrun if it started this program, and local processes otherwise.
        task_options: Options for a task that is given by name.
        pattern_options: Options for a pattern that is given by name.
        workers: The number of workers. Defaults to 1, or to the number that torchrun started.
        steps: The number of training steps. Pass ``steps`` or ``epochs``, or neither to use the task's default.
        epochs: The number of passes over the training set.
        batch: The global batch size, summed over all workers. Defaults to the task's.
        init_from: A run, or one of its checkpoint folders, whose weights the model starts with.
        init_matching: Load only the weights of ``init_from`` whose names and shapes match. The plan lists the others.
        seed: The random seed. Defaults to 0.
        dtype: "float32", "float64", or "auto" to keep the task's dtypes.
        device: "auto", "cpu" or "cuda".
        partition: How examples are assigned to workers, such as "shuffle" or "dirichlet:0.3".
        balance: "auto" sizes each local batch by the worker's measured speed. The update stays the same.
            Unless it is passed, ``pattern="auto"`` turns it on for unequal workers.
        link: The transport: "auto", "shm", "tcp", "gloo" or "nccl".
        port: With ``link="tcp"``, worker r listens on ``port + r``. 0 picks free ports.
        collective: The all-reduce algorithm over TCP: "direct", "tree", "ring", "halving" or "auto".
        threads: Compute threads per worker.
        loaders: Processes per worker that load batches ahead. None or "auto" chooses by the measured loading time.
        deadline_s: The time without progress after which the run restarts.
        save_every: Steps between checkpoints. None or "auto" adapts to the cost of saving, and 0 saves only at the end.
        eval_every: Steps between validation passes. 0 validates only at the end, unless a metric is monitored.
        eval_batch: The validation batch size per worker. 0 means four times the size of a micro-batch, or ``batch`` for
            a loss that compares examples.
        reduction: How to combine the losses of a batch's parts. "auto" finds out whether the loss is a "sum" over the
            examples. "mean" averages even a sum, as DistributedDataParallel does.
        keep: The number of checkpoints to keep. Defaults to 3.
        checkpoint_copy: A folder or URL for a second copy of the checkpoints, from which the run can be resumed.
        keep_best: Also keep the checkpoint with the best value of this validation metric, such as "accuracy".
        stop_early: Stop when a validation metric no longer improves, as in "accuracy:patience=5".
        restarts: The maximum number of restarts after any failure. None restarts only after infrastructure
            faults or a lack of memory, for as long as the run makes progress. 0 disables all restarts, including those
            of servers, and keeps the settings of a run that is out of memory.
        skip_bad_steps: Skip up to this many steps whose loss or gradient is non-finite in a replay too.
        accept_lost_state: Continue with a warning if a restored run computes something else or reads other data. The
            run remembers this for later restarts and resumes.
        hosts: Machines to train on through ssh, such as "a,b:4". The task must then be given by name or file.
        env: The names of additional environment variables to forward to ``hosts``.
        min_workers: The fewest workers to continue with. With ``max_workers``, the run waits for others to join.
        start_timeout_s: How long to wait for all hosts at the start. The default is 600 s.
        max_workers: Let workers join with ``weft.join``, up to this many in total. 0 disables joining.
        join_at: The "HOST" or "HOST:PORT" that joining workers connect to. Defaults to the loopback address.
        key: A key file from ``weft key``, which encrypts and authenticates traffic between hosts.
        attack: The Byzantine attack to simulate, for testing robust aggregation.
        attackers: The number of attackers. They are the last workers or clients.
        trace: Record a timeline of every process in trace.json.
        tensorboard: Shorthand for ``track="tensorboard"``.
        track: Trackers to log to, as a list or separated by commas: "wandb", "mlflow", "tensorboard".
        metrics_port: The port for Prometheus metrics. 0 picks a free port, and -1 disables them.
        insecure: Allow unencrypted, unauthenticated traffic between hosts.
        check_equivalence: First compare this many steps with a single process. True means 3.
        tolerance: The largest relative difference that the check accepts. None derives it from the task's precision.
        run_dir: The run folder, or a URL such as "s3://bucket/run". Defaults to a new folder in runs/.
        faults: Faults from ``weft.testing`` to inject.
        observer: A ``weft.Observer`` that receives every event. Without one, warnings are issued as Python warnings.
        quiet: Hide the progress display, which otherwise appears in notebooks and when stderr is a terminal.

    Returns:
        The metrics of the run and access to the trained model.

    Raises:
        ConfigError: If the settings are invalid.
        TaskError: If the task cannot be loaded or fails in the preflight step.
        DataError: If the task's data is invalid.
        NotEquivalent: If the equivalence check finds a difference.
        MemberFailed: If a process fails and no restarts remain.
        LostState: If a restart computes something else or reads other data. The checkpoints stay.
        Interrupted: If the user stops the run. It can be resumed.

    Example:
        result = weft.run("digits", workers=2, epochs=3)
        print(result.metrics["accuracy"], result.run_dir)
    """
    settings = {name: value for name, value in locals().items() if name in SETTING_NAMES}
    if check_equivalence is True:
        check_equivalence = CHECKED_STEPS
    settings["check_equivalence"] = check_equivalence or 0
    config = make_config(
        task,
        pattern,
        cluster,
        task_options or {},
        pattern_options or {},
        faults=[f.to_dict() for f in faults],
        **settings,
    )
    with ApiObserver(observer, quiet) as audience, open_cluster(config, cluster) as session:
        result = start(config, session, audience, run_dir)
        audience.show_result(result.as_json())
        return result


@explains_unknown_arguments
def resume(
    run_dir: str | Path,
    *,
    task: Task | None = None,
    task_options: Mapping[str, Any] | None = None,
    steps: int | None = None,
    epochs: float | None = None,
    pattern: Pattern | str | None = None,
    pattern_options: Mapping[str, Any] | None = None,
    cluster: str | None = None,
    workers: int | None = None,
    hosts: str | Sequence[str] | None = None,
    env: str | Sequence[str] | None = None,
    device: str | None = None,
    balance: str | None = None,
    link: str | None = None,
    port: int | None = None,
    collective: str | None = None,
    threads: int | None = None,
    loaders: int | Literal["auto"] | None = None,
    deadline_s: float | None = None,
    save_every: int | Literal["auto"] | None = None,
    eval_every: int | None = None,
    eval_batch: int | None = None,
    reduction: str | None = None,
    keep: int | None = None,
    checkpoint_copy: str | Path | None = None,
    keep_best: str | None = None,
    stop_early: str | None = None,
    restarts: int | None = None,
    skip_bad_steps: int | None = None,
    accept_lost_state: bool | None = None,
    min_workers: int | None = None,
    start_timeout_s: float | None = None,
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
    """Resume a run from its latest intact checkpoint. This is the Python equivalent of ``weft resume``.

    With unchanged settings, training continues bit for bit. The length, the task's hyperparameters, the worker count
    and the pattern may change, and the plan lists the effects of each change. Settings left at None keep their saved
    values. See ``weft.run`` for those not described here.

    A machine of a gossip run first tries to rejoin its peers, unless its settings or code have changed.

    Args:
        run_dir: The run's folder or URL.
        task: The task instance. Required if the run was started with an instance, because only task names are saved.
        task_options: New values for options of a task that was given by name.
        steps: The new total number of steps. This also extends a finished run.
        epochs: The new total number of epochs.
        pattern: A pattern to switch to, or "auto".
        pattern_options: Options for ``pattern``. If the pattern stays the same, options not listed keep their values.
        workers: The new number of workers. Under torchrun, it is the number that torchrun started.
        track: The trackers to log to. Existing tracker runs are continued, and "none" turns tracking off.
        interrupts: The signal handler to use. This is meant for the command line.

    Returns:
        The metrics of the run and access to the trained model.

    Raises:
        RunFolderError: If the folder holds no run, or the run has finished and gets no more steps.
        CheckpointError: If every checkpoint is damaged, or the checkpoint is for a different model.
        LostState: If the restored run computes something else or reads other data. The checkpoints stay.

    Example:
        weft.resume("runs/digits-allreduce-...", pattern=weft.Sharded(replicas=2), workers=4)
    """
    settings = {
        name: value for name, value in locals().items() if name in (*SETTING_NAMES, "cluster") and value is not None
    }
    settings["faults"] = [f.to_dict() for f in faults]
    check_not_imported()
    forget_edited_files()

    # Under torchrun, only the first host needs the run folder.
    if cluster in (None, "auto", "torchrun") and rank_here() and not RunFolder.holds_run(Path(run_dir)):
        return follow_resume(task, settings, interrupts)

    # Check that there is something to resume.
    folder = RunFolder.open(run_dir)
    saved = folder.config()
    place = cluster_to_resume_on(saved, cluster, hosts)
    launch = this_launch(place.agents)
    stage = stage_of(
        launch, settings, task, pattern=pattern, options=task_options, pattern_options=pattern_options or {}
    )
    has_same_length = steps in (None, saved.steps) and epochs in (None, saved.epochs)
    result = finished_result(folder, launch, stage, has_same_length)
    if result is not None:
        return result.of_task(saved.task if task is None else make_task_ref(task, {}))
    check_extension(folder, settings, has_pattern_options=bool(pattern_options) or isinstance(pattern, Pattern))
    if task is None and not saved.task.target:
        raise RunFolderError(
            f"The run in {str(run_dir)!r} was started with a task instance, which is not saved. Resume it with "
            "weft.resume(run_dir, task=...)."
        )

    # Apply the changed settings to the saved ones, and train.
    settings |= resumed_layout(saved, place, settings)
    earlier = earlier_pattern(folder)
    config, notes = resumed_config(saved, place.name, task, pattern, pattern_options or {}, settings, earlier)
    config = with_task_options(config, task_options or {})
    with ApiObserver(observer, quiet) as audience:
        result = rejoin(folder, config, task, audience, interrupts or Interrupts())
        if result is None:
            with open_cluster(config) as session:
                brings_task = task is not None
                result = resume_with(config, folder, session, audience, interrupts, launch, notes, brings_task, stage)
        audience.show_result(result.as_json())
        return result


def follow_resume(task: Task | None, settings: Mapping[str, Any], interrupts: Interrupts | None) -> RunResult:
    """Act as an agent of a resumed run, on a host that does not have its folder."""
    connection_settings = {
        name: settings[name] for name in ("deadline_s", "start_timeout_s", "insecure", "key") if name in settings
    }
    ref = TaskRef(name="") if task is None else make_task_ref(task, {})
    config = Config(task=ref, pattern="", cluster="torchrun", **connection_settings)
    this_launch()  # keeps this program's runs numbered as on the first host
    with open_cluster(config) as session:
        return lead_or_follow(config, session, versions(), NotImplemented, RunResult, interrupts)


def explain(config: Config, session: Session, observer: Observer) -> Plan:
    """Return the plan of a run without training. If the preflight does not fit, the plan follows from shapes."""

    def lead(interrupts: Interrupts) -> Plan:
        parent = find_parent(config.init_from, session, observer) if config.init_from else None
        replanner = Replanner(config, session)

        def plan(config: Config) -> Plan:
            try:
                return prepare(config, session, observer, None, parent=parent, host_warnings=replanner.warnings).plan
            except WeftError as error:
                is_too_large = error.failure and error.failure.is_out_of_memory and error.failure.phase != "data"
                if not is_too_large or why_needs_values(config):
                    raise
                try:
                    shown = plan_without_preflight(config, session, observer)
                except (ConfigError, TaskError, MemberFailed):
                    raise error from None  # it says what the run needs
            observer.on_plan(shown)
            return shown

        return replanner.run(plan)

    return lead_or_follow(config, session, fingerprint("explain", config), lead, Plan)


def probe(config: Config, session: Session, observer: Observer, say: Callable[[str], None]) -> Probe:
    """Measure the links and codecs, and recommend a codec. ``say`` receives progress messages."""
    request = fingerprint("probe", config)
    return lead_or_follow(config, session, request, lambda _: survey(config, session, observer, say), Probe)
