"""Reports the progress of one of a script's processes to the run's ``ScriptLog``."""

from __future__ import annotations

import contextlib
import math
import os
import time
from collections import Counter
from functools import partial
from typing import Any

import msgspec
import torch

from weft.codecs.spec import is_compressed, parse
from weft.config import Config
from weft.cost import BETWEEN_HOSTS, HIERARCHICAL, all_reduce_bytes
from weft.engine.context import StepReport
from weft.engine.facts import Facts
from weft.engine.gradients.compression_plan import TOO_SMALL, CompressionPlan, traffic_warnings
from weft.errors import RunFolderError
from weft.events import Event
from weft.machine.resource_usage import Usage
from weft.patterns import registry
from weft.plan import MemberPlan, Plan
from weft.report.trackers import check_trackers
from weft.resilience import checkpoint
from weft.runtime.reporter import sum_reports, summarize_rates, tick_interval_s, usage_interval_s
from weft.scripts.process import Process
from weft.scripts.rendezvous import Rendezvous
from weft.scripts.script_log import Begin, ScriptLog, Warnings
from weft.scripts.script_version import script_version
from weft.scripts.spec import say
from weft.storage.run_folder import RESULT, RunFolder
from weft.utils.manual_pages import with_page

PER_WORKER_EVENTS = ("started", "ticks", "usage", "warning", "verified")  # only worker 0 sends the other kinds
TRACKER_VARIABLES = ("WANDB_", "MLFLOW_", "DATABRICKS_")
NO_WARMUP = "The codec has no warm-up, because Weft does not know how many steps the script trains."
LOCAL_COPIES = (
    "warning: Only the trained model is averaged. If the script keeps its own copy of the weights, such as a moving "
    "average, that copy stays local and differs between the workers. (see docs/scripts.md)"
)


