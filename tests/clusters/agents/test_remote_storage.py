"""Snapshot slots and run files on another host."""

import contextlib
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from weft.clusters.agents import remote_storage
from weft.clusters.agents.remote_storage import RemoteSlot, StorageServer, send_file
from weft.resilience.snapshots import Slot, create_slots
from weft.storage.run_folder import EVENTS, RunFolder


@contextlib.contextmanager
def serving(folder=None):
    with (
        mock.patch.object(remote_storage, "CHUNK_BYTES", 7),
        create_slots() as slots,
        contextlib.closing(StorageServer(slots, folder and RunFolder(folder))) as server,
    ):
        yield server


def client(server, name="first"):
    return lambda op, **args: server.handle(name, op, args)


@given(st.lists(st.binary(max_size=30), max_size=5), st.integers(0, 20), st.data())
def test_a_remote_slot_stores_and_returns_what_was_written(buffers, offset, data):
    written = b"".join(buffers)
    with serving() as server, contextlib.closing(Slot(server.slots[1])) as local:
        remote = RemoteSlot(client(server), 1)
        remote.write(offset, buffers)
        assert local.read(1000, offset) == written
        for _ in range(3):
            start = data.draw(st.integers(0, len(written)))
            buffer = bytearray(data.draw(st.integers(0, len(written) - start)))
            remote.read_into(memoryview(buffer), offset + start)
            assert buffer == written[start : start + len(buffer)]
        with pytest.raises(OSError):
            remote.read_into(memoryview(bytearray(len(written) + 1)), offset)


def test_a_lock_excludes_other_clients_until_it_is_closed():
    with serving() as server:
        first, second = RemoteSlot(client(server), 0), RemoteSlot(client(server, "second"), 0)
        assert first.lock(exclusive=True)
        assert not second.lock(exclusive=False)
        first.close()
        assert second.lock(exclusive=True)


def test_a_worker_of_an_ended_attempt_cannot_write():
    with serving() as server:
        late = RemoteSlot(client(server), 0)
        server.close()
        with pytest.raises(OSError, match="this attempt has ended"):
            late.write(0, [b"late"])


def test_only_the_new_part_of_a_growing_file_is_sent(tmp_path):
    (copy := tmp_path / "copy").mkdir()
    with serving(copy) as server:
        (tmp_path / EVENTS).write_text("the first line\n")
        offset = send_file(client(server), tmp_path, EVENTS)
        (tmp_path / EVENTS).write_text("THE FIRST LINE\nthe second line\n")
        for _ in range(2):  # a retry must not append twice
            send_file(client(server), tmp_path, EVENTS, offset)
    assert (copy / EVENTS).read_text() == "the first line\nthe second line\n"


@pytest.mark.parametrize("name", ["../events.jsonl", "spans/../x", "spans/..", "result.json", "task.py"])
def test_other_files_are_rejected(tmp_path, name):
    with serving(tmp_path / "run") as server, pytest.raises(PermissionError):
        client(server)("put", name=name, data=b"x", offset=0)
    assert not list(tmp_path.iterdir())
