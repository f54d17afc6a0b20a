"""`weft probe` and `--compress auto` end to end, on threads, processes and 100 Mbit/s hosts, and across a resume."""

from __future__ import annotations

import io
import json
from pathlib import Path
from typing import Any

import msgspec
import pytest
import torch
from rich.console import Console
from tests.support.comm.codec_probes import BF16, TOPK, UNCOMPRESSED, probe_of
from tests.support.command_line import weft_command
from tests.support.machines.torchrun import finished, on_two_hosts
from tests.support.reference import Regression
from tests.support.tiers import rest_full

import weft
from weft import AllReduce, LocalSGD, driver
from weft.clusters import PRELOAD, pick_cluster
from weft.codecs import spec
from weft.codecs.selection import Probe, choose
from weft.comm import link_benchmark
from weft.cost import LinkSpeed
from weft.driver.planning.auto_choices import PROBED_CODECS
from weft.driver.request import make_probe_config
from weft.errors import ConfigError, Incompatible, MemberFailed
from weft.events import read_events
from weft.finished_run.difference import final_parameters
from weft.report.exporters import SilentObserver
from weft.report.probe import render_probe
from weft.runtime import benchmark
from weft.storage.run_folder import RunFolder
from weft.testing import Fault, kill, throttle
from weft.testing.hosts import hosts

HUNDRED_MBIT = 12.5e6  # bytes a second
SETTINGS = {"link": "auto", "device": "auto", "threads": 1, "deadline_s": 60.0, "insecure": False}


def kinds(run_dir: Path) -> list[str]:
    return [event.kind for event in read_events(RunFolder(run_dir).events)]


def plan_of(run_dir: Path) -> dict[str, Any]:
    plan: dict[str, Any] = json.loads((run_dir / "plan.json").read_text())
    return plan


def assert_complete_probe(found: Probe, world: int) -> None:
    """Check only the structure, because timings depend on the machine."""
    pairs = [row.members for row in found.links[:-1]]
    assert pairs == [[a, b] for a in range(world) for b in range(a + 1, world)]
    assert found.links[-1].members == list(range(world))
    assert all(row.latency_s > 0 and row.bytes_per_s > 0 for row in found.links)
    assert [way.compress for way in found.ways] == ["none", *PROBED_CODECS]
    assert all(way.encode_s > 0 and way.decode_s > 0 for way in found.ways[1:])
    assert all(way.bytes_sent < 1.01 * found.ways[0].bytes_sent for way in found.ways)
    assert {way.compress: way.arrivals for way in found.ways}["int8"] == (2 if world == 2 else 1)
    assert {way.compress: way.arrivals for way in found.ways}["powersgd:4"] == 1


# -- weft probe


