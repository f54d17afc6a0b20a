"""State that survives the restart of a process."""

from __future__ import annotations

from weft.clusters.respawn_state import RespawnState


def test_latest_state_of_each_member_is_kept() -> None:
    kept = RespawnState([3, 7])
    assert kept.read(3) == b""
    for k in range(5):
        kept.write(3, b"three" * k)
        kept.write(7, bytes([k]))
        assert (kept.read(3), kept.read(7)) == (b"three" * k, bytes([k]))


def test_interrupted_write_keeps_the_previous_state() -> None:
    """Everything is written except the final byte, which selects the valid half of the buffer."""
    kept = RespawnState([0])
    kept.write(0, b"first")
    before = kept._memory[0]
    kept.write(0, b"second")
    kept._memory[0] = before
    assert kept.read(0) == b"first"
