"""Which files of a run are copied, and in which order."""

import pytest

from weft.clusters.agents.remote_storage import receive_file, send_file
from weft.report.trackers import UPLOADED
from weft.storage.run_files import FileDestination

BOOKMARKS = [f"trackers/{name}/bookmark.json" for name in UPLOADED]
COPIED = ["plan.json", "events.jsonl", "logs/worker-0.log", "tensorboard/events.out.tfevents.1.a", *BOOKMARKS]
PRIVATE = ["trackers/wandb/upload.log", "trackers/mlflow/.bookmark.json.part", "privacy-ledger.json", "notes.txt"]


class Recorder(FileDestination):
    def __init__(self):
        self.synced = {}
        self.received = {}

    def put(self, name, file):
        self.received[name] = file.read()


@pytest.fixture
def run(tmp_path):
    for name in COPIED + PRIVATE:
        path = tmp_path / "run" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(name)
    return tmp_path / "run"


def test_only_listed_files_that_changed_are_copied(run):
    destination = Recorder()
    destination.copy_files(run)
    assert destination.received == {name: name.encode() for name in COPIED}

    destination.received.clear()
    (run / BOOKMARKS[1]).write_text("new")
    destination.copy_files(run)
    assert destination.received == {BOOKMARKS[1]: b"new"}


def test_copied_bookmark_is_never_ahead_of_copied_events(run):
    class Overtaken(Recorder):
        def put(self, name, file):
            super().put(name, file)
            if name == "events.jsonl":
                assert BOOKMARKS[0] not in self.received
                (run / BOOKMARKS[0]).write_text("ahead")

    destination = Overtaken()
    destination.copy_files(run)
    assert destination.received[BOOKMARKS[0]] == BOOKMARKS[0].encode()
    destination.copy_files(run)
    assert destination.received[BOOKMARKS[0]] == b"ahead"


def test_another_host_accepts_the_files_of_all_trackers(run, tmp_path):
    for name in COPIED:
        with (run / name).open("rb") as file:
            send_file(lambda _, **args: receive_file(tmp_path / "copy", **args), name, file)
        assert (tmp_path / "copy" / name).read_text() == name
