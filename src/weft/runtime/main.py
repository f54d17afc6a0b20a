"""What a member of a run does: the entries that clusters start. Everything here runs beside torch, in the member."""

from __future__ import annotations

import contextlib
import math
import os
import shutil
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, cast

import msgspec
import torch

from weft import events
from weft.clusters.base import Seat, resolve
from weft.comm.endpoint import Endpoint
from weft.comm.fault_injection import Fault, FaultyLink, strike
from weft.comm.flight_recorder import recorder
from weft.comm.link import WORLD, Link, SoloLink, tell_all
from weft.comm.regroup import GroupLink, PeerGroup
from weft.comm.trace_spans import Spans, local_clock
from weft.comm.tracing import TracedLink, measure_clock
from weft.config import CHECKPOINTS, DATA, FIRST_PART, SPANS, Config, part_of
from weft.data.shards import Index
from weft.driver import validation
from weft.driver.supervision.job import Begun, Job
from weft.errors import CheckpointError, CommError, PeerFailed, RunFolderError
from weft.events import Event
from weft.machine.resource_usage import Usage
from weft.patterns import registry
from weft.patterns.base import Pattern, left_behind
from weft.patterns.checkpoint_conversion import without
from weft.patterns.context import Context, Deposed, Resume, SafePoint, StepReport
from weft.patterns.preflight.data_samples import check_same
from weft.patterns.preflight.trial import preflight
from weft.patterns.training.devices import own_device
from weft.resilience import checkpoint
from weft.resilience.failure_policy import Failure
from weft.resilience.scoreboard import SCORES, Best, Scoreboard, Scores, as_numbers, criteria_of
from weft.resilience.task_faults import strike_task
from weft.serialization.bounded_json import decode_json
from weft.task import Task
from weft.task_loading import load_task

TICK_S = 0.2
SUMS = (
    "examples",
    "compute_s",
    "exchange_s",
    "wait_s",
    "skew_s",
    "hidden_s",
    "data_s",
    "bytes_sent",
    "bytes_between",
    "messages",
)
USAGE_S = 1.0


def learn_facts(seat: Seat) -> None:
    """Preflight: one step in a temporary process, so that what is wrong with a task shows before any worker starts."""
    job = msgspec.convert(seat.spec.payload, Job, strict=False)
    torch.set_num_threads(job.config.threads)
    task = load_task(job.config.task)
    config, why = complete(job.config, task)
    validation.check(config)
    pattern = pattern_of(config)
    facts = preflight(task, pattern, config, known_indexes(job.run_dir), job.per_host, job.saved, job.shares_gpus)
    if why:
        facts = msgspec.structs.replace(facts, about_data=[why, *facts.about_data])
    if job.run_dir:
        state_bytes = sum(p.nbytes for p in facts.params) + facts.optimizer_bytes + sum(b.nbytes for b in facts.buffers)
        checkpoint.check_writable(Path(job.run_dir) / CHECKPOINTS, state_bytes)
    seat.send({"facts": msgspec.to_builtins(facts), "config": msgspec.to_builtins(config)})


def pattern_of(config: Config) -> Pattern:
    return registry.build(config.pattern, config.pattern_options)


def known_indexes(run_dir: str) -> dict[str, Index]:
    """What was counted when the run began; empty for a new run, and for data that is not in shards."""
    path = Path(run_dir) / DATA
    if not run_dir or not path.is_file():
        return {}
    try:
        return decode_json(path.read_bytes(), dict[str, Index])
    except (msgspec.MsgspecError, OSError) as error:
        raise RunFolderError(f"{path} cannot be read: {error}. Remove it: the data is then counted again.") from error


def complete(config: Config, task: Task) -> tuple[Config, str]:
    """What the user left open is as the task likes it; and for the plan what is not plain in that."""
    defaults = task.defaults
    options, why = pattern_of(config).left_open(task, config.partition)
    config = msgspec.structs.replace(config, pattern_options={**config.pattern_options, **options})
    if config.steps is None and config.epochs is None and pattern_of(config).length is None:
        length = {"steps": defaults.steps} if defaults.steps is not None else {"epochs": defaults.epochs}
        config = msgspec.structs.replace(config, **length)
    return msgspec.structs.replace(config, batch=config.batch or defaults.batch), why


