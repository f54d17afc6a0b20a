"""Renders a run's plan, live progress, closing summary and errors for the terminal, using Rich.

It also renders the lists of patterns and tasks. Redrawing takes CPU time from the workers, so the live view has no
refresh thread and redraws only about four times per second.
"""

from __future__ import annotations

import heapq
import math
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from itertools import islice
from pathlib import Path
from typing import Any, Self, TypeVar

from rich.ansi import AnsiDecoder
from rich.console import Console, ConsoleOptions, Group, RenderableType, RenderResult
from rich.control import Control
from rich.live import Live
from rich.segment import ControlType
from rich.text import Text

from weft.cost import SAME_MEMORY
from weft.errors import Interrupted, MemberFailed, WeftError
from weft.events import (
    AgreedPayload,
    Event,
    FinishedPayload,
    ParticipationPayload,
    PrivacyPayload,
    SitesPayload,
    number,
)
from weft.plan import MemberPlan, Plan
from weft.report.bottleneck import NO_DIAGNOSIS
from weft.report.decision import decision_lines, describe_layout
from weft.report.formatting import (
    count_members,
    describe_mean,
    format_bytes_range,
    format_count,
    format_flops,
    format_members,
    format_metric,
    format_metrics,
    format_resize,
    format_share,
    format_switch,
    format_throughput,
    format_view,
    plan_examples,
    plan_length,
    plan_size,
)
from weft.report.intervals import MANY_WORKERS
from weft.report.lines import LineBuffer
from weft.report.repeated_lines import MergedLine, RepeatedLines, RepeatedOutput
from weft.report.run_state import SHARES
from weft.report.summary import MAX_WARNINGS, RESULT_KEYS, Summary, throughput_of, verified_key
from weft.report.totals import TRAIN_LOSS_STEPS
from weft.report.widgets import SHARE_STYLES, CurvePlot, LabeledRows, ProgressBar, share_bar
from weft.utils.formatting import format_bytes, format_seconds
from weft.utils.known_secrets import hide_known
from weft.utils.manual_pages import first_sentences
from weft.utils.name_lists import counted
from weft.utils.safe_text import sanitize
from weft.utils.shell_commands import format_arguments, join_command, weft_command
from weft.utils.tracebacks import is_library
from weft.utils.urls import is_url
from weft.verification import describe_not_restored, describe_verified

T = TypeVar("T")
K = TypeVar("K")
Rows = list[tuple[str, RenderableType]]  # (label, content)

REFRESH_S = 0.25
LINE_EVERY_S = 5.0
MAX_ROWS = 8  # processes listed individually in the live view
KEPT_EVALS = 1000  # the latest one is shown, also after a rollback
#: The choices that affect only the speed, by the first word of their names. A brief plan omits them.
SPEED_CHOICES = {"collective", "loaders", "overlap", "shared_step", "stack"}
#: A peak is compared with its prediction only above both margins, because the plan ignores small fixed overheads.
MEMORY_MARGIN = 1.25
MEMORY_MARGIN_BYTES = 100_000_000
TIER_STYLE = {"stable": "green", "beta": "yellow", "contrib": "magenta", "custom": "cyan"}


# ------------------------------------------------------------------------------------------------------------- plan


def render_plan(plan: Plan, brief: bool = False) -> RenderableType:
    """Render the plan: processes, traffic, memory and step time.

    ``brief`` omits the details that only ``weft explain`` and ``--verbose`` show.
    """
    head = [_title(plan), Text(f"{plan_size(plan)} · {plan.dtype} · {plan_examples(plan)}"), Text()]
    if plan.advice:
        head = [Text(plan.advice, style="yellow"), Text(), *head]
    notes: Rows = [("layout", line) for line in decision_lines(plan.decision)] if plan.decision else []
    notes += [("note", note) for note in plan.notes]
    if brief:
        return Group(*head, LabeledRows([*_brief_facts(plan), *notes]))
    resources: Rows = [*_member_facts(plan), *_link_facts(plan), *_memory_facts(plan), *_step_facts(plan)]
    rate: Rows = [("lr", plan.learning_rate)] if plan.learning_rate else []
    training: Rows = [("length", plan_length(plan)), *rate, ("checkpoints", plan.checkpoints)]
    reasons: Rows = [("auto", Text.assemble((name, "bold"), f" = {why}")) for name, why in plan.choices.items()]
    return Group(
        *head,
        LabeledRows(plan.answers.items()),
        Text(),
        LabeledRows(resources),
        Text(),
        LabeledRows([*training, *reasons, *notes]),
    )


