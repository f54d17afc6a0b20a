"""Debugger prompts in the processes of scripts and tasks, on a real pseudo-terminal."""

from __future__ import annotations

import contextlib
import os
import re
import signal
import subprocess
import sys
import termios
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from weft.events import read_events
from weft.machine.descriptors import wait_ready

pytestmark = [pytest.mark.multiprocess, pytest.mark.warm]

TIMEOUT_S = 120
PROMPT = r"\(Pdb\) "
SCRIPT = """
import os, pdb, torch, torch.distributed as dist
dist.init_process_group("gloo")
rank = dist.get_rank()
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for step in range(4):
    if step == 2:
        {stop}
        print("printed by", rank)
    model(torch.ones(2, 2)).mean().backward()
    optimizer.step()
dist.destroy_process_group()
"""
TASK = """
import os, sys, torch, weft

class Line(weft.Task):
    def model(self):
        return torch.nn.Linear(1, 1)

    def data(self):
        pairs = [(x, 2 * x) for x in torch.linspace(0, 1, 200)[:, None]]
        return pairs[:180], pairs[180:]

    def loss(self, model, batch):
        if stops():
            breakpoint()
        return (model(batch[0]) - batch[1]).square().mean()

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=0.1)

def stops():
    frame = sys._getframe()
    while frame.f_code.co_name != "run_child":
        frame = frame.f_back
    member = str(frame.f_locals["handle"].spec.member)
    os.environ["CALLS"] = calls = os.environ.get("CALLS", "") + "."
    return member in os.environ["STOPS"].split() and len(calls) == (1 if member == "-1" else 3)
"""
WEFT = [sys.executable, "-m", "weft"]
LAUNCH = [*WEFT, "launch", "--workers", "2", "--run-dir", "run"]
RUN = [*WEFT, "run", "task.py", "--workers", "2", "--steps", "12", "--run-dir", "run"]


class Terminal:
    def __init__(self, fd: int, process: subprocess.Popen[bytes]) -> None:
        self.fd = fd
        self.process = process
        self.unread = ""

    def read(self, timeout_s: float) -> bool:
        is_ready = bool(wait_ready([self.fd], timeout_s))
        if is_ready:
            self.unread += os.read(self.fd, 1 << 16).decode(errors="replace")
        return is_ready

    def expect(self, pattern: str) -> str:
        """Return the output up to the end of the next match."""
        until = time.monotonic() + TIMEOUT_S
        while not (match := re.search(pattern, self.unread)):
            assert time.monotonic() < until, self.unread
            has_exited = self.process.poll() is not None
            assert self.read(0.1) or not has_exited, self.unread
        text, self.unread = self.unread[: match.end()], self.unread[match.end() :]
        return text

    def type(self, keys: str) -> None:
        os.write(self.fd, keys.encode())

    def ask(self, command: str) -> str:
        self.type(f"{command}\n")
        return self.expect(PROMPT)

    def stays_quiet(self, seconds: float) -> bool:
        return not self.read(seconds) and not self.unread

    def finish(self) -> int:
        until = time.monotonic() + TIMEOUT_S
        while self.read(0.1) or self.process.poll() is None:
            assert time.monotonic() < until, self.unread
        return self.process.returncode


@contextlib.contextmanager
def in_terminal(folder: Path, command: list[str], **env: str) -> Iterator[Terminal]:
    ours, theirs = os.openpty()
    termios.tcsetwinsize(theirs, (40, 200))
    mode = termios.tcgetattr(theirs)
    variables = os.environ | {"TERM": "xterm"} | env
    with open(ours, "rb"), open(theirs, "rb"):
        process = subprocess.Popen(command, cwd=folder, env=variables, stdin=theirs, stdout=theirs, stderr=theirs)
        try:
            yield Terminal(ours, process)
        finally:
            process.kill()
            process.wait(TIMEOUT_S)
        assert termios.tcgetattr(theirs) == mode


def piped(folder: Path, command: list[str], commands: str, **env: str) -> tuple[int, str]:
    done = subprocess.run(
        command, cwd=folder, env=os.environ | env, input=commands, capture_output=True, text=True, timeout=TIMEOUT_S
    )
    return done.returncode, done.stdout + done.stderr


def script(folder: Path, stop: str, *options: str) -> list[str]:
    (folder / "script.py").write_text(SCRIPT.format(stop=stop))
    return [*LAUNCH, *options, "script.py"]


def disturbances(folder: Path) -> list[str]:
    kinds = [event.kind for event in read_events(folder / "run" / "events.jsonl")]
    return [kind for kind in kinds if kind in ("failed", "restarted", "left", "view", "hang")]


