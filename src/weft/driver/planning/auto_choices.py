"""Measures link speeds and compression codecs, to resolve "auto" settings and for `weft probe`.

The results are saved in the run's config (``Measurements``). A run that resumes with the same worker count and
transport reuses them, because new measurements could change the codec or the order of summation.
"""

from __future__ import annotations

import dataclasses
import itertools
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import msgspec
from msgspec.structs import replace

from weft.clusters.base import LinkSpec, Session, hosts_of
from weft.clusters.temporary_workers import call_all
from weft.codecs.selection import CodecChoice, ExchangeOption, LinkRow, Probe, choose
from weft.codecs.spec import AUTO, NONE, is_compressed, parse
from weft.comm.link_benchmark import HEAP_BYTES
from weft.config import Config, Measurements
from weft.cost import HIERARCHICAL, SAME_MEMORY, LinkSpeed, background_transport, stage_transport
from weft.driver.planning.facts import learn_facts
from weft.driver.planning.placement import place_processes
from weft.driver.planning.transport import pick_transport
from weft.engine.facts import Facts, OptimizerFacts
from weft.engine.machines import Machines, host_by_rank
from weft.engine.pattern import Pattern
from weft.errors import ConfigError
from weft.job.measurements import MeasureRequest, pair_name
from weft.job.spec import Job
from weft.patterns import registry
from weft.report.exporters import Observer
from weft.utils.start_timeline import mark_start
from weft.utils.status import report_status

ALL_PAIRS = 8  # with more workers than this, or in shared memory, only ring neighbors are measured
MEASURE = "weft.runtime.benchmark:measure"
WHY_KEPT = "chosen when the run started, and kept together with its state"


@dataclass
class MeasureResults:
    """The link speeds (``links``) and codec timings (``ways``) that the temporary workers have measured."""

    links: list[LinkRow]  # the last row is for all workers communicating at once
    ways: list[ExchangeOption]
    keys: set[tuple[object, ...]] = dataclasses.field(default_factory=set)  # see ``keys_of``

    def add(self, message: dict[str, Any]) -> None:
        if "link" in message:
            self.links.append(msgspec.convert(message["link"], LinkRow))
        if "ways" in message:
            self.ways += msgspec.convert(message["ways"], list[ExchangeOption])

    def among(self, pairs: Sequence[tuple[int, ...]]) -> LinkSpeed:
        """Return the highest latency and the lowest bandwidth measured for the given pairs of ranks.

        If none of these pairs was measured, return the speed measured with all workers communicating at once.
        """
        rows = [row for row in self.links[:-1] if tuple(row.members) in pairs] or self.links[-1:]
        return LinkSpeed(
            latency_s=max(row.latency_s for row in rows),
            bytes_per_s=min(row.bytes_per_s for row in rows),
        )


def pairs_of(world: int, transport: str) -> list[tuple[int, int]]:
    if world <= 3 or (world <= ALL_PAIRS and transport not in SAME_MEMORY):
        return list(itertools.combinations(range(world), 2))
    return sorted(ring_of(world))


def ring_of(world: int) -> list[tuple[int, int]]:
    return [(0, world - 1), *itertools.pairwise(range(world))]


def keys_of(links: Sequence[LinkSpec]) -> set[tuple[object, ...]]:
    """Return what identifies the measurement of each link."""
    return {(link.transport, link.device, link.member_ids) for link in links}


def links_to_time(link: LinkSpec, pairs: Sequence[tuple[int, int]], pair_transport: str) -> list[LinkSpec]:
    """Return the links of a measurement: one like ``link``, which connects all workers, and one for each pair."""
    world_link = dataclasses.replace(link, nbytes=HEAP_BYTES, port=0)
    pair_links = [
        dataclasses.replace(
            world_link,
            transport=pair_transport,
            world=2,
            group=pair_name(pair),
            members=pair,
            hosts=hosts_of(pair, link.hosts),
        )
        for pair in pairs
    ]
    return [world_link, *pair_links]


