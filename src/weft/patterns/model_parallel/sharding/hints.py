"""Adds the likely cause and a remedy to the errors that only a sharded model raises."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager

from weft.errors import Incompatible, Mismatch
from weft.patterns.model_parallel.layout import SHARDED, MeshLayout
from weft.utils.manual_pages import with_page

SAME_BLOCKS = (
    "The workers have called the same blocks, but need different collectives for their gradients. That happens if "
    "only some workers leave a parameter frozen when the loss returns. Freeze it on all workers, or use detach() "
    "instead"
)
SAME_EXPERTS = (
    "With the option experts, all workers must run the same layers of experts with gradients, and their losses must "
    "depend on the same ones. Remove the option if only some batches use such a layer, as with LayerDrop"
)
#: By torch's message. Weft prepares a block for these cases only if the preflight has seen them.
UNSEEN_PATHS = {
    r"storage of size 0|data is not allocated yet": (
        "A view of a block's parameter is used after that block has been freed, which did not happen in the preflight. "
        "Clone the view inside the block, leave the block out of the task's blocks(model), or pass -o reshard=false."
    ),
    r"RegisterPostBackwardFunction\w* is a view": (
        "A block changes its input in place, which it did not do in the preflight. Use an out-of-place operation "
        "there, or leave the block out of the task's blocks(model)."
    ),
}


@contextmanager
def explain_errors(layout: MeshLayout) -> Iterator[None]:
    if not layout.uses(SHARDED):
        yield
        return
    try:
        yield
    except Mismatch as error:
        cause = SAME_EXPERTS if layout.experts > 1 else SAME_BLOCKS
        raise Mismatch(f"{cause}. Details: {error.message}", error.ranks) from error
    except RuntimeError as error:
        for message, hint in UNSEEN_PATHS.items():
            if re.search(message, str(error)):
                raise Incompatible(with_page(hint, "sharded")) from error
        raise
