"""Codec selection against an independent search, and the break-even rate against timings on both sides of it."""

from __future__ import annotations

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.support.comm.codec_probes import BF16, TOPK, UNCOMPRESSED, probe_of
from tests.support.facts import changed, facts_of
from tests.support.few_examples import few_examples

from weft.codecs.selection import MIN_GAIN, CodecChoice, ExchangeOption, advice, break_even, choose, hidden_share
from weft.codecs.spec import delays_updates
from weft.cost import LinkSpeed
from weft.driver.planning.auto_choices import candidates_of
from weft.engine.facts import OptimizerFacts
from weft.patterns.allreduce.pattern import AllReduce

FAST = LinkSpeed(10e-6, 20e9)

speeds = st.builds(LinkSpeed, st.floats(1e-6, 1e-2), st.floats(1e4, 1e11))
ways = st.builds(
    ExchangeOption,
    compress=st.just("codec"),
    bytes_sent=st.floats(1, 1e9),
    rounds=st.integers(1, 20),
    encode_s=st.floats(0, 1),
    decode_s=st.floats(0, 1),
)


def named(found: list[ExchangeOption]) -> list[ExchangeOption]:
    return [
        ExchangeOption(
            compress=f"codec {k}", bytes_sent=w.bytes_sent, rounds=w.rounds, encode_s=w.encode_s, decode_s=w.decode_s
        )
        for k, w in enumerate(found)
    ]


def test_slow_link_gets_the_strongest_codec_and_a_fast_link_none() -> None:
    at_100_mbit = choose(UNCOMPRESSED, [BF16, TOPK], LinkSpeed(1e-3, 12.5e6), 25_000_000)
    assert at_100_mbit == CodecChoice(
        "topk:0.01", "at 100 Mbit/s, exchanging 25 MB takes 2 s uncompressed and 47 ms compressed, a 43x speedup"
    )
    inside = choose(UNCOMPRESSED, [BF16, TOPK], FAST, 25_000_000)
    assert inside.compress == "none"
    assert (
        inside.why == "at 160 Gbit/s, exchanging 25 MB takes 1.27 ms uncompressed, and no codec makes that 1.2x faster"
    )


@pytest.mark.parametrize(("share", "hidden_s", "chosen"), [(0.9, 1.0, "none"), (0.9, 0.1, "int8"), (0.1, 1.0, "int8")])
def test_a_transfer_that_backward_hides_needs_no_codec(share, hidden_s, chosen):
    overlap = {"rounds": 1, "overlap_share": share, "overlap_s": hidden_s}
    plain = ExchangeOption(compress="none", bytes_sent=1e8, **overlap)
    int8 = ExchangeOption(compress="int8", bytes_sent=2.5e7, encode_s=0.05, **overlap)
    assert choose(plain, [int8], LinkSpeed(1e-4, 1e8), 10**8, between_s=1.5).compress == chosen


#: Megabytes, buckets, rounds and codec seconds of `codelm -t size=medium` on two single-threaded workers.
MEDIUM = {
    "none": (101.8, 25, 75, 0.0),
    "bf16": (51.0, 25, 75, 0.04),
    "int8": (25.8, 25, 53, 0.06),
    "powersgd:4": (5.4, 4, 15, 0.15),
    "topk:0.01": (2.3, 4, 11, 0.14),
}


@pytest.mark.parametrize(
    ("mbit", "compute_s", "link_cores", "chosen"),
    [
        (100, 0.55, 0.05, "topk:0.01"),
        (200, 0.55, 0.15, "topk:0.01"),  # PowerSGD also beats int8, but is slower
        (950, 0.55, 0.45, "int8"),  # top-k has faster steps, but needs more of them
        (950, 0.4, 0.45, "int8"),
        (950, 0.55, 0.1, "int8"),  # the backward pass hides most of the transfer
        (950, 1.3, 0.45, "int8"),
        (950, 5.0, 0.45, "none"),
        (10_000, 0.55, 1.0, "none"),
    ],
)
def test_the_choice_for_a_medium_transformer(mbit, compute_s, link_cores, chosen):
    options = []
    for compress in ("none", *AllReduce.capabilities.auto_codecs):
        megabytes, buckets, rounds, codec_s = MEDIUM[compress]
        share = (1 - 1 / buckets) * hidden_share(link_cores, threads=1)
        overlap = {"overlap_share": share, "overlap_s": share * 0.6 * compute_s}
        options.append(
            ExchangeOption(
                compress=compress,
                bytes_sent=megabytes * 1e6,
                rounds=rounds,
                encode_s=codec_s,
                delays_updates=delays_updates(compress),
                **overlap,
            )
        )
    assert choose(options[0], options[1:], LinkSpeed(5e-4, mbit * 1e6 / 8), 10**8, compute_s).compress == chosen


