"""A mesh whose pipeline is outermost keeps its gradients within the hosts."""

from __future__ import annotations

import dataclasses
import json
import re
import shutil
from pathlib import Path

import msgspec
import pytest
from tests.support.facts import MB, changed, facts_of
from tests.support.machines.ssh_hosts import ssh_hosts
from tests.support.machines.ssh_runs import TASK, Run, assert_equals_one_host
from tests.support.machines.torchrun import finished, on_two_hosts
from tests.support.models import traffic_task
from tests.support.models.traffic_task import WIDTH, Counted
from tests.support.patterns.pipeline import train
from tests.support.patterns.split import WithDropout
from tests.support.reference import distance, train_reference

import weft
from weft.config import Config, TaskRef
from weft.cost import LinkSpeed, ring_all_reduce_bytes
from weft.driver.planning.auto_choices import LinkRow, MeasureResults, neighbour_speed, representative_pairs
from weft.driver.resume_request import resized_config
from weft.engine.pattern import dropped_state
from weft.finished_run.difference import final_parameters
from weft.patterns.model_parallel.planning.facts import PipelineFacts
from weft.storage.run_folder import RunFolder
from weft.testing.hosts import hosts, why_not

pytestmark = pytest.mark.usefixtures("split_finely")

BETWEEN = weft.Mesh(data=2, pipeline=2, outermost="pipeline")
WITHIN = weft.Mesh(data=2, pipeline=2)


def config_of(workers: int, **options) -> Config:
    return Config(task=TaskRef("none"), pattern="mesh", pattern_options=options, workers=workers, batch=24, steps=20)


# -- the plan

# A stage has 40 MB of gradients, and sends eight outputs per step.
NOTES = {
    "gradients cross": (WITHIN, 2, MB, "-o outermost=pipeline, a worker would send about 8.39 MB .* of 41.9 MB"),
    "activations are larger": (WITHIN, 2, 8 * MB, ""),
    "activations cross": (BETWEEN, 2, MB, ""),
    "larger activations cross": (BETWEEN, 2, 8 * MB, "-o outermost=data, a worker would send about 41.9 MB"),
    "one host": (WITHIN, 4, MB, ""),
    "everything crosses": (WITHIN, 1, MB, ""),
    "a stage spans hosts": (BETWEEN, 1, MB, "The 2 workers of a stage span hosts"),
    "one replica": (weft.Mesh(pipeline=2, outermost="pipeline"), 1, MB, "no effect until the run grows"),
}


@pytest.mark.parametrize("name", NOTES)
def test_the_plan_suggests_the_order_that_sends_less_between_hosts(name: str) -> None:
    pattern, per_host, output_bytes, expected = NOTES[name]
    pattern = dataclasses.replace(pattern, schedule="1f1b")
    facts = facts_of(microbatches=8, per_host=per_host, output_bytes=output_bytes, between_hosts=True)
    notes = [note for note in pattern.notes(facts, config_of(2 * pattern.data)) if "outermost" in note]
    assert [bool(re.search(expected, note)) for note in notes] == [True] * bool(expected), notes


def test_the_plan_counts_the_gradients_of_tied_parameters() -> None:
    facts = facts_of(microbatches=8, per_host=2, between_hosts=True)
    uses = PipelineFacts.of(facts).uses | {"blocks.0.weight": [0, 7]}
    facts = changed(facts, pipeline=msgspec.structs.replace(PipelineFacts.of(facts), uses=uses))
    pattern = dataclasses.replace(BETWEEN, schedule="1f1b")
    links = pattern.costs.traffic(facts, config_of(4), ring_all_reduce_bytes, "hierarchical")
    (tied,) = [link for link in links if "stages share" in link.what]
    assert (tied.bytes_per_step, tied.transport) == (10 * MB, "hierarchical")


@pytest.mark.parametrize(("by_host", "share"), [([(0, 1), (2, 3)], 0.5), ([(0, 1, 2, 3)], 1.0), ([], 1.0)])
def test_pipelines_between_the_same_hosts_share_the_link(by_host: list[tuple[int, ...]], share: float) -> None:
    pairs = [(0, 2), (1, 3)]
    proxies = representative_pairs({"0-1": pairs}, by_host)
    results = MeasureResults([LinkRow(members=[0, 1, 2, 3], latency_s=0.1, bytes_per_s=1e6)], [])
    assert neighbour_speed(pairs, proxies, results, by_host) == LinkSpeed(0.1, share * 1e6)


