"""Parsing of the environment variables set by torchrun, srun, mpirun, Kubeflow Trainer and batch schedulers."""

from __future__ import annotations

import contextlib
import re
import socket
import time
import zlib
from collections.abc import Mapping, Sequence
from uuid import UUID

import psutil

from weft.clusters.network_interfaces import is_loopback
from weft.errors import ConfigError
from weft.machine.linux import start_time
from weft.utils.run_origin import Launch

MARK = "TORCHELASTIC_RUN_ID"  # set in every process that torchrun starts
WHO = "who started it"  # extra key in torchrun_variables(), whose value is srun, mpirun or PLAIN
NAMES = "host names"  # another extra key, which lists the host of each rank under srun
PER_POD = "workers per pod"  # another extra key, which holds PET_NPROC_PER_NODE if this process runs a whole pod
PLAIN = "the launcher"  # one that sets only RANK, WORLD_SIZE and MASTER_ADDR, as Kubernetes operators do
JOB_ID = "WEFT_JOB_ID"  # lets such a job recognize its own run after a restart
#: The names of the rank, world size, local rank and local world size variables of each MPI launcher.
MPI = (
    ("OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_SIZE", "OMPI_COMM_WORLD_LOCAL_RANK", "OMPI_COMM_WORLD_LOCAL_SIZE"),
    ("MV2_COMM_WORLD_RANK", "MV2_COMM_WORLD_SIZE", "MV2_COMM_WORLD_LOCAL_RANK", "MV2_COMM_WORLD_LOCAL_SIZE"),
    ("PMI_RANK", "PMI_SIZE", "MPI_LOCALRANKID", "MPI_LOCALNRANKS"),
)
FIRST_IMPLICIT_STEP = (
    2**32 - 16
)  # Slurm step IDs from here up are implicit steps, such as a batch script or salloc's shell
PORTS = range(20000, 32000)  # below the kernel's ephemeral port range
ALONE = "To train in each process independently, add --cluster local."


def torchrun_variables(environ: Mapping[str, str]) -> Mapping[str, str]:
    """Return the environment variables that torchrun sets, or their equivalents under another launcher.

    The result is empty if no launcher was used, or if another launcher asks for only one worker.

    Raises:
        ConfigError: If the environment does not have enough information to find the other processes.
    """
    if MARK in environ:
        return environ
    for rank, size, local_rank, local_size in MPI:  # check MPI first, because mpirun may run inside a Slurm job
        if local_size not in environ and environ.get(rank) == environ.get("SLURM_PROCID"):
            continue  # srun --mpi=pmi2 sets these too, but Slurm's own variables are more complete
        if rank in environ and size in environ:
            numbers = (_number(environ, name) for name in (rank, size, local_rank, local_size))
            return _of_mpi(environ, environ.get("PMIX_NAMESPACE") or ancestor_id(rank), *numbers)
    if "SLURM_PROCID" in environ and (of_srun := _of_srun(environ)):
        return of_srun
    if "RANK" in environ and environ.get("WORLD_SIZE", "1") != "1":
        return _of_plain(environ)
    if _number(environ, "PMIX_RANK"):
        raise ConfigError(
            f"PMIX_RANK={environ['PMIX_RANK']} indicates that a launcher started several processes, but the "
            f"environment does not say how many. Launch with torchrun, srun or mpirun. {ALONE}"
        )
    if "PET_NNODES" in environ and not ("RANK" in environ and "WORLD_SIZE" in environ):
        return _of_kubeflow(environ)
    return {}


def _of_kubeflow(environ: Mapping[str, str]) -> Mapping[str, str]:
    """Translate the PET_ variables, which are meant for a torchrun in each pod. This process takes its place."""
    least, _, most = environ["PET_NNODES"].partition(":")
    if not (least.isdecimal() and int(least) and most in ("", least)):
        raise ConfigError(
            f"PET_NNODES={environ['PET_NNODES']!r} must be one positive number, because a range needs torchrun's "
            f"rendezvous. Correct it, or launch with `torchrun -m weft run TASK`. {ALONE}"
        )
    per_pod = environ.get("PET_NPROC_PER_NODE", "1")
    if per_pod not in ("auto", "cpu", "gpu") and not (per_pod.isdecimal() and int(per_pod)):
        raise ConfigError(
            f"PET_NPROC_PER_NODE={per_pod!r} is invalid. Use a positive number, auto, cpu or gpu. {ALONE}"
        )
    pods = int(least)
    if pods == 1 and per_pod == "1":
        return {}
    rank = _number(environ, "PET_NODE_RANK", -1) if pods > 1 else 0
    address = environ.get("PET_MASTER_ADDR", "") if pods > 1 else "127.0.0.1"
    if not (address and 0 <= rank < pods):
        problem = f"PET_NODE_RANK is not a number below {pods}" if address else "PET_MASTER_ADDR is not set"
        raise ConfigError(
            f"PET_NNODES indicates that this is one of {pods} nodes, but {problem}. Correct the variables, or launch "
            f"with `torchrun -m weft run TASK` to use torchrun's rendezvous. {ALONE}"
        )
    plain = {
        "RANK": str(rank),
        "WORLD_SIZE": str(pods),
        "MASTER_ADDR": address,
        "MASTER_PORT": environ.get("PET_MASTER_PORT", "29500"),
        JOB_ID: _job_id(environ),
    }
    return {**_of_plain(plain), PER_POD: per_pod}


