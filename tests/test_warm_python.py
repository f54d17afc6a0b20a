"""A command that is forked from a template behaves like one in a new interpreter."""

import json
import os
import signal
import subprocess
import sys

import psutil
import pytest

pytestmark = [pytest.mark.ci, pytest.mark.multiprocess, pytest.mark.warm]

REPORT = """
import atexit, json, os, signal, sys
atexit.register(print, "at exit", file=sys.stderr)
print(json.dumps({
    "is_warm": "torch" in sys.modules,
    "argv": sys.argv,
    "path": sys.path,
    "name": __name__,
    "folder": os.getcwd(),
    "variable": os.environ.get("COLOR"),
    "parent": os.getppid(),
    "leads_session": os.getsid(0) == os.getpid(),
    "handlers": [str(signal.getsignal(number)) for number in (signal.SIGINT, signal.SIGTERM, signal.SIGPIPE)],
    "blocked": list(signal.pthread_sigmask(signal.SIG_BLOCK, [])),
    "input": sys.stdin.read(),
    "passed": os.pread(int(sys.argv[-1]), 6, 0).decode(),
}))
sys.exit(3)
"""
NESTED = """
import subprocess, sys
child = "import os, sys, time; print(os.getppid(), 'torch' in sys.modules, flush=True); time.sleep(100)"
subprocess.run([sys.executable, "-c", child])
"""


@pytest.mark.parametrize("command", [["report.py"], ["-m", "report"], ["-P", "-c", REPORT]], ids=["file", "m", "c"])
def test_a_forked_command_equals_a_new_interpreter(tmp_path, command):
    (tmp_path / "report.py").write_text(REPORT)

    def report(*prefix):
        done = subprocess.run(
            [*prefix, sys.executable, *command, str(passed.fileno())],
            cwd=tmp_path,
            env=os.environ | {"COLOR": "red"},
            input="typed",
            capture_output=True,
            text=True,
            pass_fds=[passed.fileno()],
            start_new_session=True,
            timeout=200,
        )
        assert (done.returncode, done.stderr) == (3, "at exit\n")
        return json.loads(done.stdout)

    with (tmp_path / "report.py").open() as passed:
        forked = report()
        new = report("env")  # another program starts the interpreter
    assert forked.pop("is_warm")
    assert not new.pop("is_warm")
    assert forked == new


def test_nested_commands_are_forked_and_receive_signals():
    with subprocess.Popen([sys.executable, "-c", NESTED], stdout=subprocess.PIPE, text=True, process_group=0) as outer:
        assert outer.stdout.readline() == f"{outer.pid} True\n"
        children = psutil.Process(outer.pid).children(recursive=True)
        os.killpg(outer.pid, signal.SIGTERM)
        assert outer.stdout.read() == ""
    assert outer.returncode == -signal.SIGTERM
    assert all(each.status() == psutil.STATUS_ZOMBIE for each in psutil.wait_procs(children, 10)[1])


def test_forked_commands_sample_different_random_numbers():
    code = "import numpy, random, torch; print(numpy.random.rand(), random.random(), torch.rand(()).item())"
    first, second = (subprocess.check_output([sys.executable, "-c", code], timeout=200).split() for _ in range(2))
    assert set(first).isdisjoint(second)
