"""Datasets that are streamed from files, and need not fit in memory.

The files are scanned once and divided into *parts*, which are blocks of records that are loaded at once. A *shard* is a
sequence of parts that is assigned to one worker. ``ShardSampler`` shuffles the records of ``GROUP`` parts at a time, so
a reader that caches that many parts loads each part once per epoch.
"""

from __future__ import annotations

import glob
import io
import json
import logging
import math
import os
import time
import warnings
from bisect import bisect
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import asdict
from hashlib import blake2b
from pathlib import Path
from typing import Any, BinaryIO

import msgspec
import numpy as np

from weft.data.declared_formats import with_schema
from weft.data.formats import BY_SUFFIX, Csv, FileIndex, Format, JsonLines, LoadedPart, Parquet, Scan
from weft.data.mirrors import BLOCK, Locations, MirroredFile, Paths, Warn, as_list, scan_copies
from weft.data.partition import Indices
from weft.data.remote import absolute, file_size
from weft.data.scanned_file import ScannedFile
from weft.data.schema import Schema
from weft.data.tables.columns import Columns, Lazy
from weft.data.tables.files import AUTO, CHUNK, open_file, uncompressed_name
from weft.data.tables.layout import TableOptions
from weft.data.unpacked import UnpackedFiles
from weft.errors import BucketUnavailable, ConfigError, DataError
from weft.utils.background import in_parallel
from weft.utils.name_lists import counted
from weft.utils.urls import is_url

GROUP = 16  # number of parts that are held in memory and shuffled together
MB = 1 << 20
UNPACK_MB = 4096.0
SCAN_THREADS = 8  # each may hold a part in memory and a table on disk
PROGRESS_FILES = 100  # files between progress messages
OUTAGE_S = 6 * 3600  # how long a reader waits for an object store
DECLARATION = "weft.schema"  # the only key of ``Index.schema`` if the table is declared

_collectors: ContextVar[tuple[list[Schema | None], ...]] = ContextVar("scanned_schemas", default=())


@contextmanager
def scanned_schemas() -> Iterator[list[Schema | None]]:
    """Yield a list that collects the schema of each table that this thread scans, or None if its types are inferred."""
    schemas: list[Schema | None] = []
    token = _collectors.set((*_collectors.get(), schemas))
    try:
        yield schemas
    finally:
        _collectors.reset(token)