def _brief_facts(plan: Plan) -> Rows:
    rows: Rows = [("length", plan_length(plan)), *_memory_facts(plan, brief=True)]
    if "snapshots" not in plan.host_memory:  # a failure may then lose more steps than usual
        rows.append(("checkpoints", plan.checkpoints))
    chosen = [
        f"{name} = {why.partition(' (')[0]}"
        for name, why in plan.choices.items()
        if name.partition(" ")[0] not in SPEED_CHOICES
    ]
    if chosen:
        rows.append(("auto", f"{', '.join(chosen)} (--verbose shows the full plan)"))
    return rows


def _who(role: str, members: list[MemberPlan]) -> str:
    numbers = [m.member for m in members]
    return count_members(role, numbers, max_ranges=2) if len(numbers) > MANY_WORKERS else format_members(role, numbers)


def _member_facts(plan: Plan) -> Rows:
    """Return the plan's rows about processes. Processes with the same role, device and workload share a row."""
    groups = _group_by(plan.members, lambda m: (m.role, m.device, m.does, m.examples_per_step))
    return [
        (
            _who(role, members),
            " · ".join([device, *([f"{examples:,} examples per step"] if examples else []), does]),
        )
        for (role, device, does, examples), members in groups.items()
    ]


def _link_facts(plan: Plan) -> Rows:
    groups = _group_by(plan.links, lambda link: (link.transport, link.bytes_per_step, link.what))
    rows: Rows = []
    for (transport, num_bytes, what), links in groups.items():
        members = links[0].members
        if len(links) > 1:
            members += f" … {links[-1].members} ({len(links)} links)"
        way = f": {what} · {members}, over {transport}"
        text = Text.assemble((format_bytes(num_bytes), "bold"), f" per process per step{way}")
        if num_bytes and transport not in SAME_MEMORY:
            slow, fast = (format_seconds(8 * num_bytes / bits_per_s) for bits_per_s in (100e6, 1e9))
            text.append(f" ({slow} at 100 Mbit/s, {fast} at 1 Gbit/s)", "dim")
        rows.append(("sends", text))
    return rows


def _memory_facts(plan: Plan, brief: bool = False) -> Rows:
    groups = _group_by(plan.members, lambda m: (m.role, tuple(m.memory.items())))
    users = [
        ("per process" if len(groups) == 1 else _who(role, members), memory)
        for (role, memory), members in groups.items()
    ]
    if plan.host_memory:
        users.append(("on the host", tuple(plan.host_memory.items())))
    rows: Rows = []
    for holder, memory in users:
        parts = "" if brief else ": " + " + ".join(f"{purpose} {format_bytes(n)}" for purpose, n in memory if n)
        rows.append(("memory", Text.assemble((format_bytes(sum(n for _, n in memory)), "bold"), f" {holder}{parts}")))
    return rows


def _step_facts(plan: Plan) -> Rows:
    if plan.step is None:
        return []
    parts = " + ".join(f"{what} {format_seconds(seconds)}" for what, seconds in plan.step.seconds.items() if seconds)
    predicted = f"{format_seconds(plan.step.whole_s)} predicted: {parts}"
    if plan.step.link:
        predicted += f" ({plan.step.link})"
    if plan.step.tried_s:
        measured = format_seconds(plan.step.tried_s)
        return [("step", Text.assemble((measured, "bold"), f" measured in a trial; {predicted}"))]
    return [("step", Text(predicted))]


# -------------------------------------------------------------------------------------------------------- live view


