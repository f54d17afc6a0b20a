"""A host fetches no file of a checkpoint that it already has, unless its own turns out to be damaged."""

import contextlib
import shutil
import signal
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
import torch
from tests.support.machines.ssh_hosts import ssh_hosts
from tests.support.machines.ssh_runs import LIMIT_S, TASK, Run

from weft.clusters.agents import host_store, keeper
from weft.clusters.agents.host_store import HostStore
from weft.clusters.agents.kept_copy import copies_folder
from weft.clusters.gateway import GatewayClient
from weft.driver.supervision.snapshots import Snapshots
from weft.job.spec import SNAPSHOT
from weft.resilience import checkpoint
from weft.resilience.checkpoint.writer import PartWriter
from weft.runtime.checkpointing import SnapshotDestination
from weft.storage.run_folder import ORIGIN, RunFolder
from weft.utils.run_origin import Origin
from weft.utils.run_record import RunRecord

pytestmark = pytest.mark.full

SIZE = 3_000_000  # three checksums for each tensor
PARTS = {f"rank-{rank}": {"w": torch.arange(SIZE) + rank + 0.5, "step": torch.tensor(rank)} for rank in range(3)}


class Hosts(contextlib.ExitStack):
    """Three keepers, each with one file of a snapshot that is also a checkpoint. Host 1 is the one that loads."""

    def __init__(self, folder, monkeypatch):
        super().__init__()
        self.folder = RunFolder(folder / "run")
        self.keepers = [keeper.Keeper(self.call, "127.0.0.1", "") for _ in range(3)]
        for each in self.keepers:
            self.callback(each.retain, [], {})
            self.callback(each.reset)
        self.session = SimpleNamespace(
            is_local=True,
            spans_hosts=True,
            connected_hosts=[0, 1, 2],
            own_host=0,
            host_of=int,
            call_keeper=lambda host, method, args: getattr(self.keepers[host], method)(**args),
        )
        self.start_launcher()
        self.fetched = 0
        monkeypatch.setenv("XDG_STATE_HOME", str(folder / "state"))
        monkeypatch.setattr(host_store, "shared_client", self.connect)
        self.path = self.save()

        # Host 1 does not see the run folder, unless a case says so.
        self.is_shared = False
        read_manifest = keeper.read_encoded_manifest
        for module in ("keeper", "kept_copy"):
            monkeypatch.setattr(
                f"weft.clusters.agents.{module}.read_encoded_manifest", lambda path: read_manifest(self.seen(path))
            )

    def start_launcher(self):
        self.catalog = Snapshots(self.session, self.folder, SimpleNamespace(keep=3, port=1), in_memory=True)

    def seen(self, path):
        return path if self.is_shared or self.folder.path not in path.parents else path / "missing"

    def connect(self, name):
        return self.enter_context(contextlib.closing(GatewayClient(name)))

    def call(self, op, **args):
        reply = self.catalog.handle(0, op, args)
        if op == "read":  # with a port, all that a keeper fetches passes through the launcher
            self.fetched += len(reply)
        return reply

    def save(self):
        call = partial(self.call, sequence=self.call("begin", may_skip=False, is_single=False))
        parts = []
        for member, (name, state) in enumerate(PARTS.items()):
            parts += PartWriter().write({name: state}, SnapshotDestination(partial(call, member=member)), 0)
        manifest = msgspec.json.encode(checkpoint.Manifest(step=1, world=3, meta={}, parts=parts))
        return Path(call("commit", manifest=manifest, spare=[], is_required=False, to_disk=True)[0])

    def copy(self):
        return shutil.copytree(self.path, copies_folder() / "run-1234" / "checkpoints" / self.path.name)

    def open(self, source):
        return HostStore(self.call, 1, str(source))


# Each of these returns the store from which host 1 loads.


def resume(hosts):
    hosts.start_launcher()
    return hosts.open(hosts.path)


def resume_in_a_shared_folder(hosts):
    hosts.is_shared = True
    return resume(hosts)


