"""Each worker has its own GPU or runs on the CPU. The tests mock torch's device count, so they need no GPU."""

from __future__ import annotations

import re
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
import torch
from tests.support.facts import facts_of
from tests.support.machines.torchrun import finished, torchrun
from tests.support.reference import Regression
from tests.support.warning_rule import checked_warning

import weft
from weft.config import Config, TaskRef
from weft.driver.planning import facts as driver_facts
from weft.engine.aspects import Capabilities
from weft.engine.facts import ParamFact
from weft.engine.machines import Machines
from weft.engine.model import devices
from weft.engine.model.devices import choose_device, gpu_uuid, worker_device
from weft.errors import ConfigError
from weft.job.spec import Job
from weft.patterns.registry import PATTERNS


@pytest.fixture
def show(monkeypatch: pytest.MonkeyPatch) -> Any:
    """Return ``show(n)``, which makes torch report ``n`` GPUs and NCCL support."""

    def show(num: int, first: int = 0) -> None:
        monkeypatch.setattr(torch.cuda, "is_available", lambda: num > 0)
        monkeypatch.setattr(torch.cuda, "device_count", lambda: num)
        monkeypatch.setattr(torch.cuda, "set_device", lambda device: None)
        uuids = [SimpleNamespace(uuid=f"GPU-{first + k}") for k in range(num)]
        monkeypatch.setattr(torch.cuda, "get_device_properties", lambda place: uuids[place])
        monkeypatch.setattr(devices, "has_nccl", lambda: True)

    return show


def config_of(**settings: Any) -> Config:
    return Config(task=TaskRef(name="t"), pattern="allreduce", workers=2, **settings)


@pytest.mark.parametrize(
    ("num", "workers", "settings", "device", "why"),
    [
        (0, 2, {}, "cpu", "auto"),
        (2, 2, {}, "cuda", "auto"),
        (1, 1, {}, "cuda", "auto"),
        (1, 2, {}, "cpu", "auto: torch sees 1 GPU here, but 2 workers need one each"),
        (4, 2, {"device": "cuda"}, "cuda", "requested"),
        (4, 2, {"device": "cpu"}, "cpu", "requested"),
        (4, 2, {"link": "nccl"}, "cuda", "auto: link nccl requires GPUs"),
        (4, 2, {"link": "shm"}, "cpu", "auto: link shm supports only CPU tensors"),
        (4, 2, {"cluster": "inprocess"}, "cpu", "auto: in-process workers exchange only CPU tensors"),
    ],
)
def test_gpus_are_used_where_each_worker_has_one(
    show: Any, num: int, workers: int, settings: dict[str, Any], device: str, why: str
) -> None:
    show(num)
    found = choose_device(config_of(**settings), PATTERNS["allreduce"](), workers)
    assert (found.device.type, found.why) == (device, why)


@pytest.mark.parametrize("name", ["ps", "gossip"])
def test_a_pattern_that_sends_from_host_memory_needs_no_nccl(show: Any, monkeypatch: Any, name: str) -> None:
    show(2)
    monkeypatch.setattr(devices, "has_nccl", lambda: False)
    assert choose_device(config_of(link="tcp"), PATTERNS[name](), 2).device.type == "cuda"


def test_the_transfer_buffers_of_a_ps_worker_do_not_count_toward_its_gpu() -> None:
    facts = facts_of(device="cuda", params=[ParamFact("w", (8,), "float32", 32, True, False)])
    memory = weft.ParameterServer(servers=2).costs.worker_memory(facts, 2, "shm")
    assert (memory["parameters"], memory["gradients"], memory["pushed"]) == (32, 32, 0)


def test_workers_that_join_take_the_gpus_in_turn(show: Any) -> None:
    machines = Machines(device="cuda")
    show(4)
    assert [devices.joiner_device(machines, config_of(), number).index for number in (2, 3, 4)] == [2, 3, 0]
    assert devices.joiner_device(Machines(), config_of(), 2).type == "cpu"
    show(0)
    assert devices.joiner_device(machines, config_of(), 2).type == "cpu"
    with pytest.raises(ConfigError, match="started with --device cuda, but torch sees no GPU here"):
        devices.joiner_device(machines, config_of(device="cuda"), 2)


class OnlyOnCpus(weft.AllReduce):
    capabilities = Capabilities(supports_gpus=False)


