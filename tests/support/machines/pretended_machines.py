"""Gives ``--pattern auto`` made-up timings, so that its choice does not depend on this machine. Training is real."""

import math
from contextlib import ExitStack, contextmanager
from unittest import mock

from msgspec.structs import replace
from tests.support.facts import changed
from tests.support.machines.between_hosts import as_between_hosts

from weft.clusters.agents.session import CHECK, LocalSession
from weft.codecs.selection import LinkRow
from weft.driver.planning import host_resources
from weft.driver.planning.auto_choices import MeasureResults, keys_of
from weft.driver.planning.facts import learn_facts
from weft.driver.supervision import pace_meter
from weft.engine.machines import Machines
from weft.patterns.model_parallel.planning import forecast
from weft.patterns.model_parallel.planning.facts import PipelineFacts
from weft.patterns.registry import pattern_of

EXAMPLE_S = 100.0  # so long that the real time of a preflight does not matter
FAST = 1e9


def with_timings(config, facts, optimizer_s, **changes):
    local_batch = config.batch / pattern_of(config).workload.num_local_batches(config.workers)
    if (pipeline := PipelineFacts.find(facts)) is not None:
        third_s = EXAMPLE_S * pipeline.examples / (len(pipeline.items) - 1) / 3
        times = {"forward_s": third_s, "input_gradient_s": third_s, "weight_gradient_s": third_s, "split_s": 0.0}
        items = [replace(item, **times) for item in pipeline.items[:-1]]
        items.append(replace(pipeline.items[-1], **dict.fromkeys(times, 0.0)))
        changes["pipeline"] = replace(pipeline, items=items)
    step_s = EXAMPLE_S * local_batch + optimizer_s
    return changed(facts, step_s=step_s, optimizer_s=optimizer_s, step_cost=None, loading_s=0.0, cores=64, **changes)


@contextmanager
def pretended_machines(per_host=1, bytes_per_s=FAST, optimizer_s=0.0, gpu_memory_left=0, speeds=None, **changes):
    """Pretend that a local run has hosts with ``per_host`` workers. It must use a link with sockets.

    Args:
        bytes_per_s: The rate of the links, or a function that returns it.
        gpu_memory_left: The memory of every worker, or a list with that of each.
        speeds: Those that the hosts' checks find, by worker. By default, they are equal.

    Yields:
        The configs of all preflights.
    """
    preflights = []
    place = LocalSession.place
    start_check = LocalSession.start_check

    def on_hosts(session, workers, *args):
        result = place(session, workers, *args)
        session.hosts = tuple(tuple(range(workers)[k : k + per_host]) for k in range(0, workers, per_host))
        return result

    def check_once(session, node, job):
        """Let one check stand for all hosts. They share an agent, which would mix up the messages of two checks."""
        if CHECK not in node.running:
            start_check(session, node, job)

    def learn(*args, **kwargs):
        config, facts = learn_facts(*args, **kwargs)
        preflights.append(config)
        return config, with_timings(config, facts, optimizer_s, **changes)

    def room_of(machines, rank):
        return gpu_memory_left[rank] if isinstance(gpu_memory_left, list) else gpu_memory_left

    def measure(request, links, *args):
        rate = bytes_per_s() if callable(bytes_per_s) else bytes_per_s
        rows = [LinkRow(members=list(link.member_ids), latency_s=1e-3, bytes_per_s=rate) for link in links]
        return MeasureResults(rows[::-1], [], keys_of(links))

    with ExitStack() as patches:
        for target, name, value in [
            (Machines, "gpu_bytes", room_of),  # a limit for each worker, although it has no GPU
            (host_resources, "checked_speeds", lambda session, workers: (speeds or [1.0] * workers)[:workers]),
            (LocalSession, "place", on_hosts),
            (LocalSession, "start_check", check_once),
            (LocalSession, "spans_hosts", property(lambda session: len(session.hosts) > 1)),
        ]:
            patches.enter_context(mock.patch.object(target, name, value))
        if pace_meter.MIN_SAMPLE_S:  # this machine's real steps must not cause a switch. See measured_steps.py.
            patches.enter_context(mock.patch.object(pace_meter, "MIN_SAMPLE_S", math.inf))
        if per_host == 1:
            patches.enter_context(as_between_hosts())
        patches.enter_context(mock.patch("weft.driver.planning.prepare.learn_facts", learn))
        patches.enter_context(mock.patch("weft.driver.planning.auto_choices.measure", measure))
        patches.enter_context(mock.patch("weft.driver.request.GRAIN_BYTES", 0))
        patches.enter_context(mock.patch.object(forecast, "PIPELINE_SLOWDOWN", 1.0))
        yield preflights