class Index(msgspec.Struct, frozen=True):
    """The JSON-serializable result of scanning the files.

    It is built once and sent to every worker, so each worker opens only the files that it reads.
    """

    schema: dict[str, Any]
    split: int
    files: list[FileIndex]
    format: str = ""
    buffer_bytes: int = 0
    # Stored only if the files exceed it. A run that started without it keeps its order, and all its unpacked files.
    unpack_bytes: int | msgspec.UnsetType = msgspec.UNSET

    @property
    def unpack_limit(self) -> float:
        return self.unpack_bytes or math.inf

    def unpacked_sizes(self) -> list[int]:
        """Estimate the bytes of each file's unpacked copy, which are 0 if the file is read in place."""
        return [file.unpacked_bytes(self.buffer_bytes // GROUP) for file in self.files]

    @property
    def num_records(self) -> int:
        return sum(sum(file.counts) for file in self.files)

    @property
    def has_checksums(self) -> bool:
        return self.files[0].checksums is not None

    def shards(self) -> list[list[int]]:
        """Return the part indices of each shard. Parts are numbered consecutively across all files."""
        shards = []
        first = 0
        for file in self.files:
            parts = len(file.counts)
            num = min(self.split, parts)
            shards += [list(range(first + parts * k // num, first + parts * (k + 1) // num)) for k in range(num)]
            first += parts
        return shards

    def part_sizes(self) -> list[int]:
        return [count for file in self.files for count in file.counts]

    def digest(self) -> str:
        """Return a hash of the index, which is used to check that a resumed run reads the same data."""
        return blake2b(msgspec.json.encode(self), digest_size=8).hexdigest()


class Shards:
    """A dataset that streams records from files. ``Task.data()`` can return it as the training or validation set.

    A record is a row of an array, a dict of column values, or a line of text. Without a transform or a custom
    ``collate``, a batch is a tensor or a dict of tensors, and text is returned in lists. Only the columns that are
    accessed are converted.

    The options from ``encoding`` onward are detected by default. If a file is ambiguous or invalid, scanning it raises
    a ``DataError`` that names the option to set or the line to fix.

    Args:
        paths: A file, a glob, or an iterable of them. Each can be a URL, such as ``"s3://bucket/*.parquet"``.
        mirrors: Other copies of the dataset, which are read when a file is missing, unreadable or corrupt. Each is a
            copy of the deepest folder that contains all ``paths``. Pass that folder, or the same glob or file list in
            it. The scan reads every copy in full to compare them, unless all are objects with the same ETag.
        format: A format from ``weft.data.formats``. By default, it is chosen by the suffix, such as ``.npy``, ``.csv``,
            ``.parquet``, ``.txt`` or ``.jsonl``.
        schema: The declared columns of a table. The scan checks every record against it, and infers nothing from them.
        transform: Function that turns one record into an example. The task's ``collate`` batches the examples.
        batch_transform: Function that turns many records into a batch, which is faster than ``transform``. It receives
            an array, a dict of arrays, or an object array of strings.
        split: Number of shards per file. Each shard is read by one worker.
        buffer_mb: Megabytes of file data that each worker holds and shuffles. Text, CSV and Parquet data take several
            times as much memory once decoded.
        unpack_mb: Megabytes of temporary files that each worker keeps for files without random access, such as
            compressed ones. A worker with more data shuffles this much of it at a time, but at least two files.
        encoding: Text encoding, such as ``"cp1252"``.
        separator: Column separator, such as ``";"`` or ``"tab"``.
        decimal: Decimal separator, ``"."`` or ``","``.
        header: Line number of the header, starting at 1, or ``"no"``.
        footer: Number of lines to skip at the end of each file.
        sheet: Name of the sheet to read from a spreadsheet.

    Raises:
        ConfigError: If an argument is invalid, or if both transforms are given.

    Example:
        >>> corpus = Shards("corpus/*.npy")
        >>> mirrored = Shards("/ssd/corpus/*.npy", mirrors=["/nfs/corpus"])
        >>> clicks = Shards("clicks-*.parquet", batch_transform=lambda columns: (features(columns), columns["clicked"]))
    """

    def __init__(
        self,
        paths: Paths,
        *,
        mirrors: str | Path | Iterable[Paths] | None = None,
        format: Format | None = None,
        schema: Schema | None = None,
        transform: Callable[[Any], Any] | None = None,
        batch_transform: Callable[[Any], Any] | None = None,
        split: int = 1,
        buffer_mb: float = 64.0,
        unpack_mb: float = UNPACK_MB,
        encoding: str = AUTO,
        separator: str = AUTO,
        decimal: str = AUTO,
        header: str | int = AUTO,
        footer: str | int = AUTO,
        sheet: str = "",
    ) -> None:
        if transform is not None and batch_transform is not None:
            raise ConfigError("Shards: transform and batch_transform are mutually exclusive. Pass only one of them.")
        if split < 1:
            raise ConfigError(f"Shards: split={split} is invalid. Use 1 (one shard per file) or more.")
        if not buffer_mb > 0:
            raise ConfigError(f"Shards: buffer_mb={buffer_mb} is invalid. Use a positive number of megabytes.")
        if not 0 < unpack_mb < math.inf:
            raise ConfigError(f"Shards: unpack_mb={unpack_mb} is invalid. Use a positive, finite number of megabytes.")
        if not isinstance(schema, Schema | None):
            raise ConfigError(f"Shards: schema={schema!r} is invalid. Pass a weft.data.Schema.")
        self.schema = schema
        self.paths = as_list(paths)
        if not self.paths:
            raise ConfigError("Shards: no paths were given. Pass a file, a glob, or a list of them.")
        others = [mirrors] if isinstance(mirrors, (str, Path)) else list(mirrors or ())
        self.locations = Locations(self.paths, others) if others else None
        self.format = format
        self.transform = transform
        self.batch_transform = batch_transform
        self.split = split
        self.buffer_bytes = int(buffer_mb * MB)
        self.unpack_bytes = max(1, round(unpack_mb * MB))
        given = {
            "encoding": encoding,
            "separator": separator,
            "decimal": decimal,
            "header": str(header),
            "footer": str(footer),
        }
        self._options = {name: value for name, value in given.items() if value != AUTO} | (
            {"sheet": sheet} if sheet else {}
        )
        stated = TableOptions(**self._options)
        # Normalize the values, for example windows-1252 to cp1252.
        self._options = {name: getattr(stated, name) for name in self._options}

    def files(self) -> list[str]:
        """Expand ``paths`` into a list of files.

        Returns:
            The absolute paths, sorted within each glob. They include the files that exist only in a mirror.

        Raises:
            DataError: If a glob matches no file, or if a file is listed twice.
        """
        matches: list[str] = []
        for number, path in enumerate(self.paths):
            if self.locations:
                some = self.locations.expand(number)
            elif is_url(path):
                some = Locations([path], []).expand(0)
            else:
                is_glob = glob.has_magic(path) and not os.path.exists(path)
                some = sorted(filter(os.path.isfile, glob.glob(path, recursive=True))) if is_glob else [path]
            if not some:
                also = f", nor in {' or '.join(self.locations.roots[1:])}" if self.locations else ""
                hint = "does the bucket exist?" if is_url(path) else f"working directory: {os.getcwd()}"
                raise DataError(f"No file matches {path!r} ({hint}){also}. Fix the glob, or create the files.")
            matches += map(absolute, some)
        every = [copy for path in matches for copy in self._copies(path)]  # a recursive glob may reach into a mirror
        if len(set(every)) < len(every):
            twice = next(path for path in every if every.count(path) > 1)
            raise DataError(
                f"{twice} is listed twice among the shards, so its records would be duplicated. List it only once."
            )
        return matches

    def scan(self, warn: Warn = warnings.warn, *, checksums: bool = False) -> Index:
        """Scan the files to count their records and validate their content, without loading them fully into memory.

        Args:
            warn: Function that receives a warning for each damaged copy of a mirrored file.
            checksums: Whether to identify files by their content instead of their modification time. Mirrors imply it.

        Returns:
            An index of the files and their parts.

        Raises:
            DataError: If a file is unreadable or invalid, the schemas or mirrors differ, or there are no records.
            ConfigError: If an option does not apply to the files.

        Example:
            >>> num_records = Shards("corpus/*.npy").scan().num_records
        """
        paths = self.files()
        scans: Iterable[tuple[str, Scan, FileIndex]]
        if self.locations or checksums or any(map(is_url, paths)):
            scans = _map_files(
                lambda path: scan_copies(self._copies(path), self._scan_open, warn, self._window_bytes), paths
            )
            format = self._format([good for good, _, _ in scans])  # a ZIP archive must be intact to show its format
        else:
            format = self._format(paths)
            scans = map(self._scan_file, paths)
        schema: dict[str, Any] | None = None
        entries: list[FileIndex] = []
        for path, scan, entry in scans:
            schema = scan.schema if schema is None else format.join(schema, scan.schema, (entries[0].path, path))
            entries.append(entry)
        assert schema is not None
        if self.schema:
            schema = {DECLARATION: self._declaration()}
        if self.schema or isinstance(format, Csv | Parquet):  # in Parquet, one null turns integers into floats
            for collected in _collectors.get():
                collected.append(self.schema)
        index = Index(schema, self.split, entries, format.name, self.buffer_bytes)
        if index.num_records == 0:
            others = f", and neither does any other of the {len(paths)} files" if len(paths) > 1 else ""
            raise DataError(f"{paths[0]} contains no records{others}. Check that the paths point to the right files.")
        if sum(index.unpacked_sizes()) > self.unpack_bytes:
            index = msgspec.structs.replace(index, unpack_bytes=self.unpack_bytes)
        return index

    def read(self) -> Columns:
        """Scan the files and load all their records into memory.

        Returns:
            A dict with an array for each column of a table, or one array for other formats.

        Raises:
            DataError: As in ``scan``.
            ConfigError: If there is a transform, which applies only to streamed records.

        Example:
            >>> ages = Shards("patients.csv", schema=Schema({"age": float})).read()["age"]
        """
        if self.transform or self.batch_transform:
            raise ConfigError("Shards: read() does not apply transforms. Remove the transform, and call it yourself.")
        reader = Reader(self, self.scan())
        return reader.records(np.arange(len(reader)))

    def _declaration(self) -> str | None:
        """Serialize the schema and the options, which together determine how a declared table is read."""
        return json.dumps([asdict(self.schema), self._options], default=str) if self.schema else None

    def _with_schema(self, format: Format) -> Format:
        return with_schema(format, self.schema) if self.schema else format

    @property
    def _window_bytes(self) -> int:
        """How far a scan may read beyond the start of the part that it parses next."""
        return 2 * (self.buffer_bytes // GROUP) + CHUNK

    def _scan_file(self, path: str) -> tuple[str, Scan, FileIndex]:
        with open_file(path) as file:
            stat = os.fstat(file.fileno())
            scan = self._scan_open(io.BufferedReader(ScannedFile(file, BLOCK, self._window_bytes)), path)
        return path, scan, scan.entry(path, stat.st_size, stat.st_mtime_ns)

    def _scan_open(self, file: BinaryIO, path: str) -> Scan:
        most = max(1, self.buffer_bytes // GROUP)
        # Aim for two parts per shard, so that there are enough wherever the record boundaries fall.
        part_bytes = max(1, min(most, file_size(file) // (2 * self.split)))
        return self._with_schema(self._format([path])).scan(file, path, part_bytes, most)

    def same(self, known: Index, warn: Warn = warnings.warn) -> Index:
        """Check that an index from an earlier ``scan`` is still valid, without scanning again.

        Args:
            known: The index that the run started with.
            warn: As in ``scan``. Only the start of a mirrored file is verified here, and the rest when it is read.

        Returns:
            ``known``, unchanged.

        Raises:
            DataError: If a file was added, removed or modified.
            ConfigError: If ``split``, a size in MB, the schema or an option has changed, or if mirrors were added.
        """
        if known.schema.get(DECLARATION) != self._declaration():
            raise ConfigError(
                "Shards: schema= or a table option differs from the one that the run started with, which would change "
                "the meaning of its records. Restore it, or start a new run."
            )
        if self.locations and not known.has_checksums:
            raise ConfigError(
                "Shards: mirrors cannot be added to a run that started without them, because it has no checksums to "
                "verify them with. Remove mirrors=, or start a new run."
            )
        # A run without a limit accepts the default, and any limit that its files fit.
        needed_mb = sum(known.unpacked_sizes()) / MB
        unpack_mb = self.unpack_bytes / MB
        old_unpack_mb = unpack_mb if unpack_mb >= needed_mb else UNPACK_MB
        if known.unpack_bytes:
            old_unpack_mb = known.unpack_bytes / MB
        for what, old, new in (
            ("unpack_mb", old_unpack_mb, unpack_mb),
            ("split", known.split, self.split),
            ("buffer_mb", known.buffer_bytes / MB, self.buffer_bytes / MB),
        ):
            if old != new:
                raise ConfigError(
                    f"Shards: the run started with {what}={old:g}, and {what}={new:g} would change the order of its "
                    f"records. Resume with {what}={old:g}, or start a new run."
                )
        for file in known.files:
            for option, given in self._options.items():
                if (began := recorded_option(file, option)) not in ("", given):
                    raise ConfigError(
                        f"Shards: {option}={given!r} cannot be used, because the run started reading {file.path} with "
                        f"{option}={began!r}. Remove the option, or start a new run."
                    )
            if known.has_checksums:
                with self._open(file, set(), warn) as opened:
                    opened.read(1)
            elif not os.path.exists(file.path):
                raise DataError(
                    f"{file.path} no longer exists. It had {file.size} bytes and "
                    f"{counted(sum(file.counts), 'record')} when the run started. Restore the file, or start a new "
                    "run."
                )
        now = self.files()
        then = {file.path for file in known.files}
        if added := [path for path in now if path not in then]:
            raise DataError(
                f"{added[0]} was not among the shards when the run started, and a run must resume with the same data. "
                "Exclude the file, or start a new run."
            )
        if left := sorted(then - set(now)):
            raise DataError(
                f"{left[0]} was among the shards when the run started, but is no longer included. Pass the same "
                "paths, or start a new run."
            )
        if not known.has_checksums:
            for file in known.files:
                with open_file(file.path) as opened:
                    check_unchanged(opened, file)
        return known

    def _copies(self, path: str) -> list[str]:
        return self.locations.copies(path) if self.locations else [path]

    @contextmanager
    def _open(self, entry: FileIndex, failed: set[str], warn: Warn) -> Iterator[BinaryIO]:
        """Open a file with the content that it had when it was scanned, or raise a DataError."""
        if entry.checksums is not None:
            with io.BufferedReader(MirroredFile(entry, self._copies(entry.path), failed, warn)) as mirrored:
                yield mirrored
            return
        with open_file(entry.path) as file:
            check_unchanged(file, entry)
            yield file

    def _format(self, paths: Sequence[str]) -> Format:
        return (self.format or self._format_by_name(paths)).options(self._options)

    def _format_by_name(self, paths: Sequence[str]) -> Format:
        suffixes = sorted({Path(uncompressed_name(path)).suffix.lower() for path in paths})
        formats = [BY_SUFFIX.get(suffix) for suffix in suffixes]
        if any(format is None or format != formats[0] for format in formats[1:]):
            raise DataError(
                f"All shards must have the same format, but the files end in {', '.join(suffixes)}. Narrow the glob."
            )
        if formats[0] is None:
            raise DataError(
                f"Cannot infer the format of {paths[0]} from its suffix. The known suffixes are "
                f"{', '.join(BY_SUFFIX)}. Specify the format, for example Shards(..., "
                "format=weft.data.formats.Lines())."
            )
        return formats[0]

    def __repr__(self) -> str:
        first, *others = self.paths
        return f"Shards({first} and {len(others)} more)" if others else f"Shards({first})"


class Reader:
    """A map-style dataset over the records of ``Shards``, which keeps the ``GROUP`` most recently used parts in memory.

    Whenever the reader loads a part, it checks that the file has not changed since the scan. If it has and a
    mirror is intact, the reader uses the mirror and calls ``warn`` once.
    """

    def __init__(self, shards: Shards, index: Index, warn: Warn = warnings.warn) -> None:
        self.shards = shards
        self.index = index
        self.warn = warn
        self._failed: set[str] = set()
        self._cached_parts = GROUP
        if index.has_checksums and shards.format is None:  # the first copy of a ZIP archive may not be readable
            self.format = next(one for one in BY_SUFFIX.values() if one.name == index.format).options(shards._options)
            if shards.schema and index.format == JsonLines.name:  # it shares its name with plain lines
                self.format = JsonLines()
        else:
            self.format = shards._format([file.path for file in index.files])
        self.format = shards._with_schema(self.format)
        self._first = np.cumsum([0, *index.part_sizes()])  # (parts + 1,) index of each part's first record
        self._file_first = np.cumsum([0, *(len(file.counts) for file in index.files)])  # each file's first part
        self._blocks: OrderedDict[int, LoadedPart] = OrderedDict()  # most recently used last
        self._unpacked = UnpackedFiles(self.format, index.files, index.unpacked_sizes(), index.unpack_limit)

    def for_random_access(self) -> Reader:
        """Keep all parts in memory, and return ``self``. Raise ConfigError if the files exceed the buffer."""
        nbytes = sum(file.size for file in self.index.files)
        if nbytes > self.shards.buffer_bytes:
            raise ConfigError(
                f"{self.shards} is larger than its buffer, but federated clients read their examples in random order. "
                f"Set buffer_mb={nbytes // MB + 1} or more to keep it in memory, or use a map-style dataset."
            )
        self._cached_parts = len(self._first)
        return self

    def __len__(self) -> int:
        return int(self._first[-1])

    def __getitem__(self, number: int) -> Any:
        if not 0 <= number < len(self):
            raise IndexError(f"Record {number} is out of range for a dataset of length {len(self)}.")
        return self.__getitems__([number])[0]

    def __getitems__(self, numbers: Sequence[int]) -> list[Any]:
        """Return the records at the given indices, with ``transform`` applied."""
        records = each(self.records(np.asarray(numbers, np.int64)))
        transform = self.shards.transform
        return records if transform is None else [transform(record) for record in records]

    def records(self, numbers: Indices) -> Columns:
        """Return the untransformed records in the requested order, as an array or a dict of arrays."""
        part = np.searchsorted(self._first, numbers, side="right") - 1
        distinct, begin = np.unique(part, return_index=True)
        pieces: list[tuple[Indices, Columns]] = []
        for one in distinct[np.argsort(begin)].tolist():  # in order of first use, so finished parts are evicted first
            places = np.flatnonzero(part == one)
            pieces.append((places, self._block(one).take(numbers[places] - self._first[one])))
        return assemble(pieces, len(numbers))

    def missing(self, numbers: Indices) -> str:
        """Describe the location of a missing value (NaN) in the given records, for use in an error message.

        Only the columns that the transform reads are checked, or all columns if there is no transform. Returns "" if no
        value is missing, or if the records have no named columns.
        """
        records = self.records(numbers)
        shards = self.shards
        if not isinstance(records, Lazy):
            return ""
        if shards.batch_transform is not None:
            shards.batch_transform(records)
        elif shards.transform is not None:
            for record in each(records):
                shards.transform(record)
        for name in records.used or records:
            values = records[name]
            if isinstance(values, np.ndarray) and values.dtype.kind == "f" and np.isnan(values).any():
                number = int(numbers[np.isnan(values).argmax()])
                part = bisect(self._first, number) - 1
                which = bisect(self._file_first, part) - 1
                place = number - int(self._first[self._file_first[which]]) + 1
                return f"{self.index.files[which].path}, record {place}, has no value in column {name!r}"
        return ""

    def _block(self, part: int) -> LoadedPart:
        if part in self._blocks:
            self._blocks.move_to_end(part)
            return self._blocks[part]
        while len(self._blocks) >= self._cached_parts:
            self._blocks.popitem(last=False)
        which = bisect(self._file_first, part) - 1
        entry = self.index.files[which]
        deadline = time.monotonic() + OUTAGE_S
        while part not in self._blocks:  # an outage may last longer than the retries
            if time.monotonic() > deadline:
                raise DataError(f"{entry.path} has been unreachable for hours. Resume the run when its store is back.")
            with suppress(BucketUnavailable), self.shards._open(entry, self._failed, self.warn) as file:
                plain = self._unpacked.plain(file, which)
                number = part - int(self._file_first[which])
                self._blocks[part] = self.format.read(plain, entry, number, self.index.schema)
        return self._blocks[part]


def _map_files(work: Callable[[str], Any], paths: list[str]) -> list[Any]:
    """Apply ``work`` to each file. Objects are processed in parallel, with progress messages."""
    if not is_url(paths[0]):
        return list(map(work, paths))
    results = []
    for done in range(0, len(paths), PROGRESS_FILES):
        if done:
            logging.getLogger(__name__).warning("Indexed %d of %d files.", done, len(paths))
        results += in_parallel(work, paths[done : done + PROGRESS_FILES], SCAN_THREADS)
    return results


def check_files_exist(paths: str) -> None:
    """Raise DataError if a file is missing or a glob matches nothing, so that a run can fail before it starts."""
    path = Shards(paths).files()[0]  # the matches of a glob all exist
    if not os.path.exists(path):
        open_file(path).close()


def check_unchanged(file: BinaryIO, entry: FileIndex) -> None:
    stat = os.fstat(file.fileno())
    if (stat.st_size, stat.st_mtime_ns) != (entry.size, entry.mtime_ns):
        what = "its size is the same, but its modification time differs"
        if stat.st_size != entry.size:
            what = f"it had {entry.size} bytes, and now has {stat.st_size} bytes"
        raise DataError(
            f"{entry.path} has changed since the run started: {what}. Restore the original file with its modification "
            "time, or start a new run. To copy it to another machine, use rsync -a or scp -p."
        )


def assemble(pieces: Sequence[tuple[Indices, Columns]], total: int) -> Columns:
    """Merge records from several parts into one batch of ``total`` records.

    Each piece is a pair of positions in the batch and the records to put there.
    """
    if len(pieces) == 1:
        return pieces[0][1]  # already in order
    like = pieces[0][1]
    if isinstance(like, dict):
        return Lazy(like, lambda name: assemble([(places, piece[name]) for places, piece in pieces], total), total)
    out = np.empty((total, *like.shape[1:]), like.dtype)
    for places, piece in pieces:
        out[places] = piece
    return out


def each(columns: Columns) -> list[Any]:
    """Split a batch of records into a list of single records."""
    if isinstance(columns, Lazy):
        return [_record(columns, k) for k in range(columns.num_records)]
    if isinstance(columns, dict):
        return [dict(zip(columns, values)) for values in zip(*columns.values())]
    return list(columns)


def recorded_option(file: FileIndex, option: str) -> str:
    """Return the value that an option such as ``separator`` had when ``file`` was scanned, or "" if it is unknown."""
    if option in ("separator", "decimal"):
        return str(file.table.get(option, {"separator": ",", "decimal": "."}[option]))
    if option == "encoding":
        return (file.content and file.content.encoding) or "utf-8"
    return file.content.sheet if file.content and option == "sheet" else ""


def _record(columns: Lazy, k: int) -> Lazy:
    return Lazy(columns, lambda name: columns[name][k], 1)
