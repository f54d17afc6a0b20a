"""A pretrained model trains, recovers, resumes and exports, although every process has too little memory for it."""

import contextlib
import functools
import os
import resource
import shutil
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

import psutil
import pytest
import torch
from tests.support.models import pretrained_llama
from tests.support.models.pretrained_llama import PretrainedLlama
from tests.support.patterns.joining import events_of

from weft.data.seeding import key_int
from weft.finished_run.difference import final_parameters

transformers = pytest.importorskip("transformers")
peft = pytest.importorskip("peft")

pytestmark = [
    pytest.mark.multiprocess,
    pytest.mark.timeout(1800),
    pytest.mark.warm("transformers.models.llama.modeling_llama"),
]

LAYOUTS = {
    "sharded": ["-p", "sharded"],
    "tensor": ["-p", "tensor"],
    "pipeline": ["-p", "pipeline"],
    "mesh": ["-p", "mesh", "-o", "tensor=2", "-o", "sharded=2"],
}


class Size(NamedTuple):
    width: int
    layers: int
    vocabulary: int
    lora: bool
    limit_bytes: int = 0  # 0 allows the imports plus SMALL_ROOM_BYTES


SMALL_ROOM_BYTES = 520_000_000
SIZES = {
    "40M": Size(512, 12, 1000, lora=False),  # 630 MB of training state
    "300M": Size(1024, 22, 8000, lora=False, limit_bytes=2_500_000_000),  # 4.8 GB of training state
    "LoRA-4GB": Size(2048, 19, 8000, lora=True, limit_bytes=2_500_000_000),
}


@functools.cache
def import_bytes():
    code = "import psutil, transformers; transformers.LlamaForCausalLM; print(psutil.Process().memory_info().data)"
    return int(subprocess.check_output([sys.executable, "-c", code], timeout=300))


def trainable(model):
    return {name: p.detach().clone() for name, p in model.named_parameters() if p.requires_grad}


@pytest.fixture(scope="module")
def pretrained(request, tmp_path_factory):
    """Yield the size, the model's folder, and its trainable parameters after three steps of plain PyTorch."""
    size = SIZES[request.param]
    folder = tmp_path_factory.mktemp("llama")
    config = transformers.LlamaConfig(
        vocab_size=size.vocabulary,
        hidden_size=size.width,
        intermediate_size=size.width * 11 // 4,
        num_hidden_layers=size.layers,
        num_attention_heads=16,
    )
    torch.manual_seed(0)
    transformers.LlamaForCausalLM(config).save_pretrained(folder)

    task = PretrainedLlama(str(folder), size.lora)
    torch.manual_seed(key_int(0, "init"))
    model = task.model()
    optimizer = task.optimizer(model.parameters())
    for _ in range(3):
        task.loss(model, torch.stack(task.data()[0])).backward()
        optimizer.step()
        optimizer.zero_grad()
    expected = trainable(model)
    del model, optimizer
    yield size, folder, expected
    shutil.rmtree(folder)


def holds_snapshot(process):
    proc = Path(f"/proc/{process.pid}")
    held = [(proc / "maps").read_text(), *map(os.readlink, (proc / "fd").iterdir())]
    return any("weft-snapshot" in each for each in held)


def limited_weft(size, *arguments):
    """Run a command under the memory limit. Return whether a process held a snapshot, which the launcher must not."""
    limit = size.limit_bytes or import_bytes() + SMALL_ROOM_BYTES
    command = [sys.executable, "-m", "weft", *map(str, arguments)]
    set_limit = functools.partial(resource.setrlimit, resource.RLIMIT_DATA, (limit, limit))
    saw_snapshot = False
    with subprocess.Popen(command, preexec_fn=set_limit) as process:
        try:
            while process.poll() is None:
                with contextlib.suppress(OSError, subprocess.TimeoutExpired):
                    assert not holds_snapshot(process)
                    children = psutil.Process(process.pid).children(recursive=True)
                    saw_snapshot = saw_snapshot or any(map(holds_snapshot, children))
                    process.wait(0.2)
        finally:
            process.kill()
    assert process.returncode == 0
    return saw_snapshot


def cases():
    yield pytest.param("40M", "mesh", marks=pytest.mark.ci)
    for size in ("300M", "LoRA-4GB"):
        for layout in LAYOUTS:
            yield pytest.param(size, layout, marks=pytest.mark.soak)


@pytest.mark.parametrize(("pretrained", "layout"), list(cases()), indirect=["pretrained"], scope="module")
def test_training_under_a_memory_limit(pretrained, layout, tmp_path, request):
    request.addfinalizer(lambda: shutil.rmtree(tmp_path))
    size, folder, expected = pretrained
    run, kill, exported = tmp_path / "run", tmp_path / "kill", tmp_path / "exported"
    task = [pretrained_llama.__file__, "-t", f"folder={folder}", "-t", f"lora={size.lora}", "-t", f"kill={kill}"]
    if not size.lora:
        kill.touch()
    limited_weft(size, "run", *task, *LAYOUTS[layout], "-w", 4, "--save-every", 1, "--keep", 2, "--run-dir", run)

    if size.lora:
        model_bytes = sum(path.stat().st_size for path in folder.glob("*.safetensors"))
        second_bytes = events_of(run, "saved")[1].values["bytes"]
        print(f"The second checkpoint wrote {second_bytes:,} of {model_bytes:,} bytes.")
        assert model_bytes > 4e9
        assert second_bytes < 0.01 * model_bytes
    else:
        assert len(events_of(run, "restarted")) == 1
        shutil.rmtree(run / "checkpoints" / "step-00000003")
        (run / "result.json").unlink()
        names = list(LAYOUTS)
        limited_weft(size, "resume", run, *LAYOUTS[names[(names.index(layout) + 1) % len(names)]])

    limited_weft(size, "export", run, "--to", "huggingface", "--output", exported)
    model = transformers.AutoModelForCausalLM.from_pretrained(folder if size.lora else exported)
    if size.lora:
        model = peft.PeftModel.from_pretrained(model, exported, is_trainable=True)
    torch.testing.assert_close(trainable(model), expected, atol=3e-6, rtol=0)  # a step moves a weight by up to 1e-4


@pytest.mark.parametrize("pretrained", ["40M", pytest.param("300M", marks=pytest.mark.soak)], indirect=True)
def test_restart_from_a_snapshot_under_a_memory_limit(pretrained, tmp_path, request):
    request.addfinalizer(lambda: shutil.rmtree(tmp_path))
    size, folder, expected = pretrained
    run = tmp_path / "run"
    kill = tmp_path / "kill"
    kill.touch()
    task = [pretrained_llama.__file__, "-t", f"folder={folder}", "-t", f"kill={kill}"]
    saw_snapshot = limited_weft(size, "run", *task, *LAYOUTS["sharded"], "-w", 4, "--run-dir", run)
    assert saw_snapshot
    assert [event.values["from_step"] for event in events_of(run, "restarted")] == [1]
    torch.testing.assert_close(final_parameters(run), expected, atol=3e-6, rtol=0)
