"""Every transport obeys every law of a Link, at worlds 1 to 4."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from tests.support.links import TRANSPORTS, inproc, tcp
from tests.support.tiers import rest_full

from weft.cost import COLLECTIVES
from weft.testing import conformance
from weft.testing.conformance import LAWS, Make


@pytest.mark.parametrize("world", rest_full([3, 1, 2]))
@pytest.mark.parametrize("law", LAWS, ids=lambda law: law.__name__)
@pytest.mark.parametrize(
    "transport", ["inproc", *(pytest.param(name, marks=pytest.mark.multiprocess) for name in ("tcp", "gloo"))]
)
def test_transport_obeys(transport: str, law: Callable[[Make, int], None], world: int) -> None:
    law(TRANSPORTS[transport], world)


#: Of calls that travel alike whatever the algorithm of an all-reduce is.
ALIKE = {
    conformance.all_gather_keeps_rank_order,
    conformance.parts_are_gathered_in_place,
    conformance.reduce_scatter_equals_one_process,
    conformance.messages_go_one_way,
}
#: Where an algorithm meets what only a socket does: frames that come in pieces, processes that die.
OVER_SOCKETS = [
    conformance.all_reduce_equals_one_process,
    conformance.many_calls_in_sequence,
    conformance.a_mismatch_names_the_ranks,
    conformance.a_killed_peer_is_named,
    conformance.a_frozen_peer_is_named,
]


@pytest.mark.parametrize("law", [law for law in LAWS if law in ALIKE], ids=lambda law: law.__name__)
def test_five_ranks_obey(law: Callable[[Make, int], None]) -> None:
    law(TRANSPORTS["inproc"], 5)


# a world that is folded into a power of two, and one that is such; tests/comm/test_schedules.py adds up those of up to 13 ranks
@pytest.mark.parametrize("world", rest_full([5, 4]))
@pytest.mark.parametrize("law", rest_full([law for law in LAWS if law not in ALIKE]), ids=lambda law: law.__name__)
@pytest.mark.parametrize("algorithm", COLLECTIVES)
def test_algorithm_obeys(algorithm: str, law: Callable[[Make, int], None], world: int) -> None:
    law(inproc(algorithm), world)


@pytest.mark.multiprocess
@pytest.mark.parametrize("law", OVER_SOCKETS, ids=lambda law: law.__name__)
@pytest.mark.parametrize("algorithm", rest_full(["halving", "tree", "ring", "direct"]))
def test_algorithm_obeys_over_tcp(algorithm: str, law: Callable[[Make, int], None]) -> None:
    law(tcp(algorithm), 3)
