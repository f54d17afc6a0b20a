"""The encoding of a text file for which the user has specified none."""

import json


def default_encoding(head: bytes) -> str:
    """Return the name of the codec for a file that starts with ``head``: UTF-8, UTF-16 or UTF-32.

    ``json.loads`` decodes bytes with the same function. It reads only the first four bytes, and needs no JSON there.
    """
    return json.detect_encoding(head)
