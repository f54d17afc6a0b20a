"""kill -9 in the middle of a collective: every survivor gets the typed error at once, and nothing is left behind."""

from __future__ import annotations

import pytest
from tests.support.comm.link_kills import Trial, open_resources, run_trial

from weft.comm.shm import supported

#: The promise is 0.1 s. A test catches hangs; on a busy machine it allows ten times that.
TOLD_S = 1.0


@pytest.mark.soak
@pytest.mark.multiprocess
@pytest.mark.timeout(400)
@pytest.mark.skipif(supported() is not None, reason=f"{supported()}")
def test_every_survivor_promptly_names_the_killed_rank() -> None:
    before = open_resources()
    late = []
    for key in range(210):
        trial = Trial.draw(key)
        for survivor in run_trial(trial):
            assert survivor.error.startswith("PeerLost: "), (key, trial, survivor)
            assert survivor.ranks == (trial.victim,), (key, trial, survivor)
            late += [(key, trial, survivor)] if survivor.seconds > TOLD_S else []
    assert late == []
    assert {what: names - before[what] for what, names in open_resources().items()} == {what: set() for what in before}
