"""The hang report: which rank is stuck, at which line, and what the other ranks did last.

Frozen ranks are tested in test_recovery.py.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest

import weft
import weft.runtime.main as runtime
from weft.clusters.base import ProcessSnapshot
from weft.comm.flight_recorder import CallBoard, LastCall, recorder
from weft.driver.supervision.hang_report import Hang, frames_in
from weft.errors import MemberFailed
from weft.resilience.failure_policy import Failure, root_cause
from weft.tasks.digits import DigitsMLP
from weft.testing import skip
from weft.utils.tracebacks import PACKAGE

pytestmark = pytest.mark.warm

JOB = {"workers": 3, "steps": 40, "batch": 60, "deadline_s": 2.0, "restarts": 0}


class Stuck(DigitsMLP):
    """A few steps after the preflight, the first worker to get there hangs in its loss."""

    def __init__(self, how: str, marker: str) -> None:
        super().__init__()
        self.how, self.marker, self.calls = how, marker, 0

    def loss(self, model, batch):
        self.calls += 1
        if self.calls > 20 and first_to_come(self.marker):
            {"sleep": self.sleep, "lock": self.lock, "spin": self.spin}[self.how]()
        return super().loss(model, batch)

    def sleep(self):
        time.sleep(1e6)  # the line: sleep

    def lock(self):
        lock = threading.Lock()
        lock.acquire()
        lock.acquire()  # the line: lock

    def spin(self):
        sum(iter(int, 1))  # the line: spin


def first_to_come(marker: str) -> bool:
    try:
        os.close(os.open(marker, os.O_CREAT | os.O_EXCL))
    except FileExistsError:
        return False
    return True


def line_of(how: str) -> str:
    """file:line of a line of this file."""
    for number, line in enumerate(Path(__file__).read_text().splitlines(), 1):
        if line.rstrip().endswith(f"# the line: {how}"):
            return f"{__file__}:{number} in {how}"
    raise LookupError(how)


@pytest.mark.full
@pytest.mark.parametrize(
    ("link", "how"),
    [
        pytest.param("tcp", "spin", marks=pytest.mark.multiprocess),
        pytest.param("gloo", "lock", marks=[pytest.mark.multiprocess, pytest.mark.ci]),
        ("inproc", "sleep"),
    ],
)
def test_report_shows_the_line_of_a_rank_stuck_in_the_loss(tmp_path: Path, link: str, how: str) -> None:
    run_dir = tmp_path / "run"
    cluster = "inprocess" if link == "inproc" else "local"
    with pytest.raises(MemberFailed) as caught:
        weft.run(Stuck(how, str(tmp_path / "marker")), **JOB, link=link, cluster=cluster, run_dir=run_dir)
    page, m = (run_dir / "hang.txt").read_text(), caught.value.member
    assert line_of(how) in caught.value.page
    assert "loop.py" not in caught.value.page.partition("(process ")[2]
    assert f"The last activity of each rank is in {run_dir / 'hang.txt'}" in str(caught.value)
    assert f"Worker {m} is at {line_of(how)}: " in str(caught.value)
    first, line, *rest = page.split("\n\n")
    if link != "inproc":  # there the others wait for the processor, not in a call
        assert first.startswith(f"Worker {m} did not reach call ")
        assert "all_reduce" in first
        assert "within 2 s" in first
        assert "has made no progress for" in str(caught.value)
    assert line.startswith(f"Worker {m} is at {line_of(how)}")
    assert rest[0].startswith(f"worker {m} (process ")
    assert "finished" in rest[0].splitlines()[1]
    assert rest[0].index(line_of(how)) < rest[0].index("in loss")
    for other in {0, 1, 2} - {m}:
        (part,) = [p for p in rest if p.startswith(f"worker {other} ")]
        assert "and not finished" in part or link == "inproc"
        assert "loop.py" in part
    assert rest[-1].startswith("What to do: check what that line is waiting for")


@pytest.mark.multiprocess
def test_skipped_call_is_detected_by_its_step(tmp_path: Path) -> None:
    """The rank's calls match those of the others, but are one step off, so it makes fewer in total."""
    with pytest.raises(MemberFailed) as caught:
        weft.run("digits-mlp", **JOB, link="tcp", run_dir=tmp_path / "run", faults=[skip(rank=1, step=5)])
    page = caught.value.page
    assert "A rank skipped a call or made an extra one" in page, page


LOCAL = ("-m", "weft.cli")
TORCHRUN = ("-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2", "-m", "weft.cli")