@pytest.mark.parametrize(("name", "last"), [("SGD", "topk:0.01"), ("AdamW", "powersgd:4")])
def test_the_least_preferred_codec_depends_on_the_optimizer(name, last):
    facts = changed(facts_of(), optimizer=OptimizerFacts(name=name, momentum=(0.9, name == "AdamW")))
    assert candidates_of(AllReduce(), facts.optimizer)[0][-1] == last


def test_no_codec_if_compute_dominates_the_step() -> None:
    slow = LinkSpeed(1e-3, 12.5e6)
    assert choose(UNCOMPRESSED, [TOPK], slow, 25_000_000, between_s=9.5).compress == "topk:0.01"
    hidden = choose(UNCOMPRESSED, [TOPK], slow, 25_000_000, between_s=20.0)
    assert hidden.compress == "none"
    assert "next to 20 s of compute" in hidden.why


def test_a_stronger_codec_must_pay_for_itself() -> None:
    """Its gain is measured against the milder codec, not against uncompressed gradients."""
    link = LinkSpeed(1e-5, 380e6)
    assert BF16.seconds(link) > TOPK.seconds(link)
    assert choose(UNCOMPRESSED, [BF16, TOPK], link, 25_000_000, between_s=0.1).compress == "bf16"
    assert choose(UNCOMPRESSED, [TOPK], link, 25_000_000, between_s=0.1).compress == "topk:0.01"


@few_examples
@given(st.lists(ways, max_size=4), ways, speeds, st.floats(0, 10))
def test_the_choice_is_never_slower_and_always_worth_it(
    found: list[ExchangeOption], whole: ExchangeOption, speed: LinkSpeed, s: float
) -> None:
    whole = ExchangeOption(compress="none", bytes_sent=whole.bytes_sent, rounds=whole.rounds)
    found = named(found)
    chosen = choose(whole, found, speed, 1000, s).compress
    total = {way.compress: s + way.seconds(speed) for way in (whole, *found)}
    if chosen == "none":
        assert all(total["none"] < MIN_GAIN * total[way.compress] for way in found)
        return
    at = [way.compress for way in found].index(chosen)
    assert total["none"] >= MIN_GAIN * total[chosen]
    assert all(total[chosen] < MIN_GAIN * total[way.compress] for way in found[at + 1 :]), "a later one would pay"


@few_examples
@given(ways, ways, st.floats(0, 1e-2))
def test_codec_is_faster_only_below_the_break_even_rate(
    whole: ExchangeOption, way: ExchangeOption, latency_s: float
) -> None:
    whole = ExchangeOption(compress="none", bytes_sent=whole.bytes_sent, rounds=whole.rounds)
    rate = break_even(whole, way, latency_s)

    def pays(at: float) -> bool:
        return way.seconds(LinkSpeed(latency_s, at)) < whole.seconds(LinkSpeed(latency_s, at))

    if rate == 0:
        assert not pays(1e15) or way.rounds < whole.rounds
        assert way.bytes_sent >= whole.bytes_sent
    elif math.isinf(rate):
        assert way.bytes_sent < whole.bytes_sent
        assert way.seconds(LinkSpeed(latency_s, 1e6)) <= whole.seconds(LinkSpeed(latency_s, 1e6))
    elif 1e-3 < rate < 1e12 and whole.bytes_sent - way.bytes_sent > 1e-3 * whole.bytes_sent:
        assert pays(rate / 1.01)
        assert not pays(rate * 1.01)


def test_the_advice_is_a_sentence() -> None:
    slow = LinkSpeed(1e-3, 12.5e6)
    said = advice(probe_of(slow, choose(UNCOMPRESSED, [BF16, TOPK], slow, 25_000_000)))
    assert (
        said
        == "Use --compress topk:0.01: at 100 Mbit/s, exchanging 25 MB takes 2 s uncompressed and 47 ms compressed, a 43x speedup."
    )
    assert advice(probe_of(FAST, choose(UNCOMPRESSED, [BF16], FAST, 25_000_000))) == (
        "No codec is faster at 160 Gbit/s. Send gradients uncompressed."
    )
    hidden = advice(probe_of(slow, choose(UNCOMPRESSED, [TOPK], slow, 25_000_000, 20.0), 20.0))
    assert hidden.startswith("Send gradients uncompressed: at 100 Mbit/s")
    assert "43x faster with topk:0.01" in hidden
