"""Probes that find out whether a task's batches can be loaded in other processes, and how its data resumes."""

from __future__ import annotations

import copy
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Any, get_args

import numpy as np

from weft.config import Config
from weft.data.partition import DIVIDED, Indices
from weft.data.shards import Reader
from weft.engine.facts import LoadingFacts, Seeding
from weft.engine.feed.batches import BatchCollator
from weft.engine.feed.loading.dataset_state import DatasetState
from weft.engine.feed.loading.epochs import Epochs
from weft.engine.feed.loading.open_stream import Cursor
from weft.engine.feed.loading.stream_libraries import (
    hugging_face_stages,
    indivisible_stage,
    is_hugging_face,
    length_of,
    may_have_exact_state,
    name_of,
    without_prefetching,
)
from weft.engine.feed.loading.streams import StreamReader
from weft.engine.inspection.fingerprints import sample_of
from weft.engine.inspection.rng_state import GENERATORS, cpu_rng_state, preserve_cpu_rng, seed_cpu
from weft.engine.pattern import Pattern
from weft.engine.preflight.data import Data
from weft.engine.preflight.trial_batches import BatchLimits
from weft.engine.task_setup import call_data
from weft.errors import CheckpointError, DataError
from weft.internals.training import LOADERS
from weft.internals.versions import installed_version
from weft.resilience.checkpoint.state import encode
from weft.task import Task
from weft.task_support.progress import read_fields
from weft.utils.name_lists import abbreviate_names
from weft.utils.run_origin import Sample
from weft.utils.tracebacks import one_line
from weft.verification import how_to_accept

PROBE_EXAMPLES = 4
MAX_REWRITTEN_BYTES = 1 << 27  # of all workers together, because each receives the others' for a checkpoint
STREAM_CHUNKS = 4
END_CHUNK = 64  # examples
END_SEARCH_S = 2.0
HOW_TO_RESEED = "To use loaders, reseed every generator for each example, and set reseeds_generators = True on the task"


@preserve_cpu_rng()
def probe_loading(task: Task, data: Data, pattern: Pattern, config: Config, limits: BatchLimits) -> LoadingFacts:
    if pattern.workload.has_private_data:
        return LoadingFacts()
    read_by_training = set(read_fields(task))
    read_fields(task).clear()
    try:
        facts = probe_batches(task, data, config, limits, can_save=pattern.capabilities.workers_run_optimizer)
    except Exception as error:  # the task need not accept batches that the run never produces
        facts = {"why_in_worker": f"a trial batch could not be compared: {one_line(error)}"}
    if read_fields(task):
        facts["why_in_worker"] = "loading reads the task's progress"
    if data.first is None:
        facts["calls_set_epoch"] = bool(Epochs(data.train, task, config.seed, lambda _: None, is_private=False).targets)
    read_fields(task).update(read_by_training)
    if pattern.workload.forms_own_batches:  # it has no loaders, and does its own seeding
        facts.pop("why_in_worker", None)
        return LoadingFacts(**facts)
    if data.first is not None:
        facts |= probe_stream(task, name_of(data.train), config) | {"is_stream": True}
    if LOADERS.missing:
        facts["why_in_worker"] = f"torch {installed_version('torch')} does not have {LOADERS.missing[0]}"
    return LoadingFacts(**facts)


def probe_batches(task: Task, data: Data, config: Config, limits: BatchLimits, can_save: bool) -> dict[str, Any]:
    """Load the same batches repeatedly with the same seed, to find state and random numbers."""
    sets = [data.train] if data.first is None else []
    sets += data.validation_sets.values()
    collators = [BatchCollator(dataset, task) for dataset in sets]
    train_size = min(PROBE_EXAMPLES, limits.train)
    sizes = [train_size] * (data.first is None) + [min(PROBE_EXAMPLES, limits.validation)] * len(data.validation_sets)
    trials = [(each, np.arange(min(size, config.batch, len(each.dataset)))) for each, size in zip(collators, sizes)]
    if data.sampled:
        trials[0] = (collators[0], data.some_indices(train_size))

    varying = [each for each in collators if not isinstance(each.dataset, Reader) and varies(each)]

    def load() -> Sample:
        seed_cpu(0)
        batches = [collator.load(indices) for collator, indices in trials]
        return sample_of([batches, *map(spread_examples, varying)])

    # Find the state of the datasets. The first batch may open files or fill caches.
    load()
    state = DatasetState.of(task, data.train, data.test)
    state.remember()
    expected = load()
    counters = state.changed()
    saved = copy.deepcopy(state.state_dict(counters))
    following = load()
    generators = {path for path, node in state.references().items() if isinstance(node.value, GENERATORS)}
    if task.reseeds_generators:
        # A reseeded generator has the same state after both loads. Any other one that was used still counts.
        later = state.state_dict(counters)
        kept = {path: value for path, value in saved.items() if path not in generators or later.get(path) != value}
        if kept or not varying:  # or else one dataset continues a generator that only another one reseeds
            saved = kept
    has_state = bool(saved) or following != expected
    facts: dict[str, Any] = {"advances_state": has_state}
    if has_state:
        owner = abbreviate_names(list(saved)) or "a place that Weft cannot find"
        facts["why_in_worker"] = f"loading keeps its own state in {owner}"
        if generators & saved.keys():
            facts["why_in_worker"] += f". {HOW_TO_RESEED}"
        facts["saves_state"] = can_save and bool(saved) and is_savable(saved)
        facts["counters"] = tuple(counters)
        state.load_state_dict(saved)
        if not facts["saves_state"] or load() != following:
            facts["unsaved"] = (
                f"Checkpoints do not hold the state that loading keeps in {owner}, so a resumed run may see other "
                "examples. Sample with the global generator of torch, NumPy or Python instead."
            )
    if state.rewrites is not None and can_save and not saved:
        facts["saves_state"] = 0 < state.rewrites.max_bytes * config.workers <= MAX_REWRITTEN_BYTES
    return facts | probe_seeding(task, data, trials, train_size, has_state)


