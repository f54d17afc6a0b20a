"""The claims of SECURITY.md about run folders, passwords, control characters and nesting depth."""

from __future__ import annotations

import base64
import io
import json
import pickle
import shutil
import signal
import socket
import traceback
import zlib
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import optuna
import pytest
from sqlalchemy.engine import make_url
from tests.support.command_line import weft_command

import weft
from weft.cli.console import PipedConsole
from weft.clusters.message_pipe import Closed, Pipe
from weft.data import Shards
from weft.errors import CheckpointError, ConfigError, DataError, RunFolderError, WeftError
from weft.machine.child_processes import STOP_SIGNALS
from weft.report.terminal import output_line
from weft.resilience import checkpoint
from weft.tools.comparison import folder as comparison_folder
from weft.tools.tuning.storage import Storage
from weft.utils.redaction import Redaction

TASK = """
from pathlib import Path
from tests.support.reference import Regression

Path(__file__).with_name("imported").touch()

class Logged(Regression):
    def __init__(self, metric: str = "score", db: str = "", password: str = "", lr: float = 0.1, fails: bool = False):
        super().__init__()
        self.metric, self.db, self.fails, self.calls = metric, db, fails, 0

    def loss(self, model, batch):
        self.calls += 1
        if self.fails and self.calls > 25:
            raise OSError(f"cannot connect to {self.db}")
        return super().loss(model, batch)

    def evaluate(self, model, batch):
        return {self.metric: (1.0, 1)}

    def suggest(self, model, text):
        return [self.metric]
"""
CONTROLS = "a\x1b]0;title\x07\x1b[2J\x9b2J\x1bc\u202e"
SECRETS = ("-t", "db=postgresql://me:hun/ter2@db.invalid/x", "-t", "password=open sesame")
IN_THREADS = ("--cluster", "inprocess", "--steps")
LIMIT = 128


@pytest.fixture(scope="module", autouse=True)
def restore_signal_handlers() -> Iterator[None]:
    handlers = {number: signal.getsignal(number) for number in (signal.SIGINT, *STOP_SIGNALS)}
    yield
    for number, handler in handlers.items():
        signal.signal(number, handler)