def test_a_cpu_only_pattern_ignores_the_gpus(show: Any) -> None:
    show(8)
    assert choose_device(config_of(), OnlyOnCpus(), 2) == (torch.device("cpu"), "auto: allreduce runs only on CPUs")


@pytest.mark.parametrize(
    ("num", "settings", "said"),
    [
        (0, {"device": "cuda"}, "device=cuda requires a GPU, but torch sees no GPU here. Use --device cpu, or auto"),
        (2, {"device": "cuda"}, "each of the 3 workers.*torch sees 2 GPUs here. Use --workers 2, or --device cpu"),
        (1, {"link": "nccl"}, "link=nccl.*torch sees 1 GPU here. Use --workers 1, or --link gloo"),
        (1, {"device": "cuda", "cluster": "torchrun"}, "torch sees 1 GPU here. Use --nproc-per-node 1"),
    ],
)
def test_requesting_unavailable_gpus_is_rejected(show: Any, num: int, settings: dict[str, Any], said: str) -> None:
    show(num)
    with pytest.raises(ConfigError, match=said):
        choose_device(config_of(**settings), PATTERNS["allreduce"](), 3)


def test_missing_nccl_is_reported_or_falls_back_to_the_cpu(show: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    show(2)
    monkeypatch.setattr(devices, "has_nccl", lambda: False)
    with pytest.raises(
        ConfigError, match="--link nccl requires NCCL, but PyTorch was built without it. Use --link gloo or shm"
    ):
        choose_device(config_of(link="nccl"), None, 2)
    assert choose_device(config_of(), None, 2).device.type == "cpu"
    assert choose_device(config_of(), None, 1).device.type == "cuda"


def test_a_worker_uses_the_gpu_of_its_local_rank(show: Any) -> None:
    machines = Machines(device="cuda", gpus=3).placed([[0, 1], [2, 3, 4]], between_hosts=True, gpus=(0, 1, 0, 1, 2))
    show(3)
    assert [worker_device(machines, rank).index for rank in range(5)] == [0, 1, 0, 1, 2]
    show(2)
    with pytest.raises(ConfigError, match=r"Worker 4 needs GPU cuda:2, but torch sees 2 GPUs on its host"):
        worker_device(machines, 4)
    show(1)  # a launcher shows each process its own
    assert {worker_device(msgspec.structs.replace(machines, gpus=1), rank).index for rank in range(5)} == {0}


@pytest.mark.parametrize("apart", [True, False])
@pytest.mark.parametrize("asked", ["auto", "cuda"])
def test_torchrun_workers_detect_whether_they_share_a_gpu(
    show: Any, monkeypatch: pytest.MonkeyPatch, apart: bool, asked: str
) -> None:
    """Each of two processes sees one GPU, which is either its own or the same for both."""
    config = config_of(cluster="torchrun", device=asked)

    def call(session: Any, observer: Any, entry: str, job: dict[str, Any], **_) -> dict[str, Any]:
        show(1)
        device, why = choose_device(config, None, job["per_host"], job["shares_gpus"])
        found = facts_of(device=device.type, why_device=why, gpus=1)
        return {"config": msgspec.to_builtins(config), "facts": msgspec.to_builtins(found)}

    def call_all(session: Any, observer: Any, entry: str, payload: Any, links: Any, hear: Any, doing: str) -> None:
        told = []
        for rank in range(2):
            show(1, first=rank if apart else 0)
            told.append(gpu_uuid(rank, payload["hosts"]))
        hear({"gpus": told})

    monkeypatch.setattr(driver_facts, "call", call)
    monkeypatch.setattr(driver_facts, "call_all", call_all)
    session: Any = SimpleNamespace(hosts=((0, 1),), gpus=(0, 1), setup_s=0.0, spans_hosts=True)
    if asked == "cuda" and not apart:
        with pytest.raises(ConfigError, match="torch sees 1 GPU here. Use --nproc-per-node 1"):
            driver_facts.learn_facts(session, SimpleNamespace(), Job(config=config))  # type: ignore[arg-type]
        return
    _, found = driver_facts.learn_facts(session, SimpleNamespace(), Job(config=config))  # type: ignore[arg-type]
    assert found.machines.device == ("cuda" if apart else "cpu")


class OnOneGpu(Regression):
    """Makes torch report one GPU in every process that unpickles the task."""

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.__dict__.update(state)
        torch.cuda.is_available = lambda: True
        torch.cuda.device_count = lambda: 1


@pytest.mark.multiprocess
def test_two_workers_train_on_a_machine_with_one_gpu(tmp_path: Path) -> None:
    weft.run(OnOneGpu(), workers=2, steps=2, batch=24, run_dir=tmp_path / "run")
    assert "torch sees 1 GPU here, but 2 workers need one each" in (tmp_path / "run" / "plan.json").read_text()


ONE_GPU = """
import sys

import weft
from weft.driver.planning import facts

real = facts.call


def call(session, observer, entry, job, **options):
    reply = real(session, observer, entry, job, **options)
    if not job["shares_gpus"]:  # as if that process saw one
        reply["facts"]["machines"] |= {"device": "cuda", "gpus": 1}
    return reply


facts.call = call
if __name__ == "__main__":
    result = weft.run("digits-mlp", steps=4, check_equivalence=True, run_dir="run")
    sys.stdout.write(f"steps {result.steps}: {result.equivalence}\\n")
"""


@pytest.mark.multiprocess
def test_processes_of_torchrun_compare_their_gpus_and_check_equivalence(tmp_path: Path) -> None:
    """Neither process has a GPU, so both train on CPUs. The two checks share a launch because torchrun is slow."""
    (tmp_path / "program.py").write_text(ONE_GPU)
    code, out, err = finished(torchrun("program.py", cwd=tmp_path))
    assert code == 0, err
    assert out.count("steps 4: equal to a single process within") == 2
    assert "cpu (auto)" in (tmp_path / "run" / "plan.json").read_text()


def test_the_plan_names_an_accelerator_that_is_unused(show: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    show(0)
    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda check_available: torch.device("mps"))
    device, why = devices.choose_device(config_of())
    assert (device.type, why) == ("cpu", "auto: the mps accelerator here is unused, because Weft supports only CUDA")
    with pytest.raises(ConfigError, match="the mps accelerator here is unused"):
        devices.choose_device(config_of(device="cuda"))


UNEXPECTED = "Unexpected error from cudaGetDeviceCount(). Did you run some cuda functions before? Error "
START_ERRORS = {
    "old driver": (
        "The NVIDIA driver on your system is too old (found version 12040). Please update it.",
        "(The NVIDIA driver on your system is too old (found version 12040); Please update it). Run `weft doctor`",
    ),
    "802": (
        UNEXPECTED + "802: system not yet initialized\nException raised from device_count_impl. C++ frames follow.",
        "cudaGetDeviceCount(); Error 802: system not yet initialized). A host with NVSwitch needs NVIDIA's Fabric",
    ),
    "no remedy": (UNEXPECTED + "304: OS call failed", "; Error 304: OS call failed). "),
    "CPU build": ("Torch not compiled with CUDA enabled", "the 1 GPU here (Torch not compiled with CUDA enabled). "),
}


@pytest.mark.parametrize(("text", "reason"), START_ERRORS.values(), ids=START_ERRORS)
def test_a_driver_that_torch_cannot_use_is_named(
    show: Any, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, text: str, reason: str
) -> None:
    def init() -> None:
        raise RuntimeError(text)

    def warning(**settings: Any) -> str:
        return devices.fallback_warning(config_of(**settings), choose_device(config_of(**settings)))

    show(0)
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    monkeypatch.setattr(torch.cuda, "init", init)
    monkeypatch.setattr(devices, "DEVICE_FILES", f"{tmp_path}/nvidia[0-9]*")
    assert warning() == devices.script_fallback_warning() == ""

    (tmp_path / "nvidia0").touch()
    assert reason in checked_warning(warning())
    with pytest.raises(ConfigError, match=re.escape(reason)):
        choose_device(config_of(device="cuda"))
    assert reason in devices.script_fallback_warning()
    assert warning(device="cpu") == ""
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    assert warning() == ""


def test_a_gpu_without_room_for_a_context_is_a_setup_error(show: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    def set_device(device: torch.device) -> None:
        raise torch.AcceleratorError("CUDA error: out of memory")

    show(2)
    monkeypatch.setattr(torch.cuda, "set_device", set_device)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "4,6")
    with pytest.raises(ConfigError, match="GPU 6 is too full.*CUDA_VISIBLE_DEVICES"):
        worker_device(Machines(device="cuda"), 1)
