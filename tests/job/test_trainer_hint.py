"""Commands that cannot run a ``Trainer`` script show how to make it a ``weft.TrainerTask``."""

from __future__ import annotations

from pathlib import Path

import pytest
from tests.support.command_line import weft_command

from weft.errors import TaskError
from weft.job.references import make_task_ref
from weft.job.task_source import runs_trainer
from weft.job.trainer_hint import trainer_hint
from weft.scripts.launch.launcher import check_script
from weft.scripts.spec import ScriptRequest, ScriptSpec

UNMODIFIED = Path(__file__).parents[2] / "examples" / "unmodified"
LINES = """
    class Mine(weft.TrainerTask):
        def trainer(self):  # your script, up to trainer.train()
            return trainer
"""


@pytest.fixture(autouse=True)
def scripts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "sft.py").write_text("raise SystemExit('must not run')\nimport trl\ntrl.SFTTrainer('m').train()")
    (tmp_path / "common.py").write_text("from transformers import Trainer\nclass OwnTrainer(Trainer): ...")
    (tmp_path / "broken.py").write_text("import trl\ntrl.SFTTrainer(")
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("from transformers import Seq2SeqTrainer as T\ndef main():\n    t = T()\n    t.train()", True),
        ("import transformers as hf\nhf.Trainer().train()", True),
        ("from trl.trainer import DPOTrainer\nDPOTrainer().train()", True),
        ("import trl\ndef main():\n    class Own(trl.SFTTrainer): ...\n    Own().train()", True),
        ("from common import OwnTrainer\nOwnTrainer().train()", True),
        ("import transformers\nfrom lightning import Trainer\nmodel.train()\nTrainer().fit(model)", False),
        ("import transformers\nclass Trainer: ...\nTrainer().train()", False),
        ("from transformers import AutoModel, Trainer\nAutoModel.from_pretrained('m').train()", False),
        ("from transformers import Trainer\nTrainer().evaluate()", False),
        ("import transformers, weft\nweft.attach()\nmodel.train()\ntransformers.Trainer().evaluate()", False),
    ],
)
def test_a_trainer_is_recognized_without_running_the_script(source: str, expected: bool) -> None:
    assert runs_trainer(source, "train.py") == expected


@pytest.mark.parametrize(
    ("command", "options"),
    [
        ("launch --pattern sharded sft.py", "--pattern sharded --workers 2"),
        ("launch --pattern pipeline --workers 4 sft.py --lr 1", "--pattern pipeline --workers 4"),
        ("launch --pattern auto sft.py", "--pattern auto --workers 2"),
        ("launch --pattern own.py:Own sft.py", "--pattern own.py:Own --workers 2"),
    ],
)
def test_launch_shows_the_task_to_write(command: str, options: str) -> None:
    done = weft_command(*command.split())
    assert done.returncode == 2
    assert f"{LINES}\nThen run: weft run sft.py {options}\nSee docs/trainer.md." in done.stderr
    assert not Path("runs").exists()


def test_a_trainer_script_in_place_of_a_task_shows_the_task_to_write() -> None:
    with pytest.raises(TaskError, match=r"`weft launch sft\.py`") as caught:
        make_task_ref("sft.py", {})
    assert f"{LINES}\nThen run: weft run sft.py --workers 2\nSee docs/trainer.md." in caught.value.message
    with pytest.raises(TaskError, match=r"class Mine\(weft\.Task\)"):
        make_task_ref(str(UNMODIFIED / "with_lightning.py"), {})


@pytest.mark.parametrize(
    ("command", "message"),
    [
        (["launch", "--pattern", "shraded", "sft.py"], "Did you mean 'sharded'?"),
        (["launch", "--pattern", "tensor", "broken.py"], "write a weft.Task"),
        (["launch", "--pattern", "tensor", str(UNMODIFIED / "with_lightning.py")], "write a weft.Task"),
    ],
)
def test_other_errors_have_no_hint(command: list[str], message: str) -> None:
    error = weft_command(*command).stderr
    assert message in error
    assert "TrainerTask" not in error


def test_a_trainer_script_keeps_the_patterns_of_unmodified_scripts() -> None:
    for pattern in ("allreduce", "localsgd", "gossip"):
        spec = ScriptSpec(command=["sft.py"], request=ScriptRequest(pattern=pattern), workers=2)
        assert check_script(spec).pattern == pattern


def test_a_module_gets_the_hint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(tmp_path)
    assert "Then run: weft run sft\n" in trainer_hint("sft")
