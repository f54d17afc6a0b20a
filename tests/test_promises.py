"""The README's claims, checked from the command line as a user would."""

from __future__ import annotations

import json
import platform
import re
from pathlib import Path

import pytest
from tests.support.command_line import weft_command
from tests.support.data.gallery_files import save_llama, write_lines
from tests.support.probed_runs import ProbedProcess, probed_run

from weft import history, warm
from weft.patterns.registry import PATTERNS


def weft(*arguments: str) -> str:
    return weft_command(*arguments, check=True).stdout


@pytest.mark.multiprocess
@pytest.mark.ci
def test_three_workers_equal_one_worker(tmp_path: Path) -> None:
    for workers in ("3", "1"):
        settings = ("--dtype", "float64", "--epochs", "3", "--json", "--run-dir", str(tmp_path / workers))
        out = weft("run", "digits", "--pattern", "allreduce", "--workers", workers, *settings)
        assert json.loads(out.splitlines()[-1])["world"] == int(workers)
    found = json.loads(weft("diff", str(tmp_path / "3"), str(tmp_path / "1"), "--json"))
    assert 0 <= found["relative_to_norm"] <= 1e-9
    other = weft(
        "run", "digits", "--dtype", "float64", "--epochs", "3", "--seed", "1", "--run-dir", str(tmp_path / "other")
    )
    assert "run folder" in other
    found = json.loads(weft("diff", str(tmp_path / "3"), str(tmp_path / "other"), "--json"))
    assert found["relative_to_norm"] > 1e-3, "weft diff must detect a different seed"


@pytest.mark.multiprocess
@pytest.mark.ci
def test_the_trainer_example_trains_sharded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    readme = (Path(__file__).parents[1] / "README.md").read_text()
    (code,) = re.findall(r"```python\n(# instruct\.py\n.*?)```", readme, re.DOTALL)
    (command,) = re.findall(r"^\$ weft (run instruct\.py.*)", readme, re.MULTILINE)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    monkeypatch.setenv("HF_HUB_DISABLE_TELEMETRY", "1")
    monkeypatch.setenv("HF_DATASETS_CACHE", str(tmp_path / "cache"))
    pytest.importorskip("trl")
    Path("instruct.py").write_text(code)
    save_llama("HuggingFaceTB/SmolLM2-135M-Instruct")  # a folder takes precedence over the hub
    messages = [{"role": "user", "content": "a b"}, {"role": "assistant", "content": "c d"}]
    write_lines("chats.jsonl", [json.dumps({"messages": messages})] * 16)

    with warm(["trl.trainer.sft_trainer", "transformers.models.llama.modeling_llama"]):
        weft(*command.split(), "--run-dir", "run")
    config = json.loads(Path("run/config.json").read_text())
    assert (config["pattern"], config["batch"], config["epochs"]) == ("sharded", 16, 3)  # the trainer's defaults
    losses = [row["train_loss"] for row in history("run")]
    assert losses[0] > losses[1] > losses[2]


def test_pattern_stability_labels() -> None:
    readme = (Path(__file__).parents[1] / "README.md").read_text()
    (claim,) = re.findall(r"(.*) are stable, and the others are beta", readme)
    stable = dict.fromkeys(re.findall(r"`(\w+)`", claim), "stable")
    assert {name: pattern.tier for name, pattern in PATTERNS.items()} == dict.fromkeys(PATTERNS, "beta") | stable


@pytest.mark.multiprocess
@pytest.mark.ci
def test_non_x86_cpus_fall_back_to_tcp(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(platform, "machine", lambda: "aarch64")
    run = probed_run(tmp_path / "run", ProbedProcess(), workers=2, steps=2)
    assert run.error is None
    assert run.recorded("socket", "port")


@pytest.mark.multiprocess
def test_explain_prints_the_plan_and_stops(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    out = weft("explain", "digits", "--workers", "2")
    for words in (
        "shared parameters",
        "gradients",
        "optimizer",
        "who talks to whom",
        "workers 0-1",
        "6,090 parameters",
    ):
        assert words in out
    assert list(tmp_path.iterdir()) == []
    plan = json.loads(weft("explain", "digits", "--workers", "3", "--json").splitlines()[-1])
    assert [m["examples_per_step"] for m in plan["members"]] == [21, 21, 22]


@pytest.mark.multiprocess
@pytest.mark.soak
@pytest.mark.timeout(900)
def test_codelm_beats_the_unigram_baseline(tmp_path: Path) -> None:
    out = weft(
        "run", "codelm", "-t", "size=small", "--pattern", "allreduce", "--workers", "2", "--steps", "120",
        "--run-dir", str(tmp_path / "run"),
    )  # fmt: skip
    result = json.loads((tmp_path / "run" / "result.json").read_text())
    assert result["loss"] < 2.6
    assert "below unigram entropy of the held-out text (nats/byte)" in out
