"""The one function that deletes checkpoints, on disk and in buckets."""

from __future__ import annotations

import contextlib
import logging
import os
import secrets
import shutil
from typing import Literal

from weft.storage.bucket import BucketPath, Location

logger = logging.getLogger(__name__)

#: Why a checkpoint may be deleted:
#: - superseded: newer checkpoints replace it under --keep.
#: - requested: the user ran `weft ckpt prune`.
#: - duplicate: the run is stored elsewhere.
#: - incomplete: it was never committed, or its deletion was interrupted.
Reason = Literal["superseded", "requested", "duplicate", "incomplete"]


def delete_checkpoint(path: Location, reason: Reason) -> None:
    """Delete a checkpoint, one of its files, or a folder of checkpoints. A missing ``path`` is ignored.

    A committed checkpoint is first renamed to ``.removing-*``, so that a partial deletion does not look like damage.
    The next save deletes such leftovers. Buckets have no folders, so pass the manifest first and then each file.
    """
    logger.debug("Deleting %s (%s)", path, reason)
    with contextlib.suppress(FileNotFoundError):  # a worker and the launcher may prune at the same time
        if isinstance(path, BucketPath) or os.path.isfile(path):
            path.unlink()
            return
        if path.name.startswith("step-"):
            aside = path.with_name(f".removing-{path.name}-{secrets.token_hex(4)}")
            os.rename(path, aside)
            path = aside
        shutil.rmtree(path, ignore_errors=True)
