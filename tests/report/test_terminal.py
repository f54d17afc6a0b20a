"""Terminal output, read back as text."""

import io
import math
import re
import warnings
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from rich.console import Console
from tests.support.few_examples import few_examples
from tests.support.reports.live_view import Clock, make_plan, result, text_of

from weft.errors import ConfigError, Interrupted, MemberFailed, UnknownName
from weft.events import Event, EventLog, read_events
from weft.patterns.registry import PATTERNS
from weft.plan import LinkPlan, MemberPlan
from weft.report.run_display import RunDisplay
from weft.report.run_state import SHARES
from weft.report.summary import Summary
from weft.report.terminal import (
    LINE_EVERY_S,
    MAX_ROWS,
    REFRESH_S,
    LiveView,
    closing_summary,
    render_error,
    render_patterns,
    render_plan,
    render_tasks,
)
from weft.report.widgets import braille_curve, share_bar
from weft.settings.options import describe

KINDS: list[tuple[str, dict[str, Any]]] = [
    ("plan", {"text": "", "facts": {}}),
    ("started", {"pid": 1}),
    (
        "ticks",
        {
            "first": 1,
            "last": 2,
            "loss": [2.0, None],
            "examples": 16.0,
            "compute_s": 0.3,
            "exchange_s": 0.1,
            "wait_s": 0.1,
            "data_s": 0.0,
            "bytes_sent": 1e6,
        },
    ),
    ("eval", {"loss": None, "accuracy": 0.5}),
    ("saved", {"path": "runs/x/checkpoints/2", "seconds": 0.1, "bytes": 1000}),
    ("balance", {"shares": [10, 6], "reason": "worker 1 takes 6 [of] 16"}),
    ("resumed", {"path": "runs/x/checkpoints/2", "step": 2}),
    ("failed", {"cause": "boom [red]\nsecond line", "traceback": ""}),
    ("restarted", {"attempt": 1, "from_step": 2}),
    ("warning", {"text": "hot \x1b[31mred\x1b[0m [bold]"}),
    ("stopped", {"reason": "asked to"}),
    ("finished", {"metrics": {"loss": 1.0}, "seconds": 3.0}),
    ("a kind of the future", {}),
]


def ticks(member: int, step: int, **values: Any) -> Event:
    standard = {"first": step, "last": step, "loss": [2.0], "examples": 16, "bytes_sent": 0}
    times = {"compute_s": 0.7, "exchange_s": 0.1, "wait_s": 0.2, "data_s": 0.0}
    return Event(kind="ticks", member=member, step=step, time=float(step), values=standard | times | values)


# plan


def test_plan_is_compact_and_shows_the_communication_volume() -> None:
    text = text_of(render_plan(make_plan()))
    assert len(text.splitlines()) <= 25
    assert max(map(len, text.splitlines())) <= 80
    flat = " ".join(text.split())
    for told in (
        "codelm · allreduce · 2 workers · local · stable",
        "3.26M parameters · float32 · 98,765 training examples, 7,654 for validation",
        "who talks to whom all workers with all",
        "12.5 MB per process per step: gradients (float32) · 2 workers, over shm",
        "52 MB per process: parameters 13 MB + gradients 13 MB + optimizer 26 MB",
        "300 steps of 16 examples = 0.43 epochs",
        "link = shm: all workers are on this host",
        "running statistics are averaged at saves",
    ):
        assert told in flat
    assert "buffers" not in flat  # nothing in them


def test_identical_workers_share_a_row() -> None:
    others = make_plan(8).members[1:]
    other = MemberPlan(role="worker", member=0, device="cpu", does="trains and saves", examples_per_step=8, memory={})
    assert "workers 0-7  cpu · 8 examples per step · trains" in text_of(render_plan(make_plan(8)))
    text = text_of(render_plan(make_plan(8, members=[other, *others])))
    assert "worker 0     cpu · 8 examples per step · trains and saves" in text
    assert "workers 1-7  cpu · 8 examples per step · trains\n" in text
    assert "52 MB workers 1-7: parameters" in text


