import pytest

from weft.comm.tls import make_key


@pytest.fixture(scope="session")
def key(tmp_path_factory: pytest.TempPathFactory) -> str:
    path = tmp_path_factory.mktemp("key") / "swarm.key"
    make_key(path)
    return str(path)