@pytest.mark.multiprocess
@pytest.mark.parametrize("launch", [LOCAL, TORCHRUN], ids=["local", "torchrun"])
def test_command_line_prints_the_hang_report(tmp_path: Path, launch: tuple[str, ...]) -> None:
    """Under torchrun each process has a supervisor of its own, and rank 0's collects what they say."""
    run_dir = tmp_path / "run"
    own = ("--workers", "2", "--deadline", "2") if launch == LOCAL else ("--deadline", "40")  # includes the rendezvous
    settings = (*own, "--restarts", "0", "--steps", "40", "--run-dir", str(run_dir))
    done = subprocess.run(
        [sys.executable, *launch, "run", f"{__file__}:FromFile", *settings],
        capture_output=True,
        text=True,
        timeout=200,
        env={**os.environ, "STUCK_MARKER": str(tmp_path / "marker")},
    )
    assert done.returncode != 0
    assert "hang.txt" in done.stderr, done.stderr
    page = (run_dir / "hang.txt").read_text()
    assert f"is at {line_of('sleep')}: time.sleep(1e6)" in page.split("\n\n")[1]
    assert "and not finished" in page
    shown = [line.strip() for line in done.stderr.splitlines()]
    without_stacks = re.sub(r"  (full )?stack, innermost first:\n(    .*\n)+", "", page)
    assert {line.strip() for line in without_stacks.splitlines()} <= set(shown)
    assert "stack, innermost first:" not in shown
    last = f"The last activity of each rank is in {run_dir / 'hang.txt'}"
    assert shown[-1] == last if launch == LOCAL else last in shown


class FromFile(Stuck):
    def __init__(self) -> None:
        super().__init__("sleep", os.environ["STUCK_MARKER"])


# -- the report, from given facts


def asked(member: int, number: int, step: int, ended: bool, what: str = "all_reduce", **more) -> ProcessSnapshot:
    call = LastCall(step, "world", number, what, 1.0, 2.0 if ended else 0.0)
    return ProcessSnapshot(
        member, 100 + member, more.pop("state", "S"), more.pop("stack", ""), call, 3.0, 2.0 if ended else None
    )


def hang(
    *snapshots: ProcessSnapshot, missing: int = 1, failed: tuple[int, ...] = (0,), kind: str = "DeadlineExceeded"
) -> Hang:
    failures = [Failure(m, kind=kind, message="late", blames=(missing,)) for m in failed]
    blamed = Failure(missing, kind=kind, message="late")
    return Hang(blamed, failures, {a.member: a for a in snapshots}, 5.0, {0: 3, 1: 3}, {0: 0.1, 1: 4.0})


@pytest.mark.parametrize(
    ("page", "line", "advice"),
    [
        (
            hang(asked(0, 4, 4, False), asked(1, 3, 3, True, state="T")),
            "is stopped; its last call",
            "what stopped process 101",
        ),
        (hang(asked(0, 4, 4, False), asked(1, 4, 4, False)), "has been in call 4", "network"),
        (hang(asked(0, 4, 4, False), asked(1, 3, 5, True)), "did not respond", "skipped a call or made an extra one"),
        (
            hang(asked(0, 4, 5, False), asked(1, 5, 4, False)),
            "has been in call 5",
            "skipped a call or made an extra one",
        ),
        (
            hang(asked(0, 4, 4, False), asked(1, 3, 3, True, state="D")),
            "blocked on a disk",
            "--deadline",
        ),
        (hang(asked(0, 4, 4, False), asked(1, 3, 3, True, state="X")), "had already exited", "less work to do"),
        (
            hang(asked(0, 4, 4, False), asked(1, 4, 4, False), failed=(0, 1)),
            "reported the error first, in call 4",
            "network",
        ),
        (hang(asked(0, 4, 4, False)), "did not respond, because its host", "that the host is up"),
        (
            hang(asked(0, 4, 4, False), asked(1, 4, 4, False), kind="Mismatch"),
            "has been in call 4",
            "all ranks must make the same",
        ),
    ],
    ids=["stopped", "slow link", "skipped", "one too many", "disk", "ended", "all there", "host gone", "mismatch"],
)
def test_report_gives_the_cause_and_advice(page: Hang, line: str, advice: str) -> None:
    assert line in page.line()
    assert advice in page.page().split("What to do: ")[1]


def test_stack_frames_come_from_the_training_thread() -> None:
    own = runtime.__file__
    text = (
        "Thread 0x1 (most recent call first):\n"
        '  File "/usr/lib/other.py", line 3 in helper\n\n'
        "Current thread 0x2 (most recent call first):\n"
        '  File "/home/me/task.py", line 7 in loss\n'
        f'  File "{own}", line 9 in work\n'
        '  File "/x/fork_server.py", line 1 in main\n'
    )
    assert [str(f) for f in frames_in(text)] == ["/home/me/task.py:7 in loss", f"{own}:9 in work"]
    assert [f.is_users for f in frames_in(text)] == [True, False]
    assert frames_in("") == []


