"""The form of a warning: at most three sentences, followed by its page of the manual."""

from __future__ import annotations

import re

_REFERENCE = re.compile(r" (?:\(see|See) docs/(\w+)\.md[).]")


def with_page(text: str, page: str) -> str:
    """End a warning with ``(see docs/PAGE.md)``. An empty text stays empty.

    If ``text`` already names pages, the first of them replaces ``page``, because it is the more specific one.
    """
    if not text:
        return ""
    if named := _REFERENCE.search(text):
        page = named[1]
    return f"{_REFERENCE.sub('', text)} (see docs/{page}.md)"


def as_sentence(clause: str) -> str:
    return f"{clause[0].upper()}{clause[1:]}."


def first_sentences(text: str, count: int) -> str:
    """Return the first ``count`` sentences of a message, for a warning that quotes it."""
    return " ".join(re.split(r"(?<=\.)\s+", text)[:count])
