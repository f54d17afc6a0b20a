"""Detection of a process's rank and address from torchrun, srun, mpirun and the kernel."""

from __future__ import annotations

import socket

import pytest

from weft.clusters import launchers, network_interfaces
from weft.clusters.launchers import expand_nodes, launched_by, torchrun_variables
from weft.clusters.network_interfaces import matching, outward_address
from weft.clusters.torchrun import TorchrunEnv
from weft.errors import ConfigError

TASK = {
    "SLURM_JOB_ID": "17",
    "SLURM_STEP_ID": "3",
    "SLURM_STEP_NODELIST": "node[07-09,12],big1",
    "SLURM_STEP_TASKS_PER_NODE": "2(x2),1",
    "SLURM_STEP_NUM_TASKS": "5",
    "SLURM_NTASKS": "8",
    "SLURM_PROCID": "3",
    "SLURM_LOCALID": "1",
    "SLURM_NODEID": "1",
}


def test_srun_variables_give_rank_and_rendezvous() -> None:
    place = TorchrunEnv.read(torchrun_variables(TASK))
    assert (place.rank, place.world, place.local_rank, place.local_world, place.group) == (3, 5, 1, 2, 1)
    assert (place.master_addr, place.job, place.agent_store) == ("node07", "17.3", False)
    assert TorchrunEnv.read(torchrun_variables(TASK | {"PMI_RANK": "3", "PMI_SIZE": "5", "PMIX_RANK": "3"})) == place
    other = TorchrunEnv.read(torchrun_variables(TASK | {"SLURM_STEP_ID": "4"}))
    assert other.master_port != place.master_port, "two steps of a job may run beside each other"
    assert TorchrunEnv.read(torchrun_variables(TASK | {"MASTER_PORT": "1234"})).master_port == 1234


@pytest.mark.parametrize(
    "variables",
    [
        {},
        {"SLURM_JOB_ID": "1", "SLURM_NTASKS": "2", "SLURM_PROCID": "0", "SLURM_LOCALID": "0"},  # a batch script
        {"SLURM_JOB_ID": "1", "SLURM_NTASKS": "2"},  # salloc
        {"SLURM_NTASKS": "2", "SLURM_PROCID": "0", "SLURM_STEP_ID": "4294967290", "SLURM_STEP_NUM_TASKS": "1"},
        {"SLURM_NTASKS": "2", "SLURM_PROCID": "0", "SLURM_STEP_ID": "4294967291"},
        {"SLURM_STEP_ID": "0", "SLURM_NTASKS": "1", "SLURM_PROCID": "0"},  # srun -n 1
        {"OMPI_COMM_WORLD_RANK": "0", "OMPI_COMM_WORLD_SIZE": "1"} | TASK,  # mpirun -n 1 within a step
        {"PMI_RANK": "0", "PMI_SIZE": "1"},
        {"PMIX_RANK": "0"},
        {"RANK": "0", "WORLD_SIZE": "1"},
    ],
)
def test_single_process_is_not_treated_as_distributed(variables: dict[str, str]) -> None:
    assert not torchrun_variables(variables)


def test_torchrun_variables_take_precedence_over_srun() -> None:
    variables = TASK | {launchers.MARK: "job", "RANK": "0"}
    assert torchrun_variables(variables) == variables


@pytest.mark.parametrize(
    ("variables", "words"),
    [
        (TASK | {"SLURM_PROCID": "1", "SLURM_LOCALID": "0"}, "--distribution=block"),
        ({"PMI_RANK": "1", "PMI_SIZE": "4"}, "process 1 of 4, .* MASTER_ADDR=HOST"),
        ({"RANK": "1", "WORLD_SIZE": "4"}, "MASTER_ADDR does not name the first host"),
        ({"RANK": "4", "WORLD_SIZE": "4", "MASTER_ADDR": "a"}, "RANK must be a number below WORLD_SIZE"),
        ({"PMIX_RANK": "1"}, "does not say how many. Launch with torchrun"),
    ],
)
def test_incomplete_launcher_environment_is_rejected(variables: dict[str, str], words: str) -> None:
    with pytest.raises(ConfigError, match=words) as caught:
        torchrun_variables(variables)
    assert "--cluster local" in str(caught.value)


@pytest.mark.parametrize(
    ("variables", "expected"),
    [
        ({}, (0, 1, 3, 29500)),
        ({"LOCAL_WORLD_SIZE": "2", "MASTER_PORT": "1234"}, (1, 2, 1, 1234)),
        ({"MASTER_ADDR": "127.0.0.1"}, (3, 4, 0, 29500)),
    ],
)
def test_plain_variables_are_completed(variables, expected) -> None:
    plain = {"RANK": "3", "WORLD_SIZE": "4", "MASTER_ADDR": "192.0.2.1", "WEFT_JOB_ID": "job"}
    place = TorchrunEnv.read(torchrun_variables(plain | variables))
    assert (place.local_rank, place.local_world, place.group, place.master_port) == expected
    assert place.job == launched_by(plain, [], 1).rendezvous == "job"


