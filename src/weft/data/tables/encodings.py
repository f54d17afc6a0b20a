"""Text encoding detection and diagnostics.

UTF-8, UTF-16 and UTF-32 are recognized automatically. Legacy encodings cannot be distinguished reliably, so they are
never guessed. Instead, a DataError shows how each plausible encoding would decode the text, and asks for ``encoding=``.
"""

from __future__ import annotations

import codecs
import re
import unicodedata
from collections.abc import Iterator

from weft.errors import ConfigError, DataError

AUTO = "auto"
#: Legacy encodings in order of preference. If several decode a text identically, the first is suggested.
LEGACY_ENCODINGS = (
    *(
        "cp1252",
        "cp1251",
        "cp1250",
        "cp932",
        "gb18030",
        "cp949",
        "big5",
        "cp1253",
        "cp1254",
        "cp1255",
        "cp1256",
        "cp1257",
    ),
    *("cp874", "mac_roman", "cp850", "cp437", "cp852", "cp866", "koi8-r", "euc_jp"),
)
INVALID_BYTE = "[\udc80-\udcff]"  # the surrogates that stand for invalid UTF-8 bytes
ONLY_LAST = "ςךםןףץ"  # letters that occur only at the end of a word
CJK = ("HIRAGANA", "KATAKANA", "FULLWIDTH", "IDEOGRAPHIC")
MAX_STRANGENESS = 0.1  # limit on the fraction of implausible non-ASCII characters
MIN_CONTINUATION_BYTES = 10  # valid continuation bytes needed to be sure that text is UTF-8
SAMPLE_BYTES = 4096  # bytes of non-ASCII lines that are sampled to compare encodings
MAX_SUGGESTIONS = 5


def check_encoding(encoding: str) -> str:
    """Return Python's canonical name for ``encoding``, or raise ConfigError if it is unknown."""
    try:
        return encoding if encoding == AUTO else codecs.lookup(encoding).name
    except LookupError as error:
        raise ConfigError(
            f"encoding={encoding!r} is not a known encoding. Use one such as utf-8, cp1252 (Western Windows), cp1250, "
            "utf-16 or shift_jis, or remove the option."
        ) from error


def unless_utf8(encoding: str) -> str:
    """Return Python's canonical name for ``encoding``, or "" for UTF-8 and ASCII."""
    name = codecs.lookup(encoding).name
    return "" if name in ("utf-8", "utf-8-sig", "ascii") else name


def marked_encoding(head: bytes) -> str:
    """Detect UTF-16 or UTF-32 from the byte-order mark, or UTF-16 from its zero bytes. Return "" otherwise."""
    if head.startswith((codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE)):
        return "utf-32"
    if head.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        return "utf-16"
    even = head[::2].count(0)
    odd = head[1::2].count(0)
    half = len(head) // 2
    if len(head) >= 4 and max(even, odd) > 0.3 * half and min(even, odd) < 0.02 * half:
        return "utf-16-be" if even > odd else "utf-16-le"
    return ""


def is_surely_utf8(head: bytes) -> bool:
    """Return True if ``head`` starts with a UTF-8 byte-order mark, or is valid UTF-8 with many non-ASCII bytes."""
    if head.startswith(codecs.BOM_UTF8):
        return True
    try:
        text = codecs.getincrementaldecoder("utf-8")().decode(head)  # the last character may be incomplete
    except UnicodeDecodeError:
        return False
    return len(head) - len(text) >= MIN_CONTINUATION_BYTES


def is_valid(data: bytes) -> bool:
    """Return True if ``data`` is valid UTF-8."""
    try:
        data.decode()
    except UnicodeDecodeError:
        return False
    return True


def decoded(data: bytes) -> str:
    """Decode UTF-8, keeping invalid bytes as surrogates that ``is_utf8`` can detect."""
    return data.decode("utf-8", "surrogateescape")


