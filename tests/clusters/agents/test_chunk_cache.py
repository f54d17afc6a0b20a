"""The cache of a host's keeper gives its memory back when the workers need it."""

import threading
from contextlib import closing
from io import FileIO
from unittest.mock import Mock

from tests.support.machines.ssh_runs import wait_until

from weft.clusters.agents.chunk_cache import ChunkCache
from weft.clusters.agents.routes import Route


def test_the_cache_is_cleared_when_space_runs_out(tmp_path):
    path = tmp_path / "cache"
    free_bytes = Mock(return_value=100)
    with closing(ChunkCache(Mock(fetch=lambda *_: b"weights"), FileIO(path, "w+"), 100, None)) as cache:
        threading.Thread(target=cache.yield_space, args=(free_bytes,)).start()
        assert cache.read(Route(1, "file"), 0, 7) == b"weights"
        wait_until(lambda: free_bytes.call_count > 1)
        assert path.read_bytes() == b"weights"
        free_bytes.return_value = 3
        wait_until(lambda: not path.read_bytes())
        assert cache.read(Route(1, "file"), 1, 5) == b"eight"
