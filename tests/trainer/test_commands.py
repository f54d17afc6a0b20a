"""A ``TrainerTask`` under Weft's commands and launchers, from its run folder to its export."""

from __future__ import annotations

import json
import os
import re
import signal
import time
from pathlib import Path

import pytest
import torch
from tests.support.command_line import weft_command
from tests.support.data.gallery_files import save_llama, write_lines
from tests.support.machines.torchrun import finished, torchrun
from tests.support.patterns.joining import events_of
from tests.support.trainers import Script, train_alone, trainer_libraries, update_error  # noqa: F401

import weft
from weft.errors import CheckpointError
from weft.finished_run.difference import final_parameters
from weft.resilience.intervals import MIN_SNAPSHOT_S

pytestmark = [pytest.mark.multiprocess, pytest.mark.usefixtures("strict_warnings")]

ROOT = Path(__file__).parents[2]
NAMED = "tests.support.models.trainer_tasks:Named"


def saved_steps(run_dir):
    return sorted(int(path.name.split("-")[1]) for path in Path(run_dir, "checkpoints").glob("step-*"))


def test_the_guide_runs(tmp_path, monkeypatch):
    page = (ROOT / "docs" / "trainer.md").read_text()
    task, usage = re.findall(r"```python\n(.*?)```", page, re.DOTALL)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HF_DATASETS_CACHE", str(tmp_path / "cache"))
    Path("chat.py").write_text(task)
    save_llama("tiny")
    messages = [{"role": "user", "content": "a b"}, {"role": "assistant", "content": "c d"}]
    write_lines("chats.jsonl", [json.dumps({"messages": messages})] * 20)

    run, export = (command.split() for command in re.findall(r"^\$ weft (.*)", page, re.MULTILINE))
    output = weft_command(*run, "-t", f"model={tmp_path / 'tiny'}", check=True)
    assert "The global batch has 8 examples" in output.stdout + output.stderr
    (folder,) = Path("chat").iterdir()
    weft_command(*(str(folder) if word == "RUN" else word for word in export), check=True)
    assert Path("tuned/generation_config.json").exists()
    exec(usage, {})


def test_the_arguments_choose_the_folder_the_checkpoints_and_the_tracker(tmp_path):
    pytest.importorskip("tensorboard")
    saving = {"output_dir": str(tmp_path / "out"), "save_steps": 2, "save_total_limit": 2}
    result = weft.run(Script("classification", report_to="tensorboard", **saving))
    run_dir = Path(result.run_dir)
    assert list((tmp_path / "out").iterdir()) == [run_dir]
    assert not list(Path("runs").glob("*"))
    assert saved_steps(run_dir) == [4, 6]
    assert list((run_dir / "tensorboard").rglob("events.out.*"))
    assert "in case a worker fails" in json.loads((run_dir / "plan.json").read_text())["checkpoints"]


class KilledOnce(Script):
    """Trains slowly enough for a snapshot, and is then killed at its fifth step."""

    def after_update(self, model):
        marker = Path(self.arguments["output_dir"], "killed")
        if self.progress.step == 2:
            time.sleep(10 * MIN_SNAPSHOT_S)
        if self.progress.step == 5 and not marker.exists():
            marker.touch()
            os.kill(os.getpid(), signal.SIGKILL)


def test_a_worker_restarts_from_a_snapshot_between_the_trainers_checkpoints(tmp_path):
    task = KilledOnce("language", output_dir=str(tmp_path))
    result = weft.run(task, run_dir=tmp_path / "run")
    (restart,) = events_of(tmp_path / "run", "restarted")
    assert restart.values["from_step"] > 0
    assert saved_steps(result.run_dir) == [6]
    assert update_error(final_parameters(result.run_dir), train_alone(task, batch=4)) < 1e-4


@pytest.mark.warns("had already finished when its job was restarted")
def test_a_restarted_job_finds_its_run_in_the_output_folder(tmp_path, monkeypatch):
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    results = []
    for count in range(2):
        monkeypatch.setenv("SLURM_RESTART_COUNT", str(count))
        monkeypatch.setattr("weft.driver.launch._run_counter", iter([1]))
        results.append(weft.run(NAMED, task_options={"kind": "language", "output_dir": str(tmp_path)}))
    assert results[0].run_dir == results[1].run_dir
    assert len(list(tmp_path.iterdir())) == 1
    assert saved_steps(results[0].run_dir) == [2, 4, 6]  # without a limit, the trainer keeps all