@pytest.fixture(autouse=True)
def task(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("PYTHONBREAKPOINT", raising=False)
    (tmp_path / "task.py").write_text(TASK)


@pytest.mark.parametrize("options", [pytest.param("", marks=pytest.mark.ci), "--standalone --monitor-interval=0.1"])
def test_distributed_breakpoint_on_rank_1(tmp_path: Path, options: str) -> None:
    with in_terminal(tmp_path, script(tmp_path, "dist.breakpoint(rank=1)", *options.split())) as terminal:
        terminal.expect(PROMPT)
        terminal.ask("up")
        assert "(1, 2)" in terminal.ask("p rank, step")
        terminal.type("c\n")
        assert terminal.finish() == 0
    if not options:  # otherwise torch's agent starts the workers, and they all print to the terminal
        assert (tmp_path / "run" / "logs" / "worker-1.log").read_text().endswith("printed by 1\n")


@pytest.mark.parametrize(
    "options",
    [
        pytest.param("", marks=pytest.mark.ci),
        "--pattern ps",
        "--pattern gossip",
        "--check-equivalence --link shm",
    ],
)
def test_the_processes_of_a_task_take_turns_and_outlast_the_deadline(tmp_path: Path, options: str) -> None:
    command = [*RUN, "--deadline", "2", "--restarts", "1", *options.split()]
    with in_terminal(tmp_path, command, STOPS="-1 1") as terminal:
        assert "the preflight has stopped" in terminal.expect(PROMPT)
        assert "Linear(in_features=1" in terminal.ask("p model")
        before = terminal.ask("c")
        assert "worker 1 has stopped" in before
        assert before.rfind("\x1b[?25h") >= before.rfind("\x1b[?25l"), "the cursor is hidden"
        assert terminal.stays_quiet(6)
        terminal.type("c\n")
        while terminal.expect(f"{PROMPT}|run folder").endswith("(Pdb) "):  # a check has processes of its own
            terminal.type("c\n")
        assert terminal.finish() == 0, terminal.unread
    assert disturbances(tmp_path) == []


def test_a_worker_keeps_the_terminal_while_it_steps(tmp_path: Path) -> None:
    with in_terminal(tmp_path, script(tmp_path, "pdb.set_trace()", "--deadline", "4", "--restarts", "1")) as terminal:
        first = int(re.findall(r"worker (\d) has stopped", terminal.expect(PROMPT))[0])
        assert terminal.stays_quiet(1)
        terminal.process.send_signal(signal.SIGINT)
        assert "KeyboardInterrupt" in terminal.expect(PROMPT)
        while f"printed by {first}" not in terminal.ask("n"):
            pass

        # The backward pass waits for the other worker, which therefore gets its turn.
        assert f"worker {1 - first} has stopped" in terminal.ask("n")
        assert terminal.stays_quiet(6)
        assert f"worker {first} has stopped" in terminal.ask("c")
        terminal.type("c\n")
        assert terminal.finish() == 0, terminal.unread
    assert disturbances(tmp_path) == []


@pytest.mark.parametrize("kind", ["script", "task"])
@pytest.mark.parametrize("end", ["quit", "SIGTERM"])
def test_ending_a_run_at_a_prompt(tmp_path: Path, kind: str, end: str) -> None:
    command = script(tmp_path, "breakpoint()", "--restarts", "1") if kind == "script" else [*RUN, "--restarts", "1"]
    with in_terminal(tmp_path, command, STOPS="0 1") as terminal:
        terminal.expect(PROMPT)
        if end == "quit":
            terminal.type("q\ny\n")  # newer versions of pdb ask for confirmation
        else:
            terminal.process.terminate()
        assert terminal.finish() != 0
        assert "Stopped" in terminal.unread
        assert "BdbQuit" not in terminal.unread
    assert disturbances(tmp_path) == []


def test_each_worker_reads_only_its_own_commands_from_a_pipe(tmp_path: Path) -> None:
    status, output = piped(tmp_path, script(tmp_path, "breakpoint()"), "p rank + 700\nc\n" * 2)
    assert status == 0, output
    assert sorted(re.findall(r"\(Pdb\) (70\d)", output)) == ["700", "701"]


@pytest.mark.parametrize(
    ("stop", "message"),
    [
        ("dist.breakpoint(rank=1)", "debugger of worker 1 has quit or run out of commands"),
        ("list(torch.utils.data.DataLoader([1], num_workers=1, collate_fn=lambda _: breakpoint()))", "num_workers=0"),
        (None, "debugger of the preflight has quit or run out of commands"),
    ],
)
def test_a_breakpoint_without_input_is_explained(tmp_path: Path, stop: str | None, message: str) -> None:
    status, output = piped(tmp_path, script(tmp_path, stop, "--restarts", "1") if stop else RUN, "", STOPS="-1")
    assert status != 0
    assert message in output
    assert "BdbQuit" not in output
    assert "Restart 1" not in output


def test_a_trial_has_no_prompt(tmp_path: Path) -> None:
    command = [*WEFT, "tune", "task.py", "--steps", "12", "--space", "batch=8,16", "--trials", "1", "--study", "run"]
    _, output = piped(tmp_path, command, "c\n", STOPS="0")
    assert "cannot show a prompt" in " ".join(output.split())


@pytest.mark.parametrize(
    ("stop", "hook"),
    [
        ("breakpoint()", "0"),
        ("breakpoint()", "builtins.print"),
        ("import io; pdb.Pdb(stdin=io.StringIO('c'), stdout=io.StringIO()).set_trace()", ""),
    ],
)
def test_other_debuggers_are_left_alone(tmp_path: Path, stop: str, hook: str) -> None:
    status, output = piped(tmp_path, script(tmp_path, f"os.environ['PYTHONBREAKPOINT'] = {hook!r}; {stop}"), "")
    assert status == 0, output
    assert "debugger" not in output
