"""The plan's memory check, the equivalence check and comparisons on GPUs."""

from __future__ import annotations

import re
import types

import pytest
import torch
import torch.nn.functional as F
from msgspec.structs import replace
from rich.console import Console
from tests.support import gpus
from tests.support.facts import MB, facts_of
from tests.support.reference import Regression
from torch import nn

import weft
from weft.codecs.selection import choose
from weft.comm.link import SoloLink
from weft.cost import LinkSpeed
from weft.driver.planning.memory import shortage_of
from weft.driver.planning.prepare import prepare
from weft.driver.request import make_config, open_cluster
from weft.engine.facts import OptimizerFacts, StepTemporaries
from weft.engine.gradients.flat_buffers import FlatBuffers
from weft.engine.model.precision import SETTINGS, full_precision
from weft.engine.optimizers.step_memory import step_temporaries
from weft.engine.preflight.request import PreflightRequest
from weft.engine.preflight.trial import preflight
from weft.errors import ConfigError, NotEquivalent
from weft.job.measurements import MeasureRequest
from weft.patterns import registry
from weft.report.exporters import SilentObserver
from weft.runtime.benchmark import measure_codec
from weft.tools.comparison import page, table

# -- memory


@pytest.mark.parametrize(
    ("pattern", "gpu_mb", "host_mb", "has_servers", "said", "certain"),
    [
        ("allreduce", 600, 2200, False, None, None),  # the other workers do not count
        ("allreduce", 600, 1000, False, "this machine's processes", False),  # the model is staged in main memory
        ("allreduce", 0, 2200, False, None, None),
        ("allreduce", 400, 9999, False, "of its GPU's memory is free. Use a smaller --batch", False),
        ("allreduce", 300, 9999, False, "--pattern sharded (each worker holds one shard), more GPUs", True),
        ("ps", 600, 9999, True, None, None),
        ("ps", 600, 1700, True, "this machine's processes", False),
        ("ps", 600, 1700, False, None, None),
    ],
)
def test_workers_need_gpu_memory_and_servers_main_memory(pattern, gpu_mb, host_mb, has_servers, said, certain):
    facts = facts_of(device="cuda", gpu_memory_left=gpu_mb * MB, memory_left=host_mb * MB)
    config = make_config("digits", pattern, "local", {}, {}, 8, 8, partition="shuffle")
    session = types.SimpleNamespace(is_on_first_host=lambda member: has_servers, host_names=[])
    short = shortage_of(registry.build(pattern, {}), facts, config, "tcp", session)
    assert short is None if said is None else said in short.text and short.certain == certain


class Wide(Regression):
    """Its parameters take 32 bytes per unit of ``width``, and its activations 4 more for each example."""

    def __init__(self, width):
        super().__init__()
        self.width = width

    def model(self):
        return nn.Sequential(nn.Linear(6, self.width), nn.Linear(self.width, 1))


@pytest.mark.gpus(1)
@pytest.mark.multiprocess
def test_preflight_measures_free_gpu_memory_and_reports_oom(tmp_path, monkeypatch):
    if gpus.real_gpus():
        pytest.skip("needs a GPU of a known size")
    monkeypatch.setenv("SIMULATED_GPU_BYTES", str(8 * MB))
    config = make_config(Wide(4096), "allreduce", "local", {}, {}, 2, 1, partition="shuffle", steps=1)
    with open_cluster(config) as session:
        assert prepare(config, session, SilentObserver(), None).facts.machines.gpu_memory_left == 8 * MB
    with pytest.raises(ConfigError, match="The preflight ran out of GPU memory"):
        weft.run(Wide(MB), steps=1, batch=2, run_dir=tmp_path / "run")


