"""The sections of the help, the aliases of options, and the advice for unknown options."""

import re
import runpy
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
from typer.main import get_command

from weft.cli import app
from weft.cli.arguments import UsageError
from weft.cli.command_classes import COMMAND_SECTIONS, OPTION_SECTIONS, Command

HIDDEN = {"--nproc_per_node", "--max_restarts", "--torchrun", "--standalone"}


@pytest.fixture(scope="module")
def root():
    return get_command(app)


@pytest.fixture(scope="module")
def commands(root):
    found = dict(root.commands)
    return {f"ckpt {name}": command for name, command in found.pop("ckpt").commands.items()} | found


@pytest.fixture
def output_of(root, capsys):
    def run(line):
        assert root.main(shlex.split(line), "weft", standalone_mode=False) == 0
        return capsys.readouterr().out

    return run


def parse(root, line):
    name, *args = shlex.split(line)
    return root.commands[name].make_context(name, args, parent=root.make_context("weft", [name])).params


def flags_in(help_text):
    """Return the flags in the left column."""
    return re.findall(r"-[\w-]+", " ".join(re.findall(r"^  (-[\w-]+(?:(?:,| /) -[\w-]+)*)", help_text, re.MULTILINE)))


def flags_of(command):
    return {flag for param in command.params for flag in (*param.opts, *param.secondary_opts) if flag.startswith("-")}


def test_every_command_is_listed_once_with_run_first(root, output_of):
    listed = re.findall(r"^  ([a-z]+)  ", output_of("-h"), re.MULTILINE)
    assert listed[0] == "run"
    assert sorted(listed) == sorted(root.commands)
    assert listed == " ".join(COMMAND_SECTIONS.values()).split()
    assert "verify" in output_of("ckpt -h")


def test_help_shows_every_option_once_and_no_alias(commands, output_of):
    for name, command in commands.items():
        assert isinstance(command, Command)
        assert sorted(flags_in(output_of(f"{name} -h"))) == sorted(flags_of(command) - HIDDEN | {"-h", "--help"}), name


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("run", "-w --workers -p --pattern --steps --epochs --batch -t -o --data --run-dir"),
        ("resume", "-w --workers -p --pattern --steps --epochs -t -o"),
        ("serve", "--roster --key"),
    ],
)
def test_first_section_has_only_common_or_required_options(output_of, name, expected):
    first = next(filter(None, map(flags_in, output_of(f"{name} --help").split("\n\n"))))
    assert first == expected.split(), "Add a new option to OPTION_SECTIONS."


def test_sections_list_only_existing_options(commands):
    assert set(" ".join(OPTION_SECTIONS.values()).split()) <= {"-h", "--help"}.union(*map(flags_of, commands.values()))


def test_short_flags_mean_the_same_in_every_command(commands):
    short = {"workers": "-w", "pattern": "-p", "patterns": "-p", "t": "-t", "o": "-o", "module": "-m"}
    for name, command in commands.items():
        for param in command.params:
            assert [flag for flag in param.opts if re.fullmatch("-.", flag)] == short.get(param.name, "").split(), name


