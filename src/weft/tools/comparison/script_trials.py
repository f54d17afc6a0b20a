"""The trials of a script. Each runs the script to its end, or until the budget is used up."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path

import msgspec

from weft.clusters import virtual_hosts
from weft.clusters.interrupts import Interrupts
from weft.errors import ConfigError, MemberFailed
from weft.events import Event, number, read_events
from weft.machine.resource_limits import usable_cores
from weft.report.measurement import MeasuredRun, training_seconds
from weft.scripts import spec
from weft.scripts.launch.launcher import check_script
from weft.scripts.launch.supervisor import open_session
from weft.scripts.launch.trials import HOW_TO_LOG, as_measured, logged_names, read_script_trial, run_trial
from weft.scripts.metrics import VALIDATION, direction_of, main_metric, parse_metric, words_of
from weft.storage.run_folder import RunFolder
from weft.tools.comparison.entries import BASELINE, Entry
from weft.tools.comparison.folder import is_done
from weft.tools.comparison.goal import goal_from_target
from weft.tools.comparison.local import OnHosts, ThisMachine
from weft.tools.comparison.shaped_network import PacedSockets, ShapedNetwork
from weft.tools.comparison.time_limit import TimeLimit, was_stopped
from weft.tools.comparison.trials import ComparisonRequest, Trials, Watcher
from weft.utils.formatting import format_seconds

BUDGETS = ("seconds", "steps", "examples")
DEFAULT_PATTERNS = "allreduce,localsgd,gossip"


class ScriptTrials(Trials):
    """The trials of a script. ``place`` only describes the network.

    Attributes:
        metric: The name of the metric that is compared, or "" until the first run has shown what the script logs.
    """

    is_script = True

    def __init__(
        self, asked: ComparisonRequest, place: ThisMachine, folder: Path, watcher: Watcher, interrupts: Interrupts
    ) -> None:
        super().__init__(asked, place.network, place.hosts, folder, watcher, interrupts)
        settings = asked.settings
        options = asked.task_options
        self.place = place
        self.script = spec.ScriptSpec(
            command=[asked.task, *options["args"]],
            workers=asked.workers,
            threads=settings.get("threads"),
            insecure=isinstance(place, OnHosts) and place.insecure,
            env=place.env,
            metrics=options["metrics"],
            budget={name: settings[name] for name in BUDGETS if name in settings},
            is_virtual_network=bool(asked.network),
            bytes_per_s=place.bytes_per_s if isinstance(place, PacedSockets) else 0.0,
        )
        self.directions = {each.name: each.direction for each in map(parse_metric, options["metrics"])}
        self.metric = asked.target[0] if asked.target else next(iter(self.directions), "")
        if asked.target:
            known = self.directions.get(self.metric) or ("" if asked.target[1] else direction_of(self.metric))
            if not (known or asked.target[1]):
                raise unknown_direction("--target", self.metric)
            self.directions[self.metric] = goal_from_target(asked.target, {self.metric: known}).direction
        elif self.metric and not self.directions[self.metric]:
            raise unknown_direction("--metric", self.metric)
        self.is_attached = False
        self._examples = math.inf  # of a complete run

    @contextlib.contextmanager
    def opened(self) -> Iterator[None]:
        with contextlib.ExitStack() as stack:
            check_script(self.script, self.hosts)
            self.session = stack.enter_context(open_session(self.script, self.hosts, runs_trials=True))
            if isinstance(self.place, ShapedNetwork):
                made = stack.enter_context(virtual_hosts.hosts(self.asked.workers, self.place.rate))
                self.session.use_namespaces([host.namespace for host in made])
            yield

    def _spec(self, entry: Entry) -> spec.ScriptSpec:
        request = spec.ScriptRequest(pattern=entry.pattern, options=entry.options)
        request = msgspec.structs.replace(request, deadline_s=self.asked.settings.get("deadline_s"))
        if entry.text != BASELINE:
            return msgspec.structs.replace(self.script.with_workers(self.asked.workers), request=request)
        alone = {"threads": entry.options.get("threads"), "is_virtual_network": False, "bytes_per_s": 0.0}
        return msgspec.structs.replace(
            self.script.with_workers(1), request=msgspec.structs.replace(request, options={}), **alone
        )

    def plan(self, entry: Entry) -> Entry:
        if entry.text == BASELINE and (self.script.threads or self.asked.network):
            threads = self.script.threads or max(1, int(usable_cores()) // self.asked.workers)
            entry = entry._replace(options={"threads": self.place.threads_alone(threads)})
        check_script(self._spec(entry), self.hosts)
        return entry

    def is_exact(self, entry: Entry) -> bool:
        return entry.pattern in ("allreduce", "sharded") and not entry.options.keys() & {"compress", "combine"}

    def more_entries(self) -> list[Entry]:
        entries = super().more_entries()
        if self.is_attached:
            return [*entries, Entry("sharded", "sharded", {})]
        return entries

    @property
    def metrics(self) -> dict[str, str]:
        return {self.metric: self.directions.get(self.metric) or direction_of(self.metric)} if self.metric else {}

    def train(self, entry: Entry, path: Path, should_stop: Callable[[MeasuredRun], bool] | None) -> MeasuredRun:
        convert = partial(as_measured, names=self.metrics)
        if not (should_stop and was_stopped(path, should_stop, convert)) and not is_done(path):
            limits = self.script.budget or {"examples": self._examples}
            watch = ScriptWatch(
                convert, limits, should_stop, self.interrupts, self.on_progress, self.run_warnings[entry.text]
            )
            try:
                with watch:
                    run_trial(self._spec(entry), path, self.session, watch, self.interrupts)
            except MemberFailed as error:
                if entry.text == "allreduce" and not any(self.trials.values()):  # it would fail under torchrun too
                    self.failures |= dict.fromkeys(self.trials, error.message)
                if entry.text == BASELINE:
                    advice = "If an argument gives the number of workers, write {workers} in its place."
                    raise MemberFailed(f"{error.message.rstrip('.')}. {advice}") from error
                raise
        folder = RunFolder.open(path)
        events = list(read_events(folder.events))
        if not any(self.trials.values()):
            self._learn_from(folder, events)
        trial = read_script_trial(events, self.metrics, folder)
        self._examples = trial.examples if math.isinf(self._examples) else self._examples
        return trial

    def _learn_from(self, folder: RunFolder, events: Sequence[Event]) -> None:
        """Choose the metric after the first run, or check that the script reports the one that the user has named."""
        names = logged_names(events)
        self.is_attached = any(event.kind == "plan" and event.values.get("is_attached") for event in events)
        if self.metric and self.metric not in names:
            self.failures |= dict.fromkeys(self.trials, "the metric is missing")
            when = " within the budget" if self.script.budget else ""
            raise ConfigError(
                f"The script did not report {self.metric!r}{when}. It "
                f"reported {', '.join(names) or 'no metrics'}. {HOW_TO_LOG} Its output is in {folder.logs}."
            )
        if not self.metric and (
            metric := main_metric(name for name in names if improves(name, events)) or main_metric(names)
        ):
            self.metric = metric
            if not words_of(metric) & {*VALIDATION, "test"}:
                self.warnings.append(
                    f"The patterns are ranked by {metric!r}, which may be measured on training data. To use another "
                    "metric, add --metric."
                )

    def command(self, entry: Entry) -> str:
        script = self._spec(entry)
        if entry.text == BASELINE:
            threads = script.threads if self.script.threads else None
            return msgspec.structs.replace(script, threads=threads).launch_command()
        return script.launch_command(self.hosts)

    def budget(self) -> str:
        for name, limit in self.script.budget.items():
            return f"at most {format_seconds(limit)} of training" if name == "seconds" else f"at most {limit:,} {name}"
        return "the whole script"


class ScriptWatch(TimeLimit):
    """Follows a script's trial. Its progress is measured against the first of the ``limits``."""

    def __init__(
        self,
        convert: Callable[[Event], Event | None],
        limits: dict[str, float],
        should_stop: Callable[[MeasuredRun], bool] | None,
        interrupts: Interrupts,
        say: Callable[[float], None],
        warnings: list[str],
    ) -> None:
        super().__init__(should_stop, interrupts, say, warnings)
        self.convert = convert
        self.spent = 0.0
        self.unit, self.limit = next(iter(limits.items()))

    def on_event(self, event: Event) -> None:
        if (measured := self.convert(event)) is not None:
            super().on_event(measured)
        if event.kind == "ticks" and event.member == 0:
            values = event.values
            done = {"seconds": training_seconds(event), "steps": values["last"] - values["first"] + 1} | values
            self.spent += done[self.unit]
            self.say(min(0.99, self.spent / (self.limit or math.inf)))


def improves(name: str, events: Sequence[Event]) -> bool:
    """Return False if the metric was logged several times, and never became better than at first."""
    first, *later = (number(event.values[name]) for event in events if event.kind == "log" and name in event.values)
    return not later or any(value < first if direction_of(name) == "min" else value > first for value in later)


def unknown_direction(option: str, name: str) -> ConfigError:
    return ConfigError(
        f"{option} does not say whether a higher or a lower {name} is better. Write {name}:max or {name}:min."
    )