@pytest.fixture(scope="module")
def task(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("security") / "logged.py"
    path.write_text(TASK)
    return path


@pytest.fixture(scope="module")
def finished(task: Path) -> Path:
    options = {"task_options": {"metric": CONTROLS}, "cluster": "inprocess", "steps": 2, "trace": True}
    return Path(weft.run(f"{task}:Logged", run_dir=task.with_name("run"), **options).run_dir)


@pytest.fixture
def run(finished: Path, tmp_path: Path) -> Path:
    """A copy of the run that can be resumed."""
    return shutil.copytree(finished, tmp_path / "run", ignore=shutil.ignore_patterns("result.json"))


def output_of(*arguments: object) -> str:
    done = weft_command(*map(str, arguments))
    return done.stdout + done.stderr


# -- run folders


class Touch:
    def __init__(self, path: Path) -> None:
        self.path = path

    def __reduce__(self) -> Any:
        return Path.touch, (self.path,)


@pytest.mark.parametrize("command", [("resume",), ("suggest", "a")])
@pytest.mark.parametrize("field", ["pickled", "target"])
def test_config_cannot_unpickle_or_construct_other_classes(run: Path, field: str, command: tuple[str, ...]) -> None:
    mark, config = run.with_name("mark"), json.loads((run / "config.json").read_text())
    config["task"] |= {
        "pickled": {"pickled": base64.b64encode(pickle.dumps(Touch(mark))).decode()},
        "target": {"target": "logging:FileHandler", "options": {"filename": str(mark)}},
    }[field]
    (run / "config.json").write_text(json.dumps(config))
    output = output_of(command[0], run, *command[1:])
    assert not mark.exists()
    assert ("FileHandler does not derive from weft.Task" in output) == (field == "target")


@pytest.mark.parametrize("command", ["report", "export", "trace", "ckpt list", "ckpt verify", "diff"])
def test_read_only_commands_do_not_import_the_task(task: Path, run: Path, command: str) -> None:
    task.with_name("imported").unlink(missing_ok=True)
    weft_command(*command.split(), *[str(run)] * (1 + (command == "diff")), check=True)
    assert not task.with_name("imported").exists()


PATTERN = """
from pathlib import Path
import weft

Path(__file__).with_name("imported").touch()

class Alone(weft.CustomPattern):
    pass
"""


@pytest.fixture(scope="module")
def run_of_own_pattern(tmp_path_factory: pytest.TempPathFactory) -> weft.RunResult:
    path = tmp_path_factory.mktemp("pattern") / "alone.py"
    path.write_text(PATTERN)
    options = {"cluster": "inprocess", "steps": 2, "trace": True}
    return weft.run("digits-mlp", f"{path}:Alone", run_dir=path.with_name("run"), **options)


@pytest.fixture
def import_mark(run_of_own_pattern: weft.RunResult, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The file that appears if this process imports the pattern again."""
    monkeypatch.setattr("weft.patterns.user_patterns._files", {})
    mark = Path(run_of_own_pattern.run_dir).with_name("imported")
    mark.unlink(missing_ok=True)
    return mark


@pytest.mark.ci
def test_reading_commands_do_not_import_the_pattern(run_of_own_pattern: weft.RunResult, import_mark: Path) -> None:
    for command in [
        *("report run", "report run run", "export run", "diff run run", "trace run", "runs ."),
        *("ckpt list run", "ckpt verify run", "ckpt prune run --keep 1"),
    ]:
        weft_command(*command.split(), cwd=import_mark.parent, check=True)
        assert not import_mark.exists(), command
    run_of_own_pattern.history()
    run_of_own_pattern.report()
    assert not import_mark.exists()
    weft.resume(run_of_own_pattern.run_dir, steps=3)
    assert import_mark.exists()


@pytest.mark.ci
def test_a_nested_pattern_or_a_study_imports_nothing(run: Path, import_mark: Path, tmp_path: Path) -> None:
    reference = f"{import_mark.with_name('alone.py')}:Alone"
    config = json.loads((run / "config.json").read_text())
    config |= {"pattern": "localsgd", "pattern_options": {"within": {"kind": reference}}}
    (run / "config.json").write_text(json.dumps(config))
    assert "Unknown pattern" in output_of("export", run)
    with pytest.raises(ConfigError, match="only built-in patterns"):
        weft.tune("digits-mlp", {"lr": "0.1,0.2"}, pattern=reference, study=tmp_path / "study")
    assert not import_mark.exists()


def test_a_stored_pattern_cannot_construct_other_classes(run: Path) -> None:
    mark = run.with_name("mark")
    config = json.loads((run / "config.json").read_text())
    config |= {"pattern": "logging:FileHandler", "pattern_options": {"filename": str(mark)}}
    (run / "config.json").write_text(json.dumps(config))
    assert "FileHandler is not a pattern" in output_of("resume", run)
    assert not mark.exists()


# -- passwords


@pytest.mark.parametrize("name", ["", "#second"])
@pytest.mark.parametrize(
    "url",
    [
        "postgresql://me:hun#ter2@127.0.0.1/db",
        "postgresql://me:hun/ter2?a=b c@127.0.0.1:5432/db?sslmode=require",
        "postgresql://m#e@corp:hun%40ter2@[::1]/db",
        "postgresql://me:hun@ter2@127.0.0.1/db",
        "postgresql://127.0.0.1/db?user=me&password=hunter2",
        "postgresql://127.0.0.1/db?password=hun#ter2&user=me",
        "mysql://127.0.0.1/db?passwd=hun%20ter2&charset=utf8",
        "mssql+pyodbc:///?odbc_connect=UID%3Dme%3BPWD%3Dhunter2",
    ],
)
def test_study_url_reaches_sqlalchemy_intact_and_its_password_is_redacted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, url: str, name: str
) -> None:
    opened = []

    def refuse(address: str) -> None:
        opened.append(address)
        raise RuntimeError(f"cannot open {address} on host {make_url(address).host}")

    monkeypatch.setattr(optuna.storages, "get_storage", refuse)
    storage = Storage(tmp_path, url + name)
    with pytest.raises(ConfigError, match="Cannot use the database") as caught:
        storage.definition()
    assert (opened, storage._name) == ([url], name[1:] or "weft")
    assert "ter2" not in "".join(traceback.format_exception(caught.value))
    assert "ter2" not in Redaction(url).settings


@pytest.mark.parametrize(
    "text",
    [
        "key='swarm.key' is not a valid key file",
        "write -t key=VALUE",
        "pad_token=<pad>",
        "http://host:80/a, or ask me@host",
    ],
)
def test_text_without_secrets_is_not_redacted(text: str) -> None:
    assert WeftError(text).message == text


def assert_no_password(output: str, folder: Path) -> None:
    files = [path for path in folder.rglob("*") if path.is_file() and path.stat().st_mode & 0o044]
    assert "***" in output + "".join(path.read_text("latin-1") for path in files)
    for where, text in {"output": output, **{path: path.read_text("latin-1") for path in files}}.items():
        assert "ter2" not in text, where
        assert "sesame" not in text, where


def test_a_failed_run_shows_no_password(task: Path, tmp_path: Path) -> None:
    output = output_of("run", task, *SECRETS, "-t", "fails=true", *IN_THREADS, 40, "--trace", "--run-dir", tmp_path)
    assert "cannot connect to postgresql://me:" in output
    output += output_of("report", tmp_path) + output_of("run", task, *SECRETS, *SECRETS[2:])
    assert_no_password(output + output_of("run", "digits", "--data", SECRETS[1][3:]), tmp_path)


@pytest.mark.multiprocess
@pytest.mark.parametrize(
    "command",
    [
        "tune --space db=x://me:hunter2@a,x://me:hunter2@b --parallel 1",
        "tune --space lr=0.1,0.2 --parallel 1",
        "compare -p allreduce --rounds 1 --no-checks",
    ],
)
def test_studies_and_comparisons_show_no_password(task: Path, tmp_path: Path, command: str) -> None:
    verb, *options = command.split()
    options += [*SECRETS[2 * ("db=" in command) :], "--steps", "2", "--run-dir", str(tmp_path), "--json"]
    done = weft_command(verb, str(task), *options, check=True)
    if verb == "tune":
        task.with_name("imported").unlink()
        weft_command("tune", "--study", str(tmp_path), "--show", check=True)
        assert not task.with_name("imported").exists()
    assert_no_password(done.stdout + done.stderr, tmp_path)


# -- control characters


def assert_no_controls(output: str) -> None:
    assert r"\x1b" in output
    assert not set(output) & set("\x1b\x07\x9b\u202e")


@pytest.mark.parametrize("command", ["run", "ckpt", "suggest", "error"])
def test_control_characters_are_escaped(task: Path, run: Path, command: str) -> None:
    arguments = {
        "run": ("run", task, "-t", f"metric={CONTROLS}", *IN_THREADS, 2, "--run-dir", run.with_name(CONTROLS)),
        "ckpt": ("ckpt", "list", run),
        "suggest": ("suggest", run, "a"),
        "error": ("run", task, "-t", f"{CONTROLS}.py"),
    }
    assert_no_controls(output_of(*arguments[command]))


def test_a_terminal_keeps_colors_but_gets_no_links_or_markup() -> None:
    console = PipedConsole(file=(file := io.StringIO()), force_terminal=True, color_system="standard", no_color=False)
    console.print(output_line(-1, "\x1b[31mred\x1b[0m \x1b]8;;a\x07\x1b[2J\x1b\\link\x9b"), "[/b]", highlight=False)
    assert file.getvalue() == "\x1b[31mred\x1b[0m link\\x9b [/b]\n"


# -- nesting depth


def nested(depth: int) -> bytes:
    return b'{"a":' + b"[" * (depth - 1) + b"]" * (depth - 1) + b"}"


@pytest.mark.parametrize("depth", [LIMIT + 1, 100_000])
@pytest.mark.parametrize(
    ("name", "command"),
    [
        ("config.json", "report"),
        ("plan.json", "report"),
        ("result.json", "report"),
        ("events.jsonl", "report"),
        ("origin.json", "resume"),
        ("data.json", "resume"),
        ("spans/0.jsonl", "trace"),
        ("checkpoints/step-00000002/manifest.json", "export"),
    ],
)
def test_deeply_nested_json_in_a_run_folder_is_rejected(run: Path, name: str, command: str, depth: int) -> None:
    data = nested(depth)
    if "manifest" in name:
        data = b'{"weft_checkpoint": 1, "crc32": "%08x",\n' % zlib.crc32(data[1:] + b"\n", 1) + data[1:]
    (run / name).write_bytes(data + b"\n")
    done = weft_command(command, str(run))
    assert done.returncode == 2
    assert Path(name).name in done.stderr
    assert f"more than {LIMIT} levels" in done.stderr


@pytest.mark.parametrize("depth", [LIMIT + 1, 100_000])
def test_deeply_nested_json_in_comparisons_studies_and_shards_is_rejected(tmp_path: Path, depth: int) -> None:
    for name in ("comparison.json", "study.journal", "data.jsonl"):
        (tmp_path / name).write_bytes(nested(depth) + b"\n")
    with pytest.raises(RunFolderError, match=f"more than {LIMIT} levels"):
        comparison_folder.read(tmp_path)
    with pytest.raises(RunFolderError, match=f"more than {LIMIT} levels"):
        Storage(tmp_path).definition()
    with pytest.raises(DataError, match=f"line 1: .* more than {LIMIT} levels"):
        Shards(tmp_path / "data.jsonl").scan()


def test_the_limit_counts_only_nested_brackets_outside_strings(tmp_path: Path) -> None:
    lines = [nested(LIMIT), *(json.dumps(each).encode() for each in ([[]] * 999, ["\\", '"' + "[" * 999, "", "{"]))]
    (path := tmp_path / "data.jsonl").write_bytes(b"\n".join(lines) + b"\n")
    assert Shards(path).scan().num_records == 3
    path.write_bytes(b'["\\\\", "\\"' + b"]" * 999 + b'", ' + nested(LIMIT) + b"]\n")
    with pytest.raises(DataError, match=f"more than {LIMIT} levels"):
        Shards(path).scan()


def test_saving_a_too_deeply_nested_state_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(CheckpointError, match=f"more than {LIMIT} levels"):
        checkpoint.save(tmp_path, {"worker-0": json.loads(nested(LIMIT + 1))}, step=1, world=1, meta={})


def test_deeply_nested_message_only_closes_its_connection() -> None:
    ours, theirs = socket.socketpair()
    with closing(Pipe(ours)) as pipe, theirs:
        theirs.sendall((20_001).to_bytes(4, "little") + b"\x91" * 20_000 + b"\x00")
        with pytest.raises(Closed, match="invalid data"):
            pipe.read()
