"""The documentation: every command parses, and examples run, shortened to two steps of the smallest model.

All Python blocks run, and so do the README's commands and those that need no process. Of the commands that start
processes, each page's first one runs in the full tier, and the others in the soak tier.
"""

from __future__ import annotations

import ast
import os
import re
import runpy
import shlex
import shutil
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pyarrow.parquet
import pytest
import torch
import typer
from tests.support.command_line import weft_command
from tests.support.ports import free_port
from tests.support.services.tracker_stores import local_only
from torch import Tensor, nn

import weft
from weft.cli import app
from weft.comm.tls import make_key
from weft.events import read_events
from weft.patterns import registry
from weft.patterns.federated.deployed import SIMULATOR_ONLY
from weft.settings.options import describe, parse_assignments
from weft.sites.site_file import SiteFile
from weft.tasks.digits import DigitsMLP
from weft.testing import raise_error
from weft.testing.hosts import hosts

pytestmark = pytest.mark.warm

ROOT = Path(__file__).parents[1]
PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").glob("*.md"))]
BLOCK = re.compile(r"^([ ]*)```(python|console|bash)\n(.*?)^\1```", re.MULTILINE | re.DOTALL)
#: Commands that are not run here: installation and the test suite itself (.ci/run), benchmarks, and joining from a
#: second host (tests/laws/gossip/test_gossip_peers.py).
ELSEWHERE = ("make ", "git ", "python3 -m venv ", "pip install ", ". ", "python bench/", "weft join ")
#: Commands that need Flower's environment. tests/test_flower.py runs the example.
ELSEWHERE += ("flower-", "flwr ", "python examples/flower/")
#: Commands that need a cluster, like those with --hosts. tests/clusters/ starts such runs on virtual hosts.
ELSEWHERE += ("docker ", "kubectl ", "sed ", "sbatch ", "weft key '~/")
ELSEWHERE += ("python examples/image_folder.py",)  # the fixture below writes a smaller sample
ELSEWHERE += ("weft doctor",)  # tests/tools/doctor/ runs it
#: Commands with these arguments are only parsed. tests/clusters/, tests/report/ and tests/tools/tuning/ provide their servers and clients.
NEEDS_A_PEER = re.compile(r" --hosts | --watch\b|postgresql(\+\w+)?://")
#: Commands that are only parsed, because they also run with more arguments: here, or in tests/scripts/ddp/.
REPEATED = {
    "weft probe codelm -t size=small --workers 2",
    "weft launch --workers 2 examples/unmodified/with_ddp.py --epochs 2",
}
CLUSTER_COMMANDS = ("run", "explain", "resume", "probe")
#: Arguments that threads cannot run, or whose point is the link between processes.
NEEDS_PROCESSES = {"sharded", "tensor", "pipeline", "mesh", "--link", "--max-workers", "--loaders", "--hardware"}


class Block(NamedTuple):
    page: str
    kind: str
    text: str


def blocks() -> Iterator[Block]:
    for page in PAGES:
        if page.name == "pretrained.md":  # test_pretrained.py runs its blocks, with a model that needs no download
            continue
        if page.name == "api.md":  # it has signatures and fragments
            continue
        if page.name == "tutorial.md":  # test_tutorial.py runs it
            continue
        if page.name == "fine_tuning.md":  # test_fine_tuning_guide.py runs it
            continue
        if page.name == "trainer.md":  # trainer/test_commands.py runs it
            continue
        if page.name == "trained_model.md":  # finished_run/test_task_state.py runs it
            continue
        if page.name == "sites.md":  # its commands depend on each other, so they run as one script
            continue
        for indent, kind, text in BLOCK.findall(page.read_text()):
            if page.name == "README.md" and "instruct.py" in text:  # test_promises.py runs it, with a tiny model
                continue
            yield Block(page.name, kind, textwrap.dedent(text) if indent else text)


def commands_in(text: str) -> Iterator[str]:
    """Yield the commands after a ``$`` prompt, without comments."""
    for line in map(str.strip, text.replace("\\\n", " ").splitlines()):
        if line.startswith("$ "):
            yield shlex.join(shlex.split(line[2:].removeprefix(".venv/bin/"), comments=True))


