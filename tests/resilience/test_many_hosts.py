"""The launcher's calls and the hosts' traffic when many hosts save and load."""

import contextlib
import threading
from collections import Counter
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
import torch
from bench import scale_storage

from weft.clusters.agents import host_store, keeper
from weft.clusters.agents.host_store import HostStore
from weft.clusters.gateway import GatewayClient
from weft.driver.supervision.snapshots import Snapshots
from weft.errors import DamagedCheckpoint
from weft.job.spec import SNAPSHOT
from weft.resilience import checkpoint
from weft.storage.run_folder import RunFolder
from weft.storage.stores import Store
from weft.utils.background import in_parallel

pytestmark = pytest.mark.ci

PER_HOST = 2
WEIGHT = torch.arange(600_000.0)  # three chunks


def catalog_of(folder, hosts, call_keeper, own_host=0, port=0):
    """Return a catalog, and the function with which workers and keepers call it."""
    session = SimpleNamespace(
        is_local=True,  # so that nothing is mirrored in the background
        spans_hosts=True,
        connected_hosts=list(range(hosts)),
        own_host=own_host,
        host_of=lambda member: member // PER_HOST,
        call_keeper=call_keeper,
    )
    catalog = Snapshots(session, RunFolder(folder), SimpleNamespace(keep=3, port=port), in_memory=True)
    return catalog, lambda op, **args: catalog.handle(0, op, args)


@pytest.mark.parametrize("hosts", [3, 40])
def test_all_hosts_copy_at_once_and_a_restart_takes_a_few_calls_per_host(tmp_path, hosts):
    ranks = list(range(hosts * PER_HOST))
    layout = scale_storage.CheckpointLayout(scale_storage.llama_shapes(layers=1, width=8), len(ranks), PER_HOST)
    keepers = [scale_storage.StandInKeeper(layout) for _ in range(hosts)]
    barriers = {"write": threading.Barrier(hosts), "mirror": threading.Barrier(hosts - 1)}
    calls = []

    def call_keeper(host, method, args):
        calls.append(method)
        if method in barriers:
            barriers[method].wait(60)
        if method not in ("open", "share"):
            assert len(msgspec.msgpack.encode(args)) < 2000
        return keepers[host](method, args)

    catalog, call = catalog_of(tmp_path, hosts, call_keeper)
    for step, to_disk in enumerate([False, False, True], 1):
        sequence = scale_storage.begin(call, to_disk)
        for rank in ranks:
            scale_storage.write(call, layout, sequence, rank)
        saved = scale_storage.commit(call, layout, sequence, step, to_disk)
        catalog._mirror(catalog.newest)
    assert checkpoint.verify(Path(saved["path"])) == []

    for source, more in [(SNAPSHOT, {}), (saved["path"], {"share": 1})]:
        calls.clear()
        catalog.refresh()
        in_parallel(lambda rank, source=source: scale_storage.load(call, rank, source), ranks)
        assert Counter(calls) == {"reset": hosts, "address": hosts, "open": hosts} | more


class Cluster(contextlib.ExitStack):
    """Four real keepers that do not see the folder of a checkpoint."""

    def __init__(self, folder, monkeypatch, **options):
        super().__init__()
        self.path = checkpoint.save(folder, {"worker-0": {"w": WEIGHT}}, step=1, world=8, meta={}).path
        self.nbytes = checkpoint.read_manifest(self.path).bytes
        self.catalog, self.call = catalog_of(folder, 4, self.call_keeper, **options)
        self.keepers = [keeper.Keeper(self.call, "127.0.0.1", "") for _ in range(4)]
        for each in self.keepers:
            self.callback(each.reset)
        self.sent = self.count(monkeypatch, Store, "get")
        self.lent = self.count(monkeypatch, keeper.ChunkCache, "lend")
        monkeypatch.setattr(keeper, "wrong_files", lambda *_: ["the folder is missing"])
        monkeypatch.setattr(host_store, "shared_client", self.connect)

    def call_keeper(self, host, method, args):
        return getattr(self.keepers[host], method)(**args)

    def connect(self, name):
        return self.enter_context(contextlib.closing(GatewayClient(name)))

    def count(self, monkeypatch, owner, name):
        sizes = []
        original = getattr(owner, name)

        def counted(*args):
            data = original(*args)
            sizes.append(len(data))
            return data

        monkeypatch.setattr(owner, name, counted)
        return sizes

    def load(self, member):
        store = HostStore(self.call, member, str(self.path))
        assert torch.equal(checkpoint.load_from(store, store.manifest, self.path).parts["worker-0"]["w"], WEIGHT)

    def copies(self):
        """Return how often the first host has sent the checkpoint, and how often the others have."""
        return sum(self.sent) / self.nbytes, sum(self.lent) / self.nbytes


@pytest.mark.parametrize(("options", "copies"), [({}, (1, 3)), ({"own_host": None}, (1, 3)), ({"port": 1}, (4, 0))])
def test_a_checkpoint_reaches_each_host_once(tmp_path, monkeypatch, options, copies):
    with Cluster(tmp_path, monkeypatch, **options) as cluster:
        in_parallel(cluster.load, list(range(8)))
        assert cluster.copies() == copies


def test_the_first_host_sends_again_what_another_no_longer_has(tmp_path, monkeypatch):
    with Cluster(tmp_path, monkeypatch) as cluster:
        cluster.load(2)
        cluster.keepers[1].retain([], {})
        cluster.load(4)
        cluster.load(3)
        assert cluster.copies() == (3, 0)


def test_a_host_without_room_fetches_for_each_worker(tmp_path, monkeypatch):
    monkeypatch.setattr(keeper, "memory_left", lambda: 0)
    with Cluster(tmp_path, monkeypatch) as cluster:
        in_parallel(cluster.load, [2, 3])
        assert cluster.copies() == (2, 0)


def test_a_worker_verifies_what_other_hosts_pass_on(tmp_path, monkeypatch):
    with Cluster(tmp_path, monkeypatch) as cluster:
        file = cluster.path / "worker-0.safetensors"
        file.write_bytes(file.read_bytes()[:-1] + b"\0")
        for member in (2, 4):
            with pytest.raises(DamagedCheckpoint, match="tensor 'w' of worker-0"):
                cluster.load(member)


def test_the_copy_on_another_host_is_sent_again_only_if_it_is_damaged(tmp_path, monkeypatch):
    with Cluster(tmp_path / "run", monkeypatch) as cluster:
        files = cluster.catalog.locate(cluster.path).arguments_for(1)
        for expected, damages in [(1, False), (1, True), (2, False)]:
            cluster.keepers[1].publish(**files, root=str(tmp_path / "copy"), keep=3, spare=[])
            assert cluster.copies() == (expected, 0)
            if damages:
                next(tmp_path.glob("copy/*/*.safetensors")).write_bytes(bytes(cluster.nbytes))
