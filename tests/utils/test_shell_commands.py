"""Commands that Weft prints can be pasted into a shell."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from weft.utils.shell_commands import weft_command

NAMES = ["runs/a", "my runs/a", "it's", 'say "x"', "~/a", "$HOME", "a;b", "back`tick`", "new\nline", "*", "ü", "", "-x"]


def as_a_shell_reads(command: str) -> list[str]:
    """The arguments that ``weft`` gets."""
    show = f"weft() {{ {sys.executable} -c 'import json, sys; print(json.dumps(sys.argv[1:]))' \"$@\"; }}"
    done = subprocess.run(["sh", "-c", f"{show}\n{command}"], capture_output=True, text=True, check=True, timeout=60)
    return list(json.loads(done.stdout))


@pytest.mark.smoke
@pytest.mark.multiprocess
def test_special_characters_survive_the_shell() -> None:
    assert as_a_shell_reads(weft_command("resume", *NAMES)) == ["resume", *NAMES]


def test_a_path_is_not_taken_for_an_option() -> None:
    assert weft_command("resume", Path("-x")) == "weft resume ./-x"


def test_plain_name_is_not_quoted() -> None:
    assert weft_command("resume", Path("runs/digits-allreduce-1")) == "weft resume runs/digits-allreduce-1"