@pytest.mark.smoke
@pytest.mark.multiprocess
def test_the_newest_call_is_read_by_another_process() -> None:
    board = CallBoard([4, 7])
    assert board.read(7) is None
    if (pid := os.fork()) == 0:
        on_call = recorder("world", lambda call: board.write(7, call), step=lambda: 12)
        on_call(3, "a call" * 500)
        on_call(3, None)
        on_call(4, "the next")
        os._exit(0)
    os.waitpid(pid, 0)
    call = board.read(7)
    assert call is not None
    assert (call.step, call.group, call.number, call.what, call.ended) == (12, "world", 4, "the next", 0.0)
    assert 0 < call.began <= time.monotonic()
    assert board.read(4) is None


LATE = "DeadlineExceeded"


@pytest.mark.parametrize(
    ("blames", "stopped", "expected"),
    [
        ({0: (1,), 1: (2,)}, (), 2),  # the blamed rank was itself waiting for another
        ({0: (2,), 1: (2,), 2: (3,)}, (), 3),
        ({0: (1,), 1: (0,)}, (), 1),
        ({0: (1,), 1: (2,)}, (3,), 3),  # no rank got far enough to wait for the stopped one
        ({0: (1,), 2: (1,)}, (), 1),
    ],
)
def test_root_cause_is_not_a_rank_that_only_waited(
    blames: dict[int, tuple[int, ...]], stopped: tuple[int, ...], expected: int
) -> None:
    failures = [Failure(m, kind=LATE, message=f"{m} waited", blames=who) for m, who in blames.items()]
    found = root_cause(failures, stopped)
    assert found.member == expected
    assert found.is_secondary


def test_own_error_takes_precedence_over_a_stopped_rank() -> None:
    failures = [Failure(0, kind=LATE, blames=(3,)), Failure(1, kind="ValueError", message="mine")]
    assert root_cause(failures, (3,)).member == 1


def test_missing_process_is_named_with_its_own_role() -> None:
    failures = [Failure(0, kind=LATE, blames=(3,)), Failure(2, "server", kind=LATE, blames=(3,))]
    assert root_cause(failures, roles={0: "worker", 2: "server", 3: "server"}).role == "server"
    assert root_cause(failures, (3,), {3: "server"}).role == "server"
    missing = Failure(3, "server", kind=LATE, message="late")
    asked = {m: ProcessSnapshot(m, 100 + m, "S", "", None, 0.0, None) for m in (0, 2)}
    page = Hang(missing, failures, asked, 2.0, {}, {}, {0: "worker", 2: "server", 3: "server"}).page()
    assert "worker 0 (process 100)" in page
    assert "server 2 (process 102)" in page


@pytest.mark.parametrize(
    ("kind", "message", "spared"),
    [
        ("MemoryError", "", True),
        ("_ArrayMemoryError", "Unable to allocate 1.00 EiB", True),
        ("OutOfMemoryError", "CUDA out of memory", True),
        ("RuntimeError", "DefaultCPUAllocator: can't allocate memory: you tried to allocate 9 bytes", True),
        ("RuntimeError", "mine", False),
    ],
)
def test_out_of_memory_is_an_isolated_failure(kind: str, message: str, spared: bool) -> None:
    failure = Failure(3, "server", kind=kind, message=message)
    assert failure.is_isolated() is spared
    assert failure.cause == f"{kind}: {message or 'out of memory'}"


def test_equal_stacks_are_listed_once():
    def waiting(rank):
        inner = f'  File "{PACKAGE}/comm/tcp.py", line {rank} in poll\n'
        stack = f'Thread {rank:#x}\n{inner}  File "/loop.py", line 7 in step\n'
        return asked(rank, 9, 4, ended=False, state="RS"[rank % 2], stack=stack)

    stuck = asked(517, 8, 3, ended=True, stack='  File "/task.py", line 3 in loss\n')
    report = hang(*map(waiting, range(1024)), stuck, missing=517, failed=())
    assert (
        report.line()
        == "1,023 workers (0-516, 518-1023) wait at /loop.py:7 in step. Worker 517 is at /task.py:3 in loss"
    )
    assert "1,023 workers (0-516, 518-1023) are in the same place" in report.page()
    assert len(report.page().splitlines()) < 25

    also_stuck = asked(900, 8, 3, ended=True, stack='  File "/task.py", line 5 in data\n')
    page = hang(*map(waiting, range(1024)), stuck, also_stuck, missing=517, failed=()).page()
    assert page.index("worker 900 (") < page.index("are in the same place")
