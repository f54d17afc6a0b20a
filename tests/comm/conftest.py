import functools
import threading

import pytest

from weft.comm.shm import plan, transfers
from weft.comm.shm.arrays import arrays_of
from weft.comm.tls import make_key


@pytest.fixture(scope="session")
def key(tmp_path_factory: pytest.TempPathFactory) -> str:
    path = tmp_path_factory.mktemp("key") / "swarm.key"
    make_key(path)
    return str(path)


@pytest.fixture
def accumulator_per_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    """Allow shared-memory ranks to run as threads. ``arrays_of`` caches one accumulator per process and dtype."""
    cached = functools.cache(lambda thread, dtype: arrays_of.__wrapped__(dtype))
    for module in (plan, transfers):
        monkeypatch.setattr(module, "arrays_of", lambda dtype: cached(threading.get_ident(), dtype))