def find_checkpoint(seat: Seat) -> None:
    """The newest good checkpoint, and why newer ones were passed over."""
    found, skipped = checkpoint.newest_good(Path(seat.spec.payload["run_dir"]) / CHECKPOINTS)
    seat.send({"skipped": skipped})
    if found is not None:
        pattern = saved_under(found.path, found.meta)
        told: dict[str, Any] = {"pattern": pattern.name, "pattern_options": registry.options_of(pattern)}
        model = found.parts[FIRST_PART].get("model", {})
        told |= {"model": {name: tuple(getattr(value, "shape", ())) for name, value in model.items()}}
        told |= {"sampler": found.meta.get("sampler"), "world": found.world}
        seat.send({"path": str(found.path), "step": found.step, **told})


def work(seat: Seat) -> None:
    """A member of the run proper."""
    job = msgspec.convert(seat.spec.payload, Job, strict=False)
    config, rank = job.config, seat.spec.member
    assert job.facts is not None
    torch.set_num_threads(config.threads)
    device = own_device(job.facts, rank)
    task = load_task(config.task)
    if rank and job.facts.samples:
        check_same(task, job.facts.samples, rank)
    pattern = pattern_of(config).suited_to(job.facts, config)
    role = next(r for r in pattern.roles(config.workers) if r.name == seat.spec.role)
    reporter = Reporter(seat, Usage(device), config.workers, pattern.lead(config.workers))
    resume: Resume | None = None
    if job.resume_from:
        resume = take_up(Path(job.resume_from), pattern, config, rank)
        reporter.step = resume.step
    elif job.joins:
        resume = begin_with(job.joins)
    groups = [g for g in pattern.groups(job.facts, config.workers) if rank in g.members or job.joins]
    names = [g.name for g in groups if not g.frames]
    spans: Spans | None = None
    endpoint: Endpoint | None = None
    comes = seat.spec.incarnation > 0 or job.joins is not None
    with contextlib.ExitStack() as at_end:
        if any(g.frames for g in groups):
            endpoint = at_end.enter_context(closing_with_reason(seat.endpoint(), comes))
            if config.faults and not pattern.meets:
                strike(endpoint, [Fault.from_dict(f) for f in config.faults], step=lambda: reporter.step + 1)
        links = {name: at_end.enter_context(contextlib.closing(seat.link(name))) for name in names}
        faults = [Fault.from_dict(f) for f in config.faults]
        if endpoint is not None and pattern.meets and not comes:
            links[WORLD] = GroupLink(endpoint, PeerGroup(0, tuple(range(config.workers))), config.deadline_s)
        for name, link in links.items():
            link.traffic.on_call = recorder(name, seat.note, step=lambda: reporter.step + 1)
        if config.trace and not comes:
            clock = measure_clock(links[WORLD], device, local_clock())
            place = Path(job.run_dir) / SPANS
            spans = Spans(place, role.name, rank, clock, lambda text: reporter.send("warning", text=text))
            at_end.callback(spans.close)
            links = {n: TracedLink(link, spans) for n, link in links.items()}
        if faults:
            links = {
                n: FaultyLink(link, faults, step=lambda: reporter.step + 1, rank=rank) for n, link in links.items()
            }
            strike_task(task, [f for f in faults if f.rank == rank], step=lambda: reporter.step + 1)

        def form(group: PeerGroup) -> Link:
            assert endpoint is not None
            formed: Link = GroupLink(endpoint, group, config.deadline_s)
            formed.traffic.on_call = recorder(WORLD, seat.note, step=lambda: reporter.step + 1)
            if spans is not None:
                formed = TracedLink(formed, spans)
            left = [fault for fault in faults if fault.step is None or fault.step > reporter.step + 1]
            return FaultyLink(formed, left, step=lambda: reporter.step + 1, rank=rank) if left else formed

        at_end.callback(reporter.close)  # what was done before an error is known, to the step
        world = links.pop(WORLD, None) or SoloLink()
        context = Context(
            task=task,
            pattern=pattern,
            config=config,
            facts=job.facts,
            rank=rank,
            world=config.workers,
            total_steps=job.total_steps,
            device=device,
            link=world,
            groups=links,
            endpoint=endpoint,
            save_every=job.save_every,
            pause_at=job.pause_at,
            tell=reporter.send,
            stop_requested=seat.stop_requested,
            resume=resume,
            scoreboard=scoreboard_of(job, pattern, resume),
            joins=job.joins is not None,
            comes=comes,
            form=form if pattern.meets and endpoint is not None else None,
            keep=seat.keep,
            before=seat.before,
            spans=spans,
        )
        drive(resolve(role.entry)(context), reporter, job, world, context.scoreboard, spans)