class Recorder:
    """Sends one worker's events to `weft launch`. Under another launcher, worker 0 writes its own events."""

    def __init__(self, process: Process, folder: RunFolder, config: Config, rendezvous: Rendezvous) -> None:
        self.folder = folder
        self.config = config
        self.rank = rendezvous.rank
        self.step = 0
        self.rendezvous = rendezvous
        rendezvous.step = lambda: self.step
        #: True if the folder has checkpoints that the script has not loaded.
        self.holds_earlier = self.rank == 0 and bool(checkpoint.list_checkpoints(folder.checkpoints))
        self.has_plan = False
        self.page = "scripts"  # of the manual, which warnings name by default
        self.from_step: int | None = None  # where an unmodified script resumes, if Weft knows that
        self._process = process
        self._send = process.send
        self._at_end = contextlib.ExitStack()
        self._log: ScriptLog | None = None
        self._begin: Begin | None = None  # kept until training starts
        self._reports: list[StepReport] = []
        self._warned: set[str] = set()
        self._usage = Usage()
        self._spent = Counter[str]()
        self._ticked = self._sampled = time.monotonic()
        if self.rank == 0 and (process.spec is None or process.spec.folder != str(folder.path)):
            self._at_end.enter_context(folder.locked())
            self._at_end.callback(folder.remove_if_unused)
        if self.rank == 0:
            check_trackers(config)
        if self.holds_earlier and (folder.path / RESULT).exists():
            folder.keep_finished(checkpoint.step_of(checkpoint.list_checkpoints(folder.checkpoints)[-1]))
        if self.rank == 0 and process.handle is None:
            self._log = ScriptLog(folder, Warnings(), script_version(None))
            self._send = self._log.on_message

    def prepared(self, facts: Facts, batch: int, transport: str, start: str = "over", remark: str = "") -> None:
        """Build and announce the plan.

        Args:
            batch: The global batch size, or 0 if it is unknown.
            transport: The transport that carries the model, or "" if Weft takes no part in the communication.
            start: See ``Begin``.
            remark: What to add to the announcement.
        """
        if self.has_plan:
            return
        self.has_plan = True
        spec = self._process.spec
        self.emit("started", pid=os.getpid())
        if self.rank:
            return
        if transport and "compress" in changed_options(self.config):
            for text in codec_warnings(self.config, facts, transport):
                self.warn(text)
        self.config = config = msgspec.structs.replace(self.config, batch=batch, threads=torch.get_num_threads())
        self._begin = Begin(
            folder=str(self.folder.path),
            config=config,
            plan=plan_of(config, facts, transport, is_complete=spec is not None, is_attached=start != "unknown"),
            trackers={name: value for name, value in os.environ.items() if name.startswith(TRACKER_VARIABLES)},
            start="checkpoint" if self.holds_earlier else start,
            from_step=self.from_step,
        )
        if spec is None or spec.trial is None:
            if config.workers > 1 and transport:
                say(f"{describe_pattern(config)}: {config.workers} workers communicate over {transport}.{remark}")
                if config.pattern in ("localsgd", "gossip"):
                    say(LOCAL_COPIES)
            if lacks_warmup(config):
                say(NO_WARMUP)
            say(f"run folder {os.path.relpath(self.folder.path)}")
        if not self.holds_earlier:
            self.begin()

    def begin(self) -> None:
        """Start writing the run folder."""
        self.holds_earlier, begin, self._begin = False, self._begin, None
        if begin is not None:
            self.folder.began = True
            self._send({"begin": msgspec.to_builtins(begin, enc_hook=str)})

    def check_may_train(self) -> None:
        if self.holds_earlier:
            raise RunFolderError(
                f"{str(self.folder.path)!r} holds checkpoints of an earlier run, but the script started training "
                "without loading one. Call run.load() before the loop to resume that run, or choose another "
                "--run-dir."
            )

    def emit(self, kind: str, /, **values: Any) -> None:
        if self.rank == 0 or kind in PER_WORKER_EVENTS:
            event = Event(kind=kind, member=self.rank, step=self.step, values=values)
            self._send({"event": msgspec.to_builtins(event, enc_hook=str)})

    def warn(self, text: str, about: str = "", on_any_rank: bool = False, page: str = "") -> None:
        """Log a warning unless it was logged before. Warnings with the same nonempty ``about`` count as duplicates."""
        if (about or text) not in self._warned and (self.rank == 0 or on_any_rank):
            self._warned.add(about or text)
            self.emit("warning", text=with_page(text, page or self.page), **{"once": True} if on_any_rank else {})

    def log(self, values: dict[str, float]) -> None:
        self.emit("log", **values)

    def add(self, step: int, report: StepReport) -> None:
        self._end_if_spent(report)
        self.step = step
        self._reports.append(report)
        if step == 1 or time.monotonic() - self._ticked >= tick_interval_s(self.config.workers, self.rank == 0):
            self.flush()

    def add_to_last_step(self, report: StepReport) -> None:
        """Report more time and traffic, in an event that has no step of its own."""
        if report.bytes_sent:
            self.flush()
            self._end_if_spent(report, steps=0)
            self.emit("ticks", first=self.step + 1, last=self.step, **sum_reports([report]))

    def _end_if_spent(self, report: StepReport, steps: int = 1) -> None:
        """End a trial whose budget was used up before this step, which gave it time to log its last metrics."""
        if self.rank or (spec := self._process.spec) is None or not spec.budget:
            return
        if steps and any(self._spent[name] >= limit for name, limit in spec.budget.items()):
            self.flush()
            self._send({"is_over": True})
            time.sleep(self.config.deadline_s)  # the launcher kills all workers
        seconds = report.compute_s + report.data_s + report.exchange_s + report.wait_s
        self._spent.update({"steps": steps, "examples": report.examples, "seconds": seconds})

    def flush(self) -> None:
        reports, self._reports, self._ticked = self._reports, [], time.monotonic()
        if reports:
            rates = summarize_rates(reports) if self.rank == 0 else {}
            self.emit("ticks", first=self.step - len(reports) + 1, last=self.step, **sum_reports(reports), **rates)
            if self._ticked - self._sampled >= usage_interval_s(self.config.workers, self.rank == 0):
                self._sampled = self._ticked
                self.emit("usage", **self._usage.sample())

    def close(self, error: BaseException | None) -> None:
        self.flush()
        self._send = lambda message: None
        with self._at_end:
            if self._log is not None:
                self._log.close(error)


