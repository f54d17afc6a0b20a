"""Detection and conversion of compressed files, spreadsheets, text encodings and classic Mac line endings.

``identify`` inspects the first bytes of a file and returns a serializable ``Content``. ``plain`` uses it to provide the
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
from weft.data.tables.encodings import AUTO, check_encoding, is_surely_utf8, marked_encoding, not_utf8, unless_utf8
from weft.data.tables.foreign_tables import as_csv
from weft.errors import ConfigError, DataError
from weft.utils.urls import is_url

CHUNK = 1 << 20  # bytes read at a time
RAW = "raw"  # pseudo-encoding that reads the bytes unchanged
MARK = codecs.BOM_UTF8

#: Magic numbers of common binary formats, for error messages.
BINARY_MAGIC = {
    b"%PDF": "a PDF document",
    b"\x89PNG": "a PNG image",
    b"\xff\xd8\xff": "a JPEG image",
    b"\x7fELF": "an executable",
    b"SQLite format 3": "an SQLite database",
    b"PAR1": "a Parquet file",
    b"\x93NUMPY": "a NumPy array",
    b"\x80\x04": "a Python pickle",
    b"\x80\x05": "a Python pickle",
}
COMPRESSION_MAGIC = {b"\x1f\x8b": "gzip", b"BZh": "bz2", b"\xfd7zXZ\0": "xz", b"\x28\xb5\x2f\xfd": "zstd"}
#: Compression suffixes, which do not indicate the format of the content.
COMPRESSION_SUFFIXES = (".gz", ".bz2", ".xz", ".zst", ".zip")
SPREADSHEETS = (".xlsx", ".xlsm", ".xlsb", ".xls", ".ods")
OLD_OFFICE = b"\xd0\xcf\x11\xe0"
CONTROLS = bytes({*range(32), 127} - {*b"\t\n\r\f\x1b\0\x1a"})  # fixed-width exports may contain a few NULs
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


def identify(
    file: BinaryIO,
    path: str,
    *,
    encoding: str = AUTO,
    sheet: str = "",
    cure: str = "Use a text file, or save this file as text.",
    by_first_line: bool = False,
) -> Content:
    """Detect the compression, encoding and line endings of a file.

    Args:
        file: The open file.
        path: File name for error messages.
        encoding: A codec name, ``"raw"`` to skip detection, or ``"auto"``, which assumes UTF-8 unless the first bytes
            indicate UTF-16 or UTF-32.
        sheet: Name of the sheet to read from a spreadsheet.
        cure: Advice to append to the error for a binary file. An empty string disables the check for binary files.
        by_first_line: Whether only the first line determines the encoding and the line endings.

    Raises:
        DataError: If the file is empty, corrupt or binary.
        ConfigError: If ``encoding`` or ``sheet`` is unknown or does not fit the file.
    """
    if encoding == RAW:
        return Content()
    check_encoding(encoding)
    file.seek(0)
    head = file.read(CHUNK)
    if not head:
        raise DataError(f"{path} is empty (0 bytes). Check the program that wrote it.")
    packed = _detect_compression(head, file)
    if packed == "spreadsheet":
        return Content(packed, sheet=_sheet(file, path, sheet))
    if sheet:
        raise ConfigError(f"sheet={sheet!r} applies only to spreadsheets, but {path} is not one. Remove the option.")
    if packed:
        head = next(_unpacked(file, path, packed), b"")
    if not head:
        raise DataError(f"{path} is empty after decompression. Check the program that wrote it.")
    found = marked_encoding(head[:4] if by_first_line else head) if encoding == AUTO else unless_utf8(encoding)
    if encoding != AUTO and found and not found.startswith("utf") and is_surely_utf8(head):
        raise ConfigError(f"{path} is UTF-8, and encoding={encoding} would garble its text. Remove the option.")
    text = head.decode(found, "replace").encode() if found else head
    if cure:
        _check_is_text(text, path, cure)
    if by_first_line:
        return Content(packed, found, returns=bool(re.match(rb"[^\r\n]*\r+[^\r\n]", text)))
    return Content(packed, found, _ends_with_returns(text))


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


def read_text(path: str, encoding: str = AUTO) -> str:
    """Read an entire text file into memory, decompressing and decoding it as needed."""
    with open_file(path) as file:
        content = identify(file, path, encoding=encoding)
        check_no_sheet(content, path)
        text = plain(file, path, content)
        text.seek(text_start(text))
        data = text.read()
    try:
        return data.decode()
    except UnicodeDecodeError as error:
        raise not_utf8(path, data) from error


def check_no_sheet(content: Content, path: str) -> None:
    if content.packed == "spreadsheet":
        raise DataError(
            f"{path} is a spreadsheet or another office document, but text is required. Save it as a .txt file."
        )


def shortened(text: str, most: int = 60) -> str:
    """Truncate ``text`` and replace undecodable characters, for use in a message."""
    text = text[: most + 1].encode(errors="replace").decode()
    return text if len(text) <= most else f"{text[: most - 4]} ..."


def _detect_compression(head: bytes, file: BinaryIO) -> str:
    for magic, name in COMPRESSION_MAGIC.items():
        if head.startswith(magic):
            return name
    if head.startswith(OLD_OFFICE):
        return "spreadsheet"
    if head.startswith((b"PK\x03\x04", b"PK\x05\x06")):
        with zipfile.ZipFile(file) as archive:
            names = archive.namelist()
        is_office = any(name.startswith("xl/") for name in names) or "mimetype" in names
        return "spreadsheet" if is_office else "zip"
    return ""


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
        locked = "encrypted" in str(error)
        why = "it is password-protected" if locked else f"it is corrupt or truncated ({error})"
        raise DataError(f"{path} cannot be decompressed: {why}. Extract it manually, or download it again.") from error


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
            "it contains exactly one. Extract the archive, and pass the files that you need."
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


def _check_is_text(text: bytes, path: str, cure: str) -> None:
    known = next((what for magic, what in BINARY_MAGIC.items() if text.startswith(magic)), "")
    strange = len(text) - len(text.translate(None, CONTROLS)) + max(0, text.count(0) - len(text) // 100)
    if known or strange > 0.02 * len(text):
        raise DataError(f"{path} is not a text file: it {f'is {known}' if known else 'contains binary data'}. {cure}")


def _decoded(chunks: Iterator[bytes], path: str, content: Content) -> Iterator[bytes]:
    errors = "strict" if content.encoding else "surrogateescape"  # invalid UTF-8 is reported when it is used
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