def measure(
    request: MeasureRequest,
    links: Sequence[LinkSpec],
    session: Session,
    observer: Observer,
    progress: Callable[[str], None] = lambda text: None,
) -> MeasureResults:
    """Run the measurements on the result of ``links_to_time`` in temporary workers."""
    results = MeasureResults([], [], keys_of(links))

    def on_message(message: dict[str, Any]) -> None:
        if "doing" in message:
            progress(message["doing"])
        results.add(message)

    report_status("Measuring the link")
    call_all(session, observer, MEASURE, msgspec.to_builtins(request), links, on_message)
    mark_start("planning")
    return results


@dataclass(frozen=True)
class Resolved:
    """A run's config, facts and pattern after its "auto" settings were resolved.

    ``choices`` describes the options that were chosen, for the plan.
    ``new_measurements`` are written to the event log.
    """

    config: Config
    facts: Facts
    pattern: Pattern
    choices: dict[str, str] = dataclasses.field(default_factory=dict)
    new_measurements: dict[str, Any] | None = None
    is_new: bool = False  # the pipeline schedule was chosen now rather than restored
    tried_s: float = 0.0  # step time measured in a trial, or 0 if there was none
    speeds: MeasureResults | None = None  # if the links were measured now


def resolve(
    config: Config,
    facts: Facts,
    pattern: Pattern,
    link: LinkSpec,
    session: Session,
    observer: Observer,
    early: MeasureResults | None = None,
) -> Resolved:
    """Resolve the "auto" settings that need measurements, reusing saved measurements where they still apply.

    A resumed run keeps its compression codec, because the saved error feedback and momentum are specific to that codec.
    It also keeps its pipeline schedule and split points unless the layout has changed, because they determine the order
    of summation.

    Args:
        early: What was measured during the preflight, if anything.
    """
    fresh = Measurements(world=link.world, transport=link.transport)
    saved = config.measured or fresh

    # Reuse what a resumed run has saved.
    same_link = config.measured is not None and (saved.world, saved.transport) == (link.world, link.transport)
    key = pattern.placement.key(facts, config.workers)
    if key and saved.pipeline and saved.pipeline.key == key:
        if same_link:
            return apply_measured(config, facts, link.transport, link.world, saved, "as recorded")
        if pattern.recovery.extra_state(config.workers):
            # Keep the pipeline even if the transport changed, because its saved state depends on the split points.
            return apply_measured(config, facts, link.transport, link.world, replace(fresh, pipeline=saved.pipeline))
    neighbours = pattern.placement.links_to_measure(facts, config)
    if same_link and not neighbours:
        saved = replace(saved, pipeline=None, neighbours={})  # the neighbors were those of another layout
        return apply_measured(config, facts, link.transport, link.world, saved, "as recorded")

    # Skip the measurement if nothing depends on it.
    benchmark = Benchmark(config, facts.machines, pattern, link, saved, neighbours)
    if not benchmark.is_needed():
        return apply_measured(config, facts, link.transport, link.world, benchmark.skip())

    # Measure, and record everything for a later resume.
    measured, results = benchmark.run(facts, session, observer, early)
    how = ""
    if config.measured:
        how = f"measured again for {link.world} workers over {link.transport}"
    resolved = apply_measured(config, facts, link.transport, link.world, measured, how)
    new_measurements = msgspec.to_builtins(resolved.config.measured)
    new_measurements["ways"] = msgspec.to_builtins(results.ways)
    return dataclasses.replace(resolved, new_measurements=new_measurements, speeds=results)


