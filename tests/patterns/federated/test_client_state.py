"""Per-client state, stored in memory and in a file."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from torch import nn

from weft.errors import Incompatible
from weft.patterns.federated.client.personalization import personal_parameter_names
from weft.patterns.federated.client_state import ClientState


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Use chunks of 32 clients, so that the file grows more than once and stays small."""
    monkeypatch.setattr("weft.patterns.federated.client_state.CHUNK_BYTES", 4096)


@pytest.mark.parametrize("in_memory", [0, 100, 1 << 20])
def test_client_state_round_trips(in_memory: int) -> None:
    """The memory limits put all, some or none of the state in the file."""
    like = {"weight": torch.zeros(3, 5), "count": torch.tensor(0), "nothing": torch.zeros(0, 2)}
    kept, given = ClientState(like, in_memory), {}
    for turn in range(2):
        for client in range(40):
            given[client] = [torch.randn(3, 5), torch.tensor(client + turn), torch.zeros(0, 2)]
            kept.put(client, given[client])
    other = ClientState(like, in_memory)
    other.load([kept.state()], range(0, 40, 2))
    assert len(kept) == 40
    assert len(other) == 20
    for client, tensors in given.items():
        assert all(torch.equal(a, b) for a, b in zip(kept.get(client), tensors, strict=True))
        assert (client in other) == (client % 2 == 0)
    assert all(torch.equal(a, b) for a, b in zip(other.get(38), given[38], strict=True))
    assert other.get(1, [like["weight"]]) == [like["weight"]]


def test_spilling_to_disk_leaves_no_visible_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    ClientState({"weight": torch.zeros(3, 5)}, 0).put(0, [torch.ones(3, 5)])
    assert not list(tmp_path.iterdir())


def test_personal_parameter_names() -> None:
    model = nn.Sequential(nn.Linear(2, 3), nn.BatchNorm1d(3), nn.LayerNorm(3), nn.Linear(3, 2))
    assert personal_parameter_names(model, "norms") == ["1.weight", "1.bias", "2.weight", "2.bias"]
    assert personal_parameter_names(model, "head") == ["3.weight", "3.bias"]
    with pytest.raises(Incompatible, match="nothing to train jointly"):
        personal_parameter_names(nn.Linear(2, 1), "head")