@pytest.mark.smoke
@pytest.mark.parametrize("task", rest_full(["digits-mlp", None]))
def test_threads_are_probed_with_and_without_a_task(task: str | None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(link_benchmark, "THOROUGH", link_benchmark.QUICK)
    monkeypatch.setattr(benchmark, "BUDGET_S", {True: 0.0})
    monkeypatch.setattr(benchmark, "MAX_NUMEL", {True: 1 << 16})
    place, said = pick_cluster("inprocess"), list[str]()
    config = make_probe_config(task, place, {}, 3, **SETTINGS)
    with place.open(PRELOAD) as session:
        found = driver.probe(config, session, SilentObserver(), said.append)
    assert_complete_probe(found, 3)
    assert (found.step_s > 0) == (task is not None)
    assert found.choice.why == "compression does not help on one host"
    assert said[1:5] == [
        "worker 0 and worker 1",
        "worker 0 and worker 2",
        "worker 1 and worker 2",
        "all 3 workers at once",
    ]
    assert msgspec.convert(msgspec.to_builtins(found), Probe) == found


class WithoutMomentum(Regression):
    """A task whose optimizers have no momentum that could be applied before a codec."""

    def __init__(self, kind: str = "adagrad") -> None:
        super().__init__()
        self.kind = kind

    def optimizer(self, params: list[torch.nn.Parameter]) -> torch.optim.Optimizer:
        return {
            "adagrad": lambda: torch.optim.Adagrad(params, lr=0.01),
            "sgd": lambda: torch.optim.SGD(params, lr=0.01),
            "nesterov": lambda: torch.optim.SGD(params, lr=0.01, momentum=0.9, nesterov=True),
        }[self.kind]()


@pytest.mark.full
@pytest.mark.parametrize("kind", ["adagrad", "sgd", "nesterov"])
def test_probe_and_auto_work_without_momentum(kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(link_benchmark, "THOROUGH", link_benchmark.QUICK)
    monkeypatch.setattr(benchmark, "BUDGET_S", {True: 0.0})
    place = pick_cluster("inprocess")
    config = make_probe_config(
        "tests.driver.planning.test_auto_choices:WithoutMomentum", place, {"kind": kind}, 2, **SETTINGS
    )
    with place.open(PRELOAD) as session:
        found = driver.probe(config, session, SilentObserver(), lambda _: None)
    assert [way.compress for way in found.ways] == ["none", *PROBED_CODECS]
    auto = AllReduce(compress="auto")
    result = weft.run(WithoutMomentum(kind), auto, "inprocess", workers=2, steps=2, run_dir=tmp_path / "run")
    assert result.steps == 2


@pytest.mark.multiprocess
def test_auto_explains_codecs_excluded_for_lack_of_momentum(tmp_path: Path) -> None:
    slow = [throttle(rank, 400_000) for rank in range(2)]
    auto = AllReduce(compress="auto")
    weft.run(WithoutMomentum("sgd"), auto, workers=2, steps=2, link="tcp", faults=slow, run_dir=tmp_path / "run")
    assert "excluded: SGD has no momentum that can be applied" in plan_of(tmp_path / "run")["choices"]["compress"]


@pytest.mark.multiprocess
def test_probe_command_prints_one_json_object() -> None:
    done = weft_command("probe", "--link", "tcp", "--json")
    assert done.returncode == 0, done.stderr
    told = json.loads(done.stdout)
    advice = told.pop("advice")
    found = msgspec.convert(told, Probe)
    assert_complete_probe(found, 2)
    assert found.nbytes == 6 * 1024 * 1024 * 4
    assert advice.endswith(".")


def test_the_table_has_a_row_for_each_link_and_codec() -> None:
    slow = LinkSpeed(1e-3, HUNDRED_MBIT)
    console = Console(width=100, record=True, file=io.StringIO())
    console.print(render_probe(probe_of(slow, choose(UNCOMPRESSED, [BF16, TOPK], slow, 25_000_000))))
    lines = [line.split("  ") for line in console.export_text().splitlines()]
    rows = {cells[0]: [c.strip() for c in cells[1:] if c.strip()] for cells in lines}
    assert rows["all 2 at once"] == ["1 ms", "12.5", "100 Mbit/s"]
    assert rows["bf16"] == ["25 GB/s", "25 GB/s", "50 %", "1 s", "1.99x", "50 Gbit/s"]
    assert rows["topk:0.01"] == ["1.2 GB/s", "5 GB/s", "1 %", "47 ms", "42.6x", "7.92 Gbit/s"]


@pytest.mark.parametrize(
    ("task", "options", "workers", "settings", "says"),
    [
        (None, {}, 1, {}, "requires at least 2 workers, but there is only one"),
        (None, {"size": "2"}, 2, {}, "without a task. Write weft probe TASK"),
        (None, {}, 2, {"link": "shm"}, "Use --link inproc"),
        (None, {}, 2, {"link": "tpc"}, "Unknown link 'tpc'"),
    ],
)
def test_invalid_probe_settings_are_rejected(
    task: str | None, options: dict[str, str], workers: int, settings: dict[str, Any], says: str
) -> None:
    place = pick_cluster("inprocess")

    def ask() -> None:
        config = make_probe_config(task, place, options, workers, **{**SETTINGS, **settings})
        with place.open(PRELOAD) as session:
            driver.probe(config, session, SilentObserver(), lambda _: None)

    with pytest.raises(ConfigError, match=says):
        ask()


def probe_two_hosts() -> Probe:
    with hosts(2, rate="100mbit") as pair:
        here, there = on_two_hosts(pair, ["-m", "weft", "probe", "--json", "--insecure"])
        (code, out, err), (other_code, other_out, other_err) = finished(here), finished(there)
        assert (code, other_code) == (0, 0), err + other_err
    told = json.loads((out.strip() or other_out.strip()).splitlines()[-1])
    assert "Use --compress" in told.pop("advice")
    return msgspec.convert(told, Probe)


@pytest.mark.hosts
@pytest.mark.soak
@pytest.mark.multiprocess
def test_probe_measures_a_100_mbit_link() -> None:
    """What else runs on the machine may spoil a measurement: one of three must be right."""
    rates = []
    for _ in range(3):
        found = probe_two_hosts()
        assert_complete_probe(found, 2)
        assert found.choice.compress != "none"
        rates.append([row.bytes_per_s for row in found.links])
        if rates[-1] == pytest.approx(
            [HUNDRED_MBIT] * len(rates[-1]), rel=0.15
        ):  # on a busy machine, the link is sometimes idle
            return
    pytest.fail(f"bytes per second of each link, three times: {rates}, and they are {HUNDRED_MBIT:g}")


# -- --compress auto


@pytest.mark.parametrize(
    ("workers", "pattern", "why"),
    rest_full(
        [
            (1, AllReduce(compress="auto"), "a single worker does not communicate"),
            (2, AllReduce(compress="auto"), "compression does not help on one host"),
            (2, LocalSGD(every=2, compress="auto"), "compression does not help on one host"),
        ],
        keep=2,
    ),
)
def test_auto_skips_measuring_if_compression_cannot_help(tmp_path: Path, workers: int, pattern: Any, why: str) -> None:
    run_dir = tmp_path / "run"
    weft.run(Regression(), pattern, "inprocess", workers=workers, steps=4, run_dir=run_dir)
    assert plan_of(run_dir)["choices"]["compress"] == f"none (auto: {why})"
    assert "measured" not in kinds(run_dir)
    assert RunFolder(run_dir).config().pattern_options["compress"] == "none"


@pytest.mark.full
@pytest.mark.multiprocess
def test_auto_choice_is_recorded_and_reused_on_resume(tmp_path: Path) -> None:
    """A codec is chosen on a slow link. The resume has a fast link, where measuring again would choose another.

    The reference is an uninterrupted run with that codec set explicitly.
    """
    job: dict[str, Any] = {"workers": 2, "steps": 24, "batch": 60, "save_every": 8, "link": "tcp"}
    slow = [throttle(rank, 400_000) for rank in range(2)]
    with pytest.raises(MemberFailed):
        weft.run("digits-mlp", AllReduce(compress="auto"), faults=[*slow, kill(1, 19)], run_dir=tmp_path / "run", **job)
    config = RunFolder(tmp_path / "run").config()
    chosen = config.pattern_options["compress"]
    assert chosen in AllReduce.capabilities.auto_codecs
    assert spec.CODECS[spec.parse(chosen).name].biased, "nothing of this would wait, and a resume be too easy"
    assert config.measured is not None
    assert config.measured.compress == chosen
    assert config.measured.bytes_per_s < 4e6
    assert plan_of(tmp_path / "run")["choices"]["compress"].startswith(f"{chosen} (auto: at ")
    weft.resume(tmp_path / "run")
    assert kinds(tmp_path / "run").count("measured") == 1
    assert plan_of(tmp_path / "run")["choices"]["compress"].startswith(f"{chosen} (auto, as recorded: at ")
    weft.run("digits-mlp", AllReduce(compress=chosen), run_dir=tmp_path / "calm", **job)
    a, b = final_parameters(tmp_path / "calm"), final_parameters(tmp_path / "run")
    assert all(torch.equal(a[name], b[name]) for name in a)


@pytest.mark.full
@pytest.mark.multiprocess
@pytest.mark.parametrize(("before", "after"), [(2, 3), (1, 2)])
def test_auto_measures_again_when_the_world_size_changes(tmp_path: Path, before: int, after: int) -> None:
    """A codec with a residual is kept. A run that had no codec may get one."""
    run_dir = tmp_path / "run"
    slow = [throttle(rank, 400_000) for rank in range(after)]
    job: dict[str, Any] = {"steps": 24, "batch": 60, "save_every": 8, "run_dir": run_dir}
    if before > 1:
        job |= {"link": "tcp"}
    faults = [*slow[:before], kill(0, 19)] if before > 1 else [kill(0, 19)]
    with pytest.raises(MemberFailed):
        weft.run("digits-mlp", AllReduce(compress="auto"), workers=before, faults=faults, **job)
    was = RunFolder(run_dir).config().pattern_options["compress"]
    assert (was == "none") == (before == 1)
    weft.resume(run_dir, workers=after, link="tcp", faults=slow)
    config, told = RunFolder(run_dir).config(), plan_of(run_dir)["choices"]["compress"]
    assert config.measured is not None
    assert config.measured.world == after
    assert f"measured again for {after} workers over tcp" in told
    if before > 1:
        assert config.pattern_options["compress"] == was
        assert "chosen when the run started, and kept" in told
    else:
        assert config.pattern_options["compress"] != "none"


@pytest.mark.full
@pytest.mark.multiprocess
def test_local_sgd_auto_chooses_among_its_supported_codecs(tmp_path: Path) -> None:
    slow = [throttle(rank, 100_000) for rank in range(2)]
    pattern = LocalSGD(every=4, compress="auto")
    weft.run("digits-mlp", pattern, workers=2, steps=12, link="tcp", faults=slow, run_dir=tmp_path / "run")
    assert RunFolder(tmp_path / "run").config().pattern_options["compress"] in LocalSGD.capabilities.auto_codecs


@pytest.mark.multiprocess
def test_worker_that_dies_during_link_measurement_is_named(tmp_path: Path) -> None:
    always = Fault("kill", 1)
    with pytest.raises(MemberFailed, match="Worker 1 failed while measuring the link: killed by SIGKILL"):
        weft.run(
            "digits-mlp", AllReduce(compress="auto"), workers=2, link="tcp", faults=[always], run_dir=tmp_path / "run"
        )
    assert not (tmp_path / "run").exists()


def test_auto_compression_is_rejected_within_an_island() -> None:
    with pytest.raises(Incompatible, match="compress=auto"):
        LocalSGD(island=2, within=AllReduce(compress="auto"))


PROBE_THEN_RUN = """
import sys

from weft.cli import app
from weft.cli.exit_status import exit_status_of

if __name__ == "__main__":
    run = ["run", "codelm", "-t", "size=tiny", "--steps", "6", "--compress", "auto", "--run-dir", sys.argv[1]]
    for command in (["probe", "--json"], run):
        sys.argv[1:] = [*command, "--insecure"]
        assert exit_status_of(app) == 0
"""


@pytest.mark.hosts
@pytest.mark.multiprocess
def test_between_hosts_probe_recommends_compression_and_auto_uses_it(tmp_path: Path) -> None:
    """The two commands share a launch because torchrun is slow."""
    (tmp_path / "program.py").write_text(PROBE_THEN_RUN)
    with hosts(2, rate="100mbit") as pair:
        here, there = on_two_hosts(pair, [str(tmp_path / "program.py"), str(tmp_path / "run")])
        (code, out, err), (other_code, other_out, other_err) = finished(here), finished(there)
        assert (code, other_code) == (0, 0), err + other_err
    (report,) = (json.loads(line) for line in (out + other_out).splitlines() if line.startswith("{"))
    assert "Use --compress" in report.pop("advice")
    assert_complete_probe(msgspec.convert(report, Probe), 2)
    config = RunFolder(tmp_path / "run").config()
    assert config.measured is not None
    assert HUNDRED_MBIT / 7 < config.measured.bytes_per_s < 1.5 * HUNDRED_MBIT  # a busy machine only makes it less
    assert config.pattern_options["compress"] != "none"
    assert " Mbit/s" in plan_of(tmp_path / "run")["choices"]["compress"]