def resume_with_a_copy(hosts):
    hosts.copy()
    return resume(hosts)


def resume_with_a_damaged_copy(hosts):
    file = hosts.copy() / "rank-2.safetensors"
    data = bytearray(file.read_bytes())
    data[len(data) // 12] ^= 1
    file.write_bytes(data)
    return resume(hosts)


def resume_while_the_copy_is_deleted(hosts):
    copy = hosts.copy()
    store = resume(hosts)
    shutil.rmtree(copy)
    return store


def resume_with_a_copy_of_another_run(hosts):
    parts = {name: state | {"w": -state["w"]} for name, state in PARTS.items()}
    checkpoint.save(copies_folder() / "run-1234" / "checkpoints", parts, step=1, world=3, meta={})
    return resume(hosts)


def init_from_a_shared_parent(hosts):
    parent = shutil.copytree(hosts.path, hosts.folder.path.parent / "parent")
    hosts.folder.write(ORIGIN, Origin(record=RunRecord(parent=str(parent))))
    return resume(hosts)


def restart(hosts):
    return hosts.open(SNAPSHOT)


def restart_in_a_shared_folder(hosts):
    hosts.is_shared = True
    return restart(hosts)


def restart_with_a_copy(hosts):
    hosts.copy()
    return restart(hosts)


def restart_after_a_lost_host(hosts):
    hosts.session.connected_hosts.remove(2)
    hosts.catalog.refresh()
    assert hosts.catalog.newest is None
    return hosts.open(hosts.path)


@pytest.mark.parametrize(
    ("case", "files"),
    [
        (resume, 3),
        (resume_in_a_shared_folder, 0),
        (resume_with_a_copy, 0),
        (resume_with_a_damaged_copy, 1),
        (resume_while_the_copy_is_deleted, 3),
        (resume_with_a_copy_of_another_run, 3),
        (init_from_a_shared_parent, 0),
        (restart, 2),
        (restart_in_a_shared_folder, 0),
        (restart_with_a_copy, 0),
        (restart_after_a_lost_host, 2.1),  # and one chunk for the checksums of its own file
    ],
)
def test_a_host_fetches_only_the_files_that_it_lacks(tmp_path, monkeypatch, case, files):
    with Hosts(tmp_path, monkeypatch) as hosts:
        hosts.fetched = 0
        store = case(hosts)
        loaded = checkpoint.load_from(store, store.manifest, hosts.path)
        torch.testing.assert_close(loaded.parts, PARTS, rtol=0, atol=0)
        assert hosts.fetched / (4 * SIZE) == pytest.approx(files, abs=0.02)


BALLAST = """
class Heavy(Portable):
    def model(self):
        model = super().model()
        model.ballast = nn.Parameter(torch.zeros(16_000_000), requires_grad=False)
        return model
"""


@pytest.mark.hosts
@pytest.mark.multiprocess
def test_the_host_with_the_copy_of_a_run_resumes_from_it(tmp_path):
    def received_bytes():
        return int(Path(f"/proc/{b.sshd.pid}/net/dev").read_text().partition("eth0:")[2].split()[0])

    with ssh_hosts(tmp_path, 2) as (a, b):
        a.path("task.py").write_text(TASK.read_text() + BALLAST)
        task = f"task.py:Heavy -t brake={tmp_path / 'brake'}"
        run = Run(a, "--hosts a:1,b:1 --steps 5000 --save-every 5000", brake=True, task=task)
        run.train(1)
        run.process.send_signal(signal.SIGINT)
        run.process.communicate(timeout=LIMIT_S)
        assert list(b.path("state").glob("weft/copies/*/checkpoints/step-*"))

        before = received_bytes()
        run.process = a.weft("resume", "run")
        run.train(1)
        received = received_bytes() - before
        run.process.send_signal(signal.SIGINT)
        run.process.communicate(timeout=LIMIT_S)
        assert received < 0.1 * 64e6
