"""The plan warns exactly where a codec increases the traffic."""

import pytest
from tests.support.facts import facts_of

from weft import AllReduce, Federated, Gossip, LocalSGD, Mesh, ParameterServer, Sharded
from weft.config import Config, TaskRef
from weft.driver.planning.codec_warnings import codec_warnings
from weft.driver.planning.transport import TransportChoice


@pytest.mark.ci
@pytest.mark.parametrize(
    ("pattern", "transport", "per_host", "expected"),
    [
        (AllReduce(compress="int8"), "tcp", 1, ""),
        (AllReduce(compress="int8"), "hierarchical", 4, ""),
        (AllReduce(compress="int8"), "hierarchical", 8, "between hosts"),
        (AllReduce(compress="bf16"), "hierarchical", 8, ""),
        (AllReduce(compress="bf16"), "shm", 32, ""),
        (AllReduce(compress="topk:0.01"), "gloo", 1, ""),
        (AllReduce(compress="topk:0.1"), "gloo", 1, "per worker"),
        (LocalSGD(compress="qsgd"), "hierarchical", 2, ""),
        (LocalSGD(compress="topk:0.1"), "tcp", 1, "per worker"),
        (Sharded(replicas=4, compress="int8"), "hierarchical", 8, ""),
        (Mesh(data=32, compress="topk:0.1"), "nccl", 8, "per worker"),
        (Gossip(compress="int8"), "tcp", 1, ""),
        (ParameterServer(compress="topk:0.9:full"), "tcp", 1, "per message"),
        (Federated(compress="topk:0.9:full", compress_values="int8"), "tcp", 1, "per message"),
    ],
)
def test_warning_on_32_workers(pattern, transport, per_host, expected):
    hosts = [list(range(first, first + per_host)) for first in range(0, 32, per_host)]
    facts = facts_of(hosts=hosts)
    config = Config(task=TaskRef("none"), pattern=pattern.name, workers=32, batch=64, steps=1000)
    specs = TransportChoice(transport, "", config, hosts).links(pattern, facts)
    warnings = codec_warnings(pattern, facts, config, specs)
    assert len(warnings) == bool(expected)
    assert all(f"bytes {expected}" in text for text in warnings)