def test_transfer_times_are_shown_only_for_network_links() -> None:
    links = [LinkPlan(members="2 workers", transport="tcp", bytes_per_step=12_500_000, what="gradients")]
    times = "(1 s at 100 Mbit/s, 100 ms at 1 Gbit/s)"  # 12.5 MB are 100 Mbit
    assert times in " ".join(text_of(render_plan(make_plan(links=links))).split())
    assert "Mbit/s" not in text_of(render_plan(make_plan())), "shared memory is no slow link"


def test_links_that_carry_the_same_share_a_row() -> None:
    links = [
        LinkPlan(members=f"worker {i} -> worker {i + 1}", transport="tcp", bytes_per_step=1000, what="activations")
        for i in range(3)
    ]
    flat = " ".join(text_of(render_plan(make_plan(4, links=links))).split())
    assert flat.count("activations") == 1
    assert "worker 0 -> worker 1 … worker 2 -> worker 3 (3 links)" in flat


def test_automatic_choices_are_listed_under_one_label() -> None:
    text = text_of(render_plan(make_plan(choices={"link": "shm: one host", "device": "cpu: no GPU was found"})))
    assert "auto         link = shm: one host\n             device = cpu: no GPU was found\n" in text


def test_a_brief_plan_names_choices_without_their_reasons() -> None:
    plan = make_plan(choices={"link": "shm (all workers on one host)", "device": "cpu (auto)"}, notes=["no BatchNorm"])
    whole, brief = (" ".join(text_of(render_plan(plan, brief)).split()) for brief in (False, True))
    assert "auto link = shm, device = cpu (--verbose shows the full plan)" in brief
    assert "no BatchNorm" in brief
    assert "all workers on one host" in whole
    assert "where do parameters live" in whole
    assert "where do parameters live" not in brief
    assert "all workers on one host" not in brief


def test_plan_shows_the_trainable_parameter_count() -> None:
    assert "3.26M parameters (5,130 trainable)" in text_of(render_plan(make_plan(num_trainable=5130)))


def test_markup_in_a_plan_is_only_text() -> None:
    assert "see [red]x[/red]" in text_of(render_plan(make_plan(notes=["see [red]x[/red]"])))


# live view


def plain_lines(*events):
    console = Console(file=io.StringIO())
    clock = Clock()
    with LiveView(make_plan(), console, interactive=False, clock=clock) as view:
        for event in events:
            clock.now += LINE_EVERY_S
            view.on_event(event)
    return console.file.getvalue().splitlines()


def test_an_outdated_epsilon_names_its_round():
    spent = Event(kind="privacy", values={"round": 3, "epsilon": 0.5, "budget": 2, "delta": 1e-5, "text": ""})
    current, outdated = plain_lines(spent, ticks(0, 3), ticks(0, 9))
    assert "epsilon 0.500 of 2 spent, delta 1e-05  " in current
    assert "epsilon 0.500 of 2 spent, delta 1e-05 (as of round 3)" in outdated


def test_a_failure_is_announced_without_its_remedy():
    failed = Event(kind="failed", member=0, values={"cause": "The loss is nan. Lower the rate.", "traceback": ""})
    restarted = Event(kind="restarted", values={"attempt": 1, "from_step": 2, "lost_steps": 1})
    assert plain_lines(failed, restarted) == [
        "worker 0 failed: The loss is nan.",
        "restart 1, from step 2; repeating at least 1 step",
    ]


