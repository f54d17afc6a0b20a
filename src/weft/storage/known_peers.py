"""The addresses at which the other machines of a gossip run admit peers, as a run folder remembers them."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable

import msgspec

from weft.errors import RunFolderError
from weft.storage.bounded_json import decode_json
from weft.storage.run_folder import PEERS, RunFolder

MAX_PEERS = 16  # a resume waits for each one that is unreachable


def known_peers(folder: RunFolder) -> list[str]:
    """Return the addresses, starting with those that were seen last."""
    try:
        return decode_json((folder.path / PEERS).read_bytes(), list[str])
    except FileNotFoundError:
        return []
    except (OSError, msgspec.MsgspecError) as error:
        raise RunFolderError(
            f"{str(folder.location / PEERS)!r} cannot be read: {error}. Remove it. To return to the run's peers, use "
            "`weft join ADDRESS --run-dir` with this folder."
        ) from error


def remember_peers(folder: RunFolder, addresses: Iterable[str]) -> None:
    """Add ``addresses``. Earlier ones stay, because those peers may only be cut off."""
    with contextlib.suppress(RunFolderError):  # a full disk must not end the run
        known = known_peers(folder)
        merged = list(dict.fromkeys([*addresses, *known]))[:MAX_PEERS]
        if merged != known:
            folder.write(PEERS, merged)
