"""The launcher's work to start and connect processes grows linearly with their number."""

import resource
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from unittest.mock import Mock

import msgspec
import pytest

from weft.clusters.agents.session import AgentSession, Node
from weft.clusters.base import LinkSpec, MemberSpec
from weft.clusters.gateway import Gateway, LauncherStore
from weft.comm.hierarchical import endpoint_by_store
from weft.errors import DeadlineExceeded
from weft.machine.descriptors import require_open_files


@pytest.fixture
def session():
    with AgentSession() as session:
        yield session


def connect(session, present, world, deadline_s):
    """Return each process's endpoint or error, and the number of keys in each call to the launcher."""
    calls = []

    def forward(op, **args):
        calls.append(len(args.get("keys", ())))
        return session.handle(None, op, args)

    def join(member):
        store = LauncherStore(gateway.name, "group", deadline_s)
        return endpoint_by_store(member, range(world), store, ("127.0.0.1", 0), deadline_s, key="")

    with closing(Gateway(forward)) as gateway, ThreadPoolExecutor(world) as pool:
        joining = [pool.submit(join, member) for member in present]
        return [each.exception() or each.result() for each in joining], calls


@pytest.mark.ci
@pytest.mark.parametrize("world", [4, 70])
def test_a_mesh_connects_with_a_constant_number_of_calls_per_process(session, world):
    if resource.getrlimit(resource.RLIMIT_NOFILE)[1] < 2 * world**2:
        pytest.skip("the hard limit on open files is too low for all endpoints in one process")
    require_open_files(world**2, "This test")
    endpoints, calls = connect(session, range(world), world, deadline_s=60)
    peers = [len(endpoint.peers) for endpoint in endpoints]
    with ThreadPoolExecutor(world) as pool:
        list(pool.map(lambda endpoint: endpoint.close(), endpoints))
    assert peers == [world - 1] * world
    assert len(calls) <= 6 * (world + 1)
    assert sum(calls) == 3 * world  # each address once, and for each process their list and the token


@pytest.mark.parametrize(("present", "late"), [(0, 3), (2, 3), (2, 0)])
def test_the_process_without_an_address_is_named(session, present, late):
    for member in {0, 1, 2, 3, 4} - {late}:
        session.handle(None, "set", {"key": f"group/address/{member}", "value": "127.0.0.1 1"})
    (error,), _ = connect(session, [present], world=5, deadline_s=0.01)
    assert isinstance(error, DeadlineExceeded)
    assert error.ranks == (late,)


@pytest.mark.parametrize("hosts", [2, 64])
def test_an_agent_gets_one_payload_and_only_its_own_groups(session, hosts):
    session.nodes = [Node(host, host, str(host), 8, Mock()) for host in range(hosts)]
    session.place(8 * hosts)
    payload = {"config": {"task": {}}, "tensors": "x" * 50_000}
    links = [LinkSpec("tcp", 8, 60, group=str(ranks[0]), members=ranks) for ranks in session.hosts]
    session.start([MemberSpec(rank, "worker", "", payload) for rank in range(8 * hosts)], links)
    (command,) = session.nodes[1].channel.send.call_args.args
    assert [link["group"] for link in command["links"]] == ["8"]
    assert 50_000 < len(msgspec.msgpack.encode(command)) < 52_000
