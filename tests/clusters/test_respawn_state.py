"""What outlives a member."""

from __future__ import annotations

from weft.clusters.respawn_state import RespawnState


def test_the_last_is_kept_of_each_member() -> None:
    kept = RespawnState([3, 7])
    assert kept.read(3) == b""
    for k in range(5):
        kept.write(3, b"three" * k)
        kept.write(7, bytes([k]))
        assert (kept.read(3), kept.read(7)) == (b"three" * k, bytes([k]))


def test_who_is_killed_while_it_writes_has_kept_what_it_had_before() -> None:
    """All but the last byte is written, which says which half counts."""
    kept = RespawnState([0])
    kept.write(0, b"first")
    before = kept._memory[0]
    kept.write(0, b"second")
    kept._memory[0] = before
    assert kept.read(0) == b"first"