def scoreboard_of(job: Job, pattern: Pattern, resume: Resume | None) -> Scoreboard:
    assert job.facts is not None
    best, stop = criteria_of(job.config, pattern.metric_goals(job.facts))
    if not (best or stop or job.facts.schedule_metric):
        return Scoreboard()
    board = Scoreboard(best, stop, job.config.eval_every, job.total_steps)
    if resume is not None:
        board.take_up(Scores.saved_in(resume.meta))
    return board


@contextlib.contextmanager
def closing_with_reason(endpoint: Endpoint, comes: bool) -> Iterator[Endpoint]:
    """Who leaves in an error says so, and whether the others could go on without it. ``comes``: it joined them, and its mistakes are its own."""
    try:
        yield endpoint
    except BaseException as error:
        if isinstance(error, CommError):
            endpoint.close(error)
        else:
            failure = Failure(endpoint.member, kind=type(error).__name__, message=str(error))
            kind = CommError if comes or failure.may_be_spared else PeerFailed
            endpoint.close(kind(failure.cause, (endpoint.member,)))
        raise
    endpoint.close()


def saved_under(path: Path, meta: Mapping[str, Any]) -> Pattern:
    """The pattern that saved a checkpoint. Raises CheckpointError for one of before checkpoints said so in full."""
    if "pattern_options" not in meta:
        raise CheckpointError(
            f"checkpoint {path} is of an older Weft, whose checkpoints do not name the options of their pattern: resume with the version "
            "of Weft that saved it."
        )
    return registry.build(meta["pattern"], meta["pattern_options"])


def take_up(path: Path, pattern: Pattern, config: Config, rank: int) -> Resume:
    """What a checkpoint, of whatever pattern and world, holds for this rank."""
    manifest = checkpoint.read_manifest(path)
    saved = saved_under(path, manifest.meta)
    lost = [kept.kind for kept in left_behind(saved, manifest.world, pattern, config.workers)]
    own = pattern.writer_for(rank)
    alike = manifest.world == config.workers and not lost and saved.writer_for(rank) == own
    found = checkpoint.load(path, only=(FIRST_PART, part_of(own)) if alike else None)
    parts = cast(Any, found.parts)
    return Resume(found.step, found.world, without(parts, lost) if lost else parts, found.meta)


def begin_with(begun: Begun) -> Resume | None:
    """For a worker that joins a run which was resumed: the checkpoint may be out of its reach, and it needs but the data's cursor."""
    if begun.sampler is None:
        return None
    return Resume(begun.step, 0, {FIRST_PART: {}}, {"sampler": begun.sampler})


