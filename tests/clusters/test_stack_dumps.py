"""A request for stacks shows where a process is, and never crashes it."""

import ctypes
import os
import signal
import sys
import threading
import time
import traceback

import pytest

from weft.clusters import stack_dumps
from weft.machine.descriptors import nonblocking_pipe, wait_ready

pytestmark = pytest.mark.multiprocess


def compute():
    while True:
        any(frame.f_code.co_filename.startswith("x") for frame, _ in traceback.walk_stack(sys._getframe()))
        sorted(range(5), key=lambda number: -number)


def compute_in_another_thread():
    threading.Thread(target=compute).start()
    while True:
        time.sleep(1)


def hold_the_gil():
    lock = ctypes.create_string_buffer(64)
    for _ in range(2):
        ctypes.PyDLL(None).pthread_mutex_lock(lock)


@pytest.fixture(params=[True, False], ids=["task", "script"])
def start(request):
    def start(work):
        read, write = nonblocking_pipe()
        pid = os.fork()
        if not pid:
            try:
                stack_dumps.serve_stacks(write)
                if request.param:
                    stack_dumps.start_stack_thread(write)
                os.write(write, b"ready")
                work()
            finally:
                os._exit(1)
        os.close(write)
        request.addfinalizer(lambda: (os.kill(pid, signal.SIGKILL), os.waitpid(pid, 0), os.close(read)))
        assert wait_ready([read], 60)
        return lambda: stack_dumps.collect_stacks({read: pid})[pid]

    return start


@pytest.mark.full
def test_a_busy_process_survives_many_requests(start, monkeypatch):
    monkeypatch.setattr(stack_dumps, "ANSWER_S", 60)
    monkeypatch.setattr(stack_dumps, "QUIET_S", 0.002)
    dump = start(compute_in_another_thread)
    stacks = [dump() for _ in range(300)]
    assert all(stacks)
    assert "in compute\n" in "".join(stacks)


@pytest.mark.ci
def test_a_process_that_never_releases_the_gil_shows_its_main_thread(start):
    dump = start(hold_the_gil)
    stacks = (dump() for _ in range(50))
    assert any(stack.startswith("Stack") and "in hold_the_gil" in stack for stack in stacks)
