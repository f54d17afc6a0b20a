"""Link conformance of every transport and every all-reduce algorithm, against a single-process reference."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch
from tests.support.comm.links import TRANSPORTS, hierarchical, inproc, shm, tcp_in_threads

from weft.comm.shm import supported
from weft.cost import COLLECTIVES
from weft.testing import conformance
from weft.testing.conformance import LAWS, Make

Law = Callable[[Make, int], None]

IN_THREADS = {"inproc": inproc(), "tcp": tcp_in_threads(), "shm": shm(), "hierarchical": hierarchical()}
FORKED = ("tcp", "shm", "hierarchical")
#: These laws signal a rank, so they check nothing in threads.
NEED_PROCESSES = (conformance.a_killed_peer_is_named, conformance.a_frozen_peer_is_named)
THREAD_LAWS = [law for law in LAWS if law not in NEED_PROCESSES]
#: The transports that run an expensive law in the unit tier. The other transports run it in the full tier.
EXPENSIVE = {
    conformance.all_reduce_equals_one_process: (),  # the smoke tier runs it in processes
    conformance.parts_are_gathered_in_place: ("inproc",),
    conformance.reduce_scatter_equals_one_process: ("inproc",),
    conformance.rows_reach_their_ranks: (),
    conformance.uneven_parts_reach_their_ranks: (),
    conformance.neighbours_mix: ("inproc", "shm"),
    conformance.barrier_waits_for_all: ("shm", "hierarchical"),
    conformance.broadcast_comes_from_the_root: ("inproc", "shm"),
    conformance.allocated_buffers_are_reduced: ("shm",),
    conformance.messages_go_one_way: ("inproc",),
    conformance.a_mismatch_names_the_ranks: ("inproc", "shm"),
    conformance.many_calls_in_sequence: (),
}
GLOO_SMOKE = (
    conformance.all_reduce_equals_one_process,
    conformance.all_gather_keeps_rank_order,
    conformance.broadcast_comes_from_the_root,
    conformance.bytes_sent_are_as_predicted,
)


@pytest.fixture(scope="module", autouse=True)
def preload_assert_close() -> None:
    """Trigger torch's lazy imports once, instead of in every forked rank."""
    torch.testing.assert_close(torch.ones(1), torch.ones(1))


def case(transport: str, law: Law, tier: str) -> Any:
    unsupported = transport in ("shm", "hierarchical") and supported() is not None
    marks = [getattr(pytest.mark, tier), pytest.mark.skipif(unsupported, reason=f"{supported()}")]
    return pytest.param(transport, law, marks=marks, id=f"{transport}-{law.__name__}")


@pytest.mark.parametrize(
    ("transport", "law"),
    [
        case(transport, law, "unit" if transport in EXPENSIVE.get(law, IN_THREADS) else "full")
        for transport in IN_THREADS
        for law in THREAD_LAWS
    ],
)
def test_transport_conforms_in_threads(transport: str, law: Law) -> None:
    law(IN_THREADS[transport], 3)
    if law is conformance.messages_go_one_way:  # only a link of two ranks carries messages
        law(IN_THREADS[transport], 2)


@pytest.mark.multiprocess
@pytest.mark.parametrize(
    ("transport", "law"),
    [
        *(case(transport, conformance.all_reduce_equals_one_process, "smoke") for transport in FORKED),
        *(case(transport, conformance.a_killed_peer_is_named, "smoke") for transport in FORKED),
        *(case(transport, conformance.a_frozen_peer_is_named, "full") for transport in FORKED),
        *(case("gloo", law, "smoke" if law in GLOO_SMOKE else "full") for law in LAWS),
    ],
)
def test_transport_conforms_in_processes(transport: str, law: Law) -> None:
    law(TRANSPORTS[transport], 3)
    if law is conformance.messages_go_one_way:
        law(TRANSPORTS[transport], 2)


@pytest.mark.full
@pytest.mark.parametrize("transport", ["inproc", pytest.param("gloo", marks=pytest.mark.multiprocess)])
def test_a_single_rank_conforms(transport: str) -> None:
    for law in LAWS:
        law(TRANSPORTS[transport], 1)


@pytest.mark.full
@pytest.mark.parametrize("algorithm", COLLECTIVES)
def test_algorithm_equals_one_process_over_tcp(algorithm: str) -> None:
    """Five ranks are folded into a power of two. test_collectives.py compares the algorithms in the unit tier."""
    conformance.all_reduce_equals_one_process(tcp_in_threads(algorithm), 5)


@pytest.mark.soak
@pytest.mark.multiprocess
@pytest.mark.parametrize("world", [2, 4, 5])
@pytest.mark.parametrize(("transport", "law"), [case(name, law, "soak") for name in TRANSPORTS for law in LAWS])
def test_transport_conforms_at_other_world_sizes(transport: str, law: Law, world: int) -> None:
    law(TRANSPORTS[transport], world)
