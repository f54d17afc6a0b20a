"""Plans a run from a trace of its shapes, instead of from a preflight."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec
from msgspec.structs import replace

from weft.clusters.base import Session
from weft.clusters.temporary_workers import OutputReceiver, call
from weft.codecs.spec import AUTO
from weft.config import Config
from weft.driver.planning.auto_choices import apply_measured
from weft.driver.planning.choices import Choices, complete_choices
from weft.driver.planning.fitting import diagnosis, situation
from weft.driver.planning.fitting.fitter import shortfall_of
from weft.driver.planning.placement import place_processes
from weft.driver.planning.prepare import plan
from weft.driver.planning.transport import TransportChoice, choose_transport
from weft.engine.facts import Facts
from weft.engine.preflight.shapes.estimate import estimate_facts
from weft.engine.shapes import Shapes
from weft.job.layouts import Layout, in_layout
from weft.job.spec import Job, TraceJob
from weft.machine.gpu_table import Gpu
from weft.patterns.registry import options_of, pattern_of
from weft.plan import Plan
from weft.utils.manual_pages import with_page

NOT_CHECKED = "No check of the task has run, so the run may still reject it."


def why_needs_values(config: Config) -> str:
    """Name the pattern or the option of ``config`` that shapes are not enough to plan, or return ""."""
    pattern = pattern_of(config)
    if not pattern.capabilities.plans_from_shapes:
        return f"pattern {config.pattern_name!r}"
    if pattern.common_options.compress == AUTO:
        return "compress=auto"
    return f"chunks={chunks}" if (chunks := options_of(pattern).get("chunks", 1)) > 1 else ""


def trace(
    job: Job, session: Session, observer: OutputReceiver, gpu: Gpu | None, recompute: Sequence[float]
) -> tuple[Config, Shapes]:
    """Trace the task in a temporary worker. Return the config with the task's defaults filled in, and the shapes."""
    payload = {"trace": msgspec.to_builtins(TraceJob(job, gpu, list(recompute)))}
    reply = call(session, observer, "weft.runtime.shape_trial:trace_shapes", payload, doing="while tracing its shapes")
    config = msgspec.convert(reply["config"], Config, strict=False)
    config = replace(config, task=job.config.task, key=job.config.key)  # not another host's paths
    return config, msgspec.convert(reply["shapes"], Shapes, strict=False)


def choose_from_facts(config: Config, facts: Facts, transport: TransportChoice, session: Session | None) -> Choices:
    """Like ``choose``, but measure nothing. ``session`` is None if the machines do not exist."""
    resolved = apply_measured(config, facts, transport.name, config.workers, None)
    return complete_choices(resolved, transport, session, done=0)


def plan_without_preflight(config: Config, session: Session, observer: OutputReceiver) -> Plan:
    """Return the plan of a run on the session's machines, for a preflight that ran out of memory. It has no times."""
    notes = [
        with_page(f"The preflight does not fit in memory, so this plan follows from shapes. {NOT_CHECKED}", "planning")
    ]
    if config.auto:
        sharded = Layout("sharded", "sharded", config.available_workers)
        config = replace(in_layout(config, sharded, hosts=[]), auto=None)
        notes.append("--pattern auto cannot compare layouts without a preflight, so the plan is that of sharded.")
    place_processes(config, session)
    hosts = [list(ranks) for ranks in session.hosts]
    job = Job(config=config, per_host=max(map(len, hosts)), shares_gpus=config.cluster != "torchrun")
    job = replace(job, gpu=session.gpus[0] if session.gpus else 0, host_gpus=list(session.gpus[: len(hosts[0])]))
    config, shapes = trace(job, session, observer, None, [float(pattern_of(config).step_options.recompute)])

    machines = shapes.facts.machines.placed(hosts, session.spans_hosts or session.is_virtual_network, session.gpus)
    facts = estimate_facts(shapes, pattern_of(config), config, machines).with_profile(step_s=0.0, optimizer_s=0.0)
    transport = choose_transport(config, facts, pattern_of(config), session)
    choices = choose_from_facts(config, facts, transport, session)
    if choices.shortage and not pattern_of(config).capabilities.splits_model:
        needs = situation.plan_of(shortfall_of(choices), situation.settings_of(config, facts))
        notes.append(diagnosis.advise("state", needs, shards=1, max_shards=config.batch))
    untimed = plan(choices, {}, [*notes, *shapes.missing, *shapes.notes], warnings=[]).plan
    if "schedule" in untimed.choices:  # its reason has the times of an arbitrary GPU
        untimed.choices["schedule"] = untimed.choices["schedule"].partition(" (")[0]
    return untimed
