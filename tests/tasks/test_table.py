"""The registry of built-in tasks is cheap to import, and every entry resolves to a task."""

from __future__ import annotations

import subprocess
import sys

import pytest

from weft.errors import ConfigError
from weft.job.task_loading import check_task, load_class
from weft.settings.options import construct, describe
from weft.tasks import TASKS


@pytest.mark.multiprocess
def test_importing_the_table_imports_no_torch() -> None:
    code = "import sys, weft.tasks; print([m for m in ('torch', 'numpy', 'weft.tasks.digits') if m in sys.modules])"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=True)
    assert done.stdout.strip() == "[]"


@pytest.mark.parametrize("name", TASKS)
def test_every_entry_is_a_task_whose_options_are_explained(name: str) -> None:
    cls = load_class(TASKS[name].target)
    needed = {option.name: "any" for option in describe(cls) if option.default == "required"}
    check_task(construct(cls, needed, name))
    assert "\n" not in TASKS[name].summary
    assert describe(cls)
    assert all(option.doc for option in describe(cls))


def test_options_come_as_text_from_the_command_line() -> None:
    task = construct(load_class(TASKS["codelm"].target), {"size": "tiny", "seq_len": "16", "lr": "0.01"}, "codelm")
    typed = {"size": "tiny", "layers": 2, "positions": "learned", "seq_len": 16, "lr": 0.01, "test_windows": 256}
    assert vars(task) == typed | {"weight_decay": 0.01}


class Lists:
    def __init__(
        self,
        widths: list[int],
        betas: tuple[float, float] = (0.9, 0.99),
        names: list[str] | None = None,
        text: str = "",
    ) -> None:
        self.given = widths, betas, names, text


@pytest.mark.parametrize("text", ["64,32", "[64, 32]", "(64,32,)"])
def test_lists_are_written_with_commas(text: str) -> None:
    assert construct(Lists, {"widths": text, "betas": "0.8,0.9", "text": "a,b"}, "task").given == (
        [64, 32],
        (0.8, 0.9),
        None,
        "a,b",
    )
    assert construct(Lists, {"widths": "", "names": "['a', b]"}, "task").given == ([], (0.9, 0.99), ["a", "b"], "")
    assert construct(Lists, {"widths": "4", "names": "none"}, "task").given[2] is None
    assert [option.type for option in describe(Lists)] == ["int,...", "float,float", "str,...|none", "str"]
    with pytest.raises(ConfigError, match="widths=.* Use int,..."):
        construct(Lists, {"widths": "4,wide"}, "task")