@pytest.mark.parametrize("force_terminal", [False, True])
def test_non_interactive_output_has_no_control_codes(force_terminal: bool) -> None:
    console = Console(file=io.StringIO(), force_terminal=force_terminal, width=80)
    clock = Clock()
    with LiveView(make_plan(), console, interactive=False, clock=clock) as view:
        for kind, values in KINDS:
            clock.now += LINE_EVERY_S
            view.on_event(Event(kind=kind, member=0, step=2, time=clock.now, values=values))
        view.on_output(1, "said \x1b[31mred\x1b[0m\nand more\n")
    text = console.file.getvalue()  # type: ignore[attr-defined]
    assert not re.search(r"[\x00-\x09\x0b-\x1f\x7f]", text)
    assert text.splitlines() == [
        "step 2/300 (1 %)  loss nan  3.2 examples/s  compute 60 %  communication 20 %  waiting 20 %  data 0 %",
        "step 2: validation loss nan  accuracy 0.5000",
        "step 2: saved 1 kB in 100 ms",
        "step 2: worker 1 takes 6 [of] 16",
        "resumed at step 2 from runs/x/checkpoints/2",
        "worker 0 failed: boom [red]",
        "restart 1, from step 2",
        "warning: hot red [bold]",
        "step 2: stopped, asked to",
        "1| said red",
        "1| and more",
    ]


@pytest.mark.parametrize("interactive", [False, True])
def test_live_view_accepts_every_event_kind_read_from_the_log(interactive: bool, tmp_path: Path) -> None:
    log = EventLog(tmp_path / "events.jsonl")
    for kind, values in KINDS:
        log.write(Event(kind=kind, member=0, step=2, values=values))
    log.close()
    console = Console(file=io.StringIO(), force_terminal=interactive, width=80)
    with LiveView(make_plan(), console, interactive) as view:
        for event in read_events(tmp_path / "events.jsonl"):
            view.on_event(event)
    assert view.summary.step == 2
    assert len(text_of(closing_summary(result(loss=None, train_loss=None), view.summary, view.plan))) > 0


def test_a_plain_line_comes_every_few_seconds_only() -> None:
    console = Console(file=io.StringIO(), width=80)
    clock = Clock()
    with LiveView(make_plan(), console, interactive=False, clock=clock) as view:
        for step in range(1, 101):
            clock.now = step * 0.1
            view.on_event(ticks(0, step))
    lines = console.file.getvalue().splitlines()  # type: ignore[attr-defined]
    assert [line.split("  ")[0] for line in lines] == ["step 50/300 (17 %)", "step 100/300 (33 %)"]
    assert lines[0].endswith("4 min 10 s left")  # 250 steps at 1 step a second, by the events' clock


def test_a_run_below_min_workers_shows_that_it_waits() -> None:
    view = LiveView(make_plan(), Console(file=io.StringIO()), interactive=False, clock=Clock())
    for step in (1, 2):
        view.on_event(ticks(0, step))
    for present, waits in ((1, True), (3, False)):
        view.on_event(Event(kind="quorum", values={"present": present, "needed": 3}))
        for shown in (view._line(), text_of(view._render())):
            assert ("waiting for 2 more workers" in shown) == waits
            assert ("examples/s" in shown) != waits
            assert "left" not in shown


def test_live_view_is_redrawn_at_most_four_times_a_second() -> None:
    clock = Clock()
    drawn: list[float] = []
    view = LiveView(make_plan(), Console(file=io.StringIO(), force_terminal=True), interactive=True, clock=clock)
    picture = view._render
    view._render = lambda: drawn.append(clock.now) or picture()  # type: ignore[func-returns-value,method-assign]
    with view:
        drawn.clear()
        for step in range(1, 101):
            clock.now = step / 64  # exact in binary
            view.on_event(ticks(step % 2, step))
        inside = list(drawn)
    assert inside == [k * REFRESH_S for k in range(1, 7)]


