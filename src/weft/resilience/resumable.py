"""Decides whether a run can resume from a checkpoint, without reading all of a large one.

The workers verify what they load. If one reports damage, the checkpoint's ``ABANDONED`` mark records the file. Later
checks read that file, so they skip the checkpoint until the user restores it.
"""

from __future__ import annotations

import contextlib
from pathlib import Path

import msgspec

from weft.errors import CheckpointError
from weft.resilience.checkpoint_files import problems_of
from weft.resilience.checkpoint_folder import ABANDONED, Manifest, checked_manifest, read_encoded_manifest, wrong_files
from weft.storage.bucket import Location

MAX_VERIFIED_BYTES = 256 << 20  # reading this much takes less time than starting the workers again


def resumable_manifest(path: Location) -> Manifest:
    """Return a checkpoint's manifest. Raise CheckpointError if it is damaged, as far as a quick check can tell."""
    return checked_manifest(path, _evident_problems)


def confirm_damage(path: Path, report: str) -> bool:
    """Verify the files that a worker's error ``report`` names. If they are damaged, record that and return True.

    A fault of the worker's own host must not make the run abandon an intact checkpoint.
    """
    try:
        suspects = _named_in(report, read_encoded_manifest(path))
        if not problems_of(path, suspects):
            return False
        (path / ABANDONED).write_text("".join(f"{part.file}\n" for part in suspects.parts))
    except CheckpointError:  # a damaged manifest needs no record
        return True
    except OSError:
        return False
    return True


def _evident_problems(path: Location, manifest: Manifest) -> list[str]:
    if manifest.bytes <= MAX_VERIFIED_BYTES:
        return problems_of(path, manifest)
    record = ""
    with contextlib.suppress(OSError):
        record = (path / ABANDONED).read_bytes().decode(errors="replace")
    return wrong_files(path, manifest) or problems_of(path, _named_in(record, manifest))


def _named_in(text: str, manifest: Manifest) -> Manifest:
    return msgspec.structs.replace(manifest, parts=[part for part in manifest.parts if part.file in text])