def probe_seeding(
    task: Task, data: Data, trials: list[tuple[BatchCollator, Indices]], train_size: int, has_state: bool
) -> dict[str, Any]:
    """Find where loading uses the global generators. ``trials`` holds a small batch of each map-style dataset."""
    seedings = [seeding_of(collator, indices, has_state) for collator, indices in trials]
    seeding = min(seedings, key=get_args(Seeding).index, default="when needed")
    if data.first is not None:
        build = partial(BatchCollator(data.train, task).collate, data.first[:train_size])
    else:
        collator, indices = trials[0]
        build = (
            partial(collator.load, indices) if collator.whole else partial(collator.collate, collator.fetch(indices))
        )
    return {"seeding": seeding, "is_batch_random": seeding == "batch" or is_random(build)}


def spread_examples(collator: BatchCollator) -> list[Any]:
    return collator.fetch(np.linspace(0, len(collator.dataset) - 1, PROBE_EXAMPLES, dtype=np.int64))


def varies(collator: BatchCollator) -> bool:
    """Return True if examples from across a dataset differ between two loads. Only a later part may have state."""
    samples = []
    for _ in range(2):
        seed_cpu(0)
        samples.append(sample_of(spread_examples(collator)))
    return samples[0] != samples[1]


def is_random(work: Callable[[], Any]) -> bool:
    before = cpu_rng_state()
    work()
    return cpu_rng_state() != before


def seeding_of(collator: BatchCollator, indices: Indices, has_state: bool) -> Seeding:
    # "when needed" may fetch a batch twice, which would advance a state.
    if collator.whole or not (has_state or is_random(partial(collator.fetch, indices))):
        return "when needed"
    try:
        collator.collate([collator.fetch(index[None])[0] for index in indices])
    except Exception:  # __getitems__ works on the whole batch, for example to pad it
        return "batch"
    return "example"


def probe_stream(task: Task, name: str, config: Config) -> dict[str, Any]:
    """Compare the start of a stream with a second pass, with a new copy, and with a restored one."""

    def read(dataset: Any, cursor: Cursor) -> tuple[list[Any], Any]:
        """Return the fingerprints of the first chunks from ``cursor`` on, and the state after the first one."""
        reader = StreamReader(dataset, config.seed, PROBE_EXAMPLES, lambda epoch: [cursor])
        samples = [sample_of(reader.pull())]
        state = copy.deepcopy(reader.state)
        while reader.cursors and cursor.offset < STREAM_CHUNKS * PROBE_EXAMPLES:
            samples.append(sample_of(reader.pull()))
        return samples, state

    def new_copy() -> Any:
        return call_data(task, config.seed)[0]

    stream = new_copy()
    expected, state = read(stream, Cursor())
    facts: dict[str, Any] = {}
    has_history = read(stream, Cursor())[0] != expected
    if has_history:
        facts["why_in_worker"] = f"each pass over {name} depends on the earlier ones"

    if is_hugging_face(stream):
        with without_prefetching():
            facts["is_stream_random"] = is_random(lambda: list(islice(stream, STREAM_CHUNKS * PROBE_EXAMPLES)))
        facts["replays_stream"] = not may_have_exact_state(stream)

    other = new_copy()
    if read(other, Cursor())[0] != expected:
        facts["is_unrepeatable"] = True
        facts["unsaved"] = (
            f"{name} yields other examples each time that it is created, so workers and resumed runs repeat some "
            "examples and miss others. Seed it, as in shuffle(seed=0), and sort its files."
        )
        if task.live_data or config.accepts_differences:
            return facts
        if config.partition == DIVIDED and not indivisible_stage(stream):
            raise DataError(f"{facts['unsaved']} {how_to_accept('live_data')}")
        facts["may_be_endless"] = max(config.workers, config.max_workers) > 1 and not is_finite(new_copy(), config.seed)
        return facts

    # Workers verify the state after each restore. This only spares them an attempt that is bound to fail.
    if state is not None and not facts.get("replays_stream"):
        facts["replays_stream"] = True
        with suppress(Exception):
            restored = read(other, Cursor(offset=PROBE_EXAMPLES, state=state))[0]
            facts["replays_stream"] = not is_savable(state) or restored != expected[1:]
    facts["replays_epochs"] = has_history and (state is None or facts["replays_stream"] or is_hugging_face(stream))
    return facts


def is_finite(stream: Any, seed: int) -> bool:
    """Return True if a stream is known to end. One without a length is read for a limited time to find out."""
    if length_of(stream) is not None:
        return True
    if is_hugging_face(stream):  # it ends with its files, unless it repeats them
        return not any(getattr(stage, "num_times", 0) is None for stage in hugging_face_stages(stream))
    reader = StreamReader(stream, seed, END_CHUNK, uses_state=False)
    deadline = time.monotonic() + END_SEARCH_S
    with suppress(Exception):  # training reports it, if it ever reads that example
        while reader.cursors and time.monotonic() < deadline:
            reader.pull()
    return not reader.cursors


def is_savable(state: Any) -> bool:
    with suppress(CheckpointError):
        encode("state", state)
        return True
    return False
