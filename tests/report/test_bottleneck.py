"""The bottleneck diagnosis: a table of runs with an obvious bottleneck, and checks that the remedies exist."""

from __future__ import annotations

import re
from dataclasses import asdict, replace
from typing import Any

import pytest
import typer.main
from hypothesis import given
from hypothesis import strategies as st

from weft.cli import app
from weft.clusters import pick_cluster
from weft.events import Event
from weft.patterns.registry import PATTERNS
from weft.report.bottleneck import RunSetup, diagnose
from weft.report.run_state import MemberTotals
from weft.report.totals import RunTotals
from weft.settings.options import describe

STEPS = 100
HERE = RunSetup(transport="tcp", cores=4, batch=96, patterns=("allreduce", "localsgd"), can_balance=True)


def worker(compute: float = 0, data: float = 0, wait: float = 0, skew: float = 0, **more: Any) -> MemberTotals:
    """Build a worker's totals from times in ms per step."""
    per_step: dict[str, Any] = {"exchange": 0.0, "messages": 0, "num_bytes": 0} | more
    return MemberTotals(
        steps=STEPS,
        compute_s=compute * STEPS / 1e3,
        data_s=data * STEPS / 1e3,
        wait_s=wait * STEPS / 1e3,
        skew_s=skew * STEPS / 1e3,
        exchange_s=per_step["exchange"] * STEPS / 1e3,
        messages=per_step["messages"] * STEPS,
        bytes_sent=per_step["num_bytes"] * STEPS,
    )


EVEN = [worker(compute=20, exchange=1, messages=4)] * 4
SLOW = [worker(compute=10, wait=20, skew=20), worker(compute=10, wait=20, skew=20), worker(compute=30)]
LOADER = [worker(compute=10, data=0.1, wait=30, skew=30), worker(compute=10, data=30.1)]
FAR = [worker(compute=5, wait=21, exchange=0.5, messages=4)] * 3
THIN = [worker(compute=5, wait=1, exchange=40, messages=4, num_bytes=4_000_000)] * 2

CASES: dict[str, tuple[list[MemberTotals], RunSetup, str, str]] = {
    "one worker": (
        [worker(compute=20)],
        HERE,
        "compute",
        r"100% of the time.*3 of 4 cores are idle, so use more --workers",
    ),
    "all cores taken": (
        EVEN,
        HERE,
        "compute",
        r"95% of the time\.$",
    ),
    "threads take cores": (EVEN[:2], replace(HERE, threads=2), "compute", r"of the time\.$"),
    "servers use the other cores": (EVEN[:2], replace(HERE, servers=2), "compute", r"of the time\.$"),
    "GPUs leave cores idle": (EVEN[:2], replace(HERE, uses_gpus=True), "compute", r"of the time\.$"),
    "one worker among servers": (FAR[:1], replace(HERE, transport="shm", servers=4), "waiting", r"scheduled\.$"),
    "too many threads": (FAR[:1], replace(HERE, transport="shm", threads=4, servers=1), "waiting", "--threads 3 on"),
    "loading": ([worker(compute=10, data=30)] * 2, HERE, "loading", r"75% of the time, 30 ms per step.*keep tensors"),
    "slow worker": (
        SLOW,
        HERE,
        "waiting",
        r"for worker 2: it computes for 30 ms per step and the others for 10 ms.*44%.*--balance auto",
    ),
    "slow worker, balanced": (
        SLOW,
        replace(HERE, balance="auto"),
        "waiting",
        r"is already on, so worker 2 may",
    ),
    "slow worker, own shards": (
        SLOW,
        replace(HERE, can_balance=False),
        "waiting",
        r"Stop other work on worker 2's machine",
    ),
    "slow worker, by its sums alone": (
        [worker(compute=10, wait=20), worker(compute=10, wait=20), worker(compute=30)],
        HERE,
        "waiting",
        r"for worker 2",
    ),
    "slow loader": (
        LOADER,
        HERE,
        "loading",
        r"worker 1 takes 30.1 ms per step to load.*others take 100 us.*Use --balance auto",
    ),
    "each a little late in turn": (
        [worker(compute=10, wait=6, skew=6)] * 3,
        HERE,
        "waiting",
        r"varies by step\. Use --pattern",
    ),
    "latency": (
        FAR,
        HERE,
        "latency",
        r"8\d% of the time, 21.5 ms per step over tcp.*larger --batch, or --pattern localsgd -o every=20",
    ),
    "more workers than cores": (
        FAR,
        replace(HERE, transport="shm", cores=len(FAR) - 1),
        "waiting",
        rf"for a core: {len(FAR)} workers with 1 thread each share {len(FAR) - 1} cores.*at most --workers {len(FAR) - 1} on",
    ),
    "more workers than cores, much to move": (
        THIN,
        replace(HERE, transport="shm", cores=len(THIN) - 1),
        "waiting",
        "for a core",
    ),
    "cores used by others": (
        FAR,
        replace(HERE, transport="shm", cores=9),
        "waiting",
        r"other programs also use the 9 cores",
    ),
    "much to move in shared memory": (
        THIN,
        replace(HERE, transport="shm"),
        "exchanges",
        r"8\d% of the time sending each other 4 MB per step through shared memory, which is the fastest",
    ),
    "servers take cores": (
        THIN,
        replace(HERE, transport="shm", cores=2, servers=1, pattern="ps"),
        "waiting",
        r"for a core: 2 workers with 1 thread each and 1 server share 2 cores.*at most --workers 1 on",
    ),
    "servers at work": (
        FAR,
        replace(HERE, transport="shm", servers=1, pattern="ps"),
        "exchanges",
        r"sending the servers",
    ),
    "small messages": (
        [worker(compute=2, exchange=1.6, wait=0.1, messages=8)] * 2,
        HERE,
        "latency",
        r"1.7 ms per step",
    ),
    "latency, no other pattern": (FAR, replace(HERE, patterns=("allreduce",)), "latency", r"larger --batch\.$"),
    "bandwidth": (
        THIN,
        HERE,
        "bandwidth",
        r"sending 4 MB per step takes 8\d% of the time, at 102 MB/s over tcp.*larger --batch",
    ),
    "bandwidth in localsgd": (
        THIN,
        replace(HERE, pattern="localsgd"),
        "bandwidth",
        r"a larger --batch, or a larger -o every\.$",
    ),
    "latency and a slow worker": (
        [worker(compute=10, wait=50, skew=5), worker(compute=15, wait=45)],
        HERE,
        "latency",
        r"45 ms per step",
    ),
    "saving": (
        [worker(compute=10), worker(compute=10, wait=20)],
        replace(HERE, saving_s=0.02 * STEPS),
        "saving",
        r"67% of the time while worker 0 writes.*--save-every",
    ),
    "threads": (
        [worker(compute=10, wait=20, skew=1)] * 3,
        replace(HERE, transport="inproc"),
        "waiting",
        r"one at a time, so 67%.*--cluster local",
    ),
    "nothing dominates": (
        [worker(compute=10, data=3, wait=3.5, exchange=4, num_bytes=1, messages=1)] * 2,
        HERE,
        "nothing",
        r"compute 49%, bandwidth 19%, latency 18%, loading 15%",
    ),
    "too short": ([MemberTotals()], HERE, "nothing", "too few steps"),
    "nobody": ([], HERE, "nothing", "too few steps"),
    "no time": ([worker()], HERE, "nothing", "no time was measured"),
}


