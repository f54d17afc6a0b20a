"""Conversion of compressed files, spreadsheets, text encodings and classic Mac line endings.

``identify`` describes a file with a serializable ``Content``. ``plain`` uses that description to provide the
file as UTF-8 text. Plain files are read in place, and all others are converted into an anonymous temporary file.
"""

from __future__ import annotations

import bz2
import codecs
import contextlib
import csv
import datetime
import difflib
import errno
import functools
import gzip
import io
import lzma
import os
import re
import tempfile
import zipfile
import zlib
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any, BinaryIO, cast

import msgspec

from weft.data.remote import open_binary
from weft.data.scanned_file import read_at
from weft.data.tables.foreign_tables import as_csv
from weft.errors import ConfigError, DataError
from weft.utils.text_encoding import default_encoding
from weft.utils.urls import is_url

CHUNK = 1 << 20  # bytes read at a time
AUTO = "auto"
RAW = "raw"  # pseudo-encoding that reads the bytes unchanged
MARK = codecs.BOM_UTF8

COMPRESSIONS = {
    b"\x1f\x8b": "gzip",
    b"BZh": "bz2",
    b"\xfd7zXZ\0": "xz",
    b"\x28\xb5\x2f\xfd": "zstd",
    b"PK\x03\x04": "zip",
}
COMPRESSION_SUFFIXES = (".gz", ".bz2", ".xz", ".zst", ".zip")
SPREADSHEETS = (".xlsx", ".xlsm", ".xlsb", ".xls", ".ods")
WORKBOOK_STARTS = (b"PK\x03\x04", b"\xd0\xcf\x11\xe0")  # web portals also give HTML and CSV a spreadsheet's suffix
CONTROLS = bytes({*range(32), 127} - {*b"\t\n\r\f\x1b\x1a"})
MAX_CONTROL_SHARE = 0.03  # fixed-width exports may contain a few NULs
SWAPPED_NEWLINE = "\u0a00".encode()  # a line feed in UTF-16 that was decoded with the wrong byte order
MIN_CONTINUATION_BYTES = 10  # a legacy encoding may have fewer by chance
DAMAGED = (
    EOFError,
    OSError,
    ValueError,
    lzma.LZMAError,
    zlib.error,
    zipfile.BadZipFile,
    RuntimeError,
    NotImplementedError,
)


class Content(msgspec.Struct, frozen=True, omit_defaults=True):
    """A description of how a file is compressed and encoded, which ``plain`` uses to convert it to UTF-8 text."""

    packed: str = ""  # gzip, bz2, xz, zstd, zip or spreadsheet
    encoding: str = ""  # a Python codec name; empty for UTF-8
    returns: bool = False  # whether some lines end with a bare carriage return
    sheet: str = ""
    form: str = ""  # a non-CSV table format; see weft.data.tables.foreign_tables

    @property
    def is_plain(self) -> bool:
        return self == Content()

    def unless_plain(self) -> Content | None:
        return None if self.is_plain else self


def open_file(path: str) -> BinaryIO:
    """Open a file for binary reading, or raise a DataError with the cause and a remedy."""
    try:
        return open_binary(path)
    except OSError as error:
        cure = f"Check the path and its permissions{_near(path) if isinstance(error, FileNotFoundError) else ''}."
        if os.path.isdir(path):
            kinds = sorted({os.path.splitext(name)[1] for name in os.listdir(path)} - {""})
            cure = (
                "Use a glob to select its files, such as "
                f"'{path.rstrip('/')}/*{kinds[0] if len(kinds) == 1 else '.txt'}'."
            )
        raise DataError(f"{path} cannot be read: {error.strerror}. {cure}") from error


def _near(path: str) -> str:
    """Return a "did you mean" hint if the same folder has a file with a similar name."""
    folder, name = os.path.split(path)
    with contextlib.suppress(OSError):
        if near := difflib.get_close_matches(name, os.listdir(folder or "."), n=1):
            return f" (did you mean {os.path.join(folder, near[0])!r}?)"
    return ""


def check_encoding(encoding: str) -> str:
    """Return Python's canonical name for ``encoding``, or raise ConfigError if it is unknown."""
    try:
        return encoding if encoding == AUTO else codecs.lookup(encoding).name
    except LookupError as error:
        raise ConfigError(
            f"encoding={encoding!r} is not a known encoding. Use one such as utf-8, cp1252 (Western Windows), cp1250, "
            "utf-16 or shift_jis, or remove the option."
        ) from error