def test_every_documented_command_parses() -> None:
    cli, parsed = typer.main.get_command(app), 0
    for page in PAGES:
        for words in map(shlex.split, commands_in(page.read_text())):
            if words[0] != "weft" and ("-m", "weft") not in pairwise(words):
                continue
            if "&>" in words:
                del words[words.index("&>") :]
            command, args = cli, words[words.index("weft") + 1 :]
            try:
                while hasattr(command, "commands"):
                    command = command.commands[args.pop(0)]
                params = command.make_context(command.name, args).params
                parse_assignments(params.get("t") or (), "task")
                options = parse_assignments(params.get("o") or (), "pattern")
                if command.name in ("run", "explain"):
                    name = "allreduce" if params["pattern"] in (None, "auto") else params["pattern"]
                    pattern = registry.class_of(name.replace("examples/", f"{ROOT}/examples/"))
                    known = {option.name for option in describe(pattern)}
                    assert options.keys() <= known
            except Exception as error:
                error.add_note(f"{page.name}: {shlex.join(words)}")
                raise
            parsed += 1
    assert parsed > 80


def runs_in_threads(page: str, command: str) -> bool:
    """Return whether a command needs no process. The README's commands run on the default cluster, as written."""
    program, verb, *args = shlex.split(command)
    if program != "weft" or verb in ("launch", "compare", "tune", "chaos"):
        return False
    return verb not in CLUSTER_COMMANDS or (page != "README.md" and NEEDS_PROCESSES.isdisjoint(args))


def commands() -> list[Any]:
    """Return a (page, command) parameter set for each distinct command."""
    found: dict[str, str] = {}
    for block in blocks():
        for command in commands_in(block.text) if block.kind == "console" else ():
            if not command.startswith(ELSEWHERE) and not NEEDS_A_PEER.search(command) and command not in REPEATED:
                found.setdefault(command, block.page)
    cases = []
    pages_with_a_process = set()
    for command, page in found.items():
        starts_processes = not runs_in_threads(page, command)
        marks = marks_of(page, starts_processes)
        if starts_processes and page in pages_with_a_process and page != "README.md":
            marks.append(pytest.mark.soak)
        if starts_processes:
            pages_with_a_process.add(page)
        cases.append(pytest.param(page, command, marks=marks, id=command[:70]))
    return cases


def marks_of(page: str, starts_processes: bool) -> list[pytest.MarkDecorator]:
    tier = pytest.mark.ci if page == "README.md" else pytest.mark.full
    return [tier, pytest.mark.multiprocess] if starts_processes else [tier]


def shortened(args: list[str]) -> list[str]:
    """Return ``args`` changed to train a small model for two or three steps, or for one round."""
    args = [re.sub(r"^rounds=\d+$", "rounds=1", arg) for arg in args]
    if "--epochs" in args:
        del args[args.index("--epochs") : args.index("--epochs") + 2]
    is_counted = "rounds=1" in args or any(arg.startswith("--check-equivalence") for arg in args)
    length = [] if "rounds=1" in args else ["--steps", "3" if is_counted else "2"]
    if "codelm" in args or "text" in args:
        args += ["-t", "seq_len=16", "-t", "test_windows=4"]
    return [*args, *length]


