"""The HTML report of a run: one self-contained page without JavaScript, for desktop, mobile and print."""

from __future__ import annotations

import datetime
import functools
import re
from collections.abc import Iterable
from pathlib import Path

import msgspec
from markupsafe import Markup, escape

from weft.config import Config
from weft.errors import RunFolderError, reject_urls
from weft.events import GROUP, Event, read_events
from weft.plan import Plan
from weft.report.formatting import describe_mean, format_count, format_flops, format_members, format_metric
from weft.report.history import History, Members
from weft.report.html_elements import PageSection, html_table, note
from weft.report.page.event_table import event_table
from weft.report.page.learning_curves import learning_curves
from weft.report.page.outliers import outliers
from weft.report.page.pattern_sections import pattern_sections, render_section
from weft.report.page.plan_tables import plan_tables
from weft.report.page.resource_usage import resource_usage
from weft.report.page.time_shares import time_shares
from weft.report.page.timeline import Timeline
from weft.report.page.traffic import traffic
from weft.report.summary import throughput_of, verified_key
from weft.report.templating import now, render_template
from weft.report.totals import TRAIN_LOSS_STEPS
from weft.storage.atomic import write_atomically
from weft.storage.bounded_json import decode_json
from weft.storage.run_folder import EVENTS, PLAN, REPORT, RunFolder
from weft.utils.formatting import format_bytes, format_seconds
from weft.utils.redaction import Redaction
from weft.utils.secret_names import HIDDEN
from weft.utils.shell_commands import weft_command
from weft.verification import describe_not_restored, describe_verified

MAX_LOGGED_FACTS = 6
#: Group 2 is text for the reader. Markup must not be redacted, because `-t text_key=summary` counts as a secret.
READABLE = re.compile(r'<(style|script)\b.*?</\1|(>[^<]+|(?:label|alt)="[^"]*)', re.DOTALL)
OUTCOMES = {
    "finished": "finished",
    "failed": "failed",
    "stopped": "interrupted",
    "going": "running",
    "lost": "ended unexpectedly",
}


def write_report(run_dir: str | Path, out: Path | None = None) -> Path:
    """Write the HTML report of a run, and return its path. The run does not have to be finished.

    Raise RunFolderError if ``run_dir`` holds no run or the report cannot be written.
    """
    reject_urls(out=out)
    folder = RunFolder.open(run_dir, EVENTS)
    return write_page(render(folder), out or folder.outputs / REPORT)


def write_page(page: str, target: Path) -> Path:
    try:
        write_atomically(target, page.encode())
    except OSError as error:
        raise RunFolderError(
            f"Cannot write the report {str(target)!r}: {error.strerror}. Choose another --output."
        ) from error
    return target


def render_for_upload(folder: RunFolder) -> str:
    """Render the report for upload to a tracker."""
    return hide_secrets(render(folder, ended=True), folder)


def hide_secrets(page: str, *folders: RunFolder) -> str:
    """Hide the runs' secret task options, even inside error messages."""
    options = [folder.config().task.options for folder in folders]
    secrets = sorted(Redaction(options).secrets, key=len, reverse=True)

    def hide(match: re.Match[str]) -> str:
        text = match[0]
        if match[2]:
            for secret in secrets:
                text = text.replace(escape(secret), HIDDEN)
        return text

    return READABLE.sub(hide, page)


def render(folder: RunFolder, ended: bool = False, nonce: str = "") -> str:
    """Render the report.

    Args:
        ended: Treat training as over even if a process still holds the run folder.
        nonce: If set, the page gets a script with this nonce, which fetches updates from ``ReportServer``.
    """
    page = RunPage(folder, writer=None if ended else folder.writer())
    return render_template("weft.report", "report.html.j2", page=page, nonce=nonce)


def read_plan(folder: RunFolder) -> Plan | None:
    path = folder.path / PLAN
    try:
        return decode_json(path.read_bytes(), Plan)
    except FileNotFoundError:
        return None
    except msgspec.MsgspecError as error:
        raise RunFolderError(f"{str(path)!r} is damaged or was written by another version of Weft: {error}.") from error