def _job_id(environ: Mapping[str, str]) -> str:
    """Return the identity that the user has given the job in its environment, or "" if there is none."""
    return environ.get(JOB_ID) or ("" if MARK in environ else environ.get("PET_RDZV_ID", ""))


def _of_plain(environ: Mapping[str, str]) -> Mapping[str, str]:
    """Complete RANK, WORLD_SIZE and MASTER_ADDR. Without LOCAL_WORLD_SIZE, each process counts as a host."""
    rank = _number(environ, "RANK", -1)
    size = _number(environ, "WORLD_SIZE")
    address = environ.get("MASTER_ADDR", "")
    if not (address and 0 <= rank < size):
        raise ConfigError(
            f"RANK and WORLD_SIZE indicate that this is process {environ['RANK']} of {environ['WORLD_SIZE']}, but "
            f"{'RANK must be a number below WORLD_SIZE' if address else 'MASTER_ADDR does not name the first host'}. "
            f"Correct the variables. {ALONE}"
        )
    local = size if is_loopback(address) else _number(environ, "LOCAL_WORLD_SIZE") or 1
    local = 1 if size % local else local
    environ = {"MASTER_PORT": "29500", **environ}
    job = environ.get(JOB_ID) or time.strftime("%Y%m%d-%H%M%S")
    return _variables(environ, PLAIN, job, rank, [local] * (size // local), rank // local, address)


def _of_mpi(
    environ: Mapping[str, str], job: str, rank: int, size: int, local_rank: int, local_size: int
) -> Mapping[str, str]:
    if size <= 1:
        return {}
    if local_size == size:
        return _variables(environ, "mpirun", job, rank, [size], 0, "127.0.0.1")
    if not local_size or size % local_size or rank % local_size != local_rank or "MASTER_ADDR" not in environ:
        raise ConfigError(
            f"An MPI launcher started process {rank} of {size}, but Weft cannot determine which hosts the other "
            "processes run on. Start the same number of consecutive ranks on each host and pass the first host's "
            f"address (mpirun --map-by ppr:N:node -x MASTER_ADDR=HOST), or launch with torchrun. {ALONE}"
        )
    hosts = [local_size] * (size // local_size)
    return _variables(environ, "mpirun", job, rank, hosts, rank // local_size, environ["MASTER_ADDR"])


def _of_srun(environ: Mapping[str, str]) -> Mapping[str, str]:
    """Translate srun's environment variables to torchrun's. Return an empty dict if there is only one process.

    SLURM_NTASKS is ignored in a batch script and in salloc's shell. There it gives the size of the allocation rather
    than the number of running processes.
    """
    rank = _number(environ, "SLURM_PROCID")
    node = _number(environ, "SLURM_NODEID")
    is_task = _number(environ, "SLURM_STEP_ID", FIRST_IMPLICIT_STEP) < FIRST_IMPLICIT_STEP or rank > 0
    size = _number(environ, "SLURM_STEP_NUM_TASKS", _number(environ, "SLURM_NTASKS", 1) if is_task else 1)
    if size <= 1 and not rank:
        return {}
    hosts = _tasks_per_host(environ.get("SLURM_STEP_TASKS_PER_NODE", ""))
    if sum(hosts) != size:  # the layout is unknown
        hosts = [size]
    local_rank = _number(environ, "SLURM_LOCALID", rank)
    if node >= len(hosts) or sum(hosts[:node]) + local_rank != rank:
        raise ConfigError(
            f"Weft needs consecutive ranks on each host, but srun placed rank {rank} on host {node} as local rank "
            f"{local_rank}. Launch with srun --distribution=block. {ALONE}"
        )
    job = f"{batch_job(environ)}.{environ.get('SLURM_STEP_ID', '0')}"
    names = environ.get("SLURM_STEP_NODELIST") or environ.get("SLURM_JOB_NODELIST", "")
    nodes = expand_nodes(names)
    address = "".join(nodes[:1]) if len(hosts) > 1 else "127.0.0.1"
    variables = _variables(environ, "srun", job, rank, hosts, node, environ.get("MASTER_ADDR", address))
    if len(nodes) != len(hosts):
        return variables
    return {**variables, NAMES: " ".join(name for name, count in zip(nodes, hosts) for _ in range(count))}


def _variables(
    environ: Mapping[str, str], who: str, job: str, rank: int, hosts: Sequence[int], host: int, address: str
) -> Mapping[str, str]:
    """Build torchrun's variables for a process that another launcher started.

    ``hosts`` lists the number of processes on each host, and ``host`` is the index of this one. Rank 0 listens on the
    master port, which is derived from the job ID unless MASTER_PORT is set.
    """
    described = {
        "RANK": rank,
        "WORLD_SIZE": sum(hosts),
        "LOCAL_RANK": rank - sum(hosts[:host]),
        "LOCAL_WORLD_SIZE": hosts[host],
        "GROUP_RANK": host,
        "MASTER_ADDR": address,
        "MASTER_PORT": environ.get("MASTER_PORT") or PORTS[zlib.crc32(job.encode()) % len(PORTS)],
        "TORCHELASTIC_RESTART_COUNT": 0,
        "TORCHELASTIC_USE_AGENT_STORE": False,
        MARK: job,
        WHO: who,
    }
    return {name: str(value) for name, value in described.items()}


def ancestor_id(variable: str) -> str:
    """Return a unique ID of the ancestor process that put ``variable`` in this process's environment."""
    for process in psutil.Process().parents():  # skip wrapper scripts, which inherit the variable
        with contextlib.suppress(psutil.Error):  # another user's process cannot be our wrapper script
            if variable in process.environ():
                continue
        if started := start_time(process.pid):
            return f"{socket.gethostname()}-{process.pid}-{started}"
    return ""


def expand_nodes(names: str) -> list[str]:
    """Expand a Slurm node list, such as "n[07-08,12],big" to n07, n08, n12 and big."""
    nodes = []
    for name in re.findall(r"(?:[^,\[]|\[[^\]]*\])+", names):
        match = re.search(r"\[([\d,-]+)\]", name)
        if match is None:
            nodes.append(name)
            continue
        for first, last in re.findall(r"(\d+)(?:-(\d+))?", match[1]):
            for number in range(int(first), int(last or first) + 1):
                nodes += expand_nodes(name.replace(match[0], str(number).zfill(len(first)), 1))
    return nodes


def _tasks_per_host(text: str) -> list[int]:
    """Expand Slurm's tasks-per-node notation, such as "2(x3),1" to [2, 2, 2, 1]."""
    groups = re.findall(r"(\d+)(?:\(x(\d+)\))?", text)
    return [int(tasks) for tasks, times in groups for _ in range(int(times or 1))]


def batch_job(environ: Mapping[str, str]) -> str:
    """Return the Slurm job ID, or "" outside Slurm. An array task's ID includes its index in the array."""
    if array := environ.get("SLURM_ARRAY_JOB_ID"):
        return f"{array}_{environ.get('SLURM_ARRAY_TASK_ID', '')}"
    return environ.get("SLURM_JOB_ID", "")


def shared_ids(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the IDs that all processes of one job have in common, by name.

    Hosts may join torchrun from separate Slurm jobs, so a Slurm ID counts only if srun has started the processes.
    """
    variables = torchrun_variables(environ)
    ids = {JOB_ID: _job_id(environ), "Slurm job": batch_job(environ) if variables.get(WHO) == "srun" else ""}
    return {name: value for name, value in ids.items() if value}


def launched_by(environ: Mapping[str, str], agents: Sequence[str], number: int) -> Launch:
    """Return a ``Launch`` that identifies the torchrun or Slurm job in which a run was started.

    Args:
        agents: IDs of torchrun's agent processes.
        number: Position of the run among those that this program has started, counting from 1.
    """
    run_id = environ.get(MARK, "none")
    return Launch(
        agents=tuple(sorted(agents)),
        rendezvous=_job_id(environ) if run_id == "none" or _is_random(run_id) else run_id,
        job_id=environ.get(JOB_ID, ""),
        batch_job=batch_job(environ),
        requeued=_number(environ, "SLURM_RESTART_COUNT"),
        number=number,
    )


def _is_random(run_id: str) -> bool:
    """Return True if ``run_id`` looks like the random ID that torchrun generates by default."""
    try:
        return UUID(run_id).version == 4
    except ValueError:
        return False


def _number(environ: Mapping[str, str], name: str, otherwise: int = 0) -> int:
    text = environ.get(name, "")
    return int(text) if text.isdecimal() else otherwise
