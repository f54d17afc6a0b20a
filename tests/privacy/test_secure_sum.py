"""Secure aggregation gives the exact sum despite dropouts, and clients turn down a server that cheats."""

from __future__ import annotations

import dataclasses

import msgspec
import numpy as np
import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from hypothesis import given
from hypothesis import strategies as st
from scipy import stats
from tests.support.few_examples import few_examples

from weft.privacy.secure_sum import messages
from weft.privacy.secure_sum.client import PHASES, ProtocolViolation, SecureClient
from weft.privacy.secure_sum.primitives import RingLayout, RingVector, Terms
from weft.privacy.secure_sum.server import RoundAbandoned, secure_sum


class Parties:
    """Clients with random inputs. ``drops`` maps a client to the first phase that it does not answer."""

    def __init__(self, count=5, threshold=3, drops=(), layout=RingLayout(3, 50), zeros=False):  # noqa: B008
        self.keys = {f"c{k}": ec.generate_private_key(ec.SECP256R1()) for k in range(count)}
        self.terms = Terms({n: key.public_key() for n, key in self.keys.items()}, threshold, layout, b"round 1")
        rng = np.random.default_rng(0)
        self.inputs = {n: bytes(layout.nbytes) if zeros else rng.bytes(layout.nbytes) for n in self.keys}
        self.clients = {name: self.client(name, self.terms) for name in self.keys}
        self.drops, self.replies = dict(drops), {}
        self.change = lambda name, message: message

    def client(self, name, terms):
        return SecureClient(name, self.keys[name], terms, lambda: RingVector(terms.layout, self.inputs[name]))

    def ask(self, requests):
        for name, request in requests.items():
            if PHASES.index(type(request)) < self.drops.get(name, len(PHASES)):
                reply = self.clients[name].answer(self.change(name, request))
                self.replies[name, type(reply)] = reply
                yield name, self.change(name, reply)

    def run(self):
        return secure_sum(self.terms, self.ask)


@few_examples
@given(st.lists(st.integers(0, 9), min_size=3, max_size=7), st.data())
def test_the_sum_is_exact_whenever_enough_clients_remain(phases, data):
    threshold = data.draw(st.integers(len(phases) // 2 + 1, len(phases)))
    check_sum(Parties(len(phases), threshold, {f"c{k}": phase for k, phase in enumerate(phases)}))


@pytest.mark.parametrize("phase", range(5))
@pytest.mark.parametrize("dropped", [2, 3])
def test_clients_may_drop_out_at_each_phase_down_to_the_threshold(phase, dropped):
    check_sum(Parties(5, 3, {f"c{2 * k}": phase for k in range(dropped)}))


def check_sum(parties):
    if sum(parties.drops.get(name, 5) >= 5 for name in parties.keys) < parties.terms.threshold:
        with pytest.raises(RoundAbandoned, match=f"{parties.terms.threshold} are required"):
            parties.run()
        return
    total, survivors = parties.run()
    assert survivors == [name for name in parties.keys if parties.drops.get(name, 5) > 2]
    inputs = [RingVector(parties.terms.layout, parties.inputs[name]) for name in survivors]
    assert total.narrow.tolist() == [sum(map(int, each)) % 2**32 for each in zip(*(v.narrow for v in inputs))]
    assert total.wide.tolist() == [sum(map(int, each)) % 2**64 for each in zip(*(v.wide for v in inputs))]


def test_a_masked_input_is_uniform_and_differs_in_every_run():
    masked = []
    for _ in range(2):
        parties = Parties(layout=RingLayout(1000, 100_000), zeros=True)
        assert not any(parties.run()[0].data)
        masked.append(np.frombuffer(parties.replies["c0", messages.MaskedInput].data, np.uint8))
    for values in (*masked, masked[0] ^ masked[1]):
        assert stats.chisquare(np.bincount(values, minlength=256)).pvalue > 1e-9
        assert stats.kstest(values.view(np.uint32) / 2**32, "uniform").pvalue > 1e-9


def replacing(kind, change):
    return lambda name, message: change(name, message) if isinstance(message, kind) else message


def forged_keys(name, message):
    forged = msgspec.structs.replace(message.keys["c1"], masking=message.keys["c2"].masking)
    return messages.AllKeys(message.keys | {"c1": forged})


CHEATS = {
    "invalid signature": replacing(messages.AllKeys, forged_keys),
    "Only 1 clients sent shares": replacing(messages.PeerShares, lambda name, _: messages.PeerShares({})),
    "cannot be decrypted": replacing(
        messages.PeerShares, lambda _, m: messages.PeerShares({n: data[::-1] for n, data in m.sealed.items()})
    ),
    "Only 1 clients sent masked": replacing(messages.Survivors, lambda name, _: messages.Survivors([name])),
    "inconsistent": replacing(messages.Survivors, lambda name, _: messages.Survivors([name] * 3)),
    # Two clients hear that c4 dropped out, so that the server could collect both of its secrets.
    "Only 2 clients confirmed": replacing(
        messages.Survivors, lambda name, m: messages.Survivors(m.names[:4]) if name < "c2" else m
    ),
}


@pytest.mark.parametrize("error", CHEATS)
def test_a_client_leaves_the_round_if_the_server_cheats(error):
    parties = Parties()
    parties.change = CHEATS[error]
    with pytest.raises(ProtocolViolation, match=error):
        parties.run()
    assert ("c0", messages.Unmasking) not in parties.replies
    with pytest.raises(ProtocolViolation, match="out of order"):
        parties.clients["c0"].answer(messages.Survivors(list(parties.keys)))


def test_a_client_unmasks_once_and_demands_a_majority_threshold():
    parties = Parties()
    parties.run()
    with pytest.raises(ProtocolViolation, match="out of order"):
        parties.clients["c0"].answer(messages.Confirmations({}))
    with pytest.raises(ProtocolViolation, match="threshold of 2 is unsafe"):
        Parties(4, 2).run()


def test_a_client_that_received_another_model_is_left_out():
    parties, invalid = Parties(), []
    parties.clients["c3"] = parties.client("c3", dataclasses.replace(parties.terms, context=b"another model"))
    assert secure_sum(parties.terms, parties.ask, invalid.append)[1] == ["c0", "c1", "c2", "c4"]
    assert invalid == ["c3"]


def test_a_wrong_share_abandons_the_round_instead_of_corrupting_the_sum():
    parties = Parties()
    parties.change = replacing(
        messages.Unmasking, lambda name, m: messages.Unmasking(m.shares | {"c1": bytes(33)}) if name == "c0" else m
    )
    with pytest.raises(RoundAbandoned, match="wrong share"):
        parties.run()