def test_live_view_shows_progress_loss_evaluation_throughput_and_workers() -> None:
    clock = Clock()
    view = LiveView(make_plan(), Console(file=io.StringIO()), interactive=False, clock=clock)
    assert "starting: 0 of 2 processes are up" in text_of(view._render())
    for step in range(1, 151):
        view.on_event(ticks(0, step))
        view.on_event(ticks(1, step, compute_s=0.9, wait_s=0.0))
    view.on_event(Event(kind="eval", step=100, values={"loss": 2.5, "accuracy": 0.9672}))
    clock.now = 65.0
    for width in (80, 120):
        text = text_of(view._render(), width)
        lines = text.splitlines()
        assert max(map(len, lines)) <= width
        assert "1 min 05 s elapsed" in text
        assert "150 of 300  ━" in text
        assert "50 %  2 min 30 s left" in text
        assert "loss 2.500  accuracy 0.9672  at step 100" in text
        assert "16 examples/s · 1 steps/s" in text
        assert re.search(r"worker 0  █+▓+▒+ +70 % +10 % +20 % +0 %", text)
        assert re.search(r"worker 1  █+▓+ +90 % +10 % +0 % +0 %", text)


def test_many_workers_are_summarized_by_the_mean_and_the_stragglers() -> None:
    view = LiveView(make_plan(64), Console(file=io.StringIO()), interactive=False)
    for member in range(64):
        wait_s = 0.0 if member == 40 else 0.2
        view.on_event(ticks(member, 1, wait_s=wait_s))
    shown = re.findall(r"^(mean of 64|worker \d+)", text_of(view._render()), flags=re.MULTILINE)
    assert len(shown) == MAX_ROWS
    assert shown[:2] == ["mean of 64", "worker 40"]


@pytest.mark.parametrize("fails", [False, True])
def test_live_view_is_erased_on_success_and_kept_on_failure(fails: bool) -> None:
    console = Console(file=io.StringIO(), force_terminal=True, width=80)
    try:
        with LiveView(make_plan(), console, interactive=True) as view:
            view.on_event(ticks(0, 1))
            if fails:
                raise KeyboardInterrupt
    except KeyboardInterrupt:
        pass
    erase = "\x1b[2K"
    tail = console.file.getvalue().rpartition("worker 0")[2]  # type: ignore[attr-defined]
    assert (erase in tail) is not fails


def test_warnings_and_failures_are_printed_once() -> None:
    console = Console(file=io.StringIO(), width=80)
    with LiveView(make_plan(), console, interactive=False) as view:
        for member in (1, 0):
            view.on_event(Event(kind="warning", member=member, values={"text": "hot"}))
        view.on_event(Event(kind="failed", member=1, values={"cause": "boom", "traceback": ""}))
        view.on_event(Event(kind="failed", member=0, values={"cause": "connection reset", "traceback": ""}))
        view.on_event(Event(kind="restarted", values={"attempt": 1, "from_step": 0}))
        view.on_event(Event(kind="failed", member=0, values={"cause": "again", "traceback": ""}))
    assert console.file.getvalue().splitlines() == [  # type: ignore[attr-defined]
        "warning: hot",
        "worker 1 failed: boom",
        "restart 1, from step 0",
        "worker 0 failed: again",
    ]


# closing summary


def closed() -> Summary:
    summary = Summary()
    for step in range(1, 301):
        for member in range(2):
            summary.add(ticks(member, step, loss=[2 + 3 / step], bytes_sent=1000 * (member + 1)))
    summary.add(Event(kind="saved", step=300, values={"path": "x", "seconds": 0.1, "bytes": 39_000_000}))
    return summary


def test_closing_summary_of_a_finished_run() -> None:
    text = text_of(closing_summary(result(), closed(), make_plan()))
    assert len(text.splitlines()) <= 13
    flat = " ".join(text.split())
    for told in (
        "done · 300 steps",
        "validation loss 2.440 accuracy 0.9712",
        "0.87 below unigram entropy 3.31",
        "300 steps in 41.2 s · 523 examples/s while training",
        "compute 70 % communication 10 % waiting 20 % data 0 %",
        "900 kB total · 1 kB to 2 kB per process per step",
        "1 saved, the last at step 300 (39 MB)",
        "run folder runs/a",
        "weft report runs/a",
    ):
        assert told in flat
    assert "weft resume" not in flat
    assert re.search(r"[\u2801-\u28ff].* 2\.390 \(mean of the last 50 steps\)$", text, flags=re.MULTILINE)


