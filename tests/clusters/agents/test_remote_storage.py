"""Stores and run files on another host."""

import io

import pytest
from hypothesis import given
from hypothesis import strategies as st

from weft.clusters.agents import remote_storage
from weft.clusters.agents.remote_storage import receive_file, send_file
from weft.storage.run_folder import EVENTS
from weft.storage.stores import RemoteStore


@given(st.binary(max_size=60), st.data())
def test_a_remote_store_returns_any_range(content, data):
    store = RemoteStore(lambda name, offset, count: content[offset : offset + 7])
    for _ in range(3):
        start = data.draw(st.integers(0, len(content)))
        buffer = bytearray(data.draw(st.integers(0, len(content) - start)))
        store.read_into("file", start, memoryview(buffer))
        assert buffer == content[start : start + len(buffer)]
    with pytest.raises(OSError):
        store.read_into("file", 0, memoryview(bytearray(len(content) + 1)))


def test_only_the_new_part_of_a_growing_file_is_sent(tmp_path, monkeypatch):
    def call(op, **args):
        receive_file(tmp_path / "copy", **args)

    monkeypatch.setattr(remote_storage, "CHUNK_BYTES", 7)
    offset = send_file(call, EVENTS, io.BytesIO(b"the first line\n"))
    for _ in range(2):  # a retry must not append twice
        send_file(call, EVENTS, io.BytesIO(b"THE FIRST LINE\nthe second line\n"), offset)
    assert (tmp_path / "copy" / EVENTS).read_text() == "the first line\nthe second line\n"


@pytest.mark.parametrize("name", ["../events.jsonl", "spans/../x", "spans/..", "result.json", "task.py"])
def test_other_files_are_rejected(tmp_path, name):
    with pytest.raises(PermissionError):
        receive_file(tmp_path / "run", name=name, data=b"x", offset=0)
    assert not list(tmp_path.iterdir())