@dataclass(frozen=True)
class Benchmark:
    """The measurement of a run's links and codecs, and the choice of codec that follows from it."""

    config: Config
    machines: Machines
    pattern: Pattern
    link: LinkSpec
    saved: Measurements  # empty for a new run
    neighbours: Mapping[str, Sequence[tuple[int, int]]]  # the pairs of ranks whose speed the pattern needs

    @property
    def is_codec_auto(self) -> bool:
        if self.pattern.resolver.needs_speed:  # it chooses the codec together with its other options
            return False
        return self.config.pattern_options.get("compress") == AUTO or self.saved.compress != ""

    @property
    def kept_codec(self) -> str:
        """The codec that a resumed run has to keep, or an empty string."""
        return self.saved.compress if self.saved.compress != NONE else ""

    def is_needed(self) -> bool:
        if self.neighbours:
            return True
        if self.link.world == 1 or self.link.transport in SAME_MEMORY:  # the default estimate is good enough
            return False
        return (
            self.is_codec_auto
            or self.config.auto is not None
            or self.pattern.resolver.needs_speed
            or (len(self.link.hosts) > 1 and self.config.collective == AUTO)  # to choose the all-reduce algorithm
            or (self.pattern.capabilities.splits_model and self.machines.between_hosts)  # to predict the step time
            or self.saved.bytes_per_s > 0
        )

    def skip(self) -> Measurements | None:
        """Choose the codec without measuring. Return None if there is no codec to choose."""
        if not self.is_codec_auto:
            return None
        link = self.link
        if self.kept_codec:
            why = WHY_KEPT
        elif link.world == 1:
            why = "a single worker does not communicate"
        else:
            why = "compression does not help on one host"
        return Measurements(world=link.world, transport=link.transport, compress=self.kept_codec or NONE, why=why)

    @property
    def leader_pairs(self) -> list[tuple[int, int]]:
        leaders = [ranks[0] for ranks in self.link.hosts] if self.link.transport == HIERARCHICAL else []
        return list(itertools.pairwise(leaders))

    def plan(
        self, session: Session, facts: Facts | None = None, candidates: Sequence[str] = ()
    ) -> tuple[MeasureRequest, list[LinkSpec]]:
        """Select the links between hosts and between pipeline stages. ``candidates`` are the codecs to time."""
        link = self.link
        transport_of = background_transport if self.pattern.resolver.needs_speed else stage_transport
        pair_transport = transport_of(link.transport, self.config.link)
        pairs = set(self.leader_pairs)
        if link.world > 2 or pair_transport != link.transport:
            neighbours = self.neighbours
            if self.config.auto and self.machines.between_hosts:  # for the other layouts too
                neighbours = {**neighbours, "ring": ring_of(link.world)}
            pairs.update(representative_pairs(neighbours, session.hosts).values())
        if self.pattern.resolver.needs_speed and link.transport == "gloo":  # the background link has less latency
            link = dataclasses.replace(link, transport=pair_transport)
        return self._request(facts, candidates, sorted(pairs)), links_to_time(link, sorted(pairs), pair_transport)

    def run(
        self, facts: Facts, session: Session, observer: Observer, early: MeasureResults | None
    ) -> tuple[Measurements, MeasureResults]:
        """Measure in temporary workers. Return the link speeds with the chosen codec, and all results."""
        link = self.link
        candidates, exclusions = candidates_of(self.pattern, facts.optimizer) if self.is_codec_auto else ([], [])
        request, links = self.plan(session, facts, candidates)
        results = early
        if results is None or request.codecs or not keys_of(links) <= results.keys:
            results = measure(request, links, session, observer)

        proxies = representative_pairs(self.neighbours, session.hosts)
        speed = results.among(self.leader_pairs)
        choice = self._choose_codec(facts, results.ways, speed)
        measured = Measurements(
            world=link.world,
            transport=link.transport,
            latency_s=speed.latency_s,
            bytes_per_s=speed.bytes_per_s,
            compress=choice.compress,
            why="; ".join([choice.why, *exclusions]),
            neighbours={
                name: neighbour_speed(pairs, proxies, results, session.hosts) for name, pairs in self.neighbours.items()
            },
        )
        return measured, results

    def _request(self, facts: Facts | None, candidates: Sequence[str], pairs: list[tuple[int, int]]) -> MeasureRequest:
        return MeasureRequest(
            config=with_compress(self.config, self.kept_codec or NONE) if self.is_codec_auto else self.config,
            machines=self.machines,
            facts=facts,
            transport=self.link.transport,
            codecs=[NONE, *candidates] if self.is_codec_auto and not self.kept_codec else [],
            pairs=pairs,
            hosts=[len(ranks) for ranks in self.link.hosts],
        )

    def _choose_codec(self, facts: Facts, timings: list[ExchangeOption], speed: LinkSpeed) -> CodecChoice:
        interval_s = facts.profile.step_s / self.pattern.costs.exchanges_per_step(facts, self.config)
        if self.kept_codec:
            return CodecChoice(self.kept_codec, WHY_KEPT)
        if not self.is_codec_auto:
            return CodecChoice("", "")
        return choose(timings[0], timings[1:], speed, sum(facts.model.gradient_bytes.values()), interval_s)


