"""Weft's wrappers around other libraries' functions leave no trace when they are removed."""

import torch.distributed as dist

from weft.user_code.patching import Patches


def test_undo_restores_a_native_method():
    patches = Patches()
    patches.before(dist.ProcessGroup, "size", print)
    patches.undo()
    assert dist.ProcessGroup(dist.HashStore(), 0, 1).size() == 1
