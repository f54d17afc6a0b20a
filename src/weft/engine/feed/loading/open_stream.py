"""One pass over a stream or a shard, and how it is reopened at a saved position.

A stream's ``state_dict`` may omit something, such as a shuffle buffer. So a position includes a ``Mark``, from which
the stream is read again and compared. If the examples differ, the stream is replayed from its start.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Generator, Mapping
from dataclasses import dataclass
from itertools import islice
from typing import Any, Literal, NamedTuple
from weakref import WeakValueDictionary

import msgspec

from weft.data.seeding import key_int
from weft.engine.feed.loading.stream_libraries import is_hugging_face, is_webdataset, name_of, stream_of
from weft.engine.inspection.fingerprints import sample_of
from weft.engine.inspection.object_parts import has_state_dict
from weft.engine.inspection.rng_state import seed_everything
from weft.errors import DataError
from weft.utils.run_origin import Sample

COMPARED_EXAMPLES = 2  # at each end of a chunk; a stride could coincide with a period of the stream

#: How a reopened stream compared with its mark. "replayed" means that only a replay from its start was the same.
Verdict = Literal["same", "replayed", "different", "unmarked"]

#: The streams that this process has opened, by ID. A stream may outlive its reader.
_opened = WeakValueDictionary[int, Any]()


class Mark(NamedTuple):
    """A chunk that the run has read."""

    offset: int
    state: Any  # the stream's state_dict before the chunk, or None
    sample: list[Any]


@dataclass
class Cursor:
    """A position in one shard, or in the whole stream if ``shard`` is None. Checkpoints store the fields in order."""

    shard: int | None = None
    lane: int = 0  # the shard's place in the worker's list for this epoch
    offset: int = 0  # the examples before the current chunk
    state: Any = None  # the stream's state_dict at ``offset``, if it was recorded
    used: int = 0  # the examples that were taken from the current chunk
    mark: tuple[int, Any, list[Any]] | None = None  # the fields of the latest ``Mark``


@dataclass
class Source:
    """A stream, and how it is read.

    Attributes:
        uses_state: Whether to position the stream with its ``state_dict``, if it has one.
        has_history: Whether a pass depends on the earlier ones in a way that no ``state_dict`` describes.
        is_unrepeatable: Whether each copy of the stream yields other examples.
        is_changed: Whether the user has changed the task since the checkpoint.
        renew: Returns a copy of the stream that has never been read, or None if it would be cut off from the task.
        is_independent: Returns True if the stream shares nothing with the task that training may change.
        remember: Returns a function that undoes what the stream writes to the task from then on.
    """

    dataset: Any
    seed: int
    chunk_size: int
    uses_state: bool = True
    has_history: bool = False
    is_unrepeatable: bool = False
    is_changed: bool = False
    renew: Callable[[], Any] | None = None
    is_independent: Callable[[], bool] = lambda: False
    remember: Callable[[], Callable[[], None]] | None = None

    def rewind(self) -> bool:
        """Replace the stream with an unread copy if it has been read. Return False if that is not possible."""
        if id(self.dataset) not in _opened:
            return True
        dataset = self.renew() if self.renew else None
        if dataset is not None:
            self.dataset = dataset
        return dataset is not None

    @property
    def may_count_passes(self) -> bool:
        """Whether only the end of an epoch can show how the next one begins."""
        is_told = hasattr(self.dataset, "set_epoch") or (self.uses_state and has_state_dict(self.dataset))
        return not (is_told or is_webdataset(self.dataset) or self.is_unrepeatable)


class OpenStream:
    """An iterator that starts at ``offset``, where the stream had ``state``.

    The global generators are seeded from the position of each chunk, so a random stream yields the same examples in
    every process.
    """

    def __init__(self, source: Source, epoch: int, shard: int | None, offset: int = 0, state: Any = None) -> None:
        _opened[id(source.dataset)] = source.dataset
        self.source = source
        self.epoch = epoch
        self.shard = shard
        self._key = ("stream", epoch) if shard is None else ("shard", epoch, shard)
        if not source.uses_state:
            state = None
        if state is not None and not offset:
            continue_after_epoch(source.dataset, state)

        seed = key_int(source.seed, *self._key)
        self.stream = stream_of(source.dataset, epoch, shard, seed)
        self.offset = 0
        if state is not None and offset:
            self.stream.load_state_dict(copy.deepcopy(state))
            self.offset = offset
        seed_everything(seed)
        self._iterator = iter(self.stream)

    def state(self) -> Any:
        if self.source.uses_state and has_state_dict(self.stream):
            return copy.deepcopy(self.stream.state_dict())
        return None

    def read(self) -> list[Any]:
        """Return the next chunk, which is short at the end of the stream."""
        seed_everything(key_int(self.source.seed, *self._key, self.offset))
        examples: list[Any] = []
        try:
            examples.extend(islice(self._iterator, self.source.chunk_size))
        except Exception as error:
            error.add_note(f"This happened while reading example {self.offset + len(examples)} of {self._name}.")
            raise
        self.offset += len(examples)
        return examples

    def skip(self, end: int | None) -> Generator[str, None, None]:
        """Read up to ``end``, or to the end of the stream. Yield a progress message after each chunk."""
        while self.offset != end and len(self.read()) == self.source.chunk_size:
            total = "" if end is None else f" of {end:,}"
            yield f"Replaying {self._name}: example {self.offset:,}{total} in epoch {self.epoch + 1}"

    def reaches(self, mark: Mark) -> Generator[str, None, bool]:
        """Read to the end of the marked chunk, and return True if it has the same examples."""
        yield from self.skip(mark.offset)
        return Sample(*sample_of_chunk(self.read())).equals(Sample(*mark.sample))

    @property
    def _name(self) -> str:
        return "the stream" if self.shard is None else f"shard {self.shard}"


def reopen(source: Source, epoch: int, cursor: Cursor) -> Generator[str, None, tuple[OpenStream, Verdict]]:
    """Open the stream at ``cursor``, and yield progress messages meanwhile."""
    # The task's attributes already include the effects of the examples that are read again.
    undo = source.remember() if source.remember else lambda: None

    verdict: Verdict = "unmarked"
    if cursor.mark is not None and cursor.offset:
        opened, verdict = yield from find_mark(source, epoch, cursor.shard, Mark(*cursor.mark))
    elif cursor.mark is not None:  # from the previous epoch
        opened, verdict = yield from find_mark(source, epoch - 1, None, Mark(*cursor.mark))
        yield from opened.skip(None)
        if not is_rebuilt(source, verdict):
            undo()
        return OpenStream(source, epoch, None), verdict
    elif source.has_history:
        source.rewind()
        yield from replay_epochs(source, epoch, cursor.shard)
        undo()
        opened = OpenStream(source, epoch, cursor.shard)
    else:
        opened = OpenStream(source, epoch, cursor.shard, cursor.offset, cursor.state)

    # The latest state is the best guess for a stream that is live, or that training has changed since the mark.
    prefers_state = verdict == "different"
    if verdict == "same":
        yield from opened.skip(cursor.offset)
        if not is_hugging_face(opened.stream):  # which has several states for one position
            prefers_state = not sample_of(opened.state()).equals(sample_of(cursor.state))
    if prefers_state and source.uses_state and cursor.state is not None:
        undo()
        return OpenStream(source, epoch, cursor.shard, cursor.offset, cursor.state), verdict

    yield from opened.skip(cursor.offset)
    if verdict != "unmarked" and not is_rebuilt(source, verdict):
        undo()
    if opened.offset < cursor.offset and not source.is_unrepeatable:
        raise DataError(
            f"{name_of(source.dataset)} ended after {opened.offset} examples in epoch {epoch + 1}, but the run had "
            f"already read {cursor.offset}. Restore the data, or start a new run."
        )
    return opened, verdict


def is_rebuilt(source: Source, verdict: Verdict) -> bool:
    """Return True if a replay from the start gave the right examples, so that what it wrote is right too."""
    return verdict == "replayed" or (verdict == "same" and source.has_history)


def find_mark(
    source: Source, epoch: int, shard: int | None, mark: Mark
) -> Generator[str, None, tuple[OpenStream, Verdict]]:
    """Open the stream after the marked chunk, by the shortest way that gives the same examples."""
    if source.has_history:
        source.rewind()
    else:
        opened = OpenStream(source, epoch, shard, mark.offset, mark.state)
        if (yield from opened.reaches(mark)):
            return opened, "same"
        if source.is_unrepeatable or source.is_changed or not source.rewind():
            return opened, "different"

    yield from replay_epochs(source, epoch, shard)
    opened = OpenStream(source, epoch, shard)
    if not (yield from opened.reaches(mark)):
        return opened, "different"
    return opened, "same" if source.has_history else "replayed"


def replay_epochs(source: Source, epoch: int, shard: int | None) -> Generator[str, None, None]:
    """Read the epochs before ``epoch``, unless the stream is divided."""
    for earlier in range(epoch if shard is None else 0):
        yield from OpenStream(source, earlier, None).skip(None)


def continue_after_epoch(dataset: Any, state: Any) -> None:
    """Load the state from the end of an epoch, which either has an empty pass left or starts the next one."""
    if is_hugging_face(dataset):  # set_epoch selects everything
        return
    dataset.load_state_dict(copy.deepcopy(state))
    if list(islice(dataset, 1)):
        dataset.load_state_dict(copy.deepcopy(state))


def sample_of_chunk(examples: list[Any]) -> list[Any]:
    """Return the fields of a ``Sample`` of a few examples, without WebDataset's paths, which depend on the host."""
    compared = []
    for example in examples[:COMPARED_EXAMPLES] + examples[-COMPARED_EXAMPLES:]:
        if isinstance(example, Mapping):
            compared.append({key: example[key] for key in example if key not in ("__url__", "__local_path__")})
        else:
            compared.append(example)
    return list(msgspec.structs.astuple(sample_of(compared)))