def test_early_stopping_and_the_best_model_agree_with_the_trainer(tmp_path):
    import transformers

    def extra():
        return {"callbacks": [transformers.EarlyStoppingCallback(2)]}

    every_step = {"eval_strategy": "steps", "eval_steps": 1, "save_steps": 1, "save_total_limit": 1}
    task = Script("classification", extra=extra, max_steps=30, load_best_model_at_end=True, **every_step)
    result = weft.run(task, workers=2, run_dir=tmp_path)
    trainer = train_alone(task, per_device_eval_batch_size=100)
    assert result.best_step == trainer.state.best_global_step < result.steps == trainer.state.global_step < 30
    assert update_error(result.model().state_dict(), trainer) < 1e-4

    exported = weft.export(tmp_path, "huggingface")
    assert exported.step == result.best_step
    assert transformers.pipeline("text-classification", str(exported.path))("w5 w6")[0]["label"].startswith("LABEL")

    (tmp_path / "processor.zip").write_bytes(b"damaged")
    with pytest.raises(CheckpointError, match=r"processor\.zip is damaged"):
        weft.export(tmp_path, "huggingface", force=True)


def test_a_split_dpo_run_resumes_on_one_worker_and_exports_only_its_policy(tmp_path):
    import transformers

    task = Script("dpo", lr_scheduler_type="constant")
    weft.run(task, "sharded", workers=2, steps=3, run_dir=tmp_path)
    weft.resume(tmp_path, task=task, pattern="allreduce", workers=1, steps=6)
    exported = weft.export(tmp_path, "huggingface")

    assert not exported.warnings
    assert not any(path.is_dir() for path in exported.path.iterdir())
    generate = transformers.pipeline("text-generation", str(exported.path))
    assert generate("w5 w6", max_new_tokens=2)[0]["generated_text"].startswith("w5 w6")
    assert (exported.path / "generation_config.json").exists()
    assert update_error(generate.model.state_dict(), train_alone(task)) < 1e-4


@pytest.mark.timeout(600)
def test_the_trainer_starts_no_process_group_under_torchrun(tmp_path):
    command = ["-m", "weft", "run", NAMED, "--pattern", "sharded", "--run-dir", str(tmp_path), "--check-equivalence"]
    status, out, err = finished(torchrun(*command, env=os.environ | {"PYTHONPATH": str(ROOT)}), limit_s=500)
    assert status == 0, out + err
    assert update_error(final_parameters(tmp_path), train_alone(Script("sft"))) < 1e-4


@pytest.mark.gpus(2)
@pytest.mark.parametrize("pattern", ["allreduce", pytest.param("sharded", marks=pytest.mark.soak)])
def test_the_trainer_uses_its_workers_gpu(pattern, tmp_path):
    weft.run(NAMED, pattern, task_options={"kind": "dpo", "use_cpu": False}, workers=2, run_dir=tmp_path)
    assert json.loads((tmp_path / "plan.json").read_text())["choices"]["device"].startswith("cuda")
    assert update_error(final_parameters(tmp_path), train_alone(Script("dpo"))) < 1e-4


def test_a_comparison_gives_its_single_process_the_same_batch_and_seed(tmp_path):
    weft.compare(Script("language"), ["allreduce"], workers=2, seed=0, rounds=1, run_dir=tmp_path)
    runs = [path.parent for path in tmp_path.rglob("result.json") if (path.parent / "checkpoints").exists()]
    assert [json.loads((run / "config.json").read_text())["seed"] for run in runs] == [0, 0]
    torch.testing.assert_close(*map(final_parameters, runs), atol=1e-5, rtol=0)


@pytest.mark.soak
def test_tuning_and_chaos_need_nothing_special(tmp_path):
    options = {"kind": "classification"}
    study = weft.tune(
        NAMED, {"learning_rate": [0.01, 0.0001]}, task_options=options, trials=2, study=tmp_path / "study"
    )
    assert len({trial.value for trial in study.trials}) == 2

    outcome = weft.chaos(NAMED, task_options=options, steps=200, faults="kill", count=1, run_dir=tmp_path / "chaos")
    assert outcome.difference == 0
    assert events_of(tmp_path / "chaos" / "disturbed", "restarted")
