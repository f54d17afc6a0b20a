"""Encodings of text that people bring. UTF-8 and what has a byte-order mark is known; all else must be said.

Old encodings cannot be told from each other for sure, so none is guessed: where names or values are needed that are not in
UTF-8, a DataError shows how the encodings that fit would read them, and names the option.
"""

from __future__ import annotations

import codecs
import re
import unicodedata
from collections.abc import Iterator

from weft.errors import ConfigError, DataError

AUTO = "auto"
#: Legacy encodings in order of preference: if several decode a text alike, the first is named.
OLD = (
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
FOREIGN = "[\udc80-\udcff]"  # what Python makes of a byte that is not UTF-8
ONLY_LAST = "ςךםןףץ"  # letters that end a word
CJK = ("HIRAGANA", "KATAKANA", "FULLWIDTH", "IDEOGRAPHIC")
MOST_STRANGE = 0.1  # of characters beyond ASCII
SURELY = 10  # bytes beyond one for each character
LOOKED_AT = 4096  # bytes of lines beyond ASCII: enough to tell encodings apart
MOST_SHOWN = 5


def check_encoding(encoding: str) -> str:
    """The name by which Python knows it."""
    try:
        return encoding if encoding == AUTO else codecs.lookup(encoding).name
    except LookupError as error:
        raise ConfigError(
            f"encoding={encoding!r} is none that Python knows: give for example utf-8, cp1252 (Windows, Western), cp1250, utf-16 "
            f"or shift_jis, or leave it out."
        ) from error


def unless_utf8(encoding: str) -> str:
    """Python's name of it; "" for UTF-8."""
    name = codecs.lookup(encoding).name
    return "" if name in ("utf-8", "utf-8-sig", "ascii") else name


def marked_encoding(head: bytes) -> str:
    """By the mark at the beginning; UTF-16 without one shows by the zeros beside ASCII characters. Otherwise ""."""
    if head.startswith((codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE)):
        return "utf-32"
    if head.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        return "utf-16"
    even, odd, half = head[::2].count(0), head[1::2].count(0), len(head) // 2
    if len(head) >= 4 and max(even, odd) > 0.3 * half and min(even, odd) < 0.02 * half:
        return "utf-16-be" if even > odd else "utf-16-le"
    return ""


def is_surely_utf8(head: bytes) -> bool:
    """By its mark, or by so many characters that no other encoding has all of them valid by chance."""
    if head.startswith(codecs.BOM_UTF8):
        return True
    try:
        text = codecs.getincrementaldecoder("utf-8")().decode(head)  # the last character may be cut
    except UnicodeDecodeError:
        return False
    return len(head) - len(text) >= SURELY


def is_valid(data: bytes) -> bool:
    """Is it UTF-8?"""
    try:
        data.decode()
    except UnicodeDecodeError:
        return False
    return True


def decoded(data: bytes) -> str:
    """Text in UTF-8; what is not, stays in it as it is, and ``is_utf8`` tells."""
    return data.decode("utf-8", "surrogateescape")


def is_utf8(text: str) -> bool:
    """Whether the bytes from which ``decoded`` made ``text`` were valid UTF-8."""
    return not re.search(FOREIGN, text)


def not_utf8(path: str, data: bytes, first_line: int = 1) -> DataError:
    """``data``: whole lines of the file, from ``first_line`` on. The more of them are there, the fewer encodings fit."""
    good = re.split(FOREIGN, decoded(data), maxsplit=1)[0].encode()
    line, column = first_line + good.count(b"\n"), len(good) - good.rfind(b"\n")
    what = f"{path}, line {line}: byte {column} ({data[len(good)]:#04x}) is not UTF-8."
    shown = [f"encoding={name} reads '{word}'" for name, word in readings(data)]
    if not shown:
        return DataError(
            f"{what} Nor does a usual old encoding fit: the text is damaged, or put together from several. Save it as UTF-8, or say how it is saved by the option encoding=."
        )
    return DataError(f"{what} Say by the option how it is to be read: {', '.join(shown)}. Or save the file as UTF-8.")


def readings(data: bytes) -> list[tuple[str, str]]:
    """Encodings in which the text makes sense, each with a word as it reads it, by which they can be told apart."""
    lines = [line for line in data[: 16 * LOOKED_AT].split(b"\n") if not line.isascii()]
    found: dict[str, str] = {}
    for encoding, text in decoded_by_all(b"\n".join(lines)[:LOOKED_AT]):
        if "\ufffd" not in text[:-1] and _strangeness(text) < MOST_STRANGE:
            found.setdefault(text, encoding)
    words = zip(*(re.split(r'[ \t\r\n,;|"]+', text) for text in [*found][:MOST_SHOWN]))
    telling = max((some for some in words if not "".join(some).isascii()), key=lambda some: len(set(some)), default=())
    return [(encoding, word[:24]) for encoding, word in zip(found.values(), telling)]


def decoded_by_all(data: bytes) -> Iterator[tuple[str, str]]:
    """(encoding, the text by it), with U+FFFD for bytes that mean nothing there."""
    for encoding in OLD:
        yield encoding, data.decode(encoding, "replace")


def _strangeness(text: str) -> float:
    """How much is unusual in any language, for each character beyond ASCII: 0 for ordinary text."""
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
    if num_accents > max(3, sum(map(len, words)) / 2):  # no language has so many
        strange += num_accents
    return strange / max(wide, 1)


def _clash(letter: str, after: str) -> bool:
    """No word has the one letter before the other."""
    if not letter.isalpha() or not after.isalpha():
        return False
    return letter in ONLY_LAST or (letter.islower() and after.isupper()) or _script(letter) != _script(after)


def _script(letter: str) -> str:
    script = unicodedata.name(letter, "?").split()[0].split("-")[0]
    return "CJK" if script in CJK else script
