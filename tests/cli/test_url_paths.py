"""Every path that a user can give either supports URLs or rejects them."""

import inspect
import re
import socket
import typing
from pathlib import Path

import pytest
from tests.support.services.s3 import environment
from typer.main import get_command

import weft
from weft.cli import app, ckpt
from weft.report.trackers.__main__ import upload_after_run
from weft.scripts.attached.run import AttachedRun
from weft.scripts.request import request_from_environment
from weft.sites.site_file import SiteFile

URL = "s3://user:secret@bucket/name.py"
REJECTED = r"=s3://\.\.\. is a URL, but only a local path"

#: The arguments that pass a URL to each command's parameter.
LOCAL_ONLY = {
    **{(name, "task"): "URL" for name in ("run", "explain", "probe", "compare", "tune", "chaos")},
    **{(name, "key"): "digits --key URL" for name in ("run", "explain", "probe")},
    **{(name, "run_dir"): "digits --run-dir URL" for name in ("compare", "tune", "chaos")},
    ("launch", "run_dir"): "--run-dir URL train.py",
    ("launch", "script"): "URL",
    ("launch", "torchrun"): "--log-dir URL train.py",
    ("run", "o"): "digits -p gossip -o graph=file:URL",
    ("serve", "task"): "URL --roster sites --key key",
    ("serve", "roster"): "digits --roster URL --key key",
    ("serve", "key"): "digits --roster sites --key URL",
    ("serve", "run_dir"): "digits --roster sites --key key --run-dir URL",
    **{(name, "hosts"): "--hosts @URL digits" for name in ("run", "explain", "launch", "compare", "chaos", "probe")},
    ("doctor", "hosts"): "--hosts @URL",
    ("join", "key"): "127.0.0.1:1 --key URL",
    ("join", "run_dir"): "127.0.0.1:1 --run-dir URL",
    ("runs", "folder"): "URL",
    ("site", "file"): "URL",
    ("key", "file"): "URL",
    ("export", "output"): "run --output URL",
    ("report", "output"): "run --output URL",
    ("trace", "output"): "run --output URL",
}
#: The commands in which a parameter takes a URL, or is rejected by code that another row covers.
OTHER_PATHS = {
    "run_dir": "run explain resume export suggest report trace list verify prune",
    "init_from": "run explain",
    "run_a": "diff",
    "run_b": "diff",
    "checkpoint_copy": "run explain resume",
    "data": "run explain compare tune chaos",
    "study": "tune",
    "key": "resume",
    "hosts": "resume",
}
NOT_PATHS = """
    address args attack balance cluster collective compress device dtype env faults goal hardware join_at keep_best link
    reduction
    listen loaders metric name network o partition pattern patterns save_every space stop_early t target text to track
"""
CALLS = {
    "attach": lambda url: weft.attach(run_dir=url),
    "patch_ddp": lambda url: weft.patch_ddp(run_dir=url),
    "load": lambda url: AttachedRun.load(None, url),
    "environment": lambda url: request_from_environment({"WEFT_RUN_DIR": str(url)}),
    "export": lambda url: weft.export("run", output=url),
    "study": lambda url: weft.tune(study=Path(url)),
    "tuned script": lambda url: weft.tune(str(url), args=[]),
    "roster": lambda url: weft.run("digits", pattern="federated", pattern_options={"sites": {"roster": str(url)}}),
}


@pytest.fixture(autouse=True)
def nothing_is_created_or_contacted(tmp_path, monkeypatch):
    for name, value in environment("127.0.0.1", 1).items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(socket.socket, "connect", lambda _, address: pytest.fail(f"Connected to {address}"))
    monkeypatch.setattr(weft.Local, "open", lambda _, preload: weft.InProcess().open(preload))  # saves a fork server
    monkeypatch.chdir(tmp_path)
    yield
    assert not list(tmp_path.iterdir())


@pytest.fixture(scope="module")
def command_line():
    return get_command(app)


def test_every_text_parameter_is_classified():
    unclassified = []
    for command in app.registered_commands + ckpt.registered_commands:
        name = command.name or command.callback.__name__
        for parameter in inspect.signature(command.callback, eval_str=True).parameters.values():
            kind, *_ = typing.get_args(parameter.annotation) or [parameter.annotation]
            is_classified = (
                (name, parameter.name) in LOCAL_ONLY
                or name in OTHER_PATHS.get(parameter.name, "").split()
                or parameter.name in NOT_PATHS.split()
            )
            if re.search("str|Path", str(kind)) and not is_classified:
                unclassified.append((name, parameter.name))
    assert not unclassified, "Call reject_urls for a new local path, and add the parameter to a table in this file."


@pytest.mark.parametrize(("name", "parameter"), LOCAL_ONLY)
def test_command_rejects_url(command_line, name, parameter):
    arguments = LOCAL_ONLY[name, parameter].replace("URL", URL).split()
    with pytest.raises(weft.ConfigError, match=REJECTED) as raised:
        command_line.main([name, *arguments], standalone_mode=False)
    assert "secret" not in str(raised.value)


@pytest.mark.parametrize("name", CALLS)
def test_function_rejects_url(name):
    for url in (URL, Path(URL)):
        with pytest.raises(weft.ConfigError, match=REJECTED):
            CALLS[name](url)


@pytest.mark.parametrize("key", ["task", "server_key", "key", "roster", "state"])
def test_site_file_rejects_url(key, tmp_path_factory):
    file = tmp_path_factory.mktemp("site") / "site.toml"
    file.write_text(f'{key} = "{URL}"')
    with pytest.raises(weft.ConfigError, match=key + REJECTED):
        SiteFile.read(file)


def test_study_rejects_bucket():
    with pytest.raises(weft.ConfigError, match="SQL database or a local folder"):
        weft.tune(study=URL)


def test_tracker_upload_rejects_url(capsys):
    assert upload_after_run("mlflow", URL) == 1
    assert re.search(REJECTED, capsys.readouterr().err)


def test_flower_output_rejects_url():
    pytest.importorskip("flwr")
    from weft.flower import _Settings

    with pytest.raises(weft.ConfigError, match=REJECTED):
        _Settings(sites=["north"], output=URL)