def test_closing_summary_shows_the_size_after_a_resize() -> None:
    summary = closed()
    summary.add(Event(kind="resized", values={"workers": 5, "before": 2, "reason": "", "notes": []}))
    assert "ended with 5 workers" in text_of(closing_summary(result(), summary, make_plan()))


def test_local_batches_and_bottleneck_are_displayed() -> None:
    summary = closed()
    summary.add(Event(kind="balance", member=0, step=17, values={"shares": [9, 7], "reason": ""}))
    summary.add(Event(kind="balance", member=0, step=34, values={"shares": [10, 6], "reason": ""}))
    said = "waiting for worker 1: --balance auto has [done] what it can"
    flat = " ".join(text_of(closing_summary(result(bottleneck=said), summary, make_plan())).split())
    assert "local batch 10 + 6 of 16 examples · rebalanced 2 times" in flat
    assert f"bottleneck {said}" in flat
    console = Console(file=io.StringIO(), force_terminal=True, width=80)
    with LiveView(make_plan(), console, interactive=True) as view:
        view.on_event(ticks(0, 1))
        view.on_event(Event(kind="balance", member=0, step=17, values={"shares": [1] * 9 + [3], "reason": "so it is"}))
        drawn = console.file.getvalue()  # type: ignore[attr-defined]
    assert "step 17: so it is" in drawn
    assert "1 to 3 of 12 examples · rebalanced once" in drawn


def test_closing_summary_of_a_stopped_run_shows_the_resume_command() -> None:
    flat = " ".join(text_of(closing_summary(result(steps=120), Summary(), make_plan())).split())
    assert "stopped at step 120 of 300" in flat
    assert "weft resume runs/a" in flat


def test_summary_of_a_resumed_run_separates_total_and_resumed_steps() -> None:
    whole = result(resumed_at=120, seconds=12.0, whole_seconds=42.0)
    flat = " ".join(text_of(closing_summary(whole, Summary(), make_plan())).split())
    assert flat.startswith("done · 180 more steps in 12 s · 523 examples/s while training")
    assert "whole run 300 steps in 42 s" in flat


def displayed(events: list[Event], **values: object) -> str:
    """Return the default output of a run with these events and result values."""
    screen = io.StringIO()
    display = RunDisplay(Console(file=screen, width=120))
    display.on_plan(make_plan(choices={"overlap": "on (3 buckets)", "compress": "int8 (auto: the link is slow)"}))
    for event in events:
        display.on_event(event)
    display.show_result(result(**values))
    return screen.getvalue()


def test_the_default_output_shows_what_matters_once() -> None:
    verified = {"checked": ["split_loss"], "differed": {"witness_loss": ""}, "repaired": {}, "not_checked": {}}
    text = displayed([Event(kind="eval", step=300, values={"loss": 2.44})], verified=verified)
    for shown in ("codelm · allreduce", "loss 2.440", "compress = int8", "differed: witness loss"):
        assert text.count(shown) == 1
    for omitted in ("overlap", "split loss", "per process per step"):
        assert omitted not in text


def test_the_last_validation_is_shown_if_the_run_then_fails() -> None:
    screen = io.StringIO()
    view = LiveView(make_plan(), Console(file=screen), interactive=False)
    view.on_event(Event(kind="eval", step=300, values={"loss": 2.44}))
    assert not screen.getvalue()
    view.__exit__(OSError)
    assert screen.getvalue() == "step 300: validation loss 2.440\n"


@pytest.mark.parametrize(
    ("peak", "fitted", "is_compared"),
    [(7_000_000, None, False), (10**10, None, True), (10**10, {"pattern": "sharded"}, False)],
)
def test_peak_memory_is_compared_only_with_a_current_prediction_that_was_far_too_low(peak, fitted, is_compared) -> None:
    events = [
        Event(kind="memory", member=0, values={"peak_bytes": peak}),
        Event(kind="memory", role="server", member=2, values={"peak_bytes": 5_000_000}),
    ]
    text = displayed(events, fitted=fitted)
    assert "5 MB per server" in text
    assert ("predicted" in text) == is_compared


