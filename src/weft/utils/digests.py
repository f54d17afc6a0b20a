"""The digest of bytes and text. ``engine/inspection/fingerprints.py`` extends it to tensors and nested values."""

import hashlib


def hex_digest(data: bytes | str, length: int = 64) -> str:
    """Return the first ``length`` hexadecimal digits of a SHA-256. Stored files hold these values."""
    if isinstance(data, str):
        data = data.encode()
    return hashlib.sha256(data).hexdigest()[:length]