def test_the_plan_counts_the_temporaries_of_a_foreach_step():
    params = [nn.Parameter(torch.zeros(size)) for size in (3000, 1000)]

    def temporaries(kind, device="cuda", **options):
        found = step_temporaries(kind([{"params": [p]} for p in params], lr=1, **options), torch.device(device))
        return found.copies, found.lean_option

    assert temporaries(torch.optim.AdamW) == (0.75, "fused=True")  # the groups take turns
    assert temporaries(torch.optim.Adam, weight_decay=0.1) == (1.5, "fused=True")
    assert temporaries(torch.optim.RMSprop) == (0.75, "foreach=False")
    assert temporaries(torch.optim.AdamW, fused=True) == temporaries(torch.optim.AdamW, "cpu") == (0, "")
    assert temporaries(torch.optim.AdamW, foreach=False) == temporaries(torch.optim.SGD) == (0, "")

    optimizer = OptimizerFacts(state_bytes=160 * MB, temporaries=StepTemporaries(1.0, "fused=True"))
    facts = facts_of(device="cuda", gpu_memory_left=350 * MB, activation_bytes=10 * MB, optimizer=optimizer)
    config = make_config("digits", "allreduce", "local", {}, {}, 8, 8, partition="shuffle")
    shortage = shortage_of(weft.AllReduce(), facts, config, "nccl", types.SimpleNamespace(host_names=[]))
    assert "may take 419 MB" in shortage.text
    assert "Pass fused=True" in shortage.text


# -- automatic settings


@pytest.mark.gpus(2)
@pytest.mark.multiprocess
def test_overlapped_rounds_are_measured_and_shown_on_the_link_that_they_take():
    options = {"every": "auto", "delay_steps": 1}
    config = make_config(Regression(), "localsgd", "local", {}, options, 8, 2, partition="shuffle", steps=100)
    with open_cluster(config) as session:
        prepared = prepare(config, session, SilentObserver(), None)
    assert {link.group: link.transport for link in prepared.links} == {"world": "nccl", "rounds": "tcp"}
    assert [(link.group, link.transport) for link in prepared.plan.links] == [("rounds", "tcp")]
    tcp = prepared.facts.machines.named_links["rounds"]
    assert tcp != prepared.facts.machines.link
    assert f"at {8e-6 * tcp.bytes_per_s:.1f} Mbit/s" in prepared.plan.choices["every"]


@pytest.mark.full
@pytest.mark.parametrize(("gigabytes_per_s", "is_compressed"), [(200, False), (1, True)], ids=["NVLink", "Ethernet"])
def test_compress_auto_picks_a_codec_only_for_a_slow_link_even_if_codecs_took_no_time(gigabytes_per_s, is_compressed):
    facts = facts_of(device="cuda", per_host=8, step_s=0.005, optimizer_s=0.001)
    config = make_config("digits", "allreduce", "local", {}, {}, 8, 8, partition="shuffle", steps=100)
    request = MeasureRequest(config=config, machines=facts.machines, facts=facts, transport="nccl", codecs=[])
    ways = [measure_codec(codec, request, SoloLink(), torch.device("cpu"), 1.0) for codec in ("none", "bf16", "int8")]
    plain, *codecs = (replace(way, encode_s=0.0, decode_s=0.0) for way in ways)
    choice = choose(plain, codecs, LinkSpeed(50e-6, gigabytes_per_s * 1e9), 80 * MB, facts.profile.step_s)
    assert (choice.compress != "none") == is_compressed


def test_buckets_on_a_gpu_start_on_16_byte_boundaries():
    params = {name: torch.empty(size, device="meta") for name, size in zip("abcd", (5, 3, 6, 1))}
    buckets = [["d"], ["c", "b"], ["a"]]
    flat = FlatBuffers(params, SoloLink(), buckets=buckets)
    assert [(part[0].storage_offset(), len(part[0])) for part in flat.bucket_slices] == [(20, 1), (8, 9), (0, 5)]
    on_cpu = FlatBuffers({name: torch.empty(p.shape) for name, p in params.items()}, SoloLink(), buckets=buckets)
    assert len(on_cpu.buffers[0]) == 15


# -- reduced precision


class Tf32Conv(nn.Conv1d):
    """Rounds to TF32 where cuDNN may do so. cuDNN chooses its kernel by shape, so this does it for larger batches."""

    def forward(self, x):
        may_round = "tf32" in (torch.backends.cudnn.conv.fp32_precision, torch.backends.cuda.matmul.fp32_precision)
        weight = self.weight + (self.weight.half().float() - self.weight).detach() * (may_round and len(x) > 8)
        return F.conv1d(x[:, None], weight, self.bias).flatten(1)