class LiveView:
    """The progress display of a run. Use it as a context manager, and call it from one thread only.

    Args:
        interactive: If True, the view is redrawn in place, and is cleared at the end unless the run raises. If False,
            plain lines are printed every few seconds and at events such as evaluations and checkpoints.
        clock: Returns the time in seconds.
    """

    def __init__(
        self, plan: Plan, console: Console, interactive: bool, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self.plan = plan
        self.summary = Summary(KEPT_EVALS)
        self._console = console
        self._clock = clock
        self._start = self._shown = clock()
        self._saved = Text()
        self._lines = LineBuffer()
        self.repeats = RepeatedOutput()
        self._printed_progress: object = None
        self._printed_bars: dict[int, str] = {}
        self._output = RepeatedLines(clock)
        self._warnings = RepeatedLines(clock)
        self._warned: dict[str, int] = {}  # a bit for each worker that has sent the text
        self._live = Live(console=console, auto_refresh=False, transient=True) if interactive else None

    def __enter__(self) -> Self:
        self._start = self._shown = self._clock()
        if self._live:
            self._live.start()
            self._draw()
        return self

    def __exit__(self, kind: type[BaseException] | None, *exc: object) -> None:
        for member, line in self._lines.finish().items():
            self._print_output(member, line)
        self._print_merged(everything=True)
        if self._live:
            self._draw()
            self._live.transient = kind is None
            self._live.stop()
        elif kind and (metrics := dict(self.summary.evals).get(self.plan.steps)):  # no summary will show them
            self._print_plain(f"step {self.plan.steps}: validation {format_metrics(metrics)}")

    def on_event(self, event: Event) -> None:
        if event.kind == "warning" and self._is_one_of_many(event.member) and event.role == "worker":
            self._hold_warning(event.member, event.values["text"])
            return
        if event.kind == "started":
            self.repeats.restart(event.member)
        if event.kind == "failed":  # the output may explain it
            self._print_merged(everything=True)
        message = self._message_for(event)
        self.summary.add(event)
        if message is None:
            self.on_idle()
        elif not self._live:
            self._print_plain(message.plain)
        elif event.kind == "saved":
            self._saved = message
            self.on_idle()
        elif event.kind == "eval":
            self._draw()
        else:
            print_unwrapped(message, self._console)  # printed permanently, above the live view
            self._draw()

    def on_output(self, member: int, text: str) -> None:
        """Print a process's completed lines. An unterminated line is shown inside the live view."""
        for line in self._lines.add(member, text):
            self._print_output(member, line)

    def _print_output(self, member: int, line: str) -> None:
        if self._printed_bars.pop(member, None) == line or self.repeats.is_repeated_warning(member, line):
            return
        if self._is_one_of_many(member):
            self._output.add(member, line)
            return
        for text in self.repeats.to_show(member, line):
            self._print(output_line(member, text))

    def _is_one_of_many(self, member: int) -> bool:
        return member >= 0 and max(len(self.plan.members), len(self.summary.started)) > MANY_WORKERS

    def _hold_warning(self, member: int, text: str) -> None:
        if len(self._warned) >= MAX_WARNINGS:
            self._warned.clear()
        senders = self._warned.get(text, 0)
        if not senders & (1 << member):
            self._warned[text] = senders | (1 << member)
            self._warnings.add(member, text)

    def _print_merged(self, everything: bool = False) -> None:
        if everything or self._output.is_due:
            for line in self._output.take():
                for shown in self.repeats.merged_to_show(line):
                    self._print(merged_output_line(shown))
        if everything or self._warnings.is_due:
            for line in self._warnings.take():
                origin = f" from {line.senders}" if len(line.members) > 1 else ""
                self._print(Text(f"warning{origin}: {Text.from_ansi(line.text).plain}", "yellow"))

    def _print(self, line: Text) -> None:
        print_unwrapped(line if self._live else Text(line.plain), self._console)

    def on_idle(self) -> None:
        """Refresh the display if enough time has passed. Call this periodically while no events arrive."""
        self._print_merged()
        waited = self._clock() - self._shown
        if self._live and waited >= REFRESH_S:
            self._draw()
        elif not self._live and waited >= LINE_EVERY_S:
            self._print_progress()
            self._shown = self._clock()

    def _print_progress(self) -> None:
        """Print the progress of the run and the processes' own progress bars, if they have changed."""
        for member, line in self._lines.unfinished.items():
            self._print_output(member, line)
            self._printed_bars[member] = line
        s = self.summary
        sites = s.latest(SitesPayload)
        progress = (s.step, s.missing_workers, sites)
        is_training = s.members and s.step != self.plan.steps
        if (is_training or s.missing_workers or sites) and progress != self._printed_progress:
            self._printed_progress = progress
            self._print_plain(self._line())

    def _message_for(self, event: Event) -> Text | None:
        """Return a one-line message for the event, or None if the event should not be announced."""
        values = event.values
        step = event.step
        match event.kind:
            case "eval" | "best" if step == self.plan.steps:  # the closing summary follows
                return None
            case "eval":
                return Text(f"step {step}: validation {format_metrics(values)}")
            case "saved":
                seconds = format_seconds(values["seconds"])
                return Text(f"step {step}: saved {format_bytes(values['bytes'])} in {seconds}")
            case "balance":
                return Text(f"step {step}: {values['reason']}")
            case "equivalence":
                return Text(f"{values['text']}: {values['detail']}")
            case "warning" if values["text"] not in self.summary.warnings:
                return Text(f"warning: {values['text']}", "yellow")
            case "failed" if not self.summary.failures:  # later failures are consequences of the first
                cause = first_sentences(values["cause"].partition("\n")[0], 1)  # the final error has the remedy
                return Text(f"{format_members(event.role, [event.member])} failed: {cause}", "bold red")
            case "best" if values["step"] == step:
                return Text(f"step {step}: best {values['metric']} so far")
            case "stopped":
                return Text(f"step {step}: stopped, {values['reason']}", "yellow")
        return self._membership_message(event)

    @staticmethod
    def _membership_message(event: Event) -> Text | None:
        """Return the message for an event about recovery or membership, or None for any other event."""
        values = event.values
        step = event.step
        match event.kind:
            case "resumed":
                return Text(f"resumed at step {values['step']} from {values['path']}", "bold")
            case "restarted":
                known = values.get("lost_steps", 0)  # a killed worker may not have reported its last steps
                lost = f"; repeating at least {counted(known, 'step')}" if known else ""
                return Text(f"restart {values['attempt']}, from step {values['from_step']}{lost}", "bold yellow")
            case "replaying" | "advice":
                return Text(values["text"])
            case "recovered":
                return Text(f"step {step}: recovered in {format_seconds(values['seconds'])}")
            case "copied":
                return Text(f"If this host is lost, continue on {values['host']} with: {values['command']}")
            case "resized":
                return Text(f"step {step}: {format_resize(values)}", "bold yellow")
            case "switched":
                return Text(f"step {step}: {format_switch(values)}", "bold")
            case "open":
                command = join_command(values["address"], values.get("key", ""))
                return Text(f"up to {values['most']} workers can join with: {command}")
            case "site":
                return Text(sanitize(values["text"]))
            case "joined":
                return Text(f"step {step}: worker {values['member']} joined from {values['host']}", "bold")
            case "left":
                member = format_members(values.get("role", "worker"), [values["member"]])
                return Text(f"step {step}: {member} left: {values['cause']}", "yellow")
            case "back":
                return Text(f"step {step}: {format_members(event.role, [event.member])} restarted", "bold")
            case "view":
                return Text(f"step {step}: {format_view(values)}", "yellow")
        return None

    def _print_plain(self, line: str) -> None:
        line = Text.from_ansi(line).plain  # a message may quote control codes
        self._console.print(line, style=None, markup=False, highlight=False, emoji=False, soft_wrap=True)

    def _line(self) -> str:
        s = self.summary
        sites = s.latest(SitesPayload)
        privacy = s.latest(PrivacyPayload)
        progress = f"step {s.step}/{self.plan.steps} ({format_share(s.step / max(1, self.plan.steps))})"
        if s.missing_workers:
            return f"{progress}  {self._waiting()}"
        if sites and not s.members:
            return f"{progress}  {_sites(sites)}"
        parts = [
            progress,
            *([f"loss {format_metric(s.loss)}"] if s.has_loss else []),
            *([_spent_so_far(privacy, s.step)] if privacy else []),
            format_throughput(s.speed.examples_per_s, s.steps_per_s, s.speed.tokens_per_s),
            _shares_text(s.total.shares).plain,
        ]
        if agreed := s.latest(AgreedPayload):
            parts.append(f"consensus distance {format_metric(number(agreed['distance']))}")
        if sites:
            parts[-1] = _sites(sites)
        return "  ".join([*parts, f"{left} left"] if (left := self._time_left()) else parts)

    def _waiting(self) -> str:
        missing = self.summary.missing_workers
        return f"waiting for {counted(missing, 'more worker')} to join (--min-workers)"

    def _time_left(self) -> str:
        speed = self.summary.steps_per_s
        return format_seconds(round((self.plan.steps - self.summary.step) / speed)) if speed else ""

    def _draw(self) -> None:
        assert self._live is not None
        self._live.update(self._render(), refresh=True)
        self._shown = self._clock()

    def _render(self) -> RenderableType:
        s = self.summary
        steps = self.plan.steps
        sites = s.latest(SitesPayload)
        privacy = s.latest(PrivacyPayload)
        title = Text(f"{format_seconds(round(self._clock() - self._start))} elapsed", "dim")
        if s.resized_to:
            title.append(f" · now {counted(s.resized_to, 'worker')}")
        if s.missing_workers:
            waiting = Text(f"step {s.step}/{steps}: {self._waiting()}", "yellow")
            return Group(title, waiting, self._saved, *self._unfinished())
        if sites and not s.members:
            return Group(title, Text(_sites(sites), "yellow"))
        if not s.members:
            up = Text(f"starting: {len(s.started)} of {len(self.plan.members)} processes are up", "dim")
            return Group(title, up, *self._unfinished())
        done = format_share(s.step / max(1, steps))
        left = self._time_left()
        rows: Rows = [
            ("step", ProgressBar(s.step, steps, f"{done}  {left} left" if left else done)),
            *([("loss", CurvePlot(s.curve.points, 2, s.loss, "smoothed"))] if s.has_loss else []),
            *([("privacy", _spent_so_far(privacy, s.step))] if privacy else []),
        ]
        if s.evals:
            at, metrics = s.evals[-1]
            rows.append(("validation", Text.assemble((format_metrics(metrics), "bold"), (f"  at step {at}", "dim"))))
        speed = format_throughput(s.speed.examples_per_s, s.steps_per_s, s.speed.tokens_per_s)
        if s.speed.examples_per_s and s.steps_per_s:
            speed += f" · {format_count(s.steps_per_s)} steps/s"
        rows.append(("throughput", speed))
        if agreed := s.latest(AgreedPayload):
            rows.append(("peers", _agreement(agreed)))
        if sites:
            rows.append(("sites", _sites(sites)))
        if s.balances:
            rows.append(("local batch", _shares_of_batch(s)))
        return Group(title, LabeledRows(rows), Text(), _MemberShares(s), self._saved, *self._unfinished())

    def _unfinished(self) -> list[Text]:
        """Return the unterminated lines of the processes, such as progress bars."""
        return [unfinished_line(member, line) for member, line in islice(self._lines.unfinished.items(), MAX_ROWS)]


def output_line(member: int, line: str) -> Text:
    """Prefix a line of output with its process number, and remove secrets and all control codes except colors.

    The launcher's output (``member`` is -1) gets no prefix.
    """
    return Text.assemble((f"{member}| " if member >= 0 else "", "dim"), AnsiDecoder().decode_line(hide_known(line)))


def merged_output_line(line: MergedLine) -> Text:
    if len(line.members) == 1:
        return output_line(line.members[0], line.text)
    return Text.assemble((f"{line.senders}| ", "dim"), output_line(-1, line.text))


def unfinished_line(member: int, line: str) -> Text:
    shown = output_line(member, line)
    shown.no_wrap = True
    shown.overflow = "ellipsis"
    return shown


def print_unwrapped(line: Text, console: Console) -> None:
    """Print a line without wrapping it, so that it can be copied and searched. This also works above a live view."""
    line.no_wrap = True
    line.overflow = "ignore"
    console.print(Group(line), crop=False)  # Rich would wrap a bare Text


class Printout:
    """An observer that prints a task's output before the live view starts.

    In a terminal, the task's progress bars are redrawn in place. The lines of all but the first workers are merged.
    """

    def __init__(self, console: Console) -> None:
        self._console = console
        self._lines = LineBuffer()
        self._other_lines = LineBuffer()
        self._repeated = RepeatedLines(time.monotonic)
        self.repeats = RepeatedOutput()

    def clear_bar(self) -> None:
        if self._console.is_terminal and self._lines.unfinished:
            self._console.control(Control(ControlType.CARRIAGE_RETURN, (ControlType.ERASE_IN_LINE, 2)))

    def flush(self) -> None:
        for line in self._repeated.take():
            for shown in self.repeats.merged_to_show(line):
                print_unwrapped(merged_output_line(shown), self._console)

    def on_output(self, member: int, text: str) -> None:
        if self._repeated.is_due:
            self.flush()
        if member >= MANY_WORKERS:
            for line in self._other_lines.add(member, text):
                if not self.repeats.is_repeated_warning(member, line):
                    self._repeated.add(member, line)
            return
        self.clear_bar()
        lines = self._lines.add(member, text)
        for line in lines:
            if not self.repeats.is_repeated_warning(member, line):
                for shown in self.repeats.to_show(member, line, is_trial=True):
                    print_unwrapped(output_line(member, shown), self._console)
        if self._console.is_terminal:
            for line in self._lines.unfinished.values():
                bar = unfinished_line(member, line[: self._console.width - 1])
                bar.end = ""
                self._console.print(Group(bar), end="")


class _MemberShares:
    """The time breakdown of each process, as a stacked bar with percentages.

    If there are too many processes to list, it shows their mean and the processes that wait least. Those are the ones
    that hold up the others.
    """

    def __init__(self, summary: Summary) -> None:
        self.summary = summary

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        members = sorted(self.summary.members.items())
        rows: list[tuple[str, dict[str, float]]] = []
        if len(members) > MAX_ROWS:
            rows.append((f"mean of {len(members)}", self.summary.total.shares))
            members = heapq.nsmallest(MAX_ROWS - 1, members, key=lambda item: item[1].waiting_share)
        rows += [(f"{role} {member}", totals.shares) for (role, member), totals in members]
        margin = max(len(label) for label, _ in rows) + 2
        bar_width = max(10, min(options.max_width - margin - sum(len(name) + 2 for name in SHARES), 60))
        names = (Text(f"  {name}", SHARE_STYLES[name][1]) for name in SHARES)
        yield Text.assemble(" " * (margin + bar_width), *names)
        for label, shares in rows:
            percents = "".join(f"{format_share(share):>{len(name) + 2}}" for name, share in shares.items())
            yield Text.assemble((label.ljust(margin), "dim"), share_bar(shares, bar_width), percents)


# --------------------------------------------------------------------------------------------------- closing summary


def closing_summary(result: Mapping[str, Any], summary: Summary, plan: Plan, brief: bool = False) -> RenderableType:
    """Render the summary shown when a run ends.

    Args:
        result: The content of the run's result.json.
        brief: Whether to omit the details that only ``--verbose`` shows, such as the checks that have passed.
    """
    rows = _metric_rows(result, summary, plan, brief)
    finished = summary.latest(FinishedPayload)
    collapse = finished.get("collapse") if finished else ""
    if collapse:
        rows.append(("collapse", Text(collapse, "bold yellow")))
    elif finished and (rise := finished.get("rise")):
        rows.append(("trend", f"{rise} Some losses rise by design. Otherwise, lower the learning rate."))
    if privacy := summary.latest(PrivacyPayload):
        rows.append(("privacy", Text.assemble((_spent(privacy), "bold"), " · validation metrics are not private")))
    if participation := summary.latest(ParticipationPayload):
        counts = [f"{name} {count} of {result['steps']}" for name, count in participation["updates"].items()]
        rows.append(("updates used", sanitize(" · ".join(counts))))
    if result.get("resumed_at"):
        seconds = format_seconds(number(result["whole_seconds"]))
        rows.append(("whole run", f"{format_count(result['steps'])} steps in {seconds}"))
    rows += _worker_rows(result, summary, plan, brief)
    rows += _finding_rows(result, brief)
    if not brief and isinstance(result.get("start_timeline"), list):
        rows += [("start", _start_phase(each)) for each in result["start_timeline"]]
    if summary.restarts or not brief:
        rows.append(("checkpoints", _checkpoints(summary)))
    rows += [("run folder", Text(result["run_dir"], "bold")), ("next", Text(_next_commands(result, plan), "cyan"))]
    is_done = _is_done(result, plan)
    outcome = "done" if is_done else f"stopped at step {result['steps']} of {plan.steps}"
    if collapse:
        outcome += ", but training collapsed"
    status = Text(outcome, "bold green" if is_done and not collapse else "bold yellow")
    return Group(Text(), Text.assemble(status, " · ", _speed(result)), LabeledRows(rows))


def _metric_rows(result: Mapping[str, Any], summary: Summary, plan: Plan, brief: bool) -> Rows:
    """Return the summary rows for the validation metrics and the training loss."""
    loss = number(result["loss"])
    notes: Mapping[str, float] = result.get("notes") or {}
    metrics = {"loss": loss} | {k: v for k, v in result.items() if k not in RESULT_KEYS and isinstance(v, int | float)}
    if summary.latest(PrivacyPayload):
        metrics.pop("epsilon", None)
    has_loss = "loss" in plan.metric_goals if plan.metric_goals else bool(plan.test_examples)
    if math.isnan(loss) and not has_loss:
        del metrics["loss"]
    rows: Rows = [("validation", Text(format_metrics(metrics) or "none", "bold"))]
    if summary.about_worst:
        rows.append(("", Text(summary.about_worst)))
    if notes:
        rows.append(("", "; ".join(_note(name, value, loss) for name, value in notes.items())))
    if result.get("best_step"):
        rows.append(
            (
                "best",
                Text.assemble((format_metrics(result["best_metrics"]), "bold"), f"  at step {result['best_step']}"),
            )
        )
    if result.get("ended_early"):
        rows.append(("ended early", f"at step {result['steps']} of {plan.steps}: {result['ended_early']}"))
    if summary.has_loss:
        meaning = describe_mean(min(result["steps"], TRAIN_LOSS_STEPS))
        mean = number(result["train_loss"])
        shown = f"{format_metric(mean)} ({meaning})" if brief else CurvePlot(summary.curve.points, 3, mean, meaning)
        rows.append(("train loss", shown))
    return rows


def _worker_rows(result: Mapping[str, Any], summary: Summary, plan: Plan, brief: bool) -> Rows:
    """Return the summary rows for what the workers measured, such as their time, traffic and memory."""
    rows: Rows = []
    if summary.resized_to:
        rows.append(("resized", f"ended with {counted(summary.resized_to, 'worker')}"))
    if summary.members:
        rows.append(("time", _shares_text(summary.total.shares)))
    throughput = throughput_of(result)
    if (flops := format_flops(throughput)) and (not brief or "tokens_per_s" in throughput or "mfu" in throughput):
        rows.append(("model FLOPs", flops))
    if summary.total.bytes_sent and not brief:
        rows.append(("sent", _sent(summary)))
    is_replanned = summary.resized_to or summary.has_switched or isinstance(result.get("fitted"), dict)
    rows += _peak_memory(summary, [] if is_replanned else plan.members)
    if agreed := summary.latest(AgreedPayload):
        rows.append(("peers", _agreement(agreed)))
    if summary.balances:
        rows.append(("local batch", _shares_of_batch(summary)))
    return rows


def _finding_rows(result: Mapping[str, Any], brief: bool) -> Rows:
    """Return the summary rows for the run-time checks and the bottleneck."""
    rows: Rows = []
    if isinstance(result.get("layout"), dict):
        has_differed = bool((result.get("verified") or {}).get("differed"))
        rows.append(("layout", describe_layout(result["layout"], has_differed)))
    if isinstance(result.get("fitted"), dict):
        rows.append(("fitted", Text.assemble("next time, start with ", (format_arguments(result["fitted"]), "bold"))))
    if result.get("equivalence") and not brief:  # it was announced before the first step
        rows.append(("equivalence", result["equivalence"]))
    if verified := result.get(verified_key(result)):
        if not brief or verified["differed"] or verified["repaired"] or verified["not_checked"]:
            outcomes = describe_verified({**verified, "checked": []} if brief else verified)
            rows.append(("verified", Text(outcomes, "bold yellow" if verified["differed"] else "")))
        if lost := describe_not_restored(verified):
            rows.append(("not restored", Text(lost)))
    if result.get("bottleneck") and not result["bottleneck"].startswith(NO_DIAGNOSIS):
        rows.append(("bottleneck", Text(result["bottleneck"], "bold")))
    return rows


def _start_phase(phase: Mapping[str, Any]) -> Text:
    times = f"{phase['begin_s']:5.1f} to {phase['end_s']:5.1f} s  "
    return Text.assemble(times, (f"{sanitize(phase['process'])}: ", "dim"), sanitize(phase["phase"]))


def _is_done(result: Mapping[str, Any], plan: Plan) -> bool:
    return bool(result["steps"] >= plan.steps or result.get("ended_early"))


def _speed(result: Mapping[str, Any]) -> str:
    """Describe the duration and the throughput. For a resumed run, they cover only the steps since the resume."""
    begun = result.get("resumed_at") or 0
    steps = result["steps"] - begun
    unit = "step" if steps == 1 else "steps"
    speed = f"{format_count(steps)} {'more ' if begun else ''}{unit} in {format_seconds(result['seconds'])}"
    if result["examples_per_s"]:
        tokens_per_s = throughput_of(result).get("tokens_per_s", 0.0)
        speed += f" · {format_throughput(result['examples_per_s'], 0.0, tokens_per_s)} while training"
    return speed


def _note(name: str, value: float, loss: float) -> str:
    """Format a statistic from ``Task.notes``.

    If ``name`` contains "loss" or "entropy", the value is treated as a baseline, and the text says how far ``loss`` is
    below or above it.
    """
    text = f"{name} {value:.4g}"
    if "entropy" not in name and "loss" not in name:
        return text
    gap = value - loss
    return f"{abs(gap):.2f} {'below' if gap >= 0 else 'ABOVE'} {text}" if math.isfinite(gap) else text


def _sites(sites: SitesPayload) -> str:
    connected = ", ".join(sites["connected"])
    waiting = ", ".join(sites["waiting"])
    text = f"connected: {connected or 'none'}"
    return f"{text} · waiting for: {waiting}" if waiting else text


def _spent(values: PrivacyPayload) -> str:
    return f"epsilon {values['epsilon']:.3f} of {values['budget']:g} spent, delta {values['delta']:g}"


def _spent_so_far(values: PrivacyPayload, step: int) -> str:
    """Epsilon is too slow to compute after every round, so name its round if the run is already further."""
    if values["round"] >= step:
        return _spent(values)
    return f"{_spent(values)} (as of round {values['round']})"


def _agreement(values: AgreedPayload) -> str:
    distance = format_metric(number(values["distance"]))
    return (
        f"consensus distance {distance} at step {values['at']} · all {values['peers']} agree on the averaged model, "
        f"digest {values['digest']}"
    )


def _sent(summary: Summary) -> str:
    between = format_bytes_range([m.bytes_per_step for m in summary.members.values()])
    return f"{format_bytes(summary.total.bytes_sent)} total · {between} per process per step"


def _peak_memory(summary: Summary, planned: list[MemberPlan]) -> Rows:
    """Return each role's highest memory during a step, with the prediction in ``planned`` if that was far too low."""
    predictions = {(m.role, m.member): sum(m.memory.values()) for m in planned}
    by_number = sorted(summary.memory, key=lambda key: key[1])
    rows: Rows = []
    for role, members in _group_by(by_number, lambda key: key[0]).items():
        highest = max(members, key=lambda key: summary.memory[key])
        peak = summary.memory[highest]
        text = f"{format_bytes(peak)} per {role}"
        predicted = predictions.get(highest, peak)
        if peak > max(MEMORY_MARGIN * predicted, predicted + MEMORY_MARGIN_BYTES):
            text += f", but {format_bytes(predicted)} was predicted"
        if len(members) > MANY_WORKERS:
            text += f" · highest on {role} {highest[1]}"
        rows.append(("step memory", text))
    return rows


def _shares_of_batch(summary: Summary) -> str:
    """Describe the local batch sizes. With many workers, show only their range."""
    shares = summary.balances[-1][1]
    shown = " + ".join(map(str, shares)) if len(shares) <= MAX_ROWS else f"{min(shares)} to {max(shares)}"
    times = f"{n} times" if (n := len(summary.balances)) > 1 else "once"
    return f"{shown} of {sum(shares)} examples · rebalanced {times}"


def _checkpoints(summary: Summary) -> str:
    saves = summary.saves
    text = f"{summary.num_saves} saved"
    if saves:
        last = max(saves, key=lambda save: save.step)  # a background save may finish after a later one
        text += f", the last at step {last.step} ({format_bytes(last.values['bytes'])})"
    if summary.restarts:
        text += f" · restarted from step {', '.join(map(str, summary.restarts))}"
    return text


def _next_commands(result: Mapping[str, Any], plan: Plan) -> str:
    """Return the command to suggest after a run.

    This is `weft resume` for an unfinished run, `weft export` if a best checkpoint was kept, and `weft report`
    otherwise. An export is not suggested for adapters, because its default format includes the frozen weights.
    """
    run = result["run_dir"] if is_url(result["run_dir"]) else Path(result["run_dir"])
    if not _is_done(result, plan):
        return weft_command("resume", run)
    if result.get("best_step") and plan.num_trainable == plan.num_parameters:
        return weft_command("export", run, "--best")
    return weft_command("report", run)


# ------------------------------------------------------------------------------------------------------------ errors


def render_error(error: WeftError) -> RenderableType:
    """Render an error: its cause in red, the failed process's traceback, and any follow-up failures.

    Library frames are dimmed. Print the result with ``soft_wrap=True``, so that long lines can be copied and searched.
    """
    if isinstance(error, Interrupted):
        return Text(error.message, "yellow")
    cause = error.message
    after = ""
    if isinstance(error, MemberFailed) and error.cause:
        before, quoted_cause, after = error.message.partition(error.cause)
        cause = before + (quoted_cause or f"\n{error.cause}")
    first, *more = cause.splitlines() or [type(error).__name__]
    parts = [Text.assemble(("error: ", "bold red"), (first, "red")), *(Text(line) for line in more)]
    if isinstance(error, MemberFailed) and error.traceback and not error.page:
        parts.append(_traceback(f"traceback of process {error.member}:", error.traceback))
    rest = after.split("\n")[1:]
    if isinstance(error, MemberFailed) and error.page and not error.cause.startswith("Mismatch:"):  # it explains itself
        parts += [Text(f"  {line}".rstrip(), "dim") for line in error.page.splitlines()]
        rest = [line for line in rest if line not in error.page]
    parts += [Text(line, "dim" if line.startswith("(then, because of it") else "") for line in rest]
    return Group(*parts)


def _traceback(title: str, text: str) -> Text:
    body = Text.assemble((f"  {title}", "dim"))
    style = ""
    for line in text.rstrip().splitlines():
        if line.startswith("  File "):
            style = "dim" if is_library(line.partition('"')[2].partition('"')[0]) else ""
        elif not line.startswith(" "):
            style = "dim" if line.startswith("Traceback") else "bold"
        body.append(f"\n  {line}", style)
    return body


# ------------------------------------------------------------------------------------------------------------- lists


def render_patterns(rows: Iterable[Mapping[str, Any]]) -> RenderableType:
    """Render the list of patterns. Each row has a name, tier, summary, and options as (name, type, default, doc)."""
    return _list(rows, "-o")


def render_tasks(rows: Iterable[Mapping[str, Any]]) -> RenderableType:
    """Render the list of tasks. Each row has a name, summary, and options as (name, type, default, doc)."""
    return _list(rows, "-t")


def _list(rows: Iterable[Mapping[str, Any]], flag: str) -> RenderableType:
    parts: list[RenderableType] = []
    for row in rows:
        head = Text.assemble((row["name"], "bold"))
        if "tier" in row:
            head.append(" ").append_text(_tier(row["tier"]))
        parts += [head, LabeledRows([("", row["summary"])])]
        options = [
            (f"{flag} {name}={default}", Text.assemble(f"{doc} " if doc else "", (f"({kind})", "dim")))
            for name, kind, default, doc in row["options"]
        ]
        parts.append(LabeledRows(options, indent=4, style="cyan"))
        parts.append(Text())
    return Group(*parts[:-1])


# -------------------------------------------------------------------------------------------------------------- helpers


def _title(plan: Plan) -> Text:
    counts = Counter(m.role for m in plan.members)
    processes = " + ".join(f"{n} {role}{'s' if n > 1 else ''}" for role, n in counts.items())
    return Text.assemble(
        (plan.task, "bold"), " · ", (plan.pattern, "bold"), f" · {processes} · {plan.cluster} · ", _tier(plan.tier)
    )


def _tier(tier: str) -> Text:
    return Text(tier, TIER_STYLE.get(tier, ""))


def _shares_text(shares: Mapping[str, float]) -> Text:
    return Text("  ").join(
        Text(f"{name} {format_share(share)}", SHARE_STYLES[name][1]) for name, share in shares.items()
    )


def _group_by(items: Iterable[T], key: Callable[[T], K]) -> dict[K, list[T]]:
    groups: dict[K, list[T]] = {}
    for item in items:
        groups.setdefault(key(item), []).append(item)
    return groups
