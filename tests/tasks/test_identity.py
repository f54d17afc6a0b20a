"""A built-in task's identity follows its behavior, and any other task is identified by its source."""

import json

import pytest
from tests.tasks import behavior

from weft.config import TaskRef
from weft.job.task_digest import code_of, version_of
from weft.job.task_loading import load_class
from weft.sites.server_model import describe_task
from weft.storage.migrations import RELEASED_DIGESTS, equivalent_digests
from weft.tasks import TASKS
from weft.tasks.fraud import Fraud
from weft.tasks.identity import IDENTITIES, identity_of

SUBCLASS = "import weft.tasks.fraud\n\nclass Fraud(weft.tasks.fraud.Fraud):\n    rate = {}\n"


@pytest.fixture(scope="module")
def library(tmp_path_factory):
    folder = tmp_path_factory.mktemp("library")
    behavior.write_library(folder)
    return folder


@pytest.mark.parametrize("name", TASKS)
def test_a_task_behaves_as_recorded_for_its_identity(library, name):
    recorded = json.loads(behavior.RECORD.read_text())
    assert identity_of(name) in recorded, "Record the new identity with `python -m tests.tasks.behavior`."
    changes = behavior.find_changes(recorded[identity_of(name)], behavior.measure(name, library))
    assert not changes, "\n".join([f"{name} has changed. Give it a new identity in weft/tasks/identity.py.", *changes])


def test_identities_are_distinct_and_released_digests_belong_to_them():
    assert len({identity_of(name) for name in TASKS}) == len(IDENTITIES) == len(TASKS)
    assert RELEASED_DIGESTS.keys() <= set(IDENTITIES.values())


def test_no_digest_of_a_built_in_task_depends_on_its_source():
    identity = IDENTITIES["weft.tasks.fraud:Fraud"]
    for task in (Fraud(), "fraud", "weft.tasks.fraud:Fraud", "weft.tasks.fraud:", "weft.tasks.fraud"):
        assert code_of(task) == identity
    assert describe_task(Fraud()) == identity
    assert version_of(TaskRef("fraud", "weft.tasks.fraud:Fraud"), {}).source_hash == identity


def test_a_subclass_with_the_same_name_has_digests_of_its_own_code(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    digests = []
    for rate in ("1", "0.5"):
        path = tmp_path / "mine.py"
        path.write_text(SUBCLASS.format(rate))
        target = f"{path}:Fraud"
        task = load_class(target)()
        version = version_of(TaskRef("Fraud", target), {})
        digests += [code_of(task), code_of(target), describe_task(task), version.source_hash]
    assert len(set(digests)) == len(digests)
    assert not set(digests) & set(equivalent_digests(identity_of("fraud")))
    assert all(equivalent_digests(digest) == (digest,) for digest in digests)
