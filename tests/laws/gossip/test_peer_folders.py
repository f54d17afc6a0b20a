"""The run folder of `weft join --run-dir`."""

from __future__ import annotations

import shutil
from unittest import mock

import pytest
from msgspec.structs import replace
from tests.support.patterns.joining import Watcher
from tests.support.reference import Regression, distance, max_abs_difference, train_reference
from tests.support.training import EQUAL

import weft
from weft.comm.tls import make_key
from weft.config import Config, TaskRef
from weft.driver.peer_folder import PeerFolder, default_path
from weft.driver.supervision import join_server
from weft.errors import RunFolderError
from weft.finished_run.difference import final_parameters
from weft.job.spec import Job
from weft.storage.run_folder import ORIGIN, RunFolder
from weft.utils.run_origin import Origin

SETTINGS = {"workers": 2, "min_workers": 3, "max_workers": 3, "dtype": "float64", "batch": 24, "seed": 3, "steps": 12}


def run_with_a_peer(pool, join, **settings):
    stays = []

    def on_open(event):
        stays.append(pool.submit(weft.join, event.values["address"], task=Regression("plain"), **join))

    pattern = weft.Gossip(graph="complete")
    weft.run(Regression("plain"), pattern, run_dir="first", observer=Watcher(open=on_open), **SETTINGS | settings)
    return stays[0].result(60)


@pytest.mark.multiprocess
@pytest.mark.warns("continues without its earlier peers")
def test_a_peers_folder_reports_and_resumes_like_one_process(tmp_path, thread_pool, monkeypatch):
    monkeypatch.chdir(tmp_path)
    make_key(tmp_path / "first.key")
    shutil.copy("first.key", "own.key")
    first_only = {"key": "first.key", "tensorboard": True, "checkpoint_copy": "copy"}
    stay = run_with_a_peer(thread_pool, {"run_dir": "own", "key": "own.key"}, eval_every=4, save_every=8, **first_only)
    own = RunFolder.open(stay.run_dir)
    assert max_abs_difference(final_parameters(own.path), final_parameters(tmp_path / "first")) == 0
    assert [row.get("loss") for row in weft.history("own")] == [row.get("loss") for row in weft.history("first")]
    assert "Peers" in weft.RunResult.from_json(own.result()).report().read_text()
    config = own.config()
    assert (config.key, config.tensorboard, config.checkpoint_copy) == (str(tmp_path / "own.key"), False, "")

    # Nothing of the first machine is needed, or written again.
    shutil.rmtree("first")
    shutil.rmtree("copy")
    (tmp_path / "first.key").unlink()
    (own.path / "result.json").unlink()
    shutil.rmtree(own.checkpoints / "step-00000012")
    assert weft.resume("own", task=Regression("plain"), min_workers=1).resumed_at == 8
    expected = train_reference(Regression("plain"), steps=12, batch=24, run_seed=3)
    assert distance(final_parameters(own.path), expected) <= EQUAL
    assert {path.name for path in tmp_path.iterdir()} == {"own", "own.key"}


@pytest.mark.multiprocess
@pytest.mark.parametrize("run_dir", ["own", None])
def test_a_peer_writes_to_no_path_that_the_run_names(tmp_path, thread_pool, monkeypatch, run_dir):
    monkeypatch.chdir(tmp_path)
    send = join_server.send_notice
    elsewhere = str(tmp_path / "elsewhere")

    def send_with_paths(pipe, what):
        if place := what.get("place"):
            config = replace(place.job.config, checkpoint_copy=elsewhere, trace=True, tensorboard=True)
            what = {"place": replace(place, name=elsewhere, job=replace(place.job, run_dir=elsewhere, config=config))}
        send(pipe, what)

    monkeypatch.setattr(join_server, "send_notice", send_with_paths)
    stay = run_with_a_peer(thread_pool, {"run_dir": run_dir}, save_every=4)
    assert bool(stay.run_dir) == bool(run_dir)
    assert {path.name for path in tmp_path.iterdir()} == {"first", run_dir} - {None}


@pytest.mark.parametrize("name", ["../../up", "/absolute", "a/b"])
def test_the_default_folder_stays_in_runs(tmp_path, monkeypatch, name):
    monkeypatch.chdir(tmp_path)
    assert default_path(Config(task=TaskRef(name), pattern=name)).resolve().parent == tmp_path / "runs"


@pytest.mark.parametrize(
    ("run_id", "cause"), [("other", "not the one that you are joining"), ("ours", "trained apart")]
)
def test_a_folder_of_another_run_or_with_later_steps_is_left_alone(tmp_path, run_id, cause):
    config = Config(task=TaskRef("mine"), pattern="gossip")
    folder = RunFolder.create(tmp_path)
    folder.write_config(config)
    folder.write(ORIGIN, Origin(id=run_id))
    (folder.checkpoints / "step-00000050").mkdir()
    before = set(tmp_path.rglob("*"))
    place = mock.Mock(swarm=mock.Mock(origin=Origin(id="ours"), step=49))
    with pytest.raises(RunFolderError, match=cause):
        PeerFolder(tmp_path, place, Job(config=config, run_dir=""), print, mock.Mock(), mock.Mock())
    assert set(tmp_path.rglob("*")) == before
