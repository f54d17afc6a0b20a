"""examples/fine_tune.py and docs/pretrained.md: frozen parameters and adapters under each pattern.

The tests use tiny Hugging Face models and download nothing.
"""

from __future__ import annotations

import json
import re
import runpy
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from tests.support.models.pretrained import FAMILIES, save_model, save_texts
from tests.support.reference import distance, train_local_sgd, train_reference
from typer.testing import CliRunner

import weft
from weft.cli import app
from weft.engine.preflight.model import eval_mode_warning
from weft.errors import DataError
from weft.finished_run.difference import final_parameters
from weft.patterns.registry import PATTERNS

pytestmark = pytest.mark.full

ROOT = Path(__file__).parents[3]
EXAMPLE = str(ROOT / "examples" / "fine_tune.py")
LENGTH = {"steps": 3, "batch": 8}
OPTIONS: dict[str, dict[str, Any]] = {
    "localsgd": {"every": 1},
    "federated": {"clients": 4},
    "pipeline": {"microbatches": 2},
    "mesh": {"data": 2, "pipeline": 2, "microbatches": 2},
}


@pytest.fixture(scope="module", autouse=True)
def place(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Change to a directory with texts.csv and a folder per model family."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("HF_HUB_OFFLINE", "1")
        pytest.importorskip("peft")
        patch.chdir(tmp_path_factory.mktemp("pretrained"))
        for family in FAMILIES:
            save_model(family, Path(family))
        save_model("bert", Path("no-pooler"), add_pooling_layer=False)
        save_texts(Path("texts.csv"))
        with weft.warm(["peft", *(f"transformers.models.{family}.modeling_{family}" for family in FAMILIES)]):
            yield


def task_of(model: str, train: str) -> Any:
    """Return the example's task, with batches converted to dicts for the reference loop."""
    task = runpy.run_path(EXAMPLE)["FineTune"](model, train, "texts.csv")
    collate = task.collate
    task.collate = lambda examples: dict(collate(examples))
    return task


def run(model: str, train: str, pattern: str, run_dir: Path) -> Any:
    return weft.run(
        EXAMPLE,
        task_options={"model": model, "train": train, "data": "texts.csv"},
        pattern=pattern,
        pattern_options=OPTIONS.get(pattern, {}),
        workers=4 if pattern == "mesh" else 2,
        cluster="local" if PATTERNS[pattern].capabilities.splits_model else "inprocess",
        dtype="float64",
        run_dir=run_dir,
        **LENGTH,
    )


@pytest.mark.parametrize(
    ("model", "train", "pattern"),
    [
        *(
            pytest.param(
                "bert", "lora", name, marks=pytest.mark.multiprocess if pattern.capabilities.splits_model else ()
            )
            for name, pattern in PATTERNS.items()
            if name != "mesh"  # combines patterns that have their own rows
        ),
        ("bert", "all", "allreduce"),
        ("bert", "head", "allreduce"),
        pytest.param("gpt2", "lora", "tensor", marks=pytest.mark.multiprocess),
        *(
            pytest.param("bert", train, name, marks=[pytest.mark.multiprocess, pytest.mark.soak])
            for train, name in [("lora", "mesh"), ("head", "sharded"), ("head", "pipeline")]
        ),
    ],
)
def test_only_trainable_parameters_are_updated_and_sent(model: str, train: str, pattern: str, tmp_path: Path) -> None:
    result, task = run(model, train, pattern, tmp_path), task_of(model, train)
    got, first = final_parameters(tmp_path), train_reference(task, steps=0, batch=8)
    trained = {n for n, p in task.model().named_parameters() if p.requires_grad}
    assert {n for n in first if not torch.equal(got[n], first[n])} == trained
    assert train == "all" or all(re.search("lora_|classifier|score", n) for n in trained)
    if pattern == "localsgd":
        assert distance(got, train_local_sgd(task, workers=2, every=1, **LENGTH)) < 1e-9
    elif pattern in ("allreduce", "sharded", "tensor", "pipeline", "mesh", "ps"):
        assert distance(got, train_reference(task, **LENGTH)) < 1e-9
    if model == "bert" and train != "all":
        frozen_bytes = sum(t.nbytes for n, t in first.items() if n not in trained)
        at_start = 2 * frozen_bytes if pattern == "ps" else 0  # the server sends the model to each worker
        # The total traffic is less than half the size of the frozen parameters, unless they are all-gathered.
        assert (result.bytes_sent - at_start < frozen_bytes / 2) == (pattern != "sharded")
    if pattern == "tensor" and train == "lora":
        notes = "\n".join(json.loads((tmp_path / "plan.json").read_text())["notes"])
        paired = "mlp" if model == "gpt2" else "(attention|attn)"
        assert re.search(rf"Row-parallel: \S*{paired}\S*base_layer", notes)


@pytest.mark.multiprocess
def test_models_exported_by_the_guide_reproduce_the_validation_loss(monkeypatch: pytest.MonkeyPatch) -> None:
    """The checkpoint has no pooler, so it is initialized randomly and the adapter must include it."""
    page = (ROOT / "docs" / "pretrained.md").read_text().replace(" examples/fine_tune.py", f" {shlex.quote(EXAMPLE)}")
    for command in re.findall(r"^\$ (.*)", page, re.MULTILINE):
        program, *args = shlex.split(command, comments=True)
        if program == "weft":
            if args[0] == "run":
                args += ["-t", "model=no-pooler", "-t", "data=texts.csv", "--steps", "3"]
            done = CliRunner().invoke(app, args)
            assert done.exit_code == 0, done.output
        else:
            monkeypatch.setattr("sys.argv", args)
            runpy.run_path(args[0], run_name="__main__")
    names: dict[str, Any] = {}
    for code in re.findall(r"```python\n(.*?)```", page, re.DOTALL):
        exec(code, names)
    task = task_of("no-pooler", "lora")
    held_out, reported = task.collate(task.data()[1]), json.loads(Path("runs/lora/result.json").read_text())["loss"]
    for model in (names["classify"].model, names["adapted"]):
        assert model.cpu()(**held_out).loss.item() == pytest.approx(reported, rel=1e-5)
        assert model.config.id2label == {0: "x", 1: "y", 2: "z"}
    assert not Path("my-adapter/model.safetensors").exists()


def test_warns_about_training_a_model_in_eval_mode() -> None:
    import transformers

    model = transformers.AutoModel.from_pretrained("bert", hidden_dropout_prob=0.1)
    assert "BertModel in eval mode" in eval_mode_warning(model, "Mine")
    assert not eval_mode_warning(model.train(), "Mine")
    assert not eval_mode_warning(model.eval().requires_grad_(False), "Mine")


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("empty rows.csv", 'text,label\n"Late, and wet",01\n,\n  \nFine,NA\n,\n'),
        ("semicolons.csv", "text;label\r\nLate, and wet;01\r\nFine;NA\r\n"),
        ("header.csv", '\ufeffLabel,id,TEXT\n01,1,"Late, and wet"\nNA,2,Fine\n'),
        ("another suffix [1].txt", 'text,label\n"Late, and wet",01\nFine,NA\n'),
    ],
    ids=["empty_rows", "semicolons", "header", "file_name"],
)
def test_example_reads_csv_files_as_spreadsheets_write_them(tmp_path: Path, name: str, content: str) -> None:
    (tmp_path / name).write_bytes(content.encode())
    task = runpy.run_path(EXAMPLE)["FineTune"](data=str(tmp_path / name))
    assert task.rows == [("Late, and wet", "01"), ("Fine", "NA")]


@pytest.mark.parametrize("row", ["No label,", ",praise"])
def test_example_rejects_an_incomplete_row(tmp_path: Path, row: str) -> None:
    (tmp_path / "texts.csv").write_text(f"text,label\nFine,praise\n{row}\nLate,complaint\n")
    with pytest.raises(DataError, match=r"line 3.*missing value"):
        runpy.run_path(EXAMPLE)["FineTune"](data=str(tmp_path / "texts.csv")).data()


def test_default_dataset_is_large_and_its_splits_are_disjoint() -> None:
    train, held_out = runpy.run_path(EXAMPLE)["FineTune"]().data()
    assert len(train) > 1000
    assert {label for _, label in held_out} == {0, 1, 2, 3}
    assert not dict(train).keys() & dict(held_out).keys()