def test_two_hosts_are_measured_between_their_first_ranks() -> None:
    """The measurement during the preflight knows no layout, and must still cover that of the run."""
    assert representative_pairs({"ring": [(0, 3), (1, 2)]}, [(0, 1), (2, 3)]) == {(0, 3): (0, 2), (1, 2): (0, 2)}


# -- other layouts


def test_a_run_that_shrinks_to_one_replica_keeps_its_order() -> None:
    options = {"data": 2, "pipeline": 2, "outermost": "pipeline"}
    smaller = resized_config(config_of(4, **options), 2)
    assert smaller.pattern_options["data"] == 1
    assert resized_config(smaller, 4).pattern_options.items() >= options.items()


def test_another_order_drops_the_residuals_which_are_saved_by_rank() -> None:
    within, between = (dataclasses.replace(pattern, compress="topk:0.1") for pattern in (WITHIN, BETWEEN))
    assert dropped_state(within, 4, between, 4)
    assert not dropped_state(between, 4, between, 4)


@pytest.mark.multiprocess
def test_random_numbers_do_not_depend_on_the_order(tmp_path: Path) -> None:
    within = train(tmp_path / "within", WithDropout(), WITHIN, 4)
    assert distance(train(tmp_path / "between", WithDropout(), BETWEEN, 4), within) <= 1e-9


# -- on hosts

STEPS = 8


@pytest.mark.hosts
@pytest.mark.multiprocess
@pytest.mark.parametrize("outermost", ["pipeline", "data"])
def test_gradients_cross_the_network_only_if_data_is_outermost(tmp_path: Path, outermost: str) -> None:
    if reason := why_not():
        pytest.skip(reason)
    command = (
        f"-m weft run {traffic_task.__file__}:Counted -t folder={tmp_path} --run-dir {tmp_path}/run --steps {STEPS} "
        f"--batch 8 --dtype float64 --save-every 0 --insecure -p mesh -o data=2 -o pipeline=2 -o outermost={outermost} "
        "-o schedule=1f1b -o microbatches=2"
    )
    with hosts(2) as pair:
        done = [finished(each, 200) for each in on_two_hosts(pair, command.split(), nproc=2)]
    assert [code for code, _, _ in done] == [0, 0], done
    expected = train_reference(Counted(), steps=STEPS, batch=8)
    assert distance(final_parameters(tmp_path / "run"), expected) <= 1e-9

    # Each host sends either half of all gradients twice, or one activation or its gradient for each example.
    model_bytes = sum(tensor.nbytes for tensor in expected.values())
    necessary_bytes = model_bytes if outermost == "data" else 8 * WIDTH * 8
    for host in pair:
        first, last = (int((tmp_path / f"{host.address}.{step}").read_text()) for step in (2, STEPS - 1))
        per_step = (last - first) / (STEPS - 3)
        assert 0.8 * necessary_bytes < per_step < 1.2 * necessary_bytes + 20_000

    plan = json.loads((tmp_path / "run" / "plan.json").read_text())
    carriers = {link["carrier"] for link in plan["links"] if link["group"] == "data"}
    assert carriers == {"hierarchical" if outermost == "data" else "shm"}
    assert any("-o outermost=pipeline" in note for note in plan["notes"]) == (outermost == "data")


@pytest.mark.hosts
@pytest.mark.multiprocess
def test_a_run_survives_the_loss_of_the_host_with_all_replicas_of_a_stage(tmp_path: Path) -> None:
    with ssh_hosts(tmp_path, 2) as (a, b):
        shutil.copy(TASK, a.path("task.py"))
        mesh = "-p mesh -o data=2 -o pipeline=2 -o outermost=pipeline -o microbatches=2"
        run = Run(a, f"--hosts a:2,b:2 --steps 200 {mesh}", brake=True)
        run.train()
        run.wait_until(lambda: run.events("copied"))
        b.destroy()
        run.wait_until(lambda: run.events("resized"))
        run.train(steps=1)
        b.boot()
        b.connect(True)
        run.wait_until(lambda: len(run.events("resized")) > 1)
        run.finish()
        assert [each["workers"] for each in run.events("resized")] == [2, 4]
        assert RunFolder(run.folder).config().pattern_options["outermost"] == "pipeline"
        assert_equals_one_host(run.folder, "-w 1 --steps 200")
