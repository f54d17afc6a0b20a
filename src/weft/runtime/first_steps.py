"""Runs a few training steps on temporary workers, for benchmarks and for the equivalence check."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator, Mapping

import torch

from weft.clusters.base import ProcessHandle, resolve
from weft.comm.fault_injection import Fault, FaultyLink
from weft.comm.link import WORLD, Link
from weft.config import Config
from weft.engine.context import Context, SafePoint
from weft.engine.facts import Facts
from weft.engine.model.devices import worker_device
from weft.engine.model.grouped_products import autocasting_grouped_products
from weft.engine.pattern import CommGroup
from weft.engine.step.exchange import Exchange
from weft.engine.training.replica import Replica
from weft.engine.update import Update
from weft.job.task_defaults import task_for
from weft.patterns import registry
from weft.resilience.task_faults import inject_task_faults
from weft.task import Task


def groups_of_rank(config: Config, facts: Facts, rank: int) -> list[CommGroup]:
    """Return the communication groups that contain ``rank``."""
    pattern = registry.pattern_of(config)
    return [group for group in pattern.groups(facts, config.workers) if rank in group.members]


@contextlib.contextmanager
def open_links(handle: ProcessHandle, config: Config, names: Iterable[str]) -> Iterator[dict[str, Link]]:
    """Open this process's links to the named groups, and close them on exit.

    Simulated network faults from ``config.faults`` are applied to the links, unless they are tied to a specific step.
    """
    lasting = permanent_faults(config)
    with contextlib.ExitStack() as at_end:
        links: dict[str, Link] = {name: at_end.enter_context(contextlib.closing(handle.link(name))) for name in names}
        if lasting:
            rank = handle.spec.member
            links = {name: FaultyLink(link, lasting, step=lambda: 0, rank=rank) for name, link in links.items()}
        yield links


@contextlib.contextmanager
def first_steps(
    handle: ProcessHandle,
    links: Mapping[str, Link],
    config: Config,
    facts: Facts,
    total_steps: int,
    watch: Callable[[Replica, Exchange, Update], None] | None = None,
    adapt: Callable[[Task], Task] = lambda task: task,
) -> Iterator[Iterator[SafePoint]]:
    """Set up this process for training, and yield an iterator that advances the training by one update at a time.

    Injected faults apply only if they last for the whole run, such as a slow network or a slow worker.

    Args:
        links: This process's links, by group name.
        total_steps: The length of the run, on which the learning rate schedule depends.
        watch: Called in each step with the exchanged gradients, before the optimizer step.
    """
    torch.set_num_threads(config.threads)
    pattern = registry.pattern_of(config)
    rank = handle.spec.member
    role = next(r for r in pattern.roles(config.workers) if r.name == handle.spec.role)
    task = adapt(task_for(config))
    inject_task_faults(task, [fault for fault in permanent_faults(config) if fault.rank == rank], step=lambda: 0)
    device = worker_device(facts.machines, rank)
    links[WORLD].check_nccl()
    context = Context(
        task=task,
        pattern=pattern,
        config=config,
        facts=facts,
        rank=rank,
        world=config.workers,
        total_steps=total_steps,
        device=device,
        link=links[WORLD],
        groups={name: link for name, link in links.items() if name != WORLD},
        stop_requested=lambda: False,
        watch=watch,
    )
    with (
        autocasting_grouped_products(facts.model.casts_grouped_products),
        contextlib.closing(resolve(role.entry)(context)) as points,
    ):
        yield points


def permanent_faults(config: Config) -> list[Fault]:
    return [fault for f in config.faults if (fault := Fault.from_dict(f)).step is None]
