"""Measures link speeds and compression codecs, to resolve "auto" settings and for `weft probe`.

The results are saved in the run's config (``Measurements``). A run that resumes with the same worker count and
transport reuses them, because new measurements could change the codec or the order of summation.
"""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import msgspec

from weft.clusters.base import LinkSpec, Session, hosts_of
from weft.clusters.temporary_workers import call_all
from weft.codecs.selection import Choice, ExchangeOption, LinkRow, Probe, choose
from weft.codecs.spec import AUTO, NONE, is_compressed, parse
from weft.comm.link_benchmark import HEAP_BYTES
from weft.config import Config, Measurements
from weft.cost import HIERARCHICAL, SAME_MEMORY, LinkSpeed, background_transport
from weft.driver.planning.facts import learn_facts
from weft.driver.planning.placement import place_processes
from weft.driver.planning.transport import pick_transport
from weft.errors import ConfigError
from weft.patterns import registry
from weft.patterns.base import Pattern
from weft.patterns.facts import Facts
from weft.report.exporters import Observer

ALL_PAIRS = 8  # with more workers than this, or in shared memory, only ring neighbors are measured


class MeasureRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The settings sent to the temporary workers that measure links and codecs.

    Attributes:
        codecs: The codecs to time.
        pairs: The pairs of ranks whose connections are measured separately.
        hosts: The number of workers on each host, if the link is hierarchical.
    """

    config: Config
    facts: Facts
    transport: str
    codecs: list[str]
    pairs: list[tuple[int, int]] = []
    hosts: list[int] = []
    thorough: bool = False


@dataclass
class MeasureResults:
    """The link speeds (``links``) and codec timings (``ways``) that the temporary workers have measured."""

    links: list[LinkRow]  # the last row is for all workers communicating at once
    ways: list[ExchangeOption]

    def among(self, pairs: Sequence[tuple[int, ...]]) -> LinkSpeed:
        """Return the highest latency and the lowest bandwidth measured for the given pairs of ranks.

        If none of these pairs was measured, return the speed measured with all workers communicating at once.
        """
        rows = [row for row in self.links[:-1] if tuple(row.members) in pairs] or self.links[-1:]
        return LinkSpeed(max(row.latency_s for row in rows), min(row.bytes_per_s for row in rows))


def pair_name(pair: tuple[int, int]) -> str:
    return f"{pair[0]}-{pair[1]}"


def pairs_of(world: int, transport: str) -> list[tuple[int, int]]:
    if world <= 3 or (world <= ALL_PAIRS and transport not in SAME_MEMORY):
        return list(itertools.combinations(range(world), 2))
    return sorted([(k, k + 1) for k in range(world - 1)] + [(0, world - 1)])


def measure(
    order: MeasureRequest,
    link: LinkSpec,
    session: Session,
    observer: Observer,
    say: Callable[[str], None],
    of_pairs: str = "",
) -> MeasureResults:
    """Run the measurements in temporary workers, and return the results.

    Args:
        order: What to measure.
        link: The link that connects all workers.
        say: A callback for progress messages.
        of_pairs: The transport for measuring individual pairs of ranks. Defaults to that of ``link``.
    """
    found = MeasureResults([], [])

    def hear(said: dict[str, Any]) -> None:
        if "doing" in said:
            say(said["doing"])
        if "link" in said:
            found.links.append(msgspec.convert(said["link"], LinkRow))
        if "ways" in said:
            found.ways += msgspec.convert(said["ways"], list[ExchangeOption])

    whole = dataclasses.replace(link, nbytes=HEAP_BYTES, port=0)
    pairs = [
        dataclasses.replace(
            whole,
            transport=of_pairs or link.transport,
            world=2,
            group=pair_name(pair),
            members=pair,
            hosts=hosts_of(pair, link.hosts),
        )
        for pair in order.pairs
    ]
    call_all(session, observer, "weft.runtime.benchmark:measure", msgspec.to_builtins(order), [whole, *pairs], hear)
    return found


@dataclass(frozen=True)
class Resolved:
    """A run's config, facts and pattern after its "auto" settings were resolved.

    ``choice`` describes the chosen compression codec for the plan, and is empty if none had to be chosen. ``news``
    holds any new measurements, to be written to the event log.
    """

    config: Config
    facts: Facts
    pattern: Pattern
    speed: LinkSpeed | None
    choice: str = ""
    news: dict[str, Any] | None = None
    is_new: bool = False  # the pipeline schedule was chosen now rather than restored
    tried_s: float = 0.0  # step time measured in a trial, or 0 if there was none


def resolve(
    config: Config, facts: Facts, pattern: Pattern, link: LinkSpec, session: Session, observer: Observer
) -> Resolved:
    """Resolve the "auto" settings that need measurements, reusing saved measurements where they still apply.

    A resumed run keeps its compression codec, because the saved error feedback and momentum are specific to that codec.
    It also keeps its pipeline schedule and split points unless the layout has changed, because they determine the order
    of summation.
    """
    known = config.measured
    asked = config.pattern_options.get("compress") == AUTO or (known is not None and known.compress != "")
    between = len(link.hosts) > 1 and config.collective == AUTO  # the algorithm depends on the speed between hosts
    settled = known.pipeline if known is not None else None
    if settled is not None and settled.of != pattern.placement.key(facts, config.workers):
        settled = None  # it was chosen for a different layout
    here = known if known is not None and (known.world, known.transport) == (link.world, link.transport) else None
    if here is not None and settled is not None:
        return _apply_measured(config, facts, link, here, "as recorded")
    if settled is not None and pattern.recovery.extra_state(config.workers):
        # Keep the pipeline even if the transport changed, because its saved state depends on the split points.
        return _apply_measured(
            config, facts, link, Measurements(world=link.world, transport=link.transport, pipeline=settled)
        )
    neighbours = pattern.placement.links_to_measure(facts, config)
    if here is not None and not neighbours:
        here = msgspec.structs.replace(here, pipeline=None, neighbours={})  # the neighbors were those of another layout
        return _apply_measured(config, facts, link, here, "as recorded")
    # within one host, the default estimate is good enough
    predicts = pattern.capabilities.splits_model and facts.between_hosts
    speed_matters = between or predicts or (known is not None and known.bytes_per_s > 0)
    kept = known.compress if known is not None and known.compress != NONE else ""
    why_kept = "chosen when the run started, and kept together with its state" if kept else ""
    fresh = Measurements(world=link.world, transport=link.transport)
    if not neighbours and (link.world == 1 or link.transport in SAME_MEMORY or not (asked or speed_matters)):
        alone = "a single worker does not communicate" if link.world == 1 else "compression does not help on one host"
        if asked:
            fresh = msgspec.structs.replace(fresh, compress=kept or NONE, why=why_kept or alone)
        return _apply_measured(config, facts, link, fresh if asked else None)
    candidates, left_out = candidates_of(pattern, facts) if asked else ([], [])
    leaders = [ranks[0] for ranks in link.hosts] if link.transport == HIERARCHICAL else []
    among_leaders = list(itertools.pairwise(leaders))
    stands_for = representative_pairs(neighbours, session.hosts)
    aside = background_transport(link.transport, config.link)
    order = MeasureRequest(
        config=with_compress(config, kept or NONE) if asked or kept else config,
        facts=facts,
        transport=link.transport,
        codecs=[NONE, *candidates] if asked and not kept else [],
        pairs=sorted({*among_leaders, *(stands_for.values() if link.world > 2 or aside != link.transport else ())}),
        hosts=[len(ranks) for ranks in link.hosts],
    )
    found = measure(order, link, session, observer, lambda _: None, aside)
    speed = found.among(among_leaders)
    between_s = facts.step_s / pattern.costs.exchanges_per_step(facts, config)
    if kept:
        choice = Choice(kept, why_kept)
    elif not asked:
        choice = Choice("", "")
    else:
        choice = choose(found.ways[0], found.ways[1:], speed, sum(facts.gradient_bytes.values()), between_s)
    measured = msgspec.structs.replace(
        fresh,
        latency_s=speed.latency_s,
        bytes_per_s=speed.bytes_per_s,
        compress=choice.compress,
        why="; ".join([choice.why, *left_out]),
        neighbours={name: found.among([stands_for[pair] for pair in pairs]) for name, pairs in neighbours.items()},
    )
    anew = f"measured again for {link.world} workers over {link.transport}" if known is not None else ""
    resolved = _apply_measured(config, facts, link, measured, anew)
    news = {**msgspec.to_builtins(resolved.config.measured), "ways": msgspec.to_builtins(found.ways)}
    return dataclasses.replace(resolved, news=news)


def representative_pairs(
    neighbours: Mapping[str, Sequence[tuple[int, int]]], hosts: Sequence[Sequence[int]]
) -> dict[tuple[int, int], tuple[int, int]]:
    """Choose which pairs of neighboring ranks to benchmark, so that each pair of hosts is measured only once.

    Returns a dict that maps every pair of neighbors to the benchmarked pair on the same hosts.
    """
    host_of = {rank: k for k, ranks in enumerate(hosts) for rank in ranks}
    first: dict[tuple[int, int], tuple[int, int]] = {}
    pairs = sorted({pair for each in neighbours.values() for pair in each})
    return {(a, b): first.setdefault((host_of.get(a, 0), host_of.get(b, 0)), (a, b)) for a, b in pairs}


def _apply_measured(
    config: Config, facts: Facts, link: LinkSpec, measured: Measurements | None, how: str = ""
) -> Resolved:
    """Apply the measurements to the config and facts, and choose a pipeline schedule if the run needs one.

    ``measured`` is None if nothing had to be measured.
    """
    if measured is not None and measured.compress:
        config = with_compress(config, measured.compress)
    pattern = registry.build(config.pattern, config.pattern_options)
    speed = LinkSpeed(measured.latency_s, measured.bytes_per_s) if measured and measured.bytes_per_s else None
    facts = msgspec.structs.replace(facts, speed=speed)
    news, is_new = None, False
    if facts.pipeline is not None:
        measured = measured or Measurements(world=link.world, transport=link.transport)
        pipeline = msgspec.structs.replace(facts.pipeline, speeds=measured.neighbours)
        facts = pattern.placement.choose(
            msgspec.structs.replace(facts, pipeline=pipeline), link.world, measured.pipeline
        )
        assert facts.pipeline is not None
        if facts.pipeline.settled != measured.pipeline:
            measured = msgspec.structs.replace(measured, pipeline=facts.pipeline.settled)
            news, is_new = msgspec.to_builtins(measured), True
    config = msgspec.structs.replace(config, measured=measured)
    told = f"auto, {how}" if how else "auto"
    choice = f"{measured.compress} ({told}: {measured.why})" if measured and measured.compress else ""
    return Resolved(config, facts, pattern, speed, choice, news, is_new)


def with_compress(config: Config, compress: str) -> Config:
    return msgspec.structs.replace(config, pattern_options={**config.pattern_options, "compress": compress})


def candidates_of(pattern: Pattern, facts: Facts) -> tuple[list[str], list[str]]:
    """Return the codecs that "auto" may choose for this task, and a note on those that are excluded."""
    lost = [c for c in pattern.capabilities.auto_codecs if parse(c).takes_momentum and facts.optimizer.momentum is None]
    words = [
        f"{', '.join(lost)} excluded: {facts.optimizer.name} has no momentum that can be applied before compression "
        f"({facts.optimizer.why_no_momentum})"
    ]
    return [c for c in pattern.capabilities.auto_codecs if c not in lost], words if lost else []


#: The codecs that `weft probe` times, least lossy first.
PROBED_CODECS = ("bf16", "fp16", "int8", "qsgd", "sign", "powersgd:4", "topk:0.01", "randomk:0.01", "blocks:0.01")


def survey(config: Config, session: Session, observer: Observer, say: Callable[[str], None]) -> Probe:
    """Measure the links and codecs on the task's gradients, or on 25 MB of matrices if there is no task."""
    if config.workers == 1:
        raise ConfigError(
            "Measuring communication speed requires at least 2 workers, but there is only one. Use --workers 2 or "
            "more, or start more processes."
        )
    alone = not (config.task.target or config.task.pickled)
    place_processes(config, session)
    say("the task" if not alone else "the device")
    entry = "weft.runtime.benchmark:report_default_facts" if alone else "weft.runtime.main:learn_facts"
    config, facts = learn_facts(session, observer, config, entry, run_dir="")
    if alone:
        config = msgspec.structs.replace(config, steps=1, batch=config.workers)
    transport, _ = pick_transport(config, session, config.workers, facts.device)
    hosts = hosts_of(range(config.workers), session.hosts) if transport == HIERARCHICAL else ()
    link = LinkSpec(transport, config.workers, config.deadline_s, device=facts.device, hosts=hosts)
    pattern = registry.build(config.pattern, config.pattern_options)
    candidates, _ = candidates_of(pattern, facts)
    order = MeasureRequest(
        config=config,
        facts=facts,
        transport=transport,
        codecs=[NONE, *PROBED_CODECS],
        pairs=pairs_of(config.workers, transport),
        hosts=[len(ranks) for ranks in hosts],
        thorough=True,
    )
    found = measure(order, link, session, observer, say)
    nbytes = sum(facts.gradient_bytes.values())
    whole, *ways = found.ways
    allowed = [way for way in ways if way.compress in candidates]
    if transport in SAME_MEMORY:
        choice = Choice(NONE, "compression does not help on one host")
    else:
        choice = choose(whole, allowed, found.links[-1].speed, nbytes, facts.step_s)
    return Probe(
        world=config.workers,
        transport=transport,
        links=found.links,
        what="25 MB of matrices" if alone else f"the gradients of {config.task.name}",
        nbytes=nbytes,
        compressible=sum(p.nbytes for p in facts.params if p.trainable and not p.sparse and is_compressed(p.shape)),
        step_s=facts.step_s,
        ways=found.ways,
        choice=choice,
    )
