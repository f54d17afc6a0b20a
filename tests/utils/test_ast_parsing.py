"""Parallel trials parse their task's source from several threads."""

import gc
import multiprocessing
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from tests.support.reference import Regression

from weft.config import TaskRef
from weft.job.task_digest import code_of
from weft.job.task_source import task_names
from weft.user_code.pinned_sources import read_sources
from weft.utils.ast_parsing import thread_safe_parsing

READERS = {
    "read_sources": lambda path: read_sources(TaskRef("t", f"{path}:T")),
    "task_names": lambda path: task_names(path.read_text()),
    "code_of": lambda path: code_of(Regression()),
}


@pytest.fixture
def switch_threads_during_gc():
    """Release the GIL in every collection, as the finalizer of a file or a socket does."""

    def release_gil(phase, info):
        time.sleep(0.001)

    thresholds = gc.get_threshold()
    gc.set_threshold(100, 10**6)
    gc.callbacks.append(release_gil)
    yield
    gc.callbacks.remove(release_gil)
    gc.set_threshold(*thresholds)


@pytest.mark.usefixtures("switch_threads_during_gc")
@pytest.mark.parametrize("read", READERS.values(), ids=READERS)
def test_source_is_parsed_from_several_threads(read, tmp_path):
    path = tmp_path / "task.py"
    path.write_text("import weft\nclass T(weft.Task):\n" + "    x = [[[1, 2], 3], 4]\n" * 50)
    expected = read(path)
    assert expected
    with ThreadPoolExecutor(4) as pool:
        assert list(pool.map(read, [path] * 8)) == [expected] * 8
    assert gc.isenabled()


def test_gc_is_restored_after_a_syntax_error():
    with pytest.raises(SyntaxError):
        task_names("class")
    assert gc.isenabled()


def test_disabled_gc_stays_disabled(request):
    gc.disable()
    request.addfinalizer(gc.enable)
    task_names("")
    assert not gc.isenabled()


@pytest.mark.multiprocess
def test_child_forked_during_parsing_can_parse():
    is_parsing = threading.Event()

    def parse_slowly():
        with thread_safe_parsing():
            is_parsing.set()
            time.sleep(0.2)

    def parse_in_child():
        assert gc.isenabled()
        task_names("")

    child = multiprocessing.get_context("fork").Process(target=parse_in_child)
    with ThreadPoolExecutor(1) as pool:
        pool.submit(parse_slowly)
        assert is_parsing.wait(60)
        child.start()
    child.join(60)
    child.kill()
    assert child.exitcode == 0
