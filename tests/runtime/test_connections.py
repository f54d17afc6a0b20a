"""Injected faults across the groups that a gossip peer passes through."""

import contextlib
from unittest import mock

import pytest
import torch

from weft.comm.group_link import PeerGroup
from weft.comm.inproc import inproc_endpoints
from weft.comm.link import WORLD
from weft.runtime.connections import Connections
from weft.testing import raise_error


@pytest.fixture
def connections():
    """The connections of a lone peer that has finished step 4, and is to raise an error in step 5."""
    config = mock.Mock(workers=1, trace=False, deadline_s=10.0, collective="auto")
    config.faults = [raise_error(rank=0, step=5).to_dict()]
    handle = mock.Mock()
    handle.spec = mock.Mock(member=0, incarnation=0)
    handle.endpoint.return_value = inproc_endpoints(1)[0]
    pattern = mock.Mock()
    pattern.groups.return_value = [mock.Mock(members=(0,), uses_endpoint=True)]
    job = mock.Mock(config=config, joins=None)
    reporter = mock.Mock(step=4)
    with contextlib.ExitStack() as cleanup:
        yield Connections(handle, job, pattern, reporter, torch.device("cpu"), cleanup)


@pytest.mark.parametrize("regroupings", [0, 2])
def test_a_due_fault_triggers_exactly_once_across_groups(connections, regroupings):
    link = connections.links[WORLD]
    for number in range(1, regroupings + 1):
        link = connections.regroup(PeerGroup(number, (0,)))
    with pytest.raises(RuntimeError, match="Raised by the injected"):
        link.barrier()

    for number in (3, 4):
        link = connections.regroup(PeerGroup(number, (0,)))
        link.barrier()  # raises if the fault is still pending