def test_scripts_keep_their_own_help_and_aliases(root, output_of):
    assert list(parse(root, "launch -w 2 train.py -h --timeout 3")["script"]) == ["train.py", "-h", "--timeout", "3"]
    assert list(parse(root, "tune train.py -- -h --out x")["args"]) == ["-h", "--out", "x"]
    assert output_of("launch -w 2 -h train.py").startswith("Usage: weft launch")


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("run digits --lr 0.1", "No such option: --lr. For a task option, write -t lr=0.1."),
        ("resume run --weight-decay=1e-2", "-t weight_decay=1e-2."),
        ("run digits --shift -1", "-t shift=-1."),
        ("run digits --prompt 'a b'", "-t 'prompt=a b'."),
        ("run digits --lora -w 2", "-t lora=true."),
        ("run digits --name x", "--name. For a task option"),  # a class variable of every pattern
        ("run digits --every 5", "localsgd, gossip, write -o every=5."),
        ("run digits --secure", "--secure. For the pattern option of federated, write -o secure=true."),
        ("compare digits --every 5", "-p localsgd:every=5."),
        ("run digits --batch-size 8", "Did you mean --batch?"),
        ("run digits --save_every 8", "Did you mean --save-every?"),
        ("run digits --timeout 8", "Did you mean --deadline?"),
        ("resume run --batch-size 8", "`weft run` takes --batch, but"),
        ("tune train.py --lr 0.1", "--space lr=A,B. A script's options go after `--`."),
        pytest.param("launch --lr 0.1 train.py", "--lr. A script's options go after its name.", marks=pytest.mark.full),
    ],
)
def test_advice_for_an_unknown_option(root, line, advice):
    with pytest.raises(UsageError) as raised:
        parse(root, line)
    assert advice in raised.value.format_message()


def test_no_advice_that_the_command_would_reject(root):
    with pytest.raises(UsageError) as raised:
        parse(root, "export run --every 5")
    assert raised.value.format_message() == "No such option: --every."


@pytest.fixture(scope="module")
def reference():
    return runpy.run_path(str(Path(__file__).parents[2] / "docs" / "tools" / "make_options.py"))["page"]()


def rows_in(text):
    return [line[2:-2].replace("\\|", "|").split(" | ") for line in text.splitlines() if line.startswith("| `")]


def documented_options(reference, name):
    """Return the description of each option, as a reader of the command's section of the reference finds it."""
    shared = rows_in(reference.partition("## Commands")[0])
    section = reference.partition(f"### weft {name}\n")[2].partition("\n#")[0]
    own, _, other_defaults = section.partition("these shared options:")
    found = {flags: text for flags, text, users in shared if name in users.split(", ")}
    listed = re.findall(r"`.+?`", "".join(re.findall(r"^- .*", other_defaults, re.MULTILINE)))
    assert sorted(listed) == sorted(flags.split(", ")[0] for flags in found)
    for names, default in rows_in(other_defaults):
        for flags, text in found.items():
            if flags.split(", ")[0] in names.split(", "):
                suffix = "" if default == "No default" else f" [default: {default}]"
                found[flags] = text.partition(" [default: ")[0] + suffix
    return found | dict(rows_in(own))


def test_reference_follows_the_help(commands, reference, output_of):
    for name in commands:
        documented = documented_options(reference, name)
        printed = output_of(f"{name} -h")
        shown = {flag for flag in flags_in(printed) if flag.startswith("--") and flag != "--help"}
        assert set(re.findall(r"--[\w-]+", "".join(documented))) == shown, name
        unwrapped = re.sub(r";[^;\]]*x[<>]=?[^\]]*]", "]", "".join(printed.split()))  # without ranges such as x>=1
        for flags, text in documented.items():
            # The description must be complete, so a default may not follow it.
            assert re.search(re.escape("".join(text.split())) + r"(?!\[default)", unwrapped), (name, flags)


def test_reference_describes_a_shared_option_once(reference):
    text = re.sub(r"\| Shared options \|.*?\n\n", "", reference.partition("## Patterns")[0], flags=re.DOTALL)
    rows = [(row[0], row[1].partition(" [default: ")[0]) for row in rows_in(text)]
    assert len(rows) == len(set(rows))
    assert [flags for flags, _ in rows].count("`--stop-early`") == 1


@pytest.mark.multiprocess
@pytest.mark.parametrize(("line", "status"), [("-h", 0), ("launch -h", 0), ("run digits --lr 0.1", 2)])
def test_help_and_advice_do_not_import_torch(line, status):
    command = [sys.executable, "-X", "importtime", "-m", "weft", *line.split()]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    imported = re.findall(r"\| +(\w+)$", done.stderr, re.MULTILINE)
    assert done.returncode == status
    assert "typer" in imported
    assert "torch" not in imported
