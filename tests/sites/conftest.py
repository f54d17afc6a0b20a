import pytest
from tests.support.patterns.sites import Consortium


@pytest.fixture
def consortium(tmp_path):
    with Consortium(tmp_path) as consortium:
        yield consortium