@pytest.fixture(scope="module")
def workdir(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """A working directory with the files that the docs refer to, and a finished run."""
    place = tmp_path_factory.mktemp("docs")
    for block in reversed(list(blocks())):
        if named := re.match(r"# (\w+\.py)\n", block.text):
            (place / named[1]).write_text(block.text)
    sine = (place / "sine.py").read_text()
    (place / "edges.txt").write_text(
        re.findall(r"^```\n(0 1\n.*?)```", (ROOT / "docs/gossip.md").read_text(), re.M | re.S)[0]
    )
    make_key(place / "swarm.key")
    (place / "my_task.py").write_text(sine.replace("class Sine", "class MyTask"))
    (place / "clicks").mkdir()
    clicks = pyarrow.table({"age": range(16), "price": [0.5] * 16, "clicked": [0, 1] * 8})
    for name in ("train", "test"):
        pyarrow.parquet.write_table(clicks, place / "clicks" / f"{name}-0.parquet")
    runpy.run_path(ROOT / "examples" / "image_folder.py")["write_sample"](place / "shapes", per_class=30)
    (place / "books").mkdir()
    for name in ("book.txt", "books/one.txt"):
        (place / name).write_text("It is a truth universally acknowledged. " * 200)
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(place)
        patch.syspath_prepend(place)
        for name, value in local_only(place).items():
            patch.setenv(name, value)
        job = {"cluster": "inprocess", "workers": 2, "steps": 4, "save_every": 2, "restarts": 0}
        with pytest.raises(weft.MemberFailed):
            weft.run("digits-mlp", **job, run_dir=place / "unfinished", faults=[raise_error(rank=1, step=4)])
        weft.run("digits-mlp", **job, run_dir=place / "finished")
        yield place


def copy_run(source: Path, destination: Path) -> None:
    """Give a command its own copy of a run, because earlier commands may have extended or pruned theirs."""
    shutil.rmtree(destination, ignore_errors=True)
    shutil.copytree(source, destination)


@pytest.mark.parametrize(("page", "command"), commands())
def test_documented_command_runs(workdir: Path, page: str, command: str) -> None:
    program, verb, *args = shlex.split(command)
    for folder in ("RUN", "runs/a", "runs/b"):
        copy_run(workdir / "finished", workdir / folder)
    if "--" in args:  # a comparison or study of a script
        command = command.replace(" -- ", " --steps 3 --rounds 1 -- " if verb == "compare" else " --trials 2 -- ")
    if program != "weft" or verb == "launch" or "--" in args:
        run_in_shell(command.replace("examples/", f"{shlex.quote(str(ROOT))}/examples/"))
        return
    args = [arg.replace("examples/", f"{ROOT}/examples/") for arg in args]
    if verb == "suggest":
        args[0] = weft.run("keyboard", steps=1, cluster="inprocess").run_dir
    args = [re.sub(r"^size=\w+$", "size=tiny" if verb in ("compare", "tune") else "size=small", arg) for arg in args]
    args = [arg.replace("192.0.2.1:7000", "127.0.0.1") for arg in args]  # the docs' example address
    args = [arg.replace("/mnt/backup/run", f"backup-{verb}") for arg in args]
    if verb == "key":
        (workdir / args[0]).unlink()
    if "pipeline" in args and "codelm" in args:
        args += ["-t", "layers=8"]  # enough layers for the stage count of a large model
    if verb == "run":
        args = shortened(args)
    if verb == "chaos":
        args += ["--epochs", "4"]
    if verb == "compare":
        args = [*shortened(args), "--rounds", "1", "--no-checks"]
    if verb == "tune":
        study = workdir / "study"
        shutil.rmtree(study, ignore_errors=True)
        args = [arg.replace("/shared/study", str(study)) for arg in args]
        if args[0] == "--study":
            weft.tune("digits-mlp", {"lr": [0.1, 0.2]}, trials=1, steps=1, study=study)
        else:
            args = [*shortened(args), "--trials", "2", "--parallel", "1"]
    if verb == "export":
        args = [*[{"300": "2"}.get(arg, arg) for arg in args], "--force"]
    if verb == "resume" and "--steps" in args:  # extends the finished run
        args[args.index("--steps") + 1] = "6"
    elif verb == "resume":
        copy_run(workdir / "unfinished", workdir / args[0])
    if verb in CLUSTER_COMMANDS and "--cluster" not in args:
        args += ["--cluster", "inprocess" if runs_in_threads(page, command) else "local"]
    done = weft_command(verb, *map(str, args))
    assert done.returncode == 0, f"{page}: {done.stderr[-2000:]}"


def run_in_shell(script: str) -> None:
    """Run ``script`` in bash, with torchrun changed to start two processes on this host only."""
    for written, here in {
        r"--nnodes \d": "--nnodes 1",
        r"--nproc-per-node \d": "--nproc-per-node 2",
        "HOST:": "127.0.0.1:",
        ":29400": f":{free_port()}",
        "/shared/": "shared/",
        "hospitals.py": "hospitals.py --deals 1",
        "-m weft run": "-m weft run --steps 2",
    }.items():
        script = re.sub(written, here, script)
    env = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    done = subprocess.run(["bash", "-ec", script], env=env, capture_output=True, text=True, timeout=280)
    assert done.returncode == 0, done.stderr[-2000:]


@pytest.mark.hosts
@pytest.mark.multiprocess
def test_three_hospitals_walkthrough_runs() -> None:
    """It runs on a virtual host, where its port is free."""
    env = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    with hosts(1) as (host,):
        done = host.run(["bash", str(ROOT / "docs" / "tools" / "run_sites.sh")], env=env, timeout=280, check=False)
    assert done.returncode == 0, done.stdout[-4000:] + done.stderr[-2000:]
    assert float(re.findall(r"largest difference ([\d.e-]+)", done.stdout)[0]) < 1e-5


def test_sites_page_is_up_to_date() -> None:
    page = (ROOT / "docs" / "sites.md").read_text()
    assert f"```toml\n{(ROOT / 'examples/sites/north.toml').read_text()}```" in page
    assert [key for key in SiteFile.__dataclass_fields__ if f"\n| `{key}` |" not in page] == []
    assert set(re.findall(r"`(\w+)`(?=.*\| Rejected)", page)) == SIMULATOR_ONLY.keys()


class Fragments(weft.Task):
    """A base task for the methods that the docs show on their own."""

    owners = held_out_owners = [k % 4 for k in range(32)]

    def model(self) -> nn.Module:
        net = nn.Module()
        net.backbone, net.head = nn.Linear(2, 4), nn.Linear(4, 1)
        net.forward = lambda x: net.head(torch.tanh(net.backbone(x)))
        return net

    def data(self) -> Any:
        x = torch.randn(32, 2)
        examples = [{"x": row, "labels": torch.tensor([1, -100])} for row in x]
        return examples, examples

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        return model(batch["x"] if isinstance(batch, dict) else torch.as_tensor(batch[0])).pow(2).mean()

    def optimizer(self, params: Any) -> torch.optim.Optimizer:
        return torch.optim.SGD(params, lr=0.1)


def assert_learns(task: Fragments, folder: Path, **settings: Any) -> None:
    """Train, and require a lower validation loss at the end than after the first step or round."""
    result = weft.run(task, batch=8, eval_every=1, cluster="inprocess", run_dir=folder / "run", **settings)
    losses = [event.values["loss"] for event in read_events(folder / "run/events.jsonl") if event.kind == "eval"]
    assert 0 < result.loss < losses[0]


def python_blocks() -> list[Any]:
    """Return the Python blocks to run. Other tests cover the pages with files, partial scripts or special data."""
    elsewhere = ("add_a_pattern.md", "attach.md", "loaders.md", "recipes.md", "scripts.md", "streams.md")
    found = [b for b in blocks() if b.kind == "python" and b.page not in elsewhere]
    return [
        pytest.param(block, marks=marks_of(block.page, bool(re.search(r"weft\.(run|compare|tune)\(", block.text))))
        for block in found
    ]


@pytest.mark.parametrize("block", python_blocks(), ids=lambda block: f"{block.page}: {block.text.strip()[:40]}")
def test_documented_python_block_runs(workdir: Path, block: Block, tmp_path: Path) -> None:
    names: dict[str, Any] = {"torch": torch, "np": np, "weft": weft}
    tree = ast.parse(block.text)
    methods = [node.name for node in tree.body if isinstance(node, ast.FunctionDef) and node.args.args[0].arg == "self"]
    if "MyTask" in block.text:
        import safetensors.torch

        weft.export(workdir / "finished", output=workdir / "digits.safetensors", force=True)
        names |= {"MyTask": DigitsMLP, "safetensors": safetensors}
    exec(compile(tree, block.page, "exec"), names | {"__name__": "__main__"})
    if methods:
        exec(compile(tree, block.page, "exec"), names)
        task = type("Documented", (Fragments,), {name: names[name] for name in methods})()
        is_client = "client_of" in methods[0]
        pattern = {"pattern": "federated", "pattern_options": {"rounds": 4}} if is_client else {"steps": 4}
        assert_learns(task, tmp_path, workers=1, **pattern)


@pytest.mark.full
@pytest.mark.parametrize("block", [b for b in blocks() if b.page == "streams.md"], ids=["datasets", "webdataset"])
def test_streams_as_documented(block: Block, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    import datasets
    import webdataset

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(datasets.config, "HF_DATASETS_CACHE", tmp_path)
    for name in ("test", *(f"train-{number:03}" for number in range(128))):
        Path(f"{name}.jsonl").write_text('{"text": "ab"}\n')
        with webdataset.TarWriter(f"{name}.tar") as tar:
            tar.write({"__key__": name, "jpg": np.zeros((2, 2, 3), np.uint8), "cls": 1})
    names: dict[str, Any] = {"datasets": datasets, "webdataset": webdataset}
    exec(block.text, names)
    methods = {"data": names["data"], "tokenize": lambda self, row: {"x": torch.ones(2) * len(row["text"])}}
    task = type("Documented", (Fragments,), methods)()
    assert_learns(task, tmp_path, workers=2, steps=4, partition="shards")


@pytest.mark.multiprocess
def test_recipes_run_in_order_without_warnings(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    code = "\n".join(block.text for block in blocks() if block.page == "recipes.md")
    exec(code, {"__name__": "__main__"})
    logs = [path.read_text() for path in tmp_path.glob("runs/*/events.jsonl")]
    assert len(logs) == code.count("weft.run(")
    assert not [line for log in logs for line in log.splitlines() if '"warning"' in line]


def test_the_documented_pattern_is_the_example_file() -> None:
    (code,) = [block.text for block in blocks() if (block.page, block.kind) == ("add_a_pattern.md", "python")]
    assert (ROOT / "examples" / "elastic_averaging.py").read_text().endswith(f'"""\n\n{code}')


@pytest.mark.parametrize("name", ["options", "features"])
def test_a_generated_page_is_up_to_date(name: str) -> None:
    generator = runpy.run_path(str(ROOT / "docs" / "tools" / f"make_{name}.py"))
    assert (ROOT / "docs" / f"{name}.md").read_text() == generator["page"](), f"python docs/tools/make_{name}.py"


def test_the_api_reference_lists_every_public_name() -> None:
    listed = re.findall(r"^### `weft\.(\w+)`$", (ROOT / "docs" / "api.md").read_text(), re.MULTILINE)
    assert set(weft.__all__) - set(listed) == {"__version__"}


def test_no_page_installs_weft_from_pypi() -> None:
    assert [page.name for page in PAGES if re.search(r"pip install\s+['\"]?weft\b", page.read_text())] == []


@pytest.mark.full
def test_troubleshooting_quotes_real_messages() -> None:
    source = "".join(path.read_text() for path in (ROOT / "src" / "weft").rglob("*.py"))
    source = re.sub(r'"\n +f?"', "", source)  # join strings that continue on the next line
    quotes = re.findall(r"```text\n(.*?)```", (ROOT / "docs" / "troubleshooting.md").read_text(), re.DOTALL)
    assert quotes
    fragments = re.split(r"\.\.\.|\n", "".join(quotes))
    assert [fragment for fragment in fragments if fragment.strip() not in source] == []


def anchors(page: Path) -> set[str]:
    titles = re.findall(r"^#+ (.*)$", page.read_text(), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", title.lower()).strip().replace(" ", "-") for title in titles}


def test_relative_links_and_anchors_resolve() -> None:
    for page in [*PAGES, ROOT / "ARCHITECTURE.md", ROOT / "SECURITY.md", ROOT / "CHANGELOG.md"]:
        for link in re.findall(r"\]\(([^)]+)\)", page.read_text()):
            name, _, anchor = link.partition("#")
            if not name.startswith("http"):
                target = page.parent / name if name else page
                assert target.exists(), f"{page.name}: {link}"
                assert not anchor or anchor in anchors(target), f"{page.name}: {link}"


def test_files_listed_in_architecture_md_exist() -> None:
    """Tables give a file by its path in src/weft, or by its bare name if its folder appears earlier in the row."""
    source = ROOT / "src" / "weft"
    family = re.compile(r"^\| `(\w+/)` ")
    found = 0
    for line in re.findall(r"^\|.*", (ROOT / "ARCHITECTURE.md").read_text(), re.MULTILINE):
        place = source / "patterns" / row[1] if (row := family.match(line)) else source
        for name in re.findall(r"`([\w/]+\.py)`", line):
            path = next((path for path in (source / name, place / name) if path.is_file()), None)
            assert path is not None, f"{name} in: {line}"
            place, found = path.parent, found + 1
    assert found > 20
