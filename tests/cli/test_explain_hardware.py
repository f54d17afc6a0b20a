"""`weft explain --hardware`, and the plan from shapes that a plain `weft explain` falls back to."""

from __future__ import annotations

import json
import shlex

import pytest
import typer
from tests.support import planned_runs
from tests.support.command_line import target, weft_command
from tests.support.planned_runs import limit_memory
from tests.support.traces import Layers

import weft
from weft.cli import app

PARAMETERS = {"Llama8B": 8.03e9, "Qwen30B": 30.5e9, "GptOss120B": 116.8e9}  # from the models' cards


@pytest.mark.parametrize(
    ("flags", "said"),
    [
        ("--hardware 8xH1000", "Unknown GPU"),
        ("--network 1gbit", "Add --hardware"),
        ("--hardware 8xH100 --workers 4", "--workers 4 conflicts with --hardware"),
        ("--hardware 8xH100 --device cpu", "--device cpu conflicts with --hardware"),
        ("--hardware 2xH100 --hosts a,b", "--hosts a,b conflicts with --hardware"),
        ("--hardware 2xH100 -p tensor", "cannot plan pattern 'tensor'"),
        ("--hardware 2xH100 -p mesh -o data=2", "cannot plan pattern 'mesh'"),
        ("--hardware 2xH100 -p allreduce --compress auto", "cannot plan compress=auto"),
        ("--hardware 2xH100 -p pipeline -o chunks=2", "cannot plan chunks=2"),
    ],
)
def test_what_cannot_be_planned_is_rejected(flags, said):
    done = weft_command("explain", "digits", *flags.split())
    assert done.returncode == 2
    assert said in " ".join(done.stderr.split())


@pytest.mark.ci
@pytest.mark.multiprocess
def test_the_output_ends_with_a_command_that_has_all_settings():
    flags = "--hardware 2x2xH100:memory=3GB --batch 64 --epochs 2 --deadline 5 --trace -o clip_norm=0.5"
    output = weft_command("explain", target(Layers), *flags.split(), check=True).stdout
    words = " ".join(output.split())
    assert "The times are rough" in words
    assert "No check of the task has run" in words

    program, name, *arguments = shlex.split(output.splitlines()[-1])
    parsed = typer.main.get_command(app).commands[name].make_context(name, arguments).params
    assert (program, name, parsed["task"]) == ("weft", "run", target(Layers))
    expected = {"workers": 4, "batch": 64, "epochs": 2, "deadline_s": 5, "trace": True, "hosts": "@hosts.txt"}
    assert {key: parsed[key] for key in expected} == expected
    assert "clip_norm=0.5" in parsed["o"]


@pytest.mark.ci
@pytest.mark.multiprocess
def test_a_task_that_does_not_fit_gets_the_smallest_number_of_gpus():
    def plan(gpus):
        return weft.explain(Layers(), "allreduce" if not gpus else "auto", hardware=f"{gpus or 2}xH100:memory=1.5GB")

    assert (plan(0).best, plan(0).command) == (None, "")
    offloaded = plan(2)
    assert offloaded.best.arguments["pattern_options"]["offload"]
    assert offloaded.best.host_bytes > 3.2e9
    assert f"needs {offloaded.min_gpus} of these GPUs" in offloaded.advice
    assert "offload" not in plan(offloaded.min_gpus).best.name


@pytest.mark.multiprocess
@pytest.mark.parametrize(
    ("task", "hardware"),
    [
        pytest.param(task, hardware, marks=pytest.mark.full if number == 1 else pytest.mark.soak)
        for number, (task, hardware) in enumerate(
            (task, size) for task in PARAMETERS for size in ("8xH100", "8x8xH100")
        )
    ],
)
def test_a_large_model_is_planned_in_little_memory(task, hardware):
    pytest.importorskip("transformers")
    plan = planned_runs.explain(task, "--hardware", hardware, "-o", "autocast=bf16", preexec_fn=limit_memory)
    assert plan["num_parameters"] == pytest.approx(PARAMETERS[task], rel=0.002)
    assert not plan["missing"]
    assert plan["command"]

    # Each parameter needs 16 bytes on some GPU, unless it is offloaded.
    gpus = 64 if hardware == "8x8xH100" else 8
    assert bool(plan["min_gpus"]) == (16 * PARAMETERS[task] > 0.8 * gpus * 72e9)
    (sharded,) = (layout for layout in plan["layouts"] if layout["name"] == "sharded")
    state = sum(sharded["gpu_memory"][purpose] for purpose in ("parameters", "gradients", "optimizer"))
    assert state == pytest.approx(16 * plan["num_parameters"] / gpus, rel=1e-4)


@pytest.mark.multiprocess
@pytest.mark.parametrize(
    "pattern", [pytest.param("sharded", marks=pytest.mark.full), pytest.param("auto", marks=pytest.mark.soak)]
)
def test_a_preflight_that_does_not_fit_falls_back_to_the_shapes(pattern):
    pytest.importorskip("transformers")
    flags = ["--pattern", pattern, "--workers", "8", "--batch", "8"]
    plan = planned_runs.explain("Llama8B", *flags, preexec_fn=limit_memory)
    memory = plan["members"][0]["memory"]
    assert memory["parameters"] == memory["gradients"] == 4 * plan["num_parameters"] / 8
    assert memory["activations"] > 32 * 8192 * 4096 * 4
    assert plan["step"] is None
    assert "this plan follows from shapes" in json.dumps(plan["notes"])