def events_of(folder: RunFolder) -> Iterable[Event]:
    """Return the events so far. A run that has just started may not have an event log yet."""
    return read_events(folder.events) if folder.events.exists() else ()


class RunPage:
    """The data of one run, prepared for the HTML report's template."""

    def __init__(self, folder: RunFolder, writer: int | None) -> None:
        self.folder = folder
        self.writer = writer
        self.config = folder.config()
        self.plan = read_plan(folder)
        self.history = history = History(events_of(folder))
        self.result = folder.result() or {}
        self.outcome = history.outcome(writer)
        self.members = dict(sorted(history.members.items()))

    @property
    def title(self) -> str:
        return f"{self.config.task.name} with {self.config.pattern_name}"

    @property
    def status(self) -> str:
        return OUTCOMES[self.outcome]

    @property
    def _progress(self) -> str:
        total = f" of {self.plan.steps:,}" if self.plan and self.plan.steps else ""
        return f"{self.history.completed_step:,}{total}"

    @property
    def description(self) -> str:
        """A short description of the outcome."""
        h = self.history
        progress = self._progress
        own_loop = self.plan is not None and not self.plan.steps  # a script handles its own checkpoints
        resume_hint = "" if own_loop else f" Resume with: {weft_command('resume', self.folder.location)}"
        match self.outcome:
            case "finished":
                if why := self.result.get("ended_early"):
                    return f"Training ended early at step {progress}: {why}."
                return f"Completed all {h.completed_step:,} steps in {format_seconds(h.seconds)}."
            case "going":
                return f"As of {now()}, the run is at step {progress} (pid {self.writer})."
            case "stopped":
                return f"The run was stopped{'' if own_loop else ' and saved'} at step {progress}.{resume_hint}"
            case "failed":
                event = self.history.failure
                assert event is not None
                member = format_members(event.role, [event.member])
                return f"{member} failed after step {progress}: {event.values['cause']}"
            case _:
                return (
                    f"The last recorded step is {progress}. The launcher was killed, or the machine went "
                    f"down.{resume_hint}"
                )

    @property
    def facts(self) -> list[tuple[str, str]]:
        """The key figures at the top of the page."""
        h = self.history
        rows = [
            ("workers", str(self.config.workers)),
            ("steps", self._progress),
            ("total time", format_seconds(h.seconds)),
        ]
        workers = [member for (role, _), member in self.members.items() if role in ("worker", GROUP)]
        if training_s := max((sum(member.seconds.values()) for member in workers), default=0.0):
            rows.append(("training time", format_seconds(training_s)))
        rows += self._metric_facts()
        rows += self._throughput_facts()
        rows.append(("total sent", format_bytes(h.total.bytes_sent)))
        if peak := max((m.peak("peak_rss_bytes") for m in self.members.values()), default=0.0):
            rows.append(("peak memory", f"{format_bytes(peak)} per process"))
        if step_bytes := max((m.memory.get("peak_bytes", 0) for m in self.members.values()), default=0):
            rows.append(("step memory", format_bytes(step_bytes)))
        if h.started_at is not None:
            rows.append(("started", f"{datetime.datetime.fromtimestamp(h.started_at).astimezone():%Y-%m-%d %H:%M:%S}"))
        if self.result.get("privacy"):
            rows.append(("epsilon spent", f"{self.result['epsilon']:.3f}"))
        if equivalence := self.result.get("equivalence"):
            rows.append(("equivalence check", equivalence))
        if verified := self.result.get(verified_key(self.result)):
            rows.append(("verified", describe_verified(verified)))
            if lost := describe_not_restored(verified):
                rows.append(("not restored", lost))
        if h.launches > 1:
            rows.append(("launches", str(h.launches)))
        return rows

    def _throughput_facts(self) -> list[tuple[str, str]]:
        throughput = throughput_of(self.result)
        since = " since the resume" if self.result.get("resumed_at") else ""
        rows = []
        if self.result.get("examples_per_s"):
            rows.append(("overall throughput", f"{format_count(self.result['examples_per_s'])} examples/s{since}"))
        if "tokens_per_s" in throughput:
            rows.append(("token throughput", f"{format_count(throughput['tokens_per_s'])} tokens/s{since}"))
        if flops := format_flops(throughput):
            rows.append(("model FLOPs", f"{flops}{since}"))
        return rows

    def _metric_facts(self) -> list[tuple[str, str]]:
        """Return the latest validation metrics, logged values and training loss."""
        h = self.history
        rows = []
        for name, series in h.evals.items():
            if series.values:
                rows.append((f"validation {name}", format_metric(series.values[-1])))
        if h.about_worst:
            rows.append(("worst clients", h.about_worst))
        latest = [(name, format_metric(each.values[-1])) for name, each in h.logged.items() if each.values]
        rows += latest[:MAX_LOGGED_FACTS]
        late = h.loss.values[-TRAIN_LOSS_STEPS:]
        if late:
            rows.append(("training loss", f"{format_metric(sum(late) / len(late))} ({describe_mean(len(late))})"))
        return rows

    @functools.cached_property
    def parts(self) -> list[PageSection]:
        h = self.history
        timeline = Timeline(self.history)
        links = self.plan.links if self.plan else []
        page_sections = [
            PageSection("curves", "Learning curves", learning_curves(h)),
            PageSection("time", "Time breakdown", time_shares(self.members, timeline)),
            PageSection("traffic", "Communication", traffic(self.members, links, timeline, h.total.bytes_sent)),
            PageSection("usage", "CPU and memory", resource_usage(self.members, timeline)),
            PageSection("events", "Events", event_table(h)),
            PageSection("plan", "Plan", plan_tables(self.plan, self.members)),
        ]
        if (GROUP, -1) in self.members:
            page_sections.insert(1, PageSection("outliers", "Outliers", outliers(h)))
        if any(mark.kind == "fault" for mark in h.marks):
            page_sections.insert(0, PageSection("faults", "Faults", fault_timeline(self.members, timeline)))
        stand_in = self.folder.origin().stand_in
        for number, section in enumerate(pattern_sections(self.config, stand_in, events_of(self.folder))):
            page_sections.append(PageSection(f"own{number}", section.title, render_section(section, f"own{number}")))
        settings = record_table(self.folder) + format_settings(self.config)
        return [*page_sections, PageSection("config", "Configuration", settings)]


