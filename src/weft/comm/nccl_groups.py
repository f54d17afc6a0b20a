"""Torch's default process group on NCCL, for FSDP, DTensor and pipelines on GPUs.

Their collectives run asynchronously on torch's own streams, without passing through a link. They are only observed on
the host as they are issued, so that their bytes are added to the traffic of the link with the same ranks.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from datetime import timedelta
from functools import partial
from typing import Any
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed import distributed_c10d as c10d
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh

from weft.comm.link import Link
from weft.comm.process_group_backend import check_no_default_group

#: Called with the link and the size of the input before each collective. The collective is skipped and yields zeros if
#: this returns False.
Admit = Callable[[Link, int], bool]

#: The operators through which DTensor communicates, each with the bytes that one of n ranks sends in a ring per byte of
#: its input. The last argument of each operator is the group.
GATHER, SCATTER = "_c10d_functional::all_gather_into_tensor", "_c10d_functional::reduce_scatter_tensor"
SENT: dict[str, Callable[[int], float]] = {
    GATHER: lambda n: n - 1,
    SCATTER: lambda n: (n - 1) / n,
    "_c10d_functional::all_reduce": lambda n: 2 * (n - 1) / n,
    "_dtensor::shard_dim_alltoall": lambda n: (n - 1) / n,
}
_OWNER: list[Link] = []  # the link whose ranks form the current default group


def _options(link: Link) -> Any:
    """Return the options for an NCCL group. Its watchdog aborts the process, so Weft's timeout must expire first."""
    options = c10d.ProcessGroupNCCL.Options()  # type: ignore[attr-defined]
    options._timeout = timedelta(seconds=2 * link.deadline_s + 30)
    return options


def make_mesh(world: Link, device: torch.device, sizes: Mapping[str, int]) -> DeviceMesh:
    """Return a device mesh with the given axes over the default process group, which has the ranks of ``world``."""
    # Subgroups do not inherit the default group's timeout.
    options: Any = {axis: ("nccl", _options(world)) for axis in sizes} if world.transport == "nccl" else None
    return init_device_mesh(device.type, tuple(sizes.values()), mesh_dim_names=tuple(sizes), backend_override=options)


@contextmanager
def nccl_groups(world: Link, groups: Mapping[tuple[int, ...], Link], admit: Admit) -> Iterator[None]:
    """Create the default process group among the ranks of ``world`` for the duration of the block.

    Nested blocks with the same link reuse the group. ``groups`` holds the links of subgroups, keyed by global ranks.
    """
    if [world] == _OWNER:
        yield
        return
    check_no_default_group()
    # Without a device_id, communicators are created on first use, and each pair of pipeline ranks gets its own stream.
    timeout = _options(world)._timeout
    dist.init_process_group("nccl", store=world.new_store(), rank=world.rank, world_size=world.world, timeout=timeout)
    _OWNER.append(world)
    try:
        with _observing({**groups, tuple(range(world.world)): world}, admit):
            yield
    finally:
        _OWNER.clear()
        if isinstance(sys.exception(), GeneratorExit | None):
            dist.destroy_process_group()
        else:  # destroying would wait for collectives that may never finish
            c10d._abort_process_group()


@contextmanager
def _observing(links: Mapping[tuple[int, ...], Link], admit: Admit) -> Iterator[None]:
    def begin(group: Any, given: Tensor, name: str) -> bool:
        group = c10d._resolve_process_group(group) if isinstance(group, str) else group  # type: ignore[arg-type]
        if (link := links.get(tuple(dist.get_process_group_ranks(group)))) is None:
            return True  # a group that a script created
        if not admit(link, given.nbytes):
            return False
        link.traffic.bytes_sent += round(given.nbytes * SENT[name](link.world))
        link.traffic.messages += 1
        return True

    def functional(name: str, kernel: Any, keys: Any, given: Tensor, *args: Any) -> Any:
        if begin(args[-1], given, name):
            return kernel.call_boxed(keys, given, *args)
        return torch.zeros_like(torch._library.utils.lookup_op(name)(given.to("meta"), *args), device=given.device)

    def in_place(call: Any, name: str, output: Tensor, input: Tensor, *args: Any, **kwargs: Any) -> Any:
        if begin(kwargs.get("group"), input, name):
            return call(output, input, *args, **kwargs)
        output.zero_()
        return None

    with ExitStack() as stack:
        for name in SENT:
            library = stack.enter_context(torch.library._scoped_library(name.partition("::")[0], "IMPL"))
            library.impl(
                name, partial(functional, name, torch.library.get_kernel(name, "CUDA")), "CUDA", with_keyset=True
            )
        for call, name in (("all_gather_single", GATHER), ("reduce_scatter_single", SCATTER)):  # FSDP's
            stack.enter_context(patch.object(dist, call, partial(in_place, getattr(dist, call), name)))
        yield
