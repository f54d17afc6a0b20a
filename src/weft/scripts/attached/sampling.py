"""Samples the global batches of a prepared loader, and replays them when a run resumes in the middle of an epoch.

Every worker runs the script's own sampler with the random state of worker 0. All workers therefore get the global
batches that a single process would get.
"""

from __future__ import annotations

import gc
import itertools
import zlib
from collections.abc import Callable, Iterator, Sized
from dataclasses import dataclass, field
from typing import Any

from torch.utils import data

from weft.scripts.attached.random_numbers import SharedRandomStream, State
from weft.scripts.attached.script_state import Keys, SamplerState

AHEAD = 256  # batches that are drawn at once from torch's own samplers, to amortize switching the random state
TORCH_SAMPLERS = (data.SequentialSampler, data.RandomSampler, data.SubsetRandomSampler, data.WeightedRandomSampler)
NOT_REPLAYED = (
    "After the resume, the loader's sampler did not repeat the batches from before the checkpoint. Weft has restored "
    "its attributes, but if it depends on anything else, the rest of this epoch may repeat or skip examples. Keep its "
    "state in attributes, or save at the end of an epoch."
)


@dataclass(eq=False)
class Progress:
    """The progress of one pass over a loader. Checkpoints store the fields by position, so do not reorder them."""

    random_state: State  # the state at the start of the pass
    batches: int = 0  # the number that the script has received
    #: For custom samplers: their state when the pass began, the number of draws, and a checksum of the drawn batches.
    sampler_state: list[tuple[Keys, Any]] = field(default_factory=list)
    draws: int = 0
    digest: int = 0


def is_custom(batch_sampler: Any) -> bool:
    """Return True unless this is torch's ``BatchSampler`` around one of torch's stateless samplers."""
    return type(batch_sampler) is not data.BatchSampler or type(batch_sampler.sampler) not in TORCH_SAMPLERS


def draw_ahead(batch_sampler: Any, common: SharedRandomStream) -> Iterator[list[Any]]:
    with common.drawing():
        batches = iter(batch_sampler)
    while True:
        with common.drawing():
            drawn = [list(batch) for batch in itertools.islice(batches, AHEAD)]
        yield from drawn
        if len(drawn) < AHEAD:
            return


def draw_on_demand(
    sampler: SamplerState, common: SharedRandomStream, progress: Progress, warn: Callable[[str], None]
) -> Iterator[list[Any]]:
    """Yield the indices of each batch without sampling ahead, because a custom sampler may adapt to the training.

    After a resume, the sampler first replays the earlier batches of this pass from its state at the start of the pass.
    Its state is then set to the one in the checkpoint.
    """
    saved_draws = progress.draws
    saved_digest = progress.digest
    if saved_draws:
        sampler.restore(progress.sampler_state)
    else:
        progress.sampler_state = sampler.changes()
    progress.digest = 0
    with common.drawing():
        batches = iter(sampler.batch_sampler)
    for progress.draws in itertools.count(1):
        with common.drawing():
            batch = next(batches, None)
            indices = None if batch is None else list(batch)
        progress.digest = zlib.crc32(repr(indices).encode(), progress.digest)
        if progress.draws == saved_draws or (indices is None and progress.draws < saved_draws):
            sampler.restore(sampler.loaded)
            if progress.digest != saved_digest:
                warn(NOT_REPLAYED)
        if indices is None:
            return
        yield indices


def with_full_end(
    batches: Iterator[list[Any]], batch_sampler: Any, least: int, may_regroup: Callable[[int], bool]
) -> Iterator[list[Any]]:
    """Yield ``batches``, and move examples from the second-to-last batch into a last batch that is too small.

    Batches from a custom batch sampler are never changed, because they may be meaningful groups, such as the documents
    of one query.

    Args:
        least: The minimum size of the last batch.
        may_regroup: Takes the original size of the last batch, and returns whether examples may be moved.
    """
    if type(batch_sampler) is data.BatchSampler and isinstance(batch_sampler.sampler, Sized):
        full, rest = divmod(len(batch_sampler.sampler), batch_sampler.batch_size)
        if full and not batch_sampler.drop_last and 0 < rest < least <= (batch_sampler.batch_size + rest) // 2:
            yield from itertools.islice(batches, full - 1)
            if may_regroup(rest):
                both = [index for batch in itertools.islice(batches, 2) for index in batch]
                yield from filter(None, (both[:-least], both[-least:]))
    yield from batches


def is_enumerated() -> bool:
    """Guess whether the script is iterating the loader with an ``enumerate`` that starts at 0 or 1."""
    alive: list[Any] = [each.__reduce__()[1] for each in gc.get_objects() if type(each) is enumerate]
    return any(
        start <= 1 and (getattr(source, "gi_running", False) or isinstance(source, zip | itertools.islice))
        for source, start in alive
    )