class Convolution(Regression):
    """With ``error``, the gradient depends on the batch size by about as much as TF32 would change it."""

    def __init__(self, error=0.0):
        super().__init__()
        self.error = error

    def model(self):
        torch.set_float32_matmul_precision("high")
        return nn.Sequential(Tf32Conv(1, 4, 3), nn.Tanh(), nn.Linear(16, 1))

    def loss(self, model, batch):
        loss = super().loss(model, batch)
        return loss + (loss - loss.detach()) * self.error * len(batch[0])


def precision():
    return [read() for read, _, _ in SETTINGS]


@pytest.fixture
def own_precision():
    before = precision()
    yield
    for (_, assign, _), value in zip(SETTINGS, before, strict=True):
        assign(value)


@pytest.mark.parametrize("setting", ["highest", "high", "medium"])
def test_precision_is_restored_when_the_last_of_overlapping_blocks_ends(setting, own_precision):
    torch.set_float32_matmul_precision(setting)
    before, first, second = precision(), full_precision(), full_precision()
    first.__enter__(), second.__enter__(), first.__exit__(None, None, None)
    assert precision() == [value for _, _, value in SETTINGS]
    second.__exit__(None, None, None)
    assert precision() == before


@pytest.mark.parametrize("error", [0.0, 1e-3])
def test_preflight_distinguishes_gradient_errors_from_tf32_rounding(error, own_precision, monkeypatch):
    seen, forward = set(), Tf32Conv.forward
    monkeypatch.setattr(
        Tf32Conv, "forward", lambda self, x: seen.add((len(x), torch.backends.cudnn.allow_tf32)) or forward(self, x)
    )
    config = make_config(task := Convolution(error), "allreduce", "local", {}, {}, 46, 2, partition="shuffle", steps=2)
    task.depends_on_batch_division = True
    facts = preflight(PreflightRequest(task, weft.AllReduce(), config))
    assert bool(facts.findings.about_loss) == bool(error)
    assert {size for size, may_round in seen if may_round} <= {1, 2, 4, 23}, (
        "only the trial steps, which compare nothing"
    )
    assert torch.backends.cudnn.allow_tf32
    assert torch.get_float32_matmul_precision() == "high"


@pytest.mark.filterwarnings("ignore:The gradient of")
@pytest.mark.parametrize(
    "where",
    [
        {"cluster": "inprocess"},
        pytest.param({"device": "cuda"}, marks=[pytest.mark.soak, pytest.mark.gpus(2), pytest.mark.multiprocess]),
    ],
    ids=["cpu", "cuda"],
)
def test_equivalence_check_distinguishes_errors_from_tf32_rounding(where, tmp_path, own_precision):
    settings = {"workers": 2, "batch": 16, "steps": 2, "check_equivalence": 2, **where}
    assert weft.run(Convolution(), run_dir=tmp_path / "right", **settings).equivalence.startswith("equal")
    with pytest.raises(NotEquivalent):
        weft.run(Convolution(error=5e-5), run_dir=tmp_path / "wrong", **settings)


# -- comparisons


@pytest.mark.gpus(1)
@pytest.mark.multiprocess
def test_a_comparison_names_the_devices_if_they_differ(tmp_path, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0")  # enough for the single process only
    found = weft.compare(Regression(), "allreduce", workers=2, steps=4, rounds=1, checks=False, run_dir=tmp_path)
    plain = found.as_json()
    assert (plain["rows"][0]["device"], plain["baseline"]["device"]) == ("cpu", "cuda")
    assert any("(allreduce on cpu; one process on cuda)" in text for text in found.warnings)
    console = Console(record=True, width=200)  # longer timings would wrap the first column
    console.print(table.render(found))
    assert re.search(r"^One process .*\n( threads=.*\n)? on cuda", console.export_text(), re.MULTILINE)
    assert '<td class="n" data-value="cuda">cuda</td>' in page.render(found)