def describe_pattern(config: Config) -> str:
    return " ".join([config.pattern, *(f"{name}={value}" for name, value in changed_options(config).items())])


def changed_options(config: Config) -> dict[str, Any]:
    asked = registry.build(config.pattern, config.pattern_options)
    plain = registry.build(config.pattern, {})
    return {name: value for name, value in vars(asked).items() if value != getattr(plain, name)}


def codec_warnings(config: Config, facts: Facts, transport: str) -> list[str]:
    """Return a warning if the run's codec has no effect or increases the traffic."""
    if not any(p.trainable and is_compressed(p.shape) for p in facts.model.params):
        return [f"{describe_pattern(config)}: {TOO_SMALL}."]
    # A script's codec has no warm-up.
    plan = CompressionPlan.of_deltas(changed_options(config)["compress"], facts)
    setting = f"compress={plan.compress}"
    plain = sum(facts.model.gradient_bytes.values())
    if registry.pattern_of(config).capabilities.compresses == "messages":
        return traffic_warnings(setting, plan.payload_bytes(), plain, "per message")
    unit = "per worker and exchange"
    if transport == HIERARCHICAL and len(facts.machines.hosts) > 1:
        transport = BETWEEN_HOSTS
        unit = f"between hosts {unit}"
    bytes_for = partial(all_reduce_bytes, transport, hosts=[len(ranks) for ranks in facts.machines.hosts])
    sent = plan.bytes_sent(0, config.workers, bytes_for, transport)
    return traffic_warnings(setting, sent, bytes_for(plain, config.workers), unit)


def lacks_warmup(config: Config) -> bool:
    """Return True if a task would warm up the run's codec for a fraction of its steps."""
    compress = changed_options(config).get("compress")
    if config.pattern != "allreduce" or compress is None:
        return False
    codec = parse(compress)
    return bool(codec.arguments.get("warmup", "ratio" in codec.arguments))


def plan_of(config: Config, facts: Facts, transport: str, is_complete: bool, is_attached: bool) -> Plan:
    """Build the plan of a script's run. The step count is 0, because only the script knows how long it trains.

    Args:
        is_complete: False if only worker 0 reports its measurements.
        is_attached: Whether the script uses ``weft.attach``, and therefore saves with ``run.save()``.
    """
    pattern = registry.pattern_of(config)
    does = pattern.roles(config.workers)[0].does
    examples = config.batch // config.workers
    notes = []
    if config.workers > 1 and not is_complete:
        notes.append("Times and bytes are measured on worker 0.")
    if lacks_warmup(config):
        notes.append(NO_WARMUP)
    return Plan(
        task=config.task.name,
        pattern=config.pattern,
        tier=pattern.tier,
        answers=pattern.answers,
        cluster=config.cluster,
        steps=0,
        epochs=None,
        batch=config.batch,
        num_parameters=facts.model.num_parameters,
        num_trainable=sum(math.prod(p.shape) for p in facts.model.params if p.trainable),
        train_examples=None,
        test_examples=0,
        dtype=facts.model.params[0].dtype,
        members=[
            MemberPlan(
                role="worker",
                member=rank,
                device=facts.machines.device,
                does=does,
                examples_per_step=examples,
                memory={},
            )
            for rank in range(config.workers)
        ],
        links=[],
        checkpoints=f"when the script calls run.save(), the last {config.keep} are kept"
        if is_attached
        else "the script's own",
        choices={"link": transport},
        notes=notes,
        config={k: v for k, v in msgspec.to_builtins(config).items() if k != "task"},
    )