@pytest.mark.parametrize("message", ["a view", "a view\nof a tensor"])
def test_a_python_warning_is_shown_once_for_all_processes(message: str) -> None:
    warning = warnings.formatwarning(message, UserWarning, "torch/module.py", 7, line="hook(output)")
    screen = io.StringIO()
    display = RunDisplay(Console(file=screen))
    display.on_output(-1, warning)
    display.on_plan(make_plan())
    for line in f"{warning}  own output\n{warning.replace('a view', 'a copy')}".splitlines(keepends=True):
        for member in range(2):
            display.on_output(member, line)
    counts = {"a view": 1, "a copy": 1, "hook(output)": 2, "own output": 1, "of a tensor": 2 * message.count("\n")}
    assert {text: screen.getvalue().count(text) for text in counts} == counts


def test_a_loss_above_its_baseline_is_flagged_and_other_notes_are_listed() -> None:
    notes = {"unigram entropy": 2.0, "classes": 10.0}
    assert "0.44 ABOVE unigram entropy 2; classes 10" in text_of(
        closing_summary(result(notes=notes), closed(), make_plan())
    )


# errors

TRACEBACK = """Traceback (most recent call last):
  File "/x/site-packages/weft/runtime/main.py", line 88, in main
    drive(points)
  File "/home/me/mine.py", line 12, in loss
    return F.cross_entropy(model(x), y)
ValueError: sizes differ
"""


def test_worker_failure_shows_cause_then_traceback_then_remedy() -> None:
    echoes = "(then, because of it: worker 0, 2: PeerLost)"
    hint = "Go on from the newest checkpoint with: weft resume runs/x"
    error = MemberFailed(
        f"worker 1 failed at step 5: ValueError: sizes differ\n{echoes}\n{hint}",
        member=1,
        cause="ValueError: sizes differ",
        traceback=TRACEBACK,
    )
    lines = text_of(render_error(error)).splitlines()
    assert lines[0] == "error: worker 1 failed at step 5: ValueError: sizes differ"
    assert lines[1] == "  traceback of process 1:"
    assert [line[2:] for line in lines[2:-2]] == TRACEBACK.splitlines()
    assert lines[-2:] == [echoes, hint]
    colored = text_of(render_error(error), force_terminal=True, color_system="standard", no_color=False)
    assert f"\x1b[2m{echoes}" in colored
    assert f"\n{hint}" in colored


def test_only_library_frames_are_dimmed() -> None:
    error = MemberFailed("worker 1 failed", member=1, traceback=TRACEBACK)
    text = text_of(render_error(error), force_terminal=True, color_system="standard", no_color=False)
    assert re.search(r"\x1b\[2m *File \"/x/site-packages", text.replace("  \x1b[2m", "\x1b[2m"))
    assert re.search(r"^ +File \"/home/me/mine.py\"", text, flags=re.MULTILINE)


def test_a_multiline_cause_is_printed_once() -> None:
    cause = "TaskError: Mine.loss returned a list\nwrite:\n  return x.mean()"
    lines = text_of(render_error(MemberFailed(f"worker 0 failed: {cause}", member=0, cause=cause))).splitlines()
    assert lines == [
        "error: worker 0 failed: TaskError: Mine.loss returned a list",
        "write:",
        "  return x.mean()",
    ]


def test_a_cause_missing_from_the_message_is_appended() -> None:
    lines = text_of(render_error(MemberFailed("worker 0 died", member=0, cause="killed by SIGKILL"))).splitlines()
    assert lines == ["error: worker 0 died", "killed by SIGKILL"]