class Reporter:
    """Tells the driver what happens, many steps in one message."""

    def __init__(
        self, seat: Seat, usage: Usage, world: int, lead: int = 0, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self.seat, self.usage, self.clock, self.step = seat, usage, clock, 0
        self.rank, self.world, self.leads = seat.spec.member, world, seat.spec.member == lead
        self._sent = self._sampled = clock()
        self._joined = True
        self._clear()

    def _clear(self) -> None:
        self._first = self.step + 1
        self._reports: list[StepReport] = []

    def send(self, kind: str, **values: Any) -> None:
        event = Event(kind=kind, role=self.seat.spec.role, member=self.rank, step=self.step, values=values)
        self.seat.send({"event": msgspec.to_builtins(event)})

    def begin(self, step: int) -> None:
        self.step = step
        self._clear()
        self.send("started", pid=os.getpid())
        self.sample()

    def add(self, point: SafePoint) -> None:
        r = point.report
        joined = len(r.weights) == self.world or (self.leads and bool(r.staleness))
        if joined != self._joined:
            self.flush()  # a tick tells either the joined loss of its steps or this member's own
            self._joined = joined
        if point.link is not None and (point.version > self.step + 1 or not r.weights):  # others have made steps
            self.flush()
            self._first = point.version
        self.step = max(self.step, point.version)
        self._reports.append(r)
        if r.balance is not None and self.rank == 0:
            self.send("balance", shares=r.balance.shares, reason=r.balance.reason)
        if r.memory is not None:
            self.send("memory", peak_bytes=r.memory[0], held_bytes=r.memory[1])
        if self.clock() - self._sent >= TICK_S or self.step == 1:
            self.flush()

    def flush(self) -> None:
        if reports := self._reports:
            weights = [sum(r.weights) for r in reports]
            losses = [
                sum(r.losses) / weight if weight else math.nan for r, weight in zip(reports, weights, strict=True)
            ]
            told: dict[str, Any] = {}
            if any(r.losses for r in reports):
                told["loss" if self._joined else "own_loss"] = [x if math.isfinite(x) else None for x in losses]
                if not self._joined:
                    told["own_weight"] = weights
            if staleness := Counter(tau for r in reports for tau in r.staleness):
                told["staleness"] = {str(tau): count for tau, count in sorted(staleness.items())}
            sent = Counter[str]()
            for r in reports:
                sent.update(r.sent)
            if sent:
                told["sent"] = dict(sent)
            told |= {name: float(sum(getattr(r, name) for r in reports)) for name in SUMS}
            self.send("ticks", first=min(self._first, self.step), last=self.step, **told)
        self._sent = self.clock()
        if self._sent - self._sampled >= USAGE_S:
            self.sample()
        self._clear()

    def close(self) -> None:
        self.flush()
        self.sample()

    def sample(self) -> None:
        self._sampled = self.clock()
        self.send("usage", **self.usage.sample())


def drive(points: Any, reporter: Reporter, job: Job, link: Link, board: Scoreboard, spans: Spans | None = None) -> None:
    """At each safe point: evaluate, save or stop, as the run's settings say. All members decide alike."""
    span = spans.span if spans is not None else lambda name: contextlib.nullcontext()
    reporter.begin(reporter.step)
    told = led = reporter.step  # up to here steps were told of, and what is due was done
    for point in points:
        if point.follows:
            reporter.leads = False
            reporter.add(point)
            continue
        point.stop |= job.pauses(point.version)
        if point.leads is not None:
            reporter.leads = point.leads
        if point.version > told:
            told = point.version
            reporter.add(point)
        try:
            if not board.counts(point.version):
                keep(point, point.version > led, reporter, job, link, board.scores, span)
            elif keep_score(point, point.version > led, reporter, job, link, board, span):
                return
        except Deposed:
            continue
        except CommError:
            if point.link is None:
                raise
            continue  # the role sees that its link is broken
        led = max(led, point.version)
        if point.stop and not point.ended:
            if reporter.leads:
                reporter.send("stopped", reason="asked to")
            return


def keep(
    point: SafePoint,
    is_new: bool,
    reporter: Reporter,
    job: Job,
    link: Link,
    scores: Scores,
    span: Callable[[str], contextlib.AbstractContextManager[Any]],
) -> None:
    """What is due here is saved and evaluated."""
    link = point.link or link
    eval_every = job.config.eval_every
    if is_new and is_saved(point, job):
        reporter.flush()
        with span("save"):
            save(point, reporter, job, link, scores)
    if point.ended or job.pauses(point.version) or (eval_every and point.version % eval_every == 0):
        reporter.flush()
        with span("evaluate"):
            metrics = point.evaluate()
        if reporter.leads:
            reporter.send("eval", **metrics)


def is_saved(point: SafePoint, job: Job) -> bool:
    return point.ended or point.stop or bool(job.save_every and point.version % job.save_every == 0)


def keep_score(
    point: SafePoint,
    is_new: bool,
    reporter: Reporter,
    job: Job,
    link: Link,
    board: Scoreboard,
    span: Callable[[str], contextlib.AbstractContextManager[Any]],
) -> bool:
    """Where an evaluation counts it comes first, so that the checkpoint holds all that follows from it. True: the run ends early here."""
    link, before, regroups = point.link or link, board.scores, point.link is not None
    reporter.flush()
    with span("evaluate"):
        own = board.after(point.version, point.evaluate())
        # all go by rank 0, for a task's summarise() may give each other numbers
        scores = msgspec.convert(tell_all(link, own)[0], Scores)
    if reporter.leads:
        reporter.send("eval", **as_numbers(scores.metrics))
    point.scored(scores)
    why_end, is_best = board.why_end(scores), scores.best is not None and scores.best.step == point.version
    # servers hear of an evaluation before it is saved, so one that has come to lead saves it again
    is_unsaved = before.step < point.version or (is_new and not regroups)
    if is_unsaved and (is_best or why_end or is_saved(point, job)):
        with span("save"):
            save(point, reporter, job, link, scores, before.best if regroups else None)
    if regroups:  # no peer counts it before it is told and saved: else they go on with the best before
        link.barrier()
    board.scores = scores
    if reporter.leads:
        is_last = point.ended or why_end
        if scores.best is not None and (is_best or is_last):
            reporter.send("best", **msgspec.to_builtins(scores.best))
        elif board.keep is not None and is_last:
            reporter.send(
                "warning",
                text=f"no checkpoint is the best: no evaluation that counted gave a finite {board.keep.metric}",
            )
        if why_end:
            reporter.send("ended_early", reason=why_end)
    return bool(why_end)


def save(
    point: SafePoint, reporter: Reporter, job: Job, link: Link, scores: Scores, also_kept: Best | None = None
) -> None:
    """By all members together. What all hold alike rank 0 writes alone; where others hold state of their own, each its part."""
    root, config, begun = Path(job.run_dir) / CHECKPOINTS, job.config, time.perf_counter()
    parts = point.parts()
    meta = {
        **point.meta(),
        "step": point.version,
        "pattern": config.pattern,
        "pattern_options": config.pattern_options,
        "seed": config.seed,
        "events": events.VERSION,
    }
    if scores.step:
        meta[SCORES] = msgspec.to_builtins(scores)
    world = config.workers if point.link is None else point.link.world if point.joint else 1
    known: dict[str, Any] = {"step": point.version, "world": world, "meta": meta, "keep": config.keep}
    known["spare"] = [best.step for best in (scores.best, also_kept) if best is not None]
    try:
        if point.joint:
            saved = save_jointly(root, parts, link, known)
        elif reporter.leads:
            saved = checkpoint.save(root, parts, **known)
        else:
            return
    except CheckpointError as error:
        reporter.send("warning", text=str(error))
        raise
    if saved is not None:
        reporter.send("saved", path=str(saved.path), seconds=time.perf_counter() - begun, bytes=saved.bytes)


def save_jointly(
    root: Path, parts: Mapping[str, checkpoint.State], link: Link, known: dict[str, Any]
) -> checkpoint.Saved | None:
    """Rank 0 makes the folder and commits; every rank writes its parts into it. They must share a file system.

    Returns None on the other ranks. Raises CheckpointError on all ranks if one could not write, and names it.
    """
    staging = ""
    if link.rank == 0:
        staging = str(checkpoint.begin(root, known["step"]))
    staging = tell_all(link, staging)[0]
    reply: dict[str, Any] = {"parts": [], "error": ""}
    try:
        reply["parts"] = [msgspec.to_builtins(checkpoint.write_part(Path(staging), n, s)) for n, s in parts.items()]
    except CheckpointError as error:
        reply["error"] = f"worker {link.rank}: {error.message}"
    replies = tell_all(link, reply)
    try:
        if wrong := [r["error"] for r in replies if r["error"]]:
            raise CheckpointError("; ".join(wrong))
        if link.rank:
            return None
        written = [msgspec.convert(p, checkpoint.Part) for r in replies for p in r["parts"]]
        return checkpoint.commit(Path(staging), written, **known)
    except BaseException:
        if link.rank == 0:
            shutil.rmtree(staging, ignore_errors=True)
        raise
