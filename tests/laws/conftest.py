from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from weft.codecs import spec


@pytest.fixture
def everything_is_large(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make codecs compress small tensors too. Applies to in-process runs only."""
    monkeypatch.setattr(spec, "MIN_NUMEL", 2)


@pytest.fixture
def thread_pool() -> Iterator[ThreadPoolExecutor]:
    """Threads for the workers that join a run."""
    with ThreadPoolExecutor(4) as pool:
        yield pool