def test_a_config_error_shows_its_message_whole_and_nothing_else() -> None:
    error = ConfigError("wrong [bold]\nwrite:\n    x = 1")
    error.__cause__ = KeyError("x")
    assert text_of(render_error(error)).splitlines() == ["error: wrong [bold]", "write:", "    x = 1"]


def test_soft_wrapped_errors_keep_their_lines_whole() -> None:
    error = UnknownName.of("pattern", "alreduce", [f"pattern-{i}" for i in range(20)])
    console = Console(file=io.StringIO(), width=40)
    console.print(render_error(error), soft_wrap=True)
    assert console.file.getvalue() == f"error: {error.message}\n"  # type: ignore[attr-defined]


def test_an_interrupt_is_not_shown_as_an_error() -> None:
    assert text_of(render_error(Interrupted("stopped at step 5: weft resume runs/a"))).startswith("stopped at step 5")


# lists


def test_patterns_and_tasks_are_readable_at_80_columns() -> None:
    """Each option's name is shown next to its description, which is not squeezed into a narrow column."""
    rows = [{"name": n, "tier": p.tier, "summary": p.summary, "options": describe(p)} for n, p in PATTERNS.items()]
    lines = text_of(render_patterns(rows)).splitlines()
    assert max(map(len, lines)) <= 80
    for row in rows:
        for name, *_ in row["options"]:
            assert any(line.startswith(f"    -o {name}=") for line in lines)
    assert all(line.strip() or not line for line in lines)
    assert sum(map(len, lines)) / len(lines) > 40


def test_patterns_and_tasks_show_every_option_with_type_default_and_doc() -> None:
    options = [("every", "int", "10", "steps between exchanges"), ("clip", "float|none", "None", "")]
    rows: list[dict[str, Any]] = [
        {"name": "local-sgd", "tier": "beta", "summary": "Train alone, then average.", "options": options},
        {"name": "allreduce", "tier": "stable", "summary": "Average gradients.", "options": []},
    ]
    assert text_of(render_patterns(rows)) == (
        "local-sgd beta\n"
        "  Train alone, then average.\n"
        "    -o every=10   steps between exchanges (int)\n"
        "    -o clip=None  (float|none)\n"
        "\n"
        "allreduce stable\n"
        "  Average gradients.\n"
    )
    tasks = [{"name": "digits", "summary": "Scanned digits.", "options": [("width", "int", "16", "channels")]}]
    assert text_of(render_tasks(tasks)) == "digits\n  Scanned digits.\n    -t width=16  channels (int)\n"


# pieces


@few_examples
@given(st.lists(st.floats(0, 1e6), min_size=4, max_size=4), st.integers(1, 100))
def test_a_bar_fills_its_width_and_no_part_is_off_by_a_cell(seconds: list[float], width: int) -> None:
    bar = share_bar(dict(zip(SHARES, seconds, strict=True)), width)
    assert bar.cell_len == width
    if sum(seconds) > 0:
        for glyph, part in zip("█▓▒░", seconds, strict=True):
            assert abs(bar.plain.count(glyph) - part / sum(seconds) * width) < 1 + 1e-6


def test_a_curve_falls_from_the_top_left_to_the_bottom_right() -> None:
    assert braille_curve([3, 2, 1, 0], 2, 1) == ["⠑⢄"]
    assert braille_curve([1, 0], 1, 2) == ["⢱", "⢸"]  # one dot, then the whole way down


def test_curves_keep_their_size_and_leave_gaps() -> None:
    assert braille_curve([], 5, 2) == ["", ""]
    assert braille_curve([1.0] * 4, 2, 1) == ["⣀⣀"]
    assert braille_curve([1.0, math.nan, math.nan, 1.0], 2, 1) == ["⡀⢀"]
    assert braille_curve([1.0, math.nan, math.nan, 0.0], 2, 1) == ["⠁⢀"]  # no line across
    assert [len(line) for line in braille_curve([5.0, 1.0, 3.0], 7, 3)] == [7, 7, 7]