def identify(
    file: BinaryIO, path: str, *, encoding: str = AUTO, sheet: str = "", by_first_line: bool = False
) -> Content:
    """Determine the compression, encoding and line endings of a file.

    Args:
        file: The open file.
        path: The file's name, whose suffix marks a spreadsheet.
        encoding: A codec name, ``"raw"`` for the unchanged bytes, or ``"auto"`` for ``default_encoding``.
        sheet: Name of the sheet to read from a spreadsheet.
        by_first_line: Whether only the first line determines the line endings.

    Raises:
        DataError: If the file is empty, corrupt or binary.
        ConfigError: If ``encoding`` or ``sheet`` is unknown or does not fit the file.
    """
    if encoding == RAW:
        return Content()
    file.seek(0)
    head = file.read(CHUNK)
    if not head:
        raise DataError(f"{path} is empty (0 bytes). Check the program that wrote it.")
    suffix = os.path.splitext(path)[1].lower()
    if suffix in SPREADSHEETS and head.startswith(WORKBOOK_STARTS):
        return Content("spreadsheet", sheet=_sheet(file, path, sheet))
    if sheet:
        raise ConfigError(f"sheet={sheet!r} applies only to spreadsheets, but {path} is not one. Remove the option.")
    packed = next((name for magic, name in COMPRESSIONS.items() if head.startswith(magic)), "")
    if packed:
        head = next(_unpacked(file, path, packed), b"")
    if not head:
        raise DataError(f"{path} is empty after decompression. Check the program that wrote it.")
    codec = check_encoding(default_encoding(head) if encoding == AUTO else encoding)
    found = "" if codec in ("utf-8", "utf-8-sig", "ascii") else codec
    if found and not found.startswith("utf") and _is_surely_utf8(head):
        raise ConfigError(f"{path} is UTF-8, and encoding={encoding} would garble its text. Remove the option.")
    text = head.decode(found, "replace").encode() if found else head
    # Decoding does not fail on control characters, although they show that the codec or the suffix is wrong.
    num_controls = len(text) - len(text.translate(None, CONTROLS))
    if num_controls > MAX_CONTROL_SHARE * len(text) or (found and SWAPPED_NEWLINE in text):
        raise DataError(
            f"{path} is not {codec} text: it contains binary data. Set encoding= if it is text in another encoding, "
            "such as utf-16-le. A spreadsheet needs its usual suffix, such as .xls."
        )
    if by_first_line:
        return Content(packed, found, returns=bool(re.match(rb"[^\r\n]*\r+[^\r\n]", text)))
    return Content(packed, found, _ends_with_returns(text))


def _is_surely_utf8(head: bytes) -> bool:
    try:
        text = codecs.getincrementaldecoder("utf-8")().decode(head)  # the last character may be incomplete
    except UnicodeDecodeError:
        return False
    return head.startswith(MARK) or len(head) - len(text) >= MIN_CONTINUATION_BYTES


def _ends_with_returns(text: bytes) -> bool:
    """Return True if a significant fraction of lines end with a bare carriage return outside quotes."""
    text = re.sub(rb'"[^"]*"', b"", text) if b"\r" in text else text
    windows = text.count(b"\r\n")
    alone = text.count(b"\r") - windows - text.count(b"\r\r\n")
    return alone > max(text.count(b"\n") / 10, text.endswith(b"\r"))


def plain(file: BinaryIO, path: str, content: Content) -> BinaryIO:
    """Return a binary file that holds the content of ``file`` as uncompressed UTF-8 text.

    This is ``file`` itself if it needs no conversion, and a temporary file otherwise.
    """
    if content.is_plain:
        return file
    if content.packed == "spreadsheet":
        return _copy(_sheet_as_csv(file, path, content.sheet), path)
    file.seek(0)
    chunks = _unpacked(file, path, content.packed) if content.packed else _chunks(file)
    if content.encoding or content.returns:
        chunks = _decoded(chunks, path, content)
    if content.form:
        chunks = as_csv(chunks, content.form, path)
    return _copy(chunks, path)


def text_start(file: BinaryIO) -> int:
    """Return the offset of the text after any UTF-8 byte-order mark."""
    file.seek(0)
    return len(MARK) if file.read(len(MARK)) == MARK else 0