def fault_timeline(members: Members, timeline: Timeline) -> Markup:
    """Render the speed of each process over time, with markers for the faults of `weft chaos` and their effects."""
    lines = [
        timeline.rate_line(format_members(role, [number]), [(t.begin, t.end, t.steps) for t in member.ticks])
        for (role, number), member in members.items()
        if member.ticks or (GROUP, -1) not in members
    ]
    return timeline.mark_legend() + timeline.chart("fault-timeline", "Steps per second", lines, format_count)


def record_table(folder: RunFolder) -> Markup:
    """Render the record of a run, which is empty for a run of an earlier version."""
    try:
        fields = Redaction(msgspec.to_builtins(folder.origin().record)).settings
    except RunFolderError as error:
        return note(error.message)
    fields |= fields.pop("code")
    rows = []
    for name, value in fields.items():
        if value:
            parts = [f"{key}={each}" for key, each in value.items()] if isinstance(value, dict) else [str(value)]
            rows.append((name.replace("_", " "), ", ".join(parts)))
    return html_table(["", ""], rows, "Record") if rows else Markup("")


def format_settings(config: Config) -> Markup:
    settings = Redaction(msgspec.to_builtins(config, enc_hook=str)).settings
    text = msgspec.json.format(msgspec.json.encode(settings), indent=2).decode()
    return Markup("<details><summary>config.json</summary><pre>{}</pre></details>").format(text)
