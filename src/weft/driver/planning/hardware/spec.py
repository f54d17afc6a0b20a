"""The hardware that ``--hardware`` and ``--network`` describe."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import NamedTuple

from weft.clusters.network_rates import bits_per_s, parse_rate
from weft.cost import nccl_link
from weft.engine.machines import Machines, WorkerResources
from weft.errors import ConfigError, UnknownName
from weft.job.validation import MAX_PROCESSES
from weft.machine.gpu_table import GPUS, PCIE_4, USABLE_MEMORY, Gpu
from weft.utils.formatting import format_rate
from weft.utils.name_lists import counted

DEFAULT_NETWORK = "100gbit"
FORM = re.compile(r"(?:(?:(?P<hosts>\d{1,9})x)?(?P<gpus>\d{1,9})x)?(?P<name>[a-z][\w-]{0,39})", re.I | re.ASCII)
#: The properties that may follow the name, each with its units and an example.
PROPERTIES = {
    "memory": ({"gb": 1.0, "mb": 1e-3, "gib": 2**30 / 1e9, "mib": 2**20 / 1e9}, "24GB"),
    "tflops": ({"": 1.0}, "165"),
    "bandwidth": ({"gb/s": 1.0, "tb/s": 1e3}, "1008GB/s"),
    "link": ({"gb/s": 1.0}, "31GB/s"),
}
#: The names in the table, by their lowercase spellings and by those of cloud providers.
NAMES = {name.lower(): name for name in GPUS} | {"a100-80gb": "A100", "h100-80gb": "H100", "h100-sxm": "H100"}
#: A GPU that is not in the table has the proportions of this one.
TEMPLATE = GPUS["A100"]._replace(link_gb_s=PCIE_4)


class Hardware(NamedTuple):
    """Identical hosts. ``network`` is the rate of each one's network interfaces together, in bytes per second."""

    hosts: int
    per_host: int
    name: str
    gpu: Gpu
    network: float

    @property
    def gpus(self) -> int:
        return self.hosts * self.per_host

    @property
    def room(self) -> int:
        """The bytes that a worker may use for its tensors."""
        return max(1, round(USABLE_MEMORY * 1e9 * self.gpu.memory_gb))

    @property
    def size(self) -> str:
        """The value of ``--hardware``, without any properties."""
        return f"{self.hosts}x{self.per_host}x{self.name}".removeprefix("1x")

    def describe(self) -> str:
        gpus = f"{self.per_host} x {self.name}"
        if self.hosts == 1:
            return gpus
        return f"{counted(self.hosts, 'host')} with {gpus} and {format_rate(self.network)} each"

    def machines(self) -> Machines:
        """Return what a preflight and a measurement of the links would find on this hardware."""
        gpu_link = nccl_link(1e9 * self.gpu.link_gb_s)
        network = nccl_link(self.network, between_hosts=True)
        if self.per_host > 1:  # a ring of all workers also uses the links within each host
            network = network._replace(bytes_per_s=min(network.bytes_per_s, gpu_link.bytes_per_s))
        return Machines(
            device="cuda",
            gpus=self.per_host,
            cores=self.per_host,
            workers=[WorkerResources(rank % self.per_host, gpu_bytes=self.room) for rank in range(self.gpus)],
            hosts=[range(first, first + self.per_host) for first in range(0, self.gpus, self.per_host)],
            between_hosts=self.hosts > 1,
            link=network if self.hosts > 1 else gpu_link,
            gpu_link=gpu_link,
        )


def parse_hardware(text: str, network: str | None) -> Hardware:
    """Parse a value such as "2x8xH100" or "4xRTX4090:memory=24GB:tflops=165". Raise ConfigError if it is invalid."""
    size, *assignments = re.sub(r"\s", "", str(text)).split(":")
    match = FORM.fullmatch(size)
    if match is None or re.match(r"x\d*x|x[A-Z]\d", match["name"]):
        raise ConfigError(
            f"hardware={str(text)[:80]!r} is invalid. Write GPUSxNAME for one host, such as 8xH100, or "
            "HOSTSxGPUSxNAME, such as 2x8xH100."
        )
    hosts, per_host = int(match["hosts"] or 1), int(match["gpus"] or 1)
    if not 1 <= hosts * per_host <= MAX_PROCESSES:
        raise ConfigError(f"hardware={size!r} has {hosts * per_host:,} GPUs. Use 1 to {MAX_PROCESSES:,}.")
    name = NAMES.get(match["name"].lower(), match["name"])
    rate = bits_per_s(parse_rate(DEFAULT_NETWORK if network is None else str(network))) / 8
    return Hardware(hosts, per_host, name, describe_gpu(name, parse_properties(assignments)), rate)


def parse_properties(assignments: Sequence[str]) -> dict[str, float]:
    values: dict[str, float] = {}
    for assignment in assignments:
        key, _, text = assignment.partition("=")
        if key not in PROPERTIES:
            raise UnknownName.of("GPU property", key[:80], PROPERTIES)
        units, example = PROPERTIES[key]
        match = re.fullmatch(r"(\d{1,9}(?:\.\d{1,9})?)(.*)", text.lower(), re.ASCII)
        if key in values or match is None or match[2] not in units or not float(match[1]):
            raise ConfigError(
                f"The GPU property {assignment[:80]!r} is invalid. Give it once, as a positive value such as "
                f"{key}={example}."
            )
        values[key] = float(match[1]) * units[match[2]]
    return values


def describe_gpu(name: str, given: dict[str, float]) -> Gpu:
    """Return the GPU ``name`` with the ``given`` properties. Its speed in all precisions scales with ``tflops``."""
    if name not in GPUS and not {"memory", "tflops"} <= given.keys():
        hint = f"For another GPU, give its memory and its 16-bit TFLOP/s, as in {name}:memory=24GB:tflops=165."
        raise UnknownName.of("GPU", name, GPUS, hint)
    gpu = GPUS.get(name, TEMPLATE)
    factor = 1e12 * given["tflops"] / gpu.peak_flops("float16") if "tflops" in given else 1.0
    float32, tf32, float16, bfloat16 = (factor * tflops for tflops in gpu.tflops)
    return gpu._replace(
        memory_gb=given.get("memory", gpu.memory_gb),
        tflops=(float32, tf32, float16, bfloat16),
        bandwidth_gb_s=given.get("bandwidth", gpu.bandwidth_gb_s * (1.0 if name in GPUS else factor)),
        link_gb_s=given.get("link", gpu.link_gb_s),
    )