def test_processes_of_mpirun_on_several_hosts_need_an_address() -> None:
    names = ("OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_SIZE", "OMPI_COMM_WORLD_LOCAL_RANK", "OMPI_COMM_WORLD_LOCAL_SIZE")
    variables = dict(zip(names, ("5", "6", "1", "2"), strict=True)) | {"PMIX_NAMESPACE": "prterun-a-1@1"}
    place = TorchrunEnv.read(torchrun_variables(variables | {"MASTER_ADDR": "first"}))
    assert (place.rank, place.local_rank, place.group, place.master_addr) == (5, 1, 2, "first")
    with pytest.raises(ConfigError, match="MASTER_ADDR"):
        torchrun_variables(variables)


@pytest.mark.parametrize(
    ("names", "nodes"),
    [("a", "a"), ("a,b", "a b"), ("n[3,9-10]x,b", "n3x n9x n10x b"), ("r[1-2]n[09-10]", "r1n09 r1n10 r2n09 r2n10")],
)
def test_slurm_node_lists(names: str, nodes: str) -> None:
    assert expand_nodes(names) == nodes.split()


def test_hosts_are_told_apart_where_each_process_has_local_rank_0() -> None:
    """torchrun --virtual-local-rank, which shows each process one GPU."""
    own = {"WORLD_SIZE": "4", "LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "2", "MASTER_ADDR": "a", "MASTER_PORT": "29500"}
    own |= {"TORCHELASTIC_RESTART_COUNT": "0", launchers.MARK: "job"}
    groups = [TorchrunEnv.read(own | {"RANK": str(r), "GROUP_RANK": str(r // 2)}).group for r in range(4)]
    assert groups == [0, 0, 1, 1]


def test_launch_identity_uses_only_ids_that_survive_a_restart() -> None:
    array = {"SLURM_JOB_ID": "19", "SLURM_ARRAY_JOB_ID": "17", "SLURM_ARRAY_TASK_ID": "2", "SLURM_RESTART_COUNT": "1"}
    found = launched_by(array | {launchers.MARK: "c3b0ad51-0c3b-4f0e-9d7e-0f6f6f0b7a55"}, ["agent"], 1)
    assert (found.batch_job, found.requeued, found.rendezvous) == ("17_2", 1, "")
    assert launched_by({launchers.MARK: "job-7"}, [], 1).rendezvous == "job-7"
    assert launched_by({launchers.MARK: "none"}, [], 1).rendezvous == ""
    uid = "c3b0ad51-0c3b-4f0e-9d7e-0f6f6f0b7a55"  # as of a Kubernetes Job
    assert launched_by({launchers.JOB_ID: uid}, [], 1).rendezvous == uid
    both = launched_by({launchers.JOB_ID: "mine", launchers.MARK: "456"}, [], 1)
    assert (both.rendezvous, both.job_id) == ("456", "mine")


def test_a_slurm_id_separates_jobs_only_under_srun() -> None:
    slurm = {"SLURM_JOB_ID": "17", "SLURM_STEP_ID": "0", "SLURM_PROCID": "1", "SLURM_STEP_NUM_TASKS": "2"}
    assert launchers.shared_ids(slurm) == {"Slurm job": "17"}
    assert launchers.shared_ids(slurm | {launchers.MARK: "456", launchers.JOB_ID: "mine"}) == {"WEFT_JOB_ID": "mine"}


# -- the address under which others reach this host

NAMES = ["eth0", "docker0", "ib0", "ib1", "lo"]


@pytest.mark.parametrize(
    ("wanted", "found"),
    [
        ("ib0", ["ib0"]),
        ("ib1,eth0", ["ib1", "eth0"]),
        ("missing,eth0", ["eth0"]),
        ("ib", ["ib0", "ib1"]),
        ("=ib", []),
        ("=ib1,eth0", ["ib1", "eth0"]),
        ("^docker,lo", ["eth0", "ib0", "ib1"]),
        ("^=ib0", ["eth0", "docker0", "ib1"]),
        ("missing", []),
    ],
)
def test_interfaces_are_named_as_gloo_and_nccl_read_them(wanted: str, found: list[str]) -> None:
    assert matching(wanted, NAMES) == found


def test_hostname_that_resolves_to_loopback_is_not_advertised(monkeypatch: pytest.MonkeyPatch) -> None:
    """Debian gives a host's own name the address 127.0.1.1."""
    monkeypatch.setattr(
        network_interfaces, "addresses", lambda: {"docker0": "172.17.0.1", "eth0": "10.0.0.5", "lo": "127.0.0.1"}
    )
    monkeypatch.setattr(network_interfaces, "default_routes", lambda: ["eth0"])
    known = [(socket.AF_INET, socket.SOCK_DGRAM, 17, "", ("127.0.1.1", 29500))]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: known)
    place = TorchrunEnv.read(
        torchrun_variables(TASK | {"SLURM_PROCID": "0", "SLURM_LOCALID": "0", "SLURM_NODEID": "0"})
    )
    assert place.address({}) == "10.0.0.5"
    monkeypatch.setattr(network_interfaces, "default_routes", list)
    with pytest.raises(ConfigError, match=r"GLOO_SOCKET_IFNAME \(docker0, eth0\)"):
        outward_address()
