"""Differential privacy on GPUs, and sites that train on a GPU for a server on the CPU."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
from tests.support.patterns.private_task import Flat
from tests.support.patterns.site_processes import SITES
from tests.support.patterns.sites import NAMES, Clinic, Consortium
from tests.support.reference import distance
from tests.support.training import EQUAL, train

from weft import Federated, Privacy
from weft.finished_run.difference import final_parameters

pytestmark = [pytest.mark.multiprocess, pytest.mark.gpus(2), pytest.mark.warm]


@pytest.mark.soak
@pytest.mark.parametrize(("level", "secure"), [("example", False), ("client", False), ("client", True)])
def test_dp_noise_has_the_same_std_on_gpu_and_cpu(tmp_path, level, secure):
    pattern = Federated(clients=5, rounds=4, privacy=Privacy(level, 2.0, clip=0.5), secure=secure)
    gpu, cpu = (
        train(
            tmp_path / device, Flat("plain"), 2, pattern=pattern, steps=None, batch=16, device=device, cluster=cluster
        )
        for device, cluster in (("cuda", "local"), ("cpu", "inprocess"))
    )
    assert gpu["weight"].std().item() == pytest.approx(cpu["weight"].std().item(), rel=0.04)


@pytest.mark.soak
def test_site_commands_on_gpus_and_cpus_match_the_simulation(parties):
    parties.serve("--quorum", "3")
    for name, device in zip(SITES, ("cuda", "auto", "cpu"), strict=True):
        parties.start(name, "site", parties.site_file(name, device=device))
    simulated = parties.simulate()
    parties.finish()
    assert distance(final_parameters(parties.run), final_parameters(simulated.run_dir)) <= EQUAL


SITE_OPTIONS = [
    {"prox": 0.1, "compress": "topk:0.1", "compress_values": "int8"},
    {"compress": "sign", "combine": "median"},
    {"secure": True},
]


def federation(folder, options, device):
    """Return the model and the metrics after three rounds, between which a site restarts."""
    folder.mkdir()
    model = {"norm": "privacy" not in options, "dropout": 0.0}
    with Consortium(folder) as consortium:
        for name in NAMES:
            consortium.start_site(name, model, device=device, share_metrics=["loss"])
        server = consortium.serve(Federated(rounds=3, **options), Clinic(**model))
        consortium.train(1)
        consortium.start_site("north", model, device=device, share_metrics=["loss"])
        consortium.ask({"north": server.offer})
        trained = consortium.train(2)
        assert not consortium.warnings
        assert {next(site.trainer.model.parameters()).device.type for site in consortium.sites.values()} == {device}
        return trained, server.evaluate(consortium.ask, NAMES)


def compare_sites(folder):
    for k, options in enumerate(SITE_OPTIONS):
        gpu, cpu = (federation(Path(folder, f"{device}{k}"), options, device) for device in ("cuda", "cpu"))
        assert distance(gpu[0], cpu[0]) <= EQUAL, options
        assert gpu[1] == pytest.approx(cpu[1], rel=1e-7), options
    federation(Path(folder, "private"), {"privacy": Privacy("example")}, "cuda")


@pytest.mark.soak
def test_sites_on_a_gpu_equal_sites_on_cpus(tmp_path):
    code = f"from tests.gpus.test_sites_and_privacy import compare_sites; compare_sites({str(tmp_path)!r})"
    subprocess.run([sys.executable, "-c", code], check=True, timeout=280, cwd=Path(__file__).parents[2])