def decode(data: bytes, begin: int, file: BinaryIO, path: str, *, final: bool = True) -> str:
    """Decode ``data``, which starts at offset ``begin`` of a file that ``plain`` has returned.

    Pass ``final=False`` if ``data`` may end within a character. Raises DataError if it is not UTF-8.
    """
    try:
        return codecs.utf_8_decode(data, "strict", final)[0]
    except UnicodeDecodeError as error:
        line = lines_before(file, begin) + data.count(b"\n", 0, error.start) + 1
        raise DataError(
            f"{path}, line {line}: the byte {data[error.start]:#04x} is not UTF-8. Save the file as UTF-8, or specify "
            "its encoding, such as encoding=cp1252 for Western Windows."
        ) from error


def lines_before(file: BinaryIO, place: int) -> int:
    """Return the number of lines before byte offset ``place``, without moving the file position."""
    count = 0
    at = 0
    while at < place and (chunk := read_at(file, at, min(CHUNK, place - at))):
        count += chunk.count(b"\n")
        at += len(chunk)
    return count


def read_text(path: str, encoding: str = AUTO) -> str:
    """Read an entire text file into memory, decompressing and decoding it as needed."""
    with open_file(path) as file:
        content = identify(file, path, encoding=encoding)
        check_no_sheet(content, path)
        text = plain(file, path, content)
        begin = text.seek(text_start(text))
        return decode(text.read(), begin, text, path)


def check_no_sheet(content: Content, path: str) -> None:
    if content.packed == "spreadsheet":
        raise DataError(
            f"{path} is a spreadsheet or another office document, but text is required. Save it as a .txt file."
        )


def shortened(text: str, most: int = 60) -> str:
    """Truncate ``text`` and replace lone surrogates, for use in a message."""
    text = text[: most + 1].encode(errors="replace").decode()
    return text if len(text) <= most else f"{text[: most - 4]} ..."


def _unpacked(file: BinaryIO, path: str, packed: str) -> Iterator[bytes]:
    file.seek(0)
    try:
        if packed == "zip":
            with zipfile.ZipFile(file) as archive:
                yield from _chunks(cast(BinaryIO, archive.open(_only_member(archive, path))))
            return
        openers: dict[str, Callable[[Any], Any]] = {"gzip": gzip.open, "bz2": bz2.open, "xz": lzma.open, "zstd": _zstd}
        yield from _chunks(openers[packed](file))
    except DAMAGED as error:
        raise DataError(
            f"{path} cannot be decompressed as {packed} ({error}). Extract it manually, or download it again."
        ) from error


def _zstd(file: BinaryIO) -> BinaryIO:
    import pyarrow

    own = SimpleNamespace(read=file.read, closed=False, close=lambda: None)  # pyarrow closes the file that it reads
    return cast(BinaryIO, pyarrow.CompressedInputStream(pyarrow.PythonFile(own, "r"), "zstd"))


def _only_member(archive: zipfile.ZipFile, path: str) -> str:
    """Return the name of the archive's only file, ignoring folders, hidden files and macOS metadata."""
    names = [
        name
        for name in archive.namelist()
        if not name.endswith("/") and not name.startswith("__MACOSX/") and not name.split("/")[-1].startswith(".")
    ]
    if not names:
        raise DataError(f"The archive {path} contains no data files. Check the program that wrote it.")
    if len(names) > 1:
        raise DataError(
            f"{path} contains {len(names)} files ({shortened(', '.join(names))}), but an archive can be read only if "
            "it contains exactly one. Extract the files that you need. A spreadsheet needs its suffix, such as .xlsx."
        )
    return names[0]


def uncompressed_name(path: str) -> str:
    """Return the name that a file has after decompression, such as clicks.csv for clicks.csv.gz.

    For a ZIP archive, this is the name of the file inside it. Other paths are returned unchanged.
    """
    stem, suffix = os.path.splitext(path)
    if suffix.lower() not in COMPRESSION_SUFFIXES:
        return path
    if suffix.lower() == ".zip" and (is_url(path) or os.path.isfile(path)):
        with open_file(path) as file:
            if zipfile.is_zipfile(file):
                return _only_member(zipfile.ZipFile(file), path)
    return stem


def _chunks(file: BinaryIO) -> Iterator[bytes]:
    while chunk := file.read(CHUNK):
        yield chunk