def representative_pairs(
    neighbours: Mapping[str, Sequence[tuple[int, int]]], hosts: Sequence[Sequence[int]]
) -> dict[tuple[int, int], tuple[int, int]]:
    """Choose which pairs of neighboring ranks to benchmark, so that each pair of hosts is measured only once.

    Returns a dict that maps every pair of neighbors to the benchmarked pair on the same hosts. Between hosts, that is
    their first ranks under any layout, so the measurement during the preflight has usually covered it.
    """
    host_of = host_by_rank(hosts)
    first: dict[tuple[int, int], tuple[int, int]] = {}
    pairs = sorted({pair for each in neighbours.values() for pair in each})
    result = {}
    for a, b in pairs:
        here, there = host_of.get(a, 0), host_of.get(b, 0)
        pair = (a, b) if here == there else (hosts[here][0], hosts[there][0])
        result[a, b] = first.setdefault((here, there), pair)
    return result


def neighbour_speed(
    pairs: Sequence[tuple[int, int]],
    proxies: Mapping[tuple[int, int], tuple[int, int]],
    results: MeasureResults,
    hosts: Sequence[Sequence[int]],
) -> LinkSpeed:
    """Return the speed of the slowest of ``pairs``. They all send at once, so those on the same hosts share a link."""
    host_of = host_by_rank(hosts)
    users = Counter(proxies[a, b] for a, b in pairs if host_of.get(a) != host_of.get(b))
    speed = results.among([proxies[pair] for pair in pairs])
    return LinkSpeed(speed.latency_s, speed.bytes_per_s / max(users.values(), default=1))


def apply_measured(
    config: Config,
    facts: Facts,
    transport: str,
    world: int,
    measured: Measurements | None,
    how: str = "",
) -> Resolved:
    """Apply the measurements to the config and facts, and choose a pipeline schedule if the run needs one.

    ``measured`` is None if nothing had to be measured.
    """
    choices = {}
    if measured and measured.compress:
        config = with_compress(config, measured.compress)
        origin = f"auto, {how}" if how else "auto"
        choices["compress"] = f"{measured.compress} ({origin}: {measured.why})"
    pattern = registry.pattern_of(config)
    if measured:
        facts = replace(facts, machines=replace(facts.machines, link=measured.speed, named_links=measured.neighbours))
    if pattern.resolver.needs_speed:
        options, why = pattern.resolver.options_for_speed(facts, config)
        config = replace(config, pattern_options=config.pattern_options | options)
        pattern = registry.pattern_of(config)
        choices = {name: str(getattr(pattern, name)) for name in options}
        choices[next(iter(choices))] += f" (auto: {why})"

    # Choose the pipeline schedule, unless the run keeps the saved one.
    new_measurements = None
    is_kept = measured is not None and measured.pipeline is not None
    if not is_kept and (choice := pattern.placement.choose(facts, world)):
        measured = replace(measured or Measurements(world=world, transport=transport), pipeline=choice)
        new_measurements = msgspec.to_builtins(measured)
    config = replace(config, measured=measured)
    return Resolved(
        config=config,
        facts=facts,
        pattern=pattern.for_run(config),
        choices=choices,
        new_measurements=new_measurements,
        is_new=new_measurements is not None,
    )


