"""GPUs copy a snapshot directly into the keeper's files, which are pinned once."""

from pathlib import Path
from unittest.mock import Mock

import pytest
import safetensors.torch
import torch
from tests.support.new_process import in_new_process

from weft.clusters.agents.keeper import Keeper
from weft.resilience.checkpoint.mapped_files import MappedFiles
from weft.resilience.checkpoint.writer import PartWriter
from weft.runtime.checkpointing import SnapshotDestination

pytestmark = [pytest.mark.gpus(1), pytest.mark.multiprocess]


def take_snapshots():
    runtime = Mock(wraps=torch.cuda.cudart())
    torch.cuda.cudart = lambda: runtime
    keeper = Keeper(None, "127.0.0.1", "")
    destination = SnapshotDestination(lambda op, file: keeper.create(file, ""), MappedFiles())

    def take(rows):
        """Return how often memory has been pinned and unpinned so far."""
        state = {
            "flags": torch.rand(3, device="cuda") > 0.5,
            "strided": torch.randn(rows, 4, device="cuda", requires_grad=True).T,
            "half": torch.randn(5, device="cuda").bfloat16(),
            "empty": torch.zeros(0, 2, device="cuda"),
            "step": torch.tensor(rows),
        }
        (part,) = PartWriter().write({"common": state}, destination, 0)
        found = safetensors.torch.load(Path(keeper.paths()[part.file]).read_bytes()[: part.bytes])
        torch.testing.assert_close(found, state, atol=0, rtol=0, check_device=False)
        assert Path("/proc/self/maps").read_text().count("weft-snapshot") == 1
        return runtime.cudaHostRegister.call_count, runtime.cudaHostUnregister.call_count

    assert [take(rows) for rows in (3, 3, 2, 900)] == [(1, 0), (1, 0), (1, 0), (2, 1)]
    keeper.retain([], {})
    assert take(900) == (3, 2)
    runtime.cudaHostRegister.return_value = 2  # cudaErrorMemoryAllocation
    assert [take(rows) for rows in (1000, 2000)] == [(4, 3), (5, 3)]


@pytest.mark.ci
def test_a_file_is_pinned_again_only_if_it_grows_or_is_replaced():
    in_new_process(take_snapshots)