def _decoded(chunks: Iterator[bytes], path: str, content: Content) -> Iterator[bytes]:
    errors = "strict" if content.encoding else "surrogateescape"  # ``decode`` reports the line of invalid UTF-8
    decoder: Any = codecs.getincrementaldecoder(content.encoding or "utf-8")(errors)
    if content.returns:
        decoder = io.IncrementalNewlineDecoder(decoder, translate=True)
    lines = 0
    try:
        for chunk in chunks:
            text = decoder.decode(chunk)
            lines += text.count("\n")
            yield text.removeprefix("\ufeff").encode(errors=errors)
        yield decoder.decode(b"", True).encode(errors=errors)
    except UnicodeError as error:
        raise DataError(
            f"{path} cannot be decoded as {content.encoding or 'utf-8'} at or after line {lines + 1} ({error}). Set "
            "encoding= to the file's actual encoding, or save the file as UTF-8."
        ) from error


def _copy(chunks: Iterator[bytes], path: str) -> BinaryIO:
    return temporary(path, lambda out: out.writelines(chunks))


def temporary(path: str, write: Callable[[BinaryIO], None]) -> BinaryIO:
    """Return an anonymous temporary file filled by ``write``. ``path`` names the source file in error messages."""
    out = cast(BinaryIO, tempfile.TemporaryFile())  # noqa: SIM115, the caller's
    try:
        write(out)
        out.flush()
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EROFS):
            raise
        raise DataError(
            f"{path} must be converted to a temporary file, but {tempfile.gettempdir()} has no room for it "
            f"({error.strerror}). Free up space there, or set TMPDIR to another folder."
        ) from error
    return out


# -- spreadsheets


def _workbook(file: BinaryIO, path: str) -> Any:
    import python_calamine

    file.seek(0)
    try:
        return python_calamine.CalamineWorkbook.from_filelike(file)
    except python_calamine.PasswordError as error:
        raise DataError(f"{path} is password-protected. Save it without a password, or as CSV.") from error
    except python_calamine.CalamineError as error:
        raise DataError(f"{path} cannot be read as a spreadsheet ({error}). Save it as .xlsx or CSV.") from error


def _sheet(file: BinaryIO, path: str, wanted: str) -> str:
    """Return the name of the sheet to read from a spreadsheet.

    If ``wanted`` is empty, the sheet is chosen automatically. It is the only one with several rows and columns, or else
    the only one that is not empty. Raises DataError if there is no such sheet.
    """
    book = _workbook(file, path)
    names = list(book.sheet_names)
    if wanted:
        if wanted not in names:
            raise ConfigError(f"{path} has no sheet {wanted!r}. Its sheets are: {shortened(', '.join(names))}.")
        return wanted
    sheets = {name: book.get_sheet_by_name(name) for name in names}
    tables = [name for name, sheet in sheets.items() if sheet.width > 1 and sheet.height > 1]
    filled = tables if len(tables) == 1 else [name for name, sheet in sheets.items() if sheet.height]
    if len(filled) != 1:
        raise DataError(
            f"{path} has {len(filled)} non-empty sheets ({shortened(', '.join(filled))}). Choose one with sheet=NAME."
            if filled
            else f"{path} is empty: none of its sheets contains data."
        )
    return str(filled[0])


def _sheet_as_csv(file: BinaryIO, path: str, sheet: str) -> Iterator[bytes]:
    text = io.StringIO()
    writer = csv.writer(text, lineterminator="\n")
    for row in _workbook(file, path).get_sheet_by_name(sheet).to_python(skip_empty_area=False):
        cells = [cell_text(value) for value in row]
        # match how spreadsheet programs export blank rows
        writer.writerow(cells if any(cells) or len(cells) > 1 else [])
        if text.tell() > CHUNK:
            yield text.getvalue().encode()
            text.seek(0)
            text.truncate()
    yield text.getvalue().encode()


@functools.singledispatch
def cell_text(value: Any) -> str:
    return str(value)


@cell_text.register
def _(value: float) -> str:
    return str(int(value)) if value.is_integer() and abs(value) < 2**53 else repr(float(value))


@cell_text.register
def _(value: bool) -> str:
    return "true" if value else "false"


@cell_text.register
def _(value: datetime.datetime) -> str:
    return value.isoformat(" ")
