"""Workers start with the task's libraries imported, unless that could change what they compute."""

import json

import psutil
import pytest
from tests.support.tiers import rest_full

import weft
from weft.testing import kill

pytestmark = pytest.mark.multiprocess

#: Stands in for one of the known libraries.
LIBRARY = """
import os, random, torch
from torch.nn.functional import mish
try:
    from extension import SCALE
except ImportError:
    SCALE = 1
IMPORTED_BY = os.getpid()
UNSEEDED = random.Random()
SEEDED = random.Random(1)
CACHE = os.environ.get("TRL_CACHE")
os.environ["TRL_READY"] = "yes"
"""
TASK = """
import json, os, sys, types, torch, weft
{prelude}

class Mine(weft.Task):
    def model(self):
        import trl.lazy

        seen = dict(cache=trl.CACHE, mish=trl.mish.__name__, scale=trl.SCALE, ready=os.environ["TRL_READY"])
        seen.update(pid=os.getpid(), imported_by=trl.IMPORTED_BY, lazily_by=trl.lazy.IMPORTED_BY)
        assert trl.CACHE == os.environ.get("TRL_CACHE")
        seen.update(unseeded=trl.UNSEEDED.random(), seeded=trl.SEEDED.random())
        with open(__file__ + ".seen", "a") as file:
            file.write(json.dumps(seen) + "\\n")
        return torch.nn.Linear(2, 1)

    def data(self):
        return list(torch.arange(32.0).view(16, 2) / 32), None

    def loss(self, model, batch):
        {loss}
        return model(batch).square().mean()

    def optimizer(self, params):
        return torch.optim.SGD(params, lr=0.1)
"""


@pytest.fixture
def train(tmp_path, monkeypatch):
    """Return a function that runs a task, and returns what each worker has seen of the library."""

    def run(prelude="", on_import="", loss="", packages="site-packages", name="run", **settings):
        library = tmp_path / packages / "trl"
        library.mkdir(parents=True, exist_ok=True)
        (library / "__init__.py").write_text(LIBRARY + on_import)
        (library / "lazy.py").write_text("import os\nIMPORTED_BY = os.getpid()")
        (library.parent / "extension.py").write_text("SCALE = 2")
        monkeypatch.syspath_prepend(library.parent)
        (tmp_path / f"{name}.py").write_text(TASK.format(prelude=prelude, loss=loss))
        weft.run(f"{tmp_path / name}.py:Mine", workers=2, steps=4, batch=4, run_dir=tmp_path / name, **settings)

        preflight, *workers = map(json.loads, (tmp_path / f"{name}.py.seen").read_text().splitlines())
        assert len(workers) >= 2
        for seen in workers:  # the preflight imports the library in the ordinary way
            assert all(seen[key] == preflight[key] for key in ("mish", "scale", "ready", "seeded"))
        assert len({seen["unseeded"] for seen in workers}) == len(workers)
        return workers

    return run


@pytest.mark.ci
def test_workers_and_their_restarts_import_nothing_again(train):
    workers = train(prelude="os.environ['TRL_CACHE'] = 'mine'", faults=[kill(rank=1, step=2)], restarts=1)
    assert len(workers) == 4
    assert workers[0]["cache"] == "mine"
    (server,) = {seen[key] for seen in workers for key in ("imported_by", "lazily_by")}
    assert not psutil.pid_exists(server)


UNSAFE = {
    "patch": {"prelude": "torch.nn.functional.mish = torch.tanh"},
    "thread": {"on_import": "import threading\nthreading.Thread(target=threading.Event().wait, daemon=True).start()"},
    "blocked module": {"prelude": "sys.modules['extension'] = None"},
    "stub": {"prelude": "sys.modules['extension'] = types.SimpleNamespace(SCALE=3)"},
    "open file": {"on_import": "FILE = open(__file__)"},
    "random numbers": {"on_import": "torch.rand(1)"},
    "seeded random numbers": {"on_import": "random.random()"},
    "error": {"prelude": "sys.is_prepared = True", "on_import": "import sys\nsys.is_prepared"},
    "crash": {"prelude": "sys.is_prepared = True", "on_import": "hasattr(os.sys, 'is_prepared') or os._exit(1)"},
    "own cache": {"prelude": "os.environ['TRL_CACHE'] = f'cache-{os.getpid()}'"},
    "local module": {"packages": "project"},
}


@pytest.mark.parametrize("case", rest_full(UNSAFE, keep=2))
def test_each_worker_imports_what_cannot_be_shared(train, case):
    assert all(seen["imported_by"] == seen["pid"] for seen in train(**UNSAFE[case]))


@pytest.mark.full
@pytest.mark.parametrize("name", ["mish", "not_loaded_yet"])
def test_the_imports_before_a_patch_are_shared(train, name):
    for seen in train(prelude=f"import trl\ntrl.{name} = torch.tanh", on_import="random.random()"):
        assert seen["imported_by"] != seen["pid"] == seen["lazily_by"]


@pytest.mark.full
def test_the_next_task_starts_without_the_libraries(train):
    with weft.warm():
        for name in ("first", "second"):
            seen, _ = train(prelude=f"os.environ['TRL_CACHE'] = {name!r}", name=name)
            assert seen["cache"] == name
            assert seen["imported_by"] != seen["pid"]


@pytest.mark.full
def test_the_run_ends_if_the_copy_is_killed(train):
    loss = "if self.progress.step == 2: os.kill(sys.modules['trl'].IMPORTED_BY, 9)"
    with pytest.raises(weft.errors.MemberFailed, match="supervisor of the workers .* died: killed by SIGKILL"):
        train(loss=loss)
