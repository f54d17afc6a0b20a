"""A worker's loader processes: how many to start, and how to recover when one fails.

Loaders are only a cache. The worker can load any item itself with the same result, and does so whenever the loaders
have failed or have loaded something else. An error in the dataset is thus raised in the worker, with its own traceback.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator
from functools import partial
from itertools import chain
from typing import Any

from torch.utils.data import IterableDataset

from weft.engine.context import Context
from weft.engine.feed.loading.comparison import BatchComparison
from weft.engine.feed.loading.dataset_state import DatasetState
from weft.engine.feed.loading.lazy_handles import LazyHandles
from weft.engine.feed.loading.loader_process import AHEAD, LoaderFailed, LoaderProcess
from weft.engine.feed.loading.rewrites import watch
from weft.engine.inspection.fingerprints import Contents
from weft.engine.inspection.rng_state import GENERATORS
from weft.engine.pattern import why_no_loaders
from weft.machine.linux import uncontended_time
from weft.machine.resource_limits import memory_left
from weft.machine.resource_usage import private_bytes
from weft.utils.manual_pages import with_page
from weft.utils.tracebacks import without_own_frames
from weft.verification import is_due

MAX_AUTO = 16
MIN_ITEM_S = 0.002  # for a faster item, the transfer from a loader would use up much of the gain
MIN_GAIN = 0.05  # of the step time
HEADROOM = 2  # the measured step includes waits for other workers to load, and an idle loader costs only memory
#: `auto` measures the steps between these. It ignores the first step, which includes warm-up.
AUTO_STEPS = (1, 3, 8, 16, 32, 64, 128, 256)
#: Loaders are given up after this many setbacks, each within RECENT_ITEMS items of the previous one.
MAX_SETBACKS = 3
RECENT_ITEMS = 100

#: The key of an item, and the function that loads it.
Request = tuple[Any, Callable[[], Any]]
#: A function that yields the upcoming requests of the lanes that its argument accepts.
Upcoming = Callable[[Callable[[int], bool]], Iterator[Request]]


def loaders_needed(load_s: float, load_cpu_s: float, other_s: float, cores: float) -> int:
    """Return the number of loaders that minimizes the step time, or 0 if loaders would gain too little.

    Args:
        load_s: The time to load a step's examples in one process. ``load_cpu_s`` is the part that needs a core.
        other_s: The time of the rest of the step.
        cores: The cores per worker, counting the worker's own as one.
    """
    fastest_s = max(other_s, (other_s + load_cpu_s) / cores, load_s / MAX_AUTO)
    if fastest_s > (1 - MIN_GAIN) * (load_s + other_s):
        return 0
    return min(MAX_AUTO, math.ceil(HEADROOM * load_s / fastest_s))


class Loaders:
    """The loader processes for one dataset. Each item belongs to a lane, and each lane to one loader.

    Args:
        ctx: The worker's context, or None to load everything in this process.
        name: "training" or "validation".
        sources: The objects that loading uses. Loaders restart when training changes them.
    """

    def __init__(self, ctx: Context | None = None, name: str = "training", **sources: Any) -> None:
        if ctx is not None and (ctx.facts.loading.why_in_worker or why_no_loaders(ctx.config, ctx.pattern)):
            ctx = None
        self.ctx = ctx
        self.name = name
        self.state = DatasetState(**sources)
        self.count = (ctx.config.loaders or 0) if ctx else 0
        self.is_auto = ctx is not None and ctx.config.loaders is None
        self.lanes = math.inf  # more loaders would have nothing to do
        self.processes: list[LoaderProcess] = []
        self._is_stream = isinstance(sources.get("train"), IterableDataset)
        self._comparison = None  # a stream cannot load the same item twice
        self._handles = None
        self._contents: dict[str, Contents] = {}
        if ctx is not None and self.is_possible and not self._is_stream:
            self._comparison = BatchComparison(ctx.verifier, name, self.state)
            self._handles = LazyHandles(self.state, ctx.unread)
        self._starts = 0  # with the current count
        self._is_new_step = False
        self._has_warned = False
        self._setbacks = 0
        self._since_setback = 0
        self._steps = 0
        self.begin_measurement()

    @property
    def is_possible(self) -> bool:
        return bool(self.count or self.is_auto)

    def take(self, lane: int, key: Any, load: Callable[[], Any], upcoming: Upcoming) -> Any:
        """Return the result of ``load()``, which ``upcoming`` yields under ``key``, from a loader if possible."""
        if not self.is_possible:
            return load()
        begun = time.perf_counter()
        failure = None
        try:
            loaded = self._from_loader(lane, key, load, upcoming) if self.count else None
        except (LoaderFailed, OSError) as error:  # such as a full /dev/shm, where a DataLoader keeps its semaphores
            loaded = None
            failure = error
        if loaded is None:
            self.close()
            loaded = timed(load)
        if failure is not None:
            self._fail(failure)
        self._is_new_step = False

        item, load_s, cpu_s = loaded
        self._items += 1
        self._load_s += load_s
        self._cpu_s += cpu_s
        self._waited_s += time.perf_counter() - begun
        return item

    def _from_loader(self, lane: int, key: Any, load: Callable[[], Any], upcoming: Upcoming) -> Any:
        """Return the result of ``timed(load)``, or None if the loaders are outdated."""
        comparison = self._comparison
        if not self.processes:
            processes = self._start(lane, key, load, upcoming)
            is_compared = comparison is not None
        elif changed := self._changed():
            if comparison is None:
                self._warn_of_difference(f"training changed {changed[0]} after a loader had read the stream ahead")
            if not self._was_reseeded(changed):
                self._set_back(f"Training keeps changing {changed[0]}, so loaders cannot read ahead.")
            return None
        else:
            processes = [self.processes[lane % len(self.processes)]]
            is_compared = comparison is not None and (comparison.is_due(len(self.processes)) or self._is_last_step)

        # The worker loads its own batch first, because it may have to wait for the loaders anyway.
        reference = timed(load) if is_compared else None
        try:
            results = [self._receive(process, key) for process in processes]
        except LoaderFailed as error:
            if reference is None:
                raise
            self._fail(error)
            return reference
        if None in results:
            self.close()
            return reference
        self._since_setback += 1
        if comparison is None:
            return results[0]

        is_suspect = any(process.is_suspect for process in processes)
        if reference is None and is_suspect and comparison.is_suspect_due():
            reference = timed(load)
        if reference is None:
            return results[0]
        comparison.charge(reference[1])
        if comparison.accepts([batch for batch, _, _ in results], reference[0], load, is_suspect):
            self._remember()  # the worker's load may have filled a cache
        else:
            self.give_up()  # new loaders would miss the next change too
        return reference

    def _start(self, lane: int, key: Any, load: Callable[[], Any], upcoming: Upcoming) -> list[LoaderProcess]:
        """Fork the loaders, and return those that begin with the item ``key``.

        If all begin with the same batch, the worker can check them all with one load. That delays the following ones,
        so it becomes rarer as the same loaders are started again, as for each evaluation.
        """
        assert self.ctx is not None
        self._remember()
        self._starts += 1
        count = int(min(self.count, self.lanes))
        timeout_s = max(1.0, self.ctx.config.deadline_s / 3)  # before the launcher restarts the run
        gpu = None
        if self.ctx.device.type == "cuda" and not self._is_stream:  # a stream's examples are not collated yet
            gpu = self.ctx.device
        first = []
        if self._comparison is not None:
            self._comparison.unchecked = 0
            if is_due(self._starts):
                first = [(key, load)]
        for number in range(count):
            extra = [] if number == lane % count else first
            produce = partial(self._produce, extra, upcoming, number, count)
            self.processes.append(LoaderProcess(produce, timeout_s, gpu))
        return list(self.processes) if first else [self.processes[lane % count]]

    def _remember(self) -> None:
        assert self.ctx is not None
        self.state.remember()
        if self._comparison is not None and self.name == "training":  # validation loaders end with their evaluation
            self._contents = watch(self.state.references(), self.ctx.task)

    def _changed(self) -> list[str]:
        return self.state.changed() or [path for path, each in self._contents.items() if each.has_changed()]

    def _was_reseeded(self, changed: list[str]) -> bool:
        """Return True if the worker has reseeded a generator, as it does if validation uses the same transforms."""
        assert self.ctx is not None
        if not self.ctx.task.reseeds_generators:
            return False
        nodes = self.state.references()
        return any(isinstance(nodes[path].value, GENERATORS) for path in nodes.keys() & changed)

    def _produce(self, extra: list[Request], upcoming: Upcoming, number: int, count: int) -> Iterator[Any]:
        """Yield the ``extra`` items, and then those of loader ``number`` of ``count``."""
        if self._handles is not None:
            self._handles.reset()
            self.state.remember()
        for key, load in chain(extra, upcoming(lambda lane: lane % count == number)):
            yield key, timed(load), self.state.grown()

    def _receive(self, process: LoaderProcess, key: Any) -> Any:
        """Return the loader's result for ``key``, or None. Drop the items of any steps that the worker has skipped."""
        for _ in range(AHEAD + 1):
            found_key, loaded, grown = process.take()
            if grown:
                self._warn_of_difference(f"each loader fills its own {grown[0]}, which is safe only for a cache")
            if found_key == key:
                return loaded
        return None

    @property
    def _is_last_step(self) -> bool:
        """Whether the run ends with this step. Comparing it finds any lasting difference, even in a short run."""
        ctx = self.ctx
        assert ctx is not None
        first_step = 0 if ctx.resume is None else ctx.resume.step
        return self.name == "training" and first_step + self._steps == ctx.total_steps and self._is_new_step

    def _fail(self, error: Exception) -> None:
        self.close()
        self._set_back(f"A {self.name} loader failed: {without_own_frames(str(error))}", is_reported=True)

    def give_up(self) -> None:
        self.count = 0
        self.is_auto = False
        self.close()

    def _warn_of_difference(self, why: str) -> None:
        if self.ctx is not None and not self._has_warned:
            text = f"The result may differ from that of --loaders 0, because {why}."
            self.ctx.emit("warning", text=with_page(text, "loaders"), once=True)
        self._has_warned = True

    def _set_back(self, why: str, is_reported: bool = False) -> None:
        assert self.ctx is not None
        self._setbacks = 1 if self._since_setback > RECENT_ITEMS else self._setbacks + 1
        self._since_setback = 0
        if self._setbacks == MAX_SETBACKS:
            self.give_up()
            text = f"Worker {self.ctx.rank} continues without loaders. {why}"
            self.ctx.emit("warning", text=with_page(text, "loaders"))
        elif is_reported and self._setbacks == 1:
            self.ctx.emit("warning", text=with_page(f"Worker {self.ctx.rank} restarts its loaders. {why}", "loaders"))

    def step(self) -> None:
        """Mark the start of a step. With ``--loaders auto``, add loaders if the latest steps call for them."""
        if self.is_auto and self._steps in AUTO_STEPS:
            if self._steps == 1 and not self.count:
                self.state.remember()
            if self._steps > 1 and self._load_s > MIN_ITEM_S * self._items:
                self._adapt()
            self.begin_measurement()
        self._steps += 1
        self._is_new_step = True

    def _adapt(self) -> None:
        ctx = self.ctx
        assert ctx is not None
        other_s = time.perf_counter() - self._measured_from - self._waited_s
        workers = ctx.facts.machines.per_host or ctx.world
        cores = (
            max(1.0, ctx.facts.machines.cores / workers)
            if ctx.device.type == "cpu"
            else 1 + ctx.facts.machines.cores / workers
        )
        needed = int(min(self.lanes, loaders_needed(self._load_s, self._cpu_s, other_s, cores)))

        if needed <= self.count or self._waited_s <= MIN_GAIN * other_s:
            return
        if 0 < memory_left() < workers * private_bytes():  # after a fork, each page that is written exists twice
            text = (
                f"Training waits for its {self.name} data, but this machine has too little free memory for more "
                "loaders. To start them anyway, set --loaders to a number."
            )
            ctx.emit("warning", text=with_page(text, "loaders"), once=True)
        elif not self.count and (grown := self.state.grown()):
            self.is_auto = False
            text = (
                f"No {self.name} loaders are started, because {grown[0]} grows, and each loader would fill its own "
                "copy. If it is only a cache, set --loaders to a number."
            )
            ctx.emit("warning", text=with_page(text, "loaders"), once=True)
        else:
            self.count = needed
            self._starts = 0
            self.close()
            ctx.emit("loaders", dataset=self.name, count=needed)

    def begin_measurement(self) -> None:
        self._measured_from = time.perf_counter()
        self._items = 0
        self._load_s = self._cpu_s = self._waited_s = 0.0

    def accept_changes(self) -> None:
        """Start again from the dataset's current state, after Weft itself has changed it."""
        self.close()
        if self.is_auto:
            self.state.remember()

    def close(self) -> None:
        """End the loader processes. The next ``take`` starts new ones."""
        while self.processes:
            self.processes.pop().close()


def timed(load: Callable[[], Any]) -> tuple[Any, float, float]:
    """Return the result of ``load()``, the seconds that it would take on an idle machine, and its CPU seconds."""
    begun = uncontended_time()
    cpu_begun = time.process_time()
    item = load()
    return item, uncontended_time() - begun, time.process_time() - cpu_begun