@pytest.mark.parametrize("name", CASES)
def test_the_bottleneck_is_named_with_a_valid_remedy(name: str, cli_options: set[str]) -> None:
    workers, setting, kind, text = CASES[name]
    found = diagnose(workers, setting)
    assert found.kind == kind
    assert found.text.startswith(kind)
    assert re.search(text, found.text), found.text
    assert "\n" not in found.text
    assert_remedies_exist(found.text, setting, cli_options)


def test_diagnosis_uses_only_steps_since_the_last_rebalancing() -> None:
    """Waiting that a rebalancing has eliminated is no longer the bottleneck, however long it lasted."""
    totals = RunTotals(2 * STEPS + 1)

    def kind_after(first: int, workers: list[MemberTotals]) -> str:
        for member, spent in enumerate(workers):
            values = asdict(spent) | {"first": first, "last": first + STEPS - 1, "examples": 96 * STEPS}
            totals.add(Event(kind="ticks", member=member, step=values["last"], values=values))
        return diagnose(list(totals.spent.values()), HERE).kind

    assert kind_after(2, SLOW) == "waiting"
    totals.add(Event(kind="balance", member=0, step=STEPS + 1, values={"shares": [41, 41, 14], "reason": ""}))
    assert kind_after(STEPS + 2, [worker(compute=13)] * 3) == "compute"


TIMES = st.floats(0, 1e3)


@pytest.mark.full
@given(
    st.lists(
        st.builds(
            MemberTotals,
            steps=st.integers(0, 1000),
            compute_s=TIMES,
            data_s=TIMES,
            exchange_s=TIMES,
            wait_s=TIMES,
            skew_s=TIMES,
            bytes_sent=st.integers(0, 10**12),
            messages=st.integers(0, 10**6),
        ),
        max_size=5,
    ),
    st.sampled_from(["shm", "tcp", "gloo", "inproc", "none"]),
    st.booleans(),
    TIMES,
)
def test_any_timings_give_a_diagnosis(
    workers: list[MemberTotals], transport: str, balanced: bool, saving_s: float
) -> None:
    setting = replace(HERE, transport=transport, balance="auto" if balanced else "none", saving_s=saving_s)
    found = diagnose(workers, setting)
    assert found.text.startswith(found.kind)
    assert "nan" not in found.text


@pytest.fixture(scope="module")
def cli_options() -> set[str]:
    return {o for p in typer.main.get_command(app).commands["run"].params for o in p.opts}  # type: ignore[attr-defined]


def assert_remedies_exist(text: str, setting: RunSetup, known: set[str]) -> None:
    assert set(re.findall(r"--[a-z-]+", text)) <= known
    for value in re.findall(r"--balance (\w+)", text):
        assert value == "auto"
    for value in re.findall(r"--cluster (\w+)", text):
        pick_cluster(value)
    before, *others = text.split("--pattern ")  # an option belongs to the pattern that was named last
    for pattern, clause in [(setting.pattern, before), *((c.split()[0], c) for c in others)]:
        if pattern in PATTERNS:  # a remedy names only patterns in ``setting.patterns``, which all exist
            options = {option.name for option in describe(PATTERNS[pattern])}
            assert set(re.findall(r"-o (\w+)=", clause)) <= options
