"""Kubeflow Trainer's variables and the example Job, with processes in place of pods."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest
from tests.support.machines.torchrun import wait_for
from tests.support.models import held_task

from weft.clusters import pick_cluster, torchrun_env
from weft.clusters.launchers import MARK, launched_by, torchrun_variables
from weft.errors import ConfigError

POD = {"PET_NNODES": "2", "PET_NPROC_PER_NODE": "2", "PET_NODE_RANK": "1", "PET_MASTER_ADDR": "train-node-0-0.train"}


@pytest.fixture
def cluster_in_pod(monkeypatch):
    def pick(**variables):
        for name, value in (POD | variables).items():
            monkeypatch.setenv(name, value)
        return pick_cluster("auto")

    return pick


@pytest.mark.parametrize(
    ("pods", "per_pod", "gpus", "workers"),
    [("2", "5", 4, 10), ("2:2", "gpu", 4, 8), ("2", "cpu", 4, 6), ("2", "auto", 0, 6), ("1", "auto", 4, 4)],
)
def test_number_of_workers(cluster_in_pod, monkeypatch, pods, per_pod, gpus, workers):
    monkeypatch.setattr(torchrun_env, "count_gpus", lambda: gpus)
    monkeypatch.setattr(torchrun_env, "usable_cores", lambda: 3.5)
    cluster = cluster_in_pod(PET_NNODES=pods, PET_NPROC_PER_NODE=per_pod)
    assert cluster.world(None) == workers
    assert cluster.world(2) == 2


@pytest.mark.multiprocess
def test_one_worker_per_gpu_needs_a_gpu(cluster_in_pod):
    with pytest.raises(ConfigError, match="finds no GPU"):
        cluster_in_pod(PET_NPROC_PER_NODE="gpu", CUDA_VISIBLE_DEVICES="").world(None)


@pytest.mark.parametrize(
    ("name", "value"),
    [("PET_NNODES", "1:4"), ("PET_NPROC_PER_NODE", "0"), ("PET_NODE_RANK", "2"), ("PET_MASTER_ADDR", "")],
)
def test_unusable_variable_is_named(name, value):
    with pytest.raises(ConfigError, match=name):
        torchrun_variables(POD | {name: value})


def test_launcher_inside_a_pod_takes_precedence(cluster_in_pod):
    plain = {"RANK": "3", "WORLD_SIZE": "6", "MASTER_ADDR": "127.0.0.1"}
    assert cluster_in_pod(**plain).world(None) == 6
    torchrun = {MARK: "job", "LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "3", "TORCHELASTIC_RESTART_COUNT": "0"}
    assert cluster_in_pod(**plain, **torchrun, MASTER_PORT="29500").world(None) == 6


def test_rendezvous_id_identifies_the_job(cluster_in_pod):
    assert cluster_in_pod(PET_RDZV_ID="job-7").place.job == "job-7"
    assert launched_by(os.environ, [], 1).rendezvous == "job-7"


def test_pod_waits_for_the_name_of_the_first(cluster_in_pod, monkeypatch, capsys):
    lookup = Mock(side_effect=[socket.gaierror(), socket.gaierror(), []])
    monkeypatch.setattr(socket, "getaddrinfo", lookup)
    monkeypatch.setattr(torchrun_env, "time", Mock(monotonic=lambda: 0))
    assert cluster_in_pod().place.address({"GLOO_SOCKET_IFNAME": "lo"}) == "127.0.0.1"
    assert lookup.call_count == 3
    assert capsys.readouterr().err.count("PET_MASTER_ADDR") == 1


@pytest.mark.multiprocess
@pytest.mark.warm
@pytest.mark.parametrize(("count", "preempted"), [(1, 0), (2, 0), (2, 1)])
def test_preempted_pods_exit_as_the_job_expects_and_continue(tmp_path, request, count, preempted):
    yaml = pytest.importorskip("yaml")
    *_, job = yaml.safe_load_all((Path(__file__).parents[2] / "examples/kubernetes/job.yaml").read_text())
    ignored = job["spec"]["podFailurePolicy"]["rules"][1]["onExitCodes"]["values"]
    command = [sys.executable, "-m", "weft", "run", *held_task.write(tmp_path), "--run-dir", str(tmp_path / "run")]
    env = os.environ | POD | {"PET_NNODES": str(count), "PET_MASTER_ADDR": "127.0.0.1", "WEFT_JOB_ID": "count-1"}
    with socket.create_server(("127.0.0.1", 0)) as server:
        env["PET_MASTER_PORT"] = str(server.getsockname()[1])

    def start(rank):
        pod = subprocess.Popen(command, cwd=tmp_path, env=env | {"PET_NODE_RANK": str(rank)})
        request.addfinalizer(pod.kill)
        return pod

    pods = [start(rank) for rank in range(count)]
    wait_for((tmp_path / "is_held").exists)
    pods[preempted].terminate()
    assert {pod.wait(120) for pod in pods} == set(ignored)

    (tmp_path / "hold").unlink()
    pods = [start(rank) for rank in range(count)]
    assert {pod.wait(120) for pod in pods} == {0}
    held_task.assert_continued(tmp_path, tmp_path / "run", workers=2 * count)