def is_utf8(text: str) -> bool:
    """Return True if ``text``, as returned by ``decoded``, came from valid UTF-8."""
    return not re.search(INVALID_BYTE, text)


def not_utf8(path: str, data: bytes, first_line: int = 1) -> DataError:
    """Return a DataError that locates the first invalid UTF-8 byte in ``data`` and suggests other encodings.

    ``data`` must hold complete lines of the file, and ``first_line`` is the line number of the first one.
    """
    good = re.split(INVALID_BYTE, decoded(data), maxsplit=1)[0].encode()
    line = first_line + good.count(b"\n")
    column = len(good) - good.rfind(b"\n")
    what = f"{path}, line {line}: byte {column} ({data[len(good)]:#04x}) is not UTF-8."
    shown = [f"encoding={name} reads '{word}'" for name, word in readings(data)]
    if not shown:
        return DataError(
            f"{what} No common legacy encoding fits either, so the text may be corrupt or mix several encodings. Save "
            "the file as UTF-8, or set encoding=."
        )
    return DataError(
        f"{what} Save the file as UTF-8, or set the encoding that decodes this sample correctly: {', '.join(shown)}."
    )


def readings(data: bytes) -> list[tuple[str, str]]:
    """Return the legacy encodings that plausibly fit ``data``, each with a sample word decoded in that encoding.

    The word is chosen to differ between the encodings, so that the user can recognize the right one.
    """
    lines = [line for line in data[: 16 * SAMPLE_BYTES].split(b"\n") if not line.isascii()]
    found: dict[str, str] = {}
    for encoding, text in decoded_by_all(b"\n".join(lines)[:SAMPLE_BYTES]):
        if "\ufffd" not in text[:-1] and _strangeness(text) < MAX_STRANGENESS:
            found.setdefault(text, encoding)
    words = zip(*(re.split(r'[ \t\r\n,;|"]+', text) for text in [*found][:MAX_SUGGESTIONS]))
    telling = max((some for some in words if not "".join(some).isascii()), key=lambda some: len(set(some)), default=())
    return [(encoding, word[:24]) for encoding, word in zip(found.values(), telling)]


def decoded_by_all(data: bytes) -> Iterator[tuple[str, str]]:
    """Yield (encoding, text) for each legacy encoding, with U+FFFD in place of invalid bytes."""
    for encoding in LEGACY_ENCODINGS:
        yield encoding, data.decode(encoding, "replace")


def _strangeness(text: str) -> float:
    """Score how likely it is that ``text`` was decoded with the wrong encoding. Ordinary text scores 0.

    The score is the fraction of non-ASCII characters that look out of place, such as control characters, symbols inside
    words, and adjacent letters from different scripts.
    """
    strange = wide = 0
    for before, c, after in zip(" " + text, text, text[1:] + " "):
        if c < "\x80":
            continue
        wide += 1
        kind = unicodedata.category(c)
        if c.isalpha():
            strange += (before < "\x80" and _clash(before, c)) or _clash(c, after)
        elif kind in ("So", "Sk", "Cc", "Co", "Cn"):
            strange += c not in "°№"
        elif kind[0] != "M":
            strange += before.isalpha() and after.isalpha() and c not in "\u2019·"
    words = [word for word in re.findall(r"[^\W\d_]+", text) if not word.isascii() and _script(word[0]) == "LATIN"]
    num_accents = sum(c > "\x7f" for word in words for c in word)
    if num_accents > max(3, sum(map(len, words)) / 2):  # no language uses this many accents
        strange += num_accents
    return strange / max(wide, 1)


def _clash(letter: str, after: str) -> bool:
    """Return True if the two letters are unlikely to be adjacent in a word."""
    if not letter.isalpha() or not after.isalpha():
        return False
    return letter in ONLY_LAST or (letter.islower() and after.isupper()) or _script(letter) != _script(after)


def _script(letter: str) -> str:
    script = unicodedata.name(letter, "?").split()[0].split("-")[0]
    return "CJK" if script in CJK else script