def with_compress(config: Config, compress: str) -> Config:
    return replace(config, pattern_options={**config.pattern_options, "compress": compress})


def candidates_of(pattern: Pattern, optimizer: OptimizerFacts) -> tuple[list[str], list[str]]:
    """Return the codecs that "auto" may choose, in order of preference, and a note on those that are excluded."""
    codecs = list(pattern.capabilities.auto_codecs)
    if optimizer.name == "SGD":  # sparsifiers lose the most accuracy with SGD (bench/quality.py)
        codecs.sort(key=lambda codec: parse(codec).takes_momentum)
    excluded = [codec for codec in codecs if parse(codec).takes_momentum]
    if not excluded or optimizer.momentum is not None:
        return codecs, []
    note = (
        f"{', '.join(excluded)} excluded: {optimizer.name} has no momentum that can be applied before "
        f"compression ({optimizer.why_no_momentum})"
    )
    return [codec for codec in codecs if codec not in excluded], [note]


#: The codecs that `weft probe` times, least lossy first.
PROBED_CODECS = ("bf16", "fp16", "int8", "qsgd", "sign", "powersgd:4", "topk:0.01", "randomk:0.01", "blocks:0.01")


def survey(config: Config, session: Session, observer: Observer, progress: Callable[[str], None]) -> Probe:
    """Measure the links and codecs on the task's gradients, or on 25 MB of matrices if there is no task."""
    if config.workers == 1:
        raise ConfigError(
            "Measuring communication speed requires at least 2 workers, but there is only one. Use --workers 2 or "
            "more, or start more processes."
        )

    # Find the sizes of the gradients.
    place_processes(config, session)
    if config.task.target or config.task.pickled:
        progress("the task")
        config, facts = learn_facts(session, observer, Job(config=config))
        what = f"the gradients of {config.task.name}"
    else:
        progress("the device")
        entry = "weft.runtime.benchmark:report_default_facts"
        config, facts = learn_facts(session, observer, Job(config=config), entry)
        config = replace(config, steps=1, batch=config.workers)
        what = "25 MB of matrices"

    # Measure the links, and time every codec.
    transport, _ = pick_transport(config, session, config.workers, facts.machines.device)
    hosts = hosts_of(range(config.workers), session.hosts) if transport == HIERARCHICAL else ()
    link = LinkSpec(transport, config.workers, config.deadline_s, device=facts.machines.device, hosts=hosts)
    pattern = registry.pattern_of(config)
    candidates, _ = candidates_of(pattern, facts.optimizer)
    request = MeasureRequest(
        config=config,
        machines=facts.machines,
        facts=facts,
        transport=transport,
        codecs=[NONE, *PROBED_CODECS],
        pairs=pairs_of(config.workers, transport),
        hosts=[len(ranks) for ranks in hosts],
        thorough=True,
    )
    results = measure(request, links_to_time(link, request.pairs, transport), session, observer, progress)

    # Recommend one of the codecs that "auto" may choose.
    nbytes = sum(facts.model.gradient_bytes.values())
    uncompressed, *ways = results.ways
    allowed = [option for codec in candidates for option in ways if option.compress == codec]
    if transport in SAME_MEMORY:
        choice = CodecChoice(NONE, "compression does not help on one host")
    else:
        choice = choose(uncompressed, allowed, results.links[-1].speed, nbytes, facts.profile.step_s)
    return Probe(
        world=config.workers,
        transport=transport,
        links=results.links,
        what=what,
        nbytes=nbytes,
        compressible=sum(
            p.nbytes for p in facts.model.params if p.trainable and not p.sparse and is_compressed(p.shape)
        ),
        step_s=facts.profile.step_s,
        ways=results.ways,
        choice=choice,
    )
